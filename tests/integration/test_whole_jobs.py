"""Whole jobs on single hosts: results are bit-identical, and a lost host's jobs move elsewhere."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from decentral.errors import ConfigError
from decentral.launch.cli.options import ExecutorName
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.placement.spread import find_eligible_hosts
from decentral.launch.plan.study import load_study_file
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import run_experiment
from tests.support.fleets import clean_up_after_killed_agent, make_loopback_hosts
from tests.support.harness import SilentDisplay, arm, run_for_outcome
from tests.support.resumed_runs import read_reproducible_output
from tests.support.tiers import mark_exhaustive

pytestmark = pytest.mark.slow

EXPERIMENT = """
name = "work"
nodes = 8
seeds = [1, 2, 3]
data = { name = "quadratic", d = 64 }
train = { lr = 0.05, batch = 2, local_steps = 2 }
run = { max_rounds = 40, test_after = 5 }
[[arm]]
name = "Mosaic"
algorithm = "mosaic"
topology = { name = "regular", degree = 3 }
fragments = { count = 4, map = "global" }
[[arm]]
name = "DivShare"
algorithm = { name = "divshare", recipients = 3 }
fragments = { count = 4, map = "global" }
network = { name = "star", fast_mbps = 0.01 }
"""


@pytest.fixture
def work(tmp_path: Path) -> Callable[..., Path]:
    def work(executor: ExecutorName, hosts: int, *overrides: str, display: Any = None) -> Path:
        """Run the experiment without writing a report, and return the run folder."""
        file = tmp_path / "work.toml"
        file.write_text(EXPERIMENT, encoding="utf-8")
        options = RunOptions(
            out=tmp_path / f"{executor}-{hosts}-{len(overrides)}",
            command=("decentral", "run"),
            executor=executor,
            hosts=make_loopback_hosts(hosts, local=True) if hosts else None,
            report=False,
            reuse=False,
        )
        return run_experiment(load_study_file(file, overrides), options, display or SilentDisplay())

    return work


def read_jobs(run: Path) -> dict[str, dict[str, Any]]:
    listed = json.loads((run / "manifest.json").read_text())["jobs"]
    return {f"{job['arm']} {job['seed']}": job for job in listed}


def read_results(run: Path) -> dict[str, Any]:
    return {
        name: read_reproducible_output(JobFolder(run / job["folder"])) for name, job in read_jobs(run).items()
    }


@pytest.mark.parametrize("executor", mark_exhaustive(["processes", "inline"], except_for=["inline"]))
def test_whole_jobs_on_hosts_are_bit_identical_to_one_machine(
    executor: str, work: Callable[..., Path]
) -> None:
    """In CI, the test of a lost host checks the same with a process per node."""
    run = work(executor, 3)
    assert read_results(run) == read_results(work("inline", 0))
    placements = [job["placement"] for job in read_jobs(run).values()]
    assert all(list(placement.values()) == ["0-7"] for placement in placements), (
        "each job must run on one host"
    )
    assert len({host for placement in placements for host in placement}) > 1


class KillsHost(SilentDisplay):
    """A display that kills a host's agent as soon as a node on that host has finished ten rounds.

    Args:
        out: the folder that contains the run folder.
        brake: the file that releases the jobs. The display creates it after the kill.
    """

    def __init__(self, out: Path, brake: Path) -> None:
        super().__init__()
        self._out = out
        self._brake = brake
        self.killed = ""

    def progress(self, node: int, round_: int, train_loss: float | None) -> None:
        if self.killed or round_ < 10:
            return
        (manifest,) = self._out.glob("*/manifest.json")
        (self.killed,) = self._selected.hosts
        hosts = json.loads(manifest.read_text())["hosts"]
        os.kill(next(host["pid"] for host in hosts if host["host"] == self.killed), signal.SIGKILL)
        self._brake.touch()


@pytest.mark.parametrize("executor", mark_exhaustive(["processes", "inline"], except_for=["processes"]))
@pytest.mark.parametrize(
    "checkpoints",
    [
        pytest.param((), id="from the start", marks=pytest.mark.exhaustive),
        pytest.param(("checkpoint.every=5",), id="from a checkpoint"),
    ],
)
def test_jobs_of_a_lost_host_move_to_other_hosts(
    executor: str, checkpoints: tuple[str, ...], work: Callable[..., Path], tmp_path: Path
) -> None:
    """No job can finish before the host is lost, however late the launcher learns of the progress."""
    brake = tmp_path / "brake"
    held = (
        'data.name="tests.support.slow_task:Leisurely"',
        f"data.brake={json.dumps(str(brake))}",
        "data.hold_at=12",  # Even with three trainers, which count separately, a node stops before round 40.
        "nodes=4",
        "seeds=[1, 2]",
    )
    overrides = (*held, *checkpoints)
    killer = KillsHost(tmp_path / f"{executor}-3-{len(overrides)}", brake)
    run = work(executor, 3, *overrides, display=killer)
    clean_up_after_killed_agent()
    jobs = read_jobs(run).values()
    assert {job["state"] for job in jobs} == {"done"}
    assert all(list(job["placement"].values()) == ["0-3"] for job in jobs), "each job must run on one host"
    # The lost host answers again at once, so a restarted job may return to it.
    causes = [restart["cause"] for job in jobs for restart in job.get("restarts", ())]
    assert any(f"host {killer.killed}" in cause for cause in causes)
    assert read_results(run) == read_results(work("inline", 0, *held))
    assert any(
        "there is no checkpoint" in note or "resuming from checkpoint" in note for note in killer.notes
    )


FAILING_TASK = """
import os
from dataclasses import dataclass
from pathlib import Path

from decentral.errors import PreflightError
from decentral.tasks.synthetic import Quadratic


@dataclass(frozen=True, kw_only=True)
class Lacking(Quadratic):
    def load(self):
        if os.getpid() != {launcher}:
            try:
                Path({found!r}).touch(exist_ok=False)
            except FileExistsError:
                pass
            else:
                raise PreflightError("no room in /tmp")
        return super().load()
"""


def test_jobs_finish_elsewhere_after_a_preflight_error_on_one_host(
    work: Callable[..., Path], tmp_path: Path
) -> None:
    text = FAILING_TASK.format(launcher=os.getpid(), found=str(tmp_path / "found"))
    (tmp_path / "lacking.py").write_text(text, encoding="utf-8")
    run = work("inline", 3, 'data.name="lacking:Lacking"', "run.max_rounds=5")
    assert (tmp_path / "found").exists()
    assert {job["state"] for job in read_jobs(run).values()} == {"done"}


def test_losing_a_host_without_jobs_is_harmless(tmp_path: Path) -> None:
    with closing(ClusterExecutor(make_loopback_hosts(2, local=True))) as executor:
        facts = executor.wait_for_hosts()
        executor.use_one_host_per_job(["h1"])
        os.kill(facts["h2"]["pid"], signal.SIGKILL)
        for seed in (1, 2):
            outcome = run_for_outcome(arm(nodes=4), tmp_path / str(seed), seed=seed, executor=executor)
            assert outcome.state == "done", outcome.cause


def test_selection_of_hosts_eligible_for_whole_jobs(tmp_path: Path) -> None:
    (tmp_path / "work.toml").write_text(EXPERIMENT, encoding="utf-8")
    runs, hosts = load_study_file(tmp_path / "work.toml").jobs, make_loopback_hosts(3)
    all_hosts = ["h1", "h2", "h3"]
    assert find_eligible_hosts(runs, hosts, {}, "auto", inline=False) == all_hosts
    assert find_eligible_hosts(runs, hosts, {"h2": {"memory_available": 1 << 20}}, "auto", inline=False) == [
        "h1",
        "h3",
    ]
    low_memory = {name: {"memory_available": 1 << 20} for name in ("h1", "h2")}
    assert find_eligible_hosts(runs, hosts, low_memory, "auto", inline=False) == ["h3"]
    assert find_eligible_hosts(runs, hosts, low_memory, "runs", inline=False) == ["h3"]
    assert find_eligible_hosts(runs[:1], hosts, {}, "auto", inline=False) == []
    assert find_eligible_hosts(runs[:2], hosts, {}, "runs", inline=False) == all_hosts
    assert find_eligible_hosts(runs, hosts, {}, "nodes", inline=False) == []
    assert find_eligible_hosts(runs, hosts, {}, "auto", inline=True) == all_hosts
    with pytest.raises(ConfigError, match="all nodes in one process"):
        find_eligible_hosts(runs, hosts, {}, "nodes", inline=True)
    assert find_eligible_hosts(runs, make_loopback_hosts(1), {}, "auto", inline=False) == []
    wall_clock_jobs = load_study_file(tmp_path / "work.toml", ["run.clock=wall"]).jobs
    assert find_eligible_hosts(wall_clock_jobs, hosts, {}, "auto", inline=False) == []
    with pytest.raises(
        ConfigError, match=r"^--spread = \"runs\": no single host can run a whole job: a real-time"
    ):
        find_eligible_hosts(wall_clock_jobs, hosts, {}, "runs", inline=False)
