"""The congestion window and the timeouts of one TCP connection (``network.queue_ms``).

Every constant comes from an RFC or from Linux. Only basic arithmetic is used, so that the results are
bit-identical on all machines. Windows count packets.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass

from decentral import NS_PER_S
from decentral.network.tcp import RTO_MIN_NS

INITIAL_WINDOW = 10.0  # RFC 6928
_BETA = 0.7  # RFC 9438, 4.6
_CUBIC_C = 0.4  # RFC 9438, 5.1
_ALPHA = 3 * (1 - _BETA) / (1 + _BETA)  # RFC 9438, 4.3
_MAX_RTO_NS = 60 * NS_PER_S  # RFC 6298, 2.5
_HYSTART_WINDOW = 16
_HYSTART_SAMPLES = 8
_HYSTART_MIN_NS = 4_000_000
_HYSTART_MAX_NS = 16_000_000
"""Slow start ends if several round trips have grown by an eighth, within these limits (RFC 9406, 4.3)."""


@dataclass(slots=True, eq=False)
class Congestion:
    """The state of CUBIC (RFC 9438) and of the retransmission timer (RFC 6298). Checkpoints store the fields.

    Attributes:
        round_trip_ns: the smoothed round-trip time.
        variation_ns: its mean deviation.
        base_ns: the shortest round-trip time that was measured.
        delayed: how many measurements in a row have clearly exceeded it during slow start.
        window: the number of packets that may be under way.
        threshold: the window at which slow start ends.
        timeouts: the number of timeouts since the last acknowledgment.
        epoch_ns: when the current phase of congestion avoidance began, or -1 before it has begun.
        last_maximum: the window at the last loss, which the cubic function approaches.
        plateau_s: how long after ``epoch_ns`` the cubic function reaches that window.
        reno_window: the window that Reno would have. CUBIC is never slower.
    """

    round_trip_ns: float
    variation_ns: float
    base_ns: float = math.inf
    delayed: int = 0
    window: float = INITIAL_WINDOW
    threshold: float = math.inf
    timeouts: int = 0
    epoch_ns: int = -1
    last_maximum: float = 0.0
    plateau_s: float = 0.0
    reno_window: float = 0.0

    @property
    def timeout_ns(self) -> float:
        """The retransmission timeout, with the minimum of Linux (RFC 6298, 2.3 and 5.5)."""
        timeout_ns = self.round_trip_ns + max(4 * self.variation_ns, RTO_MIN_NS)
        return max(timeout_ns, min(timeout_ns * (1 << min(self.timeouts, 16)), _MAX_RTO_NS))

    def measure(self, round_trip_ns: int) -> None:
        """Take the round-trip time of an acknowledged burst into account."""
        self.timeouts = 0
        error_ns = round_trip_ns - self.round_trip_ns
        self.variation_ns += (abs(error_ns) - self.variation_ns) / 4
        self.round_trip_ns += error_ns / 8
        if _HYSTART_WINDOW <= self.window < self.threshold:
            allowed_ns = min(max(self.base_ns / 8, _HYSTART_MIN_NS), _HYSTART_MAX_NS)
            self.delayed = self.delayed + 1 if round_trip_ns > self.base_ns + allowed_ns else 0
            if self.delayed >= _HYSTART_SAMPLES:
                self.threshold = self.window
        self.base_ns = min(self.base_ns, round_trip_ns)

    def avoid_congestion(self, now_ns: int, packets: int) -> None:
        """Widen the window for ``packets`` that were acknowledged after slow start (RFC 9438, 4.2 to 4.5)."""
        window = self.window
        if self.epoch_ns < 0:
            self.epoch_ns = now_ns
            self.reno_window = window
            self.last_maximum = max(self.last_maximum, window)
            self.plateau_s = _find_cube_root((self.last_maximum - window) / _CUBIC_C)
        self.reno_window += _ALPHA * packets / window
        offset_s = (now_ns - self.epoch_ns + self.round_trip_ns) / NS_PER_S - self.plateau_s
        target = min(_CUBIC_C * offset_s * offset_s * offset_s + self.last_maximum, 1.5 * window)
        self.window = max(self.reno_window, window + max(0.0, target - window) * packets / window)

    def reduce(self) -> None:
        """Narrow the window after a loss (RFC 9438, 4.6 and 4.7)."""
        is_shrinking = self.window < self.last_maximum
        self.last_maximum = self.window * (1 + _BETA) / 2 if is_shrinking else self.window
        self.window = self.threshold = max(2.0, _BETA * self.window)
        self.epoch_ns = -1

    def time_out(self) -> None:
        """Start slowly from one packet after a timeout (RFC 9438, 4.8)."""
        if not self.timeouts:
            self.threshold = max(2.0, _BETA * self.window)
        self.timeouts += 1
        self.window = 1.0
        self.last_maximum = 0.0
        self.epoch_ns = -1

    def skip_pause(self, pause_ns: int) -> None:
        """Keep the cubic function from growing during a pause (RFC 9438, 5.8)."""
        if self.epoch_ns >= 0:
            self.epoch_ns += pause_ns

    def restart(self, pause_ns: int) -> None:
        """Halve the window once for each timeout that fits into a pause, as Linux does (RFC 2861, 3.1)."""
        if timeouts := int(pause_ns // self.timeout_ns):
            self.threshold = max(self.threshold, 0.75 * self.window)
            self.window = max(min(self.window, INITIAL_WINDOW), self.window / (1 << min(timeouts, 64)))
            self.epoch_ns = -1


def _find_cube_root(value: float) -> float:
    """Return the cube root of ``value`` to three decimals. ``pow`` rounds differently on each system."""
    return bisect_left(range(10**6), value * 10**9, key=lambda root: root**3) / 1000
