"""A frozen host that shares the run folder cannot damage a restarted job when it wakes up."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from decentral.launch.run_folder.folder import JobFolder
from tests.lab.experiments import finite_experiment
from tests.lab.fixtures import ORPHAN_TIMEOUT_S
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.launching import Run
from tests.lab.requirements import find_unmet_requirement
from tests.lab.view import python_folders
from tests.support.lab_faults import (
    RECOVER_QUICKLY,
    assert_finishes_undisturbed,
    count_saved_rounds,
    list_processes,
    run_undisturbed,
    suspend,
)
from tests.support.waiting import have_all_exited, wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]
HEAD_START_S = 3.0
"""For how long the old workers may run before their agent wakes up and kills them."""


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    """Two hosts that can write to ``tmp_path``."""
    if reason := find_unmet_requirement():
        pytest.skip(reason)
    with Lab(2, shown=[*python_folders(), tmp_path]) as found:
        for host in found.hosts:
            found.exec(host, "mount", "-o", "remount,bind,rw", str(tmp_path))
        yield found


def read_files(job: JobFolder) -> dict[Path, bytes]:
    """Return the contents of a job's files, except for what the processes on h1 have printed."""
    return {
        path: path.read_bytes() for path in job.path.rglob("*") if path.is_file() and path != job.log("h1")
    }


@pytest.mark.exhaustive(reason="it needs its own hosts, and a job that outlasts a freeze and a restart")
@pytest.mark.parametrize(
    ("layout", "rounds"),
    [(("--spread", "nodes"), 250), (("--spread", "runs", "--executor", "inline"), 3000)],
    ids=["spread job", "inline job"],
)
def test_old_processes_cannot_write_into_the_restarted_job(
    layout: tuple[str, ...], rounds: int, lab: Lab, tmp_path: Path
) -> None:
    experiment = finite_experiment(rounds)
    expected = run_undisturbed(tmp_path / "here", experiment)
    hosts = write_hosts(lab, tmp_path / "hosts.toml", cores=1)
    with Run(tmp_path / "run", experiment, "--hosts", hosts, *layout, *RECOVER_QUICKLY) as run:
        run.wait_for_checkpoints()
        (job,) = run.job_folders
        old_workers = list_processes(lab, 1, "worker")
        assert any(file.path == str(job.node_log(0)) for each in old_workers for file in each.open_files())
        with suspend([psutil.Process(process.pid) for process in lab.processes(1)]):
            lab.pull_cable(1)
            run.wait_for_output("resuming from checkpoint")
            first_rounds = run.restarts[0]["rounds"]
            run.wait_for("no new checkpoint", lambda: count_saved_rounds(job) > first_rounds)
            with suspend(list_processes(lab, 2, "worker")):
                before = read_files(job)
                for worker in old_workers:
                    worker.resume()
                with suppress(AssertionError):
                    wait_for("the old workers", lambda: have_all_exited(old_workers), HEAD_START_S)
                after = read_files(job)
        assert [path for path in before | after if before.get(path) != after.get(path)] == []
        wait_for("processes remain on h1", lambda: not lab.processes(1), ORPHAN_TIMEOUT_S)
        assert_finishes_undisturbed(run, expected)
