"""Tests of the observer, which evaluates the averaged model and computes the consensus distance."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, field

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentral import FloatArray
from decentral.files.event_log import MemoryRecorder, Value
from decentral.messages import Kind, Message
from decentral.node.observer import EvaluationGrid, Observer, measure_consensus


@dataclass
class SumEvaluator:
    """A fake evaluator whose loss is the sum of the model's parameters."""

    seen: list[tuple[FloatArray, bool]] = field(default_factory=list)

    def evaluate(self, x: FloatArray, *, final: bool) -> tuple[dict[str, float], dict[str, Value]]:
        self.seen.append((x.copy(), final))
        return {"loss": float(x.sum()), "acc": math.nan}, {"split": "test", "samples": 7}


def snapshot(
    node: int, round_: int, values: list[float], kind: Kind = Kind.SNAPSHOT, time_ns: int = 0
) -> Message:
    return Message(node, round_, 0, np.array(values, dtype=np.float32), bytes(8), time_ns, kind)


def make_observer(
    n: int, grid: EvaluationGrid | None = None
) -> tuple[Observer, SumEvaluator, MemoryRecorder]:
    evaluation, recorder = SumEvaluator(), MemoryRecorder()
    return Observer(nodes=range(n), evaluation=evaluation, recorder=recorder, grid=grid), evaluation, recorder


@given(st.integers(1, 6), st.integers(1, 8), st.integers(0, 99))
def test_consensus_distance_matches_its_formula(n: int, d: int, seed: int) -> None:
    models = np.random.default_rng(seed).normal(size=(n, d)).astype(np.float32)
    actual = measure_consensus(models)
    expected = [sum(float(models[i, p]) for i in range(n)) / n for p in range(d)]
    np.testing.assert_allclose(actual.mean, expected, rtol=1e-6, atol=1e-7)
    lengths = [math.dist(models[i].tolist(), expected) for i in range(n)]
    assert actual.distance == pytest.approx(sum(lengths) / n, rel=1e-9, abs=1e-12)
    assert actual.squared == pytest.approx(sum(each**2 for each in lengths) / n, rel=1e-9, abs=1e-12)


def test_mean_is_more_precise_than_a_float32_sum() -> None:
    models = np.full((4000, 1), 1e4, dtype=np.float32)
    models[0] += 1
    assert measure_consensus(models).mean[0] == np.float32(1e4 + 1 / 4000)


def test_round_is_evaluated_when_its_last_snapshot_arrives() -> None:
    observer, evaluation, recorder = make_observer(3)
    observer.add(snapshot(2, 10, [3, 0], time_ns=2_500_000_000))
    observer.add(snapshot(0, 10, [0, 0], time_ns=1_000_000_000))
    observer.add(snapshot(0, 15, [9, 9], time_ns=3_000_000_000))
    assert recorder.events == []
    observer.add(snapshot(1, 10, [0, 3], time_ns=2_000_000_000))
    (seen,) = evaluation.seen
    assert seen[0].tolist() == [1, 1]
    (event,) = recorder.events
    assert event.pop("consensus") == pytest.approx((2 * math.sqrt(5) + math.sqrt(2)) / 3)
    assert event.pop("consensus_squared") == pytest.approx((2 * 5 + 2) / 3)
    assert event == {
        "event": "evaluation",
        "round": 10,
        "time_s": 2.5,  # when the slowest node reached the round
        "split": "test",
        "samples": 7,
        "final": False,
        "models": 3,
        "test_loss": 2.0,
        "test_acc": None,
    }
    for node in range(3):
        assert not observer.complete
        observer.add(snapshot(node, 15, [math.nan], Kind.FINAL))
    assert observer.complete
    assert [(event["round"], event["final"]) for event in recorder.events] == [(10, False), (15, True)]
    assert recorder.events[1]["consensus"] is recorder.events[1]["test_loss"] is None, (
        "divergence must be visible in the log"
    )


# Evaluation on a time grid, for asynchronous algorithms whose nodes reach a round at different times.

GRID = EvaluationGrid(step_ns=1_000_000_000, nominal_ns=200_000_000)


def snapshot_at(node: int, round_: int, at_s: float, value: float, kind: Kind = Kind.SNAPSHOT) -> Message:
    return snapshot(node, round_, [value], kind, round(at_s * 1e9))


def intermediate_evaluations(recorder: MemoryRecorder) -> list[tuple[object, ...]]:
    """Return (round, time_s, sum of the averaged model) for every evaluation except the final one."""
    return [
        (event["round"], event["time_s"], event["test_loss"])
        for event in recorder.events
        if not event["final"]
    ]


@given(
    st.lists(st.lists(st.integers(1, 30), min_size=1, max_size=6), min_size=1, max_size=4),
    st.randoms(use_true_random=False),
)
def test_grid_evaluations_do_not_depend_on_arrival_order(
    steps: list[list[int]], chance: random.Random
) -> None:
    """Compare with the definition. Each node's snapshots come in order, but nodes interleave randomly."""
    n = len(steps)
    histories = []
    for node, intervals in enumerate(steps):
        times = [sum(intervals[:stop]) for stop in range(len(intervals) + 1)]
        kinds = [Kind.SNAPSHOT] * len(intervals) + [Kind.FINAL]
        values = [float(100 * node + k) for k in range(len(times))]
        histories.append(
            [
                snapshot(node, k, [value], kind, 100 * at)
                for k, (at, value, kind) in enumerate(zip(times, values, kinds, strict=True))
            ]
        )
    grid = EvaluationGrid(step_ns=700, nominal_ns=350)
    last_ns = max(history[-1].time_ns for history in histories)
    expected: list[tuple[object, ...]] = []
    before: list[Message] = []
    for m in range(last_ns // 700 + 1):
        current = [[one for one in history if one.time_ns <= 700 * m][-1] for history in histories]
        if current != before:
            mean = np.mean([one.values for one in current], axis=0, dtype=np.float64).astype(np.float32)
            expected.append((2 * m, 700 * m / 1e9, float(mean.sum())))
        before = current
    observer, _, recorder = make_observer(n, grid)
    queues = [list(history) for history in histories]
    while any(queues):
        queue = chance.choice([queue for queue in queues if queue])
        observer.add(queue.pop(0))
    assert intermediate_evaluations(recorder) == expected
    assert observer.complete
    assert sum(bool(event["final"]) for event in recorder.events) == 1


def test_evaluation_continues_without_a_lost_node() -> None:
    """Snapshots from before the loss count. Later evaluations wait for the surviving nodes and use those."""
    observer, evaluation, recorder = make_observer(3)
    for node in (0, 1, 2):
        observer.add(snapshot(node, 0, [float(node)]))
    observer.add(snapshot(2, 5, [9.0]))
    observer.add(snapshot(0, 5, [3.0]))
    observer.lose(2, 0)
    assert len(recorder.events) == 1
    observer.add(snapshot(1, 5, [6.0]))
    observer.add(snapshot(0, 10, [4.0]))
    observer.add(snapshot(1, 10, [6.0]))
    for node in (0, 1):
        assert not observer.complete
        observer.add(snapshot(node, 11, [float(node)], Kind.FINAL))
    assert observer.complete
    assert [(event["round"], event["models"]) for event in recorder.events] == [
        (0, 3),
        (5, 3),
        (10, 2),
        (11, 2),
    ]
    assert [float(x[0]) for x, _ in evaluation.seen] == [1.0, 6.0, 5.0, 0.5]


LOST = None
LOST_NODE_SNAPSHOTS = snapshot(1, 1, [4.0]), snapshot(1, 1, [4.0], Kind.FINAL)
SURVIVOR_FINAL = snapshot(0, 1, [2.0], Kind.FINAL)


@pytest.mark.parametrize(
    ("events", "models"),
    [
        ([SURVIVOR_FINAL, LOST], 1),  # the observer was waiting only for the lost node
        ([LOST_NODE_SNAPSHOTS[1], LOST, SURVIVOR_FINAL], 2),  # the lost node had already finished
        # A host that was declared lost because its channel to the launcher broke may keep sending for a
        # while.
        ([LOST, LOST_NODE_SNAPSHOTS[0], SURVIVOR_FINAL], 1),
        ([LOST, LOST_NODE_SNAPSHOTS[1], SURVIVOR_FINAL], 1),
    ],
)
def test_final_evaluation_includes_a_lost_node_only_if_it_finished(
    events: list[Message | None], models: int
) -> None:
    observer, _, recorder = make_observer(2)
    for event in events:
        assert not observer.complete
        observer.lose(1, 0) if event is LOST else observer.add(event)
    assert observer.complete
    assert [(event["final"], event["models"]) for event in recorder.events] == [(True, models)]


@given(st.integers(0, 1 << 30))
def test_a_lost_node_counts_while_it_lived(seed: int) -> None:
    """A lost node counts up to its last snapshot, no matter when the observer learns of the loss."""
    rng = random.Random(seed)
    last = rng.randint(-1, 8)
    lost_ns = round((last + rng.uniform(1.0, 3.0)) * 1e9)
    observer, _, recorder = make_observer(3, GRID)
    pending = [[snapshot_at(node, 5 * t, float(t), 1.0 + t) for t in range(9)] for node in range(2)]
    pending.append([snapshot_at(2, 5 * t, float(t), 1.0 + t) for t in range(last + 1)])
    while any(pending):
        queue = rng.choice([each for each in pending if each])
        observer.add(queue.pop(0))
        if not pending[2] and rng.random() < 0.3:
            observer.lose(2, lost_ns)
    observer.lose(2, lost_ns)
    for node in range(2):
        observer.add(snapshot_at(node, 45, 9.0, 1.0, Kind.FINAL))
    models = {event["time_s"]: event["models"] for event in recorder.events if not event["final"]}
    assert models == {float(t): 3 if t <= last else 2 for t in range(10)}


def test_outdated_snapshots_are_released() -> None:
    observer, _, _ = make_observer(2, GRID)
    for t in range(200):
        for node in range(2):
            observer.add(snapshot_at(node, 5 * t, float(t), 1.0))
        assert sum(map(len, observer._by_node.values())) <= 4


def test_snapshots_from_after_the_time_of_a_loss_do_not_count() -> None:
    """Node 1 had run ahead to 3 s when it was lost at 1 s."""
    observer, _, recorder = make_observer(2, GRID)
    for t in range(4):
        observer.add(snapshot_at(1, t, t, 100.0))
    observer.lose(1, 1_000_000_000)
    for t in range(4):
        observer.add(snapshot_at(0, t, t, 0.0))
    assert intermediate_evaluations(recorder) == [(0, 0, 50), (5, 1, 50), (10, 2, 0)]


def test_consensus_distance_leaves_out_the_entries_that_stay_on_the_nodes() -> None:
    recorder = MemoryRecorder()
    observer = Observer(nodes=range(2), evaluation=SumEvaluator(), recorder=recorder, d=1)
    observer.add(snapshot(0, 3, [0, 0], Kind.FINAL))
    observer.add(snapshot(1, 7, [4, 100], Kind.FINAL))
    assert recorder.events[0].items() >= {"round": 7, "consensus": 2, "test_loss": 52}.items()


def test_privacy_attacks_run_only_on_the_models_of_honest_nodes() -> None:
    """The last value of an observed model is its owner. Node 2 is an adversary."""

    def attack(x: FloatArray, *, owner: int, seen_by: int) -> dict[str, float]:
        return {"auc": x.item() + 10 * owner + 100 * seen_by}

    recorder = MemoryRecorder()
    observer = Observer(nodes=[1, 3], evaluation=SumEvaluator(), recorder=recorder, leakage=attack)
    for owner in (1, 2):
        observer.add(snapshot(3, 4, [5, owner], Kind.SEEN, time_ns=2_000_000_000))
    assert recorder.events == [
        {"event": "leakage", "node": 3, "owner": 1, "round": 4, "time_s": 2, "auc": 315}
    ]
