"""With ``time_per_round = "measured"``, all inline jobs of a run get the same compute time."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.executors.spawned import SpawningExecutor
from decentral.launch.plan.compose import compose_job
from tests.support.harness import arm, run


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_forked_and_spawned_jobs_use_one_measurement(tmp_path: Path) -> None:
    settings = arm(compute={"time_per_round": "measured"})
    with closing(InlineExecutor(parallel=True)) as executor:
        results = [run(settings, tmp_path / name, executor=executor) for name in ("first", "second")]
    with closing(SpawningExecutor([compose_job(settings, 1)])) as executor:
        results.append(run(settings, tmp_path / "spawned", executor=executor))
    first, second, spawned = (result.column("round", "time_s") for result in results)
    assert first[0][0] > 0
    assert first == second == spawned
