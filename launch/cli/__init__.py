"""The ``decentral`` command line.

Each command imports its dependencies when it runs, so that ``--help`` and ``decentral list`` respond quickly.
"""

from __future__ import annotations

import gc
from typing import Annotated

import typer

from decentral.installed import docs_page_path
from decentral.launch.cli import (
    convert_command,
    monitor_commands,
    plan_commands,
    repeat_command,
    run_commands,
    tool_commands,
)
from decentral.system import prepare_output

app = typer.Typer(
    help="Emulate decentralized learning, with one process per node.",
    epilog=f"The manual is in {docs_page_path('')}",
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
)

# The commands appear in ``decentral --help`` in this order.
app.command("run")(run_commands.run)
app.command("resume")(run_commands.resume)
app.command("repeat")(repeat_command.repeat)
app.command("validate")(plan_commands.validate)
app.command("doctor")(plan_commands.doctor)
app.command("list")(tool_commands.list_)
app.command("help")(tool_commands.help_)
app.command("report")(tool_commands.report)
app.command("theory")(tool_commands.theory)
app.command("download")(tool_commands.download)
# DecentralizePy writes its long flags with underscores.
app.command("convert", context_settings={"token_normalize_func": lambda flag: flag.replace("_", "-")})(
    convert_command.convert
)
app.command("runs")(monitor_commands.runs)
app.command("status")(monitor_commands.status)
app.command("logs")(monitor_commands.logs)
app.command("stop")(monitor_commands.stop)


def _print_version(requested: bool) -> None:
    if requested:
        from importlib.metadata import version

        typer.echo(f"decentral {version('decentral')}")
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
