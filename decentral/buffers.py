"""Allocate model vectors in reused memory, and split them into blocks that fit the processor's cache."""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Sequence
from typing import TypeAlias

import numpy as np

from decentral import FloatArray

Allocator: TypeAlias = Callable[[Sequence[int]], list[FloatArray]]
"""A function that returns uninitialized float32 vectors of the given sizes."""

CACHED_SIZE = 1 << 18
"""Vectors of up to this many values fit into the cache, and ``malloc`` reuses their memory."""
BLOCK_SIZE = 1 << 15
"""Longer vectors are processed in blocks of this many values."""

_pools: weakref.WeakValueDictionary[int, deque[FloatArray]] = weakref.WeakValueDictionary()


def get_pool(size: int) -> deque[FloatArray]:
    """Return the unused memory for vectors of ``size`` values.

    The memory is kept only while such a vector or a reference to the pool exists, so it ends with its job.
    """
    return _pools.setdefault(size, deque())


def allocate_vector(size: int) -> FloatArray:
    """Return an uninitialized float32 vector. Its memory is reused once the vector and its views are gone.

    ``malloc`` returns large arrays to the kernel, and getting new pages takes longer than filling them.
    """
    if size <= CACHED_SIZE:
        return np.empty(size, np.float32)
    pool = get_pool(size)
    memory = pool.pop() if pool else np.empty(size, np.float32)
    # Because of the memoryview in between, views of the vector keep the vector alive, not just ``memory``.
    vector = np.frombuffer(memory.data, np.float32)
    weakref.finalize(vector, pool.append, memory)
    return vector


def allocate_vectors(sizes: Sequence[int]) -> list[FloatArray]:
    """Return a vector from ``allocate_vector`` for each of the ``sizes``."""
    return [allocate_vector(size) for size in sizes]


def copy_vector(x: FloatArray) -> FloatArray:
    """Return a copy of the vector ``x`` in reused memory."""
    copy = allocate_vector(len(x))
    copy[:] = x
    return copy


def have_equal_bits(x: FloatArray, y: FloatArray) -> bool:
    """Return whether two vectors are bit-identical, so that one can stand in for the other."""
    return np.array_equal(x.view(np.uint32), y.view(np.uint32))


def choose_block_size(size: int) -> int:
    """Return how many values of a vector with ``size`` values should be processed at a time."""
    return size if size <= CACHED_SIZE else BLOCK_SIZE
