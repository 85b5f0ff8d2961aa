"""The ``decentral`` command line.

Each command imports its dependencies when it runs, so that ``--help`` and ``decentral list`` respond quickly.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Annotated

import typer

from decentral import __version__
from decentral.installed import docs_page_path
from decentral.launch.cli import (
    convert_command,
    export_command,
    monitor_commands,
    new_command,
    plan_commands,
    repeat_command,
    report_command,
    run_commands,
    tool_commands,
)
from decentral.system import prepare_output

app = typer.Typer(
    help="Emulate decentralized learning, with one process per node.",
    epilog=f"The manual is in {docs_page_path('')}",
    no_args_is_help=True,
    context_settings={"help_option_names": ["-h", "--help"]},
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)

# The commands appear in ``decentral --help`` in this order.
_COMMANDS: dict[str, Callable[..., None]] = {
    "new": new_command.new,
    "run": run_commands.run,
    "resume": run_commands.resume,
    "repeat": repeat_command.repeat,
    "export": export_command.export,
    "validate": plan_commands.validate,
    "doctor": plan_commands.doctor,
    "list": tool_commands.list_,
    "help": tool_commands.help_,
    "report": report_command.report,
    "theory": tool_commands.theory,
    "download": tool_commands.download,
    "convert": convert_command.convert,
    "runs": monitor_commands.runs,
    "status": monitor_commands.status,
    "logs": monitor_commands.logs,
    "stop": monitor_commands.stop,
}
# DecentralizePy writes its long flags with underscores.
_CONTEXTS = {"convert": {"token_normalize_func": lambda flag: flag.replace("_", "-")}}
for _name, _command in _COMMANDS.items():
    _summary = (_command.__doc__ or "").partition("\n")[0]  # By default, a long summary is cut off.
    app.command(_name, short_help=_summary, context_settings=_CONTEXTS.get(_name))(_command)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(f"decentral {__version__}")
        raise typer.Exit


@app.callback()
def _root(
    version: Annotated[
        bool,
        typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version and exit."),
    ] = False,
) -> None:
    pass


def main() -> None:
    """Run the command line. This function is the entry point of the ``decentral`` script."""
    prepare_output()
    try:
        app()
    finally:
        gc.freeze()  # skip the slow garbage collection of all loaded objects at exit
