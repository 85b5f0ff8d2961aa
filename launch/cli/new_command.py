"""The command ``new``, which writes a small study to start from."""

from __future__ import annotations

import os
import re
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from decentral.errors import ConfigError
from decentral.files.atomic_write import make_write_error
from decentral.files.names import list_files
from decentral.launch.cli.output import echo, handle_errors, program_command
from decentral.shell import format_command

_TEMPLATES = Path(__file__).parent.parent / "templates"
_TEMPLATE_NAME = "my-study"
"""The experiment's name in the templates, which the name of the folder replaces."""


@handle_errors()
def new(folder: Annotated[Path, typer.Argument(help="The folder for the files of the study.")]) -> None:
    """Write a small study: an experiment, a model, an algorithm and a plot script.

    The command overwrites no file.
    """
    templates = {folder / path.stem: path for path in list_files(_TEMPLATES, "*.txt")}
    if existing := [path.name for path in templates if os.path.lexists(path)]:
        raise ConfigError(f"{folder} already has {', '.join(existing)}; choose another folder")
    name = "-".join(re.findall("[A-Za-z0-9_]+", folder.resolve().name))[:40] or _TEMPLATE_NAME
    try:
        folder.mkdir(0o755, parents=True, exist_ok=True)  # A run warns if others can change its modules.
        for path, template in templates.items():
            with open(path, "x", encoding="utf-8", newline="\n", opener=partial(os.open, mode=0o644)) as file:
                file.write(template.read_text(encoding="utf-8").replace(_TEMPLATE_NAME, name))
    except OSError as error:
        raise make_write_error(folder, error) from error
    echo(f"{folder} now has {', '.join(path.name for path in templates)}. To run the study:")
    run = [*program_command(), "run", "experiment.toml", "--executor", "inline"]
    for words in (["cd", str(folder)], run, ["python", "plot.py"]):
        typer.echo(f"  {format_command(words)}")
