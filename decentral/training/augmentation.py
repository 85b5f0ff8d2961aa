"""Augment a batch with separate random numbers for each sample."""

from __future__ import annotations

from dataclasses import dataclass

import torch

from decentral.training.batches import Prepare


@dataclass(frozen=True)
class PerSample:
    """Augments a batch by calling ``transform`` once for each sample.

    Args:
        transform: a function that transforms one sample.
        keeps_batch_axis: whether ``transform`` gets the sample as a batch of size 1.
    """

    transform: Prepare
    keeps_batch_axis: bool = False

    def __call__(self, batch: torch.Tensor) -> torch.Tensor:
        if self.keeps_batch_axis:
            return torch.cat([self.transform(sample) for sample in torch.split(batch, 1)])
        return torch.stack([self.transform(sample) for sample in batch.unbind()])


def is_torchvision_transform(transform: object) -> bool:
    """Return whether ``transform`` comes from torchvision, whose transforms draw only once per call."""
    if isinstance(transform, torch.nn.Sequential):
        return any(map(is_torchvision_transform, transform))
    return type(transform).__module__.startswith("torchvision.transforms")
