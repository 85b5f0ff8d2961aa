"""Tests of the network presets against the bandwidths and latencies in the papers and their files."""

from __future__ import annotations

import json
import re
import tomllib
from collections import Counter
from itertools import pairwise, permutations
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import networkx as nx
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentral.errors import ConfigError, DataError
from decentral.launch.hosts.hosts import Host
from decentral.launch.placement.assignment import place_workers
from decentral.network.model import NetworkModel
from decentral.network.presets import NETWORKS, Aws10, File, Ideal, Star
from decentral.seeding import Seeds

MBPS = 1e6
MS = 1_000_000
SEEDS = Seeds(1)


@pytest.mark.parametrize("name", ["ideal", "star", "aws10"])
def test_every_preset_passes_on_the_link_settings(name):
    preset = NETWORKS[name](concurrency=4, contention="both", loss=0.01, overhead_ms=0.5, jitter_ms=2.0)
    model = preset.build(4, SEEDS)
    assert model.settings == preset
    assert (model.settings.overhead_ns, model.settings.jitter_ns) == (MS // 2, 2 * MS)
    assert model.seeds == SEEDS


def test_presets_without_stragglers_have_uniform_bandwidth_and_latency() -> None:
    """In a star, a message crosses two links, so the latency counts twice."""
    expected = (Ideal(), np.inf, 0), (Ideal(latency_ms=0.25), np.inf, MS // 4), (Star(), 60, 2 * MS)
    for preset, mbps, latency_ns in expected:
        model = preset.build(60, SEEDS)
        assert (model.uplink_bps == mbps * MBPS).all()
        assert (model.downlink_bps == mbps * MBPS).all()
        assert (model.latency_ns == latency_ns).all()
        assert model.pair_bps is None


def find_stragglers(model: NetworkModel) -> list[int]:
    """Return the nodes whose uplink differs from the fast bandwidth of 60 Mbit/s."""
    return np.flatnonzero(model.uplink_bps != 60 * MBPS).tolist()


class TestStar:
    def test_straggler_bandwidth_is_symmetric_with_the_given_mean_and_sd(self) -> None:
        model = Star(stragglers=500, straggler_factor=4.0, sd_mbps=0.5).build(1000, SEEDS)
        assert np.array_equal(model.uplink_bps, model.downlink_bps)
        slow = model.uplink_bps[find_stragglers(model)] / MBPS
        assert slow.size == 500
        # The standard errors are 0.022 and 0.016. The bounds are five standard errors.
        assert abs(slow.mean() - 15.0) < 0.11
        assert abs(slow.std() - 0.5) < 0.08

    def test_straggler_bandwidth_is_clipped_at_the_minimum(self) -> None:
        rates = Star(fast_mbps=5.0, stragglers=200, min_mbps=1.0).build(200, SEEDS).uplink_bps
        assert rates.min() == MBPS
        assert 50 < (rates == MBPS).sum() < 150

    @pytest.mark.parametrize(("factor", "mbps"), [(2.0, 1.0), (5.0, 0.4), (10.0, 0.2), (1000.0, 0.002)])
    def test_stragglers_of_a_slow_network_get_their_bandwidth(self, factor: float, mbps: float) -> None:
        exact = Star(fast_mbps=2.0, stragglers=4, straggler_factor=factor, sd_mbps=0.0).build(4, SEEDS)
        assert exact.uplink_bps == pytest.approx(mbps * MBPS)
        drawn = Star(fast_mbps=2.0, stragglers=2500, straggler_factor=factor).build(2500, SEEDS)
        assert drawn.uplink_bps.mean() == pytest.approx(mbps * MBPS, rel=0.05)  # five standard errors
        assert drawn.made_of is None

    def test_a_deviation_that_raises_the_mean_gets_a_note(self) -> None:
        model = Star(fast_mbps=1.0, stragglers=2, sd_mbps=0.5).build(4, SEEDS)
        assert "below 0.02 Mbit/s are raised" in str(model.made_of)

    def test_the_first_nodes_or_a_seeded_subset_are_slow(self) -> None:
        """Adding stragglers keeps the existing stragglers and their bandwidths."""
        assert find_stragglers(Star(stragglers=7, which="first").build(60, SEEDS)) == list(range(7))
        assert (
            len({tuple(find_stragglers(Star(stragglers=7).build(60, Seeds(seed)))) for seed in range(4)}) == 4
        )
        few, many = (Star(stragglers=count).build(60, SEEDS) for count in (15, 30))
        kept = find_stragglers(few)
        assert set(kept) < set(find_stragglers(many))
        assert np.array_equal(few.uplink_bps[kept], many.uplink_bps[kept])


class TestAws10:
    def test_rates_between_nodes_are_those_of_their_regions(self) -> None:
        preset = Aws10()
        model, regions = preset.build(60, SEEDS), preset.regions(60, SEEDS)
        assert Counter(regions) == dict.fromkeys(set(regions), 6)
        assert len(set(regions)) == 10
        rates = {
            (regions[i], regions[j]): model.pair_bps[i, j] / MBPS
            for i in range(60)
            for j in range(60)
            if i != j
        }
        # These values are from DivShare's topology file and hold in both directions.
        assert rates["capetown", "tokyo"] == rates["tokyo", "capetown"] == 26
        assert rates["stockholm", "milan"] == 405
        assert rates["bahrain", "mumbai"] == 336
        assert rates["oregon", "ohio"] == 105
        assert rates["sydney", "sydney"] == 1000
        between = [rate for (a, b), rate in rates.items() if a < b]
        assert len(between) == 45
        statistics = (min(between), max(between), np.median(between), round(np.mean(between), 2))
        assert statistics == (21, 405, 60, 75.09)
        assert np.isinf(model.uplink_bps).all()
        assert np.isinf(model.downlink_bps).all()

    def test_latencies_are_half_round_trips_or_those_of_the_file(self) -> None:
        regions = Aws10().regions(60, SEEDS)

        def latency(preset: Aws10, sender: str, receiver: str) -> int:
            j = max(k for k in range(60) if regions[k] == receiver)
            return preset.build(60, SEEDS).latency_ns[regions.index(sender), j]

        assert latency(Aws10(), "capetown", "tokyo") == 353 * MS // 2
        assert latency(Aws10(), "tokyo", "capetown") == 358 * MS // 2
        assert latency(Aws10(), "milan", "milan") == MS
        assert latency(Aws10(intra_ms=0.5), "milan", "milan") == MS // 2
        assert latency(Aws10(latency="file"), "capetown", "tokyo") == MS
        assert latency(Aws10(latency_ms=7.0), "capetown", "tokyo") == 7 * MS

    def test_node_cap_is_the_fastest_bandwidth_out_of_the_region(self) -> None:
        preset = Aws10(mode="node_cap")
        model, regions = preset.build(20, SEEDS), preset.regions(20, SEEDS)
        caps = dict(zip(regions, model.uplink_bps / MBPS, strict=True))
        assert (caps["capetown"], caps["stockholm"], caps["bahrain"], caps["oregon"]) == (67, 405, 336, 109)
        assert np.array_equal(model.uplink_bps, model.downlink_bps)
        assert np.array_equal(model.pair_bps, Aws10().build(20, SEEDS).pair_bps)

    def test_placement_depends_on_the_seed_and_favors_no_region(self) -> None:
        assert Aws10().regions(60, SEEDS) == Aws10(mode="node_cap").regions(60, Seeds(1))
        assert Aws10().regions(60, SEEDS) != Aws10().regions(60, Seeds(2))
        assert len({place for seed in range(20) for place in Aws10().regions(2, Seeds(seed))}) == 10


class TestFile:
    def test_lists_and_matrices_are_by_sender_then_receiver(self, tmp_path: Path) -> None:
        pairs, latency = [[0, 1, 2], [3, None, 4], [5, None, 6]], [[-9, 1, 2], [3, 0, 4], [5, 6, 0]]
        rates = {"uplink_mbps": [1, None, 3], "pair_mbps": pairs, "latency_ms": latency}
        (tmp_path / "rates.json").write_text(json.dumps(rates))
        model = File(path=str(tmp_path / "rates.json")).build(3, SEEDS)
        assert model.uplink_bps.tolist() == [1 * MBPS, np.inf, 3 * MBPS]
        assert np.isinf(model.downlink_bps).all()
        assert (model.pair_bps[0, 2], model.pair_bps[2, 0]) == (2 * MBPS, 5 * MBPS)
        assert np.isinf(model.pair_bps[2, 1])
        assert (model.latency_ns[0, 2], model.latency_ns[2, 0]) == (2 * MS, 5 * MS)

    def test_toml_file_is_read_and_experiment_settings_override_it(self, tmp_path: Path) -> None:
        path = tmp_path / "rates.toml"
        path.write_text("uplink_mbps = 8\npair_mbps = 4\nlatency_ms = [[0, 1], [2, 0]]\n")
        model = File(path=str(path)).build(2, SEEDS)
        assert model.uplink_bps.tolist() == [8 * MBPS] * 2, "a single number applies to all nodes"
        assert (model.pair_bps == 4 * MBPS).all()
        assert model.latency_ns.tolist() == [[0, MS], [2 * MS, 0]]
        assert (File(path=str(path), latency_ms=9.0).build(2, SEEDS).latency_ns == 9 * MS).all()

    def test_matrices_are_read_from_csv_and_text_files(self, tmp_path: Path) -> None:
        (tmp_path / "lat.csv").write_text("0;5,5\n3;0\n")
        (tmp_path / "bandwidth.txt").write_text("0 10\n20 0\n")
        latency, rates = str(tmp_path / "lat.csv"), str(tmp_path / "bandwidth.txt")
        by_name, preset = File(path=latency).build(2, SEEDS), File(latency_ms=latency, pair_mbps=rates)
        both = preset.build(2, SEEDS)
        assert by_name.latency_ns.tolist() == both.latency_ns.tolist() == [[0, 5.5 * MS], [3 * MS, 0]]
        assert by_name.pair_bps is None
        assert both.pair_bps.tolist() == [[np.inf, 10 * MBPS], [20 * MBPS, np.inf]]
        assert File(path=rates, latency_ms=2.0).build(2, SEEDS).pair_bps.tolist() == both.pair_bps.tolist()
        assert by_name.made_of == "latency_ms was read from the matrix in lat.csv"
        for name in ("m", "latency_us", "ping", "rate_MBps"):
            (tmp_path / f"{name}.csv").write_text("0,1\n1,0\n")
            with pytest.raises(ConfigError, match=rf"latency_ms = \".*{name}.csv\" \(one-way"):
                File(path=str(tmp_path / f"{name}.csv")).build(2, SEEDS)
        (tmp_path / "m.csv").write_text("0,\n1,0\n")
        for key in ("latency_ms", "pair_mbps"):
            with pytest.raises(ConfigError, match="line 1: the cell from node 0 to node 1 is empty"):
                File(**{key: str(tmp_path / "m.csv")}).build(2, SEEDS)
        (tmp_path / "half.csv").write_text("0,1,2\n0,0,3\n0,0,0\n")
        with pytest.raises(ConfigError, match=r"one side of the diagonal; .* matrix \+ matrix.T"):
            File(latency_ms=str(tmp_path / "half.csv")).build(3, SEEDS)
        (tmp_path / "m.csv").write_bytes(b"\xff\x00")
        for path in (tmp_path / "m.csv", tmp_path / "absent.toml"):
            with pytest.raises(DataError, match=r"^network\.path = "):
                File(path=str(path)).build(2, SEEDS)


HOSTS = """
uplink_mbps = [100, 50, 20]
latency_ms = [[0, 1, 2], [3, 0, 4], [5, 6, 0]]
[[host]]
name = "a"
cores = 8
[[host]]
name = "b"
cores = 8
[[host]]
name = "c"
cores = 4
"""


CORES_AND_SHARES = st.lists(st.tuples(st.integers(1, 9), st.sampled_from([0.5, 1, 3])), min_size=1)


class TestHosts:
    """Network files that assign nodes to hosts."""

    def build(self, tmp_path: Path, text: str, n: int = 5, name: str = "net.toml", **more: Any) -> Any:
        (tmp_path / name).write_text(text)
        return File(path=str(tmp_path / name), **more).build(n, SEEDS)

    def test_one_file_works_for_any_number_of_nodes(self, tmp_path: Path) -> None:
        model = self.build(tmp_path, HOSTS)
        assert model.hosts == ("a", "a", "b", "b", "c")
        assert model.uplink_bps.tolist() == [100 * MBPS] * 2 + [50 * MBPS] * 2 + [20 * MBPS]
        assert np.isinf(model.downlink_bps).all()
        assert model.latency_ns[:, 0].tolist() == [0, 0, 3 * MS, 3 * MS, 5 * MS]
        assert model.made_of == "nodes share the links of their hosts: 0-1 on a, 2-3 on b, 4 on c"
        assert self.build(tmp_path, HOSTS, 100).hosts == ("a",) * 40 + ("b",) * 40 + ("c",) * 20
        document = tomllib.loads(HOSTS)
        assert self.build(tmp_path, json.dumps(document), name="net.json").hosts == model.hosts

    @pytest.mark.slow
    @given(st.integers(2, 40), CORES_AND_SHARES)
    def test_placement_matches_a_real_run_on_the_same_hosts(self, n: int, kinds: list[Any]) -> None:
        hosts = [Host(name=f"h{k}", cores=cores, share=share) for k, (cores, share) in enumerate(kinds)]
        host_tables = [host.model_dump(include={"name", "cores", "share"}) for host in hosts]
        with TemporaryDirectory() as folder:
            model = self.build(Path(folder), json.dumps({"host": host_tables}), n, "net.json")
        placement = place_workers(n, hosts)
        assert model.hosts == tuple(placement.host_of[node] for node in range(n))

    def test_hosts_can_list_nodes_and_experiment_settings_override_the_file(self, tmp_path: Path) -> None:
        text = HOSTS.replace("cores = 4", "nodes = [0, 3]")
        model = self.build(tmp_path, text, pair_mbps=7.0, latency_ms=9.0)
        assert model.hosts == ("c", "a", "a", "c", "b")
        assert model.latency_ns[0].tolist() == [0, 9 * MS, 9 * MS, 0, 9 * MS]
        assert model.pair_bps[1].tolist() == [7 * MBPS, np.inf, np.inf, 7 * MBPS, 7 * MBPS]

    @pytest.mark.parametrize(
        ("old", "new", "message"),
        [
            ("100, 50, 20", "100, 50", "has 2 entries instead of 3; write a single number"),
            ('"b"', '"a"', 'host[1].name = "a": another host has the same name'),
            ('name = "b"', "", "host[1].name = (not set): the value must be"),
            ("cores = 4", "core = 4", 'host[2] has the unknown key "core"; did you mean cores?'),
            ("cores = 4", "cores = 4.5", "host[2].cores = 4.5: the value must be an integer"),
            ("cores = 4", "share = -1", "host[2].share = -1: the value must be"),
            ("cores = 4", "nodes = [5]", "nodes = [5]: the network has no nodes 5; choose from 0-4"),
            ("[[host]]", "[[hosts]]", 'unknown key "hosts"; did you mean host?'),
        ],
    )
    def test_impossible_hosts_are_refused(self, tmp_path: Path, old: str, new: str, message: str) -> None:
        with pytest.raises(ConfigError, match=re.escape(message)) as refused:
            self.build(tmp_path, HOSTS.replace(old, new))
        assert str(refused.value).startswith('network.path = "')
        with pytest.raises(ConfigError, match=r"host = 3: .*; write one \[\[host\]\]"):
            self.build(tmp_path, "host = 3")


class TestGraphs:
    """Network files with a graph whose links have attributes. The default graph is a ring of 4 nodes."""

    LINKS = ((0, 1), (1, 2), (2, 3), (3, 0))

    def build(
        self, tmp_path: Path, links: Any, graph_attributes: Any = None, nodes: Any = None, **more: Any
    ) -> Any:
        graph = nx.Graph(**(graph_attributes or {}))
        graph.add_nodes_from((number, (nodes or {}).get(number, {})) for number in range(4))
        graph.add_edges_from((i, j, data) for (i, j), data in zip(self.LINKS, links, strict=True))
        path = tmp_path / "net.gml"
        nx.write_gml(graph, path)
        model = File(path=str(path), **more).build(4, SEEDS)
        return model, model.made_of

    def test_latency_is_5_us_per_km_along_the_shortest_route(self, tmp_path: Path) -> None:
        model, description = self.build(tmp_path, [{"length": km} for km in (200, 100, 300, 2000)])
        assert [model.latency_ns[0, j] for j in (1, 2, 3)] == [MS, 1.5 * MS, 3 * MS]
        assert model.latency_ns[3, 0] == 3 * MS
        assert description == (
            "latencies are computed from the link lengths (100 to 2,000 km), at 200 km per ms along the "
            "shortest route"
        )

    def test_bandwidth_is_the_slowest_link_on_the_route(self, tmp_path: Path) -> None:
        links = [{"latency": ms, "capacity": rate} for ms, rate in ((2, 100), (1, 10), (1, 1000), (1, 50))]
        model, description = self.build(tmp_path, links)
        assert (model.pair_bps[[0, 0, 1, 3], [1, 3, 3, 0]] / MBPS).tolist() == [100, 50, 10, 50]
        assert description.endswith("slowest link on their route (links have 10 to 1,000 Mbit/s)")

    @pytest.mark.slow_repeats
    @pytest.mark.parametrize("seed", range(6))
    def test_route_ties_are_broken_by_hop_count_then_bandwidth(self, tmp_path: Path, seed: int) -> None:
        """Compare with a search over all paths.

        Latencies in tenths of a millisecond give many ties, and their floating-point sums depend on the
        order.
        """
        rng = np.random.default_rng(seed)
        graph = nx.gnm_random_graph(7, 13, seed=seed)
        graph.add_edges_from(zip(range(6), range(1, 7), strict=True))
        for _, _, data in graph.edges(data=True):
            data.update(latency=int(rng.integers(1, 4)) / 10, capacity=int(rng.choice([10, 20, 50, 100])))
        nx.write_gml(graph, tmp_path / "network.gml")
        model = File(path=str(tmp_path / "network.gml")).build(7, SEEDS)
        assert model.pair_bps is not None
        for i, j in permutations(range(7), 2):
            routes = []
            for route in nx.all_simple_paths(graph, i, j):
                links = [graph.edges[ends] for ends in pairwise(route)]
                tenths = sum(round(10 * each["latency"]) for each in links)
                routes.append((tenths, len(links), -min(each["capacity"] for each in links)))
            tenths, _, slowest = min(routes)
            assert (model.latency_ns[i, j], model.pair_bps[i, j]) == (tenths * MS // 10, -slowest * MBPS)

    @pytest.mark.parametrize(
        ("graph_attributes", "data"),
        [
            ({}, {"delay": "3 ms", "bw": "20 Mbit/s"}),
            ({}, {"delay_us": 3000, "LinkSpeedRaw": 2e7}),
            ({"delay_unit": "us", "capacity_unit": "Gbps"}, {"delay": 3000, "capacity": 0.02}),
        ],
    )
    def test_units_are_those_of_the_file(self, tmp_path: Path, graph_attributes: Any, data: Any) -> None:
        model, _ = self.build(tmp_path, [data] * 4, graph_attributes)
        assert model.latency_ns[0, 1] == 3 * MS
        assert model.pair_bps[0, 1] == pytest.approx(20 * MBPS)

    def test_missing_lengths_are_computed_from_coordinates(self, tmp_path: Path) -> None:
        """The nodes are in Lausanne, Rennes, Delft and Toronto."""
        places = [(6.63, 46.52), (-1.68, 48.11), (4.36, 52.01), (-79.38, 43.65)]
        nodes = {i: {"Longitude": east, "Latitude": north} for i, (east, north) in enumerate(places)}
        model, description = self.build(tmp_path, [{}] * 4, nodes=nodes)
        assert model.latency_ns[0, 1] / MS == pytest.approx(645 / 200, rel=0.01)
        assert "distances between linked nodes" in description
        del nodes[2]
        with pytest.raises(ConfigError, match=r"nodes 2 have no coordinates, .*; add length"):
            self.build(tmp_path, [{}] * 4, nodes=nodes)

    @pytest.mark.parametrize(
        ("links", "message"),
        [
            ([{}] * 4, "no lengths, latencies or capacities; add length"),
            (
                [{"length": 20_100}] * 4,
                "link 0 - 1 is 20,100 km long, more than half of the Earth",
            ),
            ([{"length": 1}] * 3 + [{}], "1 of 4 links have no length, for example the link 0 - 3"),
            ([{"capacity": "5 MB/s"}] * 4, "capacity = 5 MB/s is not a valid capacity; write a"),
            ([{"rate_MBps": 5}] * 4, "rate_MBps = 5 is not a valid capacity"),
            ([{"latency": "soon"}] * 4, "latency = soon is not a valid latency"),
        ],
    )
    def test_invalid_link_attributes_are_refused(self, tmp_path: Path, links: Any, message: str) -> None:
        with pytest.raises(ConfigError, match=re.escape(message)) as refused:
            self.build(tmp_path, links)
        assert str(refused.value).startswith('network.path = "')

    def test_lengths_from_drawing_coordinates_are_refused(self, tmp_path: Path) -> None:
        """In topohub 1.5.1, eleven SNDlib networks have lengths computed from drawing coordinates."""
        drawn = {"directed": False, "multigraph": False, "graph": {}}
        nodes = [{"id": 0, "pos": [200.0, 175.0]}, {"id": 1, "pos": [203.0, 92.0]}]
        links = [{"source": 0, "target": 1, "dist": 9232.09}]
        path = tmp_path / "france.json"
        path.write_text(json.dumps({**drawn, "nodes": nodes, "edges": links}))
        with pytest.raises(
            ConfigError, match="node 0 is at longitude 200, latitude 175, which is not a position"
        ):
            File(path=str(path)).build(2, SEEDS)
        links[0]["dist"] = 83  # the planar distance, which could be in kilometers
        path.write_text(json.dumps({**drawn, "nodes": nodes, "edges": links}))
        assert File(path=str(path)).build(2, SEEDS).latency_ns[0, 1] == 0.415 * MS
        links[0]["capacity"] = 10
        path.write_text(json.dumps({**drawn, "nodes": nodes, "edges": links}))
        assert File(path=str(path), latency_ms=5.0).build(2, SEEDS).pair_bps[0, 1] == 10 * MBPS
