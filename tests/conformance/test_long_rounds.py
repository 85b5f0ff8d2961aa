"""With many local steps per round, no algorithm diverges if local training does not (algorithms.md 5.5)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.support.harness import arm, run
from tests.support.tiers import FULL

GRAPH = {"name": "regular", "settings": {"degree": 4}}
# Each algorithm is configured to send about as much as Epidemic Learning does on this graph.
ALGORITHMS: dict[str, dict[str, Any]] = {
    "epidemic": {"topology": GRAPH},
    "mosaic": {"topology": GRAPH, "fragments": {"count": 8}},
    "dpsgd": {"topology": GRAPH},
    "dpsgd, overlap": {"topology": GRAPH, "settings": {"overlap": True}},
    "epidemic_timeout": {"topology": GRAPH, "settings": {"timeout_s": 0.1}},
    "divshare": {"fragments": {"count": 10}, "settings": {"recipients": 4}},
    "adpsgd": {"settings": {"exchanges": 4}},
    "adpsgd_pingpong": {"settings": {"pings": 2}},
    "swift": {"topology": GRAPH},
    "swift_push": {"settings": {"recipients": 4}},
    "swarm": {},
    "gossip": {"settings": {"period_s": 0.5}},
}


def run_and_evaluate(name: str, folder: Path, **tables: Any) -> float:
    """Run algorithm ``name`` on ideal links, and return the nodes' mean final accuracy or negated RMSE."""
    overrides = {"fragments": {"count": 1}, "topology": None, **ALGORITHMS.get(name, {})}
    algorithm = {"name": name.split(",", maxsplit=1)[0], "settings": overrides.pop("settings", {})}
    config = arm(
        algorithm=algorithm, network={"name": "ideal", "settings": {"latency_ms": 1.0}}, **overrides, **tables
    )
    ends = [lines[-2] for lines in run(config, folder).nodes]
    assert all(end["event"] == "evaluation" and end["final"] for end in ends)
    return sum(end.get("test_acc", -end.get("test_rmse", 0)) for end in ends) / len(ends)


# For each task: the arm's tables, the metric of an untrained model, and the allowed gap to Epidemic Learning.
TASKS: dict[str, tuple[dict[str, Any], float, float]] = {
    "digits": (
        {
            "nodes": 6,
            "data": {"name": "digits", "partition": {"name": "iid"}},
            "train": {"lr": 0.05, "batch": 2, "local_steps": 64},
            "run": {"max_rounds": 6, "test_after": 6},
        },
        0.5,
        0.15,
    ),
    # Asynchronous algorithms lag by a few rounds, because they average models that are one round old.
    "movielens": (
        {
            "nodes": 8,
            "data": {"name": "movielens", "partition": {"name": "by_group"}},
            "train": {"lr": 0.05, "batch": 2, "local_steps": 400},
            "run": {"max_rounds": 120, "test_after": 120},
        },
        -3.7,
        0.25,
    ),
    # The gap is wide because a SwarmSGD node does only four pairwise averages in four rounds.
    "cifar10": (
        {
            "nodes": 6,
            "data": {
                "name": "cifar10",
                "partition": {"name": "dirichlet", "settings": {"alpha": 1.0}},
                "validation": 0.02,
            },
            "train": {"lr": 0.02, "batch": 2, "local_steps": 128},
            "run": {"max_rounds": 4, "test_after": 4},
            "evaluate": {"split": "validation"},
        },
        0.1,
        0.13,
    ),
}


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("task", TASKS if FULL else ["digits", "movielens"])
def test_no_algorithm_diverges(task: str, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    if task != "digits":
        request.getfixturevalue("data_folder")
    tables, untrained, allowed_gap = TASKS[task]
    metrics = {name: run_and_evaluate(name, tmp_path / name, **tables) for name in ALGORITHMS}
    assert run_and_evaluate("decentral.nodes.alone:Alone", tmp_path / "alone", **tables) > untrained
    assert {name: each for name, each in metrics.items() if each < metrics["epidemic"] - allowed_gap} == {}
