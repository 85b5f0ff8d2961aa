"""Runs the cases through the command line of a checkout."""

from __future__ import annotations

import json
import os
import pickle
import shutil
import subprocess
import sys
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import numpy as np

from tests.lab.view import ROOT
from tests.regression.cases import COMMON, SEED, Case, format_experiment
from tests.regression.platforms import pin_dispatch

CHECKOUT = Path(os.environ.get("DECENTRAL_REGRESSION_CHECKOUT", ROOT)).resolve()
"""The checkout whose code runs."""
RESULTS = Path(os.environ.get("DECENTRAL_REGRESSION_RESULTS", Path(__file__).with_name("results"))).resolve()
"""The folder of the stored results."""


class Workspace:
    """A folder with an experiment, its data and one run.

    Args:
        folder: where the experiment and the run are.
        cache: the cache of datasets and compiled code, which several workspaces may share.
        dispatch: environment variables that choose CPU kernels; by default ``pin_dispatch()``.
    """

    def __init__(self, folder: Path, cache: Path, dispatch: Mapping[str, str] | None = None) -> None:
        if not (CHECKOUT / "decentral" / "__main__.py").is_file():  # Python would use the installed package.
            raise ValueError(f"{CHECKOUT} is not a checkout of decentral; fix DECENTRAL_REGRESSION_CHECKOUT")
        self.folder = folder
        self._environment = {
            **os.environ,
            **(pin_dispatch() if dispatch is None else dispatch),
            "PYTHONPATH": f"{CHECKOUT}{os.pathsep}{folder}",
            "DECENTRAL_DATA": str(folder / "data"),
            "DECENTRAL_CACHE": str(cache),
        }

    @property
    def run_folder(self) -> Path:
        (folder,) = (self.folder / "runs").glob("regression-*")
        return folder

    def job_folder(self, case: Case) -> Path:
        return self.run_folder / case.name / f"seed-{SEED}"

    def run(self, cases: Sequence[Case], *arguments: str, checkpoints: bool = False) -> dict[str, str]:
        """Run the cases as arms of one experiment, so that torch is imported only once.

        Returns:
            An error message for each case that failed, by name.
        """
        _write_cifar(self.folder / "data" / "cifar-10-batches-py")
        shutil.copy(Path(__file__).with_name("tasks.py"), self.folder / "regression_tasks.py")
        arms = [{"name": case.name, **case.settings} for case in cases]
        if checkpoints:
            for arm, case in zip(arms, cases, strict=True):
                arm["checkpoint.every"] = case.checkpoint_every
        (self.folder / "regression.toml").write_text(format_experiment(COMMON, arms), encoding="utf-8")
        return self._call(cases, "run", "regression.toml", "--out", "runs", "--no-report", *arguments)

    def resume(self, cases: Sequence[Case]) -> dict[str, str]:
        """Resume the finished cases from their oldest checkpoints, and return errors like ``run``."""
        rewind(self.run_folder, [case.name for case in cases])
        headers = {case.name: read_header(self.job_folder(case)) for case in cases}
        errors = self._call(cases, "resume", str(self.run_folder), "--no-report")
        for case in cases:
            if case.name not in errors and read_header(self.job_folder(case)) != headers[case.name]:
                errors[case.name] = "the job was restarted instead of resumed from a checkpoint"
        return errors

    def _call(self, cases: Sequence[Case], *arguments: str) -> dict[str, str]:
        command = [sys.executable, "-P", "-m", "decentral", *arguments]
        done = subprocess.run(
            command, cwd=self.folder, env=self._environment, capture_output=True, text=True, check=False
        )
        if done.returncode == 0:
            return {}
        message = f"decentral {arguments[0]} exited with code {done.returncode}:\n{done.stderr[-4000:]}"
        manifests = self.folder.glob("runs/*/manifest.json")
        jobs = [job for path in manifests for job in json.loads(path.read_bytes())["jobs"]]
        finished = {job["arm"] for job in jobs if job["state"] == "done"}
        failed = [case for case in cases if case.name not in finished] or cases
        return {case.name: message for case in failed}


def rewind(run: Path, arms: Collection[str]) -> None:
    """Make finished jobs look as if they were killed soon after their oldest checkpoint."""
    manifest = json.loads((run / "manifest.json").read_text(encoding="utf-8"))
    manifest["state"] = "running"
    for entry in manifest["jobs"]:
        if entry["arm"] in arms:
            entry["state"] = "running"
            for checkpoint in list_checkpoints(run / entry["folder"])[1:]:
                shutil.rmtree(checkpoint)
            for model in (run / entry["folder"]).glob("models/*"):
                model.unlink()
    (run / "manifest.json").write_text(json.dumps(manifest), encoding="utf-8")


def list_checkpoints(job: Path) -> list[Path]:
    """Return the folders of a job's complete checkpoints, oldest first."""
    folders = (path.parent for path in job.glob("checkpoints/*/checkpoint.json"))
    return sorted(folders, key=lambda folder: int(folder.name))


def read_header(job: Path) -> str:
    """Return the first line of node 0's log. It has the start time, so a restart changes it."""
    return (job / "nodes" / "000.jsonl").read_text(encoding="utf-8").partition("\n")[0]


def _write_cifar(folder: Path) -> None:
    """Write 30 training and 6 test images of noise in the layout of CIFAR-10."""
    folder.mkdir(parents=True)
    rng = np.random.default_rng(0)
    for name in (*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"):
        pixels, labels = rng.integers(0, 256, (6, 3072), dtype=np.uint8), rng.integers(0, 10, 6).tolist()
        (folder / name).write_bytes(pickle.dumps({b"data": pixels, b"labels": labels}, protocol=2))
