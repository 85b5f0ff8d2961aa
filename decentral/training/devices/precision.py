"""Apply ``train.precision``: TF32 or bfloat16 instead of float32 in the training steps."""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

from decentral.training.interfaces import Precision


def autocast_scope(precision: Precision, device: str) -> AbstractContextManager[object]:
    """Return the context for one forward pass and its loss. The backward pass belongs outside."""
    import torch

    if precision != "bfloat16":
        return nullcontext()
    return torch.autocast(device.partition(":")[0], torch.bfloat16)


@contextmanager
def tf32_scope(precision: Precision, device: str) -> Iterator[None]:
    """Allow TF32 on a GPU if ``precision`` asks for it. Other jobs of this process are not affected."""
    from torch.backends import cuda, cudnn

    if precision != "tf32" or device == "cpu":
        yield
        return
    before = cuda.matmul.allow_tf32, cudnn.allow_tf32
    cuda.matmul.allow_tf32 = cudnn.allow_tf32 = True
    try:
        yield
    finally:
        cuda.matmul.allow_tf32, cudnn.allow_tf32 = before
