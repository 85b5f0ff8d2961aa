"""Compiled training steps on batches that PyTorch has augmented."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

import numpy as np
import torch

from decentral import AnyArray, FloatArray, IntArray
from decentral.compiler.tensors import UnsupportedError
from decentral.errors import RunFailed
from decentral.training.batches import DataSplit, Prepare
from decentral.training.engines.compiled import CompiledEngine, CompiledLearner
from decentral.training.interfaces import Poll, Sgd
from decentral.training.optimization.optimizers import get_optimizer_settings
from decentral.training.randomness.rng_state import RngScope, derive_seed, step_seed

_TRIAL_SAMPLES = 64
_TRIAL_PASSES = 4
"""How often the trial samples are augmented in pairs, to find shapes that vary from batch to batch."""
_SAMPLES_AT_ONCE = 128
"""Batches are augmented in a row, because a step evicts PyTorch's code from the cache."""


def augment_trial_samples(samples: DataSplit, prepare: Prepare) -> DataSplit:
    """Return some augmented samples, including the lowest and the highest class, to compile and try a step.

    Raises:
        UnsupportedError: ``prepare`` does not return one tensor, or its samples differ in shape or dtype.
    """
    positions = samples.positions_of(np.arange(len(samples)))
    chosen = positions[np.linspace(0, len(positions) - 1, _TRIAL_SAMPLES).astype(np.int64)]
    if samples.has_classes:
        labels = samples.labels[positions]
        chosen[-2:] = positions[[labels.argmin(), labels.argmax()]]
    with RngScope():
        inputs = prepare(torch.from_numpy(samples.inputs[chosen]))
        if not isinstance(inputs, torch.Tensor) or len(inputs) != len(chosen):
            raise UnsupportedError("an augmentation that does not return one tensor with a row per sample")
        for pair in np.tile(chosen, _TRIAL_PASSES).reshape(-1, 2):
            try:
                batch = prepare(torch.from_numpy(samples.inputs[pair]))
            except (RuntimeError, ValueError, IndexError, AssertionError):
                break  # The augmentation needs more than two samples, and the job's batches may have them.
            if (batch.shape, batch.dtype) != ((2, *inputs.shape[1:]), inputs.dtype):
                raise UnsupportedError("an augmentation whose batches differ in shape")
    return DataSplit(np.ascontiguousarray(inputs.numpy()), samples.labels[chosen])


@dataclass(frozen=True)
class AugmentedEngine:
    """Passes each batch through ``prepare`` to ``compiled``, which expects samples like ``example``."""

    name: ClassVar[Literal["compiled"]] = "compiled"

    compiled: CompiledEngine
    prepare: Prepare
    example: AnyArray

    def create_learner(self, samples: DataSplit, shard: IntArray, sgd: Sgd) -> AugmentedLearner:
        """Return an object that trains one node's model. ``shard`` holds the node's sample indices."""
        return AugmentedLearner(self, samples, shard, sgd)


class AugmentedLearner(CompiledLearner):
    """A compiled learner whose augmentation gets the same random numbers as in ``EagerLearner``."""

    def __init__(self, engine: AugmentedEngine, samples: DataSplit, shard: IntArray, sgd: Sgd) -> None:
        super().__init__(engine.compiled, samples, shard, sgd, get_optimizer_settings(sgd))
        self._augmentation = engine
        self._rng_scope = RngScope()
        self._round_seed = self._position = 0

    def maker(self) -> None:
        """Return None, because the augmentation needs torch."""

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Run ``steps`` steps, and return their mean loss."""
        self._advance(steps, rng)
        steps_at_once = max(1, _SAMPLES_AT_ONCE // self._sgd.batch)
        total_loss = 0.0
        with self._rng_scope:
            for done in range(0, steps, steps_at_once):
                count = min(steps_at_once, steps - done)
                total_loss += count * super().train(count, rng, poll)
        return total_loss / steps

    def skip(self, steps: int, rng: np.random.Generator) -> None:
        """Pass over the batches that ``train(steps, rng)`` would use, and over their random numbers."""
        self._advance(steps, rng)
        self._rng_scope.restart(step_seed(self._round_seed, self._position))
        super().skip(steps, rng)

    def gradient(
        self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None
    ) -> tuple[float, FloatArray]:
        """Return the loss of the model ``x`` on a batch, and its gradient. See ``Differentiable``."""
        with RngScope(seed):
            return super().gradient(x, samples, seed, poll)

    def _advance(self, steps: int, rng: np.random.Generator) -> None:
        if rng is not self._rng:
            self._start_round(rng)
            self._round_seed = derive_seed(rng)
            self._position = 0
            self._rng_scope.restart(self._round_seed)
        self._position += steps

    def _read_batches(self, positions: IntArray, sizes: Sequence[int]) -> tuple[AnyArray, AnyArray]:
        stored, targets = super()._read_batches(positions, sizes)
        batches = np.split(stored, np.cumsum(sizes)[:-1])
        return np.ascontiguousarray(np.concatenate([*map(self._augment, batches)])), targets

    def _augment(self, stored: AnyArray) -> AnyArray:
        inputs = self._augmentation.prepare(torch.from_numpy(stored)).numpy()
        example = self._augmentation.example
        if inputs.shape != (len(stored), *example.shape) or inputs.dtype != example.dtype:
            raise RunFailed(
                f"the augmentation returned {inputs.dtype} values of shape {inputs.shape}, but the step was "
                f"compiled for {example.dtype} samples of shape {example.shape}; set train.compile = false"
            )
        return inputs
