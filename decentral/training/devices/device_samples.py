"""Bring training batches to a device, and keep the samples on a GPU while they fit."""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

import numpy as np

from decentral import AnyArray, IntArray
from decentral.training.batches import DataSplit
from decentral.training.devices.gpu import has_room

if TYPE_CHECKING:
    import torch


class DeviceSamples:
    """Reads the batches of all nodes that train on ``device`` in this process."""

    def __init__(self, device: str) -> None:
        self._device = device
        self._copies: WeakKeyDictionary[DataSplit, list[torch.Tensor]] = WeakKeyDictionary()
        """The inputs and labels on the GPU. The list is empty for a split that stays on the host."""

    def keep(self, samples: DataSplit) -> None:
        """Copy ``samples`` to the GPU once, if they fit. Call this after a step (see ``has_room``)."""
        import torch

        if self._device == "cpu" or samples.read is not None or samples in self._copies:
            return
        arrays = samples.inputs, samples.labels
        self._copies[samples] = []
        if all(map(_can_gather_on_gpu, arrays)) and has_room(
            self._device, sum(each.nbytes for each in arrays)
        ):
            self._copies[samples] = [torch.tensor(array, device=self._device) for array in arrays]

    def read(
        self, samples: DataSplit, positions: IntArray, sizes: list[int]
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield the inputs and targets at ``positions``, in batches of the given ``sizes``."""
        import torch

        if copies := self._copies.get(samples):
            inputs, targets = copies
            on_gpu = torch.from_numpy(positions.astype(np.int64)).to(self._device)
            for chosen in torch.split(on_gpu, sizes):
                yield inputs.index_select(0, chosen), targets.index_select(0, chosen)
            return
        for batch in np.split(positions, np.cumsum(sizes)[:-1]):
            inputs, targets = map(torch.from_numpy, samples.read_batch(batch))
            yield inputs.to(self._device), targets.to(self._device)


def _can_gather_on_gpu(array: AnyArray) -> bool:
    """Return whether torch can index ``array``, and gives a batch the same memory layout as numpy."""
    return array.flags.c_contiguous and array.dtype not in (np.uint16, np.uint32, np.uint64)
