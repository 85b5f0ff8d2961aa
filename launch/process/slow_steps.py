"""Tell a user at a terminal what the launcher is doing, if nothing has been shown for a few seconds.

A signal provides the timer, because a thread would prevent the launcher from forking.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from decentral.system import HAS_INTERVAL_TIMERS

_MAX_SILENCE_S = 2.5
_MIN_STEP_S = 0.5
_shown_s = time.monotonic()


@contextmanager
def announce_if_slow(activity: str) -> Iterator[None]:
    """Print ``activity``, such as "loading the data", if the block takes long."""

    def announce(*_: object) -> None:
        global _shown_s  # noqa: PLW0603
        _shown_s = time.monotonic()
        with suppress(OSError):
            os.write(2, f"{activity} ...\n".encode())

    has_timer = HAS_INTERVAL_TIMERS and threading.current_thread() is threading.main_thread()
    if not (has_timer and os.isatty(2) and signal.getsignal(signal.SIGALRM) is signal.SIG_DFL):
        yield
        return
    signal.signal(signal.SIGALRM, announce)
    signal.siginterrupt(signal.SIGALRM, False)
    signal.setitimer(signal.ITIMER_REAL, max(_MIN_STEP_S, _shown_s + _MAX_SILENCE_S - time.monotonic()))
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
