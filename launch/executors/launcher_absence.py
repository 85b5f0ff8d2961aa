"""Recognize when the launcher itself, and not a host, is the reason why the connections to hosts have broken.

A host stops its jobs if it gets no heartbeat from the launcher for a few seconds. The launcher then sees that
the host's agent has exited, that ssh has lost its connection, or that the host is silent. All of this looks
like a failure of the host, unless the launcher knows that it was away.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

from decentral.launch.executors.agent_connection import AgentConnection
from decentral.launch.progress.display import format_duration
from decentral.transport.channels import HEARTBEAT_INTERVAL_S, HEARTBEAT_TIMEOUT_S

MIN_PAUSE_S = HEARTBEAT_TIMEOUT_S - HEARTBEAT_INTERVAL_S
"""The shortest pause of the launcher after which a host may have given up."""
MEMORY_S = 2.5 * HEARTBEAT_TIMEOUT_S
"""For how many seconds a pause explains broken connections. A hanging connection first has to time out."""
MIN_SILENCE_S = 2.5 * HEARTBEAT_INTERVAL_S
"""The seconds after which a host counts as silent. ssh gives up on the first silent host slightly later."""


class AbsenceDetector:
    """Notices when this process has not been running for a while, or has lost contact with all hosts at once.

    Pauses are measured with the time of day, because the monotonic clock stands still while Linux or macOS
    sleeps. Setting the clock does no harm: a pause matters only if a connection breaks right after it.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last_wall_s, self._last_monotonic_s = time.time(), time.monotonic()
        self._paused_s = 0.0
        """The total duration of the recent pauses."""
        self._asleep_s = 0.0
        """The part of the recent pauses during which the monotonic clock stood still."""
        self._forget_at_s: float | None = None

    def tick(self) -> None:
        """Record that this process is running. Call this method with every heartbeat, from any thread."""
        with self._lock:
            wall_s, monotonic_s = time.time(), time.monotonic()
            awake_s = monotonic_s - self._last_monotonic_s
            if (paused_s := max(awake_s, wall_s - self._last_wall_s)) > MIN_PAUSE_S:
                self._paused_s += paused_s
                self._asleep_s += paused_s - awake_s
                self._forget_at_s = None
            self._last_wall_s, self._last_monotonic_s = wall_s, monotonic_s

    def explain(self, connections: Sequence[AgentConnection], *, uses_local_host: bool = False) -> str | None:
        """Return the cause if some of ``connections`` have just broken because of this machine, or else None.

        ``connections`` lead to all other machines that were still in use. Call this method after every read
        from them, even if none has broken.

        With ``uses_local_host``, this machine is one of the hosts, so the run may be able to continue without
        the others. Their silence then counts as their own failure, unless this process has paused.
        """
        self.tick()  # after a pause, this thread may run before the thread that sends the heartbeats
        is_broken = any(connection.ended or connection.lost for connection in connections)
        with self._lock:
            if self._forget_at_s is None:
                self._forget_at_s = time.monotonic() + MEMORY_S
            elif time.monotonic() > self._forget_at_s:
                self._paused_s = self._asleep_s = 0.0
            paused_s, asleep_s = self._paused_s, self._asleep_s
        if not is_broken:
            return None
        consequence = f"a host stops its jobs after {HEARTBEAT_TIMEOUT_S:g} s without contact"
        if paused_s:
            duration = f"{paused_s:.0f} s" if paused_s < 600 else format_duration(paused_s)
            if asleep_s > paused_s / 2:
                return f"this machine was asleep for {duration}, and {consequence}"
            return f"the launcher was suspended for {duration} (for example by Ctrl-Z), and {consequence}"
        # With one host, nothing shows which end of the connection has failed.
        are_all_silent = all(connection.silent_s > MIN_SILENCE_S for connection in connections)
        if len(connections) > 1 and are_all_silent and not uses_local_host:
            return (
                f"all {len(connections)} hosts fell silent at once, so this machine has probably lost its "
                f"network connection, and {consequence}"
            )
        return None
