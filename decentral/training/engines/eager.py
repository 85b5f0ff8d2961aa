"""The eager engine: a plain PyTorch training loop, which is the reference for all other engines."""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from dataclasses import dataclass
from functools import cached_property, partial
from typing import TYPE_CHECKING, ClassVar, Literal

import numpy as np

from decentral import AnyArray, FloatArray, IntArray
from decentral.seeding import Seeds
from decentral.training.batches import DataSplit, Prepare
from decentral.training.devices.determinism import run_deterministically
from decentral.training.devices.gpu import explain_gpu_memory, has_room
from decentral.training.devices.precision import autocast_scope, tf32_scope
from decentral.training.devices.threads import threads_scope
from decentral.training.engines.engine import EngineLearner
from decentral.training.flat_model import FlatModel
from decentral.training.index_errors import name_bad_index
from decentral.training.interfaces import Poll, Sgd, size_of
from decentral.training.losses_and_metrics import Loss
from decentral.training.optimization.optimizers import Optimizer
from decentral.training.randomness.rng_state import RngScope, derive_seed, step_seed
from decentral.training.randomness.user_generators import get_state, reseed, set_state

if TYPE_CHECKING:
    import torch

    from decentral.training.function_runner import FunctionRunner, StepLoss

_GENERATOR_KEY_PREFIX = "generator"
_explain_memory = partial(explain_gpu_memory, "in training", "lower train.batch")
_explain_state_memory = partial(
    explain_gpu_memory, "for the optimizer state", "use a train.optimizer with less state"
)


@dataclass(frozen=True)
class EagerEngine:
    """Trains models with a plain PyTorch training loop. It supports every model and optimizer.

    Args:
        get_model: returns the torch module that all nodes of the process share. It is called only when a node
            needs the module, because building the module imports torch.
        loss: computes the mean loss of a batch from the module's outputs and the targets.
        prepare: converts inputs from the form in which the dataset stores them, such as uint8 pixels, to the
            type, scale and layout that the module expects.
    """

    name: ClassVar[Literal["eager"]] = "eager"

    get_model: Callable[[], FlatModel]
    loss: Loss
    prepare: Prepare

    def create_learner(self, samples: DataSplit, shard: IntArray, sgd: Sgd) -> EagerLearner:
        """Return an object that trains one node's model. ``shard`` holds the node's sample indices."""
        return EagerLearner(self, samples, shard, sgd)


class EagerLearner(EngineLearner):
    """Trains one node's model with a plain PyTorch loop.

    All learners of a process share one torch module. Each loads its own model into the module before it
    trains.

    Attributes:
        functions: runs the PyTorch functions of the node's algorithm, if that has any.
    """

    functions: FunctionRunner | None = None
    _loss_call: bytes | None = None

    def __init__(self, engine: EagerEngine, samples: DataSplit, shard: IntArray, sgd: Sgd) -> None:
        model = engine.get_model()
        super().__init__(size_of(model.shapes), samples, shard, sgd)
        self._model, self._loss, self._prepare = model, engine.loss, engine.prepare
        self._optimizer = Optimizer(model.parameters, sgd)
        self._rng_scope = model.rng_scope()
        self._generator_states = {
            f"{_GENERATOR_KEY_PREFIX}{index}": get_state(each) for index, each in enumerate(model.generators)
        }
        self._initial_states = dict(self._generator_states)
        self._rng: np.random.Generator | None = None
        self._round_seed = self._position = 0
        self._round_is_new = False  # The learner has not trained in this round yet.
        self._schedule_step: int | None = None
        self._attached_state: Mapping[str, AnyArray] = {}
        self._is_detached = False  # The state is only in ``_attached_state``.
        self._state_fits = True if model.device == "cpu" else None  # On a GPU, the first steps decide.
        self.statistics = model.statistics

    @property
    def keeps_state_on_gpu(self) -> bool:
        """Whether the optimizer state is on a GPU that has room for it until the next ``train`` call."""
        return self._model.device != "cpu" and not self._is_detached and self._optimizer.has_tensors

    def at(self, now_ns: int) -> None:
        """Set the time at which the next ``train`` call starts, for time-based learning rate schedules."""
        self._optimizer.at(now_ns)

    def at_step(self, step: int) -> None:
        """Let the learning rate schedule continue after ``step`` steps in the next ``train`` call."""
        self._schedule_step = step

    def set_loss(self, call: bytes | None) -> None:
        """Choose the loss of later ``train`` calls. See ``TakesLoss``."""
        self._loss_call = call

    def state(self) -> dict[str, AnyArray]:
        """Return the state of the optimizer and of any random number generators in the user's model code."""
        if self._is_detached:
            return {name: array.copy() for name, array in self._attached_state.items()}
        return self._optimizer.state() | self._generator_states

    @_explain_state_memory()
    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Load the optimizer state and the random generator states that ``state()`` returned.

        ``state`` may be empty. For example, the engine that trains several models as one batch saves no state
        for SGD without momentum.
        """
        self._reload_state()
        if state:  # A batched learner without momentum saves an empty state.
            self._optimizer.restore(state)
        self._restore_generators(state)
        self._offload_state()

    @_explain_state_memory()
    def attach(self, x: FloatArray, state: Mapping[str, AnyArray]) -> None:
        """Continue from ``x`` and ``state``, without copying them where possible. See ``EngineLearner``."""
        self._x = x
        self._attached_state = state
        self._is_detached = False
        self._optimizer.restore(state, copy=False)
        self._restore_generators(state)

    def detach(self) -> None:
        """Bring the state that ``attach`` got up to date, and free the optimizer's own memory."""
        if self._is_detached:
            return
        self._is_detached = True
        self._optimizer.move_state(self._attached_state)
        for name, array in self._generator_states.items():
            self._attached_state[name][...] = array

    def _offload_state(self) -> None:
        """Move the optimizer state to the host, unless the device is known to have room for it."""
        if not self._state_fits:
            self._attached_state = self._attached_state or self._optimizer.state() | deepcopy(
                self._generator_states
            )
            self.detach()

    def _reload_state(self) -> None:
        if self._is_detached:
            self.attach(self._x, self._attached_state)

    def _restore_generators(self, state: Mapping[str, AnyArray]) -> None:
        for name, initial in self._initial_states.items():  # All zeros means the initial state.
            self._generator_states[name] = (
                state[name].copy() if name in state and state[name].any() else initial
            )

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Run ``steps`` optimizer steps on the node's model in place, and return their mean training loss.

        ``rng`` determines the order of the samples and the module's random numbers, such as dropout masks. If
        the next call passes the same ``rng`` object, both sequences continue where this call stopped.
        """
        import torch

        self._advance(steps, rng)
        self._reload_state()
        if self._round_is_new and self._sgd.optimizer_state == "reset":
            self._optimizer.reset()
        if self._schedule_step is not None:
            self._optimizer.restore({"steps": np.array(self._schedule_step)})
        self._round_is_new, self._schedule_step = False, None

        seed = step_seed(self._round_seed, self._position - steps)
        if self.functions is not None:  # After a crash, a trainer cannot repeat the losses of earlier calls.
            self._rng_scope.restart(seed)
        model, losses = self._model, []
        generators = dict(zip(self._generator_states, model.generators, strict=True))
        with (
            _explain_memory(),
            name_bad_index(),
            self._bind_loss(seed) as step_loss,
            model.updating(self._x),
            nullcontext() if self.functions is None else self.functions.guard_buffers(model.module),
            self._rng_scope,
            tf32_scope(self._sgd.precision, model.device),
            threads_scope(self._sgd.used_threads),
        ):
            for name, generator in generators.items():
                set_state(generator, self._generator_states[name])
            for inputs, targets in self._iter_batches(steps, rng):
                loss = self._run_passes(inputs, targets, step_loss)
                self._optimizer.step()
                losses.append(loss.detach())
                if poll is not None:
                    poll()
            self._generator_states = {name: get_state(generator) for name, generator in generators.items()}
        model.check_state()
        model.samples.keep(self._samples)
        if self._state_fits is None:
            self._state_fits = has_room(model.device)
        self._offload_state()
        return torch.stack(losses).mean(dtype=torch.float64).item()

    def skip(self, steps: int, rng: np.random.Generator) -> None:
        """Pass over the batches that ``train(steps, rng)`` would use, and over their random numbers."""
        self._advance(steps, rng)
        self._rng_scope.restart(step_seed(self._round_seed, self._position))
        super().skip(steps, rng)

    def gradient(
        self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None
    ) -> tuple[float, FloatArray]:
        """Return the loss of the model ``x`` on a batch, and its gradient. See ``Differentiable``."""
        loss = self._run_batch(x, samples, seed, backward=True)
        self._model.store(x)
        return loss, self._model.collect_gradient()

    def loss(self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None) -> float:
        """Return the loss of the model ``x`` on a batch. See ``Differentiable``."""
        return self._run_batch(x, samples, seed, backward=False)

    def _run_batch(self, x: FloatArray, samples: IntArray, seed: int, *, backward: bool) -> float:
        """Load the model ``x``, and return its loss on one batch. ``seed`` determines all random numbers.

        Autograd stays on even without ``backward``, because torch may otherwise choose other kernels.
        """
        model = self._model
        model.load(x)
        self._batch_scope.restart(seed)
        with (
            self._batch_scope,
            _explain_memory(),
            name_bad_index(),
            tf32_scope(self._sgd.precision, model.device),
            threads_scope(self._sgd.used_threads),
        ):
            for index, generator in enumerate(model.generators):
                reseed(generator, Seeds(seed).integer("generator", index))
            [(inputs, targets)] = model.samples.read(self._samples, self._shard[samples], [len(samples)])
            loss = self._run_passes(inputs, targets, backward=backward)
        model.check_state()
        return float(loss.item())

    def _run_passes(
        self,
        inputs: torch.Tensor,
        targets: torch.Tensor,
        step_loss: StepLoss | None = None,
        *,
        backward: bool = True,
    ) -> torch.Tensor:
        """Return the loss of a batch. With ``backward``, the module then holds its gradient."""

        def step() -> torch.Tensor:
            self._model.module.zero_grad()
            loss = self._compute_loss(inputs, targets, step_loss)
            if backward:
                loss.backward()  # type: ignore[no-untyped-call]
            return loss

        return run_deterministically(step, self._model.module, self._model.device)

    def _bind_loss(self, seed: int) -> AbstractContextManager[StepLoss | None]:
        if self.functions is None or self._loss_call is None:
            return nullcontext()
        return self.functions.bind_loss(self._loss_call, self._model, seed)

    def _compute_loss(
        self, inputs: torch.Tensor, targets: torch.Tensor, step_loss: StepLoss | None = None
    ) -> torch.Tensor:
        prepared = self._prepare(inputs)
        with autocast_scope(self._sgd.precision, self._model.device):
            if step_loss is not None:
                return step_loss(prepared, targets)
            return self._loss(self._model.forward(prepared), targets)

    @cached_property
    def _batch_scope(self) -> RngScope:
        """The random numbers of ``gradient`` and ``loss``, which are separate from those of ``train``."""
        return self._model.rng_scope()

    def _advance(self, steps: int, rng: np.random.Generator) -> None:
        """Count ``steps`` more batches of the round. A new ``rng`` object starts a new round."""
        if rng is not self._rng:
            self._rng, self._round_seed, self._position, self._round_is_new = rng, derive_seed(rng), 0, True
            self._rng_scope.restart(self._round_seed)
        self._position += steps

    def _iter_batches(
        self, steps: int, rng: np.random.Generator
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield the inputs and targets of the next ``steps`` batches, on the module's device."""
        return self._model.samples.read(self._samples, *self._epochs.take(steps, rng))
