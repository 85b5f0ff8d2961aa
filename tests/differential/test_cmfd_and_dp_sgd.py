"""The examples CMFD and DP-SGD equal plain PyTorch loops, and DP-SGD agrees with Opacus."""

from __future__ import annotations

import re
import tomllib
from itertools import product
from typing import Any

import numpy as np
import pytest

from tests.differential import plain_methods as plain
from tests.differential import plain_torch_methods as reference
from tests.differential.plain_servers import evaluate
from tests.differential.test_examples import GRAPH, TOLERANCE, read_models, run_arms, write_task
from tests.support.paths import ROOT
from tests.support.torch_examples import copy_torch_examples

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PUBLIC = 12
SHARING_RATE = 2.0
PRIVACY = {"clip_norm": 1.5, "noise_multiplier": 0.4}
MOMENTUM = 0.5
ARMS: list[dict[str, Any]] = [
    {
        "name": "cmfd",
        "algorithm": {"name": "cmfd:Cmfd", "sharing_rate": SHARING_RATE},
        "data.public_samples": PUBLIC,
    },
    {
        "name": "dp_sgd",
        "algorithm": {"name": "dp_sgd:DpSgd", **PRIVACY},
        "train": {"momentum": MOMENTUM, "batch": reference.LOT_SIZE},
    },
]


@pytest.fixture(scope="module")
def inline(tmp_path_factory: pytest.TempPathFactory) -> Any:
    folder = tmp_path_factory.mktemp("cmfd_and_dp_sgd")
    write_task(folder)
    copy_torch_examples(folder)
    return run_arms(folder, [arm | GRAPH for arm in ARMS], "inline")


@pytest.fixture
def opacus() -> Any:
    return pytest.importorskip("opacus", reason="opacus is not installed: pip install --no-deps opacus")


def test_cmfd_equals_its_reference(inline: Any) -> None:
    models = read_models(inline, "cmfd")
    np.testing.assert_allclose(models, reference.cmfd(PUBLIC, SHARING_RATE), atol=TOLERANCE)
    assert np.abs(models - reference.cmfd(PUBLIC, 0.0)).max() > 100 * TOLERANCE


def test_cmfd_sends_only_logits_and_takes_time_to_distill(inline: Any) -> None:
    """Node 0 has four neighbors, there are three classes, and three local steps take one second."""
    rounds = inline.logs.rounds.query("arm == 'cmfd' and node == 0")
    assert rounds["made_bytes"].max() == plain.ROUNDS * 4 * np.zeros((PUBLIC, 3), np.float32).nbytes
    steps = plain.STEPS + (1 / 3 + 1) * PUBLIC / plain.BATCH
    assert rounds["train_s"].tolist() == pytest.approx([steps / plain.STEPS] * plain.ROUNDS)


def test_cmfd_is_evaluated_after_the_distillation(inline: Any) -> None:
    scores = inline.scores.query("arm == 'cmfd' and round == 4").sort_values("node")
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr(plain, "ROUNDS", 4)
        expected = [evaluate(x)[0] for x in reference.cmfd(PUBLIC, SHARING_RATE)]
    assert scores["loss"].tolist() == pytest.approx(expected, abs=1e-4)


def test_dp_sgd_equals_its_reference(inline: Any) -> None:
    expected = reference.dp_sgd(reference.compute_private_gradient, MOMENTUM, **PRIVACY)
    np.testing.assert_allclose(read_models(inline, "dp_sgd"), expected, atol=TOLERANCE)


@pytest.mark.filterwarnings("ignore:Full backward hook is firing")
def test_dp_sgd_equals_opacus(opacus: Any, inline: Any) -> None:
    expected = reference.dp_sgd(reference.compute_opacus_gradient, MOMENTUM, **PRIVACY)
    np.testing.assert_allclose(read_models(inline, "dp_sgd"), expected, atol=TOLERANCE)


def test_the_cases_include_a_step_without_samples_and_both_sides_of_the_clipping() -> None:
    steps = product(range(plain.NODES), range(plain.ROUNDS), range(plain.STEPS))
    assert min(len(reference.draw_lot(*step)[0]) for step in steps) == 0
    norms = [np.linalg.norm(plain._gradient(plain.INITIAL, np.array([k]))) for k in range(len(plain.INPUTS))]
    assert min(norms) < PRIVACY["clip_norm"] < max(norms)


def test_experiment_of_dp_sgd_states_the_epsilon_of_opacus(opacus: Any) -> None:
    text = (ROOT / "examples/dp_sgd/experiment.toml").read_text(encoding="utf-8")
    experiment = tomllib.loads(text)
    q = experiment["train"]["batch"] / (1438 // experiment["nodes"])  # digits has 1438 training samples.
    steps = experiment["run"]["max_rounds"] * experiment["train"]["local_steps"]
    accountant = opacus.accountants.RDPAccountant()
    accountant.history = [(experiment["arm"][0]["algorithm"]["noise_multiplier"], q, steps)]
    (stated,) = re.findall(r"epsilon = ([\d.]+) at delta = 1e-5", text)
    assert 0 <= float(stated) - accountant.get_epsilon(1e-5) < 0.1
