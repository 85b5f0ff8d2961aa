"""Which model is evaluated does not depend on the methods with which an algorithm changes its model."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest

from decentral.launch.experiment.schema import Arm
from decentral.launch.plan.compose import compose_job
from decentral.launch.worker.workload import load_workload
from decentral.messages import Message
from decentral.mixing import average, pair_average
from decentral.node import Node
from tests.support.asynchronous_arms import ROUND_S, UNEVEN_COMPUTE, make_network_arm, star
from tests.support.harness import Result, run
from tests.support.resumed_runs import assert_resume_is_identical

ROUNDS = 8


@dataclass(frozen=True, kw_only=True)
class Ring:
    """Trains, and averages with the previous node of a ring.

    Args:
        local_steps: SGD steps per round.
        order: the steps of a round: ``t`` trains, ``x`` exchanges models, ``m`` mixes what has been received.
        mixes: how each round mixes, repeated: ``u`` by ``update``, ``a`` by ``apply``, ``b`` half by
            ``update`` and the rest by ``apply``. A round with ``-`` only trains.
        trains_by_apply: use ``local_update`` and ``apply`` instead of ``train``.
    """

    synchronous: ClassVar[bool] = True

    local_steps: int
    order: str = "txm"
    mixes: str = "u"
    trains_by_apply: bool = False

    def run(self, node: Node) -> None:
        """Run the rounds of one node."""
        node.fragments()
        kept = node.keep(received=None)
        for t in node.rounds():
            mix_mode = self.mixes[t % len(self.mixes)]
            for step in "t" if mix_mode == "-" else self.order:
                if step == "t" and self.trains_by_apply:
                    node.apply(node.local_update(steps=self.local_steps))
                elif step == "t":
                    node.train(steps=self.local_steps)
                elif step == "x":
                    kept.received = self.exchange(node, t)
                elif kept.received is not None:
                    mix(node, kept.received, mix_mode)

    def exchange(self, node: Node, t: int) -> list[Message]:
        """Send the model to the next node, and wait for the previous node's model."""
        outgoing = [((node.id + 1) % node.n, node.model_message(t, node.x))]
        return node.exchange(t, outgoing, [((node.id - 1) % node.n, 0)])


@dataclass(frozen=True, kw_only=True)
class Push(Ring):
    """An asynchronous variant that sends to a random node and never waits, so it often receives nothing."""

    synchronous: ClassVar[bool] = False

    def exchange(self, node: Node, t: int) -> list[Message]:
        """Queue the model, and take what has arrived."""
        node.outqueue.put([(node.rng("to", t).choice(node.peers), node.model_message(t, node.x))])
        return node.inqueue.take_latest(then_steps=0)


def mix(node: Node, received: list[Message], mix_mode: str) -> None:
    """Set the model to the mean of itself and ``received``."""
    mean = np.mean([node.x, *(each.values for each in received)], axis=0)
    if mix_mode == "u":
        node.update(average, received, node.fragments())
    if mix_mode == "b":
        node.update(lambda x, parts: (x + mean) / 2, received, node.fragments())
    if mix_mode != "u" and received:
        node.apply(mean - node.x)


@dataclass(frozen=True, kw_only=True)
class Pairs:
    """AD-PSGD with fixed pairs."""

    synchronous: ClassVar[bool] = False

    local_steps: int
    trains_by_apply: bool = False

    def run(self, node: Node) -> None:
        """Run the rounds of one node."""
        if node.id % 2:
            node.serve(pair_average)
        for _ in node.rounds():
            if self.trains_by_apply:
                node.apply(node.local_update(steps=self.local_steps))
            else:
                node.train(steps=self.local_steps)
            if not node.id % 2 and not node.awaits_answer():
                node.ask(node.id + 1)


def make_arm(name: str, *, test_after: int = 1, **settings: Any) -> Arm:
    """Return an arm with uneven compute times and latency, so that evaluations also fall into waits."""
    return make_network_arm(
        f"{__name__}:{name}",
        settings,
        rounds=ROUNDS,
        network=star(latency_ms=0.02),
        compute=UNEVEN_COMPUTE,
        run={"test_after": test_after},
    )


def curves(result: Result) -> list[list[tuple[float, float]]]:
    """Return the time and the metric of every evaluation, per node."""
    columns = (result.column("evaluation", key) for key in ("time_s", "test_distance"))
    return [list(zip(times, values, strict=True)) for times, values in zip(*columns, strict=True)]


def assert_same_curves(first: Arm, second: Arm, folder: Path) -> None:
    expected, found = run(first, folder / "first"), run(second, folder / "second")
    np.testing.assert_allclose(found.models, expected.models, atol=1e-5)
    for found_curve, expected_curve in zip(curves(found), curves(expected), strict=True):
        np.testing.assert_allclose(found_curve, expected_curve, rtol=1e-4)


def assert_saved_models_are_evaluated(arm: Arm, result: Result) -> None:
    evaluation = load_workload(compose_job(arm, 1), {}).learning.evaluation(None)
    expected = [evaluation.evaluate(model, final=True)[0]["distance"] for model in result.models]
    assert [curve[-1][1] for curve in curves(result)] == pytest.approx(expected)


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("mixes", ["a", "uuaaaaaa", "aaaauuuu", "ua", "b"])
@pytest.mark.parametrize(
    ("name", "order"), [("Ring", "txm"), ("Ring", "xmt"), ("Ring", "mtx"), ("Push", "txm"), ("Push", "txmt")]
)
def test_update_and_apply_give_the_same_curves(name: str, order: str, mixes: str, tmp_path: Path) -> None:
    other = make_arm(name, order=order, mixes=mixes, trains_by_apply=len(mixes) > 1)
    assert_same_curves(make_arm(name, order=order), other, tmp_path)


@pytest.mark.slow
def test_messages_may_be_applied_after_further_training(tmp_path: Path) -> None:
    assert_same_curves(make_arm("Ring", order="xtm"), make_arm("Ring", order="xtm", mixes="ua"), tmp_path)


def test_requests_served_during_a_local_update_count_as_averaging(tmp_path: Path) -> None:
    assert_same_curves(make_arm("Pairs"), make_arm("Pairs", trains_by_apply=True), tmp_path)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("trains_by_apply", [False, True])
@pytest.mark.parametrize("mixes", ["uuaaaaaa", "uu------", "aa------"])
@pytest.mark.parametrize("name", ["Ring", "Push"])
def test_evaluation_follows_the_model_to_the_end(
    name: str, mixes: str, trains_by_apply: bool, tmp_path: Path
) -> None:
    arm = make_arm(name, test_after=2, mixes=mixes, trains_by_apply=trains_by_apply)
    result = run(arm, tmp_path)
    assert_saved_models_are_evaluated(arm, result)
    assert all(len({value for _, value in curve}) >= 4 for curve in curves(result))


def test_periodic_averaging_is_evaluated_without_later_local_steps(tmp_path: Path) -> None:
    """The last averaging is in round 6, and two rounds of local steps follow."""
    arm = make_arm("Ring", test_after=3, mixes="--a")
    shorter = arm.model_copy(update={"run": arm.run.model_copy(update={"max_rounds": 6})})
    at_last_averaging = run(shorter, tmp_path / "short")
    assert_saved_models_are_evaluated(shorter, at_last_averaging)
    found = curves(run(arm, tmp_path / "long"))
    assert [curve[-1][1] for curve in found] == [curve[-1][1] for curve in curves(at_last_averaging)]


def test_a_node_that_trains_alone_is_evaluated_after_it_has_lost_its_model(tmp_path: Path) -> None:
    away = {"from_s": 1.5 * ROUND_S, "until_s": 3 * ROUND_S, "nodes": [1], "away": True}
    arm = make_network_arm("alone", timeline=[{**away, "returns_with": "fresh"}], run={"test_after": 2})
    assert_saved_models_are_evaluated(arm, run(arm, tmp_path))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "order", "mixes"), [("Ring", "mtx", "ua"), ("Ring", "txm", "ua------"), ("Push", "txmt", "ua")]
)
def test_a_resumed_run_has_the_same_curves(
    name: str, order: str, mixes: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert_resume_is_identical(
        make_arm(name, test_after=3, order=order, mixes=mixes, trains_by_apply=True), tmp_path, monkeypatch
    )
