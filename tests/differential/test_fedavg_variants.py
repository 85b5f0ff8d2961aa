"""The manual's subclasses of FedAvg equal plain PyTorch loops, with and without sampling and deadlines."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.errors import ConfigError
from tests.differential import plain_methods as plain
from tests.differential import plain_servers as reference
from tests.differential.test_examples import TOLERANCE, resume_arms, run_arms, write_task
from tests.differential.test_servers import SPEEDS
from tests.support.paths import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

CUSTOM = """
from dataclasses import dataclass

from fedavgm import FedAvgM


@dataclass(frozen=True, kw_only=True)
class Counting(FedAvgM):
    clients: int = 3

    def init_client(self, node):
        return {"turns": 0}

    def train_client(self, node, kept):
        super().train_client(node, kept)
        kept.turns += 1
        node.record(turns=kept.turns)


def mean(models, f):
    return sum(models) / len(models)
"""
METHODS = {"fedavgm:FedAvgM": {"momentum": 0.5}, "server_fedprox:FedProx": {"mu": 0.5}}
SAMPLINGS = {"all": {}, "sampled": {"clients": 3}, "late": {"clients": 2, "deadline_s": 1.2}}
CASES = {
    f"{method.partition(':')[2]}-{name}": (method, settings | sampling)
    for method, settings in METHODS.items()
    for name, sampling in SAMPLINGS.items()
}
ARMS: list[dict[str, Any]] = [
    {"name": name, "algorithm": {"name": method, **settings}, "timeline": SPEEDS}
    for name, (method, settings) in CASES.items()
]
COUNTING = {
    "name": "counting",
    "algorithm": {"name": "counting:Counting", "momentum": 0.5},
    "timeline": SPEEDS,
}


def read_global_model(run: Any, arm: str) -> np.ndarray:
    """Return the server's model. Without sampling, it is not saved, but each node ends with it."""
    models = run.models(arm, plain.SEED)
    return models[max(models)]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("variants")
    write_task(folder)
    page = (ROOT / "docs/guides/servers.md").read_text(encoding="utf-8")
    for name, source in re.findall(r"```python\n# (\w+\.py)\n(.*?)```", page, re.DOTALL):
        (folder / name).write_text(source, encoding="utf-8")
    (folder / "counting.py").write_text(CUSTOM, encoding="utf-8")
    return folder


@pytest.fixture(scope="module")
def inline(folder: Path) -> Any:
    return run_arms(folder, [*ARMS, COUNTING], "inline")


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("arm", CASES)
def test_variant_equals_its_reference_and_differs_from_fedavg(inline: Any, arm: str) -> None:
    model = read_global_model(inline, arm)
    np.testing.assert_allclose(model, reference.fedavg(**CASES[arm][1])[-1].x, atol=TOLERANCE)
    fedavg = reference.fedavg(**SAMPLINGS[arm.partition("-")[2]])[-1].x
    assert np.abs(model - fedavg).max() > 100 * TOLERANCE


def test_the_cases_include_rounds_without_any_model(inline: Any) -> None:
    rounds = inline.logs.server_rounds.query("arm == 'FedAvgM-late'")
    assert set(rounds["server.late"] == rounds["server.sampled"]) == {True, False}


def test_subclass_keeps_client_state_and_can_sample_by_default(inline: Any) -> None:
    np.testing.assert_array_equal(
        *(read_global_model(inline, arm) for arm in ("counting", "FedAvgM-sampled"))
    )
    turns = inline.logs.rounds.query("arm == 'counting'").groupby("node")["turns"].max()
    assert turns.sum() == 3 * plain.ROUNDS


def test_default_number_of_clients_must_suit_the_robust_rule(folder: Path) -> None:
    with pytest.raises(ConfigError, match="3 models to aggregate"):
        run_arms(folder, [COUNTING | {"mix": {"name": "counting:mean", "f": 2}}], "inline")


def test_subclass_gets_the_note_on_an_impossible_deadline(folder: Path) -> None:
    arm = {"name": "hurried", "algorithm": {"name": "fedavgm:FedAvgM", "deadline_s": 0.5}}
    run = run_arms(folder, [arm], "inline", run={"max_rounds": 1})
    assert "always late" in (run.folder / "manifest.json").read_text(encoding="utf-8")


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("arms", [[COUNTING], [*ARMS, COUNTING]], ids=["one", "all"])
def test_state_of_server_and_clients_survives_a_resume(
    arms: list[dict[str, Any]], folder: Path, inline: Any
) -> None:
    run = run_arms(folder, arms, "inline", checkpoint={"every": 3})
    names = [arm["name"] for arm in arms]
    resumed = resume_arms(run.folder, names)
    for name in names:
        assert read_global_model(resumed, name).tobytes() == read_global_model(inline, name).tobytes()
    assert resumed.logs.rounds["turns"].dropna().tolist() == inline.logs.rounds["turns"].dropna().tolist()
