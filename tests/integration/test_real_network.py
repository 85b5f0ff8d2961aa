"""Jobs with ``network=real`` on two loopback hosts: every algorithm runs and counts its messages."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.registry import built_in_components, resolve
from decentral.launch.hosts.remote import LocalStarter
from tests.support.asynchronous_arms import read_message_totals
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import events, make_algorithm_arm, run
from tests.support.shared_executor import share_executor
from tests.support.tiers import mark_exhaustive

pytestmark = pytest.mark.slow

ALGORITHMS = sorted({*built_in_components("algorithm")} - {"alone", "centralized"})
REAL = {"name": "real"}


@pytest.fixture(scope="module")
def two(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterExecutor]:
    yield from share_executor(ClusterExecutor(make_loopback_hosts(2), LocalStarter()), tmp_path_factory)


@pytest.mark.parametrize(
    "name", mark_exhaustive(ALGORITHMS, except_for=["mosaic", "divshare", "adpsgd", "fedavg"])
)
def test_every_algorithm_runs_and_accounts_for_its_messages(
    two: ClusterExecutor, tmp_path: Path, name: str
) -> None:
    """Synchronous algorithms also match emulated time exactly, since arrival times do not matter."""
    settings = make_algorithm_arm(name, round_s=0.002, network=REAL, run={"max_rounds": 6, "test_after": 3})
    result = run(settings, tmp_path / "real", executor=two)
    assert result.column("end", "reason") == [["done"]] * settings.nodes
    assert sum(each["delivered"] for each in read_message_totals(tmp_path / "real").values()) > 0
    header = events(tmp_path / "real" / "network.jsonl")[0]
    assert sorted(set(header["hosts"])) == sorted(host.name for host in make_loopback_hosts(2).hosts)
    if resolve("algorithm", name).synchronous:
        emulated = run(
            make_algorithm_arm(name, run={"max_rounds": 6, "test_after": 3}), tmp_path / "emulated"
        )
        assert result.models.tobytes() == emulated.models.tobytes()


def test_nodes_exchange_models_that_exceed_the_socket_buffers(two: ClusterExecutor, tmp_path: Path) -> None:
    data = {"name": "quadratic", "settings": {"d": 4_000_000}, "partition": {"name": "iid"}}
    tables = {"nodes": 4, "data": data, "train": {"mode": "none"}, "run": {"max_rounds": 2}}
    result = run(make_algorithm_arm("dpsgd", round_s=0.002, network=REAL, **tables), tmp_path, executor=two)
    assert result.column("end", "reason") == [["done"]] * 4
    assert result.column("end", "aggregated") == [[6]] * 4
