"""Set up a GPU for reproducible training, and explain what to do when its memory runs out."""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

import gc
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from decentral.errors import RunFailed

_OUT_OF_MEMORY = re.compile(r"(CUDA|HIP)( driver)?( error:)? out of memory|CU\w+_ALLOC(ATION)?_FAILED")
"""How torch's allocator, the driver, cuBLAS and cuDNN report that a GPU is full."""
MAX_FILLED_FRACTION = 0.5
"""Optimizer state and samples stay on a GPU until the peak use reaches this fraction of the available memory.

The rest is a reserve for evaluations, other jobs and fragmentation.
"""
_current_gpu: str | None = None
"""The device that ``start_gpu`` has selected. Errors name it, because CUDA may not answer on a full GPU."""


def start_gpu(device: str) -> None:
    """Make ``device`` the current GPU of this process, and select torch's deterministic kernels."""
    import torch

    global _current_gpu  # noqa: PLW0603 - the current GPU is a property of the process
    _current_gpu = device
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")  # Reproducible matrix products need this.
    select_gpu_kernels()
    with explain_gpu_memory("at the start", "wait until other programs have released it"):
        torch.cuda.device(device).__enter__()  # type: ignore[no-untyped-call]
        torch.zeros(1, device=device)  # Creates the device's RNG, which must exist before it is seeded.


def select_gpu_kernels() -> None:
    """Select deterministic kernels with full precision, if this process uses a GPU.

    If the user's code has asked for strict determinism, it stays strict.
    """
    import torch

    if _current_gpu is None:
        return
    if not torch.are_deterministic_algorithms_enabled():
        torch.use_deterministic_algorithms(mode=True, warn_only=True)
    torch.backends.cudnn.benchmark = False  # The fastest kernel depends on the load of the GPU.
    # TF32 rounds to a 10-bit mantissa, so only train.precision may turn it on.
    backends: tuple[Any, ...] = (torch.backends, torch.backends.cudnn)
    for backend in backends:
        if getattr(backend, "fp32_precision", None) == "tf32":  # Older versions of torch lack this setting.
            backend.fp32_precision = "none"
    torch.set_float32_matmul_precision("highest")
    torch.backends.cudnn.allow_tf32 = False


@contextmanager
def allow_rnn_gradients(module: Any) -> Iterator[None]:
    """Turn cuDNN off if ``module`` is recurrent, because it refuses a backward pass in evaluation mode."""
    import torch

    was_enabled = torch.backends.cudnn.enabled
    if _current_gpu is not None and any(isinstance(layer, torch.nn.RNNBase) for layer in module.modules()):
        torch.backends.cudnn.enabled = False
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = was_enabled


def name_device(device: str) -> str:
    """Return the product name of a GPU, or ``CPU``."""
    if device == "cpu":
        return "CPU"
    import torch

    return torch.cuda.get_device_name(device)


def has_room(device: str, extra_bytes: int = 0) -> bool:
    """Return whether the GPU can keep what it holds now, and ``extra_bytes`` more.

    Ask after a training step, so that the memory of a step is known. The answer must not affect any result.
    """
    from torch import cuda

    if not _reports_memory():
        return True
    free_bytes, _ = cuda.mem_get_info(device)
    available_bytes = free_bytes + cuda.memory_reserved(device)
    return cuda.max_memory_allocated(device) + extra_bytes <= MAX_FILLED_FRACTION * available_bytes


def _reports_memory() -> bool:
    """Return whether torch has memory statistics for GPUs. An imitation of a GPU may lack them."""
    from torch import cuda

    try:
        cuda.memory_reserved()
    except AttributeError:
        return False
    return True


def release_gpu_memory() -> None:
    """Give the GPU memory that this process no longer uses back to the driver."""
    import torch

    gc.collect()
    torch.cuda.empty_cache()
    if torch.cuda.is_initialized() and _reports_memory():  # type: ignore[no-untyped-call]
        for index in range(torch.cuda.device_count()):
            torch.cuda.reset_peak_memory_stats(index)  # ``has_room`` must not count earlier jobs.


@contextmanager
def explain_gpu_memory(when: str, advice: str) -> Iterator[None]:
    """Raise ``RunFailed`` with the ``advice`` if the block runs out of GPU memory.

    There is no retry with smaller sizes, because the results would then depend on the free memory.
    """
    try:
        yield
    except RuntimeError as error:
        if not is_gpu_full(error):
            raise
        raise RunFailed(describe_full_gpu(error, when, advice)) from error


def is_gpu_full(error: BaseException) -> bool:
    """Return whether ``error`` is a report from torch that a GPU has run out of memory."""
    return isinstance(error, RuntimeError | MemoryError) and bool(_OUT_OF_MEMORY.search(str(error)))


def describe_full_gpu(error: BaseException, when: str, advice: str) -> str:
    """Return the message for a full GPU, which names the GPU. The launcher adds the name of the host."""
    return (
        f"{_name_current_gpu()} ran out of memory {when}; {advice}, or choose another "
        f"GPU with train.device. nvidia-smi shows whether other programs use this GPU. {error}"
    )


def _name_current_gpu() -> str:
    """Return a name such as ``GPU 3 (cuda:1)``. The numbers differ if some GPUs of the machine are hidden."""
    if _current_gpu is None:
        return "a GPU"
    index = int(_current_gpu.partition(":")[2] or 0)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
    number = dict(enumerate(visible)).get(index) or index
    return f"GPU {number} ({_current_gpu})"
