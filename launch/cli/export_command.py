"""The command ``export``, which packs a run for readers or reviewers."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from decentral.installed import RUNS
from decentral.launch.cli.options import OutOption, RequiredRunArgument
from decentral.launch.cli.output import echo, handle_errors
from decentral.notes import Note

if TYPE_CHECKING:
    from decentral.launch.export.mentions import Mention

_LINES_PER_FILE = 20
_LISTED_FILES = 10
_LISTED_LOGS = 3
_LINE_LENGTH = 160


@handle_errors()
def export(
    run: RequiredRunArgument,
    *,
    anonymous: Annotated[
        bool, typer.Option("--anonymous", help="Remove the recorded host names, user names and paths.")
    ] = False,
    out: OutOption = RUNS,
) -> None:
    """Pack a finished run into a zip file that others can read and repeat.

    The file is NAME.zip or NAME-anonymous.zip in the current folder, where NAME is the experiment's name.
    """
    from decentral.launch.export.archive import export_run
    from decentral.launch.run_folder.folder import resolve_run_folder

    result = export_run(resolve_run_folder(run, out), Path(), anonymous=anonymous)
    for warning in result.warnings:
        echo(Note.warning(warning), err=True)
    for note in result.withheld_notes:
        echo(Note(f"the archive lacks this note, which may identify you: {note}"), err=True)
    if result.unknown_files:
        echo(
            Note(f"the archive lacks these additions to the run: {_summarize(result.unknown_files)}"),
            err=True,
        )
    echo(f"archive: {result.path}")
    if not anonymous:
        echo("It contains your host names and paths. For a double-blind review, add --anonymous.")
        return
    if result.mentions:
        echo("Your own text or files still contain a host name, a user name, a path or an address:")
        _show_mentions(result.mentions)
    echo(
        "Your own code and files are copied unchanged. decentral cannot judge whether anything else in them "
        "identifies you, so read them before you submit the archive."
    )


def _summarize(files: Sequence[str]) -> str:
    """Return the first ``files``, and the number of the others."""
    text = ", ".join(files[:_LISTED_FILES])
    if files[_LISTED_FILES:]:
        text += f" and {len(files) - _LISTED_FILES} more"
    return text


def _show_mentions(mentions: Sequence[Mention]) -> None:
    """Print the mentions by file. A recorded value is in every log, so only the first logs are shown."""
    logs = [each for each in mentions if "/seed-" in each.file and each.file.endswith(".jsonl")]
    hidden = set(logs[_LISTED_LOGS:])
    shown = [each for each in mentions if each not in hidden]
    for file, group in groupby(shown, attrgetter("file")):
        in_file = list(group)
        for mention in in_file[:_LINES_PER_FILE]:
            place = file if mention.line is None else f"{file}:{mention.line}"
            text = "".join(filter(str.isprintable, mention.text[:_LINE_LENGTH]))
            echo(f"  {place}: {text}")
        if in_file[_LINES_PER_FILE:]:
            echo(f"  {file}: {len(in_file) - _LINES_PER_FILE} more lines")
    if hidden:
        echo(f"  {len(hidden)} more logs")
