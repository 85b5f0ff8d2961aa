"""A time limit ends a job that cannot continue, and does not change what happened before."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from decentral.errors import ConfigError
from decentral.launch.experiment.schema import Component
from decentral.launch.plan.compose import compose_job
from tests.support.builtin_algorithms import ALGORITHMS
from tests.support.harness import Result, events, make_algorithm_arm, run
from tests.support.resumed_runs import assert_resume_is_identical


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
    with pytest.raises(ConfigError, match=r"until_s.*set this key.* run\.time_limit_s"):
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


SLOW_NODE = {"slow_nodes": 1, "slow_factor": 10.0, "slow_which": "first", "time_per_round": 1.0}


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_no_logged_time_exceeds_the_limit(algorithm: str, tmp_path: Path) -> None:
    limits = {"max_rounds": None, "time_limit_s": 11.5, "test_every_s": 0.5}
    run(make_algorithm_arm(algorithm, compute=SLOW_NODE, network={"name": "star"}, run=limits), tmp_path)
    logged = [event for path in tmp_path.rglob("*.jsonl") for event in events(path)]
    assert max(event.get("time_s", 0) for event in logged) == 11.5


def test_a_round_that_ends_after_the_limit_changes_neither_results_nor_models(tmp_path: Path) -> None:
    """Node 0 ends its rounds at 10 and 20 s, and the other nodes at every full second."""

    def run_until(limit_s: float) -> Result:
        limits = {"max_rounds": None, "time_limit_s": limit_s}
        return run(make_algorithm_arm("divshare", compute=SLOW_NODE, run=limits), tmp_path / str(limit_s))

    at_10, at_11, later = map(run_until, (10.0, 11.0, 11.9))
    assert later.column("end", "round") == [[1], *[[11]] * 7]
    assert (later.models[0] == at_10.models[0]).all()
    assert (later.models == at_11.models).all()
    assert later.column("evaluation", "test_loss")[0][-1] == at_10.column("evaluation", "test_loss")[0][-1]
    # Each round sends 16 values of 4 bytes to 3 recipients.
    assert later.column("end", "total_bytes") == [[192], *[[11 * 192]] * 7]


def test_exchanges_in_an_unfinished_round_count_until_the_limit(tmp_path: Path) -> None:
    """The slow passive node 0 never finishes a step. Node 1 averages with it at 1 s."""
    arm = make_algorithm_arm(
        "adpsgd",
        {"roles": "parity"},
        nodes=2,
        compute=SLOW_NODE,
        train={"lr": 0.0},
        run={"max_rounds": None, "time_limit_s": 1.5, "init": "independent"},
    )
    result = run(arm, tmp_path / "cut")
    unchanged = run(arm.model_copy(update={"algorithm": Component(name="alone")}), tmp_path / "alone")
    assert result.column("end", "round") == [[0], [1]]
    assert result.column("end", "total_bytes") == [[64], [64]]
    assert not np.allclose(*unchanged.models)
    assert result.models == pytest.approx(np.stack([unchanged.models.mean(axis=0)] * 2), abs=1e-6)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("algorithm", ["swift", "adpsgd", "gossip", "epidemic_timeout", "dpsgd"])
def test_a_job_that_the_limit_cuts_short_can_be_resumed(
    algorithm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limits = {"max_rounds": None, "time_limit_s": 3.7}
    arm = make_algorithm_arm(algorithm, compute=SLOW_NODE | {"slow_factor": 2.5}, run=limits)
    assert_resume_is_identical(arm, tmp_path, monkeypatch)
