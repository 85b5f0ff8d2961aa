"""The rules of ``node.next_batch``, ``node.gradient`` and ``node.loss``, on a task without torch."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.dry_run import emulate_trial, make_trial_job
from decentral.launch.trainers.local import load_learning
from decentral.node import Node
from tests.support.gradient_algorithms import Scripted, average_with_all, make_arm
from tests.support.harness import Result, run, run_for_outcome
from tests.support.resumed_runs import assert_resume_is_identical

SMALL = {"name": "quadratic", "settings": {"rows": 10}, "partition": {"name": "iid"}}
"""A task in which each of two nodes has batches of 2, 2 and 1 samples."""
Script = Callable[[Node, int], Any]


@pytest.fixture
def play(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    """Return a function that runs a script as the body of the rounds. It returns the result or the error."""

    def run_script(script: Script, *, fails: bool = False, **tables: Any) -> Result | str | None:
        monkeypatch.setattr(Scripted, "script", script, raising=False)
        arm = make_arm("Scripted", **{"data": SMALL, "run": {"max_rounds": 2, "test_after": 1}, **tables})
        folder = tmp_path / str(len([*tmp_path.iterdir()]))
        return run_for_outcome(arm, folder).cause if fails else run(arm, folder)

    return run_script


def step(node: Node) -> None:
    node.apply(-node.lr * node.gradient(node.next_batch()))


@pytest.mark.parametrize("steps", ["ggggg", "gtggt", "ttgtg"])
def test_own_steps_equal_training(steps: str, tmp_path: Path) -> None:
    tables = {"data": SMALL, "train": {"lr": [0.05, 0.2]}, "compute": {"time_per_round": 1.0, "jitter": 0.3}}
    expected, result = (
        run(make_arm("Pattern", {"steps": each}, **tables), tmp_path / each) for each in ("ttttt", steps)
    )
    np.testing.assert_allclose(result.models, expected.models, atol=1e-5)
    for event, key in [("round", "train_loss"), ("evaluation", "test_loss")]:
        assert expected.column(event, key)[0]
        np.testing.assert_allclose(result.column(event, key), expected.column(event, key), rtol=1e-4)
    assert result.column("round", "time_s") == expected.column("round", "time_s")
    assert result.column("round", "steps") == [[5, 10, 15, 20, 25]] * 2


def test_gradient_and_loss_follow_the_formula_and_change_nothing(play: Callable[..., Any]) -> None:
    tables = {"data": SMALL, "train": {"batch": 5, "momentum": 0.9, "weight_decay": 0.3}}
    learning = load_learning(compose_job(make_arm("Scripted", **tables), 1).training, {})
    matrix, optima = learning.loaded.matrix, learning.loaded.optima

    def script(node: Node, t: int) -> None:
        batch, before, own = node.next_batch(), node.x.copy(), optima[learning.shards[node.id]]
        assert len(batch) == node.num_samples == 5
        for at in (None, np.arange(node.d), [0.5] * node.d):
            x = before if at is None else np.array(at)
            gradient = node.gradient(batch, at=at)
            assert (gradient.dtype, gradient.shape, gradient.flags.writeable) == (np.float32, (node.d,), True)
            np.testing.assert_allclose(gradient, matrix @ (x - own.mean(axis=0)), atol=1e-5)
            assert node.loss(batch, at=at) == pytest.approx(
                np.mean([(x - o) @ matrix @ (x - o) / 2 for o in own])
            )
        np.testing.assert_array_equal(node.x, before)

    play(script, **tables)


def test_batches_cover_each_epoch(play: Callable[..., Any]) -> None:
    result = play(lambda node, t: node.record(sizes=str([len(node.next_batch()) for _ in range(4)])))
    assert result.column("round", "sizes") == [["[2, 2, 1, 2]"] * 2] * 2
    assert result.column("round", "train_s") == [[0, 0]] * 2


def test_a_gradient_costs_one_step_and_a_loss_a_third(play: Callable[..., Any]) -> None:
    def script(node: Node, t: int) -> None:
        batch = node.next_batch()
        node.gradient(batch), node.gradient(batch), node.loss(batch)
        node.train(steps=1)

    compute = {"time_per_round": 1.2, "slow_nodes": 1, "slow_factor": 3.0}
    result = play(script, compute=compute)  # A round has 2 steps, so a step takes 0.6 s on the fast node.
    np.testing.assert_allclose(sorted(result.column("round", "train_s")), [[2.0, 2.0], [6.0, 6.0]])


def test_speed_changes_and_churn_apply_as_in_training(tmp_path: Path) -> None:
    timeline = [
        {"from_s": 0.3, "until_s": 1.0, "nodes": [0], "compute_factor": 4.0},
        {"from_s": 2.0, "until_s": 3.1, "nodes": [1], "away": True},
        {"from_s": 4.7, "until_s": 5.5, "nodes": [0], "away": True, "returns_with": "fresh"},
    ]
    expected, result = (
        run(make_arm("Pattern", {"steps": steps}, timeline=timeline), tmp_path / steps)
        for steps in ("tt", "gg")
    )
    for key in ("time_s", "train_s", "wait_s", "steps"):
        assert result.column("round", key) == expected.column("round", key)
    assert result.column("round", "steps")[0][-1] < 10, "node 0 must have lost its model"
    np.testing.assert_allclose(result.models, expected.models, atol=1e-5)


def test_each_batch_is_one_step_that_completes_later(play: Callable[..., Any]) -> None:
    def script(node: Node, t: int) -> None:
        start, zero = node.age, np.zeros(node.d, dtype=np.float32)
        first, second, third, probe = (node.next_batch() for _ in range(4))
        losses = [node.loss(first), node.loss(second, at=zero), node.loss(third)]
        node.gradient(first), node.gradient(first, at=zero), node.gradient(second, at=zero), node.loss(probe)
        assert node.age == start == 3 * t
        node.apply(zero)
        node.gradient(first)
        node.apply(zero)
        assert node.age == start + 2
        node.gradient(third)  # The end of the round completes this step.
        node.record(expected=sum(losses) / 3)

    result = play(script)
    np.testing.assert_allclose(result.column("round", "train_loss"), result.column("round", "expected"))


@pytest.mark.parametrize(
    ("actions", "is_averaging"),
    [("mga", False), ("mla", True), ("mgla", False), ("xga", True), ("xgxa", True), ("mgxla", True)],
)
def test_apply_counts_as_averaging_only_with_unused_messages(
    actions: str, is_averaging: bool, play: Callable[..., Any]
) -> None:
    """The actions are m (average), x (exchange only), g (gradient), l (loss) and a (apply)."""

    def script(node: Node, t: int, change: float) -> None:
        batch, others = node.next_batch(), node.peers.tolist()
        average_with_all(node, t)
        for action in actions:
            if action == "m":
                average_with_all(node, t)
            elif action == "x":
                node.exchange(
                    t, [(j, node.model_message(t, node.x)) for j in others], [(j, 0) for j in others]
                )
            elif action == "a":
                node.apply(np.full(node.d, change, dtype=np.float32))
            else:
                (node.gradient if action == "g" else node.loss)(batch)

    unchanged, changed = (
        play(lambda node, t, change=change: script(node, t, change), run={"max_rounds": 1})
        for change in (0, 9)
    )
    losses = [result.column("evaluation", "test_loss")[0][-1] for result in (unchanged, changed)]
    assert (losses[0] != losses[1]) == is_averaging


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda node: node.gradient(3), "node.gradient() got an object of type int as its batch"),
        (lambda node: node.loss(node.next_batch(), at=node.x[1:]), "got an array of shape (15,)"),
        (lambda node: node.gradient(node.next_batch(), at=0.0), "got an array of shape ()"),
        (lambda node: node.gradient(node.next_batch(), at=["a"] * 16), "pass a vector of 16 numbers"),
        (lambda node: node.loss(node.next_batch(), at=node.model_message(0, node.x)), "got a message as at"),
    ],
    ids=["batch", "short", "scalar", "text", "message"],
)
def test_bad_arguments_are_refused(
    call: Callable[[Node], Any], message: str, play: Callable[..., Any]
) -> None:
    assert message in play(lambda node, t: call(node), fails=True)


def test_a_batch_of_another_node_is_refused(play: Callable[..., Any]) -> None:
    shared: dict[int, Any] = {}
    cause = play(lambda node, t: node.loss(shared.setdefault(0, node.next_batch())), fails=True)
    assert "a node can use only its own samples" in cause


@pytest.mark.parametrize("member", ["num_samples", "next_batch"])
def test_privacy_noise_also_stops_calls_after_the_trial_rounds(member: str, play: Callable[..., Any]) -> None:
    def script(node: Node, t: int) -> None:
        assert node.lr == 0.05
        if t == 4:
            node.num_samples if member == "num_samples" else node.next_batch()

    privacy = {"noise": 1.0, "clip_norm": 1.0, "delta": 1e-3, "measures": []}
    cause = play(script, fails=True, privacy=privacy, run={"max_rounds": 5})
    assert f"node.{member}" in cause
    assert "privacy.noise would not protect the data" in cause


def test_requests_are_answered_during_a_gradient(tmp_path: Path) -> None:
    result = run(make_arm("Serving", data=SMALL, run={"max_rounds": 1}), tmp_path)
    (asking,), (serving,) = ([line for line in lines if line["event"] == "round"] for lines in result.nodes)
    assert asking["answered"]
    assert serving["gradient_is_from_the_start"]
    assert serving["model_has_changed"]


def test_a_kept_batch_survives_checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = {**SMALL, "settings": {"rows": 10, "noise": 0.1}}
    assert_resume_is_identical(
        make_arm("Everything", data=data, train={"momentum": 0.5}), tmp_path, monkeypatch
    )


def test_jobs_without_training_have_the_same_times_and_traffic(tmp_path: Path) -> None:
    trained, untrained = (
        run(make_arm("Everything", train={"mode": mode}), tmp_path / mode) for mode in ("sgd", "none")
    )
    assert untrained.column("round", "time_s") == trained.column("round", "time_s")
    assert np.isfinite(untrained.column("round", "probe")).all()
    prediction = emulate_trial(make_trial_job(compose_job(make_arm("Everything"), 1), 2))
    assert prediction.per_round["made"] == (1, 64)
    assert prediction.training_calls == {"train", "gradient", "loss", "next_batch", "num_samples"}
