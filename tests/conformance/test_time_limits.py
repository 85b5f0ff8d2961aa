"""A time limit ends a job that cannot continue, and does not change what happened before."""

from __future__ import annotations

from pathlib import Path

import pytest

from decentral.errors import ConfigError
from decentral.launch.plan.compose import compose_job
from tests.support.harness import make_algorithm_arm, run


@pytest.mark.parametrize("algorithm", ["fedavg", "epidemic"])
def test_a_node_may_leave_for_good_if_the_job_has_a_time_limit(algorithm: str, tmp_path: Path) -> None:
    away = {"from_s": 2.5, "nodes": [0], "away": True}
    limit = {"time_limit_s": 10.0}
    never = run(make_algorithm_arm(algorithm, timeline=[away], run=limit), tmp_path / "never")
    late = run(
        make_algorithm_arm(algorithm, timeline=[away | {"until_s": 999.0}], run=limit), tmp_path / "late"
    )
    assert never.column("round", "time_s")[0] == [1.0, 2.0]
    assert (never.models == late.models).all()
    with pytest.raises(ConfigError, match=r"until_s.*set this key or run\.time_limit_s"):
        compose_job(make_algorithm_arm(algorithm, timeline=[away]), 1)


def read_losses(folder: Path, limit_s: float, timeline: list[dict[str, object]]) -> dict[float, float]:
    """Return the curve of node 0 in a job whose rounds train for 1 s and then wait for 2 s."""
    settings = {"time_limit_s": limit_s, "test_every_s": 1.5}
    network = {"name": "ideal", "latency_ms": 2000.0}
    result = run(
        make_algorithm_arm("dpsgd", network=network, run=settings, timeline=timeline), folder / str(limit_s)
    )
    return {event["time_s"]: event["test_loss"] for event in result.nodes[0] if event.get("instant")}


@pytest.mark.parametrize("returns_with", ["own", "fresh", "neighbor"])
def test_a_point_shows_neither_a_later_limit_nor_a_later_restart(returns_with: str, tmp_path: Path) -> None:
    away = {"from_s": 2.2, "until_s": 2.4, "nodes": [0], "away": True, "returns_with": returns_with}
    for limit_s, timeline in ((9.0, []), (2.0, [away]), (8.0, [away])):
        losses = read_losses(tmp_path, limit_s, timeline)
        assert losses.get(1.5, losses[0.0]) == losses[0.0]  # The node still waits for its first averaging.
