"""The five main algorithms give the results of an undisturbed run despite many random faults.

Five hosts get 20 faults. With ``DECENTRAL_FULL=1``, five and ten hosts get 100 faults each.
Set ``CHAOS_SEED`` to try other faults.
"""

from __future__ import annotations

import os
import time
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path

import pytest

from tests.lab.chaos import Chaos
from tests.lab.experiments import FIVE_ALGORITHMS, finite_experiment
from tests.lab.fixtures import ORPHAN_TIMEOUT_S, provide_lab
from tests.lab.hosts_file import write_hosts
from tests.lab.launching import Run
from tests.support.lab_faults import RECOVER_QUICKLY, assert_finishes_undisturbed, run_undisturbed
from tests.support.tiers import FULL

pytestmark = [pytest.mark.lab, pytest.mark.timeout(3600 if FULL else 1200)]
FAULTS = 100 if FULL else 20
HOST_COUNTS = [5, 10] if FULL else [5]
EXPERIMENT = finite_experiment(200, arms=FIVE_ALGORITHMS, nodes=10)


@pytest.mark.exhaustive(reason="it needs minutes to inject 20 faults")
@pytest.mark.parametrize("hosts", HOST_COUNTS)
def test_random_faults_do_not_change_the_results(hosts: int, tmp_path: Path) -> None:
    """The experiment runs again and again, with alternating ``--spread``, until all faults are injected."""
    expected = run_undisturbed(tmp_path / "here", EXPERIMENT)
    with contextmanager(provide_lab)(hosts) as lab:
        hosts_file = write_hosts(lab, tmp_path / "hosts.toml", cores=1)
        chaos = Chaos(lab, int(os.environ.get("CHAOS_SEED", "1")))
        for number, spread in enumerate(cycle(["nodes", "runs"])):
            start_s = time.monotonic()
            options = "--hosts", hosts_file, "--spread", spread, *RECOVER_QUICKLY
            with Run(tmp_path / str(number), EXPERIMENT, *options) as run:
                run.wait_for_output(": started")
                chaos.disturb(run, FAULTS)
                assert_finishes_undisturbed(run, expected)
            assert lab.wait_until_idle(ORPHAN_TIMEOUT_S)[1] == []
            print(f"--spread {spread}: {len(run.restarts)} restarts in {time.monotonic() - start_s:.0f} s")
            if chaos.has_injected(FAULTS):
                break
        print(f"{chaos.faults.total()} faults: {dict(chaos.faults)}")
        print(f"{chaos.during_checkpoint} during a checkpoint, {chaos.during_recovery} during a recovery")
