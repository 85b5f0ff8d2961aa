"""Runs inside a Slurm allocation of three hosts."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.lab.experiments import SWEEP, endless_experiment, finite_experiment, short_experiment
from tests.lab.fixtures import ORPHAN_TIMEOUT_S
from tests.lab.launching import START_TIMEOUT_S, Run, has_active_job, inline_results, summarize_run
from tests.lab.slurm import Slurm
from tests.support.lab_faults import (
    RECOVER_QUICKLY,
    SPLIT,
    STOP_ON_FAILURE,
    assert_finishes_undisturbed,
    run_undisturbed,
)
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]
HOST_DETECTION_S = 10.0


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("network", ["emulated", "real"])
def test_three_hosts(network: str, slurm3: Slurm, tmp_path: Path) -> None:
    """The models of synchronous nodes do not depend on the network."""
    expected = inline_results(tmp_path / "here", short_experiment())
    options = SPLIT if network == "emulated" else ("--set", "network=real")
    with Run(
        tmp_path / "run",
        short_experiment(),
        "--slurm",
        *options,
        before=("salloc", "-N3"),
        variables=slurm3.variables,
    ) as run:
        assert run.wait_for_exit(300) == 0, run.output
        assert run.digests("synchronous") == expected["synchronous"][0]
        assert run.results == expected or network == "real"
        assert all(run.nodes_on(f"h{i}") for i in (1, 2, 3))


@pytest.mark.exhaustive(reason="it times the detection of a power cut, which a busy machine delays")
def test_power_cut_of_a_slurm_node_is_detected_quickly(
    slurm3: Slurm, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The launcher must detect the loss itself: srun takes 18 s, or forever without keepalives."""
    with Run(
        tmp_path / "run",
        endless_experiment(on_node_failure="stop"),
        "--slurm",
        *SPLIT,
        before=("salloc", "-N3"),
        variables=slurm3.variables,
    ) as run:
        run.wait_for_first_round()
        cut_s = time.monotonic()
        slurm3.lab.power_cut(3)
        run.wait_until_stopping()
        noticed_s = time.monotonic() - cut_s
        manifest = run.wait_until_ended(60)
        named_s = time.monotonic() - cut_s
        _, leftovers = slurm3.lab.wait_until_idle(cut_s + ORPHAN_TIMEOUT_S - time.monotonic())
        with capsys.disabled():
            print(f"\npower cut under srun: noticed {noticed_s:.1f} s, in the manifest {named_s:.1f} s")
        assert leftovers == []
        assert manifest["exit_code"] == 4
        assert "host h3" in manifest["cause"]
        assert noticed_s <= HOST_DETECTION_S
        assert run.wait_for_exit() == 4, run.output  # neither the launcher nor salloc hangs


@pytest.mark.exhaustive(reason="eight jobs must train long enough to be hit by a power cut")
def test_jobs_of_a_lost_slurm_node_move_to_other_hosts(slurm3: Slurm, tmp_path: Path) -> None:
    """Without ``--no-kill``, Slurm would end the allocation as soon as one node fails."""
    with Run(tmp_path / "here", SWEEP, "--executor", "inline", *STOP_ON_FAILURE) as inline_run:
        assert inline_run.wait_for_exit(300) == 0, inline_run.output
    before = ("salloc", "-N3", "--no-kill")
    with Run(
        tmp_path / "run", SWEEP, "--slurm", *STOP_ON_FAILURE, before=before, variables=slurm3.variables
    ) as run:
        wait_for("nothing runs on h3", lambda: has_active_job(run, "h3"), START_TIMEOUT_S)
        slurm3.lab.power_cut(3)
        assert run.wait_for_exit(300) == 0, run.output
        assert "the job will be restarted" in run.output
        assert summarize_run(run) == summarize_run(inline_run)


@pytest.mark.exhaustive(reason="its job must outlast a checkpoint and a power cut under Slurm")
def test_spread_job_restarts_without_a_lost_slurm_node(slurm3: Slurm, tmp_path: Path) -> None:
    experiment = finite_experiment(250)
    expected = run_undisturbed(tmp_path / "here", experiment)
    before = ("salloc", "-N3", "--no-kill")
    options = "--slurm", *SPLIT, *RECOVER_QUICKLY
    with Run(tmp_path / "run", experiment, *options, before=before, variables=slurm3.variables) as run:
        run.wait_for_checkpoints()
        slurm3.lab.power_cut(3)
        assert_finishes_undisturbed(run, expected)
        assert "host h3" in run.restarts[0]["cause"]
        assert run.restarts[0]["rounds"] > 0
