"""Reuse, the run folder and the hosts agree on the user's files that a job depends on."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from torch import nn

import decentral
from decentral.errors import ConfigError
from tests.integration.test_custom_algorithm import HOSTS
from tests.support.folder_hosts import Lab
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

METHOD = """
import importlib
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

@dataclass(frozen=True, kw_only=True)
class Method:
    synchronous: ClassVar[bool] = False
    local_steps: int
    rule: str = "my_rule"

    def run(self, node):
        value = 0
        for number, _ in enumerate(node.rounds()):
            node.train(steps=self.local_steps)
            if number == {round}:
                value = {value}
            node.apply(value - node.x)
"""
PLUGIN = "importlib.import_module(self.rule).VALUE"
FILE = "int((Path(__file__).parent / 'value.txt').read_text())"
EXPERIMENT = {
    "name": "inventory",
    "nodes": 2,
    "seeds": [1],
    "algorithm": "my_method:Method",
    "data": {"name": "quadratic", "d": 8},
    "train": {"lr": 0.05, "batch": 2, "local_steps": 1},
    "compute.time_per_round": 0.1,
    "run.max_rounds": 40,
    "sweep": {"train.lr, train.batch": [[0.05, 2], [0.1, 4]]},
}


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    Path("my_rule.py").write_text("VALUE = 1")
    Path("value.txt").write_text("2")
    yield
    for name in ("my_method", "my_other", "my_rule", "plain_folder"):
        sys.modules.pop(name, None)


def run(changes: dict[str, Any] | None = None, **options: Any) -> tuple[Path, dict[str, Any]]:
    options = {"executor": "inline", "reuse": True, **options}
    folder = decentral.run(EXPERIMENT | (changes or {}), out="out", report=False, **options).folder
    return folder, json.loads((folder / "manifest.json").read_text())


def list_reused(manifest: dict[str, Any]) -> list[bool]:
    return [job["taken_from"] is not None for job in manifest["jobs"]]


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("place", "round_", "value", "edited", "text"),
    [
        ("inline", 0, PLUGIN, "my_rule.py", "VALUE = 10"),
        ("inline", 38, "importlib.import_module('MY_RULE'.lower()).VALUE", "my_rule.py", "VALUE = 10"),
        ("processes", 38, FILE, "value.txt", "10"),
        pytest.param("hosts", 38, f"{PLUGIN} * {FILE}", "value.txt", "10", marks=pytest.mark.linux),
    ],
    ids=["plugin", "late_module", "late_file", "hosts"],
)
def test_jobs_are_reused_until_a_file_that_they_load_is_edited(
    *, place: str, round_: int, value: str, edited: str, text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    options: dict[str, Any] = {"executor": place}
    if place == "hosts":
        lab = Lab(Path("hosts").absolute(), ROOT, monkeypatch)
        lab.host("h1")
        lab.host("h2")
        Path("hosts.toml").write_text(HOSTS)
        options = {"executor": "processes", "hosts": "hosts.toml"}
    options["set"] = {"files": ["value.txt"]}
    Path("my_method.py").write_text(METHOD.format(round=round_, value=value))
    run(**options)
    folder, manifest = run(**options)
    assert list_reused(manifest) == [True, True]
    assert (folder / "files/code" / edited).read_text() == Path(edited).read_text()

    Path(edited).write_text(text)
    folder, manifest = run(**options)
    assert list_reused(manifest) == [False, False]
    assert (folder / "files/code" / edited).read_text() == text
    assert np.load(folder / manifest["jobs"][0]["folder"] / "models/000.npy") == pytest.approx(10)


def test_an_edit_repeats_only_the_arm_that_uses_the_module() -> None:
    Path("my_method.py").write_text(METHOD.format(round=0, value=PLUGIN))
    Path("my_other.py").write_text(METHOD.format(round=0, value=1))
    sweep = {"sweep": {"algorithm": ["my_method:Method", "my_other:Method"]}}
    run(sweep)
    Path("my_other.py").write_text(METHOD.format(round=0, value=10))
    assert list_reused(run(sweep)[1]) == [True, False]
    Path("my_rule.py").write_text("VALUE = 10")
    assert list_reused(run(sweep)[1]) == [False, True]


def test_a_folder_that_only_a_library_imports_is_not_a_user_module() -> None:
    Path("plain_folder").mkdir()
    Path("plain_folder/notes.txt").write_text("")
    library_call = "import pkgutil; pkgutil.resolve_name('plain_folder')"
    Path("my_method.py").write_text(library_call + METHOD.format(round=0, value=1))
    assert list(run()[1]["modules"]) == ["my_method"]


def test_tasks_that_are_created_in_a_function_run_and_stay_distinct() -> None:
    def train(features: int) -> Any:
        x = np.random.default_rng(0).normal(size=(40, features))
        samples = (x, (x[:, 0] > 0).astype(int))
        task = decentral.task(model=lambda: nn.Linear(features, 2), train=samples, test=samples)
        experiment = {key: EXPERIMENT[key] for key in ("name", "nodes", "seeds", "train")}
        experiment |= {"arm": [{"name": "a", "algorithm": "fedavg"}], "data.name": task, "run.max_rounds": 2}
        return decentral.run(experiment, out="out", report=False)

    runs = [train(3), train(4)]
    assert [each.module("a", 1, 0).in_features for each in runs] == [3, 4]


@pytest.mark.parametrize("key", ["train.lr", "nodes.a.b"])
def test_conflicting_keys_of_a_dictionary_are_refused(key: str) -> None:
    with pytest.raises(ConfigError, match="conflicts with an earlier key"):
        run({key: 1})
