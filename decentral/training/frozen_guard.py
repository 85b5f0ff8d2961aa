"""Keep an algorithm's PyTorch functions from changing the frozen parameters, which all nodes share."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

import torch

from decentral.errors import RunFailed
from decentral.training.flat_model import FlatModel

MAX_COPIED_BYTES = 4 << 20
"""The smallest frozen parameters are copied, up to this size in all."""
_SAMPLED_VALUES = 256


class FrozenGuard:
    """Restores the small frozen parameters of ``model`` after a function, and refuses changes of the others.

    Attributes:
        copies: the original values of the small parameters, by name.
    """

    def __init__(self, model: FlatModel) -> None:
        own = dict(model.shapes)
        frozen = [(name, each) for name, each in model.module.named_parameters() if name not in own]
        self._frozen = dict(sorted(frozen, key=lambda item: item[1].nbytes))
        self.copies: dict[str, torch.Tensor] = {}
        self._checksums: dict[str, tuple[int, int]] = {}
        total_bytes = 0
        for name, parameter in self._frozen.items():
            total_bytes += parameter.nbytes
            if total_bytes <= MAX_COPIED_BYTES:
                self.copies[name] = parameter.detach().clone()
            else:
                self._checksums[name] = _checksum(_sample(parameter)), _checksum(parameter)

    @contextmanager
    def undo_changes(self) -> Iterator[None]:
        """Restore the small parameters after the block. Raise ``RunFailed`` if it changes a large one."""
        memory = {name: each.data for name, each in self._frozen.items()}
        versions = {name: self._frozen[name]._version for name in self._checksums}
        try:
            yield
        finally:
            for name, parameter in self._frozen.items():
                parameter.data = memory[name]
            for name, original in self.copies.items():
                if not memory[name].equal(original):
                    memory[name].copy_(original)
        for name, (sampled, complete) in self._checksums.items():
            parameter = self._frozen[name]
            # A change through ``parameter.data`` leaves no trace, so only the sampled values can reveal it.
            is_touched = parameter._version != versions[name] or parameter.requires_grad
            is_touched |= parameter.grad is not None
            if _checksum(_sample(parameter)) != sampled or (is_touched and _checksum(parameter) != complete):
                raise RunFailed(
                    f"your function changes the frozen parameter model.{name}, which all nodes share and "
                    "which is too large to restore; work on copy.deepcopy(model) instead"
                )


_guards: WeakKeyDictionary[torch.nn.Module, FrozenGuard] = WeakKeyDictionary()


def get_frozen_guard(model: FlatModel) -> FrozenGuard:
    """Return the guard of ``model``. The first call must precede the user's functions."""
    if model.module not in _guards:
        _guards[model.module] = FrozenGuard(model)
    return _guards[model.module]


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    step = tensor.numel() // _SAMPLED_VALUES | 1  # An odd step visits different columns.
    return tensor.detach().reshape(-1)[::step]


def _checksum(tensor: torch.Tensor) -> int:
    return zlib.crc32(tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
