"""Limit the cores and the memory that a run uses on a shared host."""

from __future__ import annotations

import os
import random
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from pydantic import ByteSize, TypeAdapter, ValidationError

from decentral.probe import usable_cores

MEMORY_FORMAT = "a size of at least 100 MB with its unit, such as 64GB or 64GiB"
_MIN_MEMORY_BYTES = 10**8
_LOAD_SAMPLE_S = 0.05
_BUSY_PERCENT = 50


def parse_memory(text: str | None) -> int | None:
    """Return the bytes that ``text`` stands for, or None if it is not written as ``MEMORY_FORMAT`` says."""
    if text is None:
        return None
    with suppress(ValidationError):
        size = int(TypeAdapter(ByteSize).validate_python(text))
        if size >= _MIN_MEMORY_BYTES:
            return size
    return None


def limit_facts(facts: Mapping[str, Any], cores: int | None, memory_bytes: int | None) -> dict[str, Any]:
    """Return the facts of a host with at most this many ``cores``, and at most this much free memory.

    The fact ``memory_is_limited`` is added if the limit, and not the host, determines the free memory.
    """
    limited = dict(facts)
    if cores is not None:
        limited["cores"] = min(cores, facts.get("cores", cores))
    if memory_bytes is not None and memory_bytes <= facts.get("memory_available", memory_bytes):
        limited["memory_available"] = memory_bytes
        limited["memory_is_limited"] = True
    return limited


def confine_to_cores(count: int) -> None:
    """Let this process and its future children use only ``count`` cores, preferably idle ones."""
    import psutil  # Imported late, because most agents never need it.

    cores = usable_cores()
    random.SystemRandom().shuffle(cores)  # Runs that start together should not choose the same cores.
    loads = dict(enumerate(psutil.cpu_percent(_LOAD_SAMPLE_S, percpu=True)))
    cores.sort(key=lambda core: loads.get(core, 0.0) > _BUSY_PERCENT)
    os.sched_setaffinity(0, cores[:count])
