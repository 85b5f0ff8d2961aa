"""Why torch cannot use a GPU, with the answers of PyPI's build for CUDA 13.0. tests/gpu has whole runs."""

import warnings

import pytest
import torch

from decentral.training.devices import usable_gpus

TOO_OLD = "The NVIDIA driver on your system is too old (found version 12040)"


@pytest.fixture(autouse=True)
def cuda_build(monkeypatch):
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(usable_gpus, "_driver_warnings", [])
    monkeypatch.setattr(torch.version, "cuda", "13.0")


def fail_at_start(monkeypatch, cause):
    def init():
        raise RuntimeError(f"{cause}. Please check your installation.")

    monkeypatch.setattr(torch.cuda, "init", init)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)


@pytest.mark.parametrize("warns", [True, False])
def test_an_old_driver_is_named_also_if_the_users_code_has_got_the_warning(warns, monkeypatch):
    fail_at_start(monkeypatch, TOO_OLD)
    if warns:
        warning = f"CUDA initialization: {TOO_OLD}. Please update it."
        monkeypatch.setattr(torch.cuda, "is_available", lambda: warnings.warn(warning, stacklevel=1))
    assert usable_gpus.list_gpus() == []
    assert f'needs driver 580 or newer, and reports "{TOO_OLD}"' in usable_gpus.explain_unusable_gpus()


@pytest.mark.parametrize("cause", ["Found no NVIDIA driver on your system", "No CUDA GPUs are available"])
def test_a_machine_without_a_gpu_has_no_problem(cause, monkeypatch):
    fail_at_start(monkeypatch, cause)
    assert usable_gpus.explain_unusable_gpus() is None


def test_only_gpus_below_the_oldest_architecture_are_left_out(monkeypatch):
    gpus = {"cuda:0": ("V100", (7, 0)), "cuda:1": ("T4", (7, 5)), "cuda:2": ("RTX 5090", (12, 0))}
    answers = {
        "is_available": lambda: True,
        "init": lambda: None,
        "device_count": lambda: 3,
        "get_arch_list": lambda: ["sm_75", "sm_90a", "sm_100", "compute_120"],
        "get_device_name": lambda gpu: gpus[gpu][0],
        "get_device_capability": lambda gpu: gpus[gpu][1],
    }
    for name, answer in answers.items():
        monkeypatch.setattr(torch.cuda, name, answer)
    assert usable_gpus.list_gpus() == ["cuda:1", "cuda:2"]
    assert "compute capability 7.5 or higher, but V100 has 7.0" in usable_gpus.explain_unusable_gpus()
