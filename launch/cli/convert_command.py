"""The command ``convert``, which imports experiments from DecentralizePy, DivShare and Shatter."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from decentral.errors import ConfigError, format_problem
from decentral.launch.cli.output import handle_errors, program_command
from decentral.notes import Note
from decentral.shell import format_command


@handle_errors()
def convert(
    arguments: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[SCRIPT] CONFIG", help="A config.ini, and optionally the script that runs it."
        ),
    ] = None,
    *,
    config: Annotated[
        Path | None, typer.Option("--config-file", "-cf", metavar="FILE", help="Another way to give CONFIG.")
    ] = None,
    graph: Annotated[
        Path | None,
        typer.Option(
            "--graph",
            "--graph-file",
            "-gf",
            metavar="FILE",
            help="The graph file, which also sets the number of nodes.",
        ),
    ] = None,
    graph_type: Annotated[
        Literal["edges", "adjacency"], typer.Option("--graph-type", "-gt", help="Format of the graph file.")
    ] = "edges",
    iterations: Annotated[
        int | None, typer.Option("--iterations", "-is", min=1, help="Number of rounds.")
    ] = None,
    test_after: Annotated[
        int, typer.Option("--test-after", "-ta", min=1, help="Number of rounds between two evaluations.")
    ] = 5,
    reset_optimizer: Annotated[
        int,
        typer.Option(
            "--reset-optimizer",
            "-ro",
            min=0,
            max=1,
            help="With 1, reset the optimizer state after each round.",
        ),
    ] = 1,
    machines: Annotated[
        int,
        typer.Option(
            "--machines",
            "-ms",
            min=1,
            help="Number of machines. With two or more, a hosts file is also written.",
        ),
    ] = 1,
    procs_per_machine: Annotated[
        int | None, typer.Option("--procs-per-machine", "-ps", min=1, help="Number of nodes per machine.")
    ] = None,
    script: Annotated[
        str | None, typer.Option(help="The script that takes these flags, such as testingEL_Local.py.")
    ] = None,
    working_rate: Annotated[
        float,
        typer.Option("--working-rate", "-wr", min=0, max=1, help="The working rate of testingFederated.py."),
    ] = 1.0,
    dataset_seed: Annotated[
        int | None, typer.Option("--dataset-seed", "-dataset_seed", min=0, help="DivShare's seed.")
    ] = None,
    chunk_fraction: Annotated[
        float | None, typer.Option("--chunk-fraction", "-chunk_fraction", help="DivShare's fragment size.")
    ] = None,
    _: Annotated[
        list[str] | None,
        typer.Option(
            *(
                "-mid",
                "--machine-id",
                "-ld",
                "--log-dir",
                "-wsd",
                "--weights-store-dir",
                "-ll",
                "--log-level",
            ),
            *("-tea", "--train-evaluate-after", "-sm", "--server-machine", "-sr", "--server-rank"),
            help="Accepted and ignored, so that you can paste a command line.",
        ),
    ] = None,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE", help="The experiment file to write. Default: CONFIG.toml in the current folder."
        ),
    ] = None,
) -> None:
    """Convert a DecentralizePy, DivShare or Shatter experiment.

    This command accepts the same flags as the scripts of these projects.
    """
    from decentral.files.atomic_write import write_atomically
    from decentral.launch import convert as converting

    flags = converting.Flags(
        script=script,
        graph=graph,
        graph_type=graph_type,
        iterations=iterations,
        test_after=test_after,
        reset_optimizer=bool(reset_optimizer),
        machines=machines,
        procs_per_machine=procs_per_machine,
        working_rate=working_rate,
        dataset_seed=dataset_seed,
        chunk_fraction=chunk_fraction,
    )
    config, flags = converting.read_arguments(arguments or (), config, flags)
    converted = converting.convert(config, flags)
    out = out or Path(f"{config.stem}.toml")
    files = {out: converted.toml, out.with_suffix(".hosts"): "".join(f"{host}\n" for host in converted.hosts)}
    for path, text in files.items():
        if text and (path.exists() or path.is_symlink()):
            raise ConfigError(
                format_problem("--out", path, "the file already exists", "remove it, or choose another name")
            )
    for path, text in files.items():
        if text:
            write_atomically(path, text.encode())
    for note in converted.notes:
        typer.echo(Note(note))
    if converted.advice:
        typer.echo(converted.advice)
    run_arguments = [
        "run",
        str(out),
        *(["--hosts", str(out.with_suffix(".hosts"))] if converted.hosts else []),
    ]
    typer.echo(f"wrote {out}; run it with: {format_command([*program_command(), *run_arguments])}")
