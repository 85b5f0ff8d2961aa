"""Tests of GPU detection for trainers. Torch's device count is mocked, so the tests need no GPU."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
import torch

from decentral.errors import PreflightError
from decentral.launch.trainers.devices import find_devices
from decentral.tasks.images import Digits
from tests.support.harness import arm


def devices_for(device: str) -> list[str]:
    return find_devices(arm(train={"device": device}), Digits().load())


@pytest.mark.linux
def test_gpus_are_counted_by_another_process(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Counting MIG slices initializes CUDA, after which a process cannot fork trainers that use a GPU."""

    def count() -> int:
        (tmp_path / str(os.getpid())).touch()
        return 1

    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "MIG-5c89852c-d268-c3f3-1b07-005d5ae1dc3f")
    monkeypatch.setattr(torch.cuda, "device_count", count)
    assert devices_for("auto") == ["cuda:0"]
    assert [path.name for path in tmp_path.iterdir()] != [str(os.getpid())]


@pytest.mark.linux
def test_failure_to_count_gpus_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    def count() -> int:
        raise RuntimeError("the driver is too old")

    monkeypatch.setattr(torch.cuda, "device_count", count)
    with pytest.raises(PreflightError, match="could not count its GPUs"):
        devices_for("auto")


@pytest.mark.parametrize(("slurm_job_id", "has_hint"), [(None, False), ("7", True)])
def test_slurm_job_without_gpus_gets_a_hint_about_gres(
    slurm_job_id: str | None, has_hint: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    if slurm_job_id is not None:
        monkeypatch.setenv("SLURM_JOB_ID", slurm_job_id)
    with pytest.raises(PreflightError, match="no GPU") as caught:
        devices_for("cuda")
    assert ("--gres=gpu" in str(caught.value)) == has_hint
