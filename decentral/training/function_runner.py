"""Run the PyTorch functions of an algorithm, with modules and tensors in place of vectors and handles."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from itertools import count
from numbers import Number
from typing import Any, TypeAlias

import numpy as np
import torch
from torch.utils._pytree import tree_leaves, tree_map

from decentral import FloatArray, IntArray
from decentral.errors import RunFailed
from decentral.seeding import Seeds
from decentral.training.batches import DataSplit, Prepare
from decentral.training.devices.determinism import run_deterministically
from decentral.training.devices.gpu import allow_rnn_gradients, explain_gpu_memory
from decentral.training.devices.mixed_devices import allow_any_device
from decentral.training.devices.precision import tf32_scope
from decentral.training.devices.threads import threads_scope
from decentral.training.flat_model import FlatModel, named_tensors
from decentral.training.frozen_guard import get_frozen_guard
from decentral.training.function_calls import FrozenModel, FunctionCall, Samples, TaskLoss
from decentral.training.interfaces import Poll, Sgd
from decentral.training.losses_and_metrics import Loss
from decentral.training.randomness.rng_state import RngScope
from decentral.training.randomness.user_generators import reseed

StepLoss: TypeAlias = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]
"""Computes the loss of the module that is being trained from prepared inputs and their targets."""


@dataclass(frozen=True)
class FunctionRunner:
    """Runs the functions of one node's algorithm in this process. It implements ``FunctionHost``.

    Args:
        get_model: returns the spare module with a given number. Training and evaluation use none of them.
        device: the device of these modules.
        loss: the task's loss.
        prepare: converts stored inputs for the module.
        prepare_to_train: does the same, and also augments them.
        get_samples: returns the split and the positions of the samples of a ``Samples.source``.
        sgd: the node's training settings.
        on_gradients: gets the arguments of a loss after its steps, and all objects that were copied for it.
        constant_buffers: see ``TrainingSpec``.
    """

    get_model: Callable[[int], FlatModel]
    device: str
    loss: Loss
    prepare: Prepare
    prepare_to_train: Prepare
    get_samples: Callable[[str], tuple[DataSplit, IntArray]]
    sgd: Sgd
    on_gradients: Callable[[Mapping[str, Any], Iterable[object]], None] | None = None
    constant_buffers: tuple[str, ...] = ()

    def compute(self, call: bytes, poll: Poll | None = None) -> bytes:
        """Carry out a pickled ``FunctionCall``, and return its pickled result."""
        return run_deterministically(partial(self._compute, call), self.get_model(0).module, self.device)

    def _compute(self, call: bytes) -> bytes:
        function, arguments, vector, samples, seed = FunctionCall(*pickle.loads(call))
        assert vector is not None
        with (
            explain_gpu_memory("in node.compute()", "pass fewer samples"),
            tf32_scope(self.sgd.precision, self.device),
            threads_scope(self.sgd.used_threads),
            ExitStack() as stack,
        ):
            lend = partial(self._lend_module, stack, count(), seed)
            module = lend(vector)
            stack.enter_context(allow_rnn_gradients(module))
            inputs, targets = (None, None) if samples is None else self._read(samples)
            arguments = tree_map(partial(self._convert_argument, lend), arguments)
            with RngScope(seed), torch.enable_grad(), self.get_model(0).device_scope():
                result = function(module, inputs, targets, **arguments)
            return pickle.dumps(tree_map(_convert_result, result), pickle.HIGHEST_PROTOCOL)

    @contextmanager
    def bind_loss(self, call: bytes, model: FlatModel, seed: int) -> Iterator[StepLoss]:
        """Yield the loss of a pickled ``FunctionCall`` as a function of a batch, for training ``model``."""
        unpickler = pickle.Unpickler(BytesIO(call))
        function, arguments, *_ = FunctionCall(*unpickler.load())

        def compute_loss(inputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
            with model.device_scope():
                loss = function(model.module, inputs, targets, **arguments)
            if not isinstance(loss, torch.Tensor) or loss.numel() != 1 or not loss.requires_grad:
                name = getattr(function, "__qualname__", type(function).__name__)
                raise RunFailed(
                    f"the loss {name} returned {loss!r:.60}; return a scalar tensor that depends on the model"
                )
            return loss.reshape(())

        with ExitStack() as stack:
            lend = partial(self._lend_module, stack, count(), seed)
            arguments = tree_map(partial(self._convert_argument, lend), arguments)
            stack.enter_context(_undo_changes(model.module))
            yield compute_loss
            model.check_buffers()
            if self.on_gradients is not None:
                self.on_gradients(arguments, unpickler.memo.copy().values())

    @contextmanager
    def guard_buffers(self, module: torch.nn.Module) -> Iterator[None]:
        """Raise ``RunFailed`` if the block changes one of the ``constant_buffers`` of ``module``."""
        buffers = dict(module.named_buffers()) if self.constant_buffers else {}
        originals = {name: buffers[name].clone() for name in self.constant_buffers}
        yield
        for name, buffer in module.named_buffers() if originals else ():
            if name in originals and not _is_equal(buffer, originals[name]):
                raise RunFailed(
                    f"training changes the buffer model.{name}, but this arm is ranked by its server's "
                    "model, which never receives that buffer; evaluate the nodes' models instead, as "
                    "FedAvg does without clients and deadline_s"
                )

    @contextmanager
    def bind_predictor(self, call: bytes, vector: FloatArray) -> Iterator[Prepare]:
        """Yield the predictions of a pickled ``FunctionCall`` as a function of a batch of inputs.

        If the function changes a tensor or leaves a gradient, as fine-tuning does, the next batch starts
        again with the original model, arguments and random numbers.
        """
        model = self.get_model(0)
        shared = named_tensors(model.module).keys() - dict(model.shapes).keys()
        frozen = shared - get_frozen_guard(model).copies.keys()  # too large to copy
        sample_shape: tuple[int, ...] | None = None
        stack = ExitStack()
        bound: tuple[Callable[..., Any], torch.nn.Module, Any, list[torch.Tensor]]

        def bind() -> tuple[Callable[..., Any], torch.nn.Module, Any, list[torch.Tensor]]:
            stack.close()
            function, arguments, *_ = FunctionCall(*pickle.loads(call))
            lend = partial(self._lend_module, stack, count(), 0)
            module = lend(vector)
            stack.enter_context(allow_rnn_gradients(module))
            arguments = tree_map(partial(self._convert_argument, lend), arguments)
            originals = [each.detach().clone() for each in _list_tensors([module, arguments], frozen)]
            return function, module, arguments, originals

        def predict(inputs: torch.Tensor) -> torch.Tensor:
            nonlocal sample_shape, bound
            function, module, arguments, originals = bound
            is_later_batch = sample_shape is not None
            if is_later_batch and _have_changed(_list_tensors([module, arguments], frozen), originals):
                bound = bind()
                function, module, arguments, _ = bound
            with model.device_scope():
                if sample_shape is None:
                    sample_shape = tuple(module(inputs).shape[1:])
                outputs = function(module, inputs, **arguments)
            expected = (len(inputs), *sample_shape)
            if not isinstance(outputs, torch.Tensor) or outputs.shape != expected:
                found = f"shape {tuple(outputs.shape)}" if hasattr(outputs, "shape") else repr(outputs)
                raise RunFailed(
                    f"the function of node.predict_with() returned {found:.60}; return a tensor of shape "
                    f"{expected} as the model does, for example with a score for each class"
                )
            return outputs.detach().float()

        with stack:
            bound = bind()
            yield predict

    def _lend_module(
        self, stack: ExitStack, numbers: Iterator[int], seed: int, vector: FloatArray
    ) -> torch.nn.Module:
        """Return the next spare module with the weights ``vector``, which is free once ``stack`` closes."""
        model = self.get_model(next(numbers))
        model.load(vector)
        stack.enter_context(_undo_changes(model.module))
        stack.enter_context(get_frozen_guard(model).undo_changes())
        stack.enter_context(model.rng_scope())  # This restores the user's own generators at the end.
        for index, generator in enumerate(model.generators):
            reseed(generator, Seeds(seed).integer("generator", index))
        model.module.zero_grad()
        model.module.eval()  # An override of train() may return nothing.
        return model.module

    def _convert_argument(self, lend: Callable[[FloatArray], torch.nn.Module], value: Any) -> Any:
        if isinstance(value, FrozenModel):
            module = lend(value.whole)
            module.requires_grad_(False)
            return module
        if isinstance(value, Samples):
            return self._read(value)
        if isinstance(value, TaskLoss):
            return allow_any_device(self.loss)
        if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
            # The copy has torch's alignment, on which the rounding can depend.
            dtype = torch.float32 if value.dtype == np.float64 else None
            return torch.tensor(value, dtype=dtype, device=self.device)
        return value.to(self.device) if isinstance(value, torch.Tensor) else value

    def _read(self, samples: Samples) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the inputs and targets of ``samples`` as the module takes them."""
        split, positions = self.get_samples(samples.source)
        positions = positions[samples.indices]
        with RngScope(samples.augmentation_seed or 0):
            if samples.augmentation_seed is None:
                arrays = split.inputs[positions], split.labels[positions]
                prepare = self.prepare
            else:
                arrays = split.read_batch(positions)
                prepare = self.prepare_to_train
            inputs, targets = (torch.from_numpy(array).to(self.device) for array in arrays)
            return prepare(inputs), targets


@contextmanager
def _undo_changes(module: torch.nn.Module) -> Iterator[None]:
    """Undo changes to the layers, hooks, modes and frozen parameters of a module that nodes share."""
    dictionaries = [vars(layer) for layer in module.modules()]
    dictionaries += [value for each in dictionaries for value in each.values() if isinstance(value, dict)]
    contents = [dict(each) for each in dictionaries]
    is_trained = {parameter: parameter.requires_grad for parameter in module.parameters()}
    try:
        yield
    finally:
        for dictionary, content in zip(dictionaries, contents, strict=True):
            dictionary.clear()
            dictionary.update(content)
        for parameter, value in is_trained.items():
            parameter.requires_grad_(value)


def _list_tensors(values: Any, skipped: Container[str]) -> list[torch.Tensor]:
    """Return the tensors in the nested ``values``, and those of its modules unless they are ``skipped``."""
    tensors = []
    for value in tree_leaves(values):
        if isinstance(value, torch.nn.Module):
            tensors += [tensor for name, tensor in named_tensors(value).items() if name not in skipped]
        elif isinstance(value, torch.Tensor):
            tensors.append(value)
    return tensors


def _have_changed(tensors: list[torch.Tensor], originals: list[torch.Tensor]) -> bool:
    if len(tensors) != len(originals) or any(each.is_leaf and each.grad is not None for each in tensors):
        return True
    return not all(map(_is_equal, tensors, originals))


def _is_equal(tensor: torch.Tensor, original: torch.Tensor) -> bool:
    if tensor.device != original.device:
        return False
    tensor = tensor.detach().to_dense()
    original = original.detach().to_dense()
    if tensor.is_cpu and tensor.dtype == original.dtype == torch.float32:  # NumPy is four times as fast.
        return np.array_equal(tensor.numpy(), original.numpy())
    return tensor.equal(original)


def _convert_result(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        tensor = value.detach().cpu()
        if tensor.dtype == torch.bfloat16:  # NumPy lacks this type.
            tensor = tensor.float()
        return tensor.numpy() if tensor.ndim else tensor.item()
    if value is None or isinstance(value, np.ndarray | np.generic | Number | str):
        return value
    raise RunFailed(
        f"the function of node.compute() returned an object of type {type(value).__name__}; return tensors "
        "or numbers, alone or in lists, tuples and dicts"
    )
