"""Tests of pairwise averaging in AD-PSGD and SwarmSGD (algorithms.md 4.2, 8.2)."""

from __future__ import annotations

import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import decentral.nodes.adpsgd
import decentral.nodes.swarm
from decentral import FloatArray
from decentral.errors import ConfigError
from decentral.launch.plan.compose import compose_job
from decentral.launch.worker.workload import load_workload
from decentral.messages import Message
from decentral.mixing import pair_average
from decentral.node.request_handler import RequestHandler
from decentral.nodes.adpsgd import AdPsgd
from decentral.nodes.swarm import SwarmSgd
from decentral.seeding import Seeds
from decentral.tasks.synthetic import QuadraticLearner
from tests.support.asynchronous_arms import (
    ROUND_S,
    ReferenceLearners,
    count_node_rounds,
    get_wait_times,
    initial_models,
    make_network_arm,
    read_message_totals,
    star,
)
from tests.support.harness import run

INDEPENDENT = {"init": "independent"}


@pytest.fixture
def changes(monkeypatch: pytest.MonkeyPatch) -> dict[str, dict[bytes, FloatArray]]:
    """Record how each exchange changes the model at both ends, keyed by the request and reply bytes."""
    found: dict[str, dict[bytes, FloatArray]] = {"served": {}, "asked": {}}
    average_pair = RequestHandler._average_pair

    def rule(x: FloatArray, received: FloatArray) -> FloatArray:
        before = x.copy()
        reply = pair_average(x, received)
        assert reply.tobytes() == before.tobytes(), "the snapshot and the averaging must be atomic"
        found["served"][received.tobytes() + reply.tobytes()] = x - before
        return reply

    def averaged(handler: RequestHandler, sent: Message, answer: Message, *, averaged_since: bool) -> None:
        model = handler._model
        before = model.x.copy()
        average_pair(handler, sent, answer, averaged_since=averaged_since)
        found["asked"][sent.values.tobytes() + answer.values.tobytes()] = model.x - before

    monkeypatch.setattr(decentral.nodes.adpsgd, "pair_average", rule)
    monkeypatch.setattr(decentral.nodes.swarm, "pair_average", rule)
    monkeypatch.setattr(RequestHandler, "_average_pair", averaged)
    return found


@pytest.mark.parametrize(
    ("name", "algorithm_settings"), [("adpsgd", {}), ("adpsgd", {"exchanges": 2}), ("swarm", {})]
)
def test_the_sum_of_a_pair_is_conserved(
    name: str, algorithm_settings: dict[str, Any], changes: dict[str, dict[bytes, FloatArray]], tmp_path: Path
) -> None:
    """Even while both nodes train, an exchange changes their models by opposite amounts."""
    slow = star(stragglers=3, latency_ms=0.02)
    run(
        make_network_arm(
            name, algorithm_settings, network=slow, rounds=20, run=INDEPENDENT, train={"lr": 0.2}
        ),
        tmp_path,
    )
    assert len(changes["asked"]) > 20
    for pair, change in changes["asked"].items():
        np.testing.assert_allclose(change, -changes["served"][pair], atol=1e-5)


@st.composite
def schedules(draw: st.DrawFn) -> dict[str, Any]:
    """Generate an arm's tables with a random network, compute times, node count and stop condition."""
    network = star(
        fast_mbps=draw(st.sampled_from([2.0, 10.0, 60.0])),
        stragglers=draw(st.integers(0, 2)),
        latency_ms=draw(st.sampled_from([0.0, 0.01, 0.3])),
        jitter_ms=draw(st.sampled_from([0.0, 0.1])),
        contention=draw(st.sampled_from(["uplink", "both"])),
        concurrency=draw(st.sampled_from([1, 2, "all"])),
    )
    compute = {
        "time_per_round": ROUND_S,
        "slow_nodes": draw(st.integers(0, 2)),
        "slow_factor": draw(st.sampled_from([1.0, 2.0, 7.5])),
        "jitter": draw(st.sampled_from([0.0, 0.5])),
    }
    ends: dict[str, Any] = {"max_rounds": draw(st.integers(1, 6))}
    if draw(st.booleans()):
        ends = {"max_rounds": None, "time_limit_s": draw(st.floats(2.0, 8.0)) * ROUND_S * 1.5}
    return {
        "nodes": draw(st.sampled_from([4, 6])),
        "network": network,
        "compute": compute,
        "train": {"lr": 0.0},
        "run": {**INDEPENDENT, **ends},
    }


@pytest.mark.slow
@settings(max_examples=25)
@given(
    st.sampled_from(
        [
            ("adpsgd", {}),
            ("adpsgd", {"roles": "parity", "exchanges": 2}),
            ("swarm", {}),
            ("swarm", {"steps_dist": "geometric"}),
        ]
    ),
    schedules(),
    st.integers(0, 1000),
)
def test_nodes_never_wait_and_every_request_is_answered(
    algorithm: tuple[str, dict[str, Any]], tables: dict[str, Any], seed: int
) -> None:
    """Active nodes keep training, and passive nodes answer even after their own last round."""
    config = make_network_arm(*algorithm, **tables)
    with tempfile.TemporaryDirectory() as folder:
        result = run(config, Path(folder) / "run", seed=seed)
        sums = read_message_totals(Path(folder) / "run")
    assert not any(wait for node in range(config.nodes) for wait in get_wait_times(result, node))
    ends = [lines[-1] for lines in result.nodes]
    request_count = sum(each["made"] for each in sums.values())
    lost = sum(each["dropped_end"] + each["in_flight"] for each in sums.values())
    assert request_count - lost <= sum(each["delivered"] for each in sums.values())
    assert sum(end["aggregated"] for end in ends) <= request_count


def test_a_passive_node_answers_while_it_trains(tmp_path: Path) -> None:
    """The active node averages in every round, although its partner's round lasts 50 times as long."""
    compute = {"time_per_round": ROUND_S, "slow_nodes": 1, "slow_factor": 50.0, "slow_which": "first"}
    limit = {"max_rounds": None, "time_limit_s": 40 * ROUND_S}
    config = make_network_arm("adpsgd", {"roles": "parity"}, nodes=2, compute=compute, run=limit)
    result = run(config, tmp_path)
    assert (count_node_rounds(result, 0), count_node_rounds(result, 1)) == (0, 40)
    assert [lines[-1]["aggregated"] for lines in result.nodes] == [39, 39]


@pytest.mark.parametrize("exchanges", [1, 2, 4])
def test_exchange_count_is_independent_of_local_steps(exchanges: int, tmp_path: Path) -> None:
    """On fast links, a node can do up to one exchange per local step (algorithms.md 5.5)."""
    config = make_network_arm(
        "adpsgd", {"exchanges": exchanges}, network={"name": "ideal"}, train={"local_steps": 4}
    )
    result = run(config, tmp_path)
    assert sum(lines[-1]["made"] for lines in result.nodes) == 8 * 8 * exchanges
    assert [count_node_rounds(result, i) for i in range(8)] == [8] * 8


def test_more_exchanges_than_steps_are_refused() -> None:
    with pytest.raises(ConfigError, match="exchanges = 3: a round has 2 SGD steps"):
        compose_job(make_network_arm("adpsgd", {"exchanges": 3}), 1)


def test_concurrent_update_is_added_to_the_average(tmp_path: Path) -> None:
    """Both nodes end with the average of the snapshots plus their own update since the snapshot."""
    ends = {"max_rounds": 2, **INDEPENDENT}
    algorithm_settings = {"roles": "parity"}
    config = make_network_arm(
        "adpsgd", algorithm_settings, nodes=2, run=ends, train={"lr": 0.3, "local_steps": 3}
    )
    learners = ReferenceLearners(config)
    after = []
    for i in range(2):
        (first,) = learners.train(i, 0, learners.initial[i], 3)
        after.append((first, *learners.train(i, 1, first, 3)))
    # Active node 1 sends its request after its first round. It arrives during both nodes' second round.
    average = (after[0][0] + after[1][0]) / 2
    result = run(config, tmp_path)
    for i in range(2):
        expected = average + (after[i][1] - after[i][0])
        np.testing.assert_allclose(result.models[i], expected, rtol=1e-5, atol=1e-6)
        evaluation = [line for line in result.nodes[i] if line["event"] == "evaluation"][-1]
        evaluate = load_workload(compose_job(config, 1), {}).learning.loaded.evaluate
        for name, x in (("test_distance", average), ("trained_distance", expected)):
            assert evaluation[name] == pytest.approx(evaluate(x, "test")["distance"], rel=1e-5)


def test_long_rounds_are_trained_in_segments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Long rounds are trained in segments, with averaging in between (algorithms.md 5.5)."""
    lengths: list[int] = []
    train = QuadraticLearner.train

    def training(learner: QuadraticLearner, steps: int, *others: Any) -> float:
        lengths.append(steps)
        return train(learner, steps, *others)

    monkeypatch.setattr(QuadraticLearner, "train", training)
    run(make_network_arm("adpsgd", {"exchanges": 1}, rounds=2, train={"local_steps": 400}), tmp_path)
    found = set(lengths) - {1}  # ignore the warm-up step
    assert found == {50, 400}, "an active node trains without interruption"
    assert lengths.count(400) == 4


def test_a_request_can_time_out(tmp_path: Path) -> None:
    """After a timeout, the node sends a new request and discards the late reply (algorithms.md 1.8)."""
    slow = star(fast_mbps=2.0)
    algorithm_settings = {"request_timeout_s": 2 * ROUND_S}
    config = make_network_arm(
        "adpsgd", algorithm_settings, network=slow, rounds=20, run=INDEPENDENT, train={"lr": 0.0}
    )
    result = run(config, tmp_path)
    passive = {i for i in range(8) if result.nodes[i][-1]["aggregated"]}
    assert len(passive) == 4
    for i in set(range(8)) - passive:
        assert np.array_equal(result.models[i], initial_models(config)[i])
        assert result.nodes[i][-1]["made"] == 10
        assert result.nodes[i][-1]["discarded"] > 0


def test_seed_selects_half_of_the_nodes_as_passive() -> None:
    seen = set()
    for seed in range(20):
        node: Any = SimpleNamespace(n=10, shared_rng=Seeds(seed).rng)
        passive = AdPsgd(local_steps=1, exchanges=1).passive(node)
        assert len({*passive}) == 5
        seen.add(tuple(passive))
        assert AdPsgd(local_steps=1, exchanges=1, roles="parity").passive(node).tolist() == [0, 2, 4, 6, 8]
    assert len(seen) > 15


def test_swarm_refuses_two_nodes() -> None:
    with pytest.raises(ConfigError, match=r"nodes = 2: swarm .*nodes = 3"):
        SwarmSgd(local_steps=1).check(2)


@pytest.mark.parametrize("name", ["adpsgd", "swarm"])
def test_final_evaluation_uses_the_nodes_actual_model(name: str, tmp_path: Path) -> None:
    """This also holds if other nodes averaged with the node while it waited for a reply."""
    config = make_network_arm(
        name, network=star(fast_mbps=5.0), rounds=20, run=INDEPENDENT, train={"lr": 0.0}
    )
    result = run(config, tmp_path)
    optimum = compose_job(config, 1).training.task.load().optimum  # type: ignore[attr-defined]
    for lines, model in zip(result.nodes, result.models, strict=True):
        evaluation = [line["test_distance"] for line in lines if line["event"] == "evaluation"][-1]
        assert evaluation == pytest.approx(np.linalg.norm(model - optimum), rel=1e-5)


@pytest.mark.slow
def test_geometric_rounds_last_as_long_as_their_steps(tmp_path: Path) -> None:
    """The compute time of a round is proportional to its random number of steps (algorithms.md 8.2)."""
    algorithm_settings = {"steps_dist": "geometric"}
    result = run(make_network_arm("swarm", algorithm_settings, rounds=60, train={"local_steps": 4}), tmp_path)
    lengths = np.concatenate(result.column("round", "train_s")) / (ROUND_S / 4)
    steps = np.round(lengths)
    np.testing.assert_allclose(lengths, steps, atol=1e-2)
    assert steps.min() == 1
    # The geometric distribution has mean 4 and variance 12. With 480 samples, the standard error is 0.16.
    assert steps.mean() == pytest.approx(4, abs=0.7)
    assert steps.var() == pytest.approx(12, rel=0.5)
