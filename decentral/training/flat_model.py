"""Convert between a torch module and flat models. A flat model holds all of a node's values in one vector.

The tensors that nodes exchange come first in the vector, followed by the tensors that stay on the node. Each
tensor's values are in torch's order, with one exception: tensors with four axes (convolution weights) are
stored as (output channel, height, width, input channel). The module itself always sees torch's usual axes.

Saved models always have this layout. In a job whose algorithm runs PyTorch functions, the nodes' vectors and
checkpoints have torch's order of values without the exception. ``state_dict_order`` converts to that order.
"""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, lru_cache, partial
from math import prod
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

import numpy as np

from decentral import FloatArray, IntArray, aligned_zeros
from decentral.errors import ConfigError, RunFailed
from decentral.training.devices.device_samples import DeviceSamples
from decentral.training.devices.gpu import select_gpu_kernels
from decentral.training.gradients import Ranges, find_untrained_ranges
from decentral.training.interfaces import Shapes, size_of
from decentral.training.randomness.rng_state import RngScope

if TYPE_CHECKING:
    import torch

    from decentral.training.inspection.python_state import Snapshot, Variable
    from decentral.training.randomness.user_generators import Generator

ModuleBuilder: TypeAlias = "Callable[[], torch.nn.Module]"

USE_A_BUFFER = (
    "keep this state in a buffer of the model with a fixed shape (register_buffer), so that every node has "
    "its own copy"
)
_CONVOLUTION_AXES = 4
_MAX_EXACT_INTEGER = 1 << 24
"""float32 stores all integers up to this one exactly."""


class UserCode(NamedTuple):
    """The user's code that runs with a torch module, and the Python variables that this code may change.

    Nodes in one process share these variables, so a change by one node could affect the next. Each variable
    is identified by a dotted name, such as ``model.encoder.steps``.

    Attributes:
        roots: the loss and the other objects that a training step calls, by name.
        logs: the variables that the code writes, but whose earlier values it never reads.
        caches: the variables that are reset before each node uses the module. These are caches, and variables
            that are set when a module is built.
        generators: the variables that hold random number generators which the code draws from.
        statistics: the names of the buffers that training changes, whether or not they are stored per node.
    """

    roots: Mapping[str, Any]
    logs: Collection[str] = ()
    caches: Collection[str] = ()
    generators: Collection[str] = ()
    statistics: Collection[str] = ()


class _Slot(NamedTuple):
    """One tensor of a torch module, and the place where its values are stored in the parameter vector.

    Attributes:
        name: the tensor's name in the module.
        registry: the layer's dictionary that holds the tensor, either ``_parameters`` or ``_buffers``.
        tensor: the tensor object that the layer had at the start. The user's code may replace it later.
        memory: ``tensor.data`` as it was at the start.
        flat: a view of the tensor's values in the parameter vector.
    """

    name: str
    registry: Any
    tensor: torch.Tensor
    memory: torch.Tensor
    flat: torch.Tensor

    @property
    def key(self) -> str:
        return self.name.rpartition(".")[2]

    def move_to(self, flat: torch.Tensor) -> _Slot:
        """Return this tensor's slot in another parameter vector, of which ``flat`` is a view."""
        memory = flat if _shares_memory(self.memory, self.flat) else self.memory
        return _Slot(self.name, self.registry, self.tensor, memory, flat)


class FlatModel:
    """A torch module that the nodes of one process take turns using.

    Each node stores its model as one parameter vector, and loads that vector into the module to train or
    evaluate it.

    Args:
        module_factory: builds the module. Tensors that are not in ``shapes`` keep their initial values, which
            are the same in every process.
        shapes: the names and shapes of the tensors in a node's model.
        device: the device on which the module computes.
        user_code: the user's code that runs with the module, such as the loss. If given, the Python variables
            of this code and of the module are watched, so that one node's changes cannot affect another node.
        torch_order: whether the parameter vectors have torch's order of values, also for convolutions.

    Attributes:
        factory: the ``module_factory``.
        module: the torch module.
        samples: reads training batches onto the module's device.
        parameters: the module's trained parameters.
        trained: the names of these parameters. ``requires_grad`` cannot replace them, because a buffer has it
            after an update from activations.
        needs_conversion: whether any trained parameter has a type other than float32.
        snapshot: the watched variables as they were before any training, or None without ``user_code``.
        generators: the user's random number generators.

    Raises:
        ConfigError: ``shapes`` does not match the module, or lacks a trained parameter.
    """

    def __init__(
        self,
        module_factory: ModuleBuilder,
        shapes: Shapes,
        device: str = "cpu",
        user_code: UserCode | None = None,
        *,
        torch_order: bool = False,
    ) -> None:
        import torch

        self._torch_order = torch_order
        self.factory, self.shapes, self.device = module_factory, shapes, device
        self.samples = DeviceSamples(device)
        if device == "cpu" or user_code is None:
            self.module = build_module(module_factory).to(device)
        else:
            from decentral.training.devices.gpu_module import build_on_gpu

            self.module = build_on_gpu(lambda: build_module(module_factory), device)
        self.module.train()  # pretrained models come in evaluation mode
        if torch_order and user_code is None:
            _make_weights_contiguous(self.module)
        tensors, layers = get_checked_tensors(self.module, shapes), dict(self.module.named_modules())
        self._x = torch.from_numpy(aligned_zeros(size_of(shapes))).to(device)
        aliased: set[int] = set()
        if user_code is not None or device != "cpu":  # cuDNN keeps the weights of an LSTM in one buffer.
            from decentral.training.inspection import python_state

            groups = python_state.memory_groups(self.module)
            aliased = {id(each) for group in groups if len(group) > 1 for each in group}
        self._slots: list[_Slot] = []
        for (name, _), flat in zip(shapes, self._view_tensors(), strict=True):
            tensor, layer = tensors[name], layers[name.rpartition(".")[0]]
            # A parameter shares the flat vector's memory if the module cannot tell the difference.
            same_layout = tensor.dtype == flat.dtype and tensor.stride() == flat.stride()
            if tensor.requires_grad and same_layout and id(tensor) not in aliased:
                tensor.data = flat
            registry = layer._parameters if name.rpartition(".")[2] in layer._parameters else layer._buffers
            self._slots.append(_Slot(name, registry, tensor, tensor.data, flat))
        self.parameters = [slot.tensor for slot in self._slots if slot.tensor.requires_grad]
        self.trained = {slot.name for slot in self._slots if slot.tensor.requires_grad}
        self.needs_conversion = any(each.dtype != torch.float32 for each in self.parameters)
        self.snapshot: Snapshot | None = None
        self.generators: list[Generator] = []
        self._ignored_paths: set[str] = set()
        self._caches: set[str] = set()
        self._logs: set[str] = set()
        self._was_edited = False
        if user_code is not None:
            per_node = [tensors[name] for name in (*dict(shapes), *user_code.statistics)]
            self.snapshot = python_state.Snapshot({"model": self.module, **user_code.roots}, per_node)
            self.generators = [self.snapshot.generators[path] for path in user_code.generators]
            self._ignored_paths = {*user_code.logs, *user_code.generators}
            self._caches, self._logs = set(user_code.caches), set(user_code.logs)
        self._own_view_count = _count_views(self._x)
        self._has_trained = False
        self._shared_buffers = dict(self.module.named_buffers())

    def _view_tensors(self) -> Iterator[torch.Tensor]:
        return tensor_views(self._x, self.shapes, torch_order=self._torch_order)

    @property
    def x(self) -> FloatArray:
        """The module's current values as one parameter vector. The next ``load`` overwrites this vector.

        Raises:
            RunFailed: a tensor has changed its shape, or holds an integer that float32 cannot store exactly.
        """
        self._collect_tensors()
        values = self._x.cpu()
        self._check_integers(values)
        x: FloatArray = values.numpy()
        return x

    def store(self, x: FloatArray) -> None:
        """Write the module's current values into the parameter vector ``x``. Raises like ``self.x``."""
        import torch

        self._collect_tensors()
        values = torch.from_numpy(x)
        if not _shares_memory(values, self._x):
            values.copy_(self._x)
        self._check_integers(values)

    @contextmanager
    def updating(self, x: FloatArray) -> Iterator[None]:
        """Load ``x`` for a ``with`` block, and store the module's values in ``x`` at the end of the block.

        On a CPU, the parameters with the vector's layout use the memory of ``x`` and are not copied. ``x``
        must therefore be aligned like the result of ``aligned_zeros``.
        """
        import torch

        own_vector = self._x
        own_slots = self._slots
        # The user's code may keep a view of a weight from its first steps on. That view would not move.
        may_move = self._has_trained and not self._may_have_new_views()
        if self.device == "cpu" and may_move:
            self._x = torch.from_numpy(x)
            self._slots = [*map(_Slot.move_to, own_slots, self._view_tensors())]
        try:
            self.load(x)
            yield
            self.store(x)
            self._has_trained = True
        finally:
            self._x = own_vector
            self._slots = own_slots
            self._rebind()

    def _may_have_new_views(self) -> bool:
        """Return whether other code may have kept a view of the module's parameter vector."""
        count = _count_views(self._x)
        return count is None or self._own_view_count is None or count > self._own_view_count

    def _collect_tensors(self) -> None:
        """Copy the tensors that have their own memory into the vector on the module's device."""
        for slot in self._slots:
            current = slot.registry[slot.key]
            if current is None or current.shape != slot.flat.shape:
                description = "None" if current is None else f"shape {tuple(current.shape)}"
                raise RunFailed(
                    f"training changes model.{slot.name} from shape {tuple(slot.flat.shape)} to "
                    f"{description}; give it a fixed shape"
                )
            if not _shares_memory(current, slot.flat):
                slot.flat.copy_(current.detach())

    def _check_integers(self, values: torch.Tensor) -> None:
        """Raise ``RunFailed`` if ``values``, the module's vector on the CPU, has rounded an integer."""
        stop = 0
        for slot in self._slots:
            start = stop
            stop += slot.flat.numel()
            current = slot.registry[slot.key]
            if current.is_floating_point() or (values[start:stop].abs() < _MAX_EXACT_INTEGER).all():
                continue  # The exact comparison would wait for the GPU.
            if not slot.flat.to(current.dtype).equal(current):
                raise RunFailed(
                    f"model.{slot.name} holds an integer above 2^24, which a node's float32 model cannot "
                    f"store exactly; keep smaller numbers in it"
                )

    @property
    def statistics(self) -> Ranges:
        """The parts of the parameter vector that are not trained, such as running statistics."""
        return find_untrained_ranges(self.shapes, [slot.name in self.trained for slot in self._slots])

    def collect_gradient(self) -> FloatArray:
        """Return the gradients of the last backward pass as a new vector with the layout of ``x``.

        Tensors without a gradient get zeros.
        """
        gradients = {slot.name: slot.tensor.grad for slot in self._slots if slot.name in self.trained}
        dense = {name: value.to_dense() for name, value in gradients.items() if value is not None}
        return flatten(dense, self.shapes, torch_order=self._torch_order)

    @cached_property
    def trial_weights(self) -> FloatArray:
        """The initial model of seed 0, with which the compiler traces and tests. Do not change it."""
        return draw_initial_model(self.factory, self.shapes, 0)

    def load(self, x: FloatArray) -> None:
        """Copy a node's parameter vector ``x`` into the torch module.

        Nodes take turns using the module, so this also resets the tensors and caches that the previous node
        has changed in it.
        """
        import torch

        self._rebind()
        if self.snapshot is not None:  # The user may change a variable between calls.
            self._was_edited |= self.snapshot.reset(self._caches, self._ignored_paths)
        values = torch.from_numpy(x)
        if not _shares_memory(values, self._x):
            self._x.copy_(values)
        for slot in self._slots:
            if slot.name.endswith("running_var"):
                slot.flat.clamp_(min=0)  # Models that a525c882 has stored can have negative variances.
            if not _shares_memory(slot.memory, slot.flat):
                slot.memory.copy_(slot.flat if slot.memory.is_floating_point() else slot.flat.round())

    def check_state(self) -> None:
        """Raise ``RunFailed`` if running the torch module has changed a Python variable that nodes share.

        An example is a step counter in an attribute of the module. All nodes of a process use the same
        module, so the change would affect the next node. The check covers the time since the last ``load``.
        """
        if self.snapshot is not None and (
            changed := self.snapshot.changed(self._ignored_paths | self._caches)
        ):
            raise RunFailed(describe_change(changed[0]))

    def check_buffers(self) -> None:
        """Raise ``RunFailed`` if a loss has assigned a buffer that the nodes' vectors lack."""
        if not self._torch_order:
            return
        stored = dict(self.shapes)
        for name, buffer in self.module.named_buffers():
            if name not in stored and buffer is not self._shared_buffers.get(name):
                raise RunFailed(
                    f"the loss assigns the buffer model.{name}, which is not a part of the nodes' models; "
                    "register it in the module's constructor, as a float32 tensor with its final shape"
                )

    def has_changed_variables(self) -> bool:
        """Return whether a Python variable that the module reads has changed since the module was built.

        An example is a global variable that the user's algorithm sets. The module may then give different
        outputs for the same parameters and inputs.
        """
        if self.snapshot is None:
            return False
        return self._was_edited or bool(self.snapshot.changed(self._logs | self._caches))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Return the module's outputs for a prepared batch."""
        with self.device_scope():
            outputs: torch.Tensor = self.module(inputs)
        return outputs

    def device_scope(self) -> AbstractContextManager[object]:
        """Return a context in which a user's module on a GPU may also use tensors that are on the CPU."""
        if self.device == "cpu" or self.snapshot is None:
            return nullcontext()
        from decentral.training.devices.mixed_devices import CopyOperands

        return CopyOperands(self._x.device)

    def rng_scope(self, seed: int = 0) -> RngScope:
        """Return a context that seeds the global random number generators, and restores them on exit.

        Generators that the user's code created are also restored on exit.
        """
        return RngScope(seed, self.generators)

    def _rebind(self) -> None:
        """Give every layer its original tensors and memory back.

        This undoes assignments such as ``self.buffer = ...`` and ``self.weight.data = ...``. The assigned
        tensors may be in use elsewhere, so ``load`` must not write into them.
        """
        import torch

        for slot in self._slots:
            if slot.registry[slot.key] is not slot.tensor and not isinstance(slot.tensor, torch.nn.Parameter):
                slot.registry[slot.key] = slot.tensor
            if slot.tensor.grad_fn is not None:  # updated in place from activations
                slot.tensor.detach_()
            if not _shares_memory(slot.tensor, slot.memory):
                slot.tensor.data = slot.memory


def describe_change(variable: Variable) -> str:
    """Return the error message for a model that changes the Python ``variable`` while it runs.

    Such a change is an error because the nodes of a process share the variable.
    """
    import torch

    if isinstance(variable.value, torch.nn.Parameter):
        return (
            f"the parameter {variable.path} is replaced, frozen, unfrozen or modified while the model runs, "
            f"but nodes need a fixed set of trained parameters; to pause a layer, detach its output"
        )
    problem = f"{variable.path} changes while the model runs, and later steps read it"
    return f"{problem}; {USE_A_BUFFER}, or remove it if it only serves logging"


def _make_weights_contiguous(module: torch.nn.Module) -> None:
    """Give the convolutions of a built-in model contiguous weights, which ``parameters_to_vector`` needs.

    Each convolution still computes with channels-last weights, so its speed and its rounding stay the same.
    """
    import torch

    for layer in module.modules():
        if isinstance(layer, torch.nn.Conv2d) and layer.weight.stride(1) == 1:
            layer.weight.data = layer.weight.data.clone(memory_format=torch.contiguous_format)
            layer._conv_forward = partial(_convolve_channels_last, layer)  # type: ignore[method-assign]


def _convolve_channels_last(
    layer: torch.nn.Conv2d, inputs: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None
) -> torch.Tensor:
    outputs, channels, height, width = weight.shape
    weight = weight.flatten().view(weight.shape)  # This makes the gradient contiguous too.
    values = weight.permute(0, 2, 3, 1).flatten()
    weight = values.view(outputs, height, width, channels).permute(0, 3, 1, 2)
    result: torch.Tensor = type(layer)._conv_forward(layer, inputs, weight, bias)
    return result


def _count_views(tensor: torch.Tensor) -> int | None:
    """Return the number of references to the memory of ``tensor``, or None if torch cannot count them."""
    import torch

    if not hasattr(torch._C, "_storage_Use_Count"):  # The CPU build of torch 2.3 lacks this function.
        return None
    storage = tensor.untyped_storage()
    return torch._C._storage_Use_Count(storage._cdata)


def _shares_memory(first: torch.Tensor, second: torch.Tensor) -> bool:
    return first.data_ptr() == second.data_ptr() and first.stride() == second.stride()


def build_module(module_factory: ModuleBuilder, seed: int = 0) -> torch.nn.Module:
    """Build a new module with the random ``seed``. Its initial values do not depend on the platform."""
    from decentral.training.randomness.initialization import reference_rounding

    with RngScope(seed), reference_rounding():
        module = module_factory().cpu()
    select_gpu_kernels()  # The user's function may have changed torch's global flags.
    return module


def draw_initial_model(module_factory: ModuleBuilder, shapes: Shapes, seed: int) -> FloatArray:
    """Build a new module with the random ``seed``, and return its initial values as one flat vector."""
    return flatten(get_checked_tensors(build_module(module_factory, seed), shapes), shapes)


def flatten(
    tensors: Mapping[str, torch.Tensor | None], shapes: Shapes, *, torch_order: bool = False
) -> FloatArray:
    """Concatenate the named ``tensors`` into one vector, in the order of ``shapes``.

    A tensor that is listed in ``shapes`` but missing from ``tensors`` is filled with zeros.
    """
    import torch

    x = aligned_zeros(size_of(shapes))
    views = tensor_views(torch.from_numpy(x), shapes, torch_order=torch_order)
    for (name, _), value in zip(shapes, views, strict=True):
        if (tensor := tensors.get(name)) is not None:
            value.copy_(tensor.detach())
    return x


def tensor_views(flat: torch.Tensor, shapes: Shapes, *, torch_order: bool = False) -> Iterator[torch.Tensor]:
    """Yield a view of each tensor in ``flat``, in the order and with the shapes of ``shapes``.

    ``flat`` has shape (..., d), and each view keeps the leading axes.
    """
    start, leading_shape = 0, flat.shape[:-1]
    for _, shape in shapes:
        piece = flat[..., start : start + prod(shape)]
        start += prod(shape)
        if len(shape) == _CONVOLUTION_AXES and not torch_order:
            outputs, inputs, height, width = shape
            yield piece.view(*leading_shape, outputs, height, width, inputs).movedim(-1, -3)
        else:
            yield piece.view((*leading_shape, *shape))


@lru_cache(maxsize=2)
def state_dict_order(shapes: Shapes) -> IntArray:
    """Return the indices ``order`` that rearrange a node's parameter vector ``x`` into torch's order.

    The vector stores convolution weights with their axes in a different order than torch does. In
    ``x[order]``, each tensor appears as in ``tensor.flatten()``. The result is read-only. This function does
    not import torch.
    """
    order, start = np.arange(size_of(shapes)), 0
    for _, shape in shapes:
        piece = order[start : start + prod(shape)]
        start += prod(shape)
        if len(shape) == _CONVOLUTION_AXES:
            outputs, inputs, height, width = shape
            piece[:] = piece.reshape(outputs, height, width, inputs).transpose(0, 3, 1, 2).flatten()
    order.flags.writeable = False
    return order


def to_stored_order(x: FloatArray, shapes: Shapes) -> FloatArray:
    """Return a copy of the vector ``x``, which has torch's order, in the order of saved models."""
    stored = aligned_zeros(len(x))
    stored[state_dict_order(shapes)] = x
    return stored


def named_tensors(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return the buffers and then the parameters of ``module`` by name."""
    return {**dict(module.named_buffers()), **dict(module.named_parameters())}


def get_checked_tensors(module: torch.nn.Module, shapes: Shapes) -> dict[str, torch.Tensor]:
    """Return the tensors of ``module`` by name, after checking them against ``shapes``.

    Raises:
        ConfigError: the tensors do not match ``shapes``, or a trained parameter has an unsupported type.
    """
    import torch

    trained = {name: value for name, value in module.named_parameters() if value.requires_grad}
    tensors = named_tensors(module)
    actual_shapes = tuple((name, tuple(tensors[name].shape)) for name, _ in shapes if name in tensors)
    if actual_shapes != shapes or not trained or not trained.keys() <= dict(shapes).keys():
        parameters = tuple((name, tuple(value.shape)) for name, value in trained.items())
        raise ConfigError(
            f"{type(module).__name__} has parameters {parameters}, but the task's shapes() returns {shapes}; "
            "change the module or shapes() so that they match"
        )
    for name, value in trained.items():
        if value.is_complex():
            advice = "store it as real numbers, and use torch.view_as_complex in forward"
            raise ConfigError(f"{type(module).__name__}.{name} is complex, but nodes hold float32; {advice}")
        if value.dtype not in (torch.float32, torch.float16, torch.bfloat16):
            advice = "convert it to float32, for example with .float()"
            raise ConfigError(
                f"{type(module).__name__}.{name} has the unsupported type {value.dtype}; {advice}"
            )
    return tensors


@contextmanager
def module_mode(module: torch.nn.Module, *, training: bool) -> Iterator[None]:
    """Put ``module`` in training or evaluation mode for the duration of a ``with`` block."""
    modes = [(submodule, submodule.training) for submodule in module.modules()]
    module.train(training)
    try:
        yield
    finally:
        module.train(modes[0][1])
        for submodule, mode in modes:  # Some submodules may have been in a different mode.
            submodule.training = mode
