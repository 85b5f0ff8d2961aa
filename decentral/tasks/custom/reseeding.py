"""Find the line at which a user's model function replaces the job's seed with its own."""

from __future__ import annotations

import random
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.random import mtrand

from decentral.debugging.breakpoints import as_trial
from decentral.installed import is_user_file
from decentral.training.flat_model import ModuleBuilder
from decentral.training.inspection.steps import single_threaded
from decentral.training.randomness.rng_state import RngScope
from decentral.training.randomness.user_generators import Generator, get_state, has_private_state, reseed

_SEED = 1_618_033_989
"""A seed that no user's code is likely to set, and that a reduction to 31 bits does not change."""
_UNKNOWN_LOCATION = "in an installed package"


class Reseeding(NamedTuple):
    """What a model function does that overrides the job's seed, where it does that, and what to do."""

    action: str
    location: str
    advice: str


class _Source(NamedTuple):
    """A kind of generator besides torch's. ``find`` returns those that a frame of the user's code can use."""

    action: str
    advice: str
    find: Callable[[FrameType], list[Generator]]


def _find_local(frame: FrameType, *types: type) -> list[Generator]:
    return [each for each in frame.f_locals.values() if type(each) in types and has_private_state(each)]


_SOURCES = (
    _Source(
        "sets NumPy's seed",
        "remove that call, or, if a part of the model is fixed on purpose, draw only that part from its own "
        "np.random.default_rng(0)",
        lambda _: [mtrand._rand],
    ),
    _Source(
        "sets the seed of Python's random module",
        "remove that call, or, if a part of the model is fixed on purpose, draw only that part from its own "
        "random.Random(0)",
        lambda _: [vars(random)["_inst"]],
    ),
    _Source(
        "creates a NumPy generator with a fixed seed",
        "seed that generator with np.random.randint(2**31), which follows the job's seed",
        lambda frame: _find_local(frame, np.random.Generator, np.random.RandomState),
    ),
    _Source(
        "creates a random.Random with a fixed seed",
        "seed that generator with random.getrandbits(64), which follows the job's seed",
        lambda frame: _find_local(frame, random.Random),
    ),
)


def locate_reseeding(factory: ModuleBuilder) -> Reseeding | None:
    """Return how ``factory`` overrides the job's seed, or None if it does not.

    Setting torch's seed always counts. Another seed counts only if it makes all initial models equal.
    """
    with single_threaded(), as_trial():
        with RngScope(_SEED):
            weights = _hash_weights(factory())
            keeps_torch_seed = torch.initial_seed() == _SEED
        if not keeps_torch_seed:
            advice = (
                "remove that call, or, if a part of the model is fixed on purpose, seed and build that part "
                "inside `with torch.random.fork_rng():`"
            )
            return Reseeding("sets torch's seed", _locate_torch_seed(factory), advice)
        with RngScope(_SEED + 1):
            if _hash_weights(factory()) != weights:
                return None
        if _build_with_other_numbers(factory, *_SOURCES) == weights:  # They are constant or pretrained.
            return None
        for source in _SOURCES:
            if _build_with_other_numbers(factory, source) != weights:
                return Reseeding(source.action, _locate_seed(factory, source), source.advice)
    return None


def _hash_weights(module: torch.nn.Module) -> list[int]:
    trained = (each.detach() for each in module.parameters() if each.requires_grad)
    return [hash(each.float().numpy().tobytes()) for each in trained]


def _build_with_other_numbers(factory: ModuleBuilder, *sources: _Source) -> list[int]:
    """Return the hashes of the weights that ``factory`` draws if no seed of the ``sources`` lasts."""

    def replace_seeds(frame: FrameType) -> None:
        for source in sources:
            for generator in source.find(frame):
                reseed(generator, _SEED + frame.f_lasti)

    return _hash_weights(_build_stepwise(factory, _SEED, replace_seeds))


def _locate_torch_seed(factory: ModuleBuilder) -> str:
    """Return the last place in the user's code that starts with the original seed of torch."""
    locations = [_UNKNOWN_LOCATION]

    def record(frame: FrameType) -> None:
        if torch.initial_seed() == _SEED:
            locations.append(_format_location(frame))

    _build_stepwise(factory, _SEED, record)
    return locations[-1]


def _locate_seed(factory: ModuleBuilder, source: _Source) -> str:
    """Return the first place after which a generator of ``source`` has the same state for two seeds."""

    def list_states(seed: int) -> Iterator[tuple[str, set[int]]]:
        locations = [_UNKNOWN_LOCATION]
        states = []

        def record(frame: FrameType) -> None:
            locations.append(_format_location(frame))
            states.append({hash(get_state(each).tobytes()) for each in source.find(frame)})

        _build_stepwise(factory, seed, record)
        return zip(locations, states, strict=False)

    pairs = zip(list_states(_SEED), list_states(_SEED + 1), strict=False)
    return next((location for (location, first), (_, second) in pairs if first & second), _UNKNOWN_LOCATION)


def _format_location(frame: FrameType) -> str:
    return f"{Path(frame.f_code.co_filename).name}, line {frame.f_lineno}"


def _build_stepwise(factory: ModuleBuilder, seed: int, visit: Callable[[FrameType], None]) -> torch.nn.Module:
    """Build a module, and call ``visit`` before the first run of each instruction of the user's code."""
    visited = set()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if event == "call":
            if not is_user_file(frame.f_code.co_filename):
                return None
            frame.f_trace_opcodes = True  # One line may both set a seed and draw the weights.
        elif frame.f_lineno is not None and (frame.f_code, frame.f_lasti) not in visited:
            visited.add((frame.f_code, frame.f_lasti))
            visit(frame)
        return trace

    outer_tracer = sys.gettrace()
    with RngScope(seed):
        sys.settrace(trace)
        try:
            return factory()
        finally:
            sys.settrace(outer_tracer)
