"""Say why ``decentral repeat`` may not find identical results for an archive."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from decentral.errors import join_with_and
from decentral.files.old_settings import list_changes
from decentral.launch.export.aliases import Aliases
from decentral.launch.export.contents import Stage
from decentral.launch.export.names import list_texts
from decentral.launch.run_folder.arguments import has_script_arguments
from decentral.launch.run_folder.comparison import list_irreproducible_causes
from decentral.launch.run_folder.manifest import has_script_classes


def list_repeat_warnings(stages: Sequence[Stage], aliases: Aliases | None) -> list[str]:
    """Return the warnings for the archive of a run. Only an anonymous archive has ``aliases``."""
    warnings = []
    for stage in stages:
        warnings += [f'repeat cannot say "identical": {cause}' for cause in _list_obstacles(stage)]
        warnings += [f"repeat may find other results: {cause}" for cause in _list_risks(stage)]
        warnings += _list_missing_files(stage, aliases)
    return list(dict.fromkeys(warnings))


def _list_obstacles(stage: Stage) -> Iterator[str]:
    yield from list_irreproducible_causes(stage.folder)
    if has_script_classes(stage.folder):
        yield "the run needs classes from a script or notebook; move them into a module, and run it again"
    if problem := (stage.manifest.get("code") or {}).get("problem"):
        yield problem


def _list_risks(stage: Stage) -> Iterator[str]:
    manifest = stage.manifest
    if has_script_arguments(stage.folder):
        yield "your modules will not get your script's command-line arguments, which can hold tokens"
    if edited := manifest.get("edited_files"):
        yield f"{join_with_and(edited)} changed during the run"
    if any(map(list_changes, stage.arms.values())):
        version = manifest["versions"]["decentral"]
        yield f"decentral has changed since this run; tell your readers its version, {version}"


def _list_missing_files(stage: Stage, aliases: Aliases | None) -> Iterator[str]:
    """Yield a warning for each file that the jobs need, and that the run folder has no copy of."""
    code = stage.manifest.get("code")
    if code is None:
        for module, entry in (stage.manifest.get("modules") or {}).items():
            if entry["hash"]:
                yield f"this older run has no copy of your module {module}; send it with the archive"
    for file in (code or {}).get("omitted", ()):
        warning = f"the archive lacks {file['path']}, which your code has read, because {file['reason']}"
        if aliases is not None and "place" in file:
            warning += f"; repeat looks for it at {aliases.locate_omitted(file)}"
        yield warning
    if aliases is not None:
        for path in filter(aliases.uncopied.__contains__, list_texts([*stage.arms.values()])):
            yield f'the archive lacks {path}; repeat needs it under the new name "{aliases.uncopied[path]}"'
