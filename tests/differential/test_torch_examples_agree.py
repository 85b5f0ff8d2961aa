"""Each example with ``uses_torch`` gives the same bits inline, on processes, on hosts and after a resume.

To add an example, list it in tests/support/torch_examples.py. tests/gpu/test_same_results.py runs it too.
"""

from __future__ import annotations

import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

import decentral
from tests.differential import plain_methods as plain
from tests.differential.test_examples import resume_arms
from tests.regression.cases import format_experiment
from tests.support.folder_hosts import Lab
from tests.support.paths import ROOT
from tests.support.tiers import mark_exhaustive
from tests.support.torch_examples import COMMON, TORCH_EXAMPLES, copy_torch_examples

HOSTS = f"""
defaults.python = {json.dumps(sys.executable)}
host = [
    {{ name = "h1", bind = "127.0.0.1", nodes = [0, 1] }},
    {{ name = "h2", bind = "127.0.0.2", nodes = [2, 3] }},
]
"""


def run_example(folder: Path, name: str, **options: Any) -> Any:
    return decentral.run(
        folder / "all.toml", arms=name, seeds=[plain.SEED], out=folder / "runs", report=False, **options
    )


def read_bits(run: Any, name: str) -> tuple[dict[int, bytes], list[Any]]:
    """Return the final models and the learning curves of an example."""
    curves = run.scores[run.scores["arm"] == name].sort_values(["node", "time_s", "round"])
    models = {node: x.tobytes() for node, x in run.models(name, plain.SEED).items()}
    return models, curves[["node", "round", "time_s", "loss", "sent_bytes"]].values.tolist()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    arms = [{"name": name, **settings} for name, settings in copy_torch_examples(tmp_path).items()]
    (tmp_path / "all.toml").write_text(format_experiment(COMMON, arms), encoding="utf-8")
    return tmp_path


@pytest.fixture
def inline(folder: Path, name: str) -> Any:
    return run_example(folder, name, executor="inline", set={"checkpoint.every": 2})


@pytest.fixture
def on_processes(folder: Path, name: str) -> Any:
    return run_example(folder, name, executor="processes")


@pytest.fixture
def resumed(folder: Path, name: str, inline: Any) -> Any:
    return resume_arms(shutil.copytree(inline.folder, folder / "resumed"), [name])


@pytest.fixture
def on_hosts(folder: Path, name: str) -> Any:
    (folder / "hosts.toml").write_text(HOSTS, encoding="utf-8")
    with pytest.MonkeyPatch.context() as monkeypatch:
        lab = Lab(folder / "hosts", ROOT, monkeypatch)
        for host in ("h1", "h2"):
            lab.host(host)
        return run_example(folder, name, executor="processes", hosts=folder / "hosts.toml")


def test_every_example_that_uses_torch_is_listed() -> None:
    sources = {path.stem: path.read_text(encoding="utf-8") for path in ROOT.glob("examples/*/*.py")}
    assert {name for name, source in sources.items() if "uses_torch" in source} == {*TORCH_EXAMPLES}


@pytest.mark.exhaustive(reason="its smallest case needs about 13 s of CPU time")
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", mark_exhaustive(TORCH_EXAMPLES, except_for=["cmfd"]))
@pytest.mark.parametrize(
    "way",
    [
        pytest.param("on_processes", marks=[pytest.mark.linux, pytest.mark.exhaustive]),
        "resumed",
        pytest.param("on_hosts", marks=[pytest.mark.linux, pytest.mark.exhaustive]),
    ],
)
def test_example_gives_the_same_bits(
    request: pytest.FixtureRequest, inline: Any, way: str, name: str
) -> None:
    models, curves = read_bits(inline, name)
    assert len(models) == COMMON["nodes"]
    assert curves
    assert read_bits(request.getfixturevalue(way), name) == (models, curves)
