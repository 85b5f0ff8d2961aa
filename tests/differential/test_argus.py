"""The example of Argus and its baselines equal a plain PyTorch loop."""

from __future__ import annotations

import json
import runpy
import tomllib
from contextlib import chdir
from typing import Any

import numpy as np
import pytest
import torch

import decentral
from tests.differential import plain_argus as plain
from tests.support.paths import ROOT

FOLDER = ROOT / "examples" / "argus"
TOLERANCE = 1e-5
SCAN_COST = 1.5
STEP_S = 0.1
TASK = """
from pathlib import Path

import numpy as np
import torch
from torch import nn

from decentral import task

with np.load(Path(__file__).with_name("arrays.npz")) as arrays:
    samples, initial = (arrays["inputs"], arrays["labels"]), arrays["initial"]


def make_model():
    model = nn.Sequential(nn.Flatten(), nn.Linear(128, 6), nn.Tanh(), nn.Linear(6, 3))
    nn.utils.vector_to_parameters(torch.tensor(initial), model.parameters())
    return model


TASK = task(model=make_model, train=samples, test=samples)
"""


@pytest.fixture(scope="module")
def example() -> dict[str, Any]:
    return runpy.run_path(str(FOLDER / "argus.py"))


@pytest.fixture(scope="module")
def expected() -> plain.Result:
    return plain.simulate()


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Any:
    folder = tmp_path_factory.mktemp("argus")
    for name in ("argus.py", "baselines.py"):
        (folder / name).write_bytes((FOLDER / name).read_bytes())
    (folder / "image_task.py").write_text(TASK, encoding="utf-8")
    np.savez(folder / "arrays.npz", inputs=plain.INPUTS, labels=plain.LABELS, initial=plain.INITIAL)
    (folder / "shards.json").write_text(json.dumps([shard.tolist() for shard in plain.SHARDS]))
    (folder / "graph.edges").write_text("".join(f"{i} {j}\n" for i, j in plain.EDGES))
    argus = {
        "name": "argus:Argus",
        "top_k": plain.TOP_K,
        "window": plain.WINDOW,
        "threshold": plain.THRESHOLD,
        "min_success": plain.MIN_SUCCESS,
        "refinement_steps": plain.REFINEMENT_STEPS,
        "step_size": plain.STEP_SIZE,
        "scan_cost": SCAN_COST,
    }
    experiment = {
        "name": "argus",
        "nodes": plain.NODES,
        "seeds": [plain.SEED],
        "topology": {"name": "edges", "path": "graph.edges"},
        "adversaries": {"nodes": plain.ADVERSARIES, "attack": "backdoor"},
        "data": {"name": "image_task:TASK", "partition": {"name": "file", "path": "shards.json"}},
        "train": {
            "lr": plain.LR,
            "batch": len(plain.SHARDS[0]),
            "local_steps": plain.STEPS,
            "compile": False,
        },
        "compute": {"time_per_step": STEP_S},
        "run": {"max_rounds": plain.ROUNDS, "test_after": plain.ROUNDS},
        "arm": [{"name": "argus", "algorithm": argus}, {"name": "none", "algorithm": "baselines:DPsgd"}],
    }
    with chdir(folder):
        return decentral.run(experiment, executor="inline", out=folder / "runs", report=False)


def read_models(run: Any, arm: str) -> np.ndarray:
    models = run.models(arm, plain.SEED)
    return np.stack([models[node] for node in range(plain.NODES)])


@pytest.mark.slow
def test_argus_equals_the_reference(run: Any, expected: plain.Result) -> None:
    assert set(+expected.events) == {"confirmed", "cleared", "ejected", "trusted again"}
    np.testing.assert_allclose(read_models(run, "argus"), expected.stack_models(), atol=TOLERANCE)


@pytest.mark.slow
def test_no_defense_equals_the_reference(run: Any) -> None:
    models = plain.simulate(defend=False).stack_models()
    np.testing.assert_allclose(read_models(run, "none"), models, atol=TOLERANCE)


@pytest.mark.slow
def test_verification_costs_traffic_and_scans_cost_time(run: Any, expected: plain.Result) -> None:
    rounds = run.logs.rounds
    nodes = rounds[rounds["arm"] == "argus"].groupby("node")
    assert nodes["made_bytes"].max().tolist() == expected.sent_bytes
    steps = plain.ROUNDS * plain.STEPS + SCAN_COST * np.array(expected.scans)
    np.testing.assert_allclose(nodes["train_s"].sum(), STEP_S * steps, atol=1e-4)


@pytest.mark.parametrize("classes", [[0, 1, 2], [0, 2], [1]])
def test_batched_reconstruction_equals_the_loop(example: dict[str, Any], classes: list[int]) -> None:
    chosen = np.isin(plain.LABELS, classes)
    inputs, labels = torch.tensor(plain.INPUTS[chosen]), torch.tensor(plain.LABELS[chosen])
    model = plain.make_model()
    trigger, success = example["reconstruct_trigger"](
        model, inputs, labels, steps=plain.REFINEMENT_STEPS, step_size=plain.STEP_SIZE
    )
    expected_trigger, expected_success = plain.scan(model, inputs, labels)
    np.testing.assert_allclose(trigger, expected_trigger, atol=TOLERANCE)
    assert float(success) == pytest.approx(expected_success)


def test_similarity_equals_the_loop(example: dict[str, Any]) -> None:
    for first, other in np.random.default_rng(0).normal(size=(5, 2, 3, 6, 8)):
        second = first + other
        similarity = example["measure_similarity"](first, second, plain.TOP_K, plain.WINDOW)
        assert similarity == pytest.approx(plain.compute_ssim(torch.tensor(first), torch.tensor(second)))


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(("side", "top_k", "window", "published"), [(32, 51, 11, 0.42), (28, 39, 9, 0.51)])
def test_calibration_gives_the_thresholds_of_the_authors(
    example: dict[str, Any], side: int, top_k: int, window: int, published: float
) -> None:
    assert example["calibrate_threshold"](side, top_k, window, 4000) == pytest.approx(published, abs=0.015)


@pytest.mark.slow
def test_experiment_uses_the_calibrated_threshold(example: dict[str, Any]) -> None:
    settings = tomllib.loads((FOLDER / "experiment.toml").read_text(encoding="utf-8"))["arm"][0]["algorithm"]
    threshold = example["calibrate_threshold"](8, settings["top_k"], settings["window"])
    assert settings["threshold"] == round(threshold, 2)


def test_multi_krum_replaces_the_most_isolated_received_model_with_the_own_model() -> None:
    multi_krum = runpy.run_path(str(FOLDER / "baselines.py"))["multi_krum"]
    models = np.array([[20.0, 0], [1, 0], [9, 4], [3, 2]])
    assert multi_krum(models, f=1).tolist() == [(20 + 1 + 20 + 3) / 4, 2 / 4]
