"""The choice of a device on a machine without a GPU. tests/gpu covers machines with GPUs."""

from __future__ import annotations

import pytest
import torch

from decentral.errors import ConfigError, PreflightError
from decentral.launch.plan.compose import compose_job
from decentral.launch.trainers.devices import find_devices
from decentral.tasks.images import Digits
from decentral.tasks.synthetic import Quadratic
from decentral.training.interfaces import Task
from tests.support.harness import arm


def devices_for(device: str, task: Task) -> list[str]:
    return find_devices(compose_job(arm(train={"device": device}), 1).training, task.load())


@pytest.mark.parametrize("task", [Digits(), Quadratic()], ids=["torch", "numpy"])
def test_auto_uses_the_cpu_without_a_gpu(task: Task, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert devices_for("auto", task) == ["cpu"]


def test_task_without_a_torch_model_refuses_a_gpu() -> None:
    with pytest.raises(ConfigError, match="CPU only"):
        devices_for("cuda", Quadratic())


@pytest.mark.parametrize(("slurm_job_id", "has_hint"), [(None, False), ("7", True)])
def test_slurm_job_without_gpus_gets_a_hint_about_gres(
    slurm_job_id: str | None, has_hint: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    if slurm_job_id is not None:
        monkeypatch.setenv("SLURM_JOB_ID", slurm_job_id)
    with pytest.raises(PreflightError, match="no GPU") as caught:
        devices_for("cuda", Digits())
    assert ("--gres=gpu" in str(caught.value)) == has_hint
