"""Extract the code that defines a run's classes from the script that called ``decentral.run``.

The whole script cannot be executed again, because it would start its own runs. The extract consists of the
top-level statements before the current run, without earlier runs and without the statements that use them.
It ends with the current values of whatever the omitted code has set, such as an entry of a dictionary.
"""

from __future__ import annotations

import ast
import re
import symtable
import sys
import traceback
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

from decentral.errors import ConfigError

ADVICE = (
    "to continue a stopped run, run your code again with decentral.run(..., resume=True); for future runs, "
    'you can also move the definition to a module, and name it as in "my_file:NAME"'
)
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
        raise ConfigError(f"{min(names)} was defined in {place}; {ADVICE}")
    path, current = _run_lines[-1]
    try:
        *statements, last = [each for each in ast.parse(_read_script(path)).body if each.lineno <= current]
    except (SyntaxError, ValueError) as error:
        raise ConfigError(f"{path.name} was edited before the run started; {ADVICE}") from error
    unknown = _find_symbols(last)[1]
    kept, omitted = [], [last]
    for statement in statements:
        used, assigned = _find_symbols(statement)
        lines = range(statement.lineno, (statement.end_lineno or statement.lineno) + 1)
        if used & unknown or any(line in lines for _, line in _run_lines):
            unknown |= assigned
            omitted.append(statement)
        else:
            kept.append(statement)
    defined = {name for statement in kept for name in _find_symbols(statement)[1]}
    cause = f"depends on an earlier run, or on the block that calls decentral.run; {ADVICE}"
    if missing := {*names} - (defined - unknown):
        raise ConfigError(f"the definition of {min(missing)} in {path.name} {cause}")
    needed = _follow({*names}, kept)
    called = _follow({name for statement in omitted for name in _find_symbols(statement)[0]}, kept) - needed
    omitted += [statement for statement in kept if getattr(statement, "name", None) in called]
    code = "".join(f"{ast.unparse(statement)}\n" for statement in kept)
    for target in sorted({target for statement in omitted for target in _list_targets(statement, needed)}):
        with suppress(LookupError, AttributeError, NameError):  # The script sets this value after the run.
            value = repr(eval(target, vars(sys.modules["__main__"])))  # noqa: S307
            try:
                ast.literal_eval(value)
            except (ValueError, SyntaxError):
                raise ConfigError(f"{min(names)} uses {target}, which {cause}") from None
            code += f"{target} = {value}\n"
    return path, code


def _follow(names: set[str], statements: list[ast.stmt]) -> set[str]:
    """Return the global ``names`` together with all names that their definitions in ``statements`` use."""
    reached = set(names)
    for statement in statements:
        used, assigned = _find_symbols(statement)
        if names & ({statement.name} if hasattr(statement, "name") else assigned):
            reached |= used
    return names if reached == names else _follow(reached, statements)


def _list_targets(statement: ast.stmt, names: set[str]) -> Iterator[str]:
    """Yield what ``statement`` changes among the global ``names``, such as ``CONFIG['scale']``."""
    used, assigned = _find_symbols(statement)
    yield from names & assigned - {getattr(statement, "name", None)}
    for node in ast.walk(statement):
        match node:
            case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store(), slice=ast.Constant()):
                target = ast.unparse(node)
            case ast.Subscript(ctx=ast.Store(), value=owner) | ast.Attribute(attr="update", value=owner):
                target = ast.unparse(owner)
            case _:
                continue
        if re.split(r"\W", target)[0] in names & used and "(" not in target:
            yield target


@cache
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
