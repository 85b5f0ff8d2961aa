"""Other nodes can advance while a node evaluates its model."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from decentral.clock.inline_scheduler import Scheduler
from decentral.node.log import NodeLog
from decentral.nodes.divshare import DivShare
from decentral.nodes.epidemic import EpidemicLearning
from tests.support.harness import make_algorithm_arm, run

NODES = 8


@dataclass(frozen=True, kw_only=True)
class CustomDivShare(DivShare): ...


@dataclass(frozen=True, kw_only=True)
class CustomEpidemic(EpidemicLearning): ...


def make_arm(algorithm):
    """Return an arm in which the nodes' clocks differ, so that the nodes evaluate at different times."""
    return make_algorithm_arm(
        algorithm,
        nodes=NODES,
        compute={"time_per_round": 1.0, "jitter": 0.3},
        run={"max_rounds": 8, "test_after": 2},
    )


@pytest.fixture
def holds_up_others(monkeypatch):
    """Return a list that says, for each evaluation after the start, whether the node held up the others."""
    timekeepers = []
    results = []
    run_scheduler = Scheduler.run
    log_evaluation = NodeLog._log_evaluation

    def run_and_record(scheduler):
        timekeepers.append(scheduler.timekeeper)
        run_scheduler(scheduler)

    def log_and_record(log, evaluate, snapshot, *arguments):
        if snapshot.time_ns:
            process = timekeepers[-1]._nodes[log._node]
            has_announced = process.advance_request is not None
            results.append(not has_announced and process.promise_ns <= log._communicator.now_ns())
        log_evaluation(log, evaluate, snapshot, *arguments)

    monkeypatch.setattr(Scheduler, "run", run_and_record)
    monkeypatch.setattr(NodeLog, "_log_evaluation", log_and_record)
    return results


@pytest.mark.parametrize("algorithm", ["adpsgd", f"{__name__}:CustomDivShare", f"{__name__}:CustomEpidemic"])
def test_no_node_waits_for_an_evaluation(algorithm, holds_up_others, tmp_path):
    run(make_arm(algorithm), tmp_path)
    assert len(holds_up_others) >= 4 * NODES
    assert sum(holds_up_others) == 0


@pytest.mark.parametrize("algorithm", ["gossip", f"{__name__}:CustomEpidemic"])
def test_postponing_does_not_change_the_logs(algorithm, tmp_path, monkeypatch):
    def read_lines(folder):
        result = run(make_arm(algorithm), tmp_path / folder)
        return [[line | {"wall_s": 0} for line in lines[1:]] for lines in result.nodes]

    postponed = read_lines("postponed")
    evaluate = NodeLog.evaluate

    def evaluate_at_once(*arguments, **options):
        evaluate(*arguments, **options | {"postpone": False})

    monkeypatch.setattr(NodeLog, "evaluate", evaluate_at_once)
    assert postponed == read_lines("immediate")
