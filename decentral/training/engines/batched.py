"""The batched engine, which trains several nodes' models in one vectorized step.

For a small model, the overhead of calling torch costs more than the arithmetic. Stacked models share that
overhead. The position of a model in the stack is called its slot.

Which nodes train together depends on timing, so it must not affect the results. On a CPU, a trial checks that
all slots and stack sizes round alike. On a GPU, a job has one stack size, and each node has a fixed slot.
"""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Literal

import numpy as np

from decentral import AnyArray, FloatArray, IntArray
from decentral.errors import is_out_of_memory, raise_if_out_of_memory
from decentral.training.batches import DataSplit, Prepare
from decentral.training.devices.determinism import run_deterministically
from decentral.training.devices.gpu import explain_gpu_memory, has_room
from decentral.training.devices.precision import tf32_scope
from decentral.training.engines.engine import EngineLearner
from decentral.training.flat_model import FlatModel, draw_initial_model, tensor_views
from decentral.training.index_errors import name_bad_index
from decentral.training.interfaces import Poll, Sgd, size_of
from decentral.training.losses_and_metrics import Loss
from decentral.training.randomness.rng_state import RngScope, rng_fingerprint

if TYPE_CHECKING:
    import torch

MAX_BATCHED_MODELS = {"cpu": 32, "cuda": 64}
"""The maximum number of models in one batched step, by device type.

More models gain little on a CPU, because arithmetic then dominates a step of the digits network.
"""
MAX_BATCHED_MULTIPLICATIONS = {"cpu": 10_000_000, "cuda": 1_000_000_000}
"""The number of multiplications per forward pass up to which batching is faster, by device type."""
_MAX_VALUES_ON_GPU = 1 << 26
"""The most parameters and layer outputs in a stack on a GPU. A step needs a few times this memory."""
_TRIAL_STEPS = 2
"""The number of steps in the trial that checks whether a model's result depends on its slot."""
_CHECKED_SAMPLES = 256
"""The number of samples, evenly spaced over the data, on which a loss is checked to be a per-sample mean."""
_LOSS_TOLERANCE = 1e-4
"""The relative difference between two sums of the same losses that counts as a rounding error."""


class BatchedEngine:
    """The ``TrainingEngine`` that trains several nodes' copies of a model at once with ``torch.func.vmap``.

    Each model's result is bit-identical no matter which other models are in the same step.

    Args:
        model: the wrapper that holds the torch module. The module's own parameter values are not used.
        loss: computes the mean loss of a batch.
        prepare: converts inputs from the dataset to the type, scale and layout that the module expects.

    Attributes:
        shapes: the names and shapes of a model's tensors.
        device: the device that computes the steps.
        max_models: the maximum number of models in one step.
        has_fixed_slots: whether every step has ``max_models`` slots, and each node always uses the same one.
    """

    name: Literal["batched"] = "batched"

    def __init__(self, model: FlatModel, loss: Loss, prepare: Prepare) -> None:
        self._module, self.shapes, self._loss, self._prepare = model.module, model.shapes, loss, prepare
        self.device = model.device
        self._device_scope = model.device_scope
        self.has_fixed_slots = model.device != "cpu"
        self.max_models = MAX_BATCHED_MODELS[model.device.partition(":")[0]]
        self._recordings: dict[int, Callable[..., Sequence[torch.Tensor]]] = {}

    def create_learner(self, samples: DataSplit, shard: IntArray, sgd: Sgd) -> BatchedLearner:
        """Return an object that trains one node's model on the samples with the indices ``shard``.

        ``sgd`` must describe plain SGD, with at most momentum and weight decay.
        """
        return BatchedLearner(self, samples, shard, sgd)

    def slots_for(self, model_count: int) -> int:
        """Return the size to which a stack of ``model_count`` models is padded before it is trained.

        The padding ensures that a model's floating-point rounding does not depend on how many models train
        with it. On a GPU, every stack size may round differently, so the size is always the maximum. On a
        CPU, only a stack of one model rounds differently, so the size is at least two. It is also a power of
        two, so that only a few sizes occur.
        """
        return self.max_models if self.has_fixed_slots else max(2, 1 << (model_count - 1).bit_length())

    def count_suitable_models(self, inputs: AnyArray, device_type: str) -> int:
        """Return how many models are worth stacking on a ``device_type``, which is ``cpu`` or ``cuda``.

        The result is 0 if the module draws random numbers, or is too large for stacking to be faster. The
        size is counted and not timed, so that all hosts and runs decide alike. ``inputs`` are the inputs of
        one batch, as the dataset stores them.
        """
        import torch

        multiplications = 0
        values = size_of(self.shapes)

        def count(module: torch.nn.Module, _: Any, output: Any) -> None:
            nonlocal multiplications, values
            if not isinstance(output, torch.Tensor):
                return
            values += output.numel()
            weight = getattr(module, "weight", None)
            if isinstance(weight, torch.Tensor) and weight.dim() > 1:
                multiplications += output.numel() * weight[0].numel()

        hook = torch.nn.modules.module.register_module_forward_hook(count)
        with hook, RngScope():
            before = rng_fingerprint()
            self._module(self._prepare(torch.from_numpy(inputs.copy()).to(self.device)))
            uses_rng = rng_fingerprint() != before
        if uses_rng or multiplications > MAX_BATCHED_MULTIPLICATIONS[device_type]:
            return 0
        limit = MAX_BATCHED_MODELS[device_type]
        return limit if device_type == "cpu" else min(limit, _MAX_VALUES_ON_GPU // values)

    def explain_memory(self) -> AbstractContextManager[None]:
        """Return a context that names the settings to change if the GPU runs out of memory."""
        when = f"while it trained {self.max_models} models together"
        return explain_gpu_memory(when, f"set train.together below {self.max_models}, lower train.batch")

    def find_max_models(self, x: FloatArray, inputs: AnyArray, targets: AnyArray) -> int:
        """Return how many models can be stacked without changing a bit of their results, or 0 if too few can.

        Which nodes train together depends on timing, so a result must not depend on the slot or on the size
        of the stack. On some processors it does: MKL rounds some matrix products by the address of the
        matrix, and torch computes the last values of a sigmoid with other code than the rest. Only some
        values are affected, so the trial trains many models.

        Args:
            x: the parameter vector of a model, from which the models of the trial are derived.
            inputs: the inputs of one batch, as the dataset stores them.
            targets: the targets of that batch.
        """
        # Every weight gets its own factor, so that each model has other inactive ReLU units.
        models = 2 * x * np.random.default_rng(0).random((self.max_models, x.size), dtype=np.float32)
        expected = self._train_in_stacks(models, self.slots_for(1), inputs, targets)
        largest = 0
        for slots in sorted({self.slots_for(count) for count in range(3, self.max_models + 1)}):
            # The reversed order moves every model to another slot.
            if self._train_in_stacks(models[::-1], slots, inputs, targets)[::-1] != expected:
                break
            largest = slots
        return largest

    def _train_in_stacks(
        self, models: FloatArray, slots: int, inputs: AnyArray, targets: AnyArray
    ) -> list[tuple[bytes, ...]]:
        """Train copies of ``models`` on one batch, ``slots`` at a time, and return the bits of each result.

        A result includes the momentum, because it keeps the last digits of the gradients. Those are mostly
        lost when a small step is added to a weight.
        """
        sgd = Sgd(lr=0.1, batch=len(inputs), momentum=0.3, weight_decay=0.001)
        indices = np.tile(np.arange(len(inputs)), (_TRIAL_STEPS, slots, 1))
        weights = np.full(indices.shape, 1 / len(inputs), dtype=np.float32)
        models, velocities, losses = models.copy(), np.zeros_like(models), []
        for start in range(0, len(models), slots):
            stack = slice(start, start + slots)
            batches = inputs[indices], targets[indices], weights  # New copies, as a module may change them.
            losses += self.train(models[stack], velocities[stack], batches, sgd)
        return [
            tuple(part.tobytes() for part in result)
            for result in zip(models, velocities, np.array(losses), strict=True)
        ]

    def train(
        self,
        models: FloatArray | torch.Tensor,
        velocities: FloatArray | torch.Tensor | None,
        batches: tuple[AnyArray, AnyArray, FloatArray],
        sgd: Sgd,
    ) -> list[float]:
        """Run SGD steps on all ``models`` in place, and return the mean training loss of each.

        Args:
            models: the parameter vectors of m models, shape (m, d).
            velocities: their momentum buffers, shape (m, d), also updated in place. None without momentum.
            batches: three arrays: the inputs as the dataset stores them, the targets and the sample weights.
                Each has the shape (steps, models, batch size, ...), where the models are padded from m to
                ``slots_for(m)``. A sample's weight is its factor in the mean loss of its batch, and is 0 for
                padding.
            sgd: the learning rate, momentum and weight decay.
        """
        import torch

        slots = batches[2].shape[1]
        values, buffers = self._unflatten(models, slots), None
        if velocities is not None:
            buffers = self._unflatten(velocities, slots)
        losses = []
        on_device = [torch.from_numpy(array).to(self.device) for array in batches]
        for batch in zip(*on_device, strict=True):
            loss, *gradients = self._gradients(*values, *batch)
            losses.append(loss)
            if sgd.weight_decay:
                torch._foreach_add_(gradients, values, alpha=sgd.weight_decay)
            if buffers is not None:
                torch._foreach_mul_(buffers, sgd.momentum)
                torch._foreach_add_(buffers, gradients)
                gradients = buffers
            torch._foreach_add_(values, gradients, alpha=-sgd.lr)
        self._flatten_into(values, models)
        if buffers is not None and velocities is not None:
            self._flatten_into(buffers, velocities)
        mean_losses: list[float] = torch.stack(losses).mean(dim=0, dtype=torch.float64).tolist()
        return mean_losses[: len(models)]

    def compute_gradient(
        self, x: FloatArray, batch: tuple[AnyArray, AnyArray, FloatArray]
    ) -> tuple[float, FloatArray]:
        """Return the loss of one model ``x`` on a batch, and the gradient of that loss.

        ``batch`` holds the inputs, the targets and the sample weights, each with the shape (batch size, ...).
        """
        import torch

        slots = self.slots_for(1)
        stacked = [torch.from_numpy(np.stack([array] * slots)).to(self.device) for array in batch]
        losses, *gradients = self._gradients(*self._unflatten(x[None], slots), *stacked)
        gradient = torch.empty(len(x), dtype=torch.float32, device=self.device)
        self._flatten_into(gradients, gradient[None])
        return float(losses[0]), gradient.cpu().numpy()

    def _gradients(self, *tensors: torch.Tensor) -> Sequence[torch.Tensor]:
        """Return the losses and gradients of several models at once, like ``_differentiate`` but faster.

        The torch operations of ``_differentiate`` are traced once for each number of models. Later calls
        replay these operations.
        """
        import torch

        from decentral.compiler.recording import record

        slots = len(tensors[-1])
        try:
            if slots not in self._recordings:
                # Tracing runs the module, which may change its input in place.
                self._recordings[slots] = record(self._differentiate, *(tensor.clone() for tensor in tensors))
            with torch.no_grad():
                return self._recordings[slots](*tensors)
        except (IndexError, RuntimeError) as error:
            if not is_out_of_memory(error):
                self._raise_plain_error(tensors)
            raise

    def _raise_plain_error(self, tensors: Sequence[torch.Tensor]) -> None:
        """Repeat a failed step for each model alone, to raise the error that the eager engine raises."""
        from torch.func import functional_call

        for *values, inputs, targets, _ in zip(*tensors, strict=True):
            model = dict(zip(dict(self.shapes), values, strict=True))
            with name_bad_index(), self._device_scope():
                self._loss(functional_call(self._module, model, (self._prepare(inputs),)), targets)

    def _differentiate(self, *tensors: torch.Tensor) -> list[torch.Tensor]:
        """Compute the losses and gradients of several models at once, each on its own batch.

        ``tensors`` holds one tensor per parameter, followed by the inputs, the targets and the weight of each
        sample in the loss. In every tensor, the models are stacked along axis 0. The result holds the losses,
        followed by one gradient per parameter.
        """
        import torch
        from torch.func import functional_call, vmap

        from decentral.training.engines.checked_indices import CheckIndices

        names = [name for name, _ in self.shapes]

        def sample_loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
            return self._loss(output[None], target[None])

        def model_loss(
            parameters: Sequence[torch.Tensor],
            inputs: torch.Tensor,
            targets: torch.Tensor,
            weights: torch.Tensor,
        ) -> torch.Tensor:
            model = dict(zip(names, parameters, strict=True))
            prepared = self._prepare(inputs)
            with self._device_scope():
                outputs = functional_call(self._module, model, (prepared,))
            return (vmap(sample_loss)(outputs, targets) * weights).sum()

        *values, inputs, targets, weights = tensors
        leaves = [value.detach().requires_grad_() for value in values]

        def step() -> list[torch.Tensor]:
            with CheckIndices():
                losses = vmap(model_loss)(leaves, inputs, targets, weights)
            # The models' losses are independent, so the gradient of their sum gives each model's gradient.
            return [losses.detach(), *torch.autograd.grad(losses.sum(), leaves)]

        return run_deterministically(step, self._module, self.device)

    def _unflatten(self, vectors: FloatArray | torch.Tensor, slots: int) -> list[torch.Tensor]:
        """Convert the parameter vectors of several models into one tensor per parameter of the module.

        In each tensor, the models are stacked along axis 0. That axis has the length ``slots``, and is padded
        with copies of the first model.
        """
        import torch

        on_device = torch.as_tensor(vectors).to(self.device)
        padded = torch.cat([on_device, on_device[:1].expand(slots - len(vectors), -1)])
        return [view.contiguous().clone() for view in tensor_views(padded, self.shapes)]

    def _flatten_into(self, values: Sequence[torch.Tensor], vectors: FloatArray | torch.Tensor) -> None:
        """Copy the weights in ``values`` back into ``vectors``, which has one parameter vector per model.

        ``values`` has one tensor per parameter of the module, with the models stacked along axis 0.
        """
        import torch

        for value, view in zip(values, tensor_views(torch.as_tensor(vectors), self.shapes), strict=True):
            view.copy_(value[: len(vectors)])


class BatchedLearner(EngineLearner):
    """Trains one node's model with the batched engine, alone or together with other nodes' models."""

    def __init__(self, engine: BatchedEngine, samples: DataSplit, shard: IntArray, sgd: Sgd) -> None:
        super().__init__(size_of(engine.shapes), samples, shard, sgd)
        self.lanes = engine.max_models
        self._engine = engine
        self._velocity = np.zeros_like(self._x) if sgd.momentum else None
        self._gpu_velocity: torch.Tensor | None = None
        """The momentum buffer while it stays on a GPU. ``_velocity`` is then out of date."""

    @property
    def keeps_state_on_gpu(self) -> bool:
        """Whether the momentum buffer stays on a GPU until the next ``train`` call."""
        return self._gpu_velocity is not None

    def state(self) -> dict[str, AnyArray]:
        """Return a copy of the momentum buffer, or an empty dictionary without momentum."""
        if self._gpu_velocity is not None:
            return {"velocity": self._gpu_velocity.cpu().numpy()}
        return {} if self._velocity is None else {"velocity": self._velocity.copy()}

    def restore(self, state: Mapping[str, AnyArray]) -> None:
        """Load a state that ``state()`` returned."""
        if self._velocity is not None:
            np.copyto(self._velocity, state["velocity"])
        self._gpu_velocity = None

    def attach(self, x: FloatArray, state: Mapping[str, AnyArray]) -> None:
        """Train ``x`` and ``state`` in place from now on. See ``EngineLearner``."""
        self._x = x
        self._velocity = state.get("velocity")
        self._gpu_velocity = None

    def detach(self) -> None:
        """Bring the state that ``attach`` got up to date."""
        if self._gpu_velocity is not None:
            self.restore(self.state())

    def train(self, steps: int, rng: np.random.Generator, poll: Poll | None = None) -> float:
        """Run ``steps`` SGD steps on the node's model in place, and return their mean training loss."""
        return self.train_together([self], steps, [rng])[0]

    def gradient(
        self, x: FloatArray, samples: IntArray, seed: int, poll: Poll | None = None
    ) -> tuple[float, FloatArray]:
        """Return the loss of the model ``x`` on a batch, and its gradient. See ``Differentiable``."""
        positions = np.zeros(self._sgd.batch, dtype=np.int64)  # A smaller batch is padded, as in training.
        weights = np.zeros(self._sgd.batch, dtype=np.float32)
        positions[: len(samples)], weights[: len(samples)] = self._shard[samples], 1 / len(samples)
        batch = self._samples.inputs[positions], self._samples.labels[positions], weights
        with self._engine.explain_memory(), tf32_scope(self._sgd.precision, self._engine.device):
            return self._engine.compute_gradient(x, batch)

    def train_together(
        self, learners: Sequence[BatchedLearner], steps: int, rngs: Sequence[np.random.Generator]
    ) -> list[float]:
        """Train several nodes' models in one vectorized computation, and return the mean loss of each.

        Each model ends with the same weights as if it had trained alone.

        Args:
            learners: the training state of each node, with the same task and settings as this one. The
                property ``lanes`` gives their maximum number.
            steps: the number of SGD steps, which is the same for all nodes.
            rngs: the random number generator of each node.
        """
        stacks: list[dict[int, BatchedLearner]] = [{} for _ in learners]
        for index, learner in enumerate(learners):
            slot = learner._sgd.node % self.lanes if self._engine.has_fixed_slots else index
            first_with_room = next(stack for stack in stacks if slot not in stack)
            first_with_room[slot] = learner
        rng_of = dict(zip(learners, rngs, strict=True))
        losses: dict[BatchedLearner, float] = {}
        with self._engine.explain_memory(), tf32_scope(self._sgd.precision, self._engine.device):
            for stack in filter(None, stacks):
                losses |= self._train_stack(stack, steps, rng_of)
        return [losses[learner] for learner in learners]

    def _train_stack(
        self,
        stack: Mapping[int, BatchedLearner],
        steps: int,
        rng_of: Mapping[BatchedLearner, np.random.Generator],
    ) -> dict[BatchedLearner, float]:
        """Train the learners of ``stack``, which lists them by slot, and return the mean loss of each."""
        import torch

        learners = [stack.get(slot, self) for slot in range(max(stack) + 1)]  # The gaps are padding.
        slots = self._engine.slots_for(len(learners))
        positions = np.zeros((steps, slots, self._sgd.batch), dtype=np.int64)
        weights = np.zeros(positions.shape, dtype=np.float32)  # A sample's factor in its batch's mean loss.
        for slot, learner in stack.items():
            chosen, sizes = learner._epochs.take(steps, rng_of[learner])
            start = 0
            for step, size in enumerate(sizes):
                positions[step, slot, :size] = chosen[start : start + size]
                weights[step, slot, :size] = 1 / size
                start += size
        if all(learner._samples is self._samples for learner in learners):
            inputs, targets = self._samples.inputs[positions], self._samples.labels[positions]
        else:  # An attacker has its own poisoned samples. Unused slots have zero weights.
            splits = [learner._samples for learner in learners] + [self._samples] * (slots - len(learners))
            inputs, targets = (
                np.stack(
                    [getattr(split, name)[positions[:, slot]] for slot, split in enumerate(splits)], axis=1
                )
                for name in ("inputs", "labels")
            )
        # Only the models that train travel to the device and back. The padding is added there.
        uploaded = torch.from_numpy(np.stack([learner.x for learner in stack.values()])).to(
            self._engine.device
        )
        models = _fill_slots(dict(zip(stack, uploaded, strict=True)))
        momenta = None
        if self._velocity is not None:
            momenta = _fill_slots({slot: learner._load_velocity() for slot, learner in stack.items()})
        losses = self._engine.train(models, momenta, (inputs, targets, weights), self._sgd)
        trained = torch.stack([models[slot] for slot in stack], out=uploaded).cpu().numpy()
        for (slot, learner), x in zip(stack.items(), trained, strict=True):
            np.copyto(learner.x, x)
            if momenta is not None:
                learner._store_velocity(momenta[slot])
        return {learner: losses[slot] for slot, learner in stack.items()}

    def _load_velocity(self) -> torch.Tensor:
        import torch

        if self._gpu_velocity is not None:
            return self._gpu_velocity
        return torch.from_numpy(self._velocity).to(self._engine.device)

    def _store_velocity(self, velocity: torch.Tensor) -> None:
        import torch

        if self._gpu_velocity is not None or (velocity.is_cuda and has_room(self._engine.device)):
            self._gpu_velocity = velocity.clone()
        else:
            torch.from_numpy(self._velocity).copy_(velocity)


def _fill_slots(vectors: Mapping[int, torch.Tensor]) -> torch.Tensor:
    """Stack ``vectors``, which are given by slot. The first vector also fills the gaps."""
    import torch

    padding = next(iter(vectors.values()))
    return torch.stack([vectors.get(slot, padding) for slot in range(max(vectors) + 1)])


def try_batched_engine(
    model: FlatModel, samples: DataSplit, batch: int, loss: Loss, prepare: Prepare, *, gpu_slots: int = 0
) -> BatchedEngine | None:
    """Return an engine that trains several nodes' models in one vectorized step, if that suits the model.

    The result is None if training the models together would be slower or would change the results.

    Args:
        model: the wrapper that holds the torch module. The module's current weights are overwritten.
        samples: the training set.
        batch: the mini-batch size.
        loss: computes the mean loss of a batch.
        prepare: converts inputs from the dataset to the type, scale and layout that the module expects.
        gpu_slots: the most models that a GPU may train together, or 0 if the job trains on a CPU.
    """
    only_parameters = len(model.parameters) == len(model.shapes) and not [*model.module.buffers()]
    if model.needs_conversion or not only_parameters:
        return None
    x = draw_initial_model(model.factory, model.shapes, 0)
    model.load(x)
    engine = BatchedEngine(model, loss, prepare)
    positions = samples.positions_of(np.arange(batch) % len(samples))
    inputs, targets = samples.inputs[positions], samples.labels[positions]
    try:
        suitable = engine.count_suitable_models(inputs, "cuda" if gpu_slots else "cpu")
        if not (
            suitable and _is_per_sample_mean(model, samples, loss, prepare, _choose_checked_samples(samples))
        ):
            return None
        if gpu_slots:
            engine.compute_gradient(x, (inputs, targets, np.ones(batch, dtype=np.float32)))
            engine.max_models = min(suitable, gpu_slots)
        else:
            engine.max_models = engine.find_max_models(x, inputs, targets)
    except Exception as error:  # torch cannot vectorize the module, or the loss needs more than one sample
        raise_if_out_of_memory(error)
        return None
    return engine if engine.max_models > 1 else None


def has_padding(model: FlatModel) -> bool:
    """Return whether a layer has a ``padding_idx``, which ``vmap`` applies only to the first model."""
    return any(getattr(layer, "padding_idx", None) is not None for layer in model.module.modules())


def find_unequal_weights(model: FlatModel, samples: DataSplit, loss: Loss, prepare: Prepare) -> str | None:
    """Return a description if a sample weighs less in the loss because some of its labels are ignored.

    A few such samples hardly change the loss of a large batch. This check therefore uses only the samples
    that have the lowest or the highest label most often and least often.
    """
    if samples.labels.dtype.kind == "f" or samples.labels.ndim == 1:
        return None
    labels = samples.labels[samples.positions_of(np.arange(len(samples)))].reshape(len(samples), -1)
    counts = np.stack([(labels == extreme).sum(axis=1) for extreme in (labels.min(), labels.max())])
    chosen = np.concatenate([counts.argmin(axis=1), counts.argmax(axis=1)])
    if len(set(chosen)) == 1:
        return None
    model.load(model.trial_weights)
    return None if _is_per_sample_mean(model, samples, loss, prepare, chosen) else "labels are ignored"


def _choose_checked_samples(samples: DataSplit) -> IntArray:
    chosen = np.linspace(0, len(samples) - 1, _CHECKED_SAMPLES).astype(np.int64)
    if samples.labels.dtype.kind != "f":  # Add rare labels, and the extreme ones, which a loss may ignore.
        labels = samples.labels[samples.positions_of(np.arange(len(samples)))]
        first = np.unique(labels, return_index=True)[1] // labels[0].size
        chosen = np.concatenate([chosen, first[:_CHECKED_SAMPLES], first[-_CHECKED_SAMPLES:]])
    return chosen


def _is_per_sample_mean(
    model: FlatModel, samples: DataSplit, loss: Loss, prepare: Prepare, chosen: IntArray
) -> bool:
    """Return whether the loss of the samples ``chosen`` is the mean of their losses, as batching assumes.

    This is false if, for example, the loss weights classes or a layer normalizes over the batch.
    """
    import torch

    positions = samples.positions_of(np.unique(chosen))
    inputs, targets = (
        torch.from_numpy(array[positions]).to(model.device) for array in (samples.inputs, samples.labels)
    )
    with torch.no_grad(), RngScope():
        batch_loss = loss(model.module(prepare(inputs.clone())), targets)
        outputs = torch.cat([model.module(prepare(half)) for half in inputs.tensor_split(2)])
        pairs = zip(outputs, targets, strict=True)
        mean = torch.stack([loss(output[None], target[None]) for output, target in pairs]).mean()
    return torch.allclose(batch_loss, mean, rtol=_LOSS_TOLERANCE)
