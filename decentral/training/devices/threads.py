"""Apply ``train.threads``: several CPU threads instead of one in the training steps."""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

import os
import platform
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial

from decentral.errors import PreflightError, format_problem
from decentral.system import CAN_FORK, find_c_function

_OMP_PAUSE_SOFT = 1


@contextmanager
def threads_scope(count: int) -> Iterator[None]:
    """Let torch compute with ``count`` threads. Evaluations and other jobs of this process are not affected.

    Raises:
        PreflightError: this version of torch cannot end its threads before a fork.
    """
    import torch

    if count == 1:
        yield
        return
    if CAN_FORK and not _end_threads_before_forks():
        problem = f"torch {torch.__version__} on host {platform.node()} cannot end its OpenMP threads"
        raise PreflightError(format_problem("train.threads", count, problem, "upgrade torch, or remove it"))
    previous_count = torch.get_num_threads()
    previous_mode = torch.get_deterministic_debug_mode()
    previous_fill = torch._C._get_deterministic_fill_uninitialized_memory()
    torch.set_num_threads(count)
    # Otherwise, timing would decide in which order the threads add the gradients of ``tensor[indices]``.
    torch.set_deterministic_debug_mode(previous_mode or "warn")
    torch._C._set_deterministic_fill_uninitialized_memory(False)  # Filling would only cost time.
    try:
        yield
    finally:
        torch.set_num_threads(previous_count)
        torch.set_deterministic_debug_mode(previous_mode)
        torch._C._set_deterministic_fill_uninitialized_memory(previous_fill)


@cache
def _end_threads_before_forks() -> bool:
    """Make this process end its idle OpenMP threads before every fork, and return whether that is possible.

    A forked child has none of these threads, but OpenMP would wait for them forever. Once they have ended,
    both processes start new threads when they need them.
    """
    pause = find_c_function("omp_pause_resource_all")
    if pause is not None:
        os.register_at_fork(before=partial(pause, _OMP_PAUSE_SOFT))
    return pause is not None
