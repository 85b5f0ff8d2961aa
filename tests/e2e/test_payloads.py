"""Payloads keep their dtype and shape, and count with their true size, on every route."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.schema import Arm
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.dry_run import emulate_trial, make_trial_job
from decentral.mixing import pair_average
from decentral.node import Node
from decentral.node.all_reduce import mean_of_all
from tests.support.asynchronous_arms import read_message_totals
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import Result, make_algorithm_arm, run, run_for_outcome
from tests.support.payloads import EXPECTED, PAYLOADS, TOTAL_BYTES
from tests.support.resumed_runs import assert_resume_is_identical

NODES, ROUNDS = 3, 3
ROUTES: dict[str, tuple[int, dict[str, Any]]] = {
    "shared memory": (1, {}),
    "sockets with checkpoints": (1, {"checkpoint": {"every": 1}}),
    "two hosts": (2, {}),
    "real network": (2, {"network": {"name": "real"}, "round_s": 0.002}),
}
"""For each route: the number of hosts and the settings that make payloads take it."""


def make_arm(name: str, **tables: Any) -> Arm:
    return make_algorithm_arm(
        f"tests.support.payloads:{name}", nodes=NODES, run={"max_rounds": ROUNDS}, **tables
    )


def assert_intact(result: Result, folder: Path, *, real_network: bool = False) -> None:
    assert result.column("round", "payloads") == [["", EXPECTED, EXPECTED]] * NODES
    totals = read_message_totals(folder).values()
    assert [each["made_bytes"] for each in totals] == [ROUNDS * TOTAL_BYTES] * NODES
    # On the real network, the job can end before a node has the acknowledgment of its last message.
    missing_bytes = {0, PAYLOADS[-1][1]} if real_network else {0}
    assert {each["made_bytes"] - each["delivered_bytes"] for each in totals} <= missing_bytes


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SendAll", "PushAll"])
def test_payloads_arrive_intact_inline(name: str, tmp_path: Path) -> None:
    assert_intact(run(make_arm(name), tmp_path), tmp_path)


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "route"), [*(("SendAll", route) for route in ROUTES), ("PushAll", "shared memory")]
)
def test_payloads_arrive_intact_between_processes(name: str, route: str, tmp_path: Path) -> None:
    hosts, tables = ROUTES[route]
    with closing(ClusterExecutor(make_loopback_hosts(hosts), LocalStarter())) as executor:
        result = run(make_arm(name, **tables), tmp_path, executor=executor)
    assert_intact(result, tmp_path, real_network=route == "real network")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["SendAll", "PushAll"])
def test_payloads_survive_a_resume(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert_resume_is_identical(make_arm(name), tmp_path, monkeypatch)


def test_dry_run_predicts_the_payload_size() -> None:
    assert (
        emulate_trial(make_trial_job(compose_job(make_arm("SendAll"), 1), 2)).per_round["made"].bytes
        == TOTAL_BYTES
    )


@pytest.mark.slow
def test_both_executors_reject_string_payloads(tmp_path: Path) -> None:
    with closing(ClusterExecutor(make_loopback_hosts(1), LocalStarter())) as processes:
        for folder, executor in (("inline", None), ("processes", processes)):
            outcome = run_for_outcome(make_arm("SendStrings"), tmp_path / folder, executor=executor)
            assert "sends values of dtype <U1" in str(outcome.cause)


@dataclass(frozen=True, kw_only=True)
class Reduce:
    """An algorithm that all-reduces a vector of six copies of the node's ID."""

    synchronous: ClassVar[bool] = True

    local_steps: int
    dtype: str

    def run(self, node: Node) -> None:
        """Run the rounds of one node."""
        for t in node.rounds():
            node.train(steps=self.local_steps)
            mean = mean_of_all(node, t, np.full(6, node.id, self.dtype)).values
            node.record(mean=f"{mean.dtype} {mean.tolist()}")


@pytest.mark.parametrize(
    ("dtype", "result_dtype", "nbytes"),
    [("float16", "float16", 8 + 8), ("float64", "float64", 32 + 32), ("int8", "float32", 4 + 16)],
)
def test_all_reduce(dtype: str, result_dtype: str, nbytes: int, tmp_path: Path) -> None:
    """Each of the two steps sends two values to two nodes."""
    arm = make_algorithm_arm(f"{__name__}:Reduce", {"dtype": dtype}, nodes=NODES, run={"max_rounds": 1})
    result = run(arm, tmp_path)
    assert result.column("round", "mean") == [[f"{result_dtype} {[1.0] * 6}"]] * NODES
    assert result.column("end", "made_bytes") == [[nbytes]] * NODES


@dataclass(frozen=True, kw_only=True)
class Answer:
    """An algorithm in which node 0 sends a request to node 1, which replies in ``dtype``."""

    synchronous: ClassVar[bool] = False

    local_steps: int
    dtype: str

    def run(self, node: Node) -> None:
        """Run the rounds of one node."""
        node.serve(lambda x, received: pair_average(x, received).astype(self.dtype))
        for t in node.rounds():
            node.train(steps=self.local_steps)
            if node.id == t == 0:
                node.ask(1)


def test_an_answer_has_the_size_of_its_request(tmp_path: Path) -> None:
    wide, narrow = (
        make_algorithm_arm(f"{__name__}:Answer", {"dtype": each}, nodes=2) for each in ("f8", "f2")
    )
    assert run(wide, tmp_path / "wide").column("end", "made_bytes") == [[4 * 16]] * 2
    assert "returns float16 values" in str(run_for_outcome(narrow, tmp_path / "narrow").cause)
