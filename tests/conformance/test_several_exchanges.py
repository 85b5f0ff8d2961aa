"""A custom algorithm can exchange messages several times in a round, and can send right after it receives."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.run_folder.folder import JobFolder
from decentral.mixing import average
from decentral.node.all_reduce import mean_of_all
from decentral.nodes.divshare import DivShare
from decentral.nodes.dpsgd import ALGORITHM as DPSGD
from tests.support.asynchronous_arms import (
    ROUND_S,
    UNEVEN_COMPUTE,
    ReferenceLearners,
    make_network_arm,
    star,
)
from tests.support.harness import run, run_for_outcome
from tests.support.resumed_runs import assert_resume_is_identical, read_reproducible_output

ROUNDS = 4


@dataclass(frozen=True, kw_only=True)
class RepeatedGossip:
    """Trains, then averages with both neighbors on a ring. Round t has ``exchanges[t]`` exchanges."""

    synchronous: ClassVar[bool] = True

    local_steps: int
    exchanges: tuple[int, ...] = (1, 1, 3, 2)
    numbered: bool = False  # whether each exchange has its own round number, as releases required
    all_reduce: bool = False
    ignores_right: bool = False

    def run(self, node):
        whole = node.fragments()
        neighbors = [(node.id - 1) % node.n, (node.id + 1) % node.n]
        expected = [(j, 0) for j in neighbors[: 2 - self.ignores_right]]
        for t in node.rounds():
            node.train(steps=self.local_steps)
            for step in range(self.exchanges[t]):
                number = 10 * t + step if self.numbered else t
                outgoing = [(j, node.message(number, 0, whole)) for j in neighbors]
                node.update(average, node.exchange(number, outgoing, expected), whole)
            if self.all_reduce:
                node.apply(mean_of_all(node, t, node.x).values - node.x)


@dataclass(frozen=True, kw_only=True)
class Relay:
    """An asynchronous algorithm that averages first, and then sends the average without training."""

    synchronous: ClassVar[bool] = False

    local_steps: int

    def run(self, node):
        whole = node.fragments()
        for t in node.rounds():
            node.train(steps=self.local_steps)
            node.update(average, node.inqueue.take_latest(), whole)
            node.outqueue.put([((node.id + 1) % node.n, node.message(t, 0, whole))])


@dataclass(frozen=True, kw_only=True)
class CustomDivShare(DivShare):
    """DivShare as a custom algorithm."""


@dataclass(frozen=True, kw_only=True)
class CustomDPsgd(DPSGD):
    """D-PSGD as a custom algorithm."""


@dataclass(frozen=True, kw_only=True)
class ThreeExchanges:
    """Exchanges a request, a vector of ones and a vector of tens, and records the sums that node 3 sent."""

    synchronous: ClassVar[bool] = True

    def run(self, node):
        node.fragments()
        for t in node.rounds():
            node.train(steps=1)
            messages = [node.control_message(t, [True])]
            messages += [node.model_message(t, np.full(node.d, value, np.float32)) for value in (1, 10)]
            for name, message in zip(("request", "ones", "tens"), messages, strict=True):
                received = node.exchange(t, [(j, message) for j in node.peers], [(j, 0) for j in node.peers])
                node.record(**{name: sum(float(m.values.mean()) for m in received if m.sender == 3)})


def make_arm(name="RepeatedGossip", settings=None, **tables):
    """Return an arm with slow nodes, so that a neighbor's second message can precede another's first."""
    network = star(latency_ms=0.002, jitter_ms=0.02)
    tables = {"network": network, "compute": UNEVEN_COMPUTE, **tables}
    return make_network_arm(f"{__name__}:{name}", settings, rounds=ROUNDS, **tables)


def compute_reference(arm, mix):
    """Return the final models if round t ends with ``mix(t, models)``."""
    learners = ReferenceLearners(arm)
    x = learners.initial
    for t in range(ROUNDS):
        x = mix(t, np.stack([learners.train(i, t, x[i], 2)[0] for i in range(arm.nodes)]))
    return x


def ring_matrix(n):
    return (np.eye(n) + np.roll(np.eye(n), 1, axis=0) + np.roll(np.eye(n), -1, axis=0)) / 3


def test_each_exchange_applies_the_mixing_matrix_once(tmp_path):
    arm = make_arm()
    powers = [np.linalg.matrix_power(ring_matrix(arm.nodes), k) for k in (1, 1, 3, 2)]
    expected = compute_reference(arm, lambda t, x: powers[t] @ x)
    np.testing.assert_allclose(run(arm, tmp_path).models, expected, atol=1e-5)


def test_exchanges_can_be_mixed_with_an_all_reduce(tmp_path):
    arm = make_arm(settings={"all_reduce": True})
    expected = compute_reference(arm, lambda t, x: np.tile(x.mean(axis=0), (arm.nodes, 1)))
    np.testing.assert_allclose(run(arm, tmp_path).models, expected, atol=1e-5)


def test_one_round_number_gives_the_same_times_as_a_number_per_exchange(tmp_path):
    plain, numbered = (run(make_arm(settings={"numbered": on}), tmp_path / str(on)) for on in (False, True))
    assert np.array_equal(plain.models, numbered.models)
    assert plain.column("round", "time_s") == numbered.column("round", "time_s")


def test_each_exchange_costs_the_path_latency_and_two_transfers(tmp_path):
    network = star(latency_ms=0.1, fast_mbps=64.0)
    result = run(make_arm(network=network, compute={"time_per_round": ROUND_S}), tmp_path)
    exchange_s = 2 * 1e-4 + 2 * 16 * 32 / 64e6
    expected = np.cumsum([ROUND_S + count * exchange_s for count in (1, 1, 3, 2)])
    np.testing.assert_allclose(result.column("round", "time_s"), np.tile(expected, (8, 1)), atol=1e-8)


def test_a_message_that_no_exchange_expects_is_an_error(tmp_path):
    outcome = run_for_outcome(make_arm(settings={"ignores_right": True}), tmp_path)
    assert outcome.state == "failed"
    assert "that it did not expect" in outcome.cause


def test_an_asynchronous_node_can_send_right_after_it_receives(tmp_path):
    """A message takes much less than a round, so each node uses its neighbor's model of the round before."""
    arm = make_arm("Relay", network=star(), compute={"time_per_round": ROUND_S})
    sent = []

    def mix(t, x):
        sent.append((x + np.roll(sent[-1], 1, axis=0)) / 2 if t else x)
        return sent[-1]

    np.testing.assert_allclose(run(arm, tmp_path).models, compute_reference(arm, mix), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["RepeatedGossip", "Relay"])
def test_processes_and_resumed_jobs_give_the_same_bits(name, tmp_path, monkeypatch):
    arm = make_arm(name)
    inline = run(arm, tmp_path / "inline")
    with closing(ClusterExecutor()) as executor:
        processes = run(arm, tmp_path / "processes", executor=executor)
    assert np.array_equal(inline.models, processes.models)
    assert inline.column("round", "time_s") == processes.column("round", "time_s")
    assert_resume_is_identical(arm, tmp_path, monkeypatch)


ADAPTIVE_ATTACK = {"nodes": [3], "attack": {"name": "tests.support.custom_rules:against", "scale": 0.5}}


@pytest.mark.parametrize(
    ("built_in", "custom", "settings"),
    [
        ("divshare", "CustomDivShare", {"recipients": 3}),
        ("dpsgd", "CustomDPsgd", {}),
        ("dpsgd", "CustomDPsgd", {"overlap": True}),
    ],
)
def test_a_custom_copy_of_a_built_in_algorithm_has_the_same_logs(built_in, custom, settings, tmp_path):
    """An adaptive attack shows if messages reach a node at another point of its round."""
    arm = make_network_arm(built_in, settings, compute=UNEVEN_COMPUTE, adversaries=ADAPTIVE_ATTACK)
    copy = arm.model_copy(
        update={"algorithm": arm.algorithm.model_copy(update={"name": f"{__name__}:{custom}"})}
    )
    outputs = []
    for name, each in (("built-in", arm), ("custom", copy)):
        run(each, tmp_path / name)
        lines = read_reproducible_output(JobFolder(tmp_path / name))
        outputs.append([line for line in lines if line.get("event") != "header"])
    assert outputs[0] == outputs[1]


@pytest.mark.slow
def test_an_adaptive_attack_does_not_mix_the_exchanges_of_a_round(tmp_path, monkeypatch):
    """The attack sends -0.5 times the mean of the vectors that it knows."""
    arm = make_arm("ThreeExchanges", adversaries=ADAPTIVE_ATTACK, compute={"time_per_round": ROUND_S})
    result = run(arm, tmp_path / "once")
    for name, expected in (("request", 1.0), ("ones", -0.5), ("tens", -5.0)):
        assert result.column("round", name)[0][1:] == [expected] * (ROUNDS - 1)
    assert_resume_is_identical(arm, tmp_path, monkeypatch)
