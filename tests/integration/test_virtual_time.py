"""In emulated time, jobs on processes are bit-identical to inline jobs."""

from __future__ import annotations

from pathlib import Path

import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.run_folder.folder import JobFolder
from tests.support.asynchronous_arms import ROUND_S, UNEVEN_COMPUTE, make_network_arm, star
from tests.support.builtin_algorithms import NOISE
from tests.support.dynamic_conditions import ARMS as VARIANTS
from tests.support.dynamic_conditions import MOBILITY, make_dynamic_arm
from tests.support.harness import arm, make_algorithm_arm, run
from tests.support.resumed_runs import read_reproducible_output
from tests.support.tiers import mark_exhaustive

pytestmark = pytest.mark.slow

ADAPTIVE_ADVERSARIES = {"nodes": [3, 5], "attack": "tests.support.custom_rules:against"}
LIMITS = {"max_rounds": None, "time_limit_s": 16 * ROUND_S, "test_after": 4}
ARMS = {variant: make_dynamic_arm(variant, 1) for variant in VARIANTS}
ARMS |= {
    f"{name}, merged": make_network_arm(
        name, network=star(stragglers=4), compute=UNEVEN_COMPUTE, run={**LIMITS, "merge_at_end": True}
    )
    for name in ("dpsgd", "divshare", "adpsgd", "adpsgd_pingpong")
}
ARMS |= {
    f"{name}, on the move": make_dynamic_arm(name, run=LIMITS, mobility=MOBILITY)
    for name in ("dpsgd", "divshare", "gossip")
}
ARMS |= {
    "recipients drawn by nodes": arm(topology={"name": "epidemic", "settings": {"degree": 3}}),
    "virtual nodes": arm(topology={"name": "vn_regular", "settings": {"degree": 3}}),
    "perturbed models": arm(run={"init": "perturb(4)"}),
    # At this size, numerical libraries would use several threads, which changes the summation order.
    "many parameters": arm(data={"name": "quadratic", "settings": {"d": 400, "rows": 64}}),
    # Messages are larger than TCP's initial congestion window.
    "slow start": arm(network=star(latency_ms=5.0, concurrency=2, overhead_bytes=40_000, tcp=True)),
    "a robust rule": arm(adversaries=NOISE, mix={"name": "tests.support.custom_rules:mean"}),
    **{
        f"{name}, adversaries that adapt": make_network_arm(
            name, compute=UNEVEN_COMPUTE, adversaries=ADAPTIVE_ADVERSARIES, rounds=6
        )
        for name in ("mosaic", "divshare", "swarm")
    },
    **{
        attack: make_algorithm_arm(
            "epidemic", data={"name": "digits"}, adversaries={"count": 3, "attack": attack}
        )
        for attack in ("wrong_labels", "backdoor")
    },
}
IN_CI = (
    "centralized",
    "fedavg",
    "morph",
    "mosaic",
    "topk",
    "adpsgd",
    "pingpong",
    "swift",
    "epidemic_timeout",
    "gossip",
    "dpsgd, merged",
    "divshare, on the move",
    "recipients drawn by nodes",
    "virtual nodes",
    "perturbed models",
    "many parameters",
    "slow start",
    "a robust rule",
    "swarm, adversaries that adapt",
    "backdoor",
)
"""One arm for each way of communicating, and one for each feature."""


@pytest.mark.parametrize("name", mark_exhaustive(ARMS, except_for=IN_CI))
def test_processes_and_inline_are_bit_identical(
    name: str, processes: ClusterExecutor, tmp_path: Path
) -> None:
    run(ARMS[name], tmp_path / "processes", executor=processes)
    run(ARMS[name], tmp_path / "inline")
    assert read_reproducible_output(JobFolder(tmp_path / "processes")) == read_reproducible_output(
        JobFolder(tmp_path / "inline")
    )
