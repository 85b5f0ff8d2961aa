"""Train a user's model on a built-in image dataset, as ``data.model = "my_model:make"`` asks."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any, ClassVar, cast

import numpy as np
import torch

from decentral.errors import ConfigError, format_problem
from decentral.tasks.custom.reseeding import Reseeding
from decentral.tasks.custom.task import task
from decentral.tasks.custom.user_errors import explain_user_errors
from decentral.training.batches import Prepare
from decentral.training.flat_model import ModuleBuilder
from decentral.training.inspection.steps import reproducibly
from decentral.training.inspection.tracing import Trace
from decentral.training.interfaces import Metric, PartlyExchanged, Shapes
from decentral.training.randomness.rng_state import RngScope
from decentral.training.torch_task import LoadedTorchTask


@dataclass(frozen=True, kw_only=True, repr=False)
class CustomModelTask(PartlyExchanged):
    """A built-in image dataset with a user's model. A task from ``decentral.task`` does the work.

    Args:
        dataset: the built-in task, whose own model is not used.
        model: the function that returns the module, as ``module:function``.
        keeps_buffers: see ``decentral.task``.

    Raises:
        ConfigError: the model does not fit the images or the number of classes.
    """

    dataset: Any
    model: str
    keeps_buffers: bool = False

    metric: ClassVar[Metric] = Metric("acc", higher_is_better=True)

    def __post_init__(self) -> None:
        self.check()
        super().__post_init__()

    def __repr__(self) -> str:
        return f"{self.dataset!r} with {self._task!r}"

    @property
    def _task(self) -> Any:
        task_class = _define_task(self.dataset, self.model, pkgutil.resolve_name(self.model))
        return task_class(exchange=self.exchange, keeps_buffers=self.keeps_buffers)

    @property
    def value_bytes(self) -> int:
        return cast(int, self._task.value_bytes)

    def check(self) -> None:
        """Raise ``DataError`` unless the files of the dataset exist."""
        self.dataset.check()

    def locate_reseeding(self) -> Reseeding | None:
        return cast(Reseeding | None, self._task.locate_reseeding())

    def parameters(self) -> Shapes:
        return cast(Shapes, self._task.parameters())

    def statistics(self) -> Shapes:
        return cast(Shapes, self._task.statistics())

    def personal(self) -> Shapes:
        return cast(Shapes, self._task.personal())

    def load(self) -> LoadedTorchTask:
        return cast(LoadedTorchTask, self._task.load())


@lru_cache(maxsize=16)
def _define_task(dataset: Any, name: str, model: ModuleBuilder) -> Callable[..., Any]:
    loaded: LoadedTorchTask = dataset.load()
    train, test = loaded.stored_splits
    normalize, augment = loaded.get_transforms()
    prepare = partial(_use_usual_layout, getattr(dataset, "normalize", normalize))
    classes = dataset.parameters()[-1][1][0]  # The last parameter of a built-in model has a row per class.
    _check_shapes(name, model, prepare(torch.from_numpy(train.inputs[np.arange(2) % len(train)])), classes)
    augment = augment and partial(_use_usual_layout, augment)
    return task(model=model, train=train, test=test, prepare=prepare, augment=augment)


def _use_usual_layout(transform: Prepare, batch: torch.Tensor) -> torch.Tensor:
    """Return ``transform(batch)`` in contiguous memory, because ``view`` fails on channels-last tensors."""
    images = transform(batch)
    return images.flatten(1).view(images.shape)


def _check_shapes(name: str, model: ModuleBuilder, images: torch.Tensor, classes: int) -> None:
    """Raise ``ConfigError`` unless the module turns ``images`` into one output per class."""
    key = f'data.model = "{name}"'
    with reproducibly(), RngScope():
        call = f"{name.partition(':')[2]}({classes})"
        advice = f"correct it, or name a function without arguments that returns a module such as {call}"
        with explain_user_errors(f"{key}: the function fails", advice):
            module = model()
        if not isinstance(module, torch.nn.Module):
            return  # ``task`` explains this.
        problem = f"{key}: the model fails on a batch of shape {tuple(images.shape)}"
        with explain_user_errors(problem, "adapt its layers to (samples, channels, height, width)"):
            module.cpu()
            with Trace():  # This also keeps torch.compile from compiling the model.
                outputs = module(images)
    if isinstance(outputs, torch.Tensor) and outputs.shape != (expected := (len(images), classes)):
        problem = f"the model returns shape {tuple(outputs.shape)} instead of {expected}"
        raise ConfigError(format_problem("data.model", name, problem, f"give it {classes} outputs"))
