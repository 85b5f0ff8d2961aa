"""Old drivers and GPUs, nondeterministic kernels, and cuDNN's rule for recurrent layers."""

from __future__ import annotations

import json

import numpy as np
import pytest

from tests.gpu.machine import COMMON, Machine, read_jobs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
EAGER = {"train.device": "cuda", "train.together": 1}
GRADIENTS = EAGER | {"algorithm": "gpu_tasks:RecordsGradient"}
WITHOUT_GRAPH = {key: value for key, value in COMMON.items() if key not in ("algorithm", "topology")}


def run(machine: Machine, executor: str, **variables: str):
    """Return the output of a run, its folder, and the notes that its report shows."""
    output = machine.call(
        "run", "gpu.toml", "--no-report", "--executor", executor, "--out", "out", **variables
    )
    (manifest,) = machine.folder.glob("out/*/manifest.json")
    return output, manifest.parent, "\n".join(json.loads(manifest.read_bytes())["notes"])


@pytest.mark.exhaustive(reason="its smallest case needs about 22 s of CPU time")
@pytest.mark.parametrize("executor", ["inline", "processes"])
def test_attention_is_deterministic_and_other_models_still_run(machine: Machine, executor: str) -> None:
    arms = {
        "attention": GRADIENTS | {"data.name": "gpu_tasks:ATTENTION"},
        "recurrent": GRADIENTS | {"data.name": "gpu_tasks:RECURRENT"},
        "pooled": GRADIENTS | {"data.name": "gpu_tasks:POOLED"},
        "on cpu": GRADIENTS | {"data.name": "gpu_tasks:POOLED", "train.device": "cpu"},
    }
    machine.write(arms, WITHOUT_GRAPH)
    output, folder, notes = run(machine, executor, CUDA_VISIBLE_DEVICES="0")
    logs = "".join(log.read_text() for log in folder.glob("*/*/logs/*.log"))
    assert "non-deterministic algorithm" not in output + logs
    warning = (
        "not reproducible: adaptive_max_pool2d_backward_cuda does not have a deterministic implementation"
    )
    assert output.count(warning) == notes.count(warning) == 1
    jobs = read_jobs(folder)
    np.testing.assert_allclose(jobs["pooled"].models, jobs["on cpu"].models, atol=1e-6)


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("old", "cause"),
    [
        ("driver", 'needs driver 580 or newer, and reports "The NVIDIA driver on your system is too old'),
        ("gpu", "no kernels for strict test GPU with compute capability 7.0"),
    ],
)
def test_auto_says_why_it_cannot_use_a_gpu(machine: Machine, old: str, cause: str) -> None:
    machine.write({"auto": {"data.name": "gpu_tasks:SMALL", "train.device": "auto"}})
    output, _, notes = run(machine, "inline", STRICT_GPU_OLD=old, CUDA_VISIBLE_DEVICES="0")
    for text in (output, notes):
        assert "trains on the CPU, although it has a GPU" in text
        assert cause in text


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(("old", "cause"), [("driver", "driver 580"), ("gpu", "compute capability 7.0")])
@pytest.mark.parametrize("command", ["run --no-report --out out", "doctor"])
def test_the_error_and_doctor_name_the_cause(machine: Machine, command: str, old: str, cause: str) -> None:
    machine.write({"gpu": EAGER})
    variables = {"STRICT_GPU_OLD": old, "CUDA_VISIBLE_DEVICES": "0"}
    output = machine.call(*command.split(), "gpu.toml", exit_code=3, **variables)
    assert cause in output
    assert "Older CUDA drivers" in output
    assert "install a CUDA build" not in output


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("executor", ["inline", "processes"])
def test_an_old_gpu_beside_a_new_one_is_left_out(machine: Machine, executor: str) -> None:
    machine.write({"gpu": EAGER})
    output, folder, _ = run(machine, executor, STRICT_GPU_OLD="gpu")
    assert "leaves out a GPU" in output
    assert read_jobs(folder)["gpu"].entry["devices"] == {"localhost": "cuda:1"}
