"""``launch/cluster.sbatch`` requeues itself on a Slurm cluster, and continues its run until it is done."""

from __future__ import annotations

import json
import re
import secrets
import shlex
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from decentral.launch.run_folder.checkpoints import find_latest_checkpoint
from decentral.launch.run_folder.folder import JobFolder
from tests.lab.experiments import endless_experiment, finite_experiment
from tests.lab.slurm import Slurm
from tests.lab.view import ROOT
from tests.support.lab_faults import Output, run_undisturbed
from tests.support.resumed_runs import read_reproducible_output
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(900)]
TIMEOUT_S = 200.0
ROUNDS = 400
OPTIONS = "--out", "my runs", "--no-report"
FREQUENT_CHECKPOINTS = "--set", "checkpoint.auto_every_s=0.5"


class Submitter:
    """Submits the batch script from a new folder on h1, where it also runs. The hosts share no disk."""

    def __init__(self, slurm: Slurm) -> None:
        self._lab = slurm.lab
        self._workplace = f"/srv/{secrets.token_hex(4)}"
        self._lab.exec(1, "mkdir", self._workplace)
        self.folder = self._lab.disk(1, self._workplace)
        program = self.folder / "decentral"
        python = shlex.quote(sys.executable)
        program.write_text(
            f'#!/bin/sh\nPYTHONPATH={shlex.quote(str(ROOT))} exec {python} -P -m decentral "$@"'
        )
        program.chmod(0o755)

    def call(self, *command: str) -> str:
        """Run ``command`` in the folder, and return its output."""
        script = f'cd {self._workplace} && PATH=$PWD:$PATH exec "$@"'
        return self._lab.exec(1, "sh", "-c", script, "sh", *command).stdout.strip()

    def submit(self, sbatch_options: list[str], *arguments: str) -> str:
        """Submit the script, and return the ID of the Slurm job."""
        script = str(ROOT / "launch" / "cluster.sbatch")
        return self.call("sbatch", "--parsable", "--nodelist=h1", *sbatch_options, script, *arguments)

    @property
    def log(self) -> str:
        """The output of all Slurm jobs."""
        return "".join(path.read_text() for path in sorted(self.folder.glob("decentral-*.log")))

    @property
    def runs(self) -> list[Path]:
        """The run folders, from the oldest to the newest."""
        return sorted(path.parent for path in self.folder.glob("my runs/*/manifest.json"))

    def wait_for_checkpoint(self, runs: int, rounds: int = 0) -> None:
        """Wait until there are ``runs`` run folders, and the last one has saved more than ``rounds``."""
        wait_for("no new run", lambda: len(self.runs) == runs, TIMEOUT_S)

        def has_checkpoint() -> bool:
            found = [find_latest_checkpoint(JobFolder(job))[0] for job in self.runs[-1].glob("*/seed-*")]
            return any(checkpoint is not None and checkpoint.rounds > rounds for checkpoint in found)

        wait_for("no checkpoint", has_checkpoint, TIMEOUT_S)

    def announce_time_limit(self, job: str) -> None:
        self.call("scancel", "--batch", "--signal=USR1", job)

    def start_after_requeue(self, job: str) -> None:
        """Wait until ``job`` is requeued, and skip the two minutes for which Slurm would hold it."""
        wait_for(
            "no requeue", lambda: self.call("squeue", "-hj", job, "-o", "%T") in ("PENDING", ""), TIMEOUT_S
        )
        assert "is requeued" in self.log, self.log
        time.sleep(2)  # Slurm rejects a job that starts in the second in which its credential was revoked.
        self.call("scontrol", "update", f"JobId={job}", "StartTime=now")

    def wait_until_queue_is_empty(self) -> None:
        wait_for("Slurm jobs remain", lambda: not self.call("squeue", "-h"), TIMEOUT_S)


@pytest.fixture
def submitter(slurm3: Slurm) -> Iterator[Submitter]:
    found = Submitter(slurm3)
    yield found
    print(found.log)


def read_finished_run(run: Path) -> Output:
    manifest = json.loads((run / "manifest.json").read_text())
    assert manifest["state"] == "done"
    assert not (run / "report.html").exists()
    return [read_reproducible_output(JobFolder(run / job["folder"])) for job in manifest["jobs"]]


@pytest.mark.exhaustive(reason="two Slurm jobs must each run long enough to be requeued")
def test_run_and_its_extension_continue_until_they_are_done(submitter: Submitter, tmp_path: Path) -> None:
    (submitter.folder / "my.toml").write_text(finite_experiment(ROUNDS))
    job = submitter.submit(["-N3"], "my.toml", *OPTIONS, "--spread", "nodes", *FREQUENT_CHECKPOINTS)
    submitter.wait_for_checkpoint(runs=1)
    submitter.announce_time_limit(job)
    submitter.start_after_requeue(job)
    submitter.wait_until_queue_is_empty()
    (run,) = submitter.runs
    assert read_finished_run(run) == run_undisturbed(tmp_path / "short", finite_experiment(ROUNDS))
    assert "resuming from checkpoint" in submitter.log

    job = submitter.submit(["-N3"], "--resume", run.name, *OPTIONS, "--set", f"run.max_rounds={2 * ROUNDS}")
    submitter.wait_for_checkpoint(runs=2, rounds=ROUNDS)
    submitter.announce_time_limit(job)
    submitter.start_after_requeue(job)
    submitter.wait_until_queue_is_empty()
    _, longer = submitter.runs
    assert read_finished_run(longer) == run_undisturbed(tmp_path / "long", finite_experiment(2 * ROUNDS))
    assert not list(submitter.folder.glob(".decentral-*"))


@pytest.mark.exhaustive(reason="two Slurm tasks must run long enough for a requeue")
def test_array_task_continues_its_own_part(submitter: Submitter, tmp_path: Path) -> None:
    """The last task has the ID of the whole array, but must not requeue the other task."""
    experiment = finite_experiment(2 * ROUNDS, seeds=2)
    (submitter.folder / "my.toml").write_text(experiment)
    array = submitter.submit(["-N1", "--array=1-2"], "my.toml", *OPTIONS, *FREQUENT_CHECKPOINTS)
    submitter.wait_for_checkpoint(runs=2)
    submitter.announce_time_limit(f"{array}_2")
    submitter.start_after_requeue(f"{array}_2")
    submitter.wait_until_queue_is_empty()
    found = [job for run in submitter.runs for job in read_finished_run(run)]
    assert found == run_undisturbed(tmp_path, experiment)


@pytest.mark.exhaustive(reason="Slurm takes up to a minute to announce a time limit")
def test_time_limit_saves_and_requeues_but_scancel_does_not_requeue(submitter: Submitter) -> None:
    """Slurm itself sends the signal, within a minute. The run has no checkpoint before the signal."""
    (submitter.folder / "my.toml").write_text(endless_experiment(nodes=4, rounds=100_000))
    job = submitter.submit(["-N2", "--time=5"], "my.toml", *OPTIONS, "--spread", "nodes")
    wait_for("no stop", lambda: "saving a checkpoint before stopping" in submitter.log, TIMEOUT_S)
    submitter.start_after_requeue(job)
    resumed = re.compile(r"resuming from checkpoint 1, round [1-9].*hosts: running", re.DOTALL)
    wait_for("no resume", lambda: resumed.search(submitter.log), TIMEOUT_S)
    submitter.call("scancel", job)
    submitter.wait_until_queue_is_empty()
    assert submitter.log.count("is requeued") == 1
    assert len(submitter.runs) == 1


@pytest.mark.exhaustive(reason="it waits for two jobs in the queue of Slurm")
def test_resume_command_is_printed_if_requeueing_is_forbidden(submitter: Submitter) -> None:
    (submitter.folder / "my.toml").write_text(endless_experiment(nodes=4, rounds=100_000))
    job = submitter.submit(["-N1", "--no-requeue"], "my.toml", *OPTIONS, *FREQUENT_CHECKPOINTS)
    submitter.wait_for_checkpoint(runs=1)
    submitter.announce_time_limit(job)
    submitter.wait_until_queue_is_empty()
    _, _, *arguments = shlex.split(submitter.log.splitlines()[-1])
    assert arguments[0] == "--resume"
    job = submitter.submit(["-N1"], *arguments)
    wait_for("no resume", lambda: "resuming from checkpoint" in submitter.log, TIMEOUT_S)
    submitter.call("scancel", job)
    submitter.wait_until_queue_is_empty()
