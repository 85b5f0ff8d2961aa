"""A host's end of the connection to the launcher, with heartbeats to detect that the other end is lost.

The connection belongs to the agent, the process that runs the nodes of one host. The protocol is the same
whether the launcher started the agent locally, with ssh or with Slurm's srun.
"""

from __future__ import annotations

import os
import select
import signal
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import wait

from decentral.launch.agent.workers import now_ms
from decentral.launch.process.forking import Child
from decentral.launch.protocol import TO_AGENT, FromAgent, FromWorker, Proceed, ToAgent, ToWorker
from decentral.transport.channels import (
    HEARTBEAT_INTERVAL_S,
    HEARTBEAT_TIMEOUT_S,
    Channel,
    Connection,
    send_heartbeats,
)

WATCHDOG_DELAY_S = 2.0
"""How much longer than the launcher the watchdog waits for a silent agent."""
WATCHDOG_TIMEOUT_S = HEARTBEAT_TIMEOUT_S + WATCHDOG_DELAY_S
"""How long an agent may send no heartbeat before its watchdog kills it. The launcher has given up by then."""


def run_watchdog(agent: Channel[ToWorker, FromWorker], timeout_s: float = WATCHDOG_TIMEOUT_S) -> None:
    """Run a watchdog that kills the process ``agent`` if it sends no heartbeat for ``timeout_s`` seconds.

    The agent is the process that runs the nodes of one host, and these nodes die with it. The watchdog keeps
    a stopped or hung agent from outliving its run.
    """
    while wait([agent.fileno()], timeout_s):
        agent.receive()
    os.kill(os.getppid(), signal.SIGKILL)


GRACE_HEARTBEATS = 5
"""For how many heartbeat intervals a busy agent may keep working after the launcher has disconnected."""


class LauncherConnection(Connection[ToAgent, FromAgent]):
    """The connection from an agent, the process that runs one host's nodes, to the launcher.

    The launcher's commands arrive on standard input. This class is not thread-safe.

    Args:
        out: the file descriptor for writing to the launcher.

    Attributes:
        watchdog: the process that kills the agent if the agent hangs, or None if the launcher is on the same
            machine. A connection between machines can break without being closed, so both ends send
            heartbeats and give up on a silent peer.
    """

    watchdog: Child[FromWorker, ToWorker] | None = None

    def __init__(self, out: int) -> None:
        super().__init__(0, out, TO_AGENT, "the launcher")
        self._next_heartbeat_ms = 0

    @property
    def disconnected(self) -> bool:
        """Whether the launcher has closed the connection or has timed out."""
        return self.ended or (self.watchdog is not None and self.timed_out)

    def send_heartbeat(self) -> None:
        """If a heartbeat is due, send it to show that this process is alive. Call this method regularly.

        The heartbeat goes to the launcher. On a remote host, it also goes to the watchdog process, which
        kills this process if the heartbeats stop.
        """
        now = now_ms()
        if now >= self._next_heartbeat_ms:
            self._next_heartbeat_ms = now + int(HEARTBEAT_INTERVAL_S * 1000)
            if self.watchdog is not None:
                self.watchdog.channel.send(Proceed())
            super().send_heartbeat()

    @contextmanager
    def keep_alive(self) -> Iterator[None]:
        """Keep sending heartbeats to the launcher while the ``with`` block does slow work.

        A background thread sends the heartbeats. If the launcher closes the connection in the meantime, the
        thread exits the whole process after a few seconds.
        """
        poll = select.poll()
        # Not POLLIN, because incoming commands are left for the main thread.
        poll.register(0, select.POLLRDHUP)
        beats_since_close = 0

        def check_connection() -> None:
            nonlocal beats_since_close
            if not poll.poll(0):
                with suppress(BrokenPipeError):  # the launcher disconnected after the poll
                    self.send_heartbeat()
            elif (beats_since_close := beats_since_close + 1) > GRACE_HEARTBEATS:
                os._exit(1)

        with send_heartbeats(check_connection):
            yield
