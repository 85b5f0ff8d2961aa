"""Runs on emulated hosts finish despite faults, with the models and logs of an undisturbed run."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path

import pytest

from decentral.launch.executors.recovering_cluster import RETURN_TIMEOUTS
from tests.lab.experiments import finite_experiment
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.launching import Run, run_cli
from tests.support.lab_faults import (
    GRACE_S,
    RECOVER_QUICKLY,
    Output,
    assert_finishes_undisturbed,
    list_processes,
    run_undisturbed,
    suspend,
)
from tests.support.tiers import alternate

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]
ROUNDS = 250
"""Enough rounds to last some seconds, so that a fault comes before the end."""
EXPERIMENTS = {"nodes": finite_experiment(ROUNDS), "runs": finite_experiment(ROUNDS, seeds=3)}
"""For each value of ``--spread``, an experiment that keeps three hosts busy."""
FULL_HOSTS = finite_experiment(ROUNDS, seeds=6)
"""An experiment with two jobs for each host, which is as many as fit on one core."""
OUTAGE_S = 12.0
MARGIN_S = 5.0
"""Seconds that a busy machine may add to a timeout."""


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Output]:
    """A function that returns the expected models and logs of an experiment."""
    return cache(lambda experiment: run_undisturbed(tmp_path_factory.mktemp("here"), experiment))


@contextmanager
def start_run(lab: Lab, folder: Path, spread: str, *options: str, experiment: str = "") -> Iterator[Run]:
    """Start a run, and yield it once all its jobs have logged some rounds."""
    hosts = write_hosts(lab, folder / "hosts.toml", cores=1)
    experiment = experiment or EXPERIMENTS[spread]
    with Run(folder / "run", experiment, "--hosts", hosts, "--spread", spread, *options) as run:
        logs = [job.node_log(0) for job in run.job_folders]
        run.wait_for("no round", lambda: all(log.exists() and '"round"' in log.read_text() for log in logs))
        yield run


def list_final_hosts(run: Run) -> set[str]:
    """Return the hosts on which the jobs of ``run`` have finished."""
    return {host for job in run.manifest["jobs"] for host in job["placement"]}


def unplug_briefly(lab: Lab, run: Run) -> None:
    lab.pull_cable(2)
    replug_s = time.monotonic() + OUTAGE_S
    run.wait_for_output("host h2 is silent")
    time.sleep(max(0.0, replug_s - time.monotonic()))
    lab.plug_cable(2)


def suspend_briefly(lab: Lab, run: Run) -> None:
    run.process.send_signal(signal.SIGSTOP)
    time.sleep(OUTAGE_S)
    run.process.send_signal(signal.SIGCONT)


def suspend_until_hosts_give_up(lab: Lab, run: Run) -> None:
    run.process.send_signal(signal.SIGSTOP)
    assert lab.wait_until_idle(GRACE_S + MARGIN_S)[1] == []
    run.process.send_signal(signal.SIGCONT)


def reboot(lab: Lab, run: Run) -> None:
    lab.power_cut(2)
    lab.boot(2)


def cut_power(lab: Lab, run: Run) -> None:
    lab.power_cut(2)


def kill(role: str, lab: Lab, run: Run) -> None:
    list_processes(lab, 2, role)[0].kill()


def kill_busy_trainer(lab: Lab, run: Run) -> None:
    """Kill a trainer on which a node depends. An idle trainer is replaced without a restart."""
    trainer = list_processes(lab, 2, "trainer")[0]
    trainer.suspend()
    run.wait_for_output("is stopped")
    trainer.kill()


FAULTS: dict[str, Callable[[Lab, Run], None]] = {
    "long suspension": suspend_until_hosts_give_up,
    "reboot": reboot,
    "power cut": cut_power,
    "killed node": partial(kill, "node"),
    "killed trainer": kill_busy_trainer,
    "killed trainer pool": partial(kill, "pool"),
    "killed agent": partial(kill, "agent"),
}


@pytest.mark.parametrize(("fault", "spread"), alternate(FAULTS, ["runs", "nodes"], in_ci=1))
def test_job_continues_from_its_checkpoint(
    fault: str, spread: str, lab3: Lab, undisturbed: Callable[[str], Output], tmp_path: Path
) -> None:
    expected = undisturbed(EXPERIMENTS[spread])
    with start_run(lab3, tmp_path, spread, *RECOVER_QUICKLY) as run:
        run.wait_for_checkpoints()
        FAULTS[fault](lab3, run)
        assert_finishes_undisturbed(run, expected)
        print(f"{fault}, {spread}: {run.restarts}")
        assert run.restarts[0]["rounds"] > 0
        assert "resuming from checkpoint" in run.output
        if fault == "long suspension":
            assert "has lost contact with the launcher" in run.restarts[0]["cause"]
        else:
            assert any("h2" in restart["cause"] for restart in run.restarts)
        if fault == "power cut":
            assert list_final_hosts(run) == {"h1", "h3"}


@pytest.mark.exhaustive(reason="its jobs must outlast a power cut, a restart and a boot")
@pytest.mark.parametrize("spread", ["nodes", "runs"])
def test_host_that_returns_after_the_restart_is_used_again(
    spread: str, lab3: Lab, undisturbed: Callable[[str], Output], tmp_path: Path
) -> None:
    """A spread job moves back at a checkpoint. A whole job starts there while the other hosts are busy."""
    experiment = FULL_HOSTS if spread == "runs" else EXPERIMENTS[spread]
    expected = undisturbed(experiment)
    with start_run(lab3, tmp_path, spread, *RECOVER_QUICKLY, experiment=experiment) as run:
        run.wait_for_checkpoints()
        lab3.power_cut(2)
        if spread == "nodes":
            run.wait_for_output("resuming from checkpoint")
            run.wait_for("the job does not restart", lambda: list_processes(lab3, 1, "node"))
        # Keep the jobs from finishing before h2 returns.
        with suspend(list_processes(lab3, 1, "node") + list_processes(lab3, 3, "node")):
            run.wait_for("h2 is not given up", lambda: run.restarts)
            lab3.boot(2)
            run.wait_for_output("host h2 is connected again")
            if spread == "runs":
                run.wait_for("h2 gets no job", lambda: list_processes(lab3, 2, "node"))
        assert_finishes_undisturbed(run, expected)
        assert list_final_hosts(run) == {"h1", "h2", "h3"}
        assert "host h2" in run_cli("status", run.run_folder).stdout


@pytest.mark.exhaustive(reason="it waits for outages that are as long as the default timeouts")
@pytest.mark.parametrize(
    ("fault", "spread"),
    [*alternate([unplug_briefly, suspend_briefly], EXPERIMENTS), (reboot, "nodes"), (cut_power, "nodes")],
)
def test_default_settings_restart_a_job_only_if_its_host_is_lost(
    fault: Callable[[Lab, Run], None],
    spread: str,
    lab3: Lab,
    undisturbed: Callable[[str], Output],
    tmp_path: Path,
) -> None:
    """The job is too short for a checkpoint, so a restart begins at round 0."""
    expected = undisturbed(EXPERIMENTS[spread])
    with start_run(lab3, tmp_path, spread) as run:
        fault(lab3, run)
        assert_finishes_undisturbed(run, expected)
        assert [restart["rounds"] for restart in run.restarts] == (
            [0] if fault in (reboot, cut_power) else []
        )
        assert ("h2" in list_final_hosts(run)) == (fault is not cut_power)


@pytest.mark.exhaustive(reason="it waits ten timeouts for a host to return")
@pytest.mark.parametrize("spread", EXPERIMENTS)
def test_run_fails_with_the_first_cause_if_no_host_returns(spread: str, lab3: Lab, tmp_path: Path) -> None:
    """The unplugged hosts also end their processes by themselves."""
    with start_run(lab3, tmp_path, spread, *RECOVER_QUICKLY) as run:
        run.wait_for_checkpoints()
        for host in lab3.hosts:
            lab3.pull_cable(host)
        assert lab3.wait_until_idle(GRACE_S + MARGIN_S)[1] == []
        assert run.wait_for_exit(RETURN_TIMEOUTS * GRACE_S + 4 * MARGIN_S) == 4, run.output
        first_line, *details = run.manifest["cause"].splitlines()
        assert f"has not responded for {GRACE_S} s" in first_line
        assert "no host has returned" in details[0]
        assert "Traceback" not in run.output
        print(run.output)
