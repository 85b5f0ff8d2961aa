"""Search the files of an anonymous copy for the names that the user's own text and files still contain."""

from __future__ import annotations

import json
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from decentral.errors import DataError
from decentral.files.decompression import read_input
from decentral.files.integrity import read_line_blocks
from decentral.files.text import decode_text
from decentral.launch.export.contents import MANIFEST, SETTINGS_FILES
from decentral.launch.export.names import Names, list_texts

_MIN_BINARY_LENGTH = 4
"""A shorter name occurs in binary data by chance."""


class Mention(NamedTuple):
    """A place in an archive that may identify its author.

    Attributes:
        file: the path of the file in the archive.
        line: the number of the line, or None for the file's name and for binary data.
        text: the line, or a description of the place.
    """

    file: str
    line: int | None
    text: str


def find_mentions(run: Path, names: Names) -> Iterator[Mention]:
    """Yield the mentions of ``names`` in the run folder ``run``, which has no report yet."""
    for path in sorted(filter(Path.is_file, run.rglob("*")), key=str):
        file = path.relative_to(run).as_posix()
        is_record = file.endswith((MANIFEST, *SETTINGS_FILES)) and "files/code" not in file
        if name := names.find_name(file):
            yield Mention(file, None, f'its path contains "{name}"')
        if is_record:
            yield from _search_record(file, path, names)
        elif "files" in Path(file).parts or path.suffix == ".toml":
            yield from _search_user_file(file, path, names)
        elif path.suffix in (".json", ".jsonl"):
            yield from _search_log(file, path, names)


def _search_lines(file: str, lines: Iterable[str], has_mention: Callable[[str], bool]) -> Iterator[Mention]:
    for number, line in enumerate(lines, 1):
        if has_mention(line):
            yield Mention(file, number, line.strip())


def _search_record(file: str, path: Path, names: Names) -> Iterator[Mention]:
    """Search the strings of an indented JSON file. A key counts only if it is a path."""

    def has_mention(line: str) -> bool:
        key, _, value = line.rpartition('": ')
        is_string = '"' in value
        return (is_string and names.occur_in(value)) or ("/" in key and names.occur_in(key))

    lines = json.dumps(json.loads(path.read_bytes()), indent=1, ensure_ascii=False).split("\n")
    return _search_lines(file, lines, has_mention)


def _search_log(file: str, path: Path, names: Names) -> Iterator[Mention]:
    """Yield the first string in a log that has a name, such as a value that an algorithm has recorded."""
    signs = [json.dumps(name)[1:-1].encode() for name in names.names] + [b"/", b"\\\\"]
    lines_before = 0
    for lines in read_line_blocks(path):
        block = b"".join(lines).lower()
        if any(sign in block for sign in signs):
            for number, line in enumerate(lines, lines_before + 1):
                with suppress(ValueError):  # A lost node may leave half a line.
                    for text in filter(names.occur_in, list_texts(json.loads(line))):
                        yield Mention(file, number, text)
                        return
        lines_before += len(lines)


def _search_user_file(file: str, path: Path, names: Names) -> Iterator[Mention]:
    """Search a file of the user, and what it unpacks to."""
    content = path.read_bytes()
    yield from _search_content(file, content, names)
    with suppress(DataError):  # The file only looks compressed, or is too large to unpack.
        unpacked = read_input(path)
        if unpacked != content:
            yield from _search_content(file, unpacked, names)
    with suppress(zipfile.BadZipFile, zlib.error, RuntimeError), zipfile.ZipFile(path) as archive:
        for member in archive.namelist():
            yield from _search_content(f"{file}, {member}", archive.read(member), names)


def _search_content(file: str, content: bytes, names: Names) -> Iterator[Mention]:
    text = decode_text(content, errors="replace")
    if "\0" not in text:
        yield from _search_lines(file, text.split("\n"), names.occur_in)
        return
    long_names = Names(name for name in names.names if len(name) >= _MIN_BINARY_LENGTH)
    # NumPy stores text with four bytes per character.
    name = long_names.find_name(text) or long_names.find_name(text.replace("\0", ""))
    if name is not None:
        yield Mention(file, None, f'its binary data contains "{name}"')
