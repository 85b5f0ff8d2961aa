"""Start programs on hosts, either locally or through OpenSSH, srun or Ray.

This module also sends requests to the probe, the small program that inspects and prepares a host.
"""

from __future__ import annotations

import inspect
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from itertools import compress
from typing import IO, Any, BinaryIO

from decentral.host import (
    addresses,
    cgroups,
    facts,
    file_checks,
    link_speed,
    ownership,
    permissions,
    sent_data,
)
from decentral.host.file_checks import absolute_path
from decentral.installed import LINKED_PARENT
from decentral.launch.hosts import probe
from decentral.launch.hosts.hosts import Host, HostKind
from decentral.launch.hosts.ssh_errors import DROPPED_REASON, explain_absence
from decentral.launch.user_code.user_modules import folder_variables
from decentral.system import find_c_function, raise_open_file_limit

_TERM_TIMEOUT_S = 1.0
_KILL_TIMEOUT_S = 0.8
_DIE_WITH_PARENT = """
import ctypes, os, signal, sys

parent, program, *_ = words = sys.argv[1:]
PR_SET_PDEATHSIG = 1
ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
if os.getppid() != int(parent):
    sys.exit(1)  # it was gone already
for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them, and so would the program
    signal.signal(number, signal.SIG_DFL)
try:
    os.execvp(program, words[1:])
except OSError as error:
    print(f"{program}: {error.strerror}", file=sys.stderr)
    sys.exit(127)
"""
"""A wrapper program that sets the parent-death signal and then executes a command. It adds about 20 ms.

``setpriv`` can do this only since util-linux 2.33. A ``preexec_fn`` could deadlock on a lock that another
thread held at the time of the fork.
"""
_WATCH_PARENT = """
import os, signal, subprocess, sys, threading, time

parent, *command = sys.argv[1:]

def watch():
    while os.getppid() == int(parent):
        time.sleep(0.1)
    os.killpg(os.getpid(), signal.SIGKILL)

threading.Thread(target=watch, daemon=True).start()
signal.signal(signal.SIGTERM, lambda *_: None)  # the whole group receives it, so wait for the program
try:
    program = subprocess.Popen(command)
except OSError as error:
    print(f"{command[0]}: {error.strerror}", file=sys.stderr)
    sys.exit(127)
os.closerange(0, 2)  # the parent must notice when the program closes its input or output
if (code := program.wait()) < 0:
    if code != -signal.SIGKILL:
        signal.signal(-code, signal.SIG_DFL)
    signal.raise_signal(-code)
os._exit(code)
"""
"""A wrapper program for systems without a parent-death signal, such as macOS.

It runs a command as its child and ends in the same way as the command. If its own parent dies first, it kills
its process group.
"""


def spawn(
    command: Sequence[str], *, stderr: IO[bytes] | None = None, env: Mapping[str, str] | None = None
) -> subprocess.Popen[bytes]:
    """Start ``command`` as a child process that is killed when the calling thread ends.

    Call this function from a thread that lives as long as the child should. When that thread ends, Linux
    sends the child SIGKILL. A milder signal would not do, because srun ignores it if its Slurm node is gone.
    On macOS, the child is killed only when the whole calling process ends.

    The child's standard input and output are pipes. The child runs in its own session, so that Ctrl-C in the
    terminal reaches only the launcher.

    ``stderr`` must be a file and not a pipe. With the option ControlPersist, ssh stays in the background and
    keeps ``stderr`` open, so reading a pipe would never end.
    """
    wrapper = _DIE_WITH_PARENT if find_c_function("prctl") else _WATCH_PARENT
    return subprocess.Popen(
        [sys.executable, "-I", "-S", "-c", wrapper, str(os.getpid()), *command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=stderr,
        env=env,
        start_new_session=True,
    )


def terminate(*processes: subprocess.Popen[bytes]) -> None:
    """Terminate processes that ``spawn`` started, together with their child processes, within 2 s.

    A process that is stuck in the kernel, for example on a dead network file system, is left behind.
    """
    for signal_number, timeout_s in ((signal.SIGTERM, _TERM_TIMEOUT_S), (signal.SIGKILL, _KILL_TIMEOUT_S)):
        running = [process for process in processes if process.poll() is None]
        for process in running:
            with suppress(ProcessLookupError, PermissionError):  # it may not have created its session yet
                os.killpg(process.pid, signal_number)
        deadline_s = time.monotonic() + timeout_s
        for process in running:
            with suppress(subprocess.TimeoutExpired):
                process.wait(max(0.0, deadline_s - time.monotonic()))


CACHE_FOLDER = "cache"
"""The subfolder of a host's decentral folder that holds the preprocessed datasets."""
ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "OPENBLAS_NUM_THREADS": "1",
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8",  # without it, matrix products on a GPU are not reproducible
    "PYDANTIC_DISABLE_PLUGINS": "1",  # without it, pydantic reads a file of every installed package
}
"""The environment variables that every agent, and the process that writes the report, starts with."""
AGENT = "decentral/launch/agent/__main__.py"
"""The agent's main script, relative to the folder that contains the ``decentral`` package."""


class LocalStarter:
    """Starts each host's agent (the process that runs the host's nodes) as a child process on this machine.

    The agents use the launcher's Python and code.

    Args:
        folders: the folders in which the agents look for the user's modules.

    Attributes:
        absent: the hosts that ``prepare`` has left out because they do not answer, each with a short reason.
        warnings: the problems that ``prepare`` has found, but that need not stop the run.
    """

    def __init__(self, folders: Sequence[str] = ()) -> None:
        self._folders = folders
        self.absent: dict[str, str] = {}
        self.warnings: list[str] = []

    def copy(self) -> LocalStarter:
        """Return an independent starter, with which another thread can start a host's agent again."""
        return LocalStarter(self._folders)

    def accept_edits(self) -> None:
        """Let ``prepare`` compare the hosts' code with the current contents of the files."""

    def prepare(
        self,
        hosts: Sequence[Host],
        report_progress: Callable[[str], None],
        before_copying: Callable[[], object],
    ) -> AbstractContextManager[Mapping[str, Any]]:
        """Return a context manager that gets ``hosts`` ready for a run, and yields the remote hosts' paths.

        Inside the block, call ``start`` at most once per host to start its agent, the process that runs the
        host's nodes. The agents are killed when the calling thread ends.

        Args:
            hosts: all hosts of the run.
            report_progress: called with a message about each slow step.
            before_copying: called before anything is copied to a host. It may block.

        Raises:
            PreflightError: some hosts cannot be prepared. The message names each of them with the reason.
        """
        return nullcontext({})

    def cancel(self) -> None:
        """Abort the preparation of the hosts, so that a running call of ``prepare`` soon raises an error.

        This method is called from a signal handler or from another thread.
        """

    def start(self, host: Host, log: BinaryIO) -> subprocess.Popen[bytes]:
        """Start the agent, which runs the nodes of ``host``, and return its process.

        The method does not wait for the agent, so it returns at once even if the host is unreachable. ``log``
        receives the standard error of the agent, and of ssh or srun. It must be a file on disk, not a pipe.
        """
        variables = os.environ | self.agent_environment(host)
        program = LINKED_PARENT / AGENT.removeprefix("decentral/")
        return spawn([sys.executable, "-P", str(program)], stderr=log, env=variables)

    def agent_environment(self, host: Host) -> dict[str, str]:
        """Return the extra environment variables for the process that runs the nodes of ``host``."""
        data = None if host.data is None else absolute_path(host.data)
        cache = None if host.folder is None else os.path.join(absolute_path(host.folder), CACHE_FOLDER)
        return ENVIRONMENT | folder_variables(self._folders, data, cache)


ANSWER_S = 60.0
"""The default timeout for a probe's answer. It suits requests that need no real work."""
LOGIN_ATTEMPTS = 6
LOGIN_PAUSE_S = 2.0
"""The longest pause before dropped logins are tried again."""
_FAILED_LOGINS_S = 6.0
"""A host gets no further attempt once its logins have taken this long. A busy sshd drops a login at once."""
_TAIL_BYTES, _TAIL_LINES = 4096, 6
"""How much of a failed command's output is shown in the error message."""
_MAX_ANSWER_BYTES = 1 << 24
_RUN_PROBE = "'decentral agent'; import sys; exec(compile(sys.stdin.buffer.read({}), 'probe.py', 'exec'))"
"""The Python command that reads the probe from standard input and runs it.

The first string labels the process in ``ps``.
"""
_PROBE_MODULES = (
    cgroups,
    facts,
    addresses,
    permissions,
    ownership,
    file_checks,
    link_speed,
    sent_data,
    probe,
)
"""The modules that are sent to a host. Each may import those before it."""
_LOAD_PROBE = """
import sys, types
for name, source in sources.items():
    module = sys.modules[name] = types.ModuleType(name)
    exec(compile(source, name, "exec"), vars(module))
for name in sources:  # The agent must import its own copies.
    del sys.modules[name]
module.main()
"""
# The script avoids line breaks, exclamation marks and backslashes, because some login shells interpret them
# even inside quotes.
_FIND_PYTHON = (
    'b=$1; shift; unset PYTHONPATH; for p; do case $p in "~/"*) p=$HOME/${p#??};; '
    '=*) p=${p#=}; case $(stat -c %u -- "${p%/*}" 2>/dev/null) in 0|$(id -u)) ;; *) continue;; esac;; esac; '
    'if command -v "$p" >/dev/null 2>&1; then v=$("$p" -V </dev/null 2>&1); '
    'case $v in *"Python 3.1"[1-9]*|*"Python 3."[2-9][0-9]*) exec "$p" -P -c "$b";; esac; '
    'f="$f; $p is $(echo "$v" | head -n 1)"; fi; done; '
    'echo "no Python 3.11 or newer${f:-; tried $*}; install one, or set python for this host" >&2; exit 127'
)
"""A shell script that runs the first of several candidate Pythons that is version 3.11 or newer."""


def _pack_probe() -> bytes:
    """Return one Python program that contains the probe and the modules that it imports."""
    sources = {module.__name__: inspect.getsource(module) for module in _PROBE_MODULES}
    return f"sources = {sources!r}{_LOAD_PROBE}".encode()


class Unreachable(Exception):
    """A request to a host failed. The message says why and what to try."""


class Absent(Unreachable):
    """A host does not answer, for example because it is switched off. ``reason`` says why in a few words."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


class ProbeConnection:
    """A connection to the probe, the small program that inspects and prepares one host.

    Creating the connection starts the probe. The probe is killed when the creating thread ends (see
    ``spawn``). Do not use the connection from two threads at once.

    With ``patient``, ssh waits longer before it gives up on a silent host. This is needed while files are
    copied over a slow link.
    """

    def __init__(self, kind: HostKind, host: Host, *, patient: bool = True) -> None:
        self._kind, self._host = kind, host
        program = _pack_probe()
        start = [
            "sh",
            "-c",
            _FIND_PYTHON,
            "sh",
            _RUN_PROBE.format(len(program)),
            *kind.python_candidates(host),
        ]
        command = start if host.local else kind.remote_command(host, start, patient=patient)
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115  closed by close()
        self.process = spawn(command, stderr=self._stderr)
        self._failure: Unreachable | None = None
        self._send(program)

    def wait_for_login(self) -> bool:
        """Wait until the login has worked or failed, and return whether a busy sshd may have dropped it.

        If the login has failed, ``ask`` raises the error.
        """
        try:
            self.ask("greet")
        except Unreachable as failure:
            self._failure = failure
        return isinstance(self._failure, Absent) and self._failure.reason == DROPPED_REASON

    def ask(
        self, operation: str, timeout_s: float | None = None, content: Iterable[bytes] = (), **request: Any
    ) -> dict[str, Any]:
        """Call a function of launch/hosts/probe.py on the host, and return the function's result.

        ``operation`` is the name of the function. It receives the keyword arguments ``request`` as one
        dictionary. It can read ``content`` from its standard input.

        Raises:
            Unreachable: the connection broke, the result did not come within ``timeout_s``, or the function
                failed.
        """
        if self._failure is not None:
            raise self._failure
        assert self.process.stdout is not None
        timeout_s = ANSWER_S if timeout_s is None else timeout_s
        deadline_s = time.monotonic() + timeout_s
        # Terminating the process on a timeout unblocks readline() below.
        timer = threading.Timer(timeout_s, terminate, [self.process])
        timer.start()
        last_other_line = ""
        try:
            self._send(json.dumps({"do": operation, **request}).encode() + b"\n", content)
            while line := self.process.stdout.readline(_MAX_ANSWER_BYTES).decode(errors="replace"):
                if line.startswith(probe.ANSWER_PREFIX):
                    answer: dict[str, Any] = json.loads(line.removeprefix(probe.ANSWER_PREFIX))
                    if "failed" in answer:
                        raise Unreachable(f"{answer['failed']} failed: {make_printable(answer['said'])}")
                    return answer
                last_other_line = line  # login shells may print arbitrary text
            summary = f"it ended with exit code {self.process.wait()}"
        finally:
            timer.cancel()
        output = read_log_tail(self._stderr) or make_printable(last_other_line).strip()
        reason = explain_absence(output)
        if time.monotonic() >= deadline_s:
            summary = f"no answer within {timeout_s:g} s"
            if timeout_s == ANSWER_S:  # Longer limits are for work, such as an installation.
                reason = summary
        message = explain_failure(self._kind, self._host, summary, output)
        raise Unreachable(message) if reason is None else Absent(message, reason)

    def hand_over(self, log: BinaryIO) -> subprocess.Popen[bytes]:
        """Return the process at the other end of this connection, which from now on runs the host's nodes.

        Until now, that process was the probe, a small program that inspects and prepares the host. Call
        ``ask("become", ...)`` first, to tell the probe which program to become. The caller is responsible for
        ending the returned process. After this call, reading the file ``log`` gives the process's standard
        error.
        """
        self._send(b"\n")
        with self._stderr:
            os.dup2(self._stderr.fileno(), log.fileno(), inheritable=False)
        return self.process

    def close(self) -> None:
        """Close the connection, which also ends the program at its other end (the probe on the host)."""
        with suppress(BrokenPipeError), self.process:
            terminate(self.process)
        self._stderr.close()

    def _send(self, data: bytes, content: Iterable[bytes] = ()) -> None:
        assert self.process.stdin is not None
        with suppress(BrokenPipeError):  # ask() notices that the output has ended, and reports why
            self.process.stdin.write(data)
            self.process.stdin.writelines(content)
            self.process.stdin.flush()


@contextmanager
def connect_probes(
    kind: HostKind,
    hosts: Sequence[Host],
    *,
    patient: bool = True,
    on_start: Callable[[subprocess.Popen[bytes]], None] = lambda _: None,
) -> Iterator[dict[str, ProbeConnection]]:
    """Start the probe, a small program that inspects and prepares a host, on each of ``hosts``.

    This context manager yields a dictionary of the connections by host name, and closes them when the block
    ends. To keep a connection open, remove it from the dictionary. Even then, it ends when the calling thread
    ends.

    With ``patient``, ssh waits longer before it gives up on a silent host. ``on_start`` is called with each
    new process. A login that a busy sshd or jump host has dropped is tried again a few times.
    """
    # A connection takes three files, and a host can have several connections. They may outlive this block, so
    # the limit cannot be lowered again.
    raise_open_file_limit(if_below=128 + 12 * len(hosts))
    connections: dict[str, ProbeConnection] = {}
    waited_s = {host.name: 0.0 for host in hosts}

    def needs_retry(host: Host) -> bool:
        start_s = time.monotonic()
        was_dropped = connections[host.name].wait_for_login()
        waited_s[host.name] += time.monotonic() - start_s
        return was_dropped and waited_s[host.name] < _FAILED_LOGINS_S

    pool = ThreadPoolExecutor(max(1, len(hosts)))
    try:
        pending = hosts
        for attempt in range(LOGIN_ATTEMPTS):
            for host in pending:  # The pool's threads must not start a process, because it ends with them.
                if attempt:
                    connections.pop(host.name).close()
                    time.sleep(random.SystemRandom().uniform(0.1, 1) * LOGIN_PAUSE_S / len(pending))
                connections[host.name] = ProbeConnection(kind, host, patient=patient)
                on_start(connections[host.name].process)
            pending = list(compress(pending, pool.map(needs_retry, pending)))
        pool.shutdown()
        yield connections
    finally:
        terminate(
            *(connection.process for connection in connections.values())
        )  # in parallel, so 2 s in total
        pool.shutdown()
        for connection in connections.values():
            connection.close()


def read_log_tail(log: IO[bytes]) -> str:
    """Return the last lines of the file ``log``, joined into one line."""
    log.seek(max(0, log.seek(0, os.SEEK_END) - _TAIL_BYTES))
    lines = make_printable(log.read().decode(errors="replace")).strip().splitlines()
    return " / ".join(lines[-_TAIL_LINES:])


def explain_failure(kind: HostKind, host: Host, summary: str, output: str) -> str:
    """Return an error message for a command that failed on ``host``, with advice on what to try.

    ``summary`` says how the command failed, and ``output`` is the last text that the command printed.
    """
    if "; install " in output:  # our own shell script printed this message, which is complete
        return output
    return f"{summary}{': ' * bool(output)}{output}; {kind.test_command(host)} must work without a prompt"


def make_printable(text: str) -> str:
    """Replace the control characters in a host's output, so that they cannot affect the terminal.

    Line breaks are kept.
    """
    text = text.replace("\r\n", "\n")
    return "".join(
        character if character.isprintable() or character == "\n" else "\N{REPLACEMENT CHARACTER}"
        for character in text
    )
