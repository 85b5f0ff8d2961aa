"""Find the GPUs that this build of torch can use, and explain why it cannot use the others."""

from __future__ import annotations

import os
import re
import warnings
from glob import glob

_MIN_DRIVERS = {"12": 525, "13": 580}
"""The oldest NVIDIA driver for each major version of CUDA."""
_ADVICE = 'see "Older CUDA drivers" in docs/guides/gpu.md'
_driver_warnings: list[str] = []
"""torch warns about an unusable driver only once per process."""


def list_gpus() -> list[str]:
    """Return the GPUs, or GPU slices (MIG), on which this process can train. This starts CUDA."""
    return [gpu for gpu in _list_visible() if _explain_missing_kernels(gpu) is None]


def explain_unusable_gpus() -> str | None:
    """Return the cause and the way out if this machine has a GPU that torch cannot use."""
    import torch

    if gpus := _list_visible():
        return next(filter(None, map(_explain_missing_kernels, gpus)), None)
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        return None
    if torch.version.cuda is None:
        has_gpu = bool(glob("/dev/nvidia[0-9]*"))
        return f"torch {torch.__version__} is not a CUDA build; install one" if has_gpu else None
    cause = _find_driver_error().removeprefix("CUDA initialization: ").partition(". ")[0].rstrip(".")
    if not cause or re.search("no NVIDIA driver|No CUDA GPUs", cause):
        return None
    driver = _MIN_DRIVERS.get(torch.version.cuda.partition(".")[0])
    needs = f"driver {driver} or newer" if driver else f"a driver for CUDA {torch.version.cuda}"
    return f'torch {torch.__version__} needs {needs}, and reports "{cause}"; {_ADVICE}'


def _list_visible() -> list[str]:
    import torch

    with warnings.catch_warnings(record=True, action="always") as caught:
        is_available = torch.cuda.is_available()
    if not is_available:
        _driver_warnings.extend(str(warning.message) for warning in caught)
        return []
    # Before CUDA has started, torch asks NVIDIA's management library, which does not count GPU slices.
    torch.cuda.init()  # type: ignore[no-untyped-call]
    return [f"cuda:{index}" for index in range(torch.cuda.device_count())]


def _find_driver_error() -> str:
    import torch

    if _driver_warnings:
        return _driver_warnings[0]
    try:  # The user's code may have received the warning.
        torch.cuda.init()  # type: ignore[no-untyped-call]
    except (RuntimeError, AssertionError) as error:
        return str(error)
    return ""


def _explain_missing_kernels(gpu: str) -> str | None:
    import torch

    if torch.version.cuda is None:  # for example, a build for AMD's GPUs
        return None
    oldest = min(map(int, re.findall(r"_(\d+)", " ".join(torch.cuda.get_arch_list()))), default=0)
    major, minor = torch.cuda.get_device_capability(gpu)
    if 10 * major + minor >= oldest:
        return None
    return (
        f"torch {torch.__version__} needs compute capability {oldest / 10} or higher, but "
        f"{torch.cuda.get_device_name(gpu)} has {major}.{minor}; {_ADVICE}"
    )
