"""Format commands that the user can paste into their shell."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence

from decentral.system import Shell, find_shell

_PLAIN_ON_WINDOWS = re.compile(r"--[\w-]+|(?!-)[\w=+:./\\-]+", re.ASCII)
"""The words that need no quotes. PowerShell would split a word such as ``-a.b`` at the dot."""


def format_command(words: Sequence[str], shell: Shell | None = None) -> str:
    """Return the command line that runs ``words`` in ``shell``, which is the user's shell by default.

    Print any remark on a separate line. Neither cmd nor an interactive zsh treats ``#`` as a comment.
    """
    shell = shell or find_shell()
    line = " ".join(quote_argument(word, shell) for word in words)
    if shell in ("powershell", "pwsh") and line.startswith("'"):
        line = f"& {line}"  # otherwise PowerShell reads the quoted program as a string
    return line


def quote_argument(word: str, shell: Shell | None = None) -> str:
    """Quote ``word`` so that ``shell``, by default the user's shell, passes it to a program unchanged."""
    shell = shell or find_shell()
    if shell == "posix":
        return shlex.quote(word)
    if _PLAIN_ON_WINDOWS.fullmatch(word):
        return word
    if shell == "cmd":
        # cmd expands %NAME% even inside quotes, so the quotes are interrupted at each percent sign.
        parts = (part and f'"{_escape_quotes(part, 2 * _QUOTE, enclosed=True)}"' for part in word.split("%"))
        return "%".join(parts) or 2 * _QUOTE
    if shell == "powershell":
        # Version 5 puts a word with spaces in double quotes, but escapes nothing and drops an empty word.
        word = _escape_quotes(word, "\\" + _QUOTE, enclosed=" " in word) or 2 * _QUOTE
    # PowerShell also treats the typographic single quotes as quotes.
    return "'" + re.sub("['\u2018-\u201b]", r"\g<0>\g<0>", word) + "'"


_QUOTE = '"'


def _escape_quotes(word: str, replacement: str, *, enclosed: bool) -> str:
    """Escape ``word`` for a Windows command line, by writing ``replacement`` for each double quote.

    Windows programs halve the backslashes before a double quote, so these are doubled. If ``word`` will be
    ``enclosed`` in double quotes, that also applies to the backslashes at its end.
    """
    word = re.sub(r'(\\*)"', lambda match: 2 * match[1] + replacement, word)
    return re.sub(r"\\+\Z", r"\g<0>\g<0>", word) if enclosed else word
