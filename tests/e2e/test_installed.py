"""The installed wheel works like the checkout, with the lowest supported versions, and on Python 3.14."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import site
import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

import decentral as dc
from decentral.launch.run_folder.folder import JobFolder
from tests.support.checkouts import build, copy_checkout
from tests.support.paths import ROOT
from tests.support.resumed_runs import read_reproducible_output
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]
README = (ROOT / "README.md").read_text(encoding="utf-8")
CUSTOM_MODEL_PAGE = (ROOT / "docs/guides/own-model.md").read_text(encoding="utf-8")
MODEL = re.findall(r"```python\n(# my_file\.py.*?)```", CUSTOM_MODEL_PAGE, re.DOTALL)[0]
EXPERIMENT = re.findall(r"```toml\n(# my\.toml.*?)```", README, re.DOTALL)[0]
SCRIPT = """
import decentral as dc
import nodes

if __name__ == "__main__":
    run = dc.run("my.toml", seeds=[1], set={"data.name": "nodes:TASK", "run.max_rounds": 3})
    print(len(run.scores), run.summary["node_avg"].between(0.3, 1).all())
"""
EXAMPLES_SCRIPT = """
from pathlib import Path

import decentral as dc

for file in sorted(Path("examples").glob("*/experiment.toml")):
    run = dc.run(file, seeds=[1], set={"run.max_rounds": 2}, executor="inline", report=False)
    print("finished", file.parent.name, run.summary["node_avg"].notna().all())
"""
VERSION_DEPENDENT_TESTS = (
    "unit/launch/user_code/test_content_digest.py",
    "e2e/test_debugger.py::test_script_debugs_set_trace_and_explains_missing_input",
)
LAZY_MODULE = """
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

import torch

if TYPE_CHECKING:
    from collections.abc import Iterable

    from decentral.node import Node
    from decentral.topology.graphs import Topology


@dataclass(frozen=True, kw_only=True)
class Solo:
    synchronous: ClassVar[bool] = False
    local_steps: int
    topology: Topology
    scale: Factor = 0.5

    def run(self, node: Node) -> None:
        node.fragments()
        for _ in node.rounds():
            node.train(steps=self.local_steps)


class Plain(torch.optim.SGD):
    def __init__(self, parameters: Iterable, lr: float) -> None:
        super().__init__(parameters, lr=lr)


Factor = float
"""
"""Annotations that are valid since Python 3.14: their names are defined later, or never."""
LAZY_EXPERIMENT = """
name = "lazy"
nodes = 3
topology = "ring"
algorithm = { name = "lazy:Solo", scale = 0.25 }
data.name = "digits"
train = { lr = 0.05, batch = 2, local_steps = 1, optimizer = "lazy:Plain" }
run = { max_rounds = 2, test_after = 1 }
"""


class Environment:
    """A Python environment whose commands run in an empty folder and cannot see this checkout."""

    def __init__(self, path: Path, folder: Path) -> None:
        self.path, self.folder = path, folder
        self.variables = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        self.variables.pop("PYTHONDONTWRITEBYTECODE", None)  # Modules are compiled once, on first use.
        self.variables.pop("PYTEST_ADDOPTS", None)  # It may name plugins that this environment lacks.

    def run(self, *arguments: str) -> str:
        """Run a program of this environment, assert that it succeeds, and return its output."""
        command = [f"{self.path}/bin/{arguments[0]}", *arguments[1:]]
        result = subprocess.run(
            command,
            cwd=self.folder,
            env=self.variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert result.returncode == 0, result.stdout
        return result.stdout

    def create(self, python: str, torch: str) -> None:
        """Install Python and torch from conda-forge, because PyPI has only torch's large CUDA build."""
        packages = [f"python={python}", "pip", f"pytorch={torch}=cpu_generic*", "libopenblas=*=openmp*"]
        command = ["micromamba", "create", "-y", "-q", "--no-pyc", "-p", str(self.path), "-c", "conda-forge"]
        subprocess.run([*command, *packages], check=True)

    def install(self, *arguments: str) -> None:
        """Build decentral and install it, with further ``arguments`` for pip."""
        # By default, setuptools builds in the checkout, where parallel tests would collide.
        settings = self.path / "build.cfg"
        settings.write_text(f"[build]\nbuild_base = {self.path}/build\n[egg_info]\negg_base = {self.path}\n")
        self.variables["DIST_EXTRA_CONFIG"] = str(settings)
        self.run("pip", "install", "-q", "--no-compile", str(ROOT), *arguments)

    def create_from_wheel(self, wheel: Path) -> None:
        """Install only ``wheel``, and borrow its dependencies from the Python that runs the tests."""
        venv.create(self.path, symlinks=True)
        pip = [sys.executable, "-m", "pip", "--isolated", "--python", f"{self.path}/bin/python"]
        command = [*pip, "install", "-q", "--no-index", "--no-deps", "--no-compile", str(wheel)]
        subprocess.run(command, cwd=self.folder, env=self.variables, check=True)
        (packages,) = self.path.glob("lib/python*/site-packages")
        # Python ignores the .pth files in these folders, so the editable installation stays invisible.
        (packages / "dependencies.pth").write_text("\n".join(site.getsitepackages()), encoding="utf-8")

    def packages(self) -> set[str]:
        """Return the names of the entries in site-packages."""
        return {path.name for path in self.path.glob("lib/python*/site-packages/*")} - {"__pycache__"}


@pytest.fixture
def user(tmp_path: Path) -> Iterator[Environment]:
    """An environment that the test must create. That takes a minute, so each test checks several things."""
    if shutil.which("micromamba") is None:
        pytest.skip("micromamba is needed to install Python")
    environment = Environment(tmp_path / "environment", tmp_path / "empty")
    environment.folder.mkdir()
    yield environment
    shutil.rmtree(environment.path, ignore_errors=True)


def test_installed_wheel_gives_the_results_of_the_checkout(tmp_path: Path) -> None:
    """The installed command runs the README's experiment with a process per node. Nothing is downloaded."""
    user = Environment(tmp_path / "environment", tmp_path / "empty")
    user.folder.mkdir()
    checkout = copy_checkout(tmp_path / "checkout", links=True)
    user.create_from_wheel(build(checkout, "wheel"))
    shutil.rmtree(checkout)
    imported = user.run("python", "-c", "import decentral; print(decentral.__file__)")
    assert Path(imported.strip()).is_relative_to(user.path)

    experiment = user.folder / "my.toml"
    experiment.write_text(EXPERIMENT, encoding="utf-8")
    options = ("--seeds", "1", "--set", "run.max_rounds=4", "--executor", "processes")
    user.run("decentral", "run", "my.toml", *options)
    (run,) = user.folder.glob("results/runs/my-*")
    assert (run / "report.html").stat().st_size > 10_000

    expected = dc.run(
        experiment, seeds=[1], set={"run.max_rounds": 4}, executor="inline", out=tmp_path, report=False
    )
    assert expected.logs.jobs
    for job in expected.logs.jobs:
        output = read_reproducible_output(JobFolder(run / job.folder))
        assert any("model" in entry for entry in output)
        assert output == read_reproducible_output(JobFolder(expected.folder / job.folder))


@pytest.mark.exhaustive(reason="it downloads and installs another Python with torch")
def test_examples_and_lazy_annotations_work_on_python_3_14(user: Environment, tmp_path: Path) -> None:
    user.create(python="3.14", torch="2.10")
    constraints = tmp_path / "constraints.txt"
    constraints.write_text(re.sub(r"(?m)^torch==.*", "", (ROOT / "constraints.txt").read_text()))
    user.install("-c", str(constraints), "hypothesis", "pytest", "pytest-timeout")

    shutil.copytree(ROOT / "examples", user.folder / "examples")
    finished = re.findall(r"finished (\w+) True", user.run("python", "-c", EXAMPLES_SCRIPT))
    assert finished == sorted(path.parent.name for path in ROOT.glob("examples/*/experiment.toml"))

    (user.folder / "lazy.py").write_text(LAZY_MODULE, encoding="utf-8")
    (user.folder / "lazy.toml").write_text(LAZY_EXPERIMENT, encoding="utf-8")
    assert "reused" not in user.run("decentral", "run", "lazy.toml")
    assert "reused" in user.run("decentral", "run", "lazy.toml", "--reuse", "--no-report")

    tests = [f"{ROOT}/tests/{name}" for name in VERSION_DEPENDENT_TESTS]
    user.run("pytest", "-p", "no:cacheprovider", f"--basetemp={tmp_path / 'pytest'}", *tests)


@pytest.mark.exhaustive(reason="it downloads and installs old versions of all packages")
def test_installed_copy_works_with_the_lowest_versions(user: Environment) -> None:
    lowest = ROOT / "tests" / "lowest.txt"
    user.create(python="3.11", torch=re.findall(r"(?m)^torch==(.*)", lowest.read_text())[0])
    user.install("-c", str(lowest))
    installed = user.packages()
    (user.folder / "my.toml").write_text(EXPERIMENT, encoding="utf-8")

    check_readme_experiment_runs_and_writes_a_report(user)
    check_user_module_may_share_its_name_with_a_subpackage(user)
    check_interrupted_run_resumes(user)

    user.run("pip", "uninstall", "-q", "-y", "decentral")
    assert user.packages() == {name for name in installed if name.partition("-")[0] != "decentral"}


def check_readme_experiment_runs_and_writes_a_report(user: Environment) -> None:
    output = user.run("decentral", "run", "my.toml", "--seeds", "1", "--set", "run.max_rounds=8")
    assert "reached 70 % accuracy" in output
    (run,) = user.folder.glob("results/runs/my-*")
    assert (run / "report.html").stat().st_size > 10_000
    assert json.loads((run / "manifest.json").read_text())["git"]["commit"]
    assert "done at" in user.run("decentral", "status", run.name)
    assert "can run on this machine" in user.run("decentral", "doctor")
    shutil.rmtree(run)


def check_user_module_may_share_its_name_with_a_subpackage(user: Environment) -> None:
    (user.folder / "nodes.py").write_text(MODEL, encoding="utf-8")
    (user.folder / "script.py").write_text(SCRIPT, encoding="utf-8")
    assert re.search(r"^\d+ True$", user.run("python", "script.py"), re.MULTILINE)


def check_interrupted_run_resumes(user: Environment) -> None:
    options = ("--set", "run.time_limit_s=6", "--set", "checkpoint.every=5", "--seeds", "1", "--out", "cut")
    command = [f"{user.path}/bin/decentral", "run", "my.toml", *options]
    with subprocess.Popen(command, cwd=user.folder, env=user.variables, stderr=subprocess.DEVNULL) as process:
        wait_for("a checkpoint", lambda: [*user.folder.glob("cut/*/*/*/checkpoints/*/checkpoint.json")], 120)
        process.send_signal(signal.SIGINT)
    assert process.returncode == 5
    (run,) = user.folder.glob("cut/*")
    assert "resuming from checkpoint" in user.run("decentral", "resume", str(run))
