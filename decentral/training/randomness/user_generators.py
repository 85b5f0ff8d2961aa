"""Save and restore the state of random number generators that a user's code creates.

Every node has its own copy of such a generator's state, as it would in a process of its own.
"""

from __future__ import annotations

import json
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np
from numpy.random import mtrand

from decentral import AnyArray

if TYPE_CHECKING:
    import torch

Generator: TypeAlias = (
    "np.random.Generator | np.random.BitGenerator | np.random.RandomState | random.Random | torch.Generator"
)

_STATE_BYTES = 12_288
"""The fixed size of an encoded generator state. The largest state, torch's, takes about 10,100 bytes."""


def is_generator(value: object) -> bool:
    """Return whether ``value`` is a random number generator of Python, numpy or torch."""
    import torch

    kinds = np.random.Generator, np.random.BitGenerator, np.random.RandomState, random.Random, torch.Generator
    return issubclass(type(value), kinds)


def has_private_state(generator: Generator) -> bool:
    """Return whether each node needs its own saved copy of the state of the random ``generator``.

    This is false for ``random.SystemRandom``, which has no state. It is also false for the global generators
    of Python, numpy and torch, which decentral seeds separately (see ``RngScope``).
    """
    import torch

    shared = torch.default_generator, mtrand._rand, vars(random)["_inst"]
    return not isinstance(generator, random.SystemRandom) and all(generator is not each for each in shared)


def get_state(generator: Generator) -> AnyArray:
    """Return the state of ``generator`` as an array of bytes with a fixed length."""
    state: Any
    if isinstance(generator, np.random.Generator | np.random.BitGenerator):
        state = _bit_generator(generator).state
    elif isinstance(generator, np.random.RandomState):
        state = generator.get_state(legacy=False)
    elif isinstance(generator, random.Random):
        state = generator.getstate()
    else:
        state = generator.get_state().numpy().tobytes().hex()
    text = json.dumps(state, default=lambda array: array.tolist())
    return np.frombuffer(text.encode().ljust(_STATE_BYTES), dtype=np.uint8)


def set_state(generator: Generator, encoded: AnyArray) -> None:
    """Load a state that ``get_state`` returned into ``generator``."""
    import torch

    state = json.loads(encoded.tobytes())
    if isinstance(generator, np.random.Generator | np.random.BitGenerator):
        _bit_generator(generator).state = state
    elif isinstance(generator, np.random.RandomState):
        generator.set_state(state)
    elif isinstance(generator, random.Random):
        version, words, next_gaussian = state
        generator.setstate((version, tuple(words), next_gaussian))
    else:
        generator.set_state(torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8))


@contextmanager
def preserve_states(generators: Sequence[Generator]) -> Iterator[None]:
    """Restore the states of ``generators`` at the end of a ``with`` block."""
    states = [get_state(generator) for generator in generators]
    try:
        yield
    finally:
        for generator, state in zip(generators, states, strict=True):
            set_state(generator, state)


def reseed(generator: Generator, seed: int) -> None:
    """Restart ``generator`` from ``seed``."""
    if isinstance(generator, np.random.Generator | np.random.BitGenerator):
        bits = _bit_generator(generator)
        bits.state = type(bits)(seed).state
    elif isinstance(generator, np.random.RandomState | random.Random):
        generator.seed(seed % (1 << 32))
    else:
        generator.manual_seed(seed)


def _bit_generator(generator: np.random.Generator | np.random.BitGenerator) -> np.random.BitGenerator:
    return generator.bit_generator if isinstance(generator, np.random.Generator) else generator
