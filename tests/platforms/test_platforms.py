"""What a user does on a laptop, tested on this machine, on a simulated macOS, under Wine and on emulated ARM.

These tests also run on real macOS and Windows, so they must use nothing that only Linux has. README.md in
this folder describes the rigs.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.html_pages import Page
from tests.support.machines import TIMEOUT_S, Machine, open_machine
from tests.support.paths import ROOT

pytestmark = pytest.mark.timeout(2 * TIMEOUT_S)

# On Linux, the other end-to-end tests already cover this machine.
NATIVE = pytest.param("native", marks=pytest.mark.exhaustive if sys.platform == "linux" else pytest.mark.slow)
MACOS = pytest.param("macos", marks=pytest.mark.slow)
WINE = pytest.param("wine", marks=pytest.mark.exhaustive)
ARM = pytest.param("arm", marks=pytest.mark.exhaustive)

SWEEP = """
name = "rates"
nodes = 4
seeds = [1]
topology = "ring"
data = { name = "digits" }
train = { batch = 8, local_steps = 4 }
run = { max_rounds = 10, test_after = 5 }
sweep = { "train.lr" = [0.05, 0.1] }

[[arm]]
name = "D-PSGD"
algorithm = "dpsgd"
"""
SCRIPT = """
import decentral as dc

with open("starts.txt", "a") as starts:
    starts.write("started\\n")
run = dc.run("sweep.toml", out="runs", report=False{options})
run.plot("accuracy").figure.savefig("accuracy.png")
print("arms:", len(dc.read(run.folder).summary))
"""

# The checksums of each job's final models on x86-64 Linux. If results change on purpose, run these tests with
# `-k native` there, and copy the new checksums from the failures.
README_MODELS = {
    "DivShare/seed-1": "15fcd0a9cfb35518",
    "DivShare/seed-2": "ba7e7089e3de64ea",
    "DivShare/seed-3": "f39303b2bd8278cc",
    "D-PSGD/seed-1": "60f8e156d1f5e336",
    "D-PSGD/seed-2": "f6cbb996b78b56b2",
    "D-PSGD/seed-3": "326e65134ffd1b5a",
}
SWEEP_MODELS = {"D-PSGD-lr=0.05/seed-1": "73d2a62364073382", "D-PSGD-lr=0.1/seed-1": "e63060c5ef7f61b5"}
SWEEP_ACCURACIES = ["78.76", "67.76"]


@pytest.fixture(scope="module", params=[NATIVE, MACOS, WINE, ARM])
def machine(request: pytest.FixtureRequest) -> Iterator[Machine]:
    with open_machine(request.param) as opened:
        yield opened


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Return a user's folder with the README's experiment and a sweep. Its name has a space and an accent."""
    path = tmp_path / "my café"
    path.mkdir()
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    (experiment,) = re.findall(r"```toml\n(# my\.toml\n.*?)```", readme, re.DOTALL)
    (path / "my.toml").write_text(experiment, encoding="utf-8")
    (path / "sweep.toml").write_text(SWEEP, encoding="utf-8")
    return path


def find_run(folder: Path) -> Path:
    """Return the only run folder in the user's folder."""
    (manifest,) = folder.glob("runs/*/manifest.json")
    return manifest.parent


def read_manifest(run: Path) -> dict[str, Any]:
    return json.loads((run / "manifest.json").read_bytes())


def hash_models(run: Path) -> dict[str, str]:
    """Return a checksum of the final models of each job."""
    checksums = {}
    for job in run.glob("*/seed-*"):
        parameters = b"".join(np.load(path).tobytes() for path in sorted(job.glob("models/*.npy")))
        checksums[job.relative_to(run).as_posix()] = hashlib.sha256(parameters).hexdigest()[:16]
    return checksums


def count_node_processes(run: Path) -> int:
    """Return the number of different processes in which the run's nodes ran."""
    headers = (path.read_bytes().splitlines()[0] for path in run.glob("*/seed-*/nodes/*.jsonl"))
    return len({json.loads(header)["pid"] for header in headers})


def check_report(run: Path, *phrases: str) -> None:
    """Check that the run has a report with figures and with each of ``phrases``."""
    page = Page((run / "report.html").read_text(encoding="utf-8"))
    assert {"img", "svg"} & set(page.tags)
    assert [phrase for phrase in phrases if not page.contains(phrase)] == []
    assert list(run.glob("figures/*"))


def test_validate_names_the_engine(machine: Machine, folder: Path) -> None:
    plan = machine.decentral(folder, "validate my.toml")
    assert "training engine: compiled steps" in plan


def test_a_process_per_node_is_refused_except_on_linux(machine: Machine, folder: Path) -> None:
    command = "run my.toml --executor processes --out runs"
    if machine.is_linux:
        assert "each job has 10 processes" in machine.decentral(folder, f"{command} --dry-run")
    else:
        message = machine.decentral(folder, command, exit_code=2)
        assert "WSL" in message
        assert "--hosts" in message
        assert not list(folder.glob("runs/*"))


def test_readme_experiment_is_interrupted_and_resumed_with_the_same_models(
    machine: Machine, folder: Path
) -> None:
    def has_checkpoint() -> bool:
        # Unlike Path.glob, os.walk tolerates folders that the run deletes meanwhile.
        return any("checkpoint.json" in names for _, _, names in os.walk(folder / "runs"))

    executor = "--executor inline" if machine.is_linux else ""
    command = f"run my.toml {executor} --set checkpoint.every=10 --out runs"
    machine.decentral(folder, command, ctrl_c_when=has_checkpoint, exit_code=5)
    run = find_run(folder)
    assert read_manifest(run)["state"] == "interrupted"
    assert has_checkpoint()

    output = machine.decentral(folder, f"resume {run.name} --out runs")
    assert "resuming from checkpoint" in output
    manifest = read_manifest(run)
    assert (manifest["state"], manifest["executor"]) == ("done", "inline")
    assert hash_models(run) == README_MODELS
    check_report(run, "DivShare", "92.54", "D-PSGD", "88.31")


@pytest.mark.exhaustive(reason="its smallest case needs about 17 s of CPU time")
def test_sweep_uses_several_processes_and_is_reported_later(machine: Machine, folder: Path) -> None:
    machine.decentral(folder, "run sweep.toml --no-report --out runs")
    run = find_run(folder)
    assert hash_models(run) == SWEEP_MODELS
    # Linux starts a process for each of the 4 nodes of a job. Other systems start one for each job and core.
    cores = read_manifest(run)["hosts"][0]["cores"]
    assert count_node_processes(run) == (8 if machine.is_linux else min(2, cores))

    assert not (run / "report.html").exists()
    machine.decentral(folder, f"report {run.name} --out runs")
    check_report(run, *SWEEP_ACCURACIES)


@pytest.mark.exhaustive(reason="its smallest case needs about 10 s of CPU time")
def test_script_without_a_main_guard_runs_once(machine: Machine, folder: Path) -> None:
    options = ', executor="inline"' if machine.is_linux else ""
    (folder / "script.py").write_text(SCRIPT.format(options=options), encoding="utf-8")
    assert "arms: 2" in machine.run(folder, "script.py")
    assert (folder / "starts.txt").read_text(encoding="utf-8") == "started\n"
    assert (folder / "accuracy.png").read_bytes().startswith(b"\x89PNG")
    assert hash_models(find_run(folder)) == SWEEP_MODELS


@pytest.mark.exhaustive(reason="its smallest case needs about 14 s of CPU time")
def test_inline_training_by_torch_finishes(machine: Machine, folder: Path) -> None:
    """On ARM Linux, a job that is forked after torch has started its threads must not wait for them."""
    options = "--set train.compile=false --executor inline --no-report"
    output = machine.decentral(folder, f"run sweep.toml {options} --out runs")
    run = find_run(folder)
    assert {job["engine"] for job in read_manifest(run)["jobs"]} <= {"batched", "eager"}
    # torch rounds differently on each platform, so only the accuracies are compared.
    accuracies = re.findall(r"\d+\.\d+", re.search(r"^ D-PSGD .*", output, re.MULTILINE)[0])
    assert list(map(float, accuracies)) == pytest.approx(list(map(float, SWEEP_ACCURACIES)), abs=0.5)


@pytest.mark.exhaustive(reason="it needs Windows Python under Wine, which CI does not set up")
@pytest.mark.parametrize("machine", [WINE], indirect=True)
def test_pip_installs_from_a_clone_without_symlinks(machine: Machine, folder: Path) -> None:
    """The clone has the last commit, with the settings that Git for Windows uses by default."""
    settings = ["-c", "core.symlinks=false", "-c", "core.autocrlf=true"]
    subprocess.run(["git", "clone", "--quiet", *settings, ROOT, folder / "clone"], check=True)
    assert not [path for path in (folder / "clone").rglob("*") if path.is_symlink()]
    installed = replace(machine, variables=machine.variables | {"PYTHONPATH": str(folder / "packages")})
    options = ["--no-index", "--no-deps", "--no-build-isolation", "--no-compile", "--target", "packages"]
    installed.run(folder, "-m", "pip", "--isolated", "install", *options, "./clone")

    installed.decentral(folder, "run sweep.toml --out runs")
    run = find_run(folder)
    assert hash_models(run) == SWEEP_MODELS
    check_report(run, *SWEEP_ACCURACIES)
