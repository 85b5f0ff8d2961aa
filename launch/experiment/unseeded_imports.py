"""Notice which of the user's modules may draw unseeded random numbers while they are imported.

This test is fast, but it cannot tell whether the numbers affect the data. launch/plan/sample_notes.py does.
"""

from __future__ import annotations

import importlib
import random
import re
import sys
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import numpy as np
from numpy.random import mtrand

suspected_modules: set[str] = set()
"""The names of the modules that may have drawn unseeded random numbers."""
_UNSEEDED_GENERATOR = re.compile(rb"\b(default_rng|RandomState|Random)\(((seed=)?None)?\)")
_SEED_CALL = re.compile(rb"(random\.seed|torch\.manual_seed|set_seed|seed_everything)\(")
_PYTHON_DRAW = re.compile(rb"(?<![\w.])random(\.| import)")
_PYTHON_SEED = re.compile(rb"(?<![\w.])random\.seed\(\w")
_SHUFFLE_CALL = re.compile(rb"(_split|shuffle|randperm|permutation)\(")


class GeneratorState(NamedTuple):
    """The state of a global random number generator.

    Attributes:
        is_unseeded: whether numbers have been drawn from a seed that the operating system chose.
        state: a value that changes whenever a number is drawn.
    """

    is_unseeded: bool
    state: object


def read_torch_state() -> GeneratorState:
    """Return the state of torch's global generator, without importing torch."""
    if (torch := sys.modules.get("torch")) is None:
        return GeneratorState(False, None)
    seed = torch.initial_seed()
    state = torch.get_rng_state()
    is_used = not state.equal(torch.Generator().manual_seed(seed).get_state())
    # torch's automatic seed has 64 random bits, whereas users choose small seeds.
    return GeneratorState(is_used and seed >= 1 << 32, state.numpy().tobytes())


def read_numpy_state() -> GeneratorState:
    """Return the state of numpy's global generator."""
    bits = mtrand.get_bit_generator()
    state = repr(bits.state)
    seed = bits.seed_seq  # numpy.random.seed sets this attribute to None.
    is_unseeded = isinstance(seed, np.random.SeedSequence) and state != repr(type(bits)(seed).state)
    return GeneratorState(is_unseeded, state)


def import_and_watch(name: str) -> ModuleType:
    """Import the module ``name``, and update ``suspected_modules``."""
    if name in sys.modules:
        return importlib.import_module(name)
    before = [read_torch_state(), read_numpy_state()]
    python_state = random.getstate()
    module = importlib.import_module(name)
    after = [read_torch_state(), read_numpy_state()]
    # The states reveal neither the module's own generators nor a seed that is set too late.
    file = Path(vars(module).get("__file__") or "")
    source = file.read_bytes() if file.is_file() else b""
    seeding = _SEED_CALL.search(source)
    suspected_modules.discard(name)
    if (
        any(state.is_unseeded and state not in before for state in after)
        or (
            random.getstate() != python_state
            and _PYTHON_DRAW.search(source)
            and not _PYTHON_SEED.search(source)
        )
        or _UNSEEDED_GENERATOR.search(source)
        or (seeding and _SHUFFLE_CALL.search(source[: seeding.start()]))
    ):
        suspected_modules.add(name)
    return module
