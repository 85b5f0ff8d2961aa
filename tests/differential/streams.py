"""The documented random streams of a run, derived again without importing decentral."""

from __future__ import annotations

import hashlib

import numpy as np


def _digest(name: str, seed: int, counters: tuple[int, ...]) -> bytes:
    text = repr((name, seed, counters))
    return hashlib.blake2b(text.encode(), digest_size=16, person=b"decentral").digest()


def make_stream(name: str, seed: int, *counters: int) -> np.random.Generator:
    """Return a generator at the start of a named stream."""
    key = np.frombuffer(_digest(name, seed, counters), np.uint64)
    return np.random.Generator(np.random.Philox(key=key))


def derive_seed(name: str, seed: int) -> int:
    """Return the integer of a named stream that is used as torch's seed."""
    return int.from_bytes(_digest(name, seed, ())[:8], "little") >> 1
