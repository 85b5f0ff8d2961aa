"""Find the Python variables that a user's model changes while it runs, such as a counter in ``forward``.

Also check whether later results depend on these variables.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeAlias

import torch

from decentral import FloatArray
from decentral.errors import ConfigError, raise_if_out_of_memory
from decentral.training.flat_model import (
    USE_A_BUFFER,
    FlatModel,
    describe_change,
)
from decentral.training.inspection.buffers import Observation
from decentral.training.inspection.python_state import Variable, fingerprint
from decentral.training.inspection.steps import BATCH_SIZE_PERIOD, Steps
from decentral.training.randomness.rng_state import RngScope

Hook: TypeAlias = Callable[[], None]


@dataclass(frozen=True)
class Replay:
    """Runs the same training steps repeatedly, each time from the initial weights ``x``.

    Comparing such runs shows whether the results depend on a Python variable of the model.
    """

    model: FlatModel
    x: FloatArray
    steps: Steps

    def run(
        self, count: int, before: Hook = lambda: None, after: Hook = lambda: None
    ) -> tuple[list[Any], list[Variable]]:
        """Train for ``count`` steps from the initial weights. Evaluate after the first and the last step.

        ``before`` is called before every forward pass, and ``after`` is called after every training step.

        Returns:
            A list of the losses, outputs and final weights, and a list of the model's Python variables that
                changed at any time.
        """
        module, snapshot = self.model.module, self.model.snapshot
        assert snapshot is not None
        results: list[Any] = []
        changed: dict[Variable, None] = {}
        snapshot.restore()
        self.model.load(self.x)
        with RngScope():
            for step in range(count):
                before()
                results.append(self.steps.train(module, step))
                changed |= dict.fromkeys(snapshot.changed())
                after()
                if step in (0, count - 1):
                    before()
                    results += self.steps.evaluate(module)
                    changed |= dict.fromkeys(snapshot.changed())
        return [*results, torch.from_numpy(self.model.x.copy())], [*changed]


class Variables(NamedTuple):
    """The Python variables that a user's model may change, because they do not affect other nodes' results.

    Each variable is given by its dotted name, such as ``model.history``.

    Attributes:
        logs: variables that the model writes but never reads.
        caches: variables that the model reads, but that can be reset without changing any result.
        generators: random number generators, whose state is stored for each node separately.
    """

    logs: list[str]
    caches: list[str]
    generators: list[str]


def classify_variables(replay: Replay, observation: Observation) -> Variables:
    """Find and classify the Python variables that a user's model changes during a few trial training steps.

    A variable is either a log (written but never read), a cache (can be reset without changing any result) or
    a random number generator.

    Raises:
        ConfigError: a later result depends on a changed variable, such as a step counter.
    """
    if not observation.needs_replay:
        replay.model.load(replay.x)
        return Variables([], [], [])
    snapshot = replay.model.snapshot
    assert snapshot is not None
    expected, changed = replay.run(observation.steps)
    generators = [each.path for each in changed if each.path in snapshot.generators]
    variables = [each for each in changed if each.path not in generators]
    snapshot.restore()
    suspects = snapshot.changed()  # these changes cannot be undone, so they cannot be tested
    read = _find_read_variables(replay, variables, observation.steps) if variables and not suspects else []
    if read:
        suspects = _find_stateful_variables(replay, read, observation)
    if suspects:
        raise ConfigError(describe_change(suspects[0]))
    if observation.small and not observation.training.unpredictable:
        again, _ = replay.run(observation.steps)
        if not all(map(is_close, again, expected)):
            raise ConfigError(
                f"the same steps from the same weights give different results, so the model keeps state "
                f"outside its parameters and buffers; {USE_A_BUFFER}"
            )
    logs = [each.path for each in variables if each not in read]
    return Variables(logs, [each.path for each in read], generators)


def _find_stateful_variables(
    replay: Replay, variables: list[Variable], observation: Observation
) -> list[Variable]:
    """Return those of a model's Python ``variables`` that carry state from one training step to the next.

    A step counter carries state, but a cache does not. To tell them apart, the same steps run twice: once
    normally, and once with the variables reset before every step. A variable carries state if its values
    differ between the two runs. The exception is a variable that stops changing once every batch size has
    occurred, such as a cache with one entry per size.

    If no single variable carries state but the two runs give different results, all ``variables`` are
    returned.
    """
    count, cycle = max(observation.steps, 2 * BATCH_SIZE_PERIOD), BATCH_SIZE_PERIOD

    def run(before: Hook) -> tuple[Any, list[dict[Variable, Any]]]:
        values: list[dict[Variable, Any]] = []
        results = _try_run(
            replay,
            count,
            before,
            lambda: values.append({each: fingerprint(each.get()) for each in variables}),
        )
        return fingerprint(results), values

    (expected, kept), (results, emptied) = run(lambda: None), run(lambda: _restore(variables))

    def accumulates(variable: Variable) -> bool:
        history = [values[variable] for values in kept]
        settled = not observation.training.reads_values and all(
            each == history[-1] for each in history[cycle:]
        )
        return not settled and history != [values[variable] for values in emptied]

    stateful = [*filter(accumulates, variables)]
    return stateful or (variables if results != expected and not observation.training.unpredictable else [])


def _restore(variables: Sequence[Variable]) -> None:
    for variable in variables:
        variable.restore()


def _try_run(replay: Replay, count: int, *hooks: Hook) -> list[Any] | None:
    """Train for ``count`` trial steps, and return the results, or None if the model raises an error.

    Errors are expected, because the callbacks in ``hooks`` deliberately alter the model's Python variables
    between steps.
    """
    try:
        return replay.run(count, *hooks)[0]
    except Exception as error:
        raise_if_out_of_memory(error)
        return None


class _WriteOnly:
    """An object that temporarily replaces a model's variable, to test whether the model reads that variable.

    Updates such as ``+=`` and ``append`` are ignored. Any other use sets ``read`` and raises ``TypeError``.
    """

    read = False

    def _update(self, *_: Any, **__: Any) -> _WriteOnly:
        return self

    def _read(self, *_: Any) -> Any:
        self.read = True
        raise TypeError("the value is not available")

    append = extend = add = update = setdefault = get = add_ = _update
    __getitem__ = __setitem__ = __add__ = __radd__ = __sub__ = __rsub__ = _update
    __mul__ = __rmul__ = __truediv__ = __rtruediv__ = _update
    __getattr__ = __eq__ = __ne__ = __bool__ = __len__ = __iter__ = __contains__ = __hash__ = _read


def _find_read_variables(replay: Replay, variables: Sequence[Variable], count: int) -> list[Variable]:
    """Return those of a model's Python ``variables`` that training or evaluation reads, not just writes."""

    def is_read(variable: Variable) -> bool:
        stand_in = _WriteOnly()
        results = _try_run(replay, count, lambda: variable.set(stand_in))
        changed_through_alias = any(content.changed() for content in variable.contents)
        return results is None or stand_in.read or changed_through_alias or fingerprint(results) != expected

    expected = fingerprint(replay.run(count)[0])
    return [variable for variable in variables if is_read(variable)]


def is_close(first: torch.Tensor, second: torch.Tensor) -> bool:
    """Return whether two tensors are equal up to rounding."""
    scale = float(second.float().nan_to_num(posinf=0, neginf=0).abs().max())
    return first.shape == second.shape and first.allclose(second, 1e-4, 1e-5 * scale, equal_nan=True)
