"""Tests of graph files whose capacities are in bit/s."""

from __future__ import annotations

import networkx as nx
import pytest

from decentral.errors import ConfigError
from decentral.network.routing import network_from_graph


@pytest.mark.parametrize("capacity", [1_544_000, 1e8, "1e10"])
def test_a_huge_capacity_needs_a_unit(capacity: object) -> None:
    with pytest.raises(ConfigError, match="name the attribute capacity_bps"):
        network_from_graph(nx.Graph([(0, 1, {"capacity": capacity})]))


@pytest.mark.parametrize(
    ("name", "value", "mbps"),
    [("capacity_bps", 1e8, 100), ("capacity_mbps", 1e8, 1e8), ("bw", "2 Tbps", 2e6), ("bw", 4e5, 4e5)],
)
def test_a_plausible_capacity_or_one_with_a_unit_is_accepted(name: str, value: object, mbps: float) -> None:
    values, _ = network_from_graph(nx.Graph([(0, 1, {name: value})]))
    assert values["pair_mbps"][0, 1] == pytest.approx(mbps)
