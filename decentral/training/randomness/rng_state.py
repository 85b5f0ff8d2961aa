"""Control the random numbers that a torch module draws, as in dropout or data augmentation.

These numbers come from the global generators of torch, numpy and Python, which the whole process shares.
While a module runs, ``RngScope`` gives these generators a separate, seeded state.
"""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.random import mtrand

from decentral import AnyArray
from decentral.training.randomness.user_generators import Generator, get_state, set_state

if TYPE_CHECKING:
    import torch


class RngScope:
    """A context manager that seeds the global random number generators and restores them on exit.

    Entering the same scope again continues the sequence from where it stopped. A scope is not thread-safe and
    must not be nested in itself.

    Args:
        seed: an integer from 0 to 2^64 - 1.
        private: the user's own generators. They are not seeded, but they are also restored on exit.
    """

    def __init__(self, seed: int = 0, private: Sequence[Generator] = ()) -> None:
        self._private = private
        self._private_states: list[AnyArray] = []
        self._numpy_bit_generator = np.random.MT19937(0)
        self._inner_states: tuple[Any, ...] | None = None
        self._outer_states: tuple[Any, ...] = ()
        self._seed = seed

    def restart(self, seed: int) -> None:
        """Seed the random number generators with ``seed`` when this scope's next ``with`` block starts."""
        self._inner_states, self._seed = None, seed

    def __enter__(self) -> None:
        self._outer_states, self._private_states = _get_states(), [get_state(each) for each in self._private]
        if self._inner_states is not None:
            _set_states(self._inner_states)
            return
        for generator in _torch_generators():
            generator.manual_seed(self._seed)
        random.seed(self._seed)
        mtrand.set_bit_generator(self._numpy_bit_generator)
        # Seed with three numbers: one would give the same stream as torch, and two the same as Python.
        np.random.seed([self._seed & 0xFFFFFFFF, self._seed >> 32, 1])

    def __exit__(self, *_: object) -> None:
        self._inner_states = _get_states()
        _set_states(self._outer_states)
        self._outer_states = ()
        for generator, state in zip(self._private, self._private_states, strict=True):
            set_state(generator, state)


def derive_seed(rng: np.random.Generator) -> int:
    """Return a seed that is derived from the state of ``rng``, without advancing ``rng``."""
    state = rng.bit_generator.state
    seed = int(rng.integers(1 << 63))
    rng.bit_generator.state = state
    return seed


def step_seed(round_seed: int, step: int) -> int:
    """Return the seed for the random numbers of one step of a round. ``step`` counts from 0.

    ``round_seed`` is the result of ``derive_seed`` for the round. The compiled engine halves every seed, so
    consecutive steps are two apart.
    """
    return round_seed + 2 * step


def _torch_generators() -> tuple[torch.Generator, ...]:
    """Return torch's default generators for the CPU and for every GPU that this process uses."""
    import torch

    return torch.default_generator, *torch.cuda.default_generators


def _get_states() -> tuple[Any, ...]:
    # numpy's bit generator is swapped as a whole, because get_state() and set_state() take 0.1 ms each. numpy
    # draws normal numbers in pairs, and swapping discards a cached second number.
    torch_states = {generator: generator.get_state() for generator in _torch_generators()}
    return torch_states, random.getstate(), mtrand.get_bit_generator()


def rng_fingerprint() -> str:
    """Return a string that changes whenever a global generator of torch, numpy or Python is used."""
    torch_states = [state.numpy().tobytes() for state in _get_states()[0].values()]
    return f"{hash(tuple(torch_states))} {rng_fingerprint_without_torch()}"


def rng_fingerprint_without_torch() -> str:
    """Return a string that changes whenever the global generator of numpy or Python is used."""
    return f"{hash(random.getstate())} {np.random.get_state()}"


def _set_states(states: tuple[Any, ...]) -> None:
    torch_states, python_state, numpy_bit_generator = states
    for generator, state in torch_states.items():  # CUDA may have added generators in the meantime.
        generator.set_state(state)
    random.setstate(python_state)
    mtrand.set_bit_generator(numpy_bit_generator)
