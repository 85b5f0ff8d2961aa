"""A run folder is enough to repeat its run after it has been moved and the original files are gone."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.folder_hosts import Lab
from tests.support.paths import ROOT
from tests.support.released_runs import unpack
from tests.support.user_programs import ENVIRONMENT, PROGRAM, call_in_this_process

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
BASE = """
name = "own"
nodes = 3
data = "quadratic"
train = { lr = 0.05, batch = 2, local_steps = 1 }
run = { max_rounds = 3, test_after = 1 }
"""
METHOD = """
import importlib, os, sys
from pathlib import Path
from decentral.nodes.dpsgd import ALGORITHM
from parts import scale

HERE = Path(__file__).parent
sys.path.append(str(HERE / ".." / "lib"))
FACTOR = scale.FACTOR * importlib.import_module("ex" + "tra").FACTOR
FACTOR *= float((HERE / "factor.txt").read_text()) * float(Path("tables/one.txt").read_text())
FACTOR *= float(os.environ.get("FACTOR", 1))
for name in (".env", "api_key.txt"):
    if (HERE / name).exists():
        (HERE / name).read_text()

class Method(ALGORITHM):
    def run(self, node):
        super().run(node)
        node.apply(node.x * (FACTOR - 1))
        if node.id == 99:
            import late
"""
PROJECT = {
    "work/exp/exp.toml": BASE
    + """algorithm = "method:Method"
files = ["factor.txt", "../tables"]
[[arm]]
name = "ring"
topology = { name = "edges", path = "a/graph.edges" }
[[arm]]
name = "line"
topology = { name = "edges", path = "../b/graph.edges" }
""",
    "work/exp/method.py": METHOD,
    "work/exp/late.py": "",
    "work/exp/factor.txt": "0.5",
    "work/exp/parts/__init__.py": "",
    "work/exp/parts/scale.py": "from .inner import FACTOR",
    "work/exp/parts/inner.py": "FACTOR = 0.9",
    "work/lib/extra.py": "FACTOR = 0.8",
    "work/tables/one.txt": "1.5",
    "work/a/graph.edges": "3\n0 1\n1 2\n2 0\n",
    "b/graph.edges": "3\n0 1\n1 2\n",
    "rates.json": '{"uplink_mbps": [1.0, 2.0, 3.0]}',
    **dict.fromkeys(("work/exp/.env", "work/exp/api_key.txt", "work/exp/notes.txt"), "PRIVATE"),
    **dict.fromkeys(("work/exp/other.py", "work/exp/parts/unused.py"), "# PRIVATE"),
}
QUIET = ("--no-report", "--out", "runs")


def write_files(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def call(folder: Path, *words: str | Path, code: int = 0, **variables: str) -> str:
    """Run a command in ``folder``, check its exit code, and return its output."""
    command = [*([] if words[0] == sys.executable else PROGRAM), *map(str, words)]
    result = subprocess.run(
        command, cwd=folder, env=ENVIRONMENT | variables, capture_output=True, text=True, check=False
    )
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def read_files(folder: Path, pattern: str = "*") -> dict[str, bytes]:
    paths = (path for path in folder.rglob(pattern) if path.is_file())
    return {str(path.relative_to(folder)): path.read_bytes() for path in paths}


def read_manifest(run: Path) -> Any:
    return json.loads((run / "manifest.json").read_text())


def move_away(run: Path, project: Path) -> Path:
    """Move ``run`` next to ``project``, and delete the project."""
    moved = run.rename(project.parent / "moved")
    shutil.rmtree(project)
    return moved


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    project = tmp_path_factory.mktemp("repeat") / "project"
    write_files(project, PROJECT)
    network = f'network={{name="file", path="{project}/rates.json"}}'
    options = ("--set", network, "--set", "arm.line.train.lr=0.02", "--seeds", "7", "--executor", "inline")
    call(project / "work", "run", "exp/exp.toml", *options, *QUIET)
    return move_away(next(project.glob("work/runs/*")), project)


@pytest.fixture
def run(original: Path, tmp_path: Path) -> Path:
    return shutil.copytree(original, tmp_path / "runs" / "copy")


def test_only_needed_files_are_copied(original: Path) -> None:
    assert sorted(read_files(original / "files" / "code")) == [
        *("exp/factor.txt", "exp/late.py", "exp/method.py"),
        *("exp/parts/__init__.py", "exp/parts/inner.py", "exp/parts/scale.py"),
        *("lib/extra.py", "tables/one.txt"),
    ]
    assert not any(b"PRIVATE" in content for content in read_files(original).values())
    omitted = {file["place"]: "sha256" in file for file in read_manifest(original)["code"]["omitted"]}
    assert omitted == {"exp/.env": False, "exp/api_key.txt": True}


@pytest.mark.linux
def test_a_moved_run_and_its_repetition_are_repeated(run: Path, tmp_path: Path) -> None:
    before = read_files(run)
    write_files(tmp_path, {"method.py": "raise SystemExit(99)", "a/graph.edges": "not a graph"})
    output = call(tmp_path, "repeat", "copy", "--executor", "processes", *QUIET)
    assert "The results are identical: 2 of 2 jobs" in output
    assert read_files(run) == before
    (second,) = tmp_path.glob("runs/own-*")
    assert [job["taken_from"] for job in read_manifest(second)["jobs"]] == [None, None]
    assert len(read_files(run, "*.npy")) == 6
    assert read_files(second, "*.npy") == read_files(run, "*.npy")
    assert json.loads((second / "files/arguments.json").read_text()) == read_manifest(run)["command"][1:]
    copies = {
        path: each for path, each in read_files(second / "files").items() if str(path) != "arguments.json"
    }
    assert copies == read_files(run / "files")
    assert (second / "experiment.toml").read_text() == (run / "experiment.toml").read_text()
    shutil.rmtree(run)
    assert "identical: 2 of 2" in call_in_this_process(
        tmp_path, "repeat", second, "--executor", "inline", *QUIET
    )


def test_the_stored_experiment_file_runs_and_the_moved_run_resumes(run: Path, tmp_path: Path) -> None:
    expected = read_files(run, "*.npy")
    write_files(run, {"tables/one.txt": "1.5"})  # only `repeat` restores the working folder
    call_in_this_process(
        run, "run", "experiment.toml", "--executor", "inline", "--no-report", "--out", tmp_path / "again"
    )
    assert read_files(next(tmp_path.glob("again/*")), "*.npy") == expected
    shutil.rmtree(run / "ring")
    assert "has changed" not in call_in_this_process(run, "resume", ".", "--no-report")
    assert {name: content for name, content in read_files(run, "*.npy").items()} == expected


def test_different_results_are_measured(run: Path, tmp_path: Path) -> None:
    manifest = read_manifest(run)
    manifest["hosts"][0]["cpu"] = "Abacus"
    (run / "manifest.json").write_text(json.dumps(manifest))
    output = call_in_this_process(tmp_path, "repeat", run, *QUIET, code=7, FACTOR="1.25")
    largest = max(np.abs(np.load(path)).max() for path in run.glob("ring/*/models/*"))
    assert (
        f"ring seed 7: different\n  3 of 3 final models differ, by up to {largest / 4:.2g} in a parameter "
        "and 0.25 of a model's norm"
    ) in output
    assert "CPU: Abacus before" in output
    assert "the results differ in 2 of 2 jobs" in output


def test_a_comparison_with_a_new_run_names_the_changed_settings(run: Path, tmp_path: Path) -> None:
    write_files(run, {"tables/one.txt": "1.5"})
    options = ("--executor", "inline", "--no-report", "--out", tmp_path / "again")
    call_in_this_process(run, "run", "experiment.toml", *options, "--set", "arm.ring.train.lr=0.0123")
    output = call_in_this_process(
        tmp_path, "repeat", run, "--compare", next(tmp_path.glob("again/*")), code=7
    )
    assert 'before, 0.0123 now, which concerns "ring"' in output


def test_changed_copies_are_refused(run: Path, tmp_path: Path) -> None:
    (run / "files/code/exp/parts/inner.py").write_text("FACTOR = 1")
    (run / "files/code/lib/extra.py").unlink()
    output = call_in_this_process(tmp_path, "repeat", run, *QUIET, code=2)
    assert "inner.py: has changed since the run started" in output
    assert "extra.py: cannot be read" in output
    assert list(run.parent.iterdir()) == [run]


def test_unfinished_jobs_are_run_but_not_compared(run: Path, tmp_path: Path) -> None:
    manifest = read_manifest(run)
    manifest["jobs"][1]["state"] = "interrupted"
    (run / "manifest.json").write_text(json.dumps(manifest))
    output = call_in_this_process(tmp_path, "repeat", run, *QUIET, code=8)
    assert "line seed 7: not comparable\n  the original has not finished" in output
    (second,) = tmp_path.glob("runs/own-*")
    assert read_manifest(second)["state"] == "done"
    assert "1 identical, 1 not comparable" in call_in_this_process(
        tmp_path, "repeat", run, "--compare", second, code=8
    )


def test_a_tuned_run_with_reused_jobs_is_repeated_from_the_start(tmp_path: Path) -> None:
    project = tmp_path / "project"
    experiment = """topology = "ring"
sweep = { "fragments.count" = [1, 2] }
tune = { seeds = [101] }
[[arm]]
name = "tuned"
algorithm = "mosaic"
compute = { time_per_round = 1.0 }
[[arm]]
name = "fixed"
algorithm = "alone"
network = { name = "file", path = "rates.json" }
compute = { time_per_round = 0.001 }
"""
    write_files(project, {"exp.toml": BASE + experiment, "rates.json": PROJECT["rates.json"]})
    for _ in range(2):
        call_in_this_process(
            project, "run", "exp.toml", "--set", "data.validation=0.2", "--executor", "inline", *QUIET
        )
    reusing = max(project.glob("runs/*"))
    assert all(job["taken_from"] for job in read_manifest(reusing)["jobs"])
    (tmp_path / "runs").mkdir()
    run = move_away(reusing, project).rename(tmp_path / "runs" / "moved")
    assert "identical: 4 of 4 jobs" in call_in_this_process(tmp_path, "repeat", run, *QUIET)
    (second,) = tmp_path.glob("runs/own-*")
    for folder in (second, second / "tuning"):
        assert [job["taken_from"] for job in read_manifest(folder)["jobs"]] == [None, None]


def test_large_files_are_linked_and_a_part_stays_a_part(tmp_path: Path) -> None:
    project = tmp_path / "project"
    module = "from pathlib import Path\nfrom decentral.nodes.dpsgd import ALGORITHM\n"
    module += "for file in (Path(__file__).parent / 'data').iterdir(): file.read_bytes()\n"
    experiment = BASE + 'algorithm = "method:ALGORITHM"\ntopology = "ring"\nseeds = [1, 2]\nfiles = ["data"]'
    write_files(project, {"exp.toml": experiment, "method.py": module, "data/small": "1"})
    (project / "data" / "large").write_bytes(bytes(11 << 20))
    call_in_this_process(project, "run", "exp.toml", "--part", "2/2", "--executor", "inline", *QUIET)
    data = (project / "data").rename(tmp_path / "elsewhere")
    run = move_away(next(project.glob("runs/*")), project)
    assert [*read_files(run / "files" / "code")] == ["method.py"]
    output = call_in_this_process(tmp_path, "repeat", run, *QUIET, code=2)
    assert f"because it is large, and which is missing here; put it at {tmp_path / 'data'}" in output
    data.rename(tmp_path / "data")
    assert "identical: 1 of 1 jobs" in call_in_this_process(tmp_path, "repeat", run, *QUIET)
    assert len([*tmp_path.glob("data/*")]) == 2


def test_a_released_run_says_which_module_it_needs(tmp_path: Path) -> None:
    unpack("4ed473b", tmp_path / "old")
    output = call_in_this_process(tmp_path, "repeat", "old/own", *QUIET, code=2)
    assert "has no copy of your module my_file, and the module was not found" in output
    (tmp_path / "my_file.py").write_text("edited = True")
    assert "is another version" in call_in_this_process(tmp_path, "repeat", "old/own", *QUIET, code=2)


def test_a_released_run_without_modules_is_repeated(tmp_path: Path) -> None:
    unpack("4cd385f7", tmp_path / "old")
    run, manifest = tmp_path / "old" / "all", read_manifest(tmp_path / "old" / "all")
    manifest["jobs"] = [job for job in manifest["jobs"] if job["arm"] in ("dpsgd", "divshare")]
    (run / "manifest.json").write_text(json.dumps(manifest))
    result = subprocess.run(
        [*PROGRAM, "repeat", str(run), "--executor", "inline", *QUIET],
        cwd=tmp_path,
        env=ENVIRONMENT,
        capture_output=True,
        text=True,
        check=False,
    )
    # Another CPU may round differently.
    expected = {0: "identical: 2 of 2 jobs", 7: "commit of decentral: 4cd385f7d5 before"}
    assert expected[result.returncode] in result.stdout, result.stderr
    (second,) = tmp_path.glob("runs/*")
    models = sorted(second.glob("*/*/models/*.npy"))
    assert len(models) == 12
    for path in models:
        assert np.allclose(np.load(path), np.load(run / path.relative_to(second)), rtol=1e-3, atol=1e-5)


TORCH_PROJECT = {
    "exp.toml": """
name = "own"
nodes = 2
algorithm = "dpsgd"
topology = "ring"
data = "task:TASK"
files = ["x.npy"]
train = { lr = 0.05, batch = 2, local_steps = 1, optimizer = "steps:Plain", compile = false }
run = { max_rounds = 2, test_after = 1 }
""",
    "steps.py": "import torch\nclass Plain(torch.optim.SGD): ...",
    "task.py": """
import os
import numpy as np
from torch import nn
from decentral import task

x = np.load(os.path.dirname(__file__) + "/x.npy") * float(os.environ.get("FACTOR", 1))
y = np.arange(40) % 2
TASK = task(model=lambda: nn.Linear(4, 2), train=(x[:30], y[:30]), test=(x[30:], y[30:]))
""",
}


@pytest.mark.linux
def test_a_custom_task_and_optimizer_are_repeated_on_a_host(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = tmp_path / "project"
    write_files(project, TORCH_PROJECT)
    np.save(project / "x.npy", np.random.default_rng(0).normal(size=(40, 4)))
    call_in_this_process(project, "run", "exp.toml", "--executor", "inline", *QUIET)
    run = move_away(next(project.glob("runs/*")), project)
    assert sorted(read_files(run / "files" / "code")) == ["steps.py", "task.py", "x.npy"]
    lab = Lab(tmp_path / "hosts", ROOT, monkeypatch, hidden=False)
    lab.host("a")
    (tmp_path / "hosts.toml").write_text(f'[[host]]\nname = "a"\npython = "{sys.executable}"\n')
    output = call_in_this_process(tmp_path, "repeat", run, "--hosts", "hosts.toml", *QUIET)
    assert "identical: 1 of 1" in output
    (second,) = tmp_path.glob("runs/*")
    assert read_manifest(second)["data"] == read_manifest(run)["data"]
    assert "checksum of the data of task:TASK" in call_in_this_process(
        tmp_path, "repeat", run, *QUIET, code=7, FACTOR="2"
    )
