"""Models whose buffers or frozen parameters change during training."""

from __future__ import annotations

import copy
import math
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from tests.differential import datasets
from tests.differential.case import COMPILED, EAGER, Case
from tests.differential.zoo.base import Mlp, around


class Centered(Mlp):
    """Subtracts a running mean, which is updated by chained in-place operations."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(8))

    def update(self, mean: Tensor) -> None:
        self.mean.mul_(0.9).add_(mean, alpha=0.1)

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.update(x.mean(dim=0))
        return super().forward(x - self.mean)


class AssignedBuffer(Centered):
    def update(self, mean: Tensor) -> None:
        self.mean = 0.9 * self.mean + 0.1 * mean


class AssignedBufferData(Centered):
    def update(self, mean: Tensor) -> None:
        self.mean.data = 0.9 * self.mean + 0.1 * mean


class UpdatedThroughNumpy(Centered):
    def update(self, mean: Tensor) -> None:
        self.mean.numpy()[:] += 0.1 * (mean - self.mean).numpy()


class ScaledByPower(Mlp):
    """Updates a buffer in place from activations that it does not detach."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("power", torch.ones(6))

    def update(self, power: Tensor) -> None:
        self.power.mul_(0.9)
        self.power.add_(0.1 * power)

    def hidden(self, x: Tensor) -> Tensor:
        hidden = super().hidden(x)
        power = self.power
        if self.training:
            power = hidden.pow(2).mean(dim=0)
            self.update(power)
        return hidden / (power + 0.1).sqrt()


class ScaledByView(ScaledByPower):
    """Its buffer is a view, and is updated through another view."""

    def __init__(self) -> None:
        super().__init__()
        self.power = torch.ones(6).unsqueeze(0)

    def update(self, power: Tensor) -> None:
        self.power[0] = 0.9 * self.power[0] + 0.1 * power


class EmaTeacher(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.student = Mlp()
        self.teacher = copy.deepcopy(self.student).requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        if not self.training:
            return self.teacher(x)
        for teacher, student in zip(self.teacher.parameters(), self.student.parameters(), strict=True):
            teacher.data.mul_(0.8).add_(student.data, alpha=0.2)
        return self.student(x) + 0.1 * self.teacher(x)


class Counting(Mlp):
    """Counts its training steps in a buffer, which sets the temperature."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.steps += 1
        return self.predict(x)

    def predict(self, x: Tensor) -> Tensor:
        return super().forward(x) * (1 + 0.1 * self.steps)


class WarmUp(Counting):
    def predict(self, x: Tensor) -> Tensor:
        return self.last(self.hidden(x).detach() if self.steps < 7 else self.hidden(x))


class LateStatistics(Counting):
    """Has a buffer that does not change during the first steps."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(8))

    def predict(self, x: Tensor) -> Tensor:
        if self.training and self.steps > 7:
            self.mean.lerp_(x.mean(dim=0), 0.3)
        return self.last(self.hidden(x - self.mean))


class LateStatisticsWithoutBranch(LateStatistics):
    def predict(self, x: Tensor) -> Tensor:
        if self.training:
            self.mean.add_((self.steps > 7) * 0.3 * (x.mean(dim=0) - self.mean))
        return self.last(self.hidden(x - self.mean))


class InitializedFromData(Mlp):
    """Initializes a parameter from the first batch, as ActNorm does."""

    def __init__(self) -> None:
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(8))
        self.register_buffer("initialized", torch.tensor(False))

    def forward(self, x: Tensor) -> Tensor:
        if self.training and not self.initialized:
            self.shift.data.copy_(-x.mean(dim=0))
            self.initialized.fill_(True)
        return super().forward(x + self.shift)


class FeatureQueue(Mlp):
    """Keeps a queue of recent features with a pointer, as MoCo does."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("queue", torch.randn(5, 6))
        self.register_buffer("pointer", torch.zeros(1, dtype=torch.long))

    def hidden(self, x: Tensor) -> Tensor:
        hidden = super().hidden(x)
        centered = hidden - self.queue.mean(dim=0)
        if self.training:
            self.queue[int(self.pointer)] = hidden.detach().mean(dim=0)
            self.pointer[0] = (int(self.pointer) + 1) % 5
        return centered


class RunningRange(Mlp):
    """Tracks the range of its inputs from infinite initial values, as quantization observers do."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("largest", torch.tensor(-math.inf))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.largest.copy_(torch.maximum(self.largest, x.max()))
        return super().forward(x / self.largest.clamp(min=1))


class RandomFeatures(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("projection", torch.randn(8, 8) / 3)

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x @ self.projection)


class OneSampleGuard(Mlp):
    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(6)

    def hidden(self, x: Tensor) -> Tensor:
        return self.norm(self.first(x)).tanh() if len(x) > 1 else super().hidden(x)


class FrozenBatchNorm(OneSampleGuard):
    def train(self, mode: bool = True) -> FrozenBatchNorm:
        super().train(mode)
        self.norm.eval()
        return self


def batch_norm(**options: Any) -> Any:
    # A larger epsilon keeps a batch of two similar samples from amplifying rounding errors.
    return around(partial(nn.BatchNorm1d, 6, eps=0.01, **options))


CASES = {
    "batch_norm": Case(batch_norm(), COMPILED),
    "batch_norm_local": Case(batch_norm(), COMPILED, buffers="local"),
    "batch_norm_cumulative": Case(batch_norm(momentum=None), EAGER),
    "batch_norm_without_statistics": Case(
        batch_norm(track_running_stats=False), COMPILED, datasets.sorted_test_set
    ),
    "batch_norm_frozen": Case(FrozenBatchNorm, EAGER),
    "one_sample_guard": Case(OneSampleGuard, EAGER, train={"batch": 5}),
    "buffer_chained_in_place": Case(Centered, COMPILED),
    "buffer_from_activations": Case(ScaledByPower, COMPILED),
    "buffer_view_from_activations": Case(ScaledByView, EAGER),
    "buffer_assigned": Case(AssignedBuffer, EAGER),
    "buffer_data_assigned": Case(AssignedBufferData, EAGER),
    "buffer_updated_through_numpy": Case(UpdatedThroughNumpy, EAGER),
    "ema_teacher": Case(EmaTeacher, COMPILED),
    "temperature_from_step_buffer": Case(Counting, COMPILED),
    "warm_up_from_step_buffer": Case(WarmUp, EAGER, train={"momentum": 0.9, "weight_decay": 0.1}),
    "late_statistics": Case(LateStatistics, EAGER),
    "late_statistics_without_branch": Case(LateStatisticsWithoutBranch, COMPILED),
    "initialized_from_data": Case(InitializedFromData, EAGER),
    "feature_queue": Case(FeatureQueue, EAGER),
    "running_range": Case(RunningRange, EAGER),
    "random_features": Case(RandomFeatures, COMPILED, constants=("projection",)),
}
