"""Train a few steps on each GPU and compare them with the CPU, for ``decentral doctor``."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from decentral import FloatArray
from decentral.errors import DecentralError
from decentral.training.devices.usable_gpus import explain_unusable_gpus, list_gpus
from decentral.training.interfaces import Compilable, Sgd, Task, TorchClass
from decentral.training.task_operations import operations_of

GPUS_HEADER = "host", "GPU", "name", "training compared with the CPU"
_SETTINGS = (
    Sgd(lr=0.1, batch=8, momentum=0.9, gpu_slots=4),
    Sgd(lr=0.01, batch=8, optimizer=TorchClass("Adam", {"eps": 1e-3}), gpu_slots=1),
)
"""Settings for the batched and the eager engine. With a small ``eps``, Adam would amplify rounding errors."""
_UNUSABLE = "unusable"
"""Stands for the device in a result about GPUs that torch cannot use."""
_STEPS = 3
_TOLERANCE = 1e-3
"""The largest relative difference that counts as a rounding error."""


class GpuResult(NamedTuple):
    """The result for one GPU. ``problem`` is None if the GPU trains as the CPU does."""

    device: str
    name: str
    problem: str | None


def check_gpus() -> list[GpuResult]:
    """Train a small convolutional network on each GPU of this machine, and compare it with the CPU."""
    import torch

    gpus = list_gpus()
    cause = explain_unusable_gpus()
    unusable = [] if cause is None else [GpuResult(_UNUSABLE, "-", cause)]
    if not gpus:
        return unusable
    task = _create_task()
    expected = [*_train(task, "cpu")]
    results = [GpuResult(gpu, torch.cuda.get_device_name(gpu), _compare(task, gpu, expected)) for gpu in gpus]
    return results + unusable


def _create_task() -> Task:
    from torch import nn

    from decentral.tasks.custom.task import task

    def create_model() -> nn.Module:  # It has no ReLU, which a rounding error could switch on or off.
        return nn.Sequential(
            nn.Conv2d(3, 8, 3), nn.GroupNorm(2, 8), nn.Tanh(), nn.Flatten(), nn.Linear(288, 2)
        )

    images = np.random.default_rng(0).standard_normal((32, 3, 8, 8), dtype=np.float32)
    labels = np.arange(len(images)) % 2
    return task(model=create_model, train=(images, labels), test=(images, labels))()


def _train(task: Task, device: str) -> Iterator[FloatArray]:
    """Yield the change of the weights and then the test loss, for each of the training settings."""
    loaded = task.load()
    assert isinstance(loaded, Compilable)
    loaded.compiled = False  # Compiling would write to the cache.
    operations_of(loaded).move(device)
    initial = loaded.initial(0)
    for sgd in _SETTINGS:
        learner = loaded.learner(np.arange(loaded.rows("train")), sgd)
        learner.x[:] = initial
        learner.train(_STEPS, np.random.default_rng(0))
        yield learner.x - initial
        yield np.array([loaded.evaluate(learner.x, "test")["loss"]])


def _compare(task: Task, device: str, expected: Sequence[FloatArray]) -> str | None:
    """Return how training on ``device`` differs from the ``expected`` results, or None if it does not."""
    try:
        actual = [*_train(task, device)]
    except (RuntimeError, DecentralError) as error:
        cause = str(error).partition("\n")[0]
        return f"fails: {cause}"
    for on_gpu, on_cpu in zip(actual, expected, strict=True):
        difference = np.linalg.norm(on_gpu - on_cpu) / np.linalg.norm(on_cpu)
        if not difference <= _TOLERANCE:  # The difference may be NaN.
            return f"differs by {difference:.1%}"
    return None


def gpu_rows(results: Mapping[str, Sequence[GpuResult]]) -> list[list[str]]:
    """Return one table row per GPU, with the columns of ``GPUS_HEADER``. ``results`` is keyed by host."""
    return [
        [host, gpu.device, gpu.name, gpu.problem or "equal up to rounding"]
        for host, gpus in results.items()
        for gpu in gpus
    ]


def find_gpu_problems(results: Mapping[str, Sequence[GpuResult]], requested: set[str]) -> Iterator[str]:
    """Yield the problems that affect an experiment whose values of ``train.device`` are ``requested``."""
    for host, gpus in results.items():
        available = {"cpu", "auto"}
        advice = (
            "".join(f": {gpu.problem}" for gpu in gpus if gpu.device == _UNUSABLE) or " (docs/guides/gpu.md)"
        )
        for gpu in (gpu for gpu in gpus if gpu.device != _UNUSABLE):
            available |= {"cuda", gpu.device}
            if gpu.problem is not None and requested & {"auto", "cuda", gpu.device}:
                yield (
                    f"host {host}: training on {gpu.device} {gpu.problem}; use other GPUs "
                    "(docs/guides/gpu.md)"
                )
        for device in sorted(requested - available):
            yield f'host {host}: torch finds no GPU for train.device = "{device}"{advice}'
