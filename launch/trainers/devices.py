"""Find the devices (CPU or GPUs) on which a host trains."""

from __future__ import annotations

import os
import platform
import traceback

from decentral.errors import ConfigError, PreflightError, format_problem
from decentral.launch.experiment.run import TrainingSpec
from decentral.system import CAN_FORK
from decentral.training.interfaces import (
    LoadedTask,
)
from decentral.training.task_operations import operations_of

_COUNT_FAILED = 255
"""Exit code of the child process if it could not count the GPUs."""


def find_devices(training: TrainingSpec, loaded: LoadedTask) -> list[str]:
    """Return the torch devices on which this host trains: ``["cpu"]``, or a list of GPUs.

    Raises:
        ConfigError: ``train.device`` is not ``"cpu"``, but the task can only be trained on the CPU.
        PreflightError: the host does not have the device that ``train.device`` names.
    """
    requested = training.train.device
    if requested == "cpu":
        return ["cpu"]
    if not operations_of(loaded).is_torch_model:
        expectation = f"the task {training.data.name} is trained on the CPU only"
        raise ConfigError(format_problem("train.device", requested, expectation, "remove it"))
    import torch

    gpus = [f"cuda:{index}" for index in range(_count_gpus())]
    if requested == "auto":
        return gpus or ["cpu"]
    if requested not in ("cuda", *gpus) or not gpus:
        count = f"{len(gpus) or 'no'} GPU{'s' * (len(gpus) > 1)}"
        expectation = f"host {platform.node()} has {count} that its torch {torch.__version__} can use"
        advice = 'install a CUDA build of torch there, or use "auto", which uses the CPU if there is no GPU'
        if "SLURM_JOB_ID" in os.environ:
            advice = f"request GPUs from Slurm with --gres=gpu:1, or {advice}"
        raise PreflightError(format_problem("train.device", requested, expectation, advice))
    return gpus if requested == "cuda" else [requested]


def _count_gpus() -> int:
    """Return the number of GPUs, or GPU slices (MIG), that CUDA makes available to this process.

    Counting initializes CUDA, and a process that has initialized CUDA cannot fork children that use a GPU. So
    a child process does the counting. NVIDIA's management library (NVML) would not initialize CUDA, but it
    does not count GPU slices. On systems where decentral never forks, this process does the counting.
    """
    import torch

    if not CAN_FORK:
        return torch.cuda.device_count() if torch.cuda.is_available() else 0
    child = os.fork()
    if child == 0:
        count = _COUNT_FAILED
        try:
            if torch.cuda.is_available():
                torch.cuda.init()  # type: ignore[no-untyped-call]
            count = torch.cuda.device_count()
        except Exception:
            traceback.print_exc()
        finally:
            os._exit(count)
    count = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if not 0 <= count < _COUNT_FAILED:
        advice = 'see the log of the host, or use train.device = "cpu"'
        raise PreflightError(f"host {platform.node()} could not count its GPUs; {advice}")
    return count


def move_to_device(loaded: LoadedTask, device: str) -> None:
    """Make the task ``loaded`` compute on ``device``. A task without GPU support stays on the CPU."""
    operations_of(loaded).move(device)
