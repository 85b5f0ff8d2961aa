"""Extract the code that defines a run's classes from the script that called ``decentral.run``.

The whole script cannot be executed again, because it would start its own runs. The extract consists of the
top-level statements before the current run, without earlier runs and without the statements that use them.
"""

from __future__ import annotations

import ast
import symtable
import sys
import traceback
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from decentral.errors import ConfigError

_ADVICE = 'move the definition to a module, and name it as in "my_file:NAME"'
_run_lines: list[tuple[Path, int]] = []
"""The script and the line of the top-level statement that has started each run of this process."""


def record_script_line() -> None:
    """Remember which statement of the main script is starting a run now."""
    variables = vars(sys.modules["__main__"])
    for frame, line in traceback.walk_stack(sys._getframe()):
        file = frame.f_code.co_filename
        if frame.f_code.co_name == "<module>" and file == variables.get("__file__"):
            with suppress(OSError):
                _read_script(Path(file).absolute())  # the user may edit the script during a long run
                _run_lines.append((Path(file).absolute(), line))


@cache
def _read_script(path: Path) -> bytes:
    return path.read_bytes()


def extract_script(names: Collection[str]) -> tuple[Path, str]:
    """Return the path of the main script, and the code from it that defines the global ``names``.

    Raises:
        ConfigError: the names cannot be defined without the rest of the program. The message says why.
    """
    if not _run_lines or "get_ipython" in vars(sys.modules["__main__"]):
        place = "a notebook or an interactive session, whose code is not stored"
        raise ConfigError(f"{min(names)} was defined in {place}; {_ADVICE}")
    path, current = _run_lines[-1]
    try:
        statements = [each for each in ast.parse(_read_script(path)).body if each.lineno <= current]
        unknown = _find_symbols(statements.pop())[1]
    except (SyntaxError, ValueError, IndexError) as error:
        raise ConfigError(f"{path.name} was edited before the run started; run it again") from error
    kept, defined = [], set[str]()
    for statement in statements:
        used, assigned = _find_symbols(statement)
        lines = range(statement.lineno, (statement.end_lineno or statement.lineno) + 1)
        if used & unknown or any(line in lines for _, line in _run_lines):
            unknown |= assigned
        else:
            kept.append(statement)
            defined |= assigned
    code = "".join(f"{ast.unparse(statement)}\n" for statement in kept)
    if missing := {*names} - (defined - unknown):
        cause = "depends on an earlier run, or on the block that calls decentral.run"
        raise ConfigError(f"the definition of {min(missing)} in {path.name} {cause}; {_ADVICE}")
    if sys.argv[1:] and any(word in code for word in ("argv", "parse_args", "parse_known_args")):
        raise ConfigError(f"{path.name} defines {min(names)} after it has read its command line; {_ADVICE}")
    return path, code


def _find_symbols(statement: ast.stmt) -> tuple[set[str], set[str]]:
    """Return the global names that a top-level ``statement`` uses, and those that it assigns."""

    def list_globals(table: symtable.SymbolTable) -> Iterator[symtable.Symbol]:
        yield from (symbol for symbol in table.get_symbols() if symbol.is_global())
        for child in table.get_children():
            yield from list_globals(child)

    symbols = [*list_globals(symtable.symtable(ast.unparse(statement), "script", "exec"))]
    return (
        {symbol.get_name() for symbol in symbols if symbol.is_referenced()},
        {symbol.get_name() for symbol in symbols if symbol.is_assigned() or symbol.is_imported()},
    )
