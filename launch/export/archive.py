"""Write the zip archive of a finished run."""

from __future__ import annotations

import os
import shutil
import stat
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from decentral.errors import ConfigError, PreflightError
from decentral.files.run_records import read_manifest
from decentral.launch.export.aliases import Aliases
from decentral.launch.export.anonymous_copy import copy_file, write_anonymous_copy
from decentral.launch.export.anonymous_manifest import WITHHELD
from decentral.launch.export.contents import MANIFEST, Stage, list_other_files, read_stages, select_unknown
from decentral.launch.export.mentions import Mention, find_mentions
from decentral.launch.export.names import collect_names
from decentral.launch.export.repeatability import list_repeat_warnings
from decentral.launch.run_folder.arguments import remove_arguments
from decentral.launch.run_folder.folder import PrivateFolder, RunFolder, sanitize_name
from decentral.launch.run_folder.launcher_files import top_level_folder
from decentral.results.reporting.report import write_report


@dataclass
class Export:
    """An archive, and what its author should know about it.

    Attributes:
        path: the archive.
        warnings: why a repetition may not find identical results.
        mentions: the places in an anonymous archive that may identify the author.
        unknown_files: the files that an anonymous archive lacks, because decentral cannot judge them.
        withheld_notes: the notes of the run that an anonymous archive lacks.
    """

    path: Path
    warnings: list[str] = field(default_factory=list)
    mentions: list[Mention] = field(default_factory=list)
    unknown_files: list[str] = field(default_factory=list)
    withheld_notes: list[str] = field(default_factory=list)


def export_run(run: Path, out: Path, *, anonymous: bool) -> Export:
    """Write an archive of the run folder ``run`` into the folder ``out``. ``run`` is not changed.

    Raises:
        ConfigError: the run is unfinished or damaged, or the archive exists already.
        PreflightError: a file cannot be read or written.
    """
    run = top_level_folder(run).resolve()
    stages = read_stages(run)
    name = sanitize_name(stages[0].manifest["name"]) + ("-anonymous" if anonymous else "")
    export = Export(out / f"{name}.zip")
    if os.path.lexists(export.path):
        raise ConfigError(f"{export.path} exists already; move it away, or export from another folder")
    try:
        others = list_other_files(run, stages)
        temporary = PrivateFolder(out, ".decentral-export-")
        try:
            # The user may have renamed the run folder.
            copy = temporary.path / (name if anonymous else run.name)
            if anonymous:
                export.unknown_files = select_unknown(others)
                _copy_anonymously(stages, copy, export)
            else:
                _copy_with_names(stages, others, copy)
                export.warnings = list_repeat_warnings(stages, None)
            if not (copy / "report.html").exists():
                write_report(copy)
            _write_zip(copy, export.path)
        finally:
            temporary.remove()
    except OSError as error:
        cause = f"{error.filename or export.path}: {error.strerror}"
        raise PreflightError(f"cannot export {run}: {cause}; check the permissions and the disk") from error
    return export


def _copy_anonymously(stages: Sequence[Stage], copy: Path, export: Export) -> None:
    """Write the anonymous run folder ``copy``, and add the findings to ``export``."""
    aliases = Aliases(stages, collect_names(stages))
    for stage in stages:
        write_anonymous_copy(stage, aliases, copy)
        new_notes = read_manifest(copy / stage.place).get("notes", ())
        for note, new_note in zip(stage.manifest.get("notes", ()), new_notes, strict=True):
            if new_note == WITHHELD and note not in export.withheld_notes:
                export.withheld_notes.append(note)
    export.warnings = list_repeat_warnings(stages, aliases)
    export.mentions = list(find_mentions(copy, aliases.names))


def _copy_with_names(stages: Sequence[Stage], others: Sequence[str], copy: Path) -> None:
    """Copy the needed files of the ``stages`` and the ``others`` to the new run folder ``copy``."""
    needed = [name for stage in stages for name in stage.list_needed()]
    for name in (*needed, *others):
        copy_file(stages[0].folder / name, copy / name)
    for stage in stages:
        RunFolder(copy / stage.place).write_json(MANIFEST, remove_arguments(stage.manifest))


def _write_zip(folder: Path, path: Path) -> None:
    """Pack ``folder`` into the new file ``path``. Like some copies in a run, only its owner can read it."""
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))
    try:
        with zipfile.ZipFile(path, "w") as archive:
            for source in sorted(filter(Path.is_file, folder.rglob("*")), key=str):
                _add_file(archive, source, source.relative_to(folder.parent).as_posix())
    except BaseException:
        path.unlink()
        raise


def _add_file(archive: zipfile.ZipFile, source: Path, name: str) -> None:
    """Add a file without its modification time, which would show the author's time zone."""
    member = zipfile.ZipInfo(name)
    member.compress_type = zipfile.ZIP_DEFLATED
    member.external_attr = (stat.S_IFREG | 0o644) << 16
    member.file_size = source.stat().st_size
    with source.open("rb") as content, archive.open(member, "w") as packed:
        shutil.copyfileobj(content, packed)
