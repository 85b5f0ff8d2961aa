"""The option ``--detach``, which runs the launcher in the background.

The command that the user has typed starts the same command again, as a process without a terminal. That
process is the launcher. Until the run has started, the first process shows the launcher's output and passes
on Ctrl-C. The launcher then announces its run folder and waits for a confirmation. With the confirmation, it
sends its further output to a file in that folder. Without it, the launcher cancels the run. A run therefore
never continues in the background unless the user has been told so.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from functools import wraps
from io import TextIOWrapper
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from decentral import system
from decentral.errors import ConfigError, DecentralError, Interrupted, PreflightError, format_problem
from decentral.launch.cli.options import check_options
from decentral.launch.cli.output import handle_errors, program_command
from decentral.notes import Note
from decentral.shell import format_command

if TYPE_CHECKING:
    import subprocess

_IS_LAUNCHER = "_DECENTRAL_DETACHED"
"""The environment variable that tells the second process that it is the launcher."""
_STARTED = b"\x00decentral has started "
"""The marker in the launcher's output that precedes the path of the run folder."""
_CONFIRMATION = b"!"
_POLL_INTERVAL_S = 0.05
_STDIN = Path("/dev/stdin")
_ALLOCATION_VARIABLES = {"SLURM_JOB_ID": "Slurm", "PBS_JOBID": "PBS", "OAR_JOB_ID": "OAR"}


def detachable(command: Callable[..., None]) -> Callable[..., None]:
    """Decorate a command that starts a run, so that it runs in the background if ``--detach`` is given."""

    @wraps(command)
    def run(*, context: typer.Context, **options: Any) -> None:
        if not options["detach"]:
            command(context=context, **options)
        elif os.environ.pop(_IS_LAUNCHER, None) is None:
            check_options(context)
            _start_launcher(context.params)
        else:
            launcher, exit_code = _BackgroundLauncher(), DecentralError.exit_code
            context.params["on_start"] = launcher.leave_terminal
            try:
                command(context=context, **options)
                exit_code = 0
            except typer.Exit as error:
                exit_code = error.exit_code
                raise
            finally:
                launcher.record_exit(exit_code)

    return run


# The launcher's side


class _BackgroundLauncher:
    """Manages the standard streams of a launcher in the background, and records how the launcher exits."""

    def __init__(self) -> None:
        self._run: Path | None = None
        # Keep the confirmation away from the user's code and from debuggers, which read standard input.
        self._confirmation = os.dup(0)
        with open(os.devnull, "rb") as null:
            os.dup2(null.fileno(), 0)
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, TextIOWrapper):
                stream.reconfigure(line_buffering=True)

    def leave_terminal(self, run: Path) -> bool:
        """Announce that ``run`` has started, and send all further output to a file in that folder.

        Returns:
            False if the user has cancelled the run in the meantime.

        Raises:
            PreflightError: the run folder is not writable.
        """
        from decentral.files.atomic_write import make_write_error
        from decentral.launch.run_folder.launcher_files import LAUNCHER_LOG, record_detached

        if self._run is not None:  # the main run follows its tuning
            return True
        try:
            log = (run / LAUNCHER_LOG).open("ab")
        except OSError as error:
            raise make_write_error(run / LAUNCHER_LOG, error) from error
        with log, open(self._confirmation, "rb") as confirmation:
            record_detached(run, None)
            self._run = run
            sys.stdout.flush()
            sys.stderr.flush()
            with suppress(OSError):  # the first process was killed, and so will not confirm
                os.write(1, _STARTED + json.dumps(str(run.resolve())).encode() + b"\n")
            if confirmation.read(1) != _CONFIRMATION:
                return False
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        return True

    def record_exit(self, exit_code: int) -> None:
        """Record the launcher's exit code in the run folder, if the run has started."""
        from decentral.launch.run_folder.launcher_files import record_detached

        if self._run is not None:
            with suppress(PreflightError):  # a full disk must not hide the cause of a failure
                record_detached(self._run, exit_code)


# The terminal's side


class _StartupOutput(threading.Thread):
    """Shows a launcher's output until the launcher announces its run folder or exits.

    This is a thread because on Windows, Ctrl-C cannot interrupt a read from a pipe.

    Attributes:
        lines: the output so far.
        folder: the run folder, once it has been announced.
    """

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        super().__init__(daemon=True)
        self._process = process
        self.lines: list[str] = []
        self.folder: Path | None = None

    def run(self) -> None:
        assert self._process.stdout is not None
        while self.folder is None and (line := self._process.stdout.readline()):
            output, marker, folder = line.partition(_STARTED)
            if output:
                self.lines.append(output.decode(errors="replace").rstrip("\r\n"))
                typer.echo(self.lines[-1], err=True)
            if marker:
                self.folder = Path(json.loads(folder))

    def follow(self) -> Path | None:
        """Show the output, and return the announced run folder, or None if the launcher has exited."""
        self.start()
        while self.is_alive() and self._process.poll() is None:
            self.join(_POLL_INTERVAL_S)
        self.join(1.0)  # a leftover child of the launcher may keep the pipe open
        return self.folder


@handle_errors()
def _start_launcher(params: Mapping[str, Any]) -> None:
    """Run this process's command again in the background, and return once its run has started.

    Raises:
        typer.Exit: the launcher has exited before the start. The exception has the launcher's exit code.
    """
    from decentral.launch.process.signals import Interruption

    _check_command(params)
    command = [sys.executable, *sys.orig_argv[1:]]
    variables = {**os.environ, _IS_LAUNCHER: "1", "PYTHONIOENCODING": "utf-8"}
    warnings = list(find_logout_risks(params))
    with Interruption().installed() as interruption:
        try:
            process, is_independent = system.start_in_background(command, variables)
        except OSError as error:
            message = f"cannot start a process in the background: {error}; try again, or remove --detach"
            raise PreflightError(message) from error
        assert process.stdin is not None
        assert process.stdout is not None
        if not is_independent:
            warnings.append(
                "the program that shows this terminal does not let processes leave it, so the run may end "
                "when you close that program; keep it open, or resume the run from a plain Command Prompt"
            )
        with process.stdin, process.stdout:
            output = _StartupOutput(process)
            with interruption.on_signal(lambda: _cancel(process)):
                run = output.follow()
            if run is not None and not interruption.count:
                lines = [str(Note.warning(warning)) for warning in warnings]
                _begin_log(run, [*output.lines, *lines])
                with suppress(OSError):  # the launcher has just died
                    process.stdin.write(_CONFIRMATION)
                    _show_started(run, lines)
                    return
            process.stdin.close()
            if run is not None:
                _StartupOutput(process).follow()
            exit_code = process.wait()
    if interruption.count and exit_code not in (0, Interrupted.exit_code):
        raise Interrupted("interrupted")
    if exit_code < 0:
        raise DecentralError(f"the launcher was killed by signal {-exit_code} before the run had started")
    raise typer.Exit(exit_code)


def _check_command(params: Mapping[str, Any]) -> None:
    """Raise ``ConfigError`` if another process cannot repeat the command with the options ``params``."""
    if "--detach" not in sys.orig_argv:
        raise ConfigError("--detach works only on the command line; start decentral as a separate program")
    for key, name in (("experiment", "experiment"), ("--hosts", "hosts")):
        path = Path(params.get(name) or "")
        if path.is_fifo() or path.is_char_device() or path.is_relative_to("/dev/fd") or path == _STDIN:
            problem = "is a pipe or standard input, which a detached run cannot read"
            raise ConfigError(format_problem(key, path, problem, "save the text in a file"))


def _cancel(process: subprocess.Popen[bytes]) -> None:
    """Interrupt a launcher whose run has not started yet."""
    if system.CAN_SEND_INTERRUPT:
        process.send_signal(signal.SIGINT)
    else:
        process.terminate()


def find_logout_risks(params: Mapping[str, Any]) -> Iterator[str]:
    """Yield a warning for each reason why a detached run may not survive the user's logout.

    ``params`` are the command-line options of the run.
    """
    for variable, scheduler in _ALLOCATION_VARIABLES.items():
        if variable in os.environ:
            yield (
                f"the run ends with the {scheduler} job {os.environ[variable]}, and that job usually ends "
                "with this shell or script; to outlive the terminal, submit a batch job without --detach"
            )
    # An agent that was started on this machine also sets SSH_AGENT_PID.
    is_forwarded = {
        "SSH_CONNECTION",
        "SSH_AUTH_SOCK",
    } <= os.environ.keys() and "SSH_AGENT_PID" not in os.environ
    if is_forwarded and params["hosts"] is not None:
        yield (
            "your ssh agent seems to be forwarded, so it ends when you log out. Open connections continue, "
            "but the run logs in again after a tuning and after losing a host; to allow that, use a key or "
            "an ssh agent on this machine"
        )
    if system.logout_kills_processes():
        yield (
            "this machine kills your processes when you log out (systemd's KillUserProcesses); stop the run, "
            "call loginctl enable-linger once, and put systemd-run --user --scope before the resume command"
        )


def _begin_log(run: Path, lines: list[str]) -> None:
    """Append the time, the command and the ``lines`` from before the start to the launcher's log."""
    from decentral.launch.run_folder.launcher_files import LAUNCHER_LOG

    command = format_command(["decentral", *sys.argv[1:]])
    text = "\n".join([f"--- {datetime.now(UTC):%Y-%m-%d %H:%M:%S} UTC: {command}", *lines, ""])
    # The launcher reports a full disk itself.
    with suppress(OSError), (run / LAUNCHER_LOG).open("ab") as log:
        log.write(text.encode(errors="replace"))


def _show_started(run: Path, warnings: list[str]) -> None:
    """Print the folder of a detached run, the commands that follow and stop it, and the ``warnings``."""
    typer.echo(f"{run.name}: running in the background")
    typer.echo(f"  folder   {run}")
    for label, words in (("status", ["status"]), ("follow", ["logs", "--follow"]), ("stop", ["stop"])):
        typer.echo(f"  {label:8} {format_command([*program_command(), *words, str(run)])}")
    for warning in warnings:
        typer.echo(warning, err=True)
