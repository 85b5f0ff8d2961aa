"""Read users' text files in any common encoding, and mark the settings whose value is a file path.

If a setting is marked with ``NamesFile``, a run keeps a copy of the file and gives that copy to every host.
"""

from __future__ import annotations

import json
import os
import re
import unicodedata
from pathlib import Path
from typing import Annotated, TypeAlias

import webencodings

from decentral.errors import DataError

MAX_FILE_MIB = 512
"""The largest file that a setting may name."""

BACKSLASH_ADVICE = (
    "a backslash inside double quotes starts an escape sequence, so write a Windows path with forward "
    r"""slashes, as in "C:/data/graph.csv", or in single quotes, as in 'C:\data\graph.csv'"""
)
"""The advice for a Windows path in a double-quoted TOML string."""
_PYTHON_NOTATION = re.compile(r"(?:[A-Za-z_][\w.]*)?\(|(?:None|True|False|nan|inf)\b|\.\.\.")
"""Matches what Python prints but JSON lacks, such as ``array(``, a tuple or ``None``."""


class NamesFile:
    """Marks a setting whose value is a file path, as in ``Annotated[str, NamesFile()]``.

    A run keeps a copy of each such file, and gives that copy to every host. Users can mark the settings of
    their own classes too.
    """


FileName: TypeAlias = Annotated[str, NamesFile()]
FilePath: TypeAlias = Annotated[Path, NamesFile()]


def decode_text(content: bytes, errors: str = "strict") -> str:
    r"""Decode a file's ``content`` as text, and convert all line endings to ``\n``.

    The encoding is UTF-8, unless a byte order mark indicates UTF-16, which PowerShell writes.

    Args:
        content: the bytes of the file.
        errors: the error handling, as in ``bytes.decode``.

    Raises:
        UnicodeDecodeError: the content is not valid in its encoding.
    """
    text: str = webencodings.decode(content, "utf-8", errors)[0]
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: Path) -> str:
    """Read the text file ``path``, and detect its encoding as ``decode_text`` does.

    Raises:
        OSError: the file cannot be read.
        UnicodeDecodeError: the content is not valid in its encoding.
    """
    return decode_text(path.read_bytes())


def describe_syntax_error(text: str, error: Exception) -> str:
    """Return the ``error`` of a TOML or JSON parser, or name the character that caused it."""
    if place := re.search(r"line (\d+),? column (\d+)", str(error)):
        character = text.split("\n")[int(place[1]) - 1][int(place[2]) - 1 :][:1]
        if not character.isascii() and not character.isprintable():
            name = unicodedata.name(character, "control character").lower()
            return f"There is an invisible {name}, which must be an ordinary space (at {place[0]})"
    return _describe_json_error(error) if isinstance(error, json.JSONDecodeError) else str(error)


def _describe_json_error(error: json.JSONDecodeError) -> str:
    rest, line = error.doc[error.pos :], f"line {error.lineno}"
    cause = str(error)
    if not rest.strip():
        cause = "the text ends before its brackets are closed"
    elif rest[0] in "#/`":
        cause = f"JSON allows no comments or code fences, but {line} has one"
    elif rest[0] == "'":
        cause = f"JSON needs double quotes, but {line} has single quotes, as Python prints them"
    elif error.msg.startswith("Expecting property name") and (key := re.match(r"[^\s:,}]{1,40}", rest)):
        cause = f"JSON needs keys in double quotes, but {line} has the unquoted key {key[0]}"
    elif notation := _PYTHON_NOTATION.match(rest):
        cause = f"{line} has `{notation[0]}`, which is Python's notation and not JSON"
    elif error.msg.startswith("Expecting ','") and rest[0].isdecimal():
        cause = f"JSON needs commas between numbers, but {line} lacks one, as in a printed NumPy array"
    return cause


def advise_on_backslash(path: str | Path) -> str | None:
    """Return advice if a backslash may be the reason why ``path`` does not exist, or else None."""
    # In "data\new.csv", TOML reads a line break. A --set value with an invalid escape keeps its quotes.
    if re.search(r'[\b\t\n\f\r]|^".*\\', str(path)):
        return BACKSLASH_ADVICE
    if "\\" in str(path) and os.sep != "\\":
        return "a backslash separates folders only on Windows, so write the path with forward slashes"
    return None


def read_file_bytes(path: str | Path) -> bytes:
    """Return the bytes of an input file that a setting names. A leading ``~`` is expanded.

    Raises:
        DataError: the file cannot be read or is too large. The message says why.
    """
    try:
        file = Path(path).expanduser()
        if (size := file.stat().st_size) > MAX_FILE_MIB << 20:
            hint = "keep only the nodes and the time that the run needs"
            raise DataError(f"the file has {size >> 20:,} MiB, but the limit is {MAX_FILE_MIB} MiB; {hint}")
        return file.read_bytes()
    except (OSError, RuntimeError) as error:  # RuntimeError: ``~name`` of an unknown user
        cause = getattr(error, "strerror", None) or error
        advice = advise_on_backslash(path) or "correct the path or the file"
        raise DataError(f"the file cannot be read ({cause}); {advice}") from error
