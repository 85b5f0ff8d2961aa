"""Read users' text files in any common encoding, and mark the settings whose value is a file path.

If a setting is marked with ``NamesFile``, a run keeps a copy of the file and gives that copy to every host.
"""

from __future__ import annotations

import codecs
import re
from pathlib import Path
from typing import Annotated, TypeAlias

from decentral.errors import DataError

_BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF8, "utf-8-sig"),
    (codecs.BOM_UTF32_LE, "utf-32"),  # must come before UTF-16, whose mark is a prefix of this one
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)

MAX_FILE_MIB = 512
"""The largest file that a setting may name."""

BACKSLASH_ADVICE = (
    "a backslash inside double quotes starts an escape sequence, so write a Windows path with forward "
    r"""slashes, as in "C:/data/graph.csv", or in single quotes, as in 'C:\data\graph.csv'"""
)
"""The advice for a Windows path in a double-quoted TOML string."""


class NamesFile:
    """Marks a setting whose value is a file path, as in ``Annotated[str, NamesFile()]``.

    A run keeps a copy of each such file, and gives that copy to every host. Users can mark the settings of
    their own classes too.
    """


FileName: TypeAlias = Annotated[str, NamesFile()]
FilePath: TypeAlias = Annotated[Path, NamesFile()]


def decode_text(content: bytes, errors: str = "strict") -> str:
    r"""Decode a file's ``content`` as text, and convert all line endings to ``\n``.

    The encoding is UTF-8, unless a byte order mark indicates another one. Editors and spreadsheets on Windows
    write such a mark, and PowerShell writes UTF-16.

    Args:
        content: the bytes of the file.
        errors: the error handling, as in ``bytes.decode``.

    Raises:
        UnicodeDecodeError: the content is not valid in its encoding.
    """
    marked = (encoding for mark, encoding in _BYTE_ORDER_MARKS if content.startswith(mark))
    text = content.decode(next(marked, "utf-8"), errors)
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: Path) -> str:
    """Read the text file ``path``, and detect its encoding as ``decode_text`` does.

    Raises:
        OSError: the file cannot be read.
        UnicodeDecodeError: the content is not valid in its encoding.
    """
    return decode_text(path.read_bytes())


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
        advice = "correct the path or the file"
        # In "data\new.csv", TOML reads a line break. A --set value with an invalid escape keeps its quotes.
        if re.search(r'[\b\t\n\f\r]|^".*\\', str(path)):
            advice = BACKSLASH_ADVICE
        raise DataError(f"the file cannot be read ({cause}); {advice}") from error
