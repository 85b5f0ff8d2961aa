"""GPU jobs match the CPU up to rounding, and give the same bits with both executors and after a resume."""

from __future__ import annotations

import os
import pickle
import shutil
import tomllib
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from tests.differential.zoo.catalog import HANDWRITTEN
from tests.gpu.machine import COMMON, JobResult, Machine, read_jobs
from tests.regression.runs import list_checkpoints, read_header, rewind
from tests.support.image_files import write_mnist, write_reference_files
from tests.support.paths import ROOT
from tests.support.small_models import save_image_model, save_text_model
from tests.support.tiers import take_sample
from tests.support.torch_examples import COMMON as TORCH_COMMON
from tests.support.torch_examples import TORCH_EXAMPLES, copy_torch_examples

pytestmark = pytest.mark.timeout(1800)
ADAM = {"name": "Adam", "eps": 1e-3}
"""With the default eps, Adam turns a rounding error in a gradient near zero into a whole step."""
Experiment = tuple[dict[str, dict], dict]
"""The settings of each arm by name, and the settings that all arms share."""


def compare_with_cpu(
    machine: Machine, arms: dict[str, dict], common: dict = COMMON, executors=("inline", "processes")
) -> dict[str, JobResult]:
    """Run the ``arms`` without a GPU, and run and resume them with GPUs. Return the last results."""
    machine.write(arms, common)
    on_cpu = read_jobs(machine.run("inline", STRICT_GPU="0"))
    results = []
    for executor in executors:
        run = machine.run(executor, "--set", "train.device=cuda", "--set", "checkpoint.every=1")
        results.append(read_jobs(run))
        folders = {name: run / job.entry["folder"] for name, job in results[-1].items()}
        # With a process per node, a short job can end before the launcher has asked for a checkpoint.
        saved = {name: read_header(folder) for name, folder in folders.items() if list_checkpoints(folder)}
        assert saved
        assert len(saved) == len(arms) or executor == "processes"
        rewind(run, saved)
        machine.call("resume", run, "--no-report")
        assert saved == {name: read_header(folders[name]) for name in saved}, "a job was restarted"
        results.append(read_jobs(run))
    for name, expected in on_cpu.items():
        actual = results[0][name]
        assert np.isfinite(expected.models).all(), name
        np.testing.assert_allclose(actual.models, expected.models, rtol=1e-4, atol=1e-5, err_msg=name)
        np.testing.assert_allclose(actual.losses, expected.losses, rtol=1e-4, atol=1e-5, err_msg=name)
        for other in results:
            assert other[name].entry["devices"]["localhost"].startswith("cuda:"), name
            assert other[name].bits == actual.bits, name
            assert other[name].entry["training"] == actual.entry["training"], name
    return results[-1]


def custom(task: str, **train) -> dict:
    return {"data.name": f"gpu_tasks:{task}"} | {f"train.{key}": value for key, value in train.items()}


@pytest.mark.exhaustive(reason="its smallest case needs about 33 s of CPU time")
@pytest.mark.parametrize("is_small", [True, False], ids=["two arms inline", "all arms"])
def test_optimizers_and_custom_tasks(is_small: bool, machine: Machine) -> None:
    arms = {
        "digits": {"train.momentum": 0.9},
        "three together": custom("SMALL", momentum=0.9, together=3),
        "alone": custom("SMALL", together=1),
        "Adam": custom("BATCH_NORM", optimizer=ADAM, schedule={"name": "StepLR", "step_size": 4}),
        "continue": custom("BATCH_NORM", momentum=0.9) | {"run.on_node_failure": "continue"},
        "own optimizer": custom("BATCH_NORM", optimizer="gpu_tasks:Signum"),
    }
    arms |= {
        name: custom(name) for name in ("WEIGHTED", "NORMALIZED", "NOISY", "SKLEARN", "ON_DEVICE", "PADDED")
    }
    if is_small:
        jobs = compare_with_cpu(machine, dict([*arms.items()][:2]), executors=["inline"])
    else:
        jobs = compare_with_cpu(machine, arms)
    expected = {
        "digits": ("batched", 4, 512),
        "three together": ("batched", 3, 256),
        "NORMALIZED": ("batched", 4, 256),
        "alone": ("eager", 1, 256),
        "Adam": ("eager", 1, 256),
    }
    for name in expected.keys() & jobs.keys():
        engine, together, batch = expected[name]
        entry = jobs[name].entry
        assert entry["engine"] == engine
        assert entry["training"]["localhost"] == {
            "engine": engine,
            "together": together,
            "evaluation_batch": batch,
            "hardware": ["strict test GPU"],
        }


def prepare_other_features(machine: Machine) -> Experiment:
    arms = {
        "fused": custom("BATCH_NORM", optimizer=ADAM | {"fused": True}),
        "shared backbone": custom("SHARED_BACKBONE"),
        "shared backbone again": custom("SHARED_BACKBONE", batch=3) | {"run.init": "independent"},
        "shared backbone, eager": custom("SHARED_BACKBONE", together=1),
        "ASGD": custom("SMALL", optimizer="ASGD", clip_norm=1.0),
        "exchange": custom("BATCH_NORM", optimizer=ADAM, optimizer_state="exchange"),
        "recompute": custom("BATCH_NORM") | {"data.buffers": "recompute"},
        "rate per node": custom("SMALL", lr=[0.1, 0.2, 0.1, 0.3]),
        "privacy": {"privacy": {"every": 2, "noise": 0.01, "clip_norm": 0.5, "delta": 1e-3}},
        "backdoor": {"adversaries": {"count": 1, "attack": "backdoor"}},
    }
    arms = {name: settings | {"topology": "ring"} for name, settings in arms.items()}
    arms |= {name: custom("SMALL") | {"algorithm": name} for name in ("fedavg", "centralized")}
    return arms, {key: value for key, value in COMMON.items() if key != "topology"}


def write_cifar(folder: Path, files: list[str], key: bytes) -> None:
    folder.mkdir(parents=True)
    rng = np.random.default_rng(0)
    for name in files:
        batch = {b"data": rng.integers(0, 256, (8, 3072), dtype=np.uint8), key: [*range(8)]}
        (folder / name).write_bytes(pickle.dumps(batch, protocol=2))


def prepare_built_in_tasks(machine: Machine) -> Experiment:
    hamlet = Path(os.environ.get("DECENTRAL_DATA", ""), "shakespeare/plays/hamlet.txt")
    if not hamlet.is_file():
        pytest.skip("DECENTRAL_DATA does not contain the plays of Shakespeare")
    for package in ("transformers", "peft"):
        pytest.importorskip(package, reason=f"{package} is not installed")
    data = machine.folder / "data"
    machine.variables |= {"DECENTRAL_DATA": str(data), "DECENTRAL_CACHE": str(machine.folder / "cache")}
    batches = [f"data_batch_{number}" for number in range(1, 6)]
    write_cifar(data / "cifar-10-batches-py", [*batches, "test_batch"], b"labels")
    write_cifar(data / "cifar-100-python", ["train", "test"], b"fine_labels")
    write_mnist(data / "mnist")
    write_mnist(data / "fashion_mnist", seed=1)
    write_reference_files(data)
    (data / "shakespeare/plays").mkdir(parents=True)
    (data / "shakespeare/plays/hamlet.txt").write_bytes(hamlet.read_bytes()[:12_000])
    arms = {name: {"data.verify": False} for name in ("cifar10", "cifar100", "mnist", "fashion_mnist")}
    arms |= {
        "femnist": {},
        "celeba": {"train.lr": 1e-5},
        "shakespeare": {"data.min_role_characters": 1000},
        "pretrained_images": {"data.model": save_image_model(data / "images"), "data.pixels": 28},
        "pretrained_text": {
            "data.model": save_text_model(data / "text"),
            "data.tokens": 16,
            "data.test_rows": 8,
        },
    }
    arms = {name: {"data.name": name, "data.partition": "iid", **more} for name, more in arms.items()}
    return arms, COMMON | {"train.lr": 0.002}


def prepare_examples(machine: Machine) -> Experiment:
    arms = {}
    for file in sorted(ROOT.glob("examples/*/experiment.toml")):
        if file.parent.name in TORCH_EXAMPLES:
            continue
        shutil.copy(file.with_name(f"{file.parent.name}.py"), machine.folder)
        experiment = tomllib.loads(file.read_text())
        settings = experiment | experiment["arm"][0]
        kept = "nodes", "algorithm", "topology", "fragments", "train", "data", "evaluate", "network"
        arms[file.parent.name] = {key: settings[key] for key in kept if key in settings}
    assert len(arms) >= 7
    common = {key: value for key, value in COMMON.items() if key not in ("algorithm", "topology")}
    return dict(take_sample([*arms.items()], one_in=2)), common


def prepare_examples_that_use_torch(machine: Machine) -> Experiment:
    return copy_torch_examples(machine.folder), {"seeds": [1], **TORCH_COMMON}


NOT_ON_THE_TEST_GPU = {
    "packed_gru": "the test GPU has no GRU",
    "embedding_sparse": "the test GPU has no sparse tensors",
    "buffer_updated_through_numpy": "numpy cannot change a tensor on a GPU",
    "gradient_hook": "its hook uses a CPU tensor, which fails in plain PyTorch too",
}
ZOO = [name for name, case in HANDWRITTEN.items() if not case.built_in and name not in NOT_ON_THE_TEST_GPU]


def prepare_models_of_the_differential_suite(machine: Machine) -> Experiment:
    shutil.copy(ROOT / "tests/differential/entry/zoo_tasks.py", machine.folder)
    arms = {}
    for name in take_sample(ZOO, one_in=6):
        case = HANDWRITTEN[name]
        data = {"name": f"zoo_tasks:{name}", "buffers": case.buffers, "partition": "iid"}
        arms[name] = {"data": data, "train": case.settings}
    return arms, COMMON


@pytest.mark.exhaustive(reason="each case compares five runs with many models")
@pytest.mark.parametrize(
    "prepare",
    [
        prepare_other_features,
        prepare_built_in_tasks,
        prepare_examples,
        prepare_examples_that_use_torch,
        prepare_models_of_the_differential_suite,
    ],
)
def test_features_tasks_and_examples(prepare: Callable[[Machine], Experiment], machine: Machine) -> None:
    compare_with_cpu(machine, *prepare(machine))
