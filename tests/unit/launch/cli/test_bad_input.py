"""Tests that an experiment with one mistake is rejected with a one-line error before any process starts."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.launch.plan.study import load_study_file
from decentral.launch.trainers.sample_selection import select_evaluation_samples
from tests.support.invalid_experiments import BASE, MISTAKES
from tests.support.paths import ROOT

# A problem has one of two forms: "key.path = value: expectation; next step" or "key.path: component(value):
# expectation; next step".
_KEY = r"[A-Za-z_][\w-]*(?:\.[\w-]+|\[\d+\])*"
_PROBLEM = re.compile(
    r'(?:arm (?:"[^"]+"|\d+): )?'
    rf"(?:(?P<key>(?:--set )?{_KEY}|--set) = (?P<value>\S.*?)|(?P<path>{_KEY}): (?P<call>\w+(?:\(.+?\))?))"
    r": (?P<expectation>\w[^;]{5,}); (?P<step>\w.{3,})"
)
_JARGON = re.compile(
    r"pydantic|https?://|Input should|Traceback|Extra inputs|object at 0x|<class|_type\b", re.IGNORECASE
)


def expect_config_error(path: Path, overrides: tuple[str, ...]) -> ConfigError:
    """Run the checks that precede a run and return their error. Fail the test if the checks pass."""
    try:
        for run in load_study_file(path, overrides).first_jobs:
            loaded = run.training.task.load()
            select_evaluation_samples(run.training, loaded, loaded.examples.labels)
    except ConfigError as error:
        return error
    pytest.fail("accepted")


@pytest.fixture(autouse=True)
def _skip_module_search(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the search for custom modules, because scanning the ``tests`` package for edits takes seconds.

    The example components are importable without the search.
    """
    monkeypatch.setattr("decentral.launch.plan.study.make_importable", lambda *_, **__: None)


@pytest.fixture
def write(tmp_path: Path):
    def write(text: str) -> Path:
        path = tmp_path / "experiment.toml"
        path.write_text(text, encoding="utf-8")
        return path

    return write


def assert_well_formed(problem: str) -> None:
    assert "\n" not in problem
    assert _PROBLEM.fullmatch(problem), problem
    assert not _JARGON.search(problem), problem
    assert len(problem) < 500


@pytest.mark.slow_repeats
@pytest.mark.parametrize("mistake", MISTAKES, ids=lambda mistake: mistake.id)
def test_a_mistake_is_refused_in_one_sentence(mistake, write, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "rates.json").write_text(mistake.rates, encoding="utf-8")
    error = expect_config_error(write(mistake.text()), mistake.overrides)
    assert error.exit_code == 2
    for problem in error.problems:
        assert_well_formed(problem)
    matches = [
        problem
        for problem in error.problems
        if re.search(rf"(?:^|: ){re.escape(mistake.key)}(?= = |\(|: )", problem)
        and mistake.value in problem
        and mistake.step in problem.rpartition("; ")[2]
    ]
    assert len(matches) == 1, error.problems


def test_the_experiment_without_mistake_is_accepted(write):
    load_study_file(write(BASE))


def test_error_names_the_arm_that_has_the_mistake(write):
    text = BASE.replace('name = "second"', 'name = "second"\ntopology.degree = 3\nnodes = 15')
    (problem,) = expect_config_error(write(text), ()).problems
    assert problem.startswith('arm "second": topology: regular(')


@pytest.mark.parametrize("name", ["absent", "absent.toml", "no/such/folder.toml"])
def test_missing_file_error_points_to_the_built_in_experiments(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (problem,) = expect_config_error(Path(name), ()).problems
    assert_well_formed(problem)
    assert all(word in problem for word in (name, "such as quickstart", "decentral list"))
    assert "such as mosaic_cifar10 " in expect_config_error(Path("mosaic-cifar"), ()).problems[0]


def test_a_folder_a_binary_and_an_unreadable_file_are_refused(tmp_path):
    (tmp_path / "binary.toml").write_bytes(b"name = '\xff\xfe'")
    (tmp_path / "deep.toml").write_text("a = " + "[" * 5000, encoding="utf-8")
    for path in (tmp_path, tmp_path / "binary.toml", tmp_path / "deep.toml", tmp_path / ("x" * 300)):
        (problem,) = expect_config_error(path, ()).problems
        assert _PROBLEM.fullmatch(problem), problem


@pytest.mark.slow
def test_refusing_imports_no_torch_and_starts_no_process(write, tmp_path):
    text = BASE.replace("degree = 4", "degree = 3").replace("nodes = 16", "nodes = 15")
    script = """
import os, subprocess, sys
started = []
STARTS = {"os.fork", "os.forkpty", "os.posix_spawn", "os.system", "os.exec", "subprocess.Popen"}
sys.addaudithook(lambda event, _: started.append(event) if event in STARTS else None)
from pathlib import Path
from decentral.errors import ConfigError
from decentral.launch.plan.study import load_study_file
load_study_file(Path(sys.argv[1]), ["nodes=16"])
try:
    load_study_file(Path(sys.argv[1]))
except ConfigError as error:
    print(error.exit_code, started, sorted({"torch", "zmq"} & sys.modules.keys()), os.listdir("."))
"""
    result = subprocess.run(
        [sys.executable, "-W", "error", "-c", script, str(write(text))],
        capture_output=True,
        text=True,
        check=False,
        cwd=_make_empty_folder(tmp_path),
        env={"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"},
        timeout=60,
    )
    assert result.stderr == ""
    assert result.stdout == "2 [] [] []\n"


def _make_empty_folder(folder: Path) -> Path:
    empty = folder / "empty"
    empty.mkdir()
    return empty
