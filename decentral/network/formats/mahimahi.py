"""Read Mahimahi's bandwidth traces: each line is a millisecond at which the link can deliver one packet."""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from dataclasses import dataclass
from io import StringIO
from itertools import islice
from math import ceil

import numpy as np
from numpy.typing import NDArray

from decentral.errors import ConfigError, format_toml_value
from decentral.network.formats.period_tables import PeriodTable
from decentral.network.periods import Period

_PACKET_BITS = 1500 * 8
_WINDOW_MS = 100
_MAX_WINDOWS = 100_000
_MAX_PACKETS = 20_000_000
_OTHER_LINE = re.compile(r"^(?![ \t]*\d{0,15}[ \t]*$).+", re.MULTILINE | re.ASCII)


@dataclass(frozen=True)
class PacketTrace:
    """A Mahimahi trace: the times in milliseconds at which the link can deliver one packet.

    The trace repeats after the last packet.
    """

    times_ms: NDArray[np.int64]

    def as_periods(self, limit_s: float | None) -> PeriodTable:
        """Convert the packet trace to timeline periods that each have a constant bandwidth.

        The trace is divided into windows of at least 100 ms, each of which ends with a packet. Each window
        becomes a period with the window's mean bandwidth. So a gap in the trace lowers the bandwidth but does
        not take the link down.

        The trace repeats until the job's time limit ``limit_s``. A very long job uses longer windows, to
        limit the number of periods.
        """
        length_ms = int(self.times_ms[-1])
        mean_mbps = _mbps(len(self.times_ms), length_ms)
        end_ms = length_ms if limit_s is None else ceil(limit_s * 1e3)
        window_ms = max(_WINDOW_MS, ceil(end_ms / _MAX_WINDOWS))
        windows = self._windows(window_ms)
        note = (
            f"read a Mahimahi trace of {length_ms / 1e3:g} s with a mean bandwidth of {mean_mbps:.3g} Mbit/s"
        )
        if len(windows) == 1:
            return PeriodTable([("", Period(rate_mbps=mean_mbps))], [note], is_trace=True)
        repeated = [
            Period(from_s=(offset + begin) / 1e3, until_s=(offset + end) / 1e3, rate_mbps=mbps)
            for offset in range(0, end_ms, length_ms)
            for begin, end, mbps in windows
            if offset + begin < end_ms
        ]
        repeated.append(Period(from_s=repeated[-1].until_s or 0.0, rate_mbps=mean_mbps))
        note += f", averaged over windows of {window_ms} ms"
        if limit_s is None:
            note += "; after its end the mean bandwidth applies, so set run.time_limit_s to repeat the trace"
        return PeriodTable([("", period) for period in repeated], [note], is_trace=True)

    def _windows(self, window_ms: int) -> list[tuple[int, int, float]]:
        """Divide the trace into windows of at least ``window_ms``, and return their mean bandwidths.

        Each entry of the result is (start in ms, end in ms, Mbit/s).
        """
        times = self.times_ms
        windows, begin, counted = [], 0, 0
        while counted < len(times):
            end = int(times[min(bisect_left(times, begin + window_ms), len(times) - 1)])
            if times[-1] - end < window_ms:  # the remainder is too short for a separate window
                end = int(times[-1])
            packets = bisect_right(times, end) - counted
            windows.append((begin, end, _mbps(packets, end - begin)))
            begin, counted = end, counted + packets
        return windows


def parse_packet_trace(text: str) -> PacketTrace | None:
    """Parse a Mahimahi bandwidth trace, which has one time in milliseconds on each line.

    Return None if the first lines of ``text`` do not have this format.

    Raises:
        ConfigError: a later line is not an integer, or the times decrease.
    """
    text = re.sub(r"(?m)^#(?=\s|[a-zA-Z][a-z]).*", "", text[:1000]) + text[1000:]  # comments at the top
    first = list(islice((line for line in text[:1000].split("\n") if line.strip()), 3))
    if not first or not all(line.strip().isdecimal() for line in first):
        return None
    if text.count("\n") > _MAX_PACKETS:
        raise ConfigError(
            f"the file has more than {_MAX_PACKETS:,} packets; keep only the time that the run needs"
        )
    advice = "for bandwidths, write two columns: seconds and Mbit/s"
    if invalid := _OTHER_LINE.search(text):
        line = text.count("\n", 0, invalid.start()) + 1
        raise ConfigError(
            f"line {line}: {format_toml_value(invalid[0])} is not a packet time of Mahimahi; {advice}"
        )
    times_ms = np.loadtxt(StringIO(text), dtype=np.int64, ndmin=1)
    if (decreases := np.flatnonzero(np.diff(times_ms) < 0)).size:
        nonblank_lines = (number for number, line in enumerate(text.split("\n"), 1) if line.strip())
        line = next(islice(nonblank_lines, int(decreases[0]) + 1, None))
        raise ConfigError(f"line {line}: the packet times of a Mahimahi trace must not decrease; {advice}")
    if not 0 < times_ms[-1] <= 1e11 or times_ms[0] > 3.6e6:
        range_advice = "write milliseconds since the start of the trace"
        raise ConfigError(
            f"the file is a Mahimahi trace with times from {times_ms[0]} to {times_ms[-1]}; {range_advice}"
        )
    return PacketTrace(times_ms)


def _mbps(packets: int, length_ms: int) -> float:
    return packets * _PACKET_BITS / length_ms / 1e3
