"""The launcher's connection to an agent, the process that runs the nodes of one host.

The connection also tracks whether the agent is alive.
"""

from __future__ import annotations

import select
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from decentral.errors import RunFailed
from decentral.launch.hosts.hosts import Host
from decentral.launch.hosts.remote import LocalStarter, read_log_tail, terminate
from decentral.launch.protocol import FROM_AGENT, ErrorReport, FromAgent, HostInfo, ToAgent
from decentral.transport.channels import HEARTBEAT_INTERVAL_S, Connection

_EXIT_TIMEOUT_S = 2.0
"""Seconds to wait for the agent's process to exit after its output has closed."""
_FLUSH_INTERVAL_S = 0.005
"""Seconds between two attempts to send control messages that an agent has not accepted yet."""
SILENT_AFTER_S = 3 * HEARTBEAT_INTERVAL_S
"""A remote host is shown as silent if nothing has arrived from it for this many seconds."""


class AgentConnection(Connection[FromAgent, ToAgent]):
    """The launcher's connection to an agent, the process that runs the nodes of one host.

    The constructor starts the agent. Only one thread may use a connection, apart from the thread that sends
    heartbeats.

    Args:
        host: the host on which the agent runs.
        starter: starts the agent's process, for example locally or through ssh.

    Attributes:
        host: the host on which the agent runs.
        name: the name of the host.
        remote: whether the host is another machine. A connection to another machine can break without being
            closed.
        facts: the agent's description of its host, such as the number of cores. It is empty until the agent's
            first reply arrives.
        setup_sent_s: the value of ``time.monotonic()`` when the latest message of the setup was written.
    """

    def __init__(self, host: Host, starter: LocalStarter) -> None:
        self.host, self.name, self.remote = host, host.name, not host.local
        self.facts: Mapping[str, Any] = {}
        self.setup_sent_s = 0.0
        self._setup: Iterator[ToAgent] | None = None
        self._abort_reason = ""
        # An unnamed file leaves nothing behind, even if this process is killed.
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - closed by ``close``
        try:
            self._process: subprocess.Popen[bytes] = starter.start(host, self._log)
        except BaseException:
            self._log.close()
            raise
        assert self._process.stdout is not None
        assert self._process.stdin is not None
        self._in, self._out = self._process.stdin, self._process.stdout
        source = f"the agent on host {host.name}"
        super().__init__(self._out.fileno(), self._in.fileno(), FROM_AGENT, source, preamble=True)

    @property
    def lost(self) -> bool:
        """Whether this host is another machine, and has sent nothing for so long that it counts as lost."""
        return self.remote and bool(self.facts) and not self.ended and self.timed_out

    @property
    def is_silent(self) -> bool:
        """Whether this host is another machine, and has missed several heartbeats."""
        return self.remote and self.silent_s > SILENT_AFTER_S

    @property
    def has_given_up(self) -> bool:
        """Whether a remote agent has exited normally without being asked, as it does without heartbeats."""
        return self.remote and not self._abort_reason and self._process.poll() == 0

    def describe_silence(self) -> str:
        """Return the phrase that says that this host's agent has timed out."""
        return f"is lost: it has not responded for {self.timeout_s:g} s"

    def flush(self) -> None:
        """Send as much of the buffered data to the host's agent process as it accepts without blocking.

        The agent is the process that runs the host's nodes. Write errors are ignored, because a dead agent is
        detected when reading from it.
        """
        with suppress(OSError):
            super().flush()

    def send_setup(self, messages: Iterator[ToAgent]) -> None:
        """Begin to send the agent's first ``messages``. ``send_more`` continues.

        A message is encoded only when the previous one has left, because together they can hold a dataset.
        """
        self._setup = messages
        self._continue_setup()

    def _continue_setup(self) -> None:
        while self._setup is not None and not self.pending:
            if (message := next(self._setup, None)) is None:
                self._setup = None
            else:
                self.write(message)
                self.setup_sent_s = time.monotonic()

    def send_more(self, timeout_s: float) -> float:
        """Flush, and return how much of ``timeout_s`` the caller may wait before it must flush again."""
        self.flush()
        self._continue_setup()
        if self._setup is not None:  # One full pipe per interval would be too slow for a dataset.
            pipe = select.poll()
            pipe.register(self._in, select.POLLOUT)
            pipe.poll(1000 * _FLUSH_INTERVAL_S)
            return 0.0
        return min(timeout_s, _FLUSH_INTERVAL_S) if self.pending else timeout_s

    def read_handshake(self) -> None:
        """Store the host's description, such as its number of cores, in ``facts`` once it has arrived.

        The description is the first reply of the agent, the process that runs the host's nodes.

        Raises:
            RunFailed: another program writes to the agent's output, or the agent cannot work on its host.
        """
        for _, message in self.read():
            if isinstance(message, ErrorReport):
                raise RunFailed(message.message)
            if isinstance(message, HostInfo):
                self.facts = message.facts

    def close_input(self) -> None:
        """Make the agent, which runs the host's nodes, exit with its child processes by closing its input.

        This method does not wait for the exit.
        """
        self._setup = None
        self.stop_writing()  # the heartbeat thread keeps running, so stop it from writing first
        self._in.close()

    def abort(self, reason: str) -> None:
        """Immediately terminate the agent, the process that runs the host's nodes.

        ``reason`` is what ``describe_exit`` will report as the cause.
        """
        self.ended, self._abort_reason = True, reason
        self.close_input()
        terminate(self._process)

    def describe_exit(self) -> str:
        """Describe why the agent, the process that runs the host's nodes, has ended.

        The result is meant for an error message. It is the reason given to ``abort``, or else the exit code
        or signal with the agent's last output. Call this method only once ``ended`` is true.
        """
        if self._abort_reason:
            return self._abort_reason
        try:
            status = self._process.wait(_EXIT_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            terminate(self._process)
            return "closed its connection"
        description = f"exited with code {status}" if status >= 0 else f"was killed by signal {-status}"
        last_output = read_log_tail(self._log)
        return f"{description}; it printed: {last_output}" if last_output else description

    def close(self, deadline_s: float) -> None:
        """Tell the agent, the process that runs the host's nodes, to exit, and wait until it has.

        This method may be called after ``abort``.

        Args:
            deadline_s: the value of ``time.monotonic()`` at which the agent is terminated if it still runs.
        """
        self.close_input()
        try:
            self._process.wait(max(0.0, deadline_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            terminate(self._process)
        self._out.close()
        self._log.close()
