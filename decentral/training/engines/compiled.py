"""The compiled engine, which runs training steps as machine code that was generated for the model.

For a small model, the calls into torch cost more than the arithmetic. The generated loops avoid these calls,
and give bit-identical results on every processor.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from decentral import AnyArray, FloatArray, IntArray, aligned_zeros
from decentral.training.batches import DataSplit
from decentral.training.engines.engine import EngineLearner
from decentral.training.gradients import Ranges
from decentral.training.interfaces import LearnerFactory, Poll, Sgd
from decentral.training.optimization.optimizers import get_optimizer_settings, get_schedule
from decentral.training.randomness.rng_state import derive_seed

if TYPE_CHECKING:
    from decentral.compiler.machine_code import CompiledProgram
    from decentral.compiler.tensors import Shape
    from decentral.training.codegen.optimizer_step import UpdateRule

_POLL_INTERVAL_NS = 1_000_000
"""The target time between two calls of ``poll``. A single step may take longer."""
MAX_EXPORTED_MEMORY_BYTES = 1 << 22
"""The most working memory that compiled code may need if every node's process gets its own copy."""


class CompiledEngine:
    """Trains models by running machine code that was compiled for their training step.

    A model is a single vector of all its parameters. Running the steps does not need torch, and the engine
    can be pickled and sent to another process.

    Args:
        code: the machine code of a training step.
        constants: the constant tensors that the code reads, packed into one array of bytes.
        unclipped_constants: the same constants, but with gradient clipping turned off.
        size: d, the length of the parameter vector.
        variances: the slices of that vector that hold BatchNorm's running variances, which must not be
            negative.
        statistics: the parts of that vector that are not trained, such as running statistics.
        update_rule: the optimizer's update rule.
        uses_rng: whether a step draws random numbers.
        masks: the shapes of the dropout masks of a step. Only verification against PyTorch needs them.
        sample_values: the number of values that a step computes per sample, for planning its trials.

    Attributes:
        gradient: the gradient of the most recent batch, shape (d,).
    """

    name: Literal["compiled"] = "compiled"

    def __init__(
        self,
        *,
        code: CompiledProgram,
        constants: AnyArray,
        unclipped_constants: AnyArray,
        size: int,
        variances: Sequence[slice],
        statistics: Ranges,
        update_rule: UpdateRule,
        uses_rng: bool,
        masks: Sequence[Shape] = (),
        sample_values: int = 0,
    ) -> None:
        self.sample_values = sample_values
        self._masks, self._unclipped_constants, self.statistics = masks, unclipped_constants, statistics
        self.code, self.size, self.update_rule, self.uses_rng = code, size, update_rule, uses_rng
        self._constants, self._variances, self.gradient = constants, variances, aligned_zeros(size)
        self._addresses = constants.ctypes.data, self.gradient.ctypes.data

    def __reduce__(self) -> tuple[partial[CompiledEngine], tuple[()]]:
        factory = partial(
            CompiledEngine,
            code=self.code,
            constants=self._constants,
            unclipped_constants=self._unclipped_constants,
            size=self.size,
            variances=self._variances,
            statistics=self.statistics,
            update_rule=self.update_rule,
            uses_rng=self.uses_rng,
        )
        return factory, ()

    def create_learner(self, samples: DataSplit, shard: IntArray, sgd: Sgd) -> CompiledLearner:
        """Return an object that trains one node's model. ``shard`` holds the node's sample indices."""
        return CompiledLearner(self, samples, shard, sgd, get_optimizer_settings(sgd))

    def dropout_numbers(self, seed: int, batch_size: int) -> list[FloatArray]:
        """Return the uniform random numbers behind the dropout masks of one compiled training step.

        ``seed`` is the random seed of that step. The list has one array per mask.
        """
        from decentral.compiler.random_numbers import uniform_numbers

        return [
            uniform_numbers(seed, number, shape, batch_size) for number, shape in enumerate(self._masks, 1)
        ]

    def train(
        self,
        x: FloatArray,
        state: FloatArray | int,
        coefficients: FloatArray,
        seeds: IntArray,
        batches: tuple[IntArray, AnyArray, AnyArray],
        *,
        clip: bool = True,
    ) -> FloatArray:
        """Run one optimizer step per batch, updating the parameters ``x`` in place. Return each step's loss.

        Args:
            x: the model's parameter vector, shape (d,).
            state: the optimizer state, or its memory address. It has one row of length d for each quantity
                that the optimizer keeps, such as momentum. It is updated in place.
            coefficients: one row per step with the coefficients of the update rule, such as the learning
                rate.
            seeds: the seed for the random numbers of each step.
            batches: three arrays: the size of each batch, the inputs of all batches, and their targets. The
                inputs are as the dataset stores them, before any conversion or scaling.
            clip: whether to clip the gradients, if the code was compiled with gradient clipping.
        """
        sizes, inputs, targets = batches
        for variance in self._variances:
            np.maximum(x[variance], 0, out=x[variance])
        losses = np.empty(len(sizes), dtype=np.float32)
        constants, gradient = self._addresses
        if not clip:
            constants = self._unclipped_constants.ctypes.data
        self.code(sizes, constants, x, inputs, targets, losses, gradient, state, coefficients, seeds)
        return losses


class CompiledLearner(EngineLearner):
    """Trains one node's model with compiled machine code, which all nodes of a process share.

    Args:
        engine: runs the machine code. It was compiled for the batch size and the optimizer in ``sgd``.
        samples: the training set.
        shard: the indices of the node's samples in the training set.
        sgd: the training settings.
        settings: all hyperparameters of the optimizer, under torch's names. The caller looks them up, because
            this object may be created in a process that does not import torch.
    """

    def __init__(
        self,
        engine: CompiledEngine,
        samples: DataSplit,
        shard: IntArray,
        sgd: Sgd,
        settings: Mapping[str, Any],
    ) -> None:
        super().__init__(engine.size, samples, shard, sgd)
        self._engine, self._settings = engine, settings
        self._optimizer_state = np.zeros((engine.update_rule.moments, engine.size), dtype=np.float32)
        self._step_counts = np.zeros(2, dtype=np.int64)
        """The number of steps taken in total, and since the optimizer was last reset."""
        self._schedule = get_schedule(sgd)
        self._has_state = bool(engine.update_rule.moments) or self._schedule is not None
        self._constant_coefficients = np.empty((0, 0), dtype=np.float32)
        self._state_address: int = self._optimizer_state.ctypes.data
        self._rng: np.random.Generator | None = None
        self._now_ns, self._seed = 0, 0
        self._round_is_new = False  # The learner has not trained in this round yet.
        self.statistics = engine.statistics

    def maker(self) -> LearnerFactory | None:
        """Return a picklable factory that recreates this learner in a process without torch.

        Return None if the learner has a learning rate schedule, which needs torch. Also return None if the
        compiled code needs too much memory for every node's process to have a copy.
        """
        if self._schedule is not None or self._engine.code.memory_bytes > MAX_EXPORTED_MEMORY_BYTES:
            return None
        samples = DataSplit(self._samples.inputs, self._samples.labels)
        return partial(CompiledLearner, self._engine, samples, self._shard, self._sgd, self._settings)

    def at(self, now_ns: int) -> None:
        """Set the time at which the next ``train`` call starts, for time-based learning rate schedules."""
        self._now_ns = now_ns

    def at_step(self, step: int) -> None:
        """Let the learning rate schedule continue after ``step`` steps in the next ``train`` call."""
        self._step_counts[0] = step

    def state(self) -> dict[str, AnyArray]:
        """Return copies of the optimizer state and the step counters, for a checkpoint.

        The dictionary is empty for SGD without momentum and without a learning rate schedule.
        """
        return (
            {"means": self._optimizer_state.copy(), "steps": self._step_counts.copy()}
            if self._has_state
            else {}
        )

    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Load a state that ``state()`` returned."""
        if state:  # The state is empty if there is nothing to restore.
            np.copyto(self._optimizer_state, state["means"])
            np.copyto(self._step_counts, state["steps"])

    def attach(self, x: FloatArray, state: Mapping[str, AnyArray]) -> None:
        """Train ``x`` and ``state`` in place from now on. See ``EngineLearner``."""
        self._x = x
        if state and state["means"] is not self._optimizer_state:
            self._optimizer_state = state["means"]
            self._state_address = self._optimizer_state.ctypes.data
            self._step_counts = state["steps"]

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Run ``steps`` optimizer steps on the node's model in place, and return their mean training loss."""
        if rng is not self._rng:
            self._start_round(rng)
        if self._round_is_new and self._sgd.optimizer_state == "reset":
            self._optimizer_state[:], self._step_counts[1] = 0, 0
        self._round_is_new = False
        positions, sizes = self._epochs.take(steps, rng)
        inputs, targets = self._read_batches(positions, sizes)
        coefficients, seeds = self._compute_coefficients(steps), np.arange(self._seed, self._seed + steps)
        self._seed += steps
        if poll is None:
            batches = np.array(sizes), inputs, targets
            losses = self._engine.train(self._x, self._state_address, coefficients, seeds, batches)
            return _mean_loss(losses)
        losses, first, offset, steps_per_poll = np.empty(steps, dtype=np.float32), 0, 0, 1
        while first < steps:
            now_ns, end = time.perf_counter_ns(), first + steps_per_poll
            batches = np.array(sizes[first:end]), inputs[offset:], targets[offset:]
            losses[first:end] = self._engine.train(
                self._x, self._state_address, coefficients[first:], seeds[first:], batches
            )
            first, offset = end, offset + sum(sizes[first:end])
            steps_per_poll = max(
                1, steps_per_poll * _POLL_INTERVAL_NS // (time.perf_counter_ns() - now_ns + 1)
            )
            poll()
        return _mean_loss(losses)

    def skip(self, steps: int, rng: np.random.Generator) -> None:
        """Pass over the batches that ``train(steps, rng)`` would use, and over their random numbers."""
        if rng is not self._rng:
            self._start_round(rng)
        self._seed += steps
        super().skip(steps, rng)

    def gradient(
        self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None
    ) -> tuple[float, FloatArray]:
        """Return the loss of the model ``x`` on a batch, and its gradient. See ``Differentiable``.

        This runs the code of a whole training step, on ``x`` and on a temporary optimizer state.
        """
        engine = self._engine
        inputs, targets = self._read_batches(self._shard[samples], [len(samples)])
        coefficients = np.array([engine.update_rule.coefficients(self._settings, 1)], dtype=np.float32)
        state, batch = np.zeros_like(self._optimizer_state), (np.array([len(samples)]), inputs, targets)
        losses = engine.train(x, state, coefficients, np.array([seed >> 1]), batch, clip=False)
        return _mean_loss(losses), engine.gradient.copy()

    def _read_batches(self, positions: IntArray, sizes: Sequence[int]) -> tuple[AnyArray, AnyArray]:
        """Return the inputs and targets of consecutive batches of the given ``sizes``."""
        inputs, targets = self._samples.read_batch(positions)
        return np.ascontiguousarray(inputs), np.ascontiguousarray(targets)

    def _start_round(self, rng: np.random.Generator) -> None:
        self._rng, self._seed = rng, derive_seed(rng) >> 1 if self._engine.uses_rng else 0
        self._round_is_new = True

    def _compute_coefficients(self, steps: int) -> FloatArray:
        """Return the update rule's coefficients, such as the learning rate, for the next ``steps`` steps."""
        if not self._has_state:
            if len(self._constant_coefficients) < steps:
                self._constant_coefficients = np.array(
                    [self._engine.update_rule.coefficients(self._settings, 1)] * steps, np.float32
                )
            return self._constant_coefficients
        return np.array([self._advance_step() for _ in range(steps)], dtype=np.float32)

    def _advance_step(self) -> Sequence[float]:
        settings = self._settings
        if self._schedule is not None:
            settings = self._schedule.current_settings(int(self._step_counts[0]), self._now_ns)
        self._step_counts += 1
        return self._engine.update_rule.coefficients(settings, int(self._step_counts[1]))


def _mean_loss(losses: FloatArray) -> float:
    """Return the mean of ``losses``, computed in double precision."""
    return float(losses.mean(dtype=np.float64)) if len(losses) > 1 else float(losses.item())
