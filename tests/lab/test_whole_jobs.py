"""Whole jobs on emulated hosts: other hosts take over a lost host's jobs, with the same results."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.lab.experiments import SWEEP
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.launching import START_TIMEOUT_S, Run, has_active_job, summarize_run
from tests.support.lab_faults import STOP_ON_FAILURE
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]
LONGER = "--set", "run.max_rounds=600", "--set", "run.test_after=300"
"""On a fast machine, a shorter inline job would end before the launcher gets its first logs."""


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Any]:
    """The results of the sweep on a single machine."""
    with Run(
        tmp_path_factory.mktemp("here"), SWEEP, "--executor", "inline", *LONGER, *STOP_ON_FAILURE, report=True
    ) as run:
        assert run.wait_for_exit(300) == 0, run.output
        return summarize_run(run)


@pytest.mark.exhaustive(reason="eight jobs must train long enough to be hit by a power cut")
@pytest.mark.parametrize("executor", ["processes", "inline"])
def test_power_cut_during_a_sweep_does_not_change_results(
    executor: str, lab3: Lab, expected: dict[str, Any], tmp_path: Path
) -> None:
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", cores=1)
    options = "--hosts", hosts, "--executor", executor, *LONGER, *STOP_ON_FAILURE
    with Run(tmp_path / "run", SWEEP, *options, report=True) as run:
        wait_for("nothing runs on h2", lambda: has_active_job(run, "h2"), START_TIMEOUT_S)
        lab3.power_cut(2)
        assert run.wait_for_exit(300) == 0, run.output
        assert "the job will be restarted" in run.output
        assert "Traceback" not in run.output
        assert summarize_run(run) == expected
