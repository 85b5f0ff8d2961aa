"""With queues, every way to describe a link of 20 Mbit/s gives the time that a calculation on paper gives."""

import pytest

from decentral.launch.plan.study import load_study_file
from tests.support.harness import run

ROUNDS = 4
MODEL_BYTES = 1_000_000
COMPUTE_S = 0.01
LATENCY_S = 0.015
EXPERIMENT = f"""
name = "link"
nodes = 2
seeds = [1]
data = {{ name = "quadratic", d = {MODEL_BYTES // 4} }}
train = {{ mode = "none", lr = 0.1, batch = 8, local_steps = 1 }}
compute.time_per_round = {COMPUTE_S}
run = {{ max_rounds = {ROUNDS}, time_limit_s = 100, test_after = 1000 }}
"""
EXCHANGE = 'algorithm = "dpsgd"\ntopology = "complete"\n'
UNLIMITED = 'network = { name = "ideal", latency_ms = 15, queue_ms = 50 }\n'
FAST_STAR = 'network = { name = "star", fast_mbps = 10000, latency_ms = 7.5, queue_ms = 50 }\n'
LINKS = {
    "star": 'network = { name = "star", fast_mbps = 20, latency_ms = 7.5, queue_ms = 50 }',
    "pair": 'network = { name = "file", pair_mbps = 20, latency_ms = 15, queue_ms = 50 }',
    "kollaps": 'network = { name = "kollaps", path = "kollaps.xml", queue_ms = 50 }',
    "hosts": 'network = { name = "file", path = "hosts.toml", queue_ms = 50 }',
    "hosts with a pair": 'network = { name = "file", path = "hosts_pair.toml", queue_ms = 50 }',
    "timeline of nodes": FAST_STAR + "timeline = [{ nodes = [0, 1], rate_mbps = 20 }]",
    "timeline of a pair": FAST_STAR + "timeline = [{ nodes = [0], to = [1], rate_mbps = 20 }]",
    "radio": FAST_STAR
    + 'mobility = { name = "waypoint", area_m = [10.0, 10.0], range_m = 50.0, rates_mbps = [[50, 20]] }',
}
HOSTS = 'latency_ms = 15\n[[host]]\nname = "a"\ncores = 1\n[[host]]\nname = "b"\ncores = 1\n'
FILES = {
    "hosts.toml": f"uplink_mbps = 20\ndownlink_mbps = 20\n{HOSTS}",
    "hosts_pair.toml": f"pair_mbps = 20\n{HOSTS}",
    "kollaps.xml": """<experiment boot="kollaps:2.0">
<services><service name="a" image="node"/><service name="b" image="node"/></services>
<bridges/>
<links><link origin="a" dest="b" latency="15" upload="20Mbps" download="20Mbps" network="net"/></links>
</experiment>""",
}


def calculate_transfer_s(mbps, latency_s=LATENCY_S):
    """Return how long a model takes on a link of its own. A packet of 1514 bytes carries 1448 of them."""
    return 8 * MODEL_BYTES * 1514 / 1448 / (mbps * 1e6) + latency_s


@pytest.fixture
def measure_round_s(tmp_path, monkeypatch):
    """Return a function that gives the duration of an experiment's last round, long after slow start."""
    monkeypatch.chdir(tmp_path)

    def measure(keys, *overrides):
        for name, text in (FILES | {"link.toml": EXPERIMENT + keys}).items():
            (tmp_path / name).write_text(text)
        (job,) = load_study_file(tmp_path / "link.toml", overrides).jobs
        ends_s = run(job.arm, tmp_path / "job").column("round", "time_s")
        return max(each[-1] for each in ends_s) - max(each[-2] for each in ends_s)

    return measure


@pytest.mark.parametrize("kind", LINKS)
def test_two_nodes_exchange_their_models(kind, measure_round_s):
    """On a node's own link, the acknowledgments for the other direction add 2 %."""
    assert measure_round_s(EXCHANGE + LINKS[kind]) == pytest.approx(
        COMPUTE_S + calculate_transfer_s(20), rel=0.04
    )


@pytest.mark.parametrize("mode", ["pair", "node_cap"])
def test_two_aws_regions_exchange_their_models(mode, measure_round_s, tmp_path):
    keys = f'{EXCHANGE}network = {{ name = "aws10", mode = "{mode}", latency_ms = 15, queue_ms = 50 }}'
    found_s = measure_round_s(keys)
    network = load_study_file(tmp_path / "link.toml").jobs[0].world.network
    mbps = min(network.pair_bps[0, 1], network.pair_bps[1, 0]) / 1e6
    assert found_s == pytest.approx(COMPUTE_S + calculate_transfer_s(mbps), rel=0.04)


def test_the_nodes_of_a_host_share_its_link(measure_round_s):
    """Each of a host's two nodes sends its model to the two nodes of the other host."""
    found_s = measure_round_s(EXCHANGE + LINKS["hosts"], "nodes=4", "network.concurrency=all")
    assert found_s == pytest.approx(COMPUTE_S + calculate_transfer_s(20 / 4), rel=0.06)


@pytest.mark.parametrize("network", [FAST_STAR, UNLIMITED], ids=["star", "ideal"])
def test_two_clients_share_the_link_of_their_server(network, measure_round_s):
    """The server's link carries two models down, and then two models up."""
    server = 'algorithm = { name = "fedavg", server_upload_mbps = 20, server_download_mbps = 20 }\n'
    # The calculation has no slow start and no lost packets.
    steady = "network.tcp_slow_start_after_idle=false", "network.queue_ms=5000"
    found_s = measure_round_s(server + network, "network.concurrency=all", *steady)
    assert found_s == pytest.approx(COMPUTE_S + 2 * calculate_transfer_s(20 / 2), rel=0.04)
