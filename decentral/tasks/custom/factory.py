"""Build independent, fully initialized copies of the torch model in a user-defined task."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from weakref import WeakValueDictionary

import torch
from torch import nn

from decentral.errors import ConfigError
from decentral.tasks.custom.several_inputs import accept_several_inputs
from decentral.tasks.custom.user_errors import explain_user_errors
from decentral.training.flat_model import ModuleBuilder, module_mode
from decentral.training.inspection.python_state import Snapshot, memory_groups
from decentral.training.randomness.user_generators import preserve_states, reseed

_built_parameters: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()
"""The trained parameters of all modules built so far, by ``id``, to detect parameters that are reused."""


class ModuleFactory:
    """A factory that calls the user's ``model`` function and validates the module that it returns.

    The module's initial values depend only on the seed of torch's global generator.

    Args:
        model: the user's function or class.
        example: returns a batch for the given module. Lazy layers take their sizes from this batch.
        input_names: the names of the input columns, if the data has named columns.

    Raises:
        ConfigError: ``model`` is not a function or class.
    """

    def __init__(
        self,
        model: ModuleBuilder,
        example: Callable[[nn.Module], torch.Tensor],
        input_names: Sequence[str] = (),
    ) -> None:
        if isinstance(model, nn.Module) or not callable(model):
            advice = "pass the function that creates the module, such as model=make_model"
            raise ConfigError(
                f"model is a {type(model).__name__}, but it must be a function or class, because every seed "
                f"needs a new module; {advice}"
            )
        self._model, self._example = model, example
        self._input_names = input_names
        reachable = Snapshot({"model": model})
        self._generators = [*reachable.generators.values()]
        self._globals = [value for _, value in reachable.unregistered]

    def __call__(self) -> nn.Module:
        """Return a new module.

        Raises:
            ConfigError: ``model`` fails, or does not return a new module with trainable parameters.
        """
        seed = torch.initial_seed()
        with explain_user_errors("model() fails", "correct it"), preserve_states(self._generators):
            for number, generator in enumerate(self._generators):
                reseed(generator, (seed + number) % (1 << 63))
            module = self._model()
        if isinstance(module, nn.Module) and module.training:
            module.train()  # an override of train() may freeze parameters
        self._check(module)
        if len(self._input_names) > 1:
            accept_several_inputs(module, self._input_names)
        module.cpu()  # The model is checked on the CPU, and only train.device decides where it trains.
        if any(map(nn.parameter.is_lazy, (*module.parameters(), *module.buffers()))):
            with (
                explain_user_errors("the model fails", "correct it"),
                torch.no_grad(),
                module_mode(module, training=False),
            ):
                module(self._example(module))
        _copy_shared_storage(module, set(map(id, self._globals)))
        _detach_views(module)
        return module

    def _check(self, module: object) -> None:
        type_name = type(module).__name__
        if not isinstance(module, nn.Module):
            raise ConfigError(
                f"model() returns a {type_name}, but it must return a torch.nn.Module; "
                "change its return value"
            )
        trained = {name: value for name, value in module.named_parameters() if value.requires_grad}
        if not trained:
            description = (
                "whose parameters are all frozen" if list(module.parameters()) else "without parameters"
            )
            raise ConfigError(f"model() returns a {type_name} {description}; add a trainable layer")
        for name, value in trained.items():
            if _built_parameters.get(id(value)) is value:
                raise ConfigError(
                    f"model() returns the same parameter {name} in every call, but every seed needs a new "
                    f"one; create the layer inside model(), or return copy.deepcopy of the module"
                )
            _built_parameters[id(value)] = value


def _detach_views(module: nn.Module) -> None:
    """Replace each buffer that is a view, such as ``zeros(8).unsqueeze(0)``, with a detached tensor.

    A buffer may get an autograd history in training, and torch cannot remove the history of a view in place.
    """
    detached = {buffer: buffer.detach() for buffer in module.buffers() if buffer._base is not None}
    for layer in module.modules():
        for name, buffer in [*layer.named_buffers(recurse=False, remove_duplicate=False)]:
            if buffer in detached:
                setattr(layer, name, detached[buffer])


def _copy_shared_storage(module: nn.Module, global_ids: Container[int]) -> None:
    """Give ``module`` its own copies of its trainable parameters and buffers.

    Without the copies, training one module could change others, because the user's code may build every
    module from the same global tensors. ``global_ids`` holds the ``id()`` of each such tensor. Tensors that
    share memory within the module, such as tied weights, still do so afterwards.
    """
    for layer in module.modules():
        for name, buffer in [*layer.named_buffers(recurse=False)]:
            if id(buffer) in global_ids:
                setattr(layer, name, buffer.clone())
    mutable_ids = {id(tensor) for tensor in module.parameters() if tensor.requires_grad} | set(
        map(id, module.buffers())
    )
    for group in memory_groups(module):
        if any(id(tensor) in mutable_ids for tensor in group) and not any(
            tensor.is_quantized for tensor in group
        ):
            storage = group[0].untyped_storage().clone()  # type: ignore[no-untyped-call]
            for tensor in (tensor for tensor in group if id(tensor) not in global_ids):
                tensor.data = tensor.data.new_empty(0).set_(
                    storage, tensor.storage_offset(), tensor.shape, tensor.stride()
                )
