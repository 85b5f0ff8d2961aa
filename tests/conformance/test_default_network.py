"""Which network an experiment gets if it names none of the model's keys, and what follows from that."""

import os
import subprocess

import pytest

from decentral.errors import ConfigError
from decentral.launch.plan.study import load_study_file
from tests.support.asynchronous_arms import assert_messages_conserved, read_end_events, read_message_totals
from tests.support.harness import run
from tests.support.user_programs import PROGRAM

UNTRAINED = """
name = "networks"
nodes = 8
seeds = [1]
data = { name = "quadratic", d = 6000, correlation = "none" }
train = { mode = "none", local_steps = 1 }
compute.time_per_round = 0.02
run.max_rounds = 10
"""
MODEL_BITS = 32 * 6000
HEADERS = 1514 / 1448
DPSGD = 'algorithm = "dpsgd"\ntopology = { name = "regular", degree = 3 }\n'
ADPSGD = 'algorithm = { name = "adpsgd", request_timeout_s = 5000.0 }\n'
FEDAVG = 'algorithm = { name = "fedavg", server_upload_mbps = 1000.0 }\n'
FILE = 'network = { name = "file", path = "rates.json" }\n'


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    (tmp_path / "rates.json").write_text('{"uplink_mbps": 100, "downlink_mbps": 1, "latency_ms": 1}')
    monkeypatch.chdir(tmp_path)


def load(folder, text, *overrides):
    (folder / "e.toml").write_text(UNTRAINED + text)
    return load_study_file(folder / "e.toml", overrides).jobs


def measure_round_s(folder, text, *overrides):
    (job,) = load(folder, text, *overrides)
    result = run(job.arm, folder / "job")
    return max(times[-1] for times in result.column("round", "time_s")) / 10


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (DPSGD, [False]),
        (DPSGD + 'network = { name = "ideal", latency_ms = 5.0 }', [False]),
        ('algorithm = "swift"\ntopology = "ring"\nnetwork = { name = "ideal", message_loss = 0.1 }', [False]),
        (DPSGD + 'network = "star"', [True]),
        (DPSGD + 'network = "aws10"', [True]),
        (DPSGD + FILE, [True]),
        (DPSGD + 'network = { name = "ideal", latency_ms = 5.0, loss = 0.01 }', [True]),
        (DPSGD + "timeline = [{ from_s = 0.1, nodes = [0], rate_mbps = 1.0 }]", [True]),
        (FEDAVG, [True]),
        (
            'algorithm = { name = "gossip", period_s = 0.1 }\nrun.time_limit_s = 1.0\n'
            'mobility = { name = "waypoint", area_m = [9, 9], range_m = 50.0, rates_mbps = [[50.0, 1.0]] }',
            [True],
        ),
        (DPSGD + 'network = { name = "star", tcp = false }', [False]),
        (DPSGD + 'arm = [{ name = "a" }, { name = "b", network = "star" }]', [False, True]),
        (
            DPSGD + 'network = "star"\narm = [{ name = "a", network.tcp = false }, { name = "b" }]',
            [False, True],
        ),
    ],
)
def test_an_arm_gets_packets_if_it_has_a_bandwidth_or_packet_loss(text, expected, tmp_path):
    assert [job.world.network.settings.tcp for job in load(tmp_path, text)] == expected


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ((), (50, "both", "all", 3 * 2**20)),
        (("network.tcp=true",), (50, "both", "all", 3 * 2**20)),
        (("network.tcp=false",), (None, "uplink", 1, None)),
    ],
)
def test_the_defaults_of_both_models(overrides, expected, tmp_path):
    (job,) = load(tmp_path, DPSGD + 'network = "star"', *overrides)
    found = job.world.network.settings
    assert (found.queue_ms, found.contention, found.concurrency, found.tcp_window_bytes) == expected


def test_a_key_of_packets_is_refused_with_flows(tmp_path):
    with pytest.raises(ConfigError, match=r"network\.queue_ms = 20.*network\.tcp is false"):
        load(tmp_path, DPSGD + 'network = { name = "star", tcp = false, queue_ms = 20 }')


def test_a_node_of_aws10_has_a_limited_bandwidth(tmp_path):
    (job,) = load(tmp_path, DPSGD + 'network = "aws10"')
    assert job.world.network.uplink_bps.max() < float("inf")


def test_the_download_bandwidth_of_a_file_applies_to_flows(tmp_path):
    """Each node receives three models at 1 Mbit/s."""
    round_s = measure_round_s(tmp_path, DPSGD + FILE, "network.tcp=false", "network.concurrency=all")
    assert round_s == pytest.approx(0.02 + 3 * MODEL_BITS / 1e6 + 0.001, rel=1e-3)


def test_the_download_bandwidth_of_a_file_applies_to_packets(tmp_path):
    round_s = measure_round_s(tmp_path, DPSGD + FILE, "network.queue_ms=1000")
    assert round_s == pytest.approx(0.02 + 3 * HEADERS * MODEL_BITS / 1e6, rel=0.05)


def test_a_server_receives_as_fast_as_it_sends(tmp_path):
    """The nodes' own links of 5 Mbit/s carry one model in each direction."""
    round_s = measure_round_s(
        tmp_path, FEDAVG + 'network = { name = "star", fast_mbps = 5.0, latency_ms = 0 }'
    )
    assert round_s == pytest.approx(0.02 + 2 * HEADERS * MODEL_BITS / 5e6, rel=0.1)


@pytest.mark.parametrize(
    ("text", "bits"),
    [
        (DPSGD + FILE, 3 * MODEL_BITS),
        (DPSGD + FILE + "timeline = [{ from_s = 0.01, rate_factor = 1.0001 }]", 3 * MODEL_BITS),
        ('algorithm = { name = "fedavg", server_upload_mbps = 100.0 }\n' + FILE, 9 * MODEL_BITS),
    ],
    ids=["file", "timeline", "server"],
)
def test_uplink_contention_makes_every_download_unlimited(text, bits, tmp_path):
    """The uploads have 100 Mbit/s. Slow start adds a few round trips of 2 ms at most."""
    round_s = measure_round_s(tmp_path, text, "network.contention=uplink")
    assert round_s == pytest.approx(0.02 + HEADERS * bits / 100e6, abs=0.006)


def test_no_model_survives_a_cut_of_two_hours(tmp_path):
    text = """
    algorithm = { name = "divshare", recipients = 1 }
    fragments.count = 1
    network = { name = "star", fast_mbps = 0.024 }
    timeline = [{ from_s = 11, until_s = 7211, nodes = [1], cut = true }]
    """
    keys = "nodes=2 compute.time_per_round=10.0 run.max_rounds=730 run.test_after=100"
    (job,) = load(tmp_path, text, *keys.split())
    staleness = [
        each for node in run(job.arm, tmp_path / "job").column("round", "staleness") for each in node
    ]
    assert max(each for each in staleness if each is not None) <= 2


@pytest.mark.parametrize("outage", ["away = true, until_s = 5.0", "cut = true, until_s = 2000.0"])
@pytest.mark.parametrize(
    "algorithm",
    [DPSGD, DPSGD.replace("dpsgd", "mosaic") + "fragments.count = 4\n", ADPSGD],
    ids=["D-PSGD", "Mosaic", "AD-PSGD"],
)
@pytest.mark.parametrize("node", [0, 1])
def test_a_job_finishes_after_a_reset_in_its_last_round(algorithm, outage, node, tmp_path):
    """A model needs 0.2 s on a link, so the outage interrupts the transfers of the only round."""
    text = 'network = { name = "star", fast_mbps = 1.0 }\n'
    text += f"timeline = [{{ from_s = 0.1, nodes = [{node}], {outage} }}]"
    (job,) = load(tmp_path, algorithm + text, "run.max_rounds=1")
    run(job.arm, tmp_path / "job")
    assert [end["reason"] for end in read_end_events(tmp_path / "job")] == ["done"] * 8
    assert_messages_conserved(tmp_path / "job")
    if job.world.synchronous and "cut" in outage:
        totals = read_message_totals(tmp_path / "job").values()
        assert all(each["delivered"] == each["made"] > 0 for each in totals)


@pytest.mark.slow
def test_without_numba_a_run_gets_one_note_and_the_same_bits(tmp_path):
    """Where the system forbids executable memory, importing numba raises an OSError."""
    (tmp_path / "broken").mkdir()
    (tmp_path / "broken/numba.py").write_text('raise OSError("cannot allocate executable memory")')
    text = DPSGD + 'network = { name = "star", stragglers = 2, loss = 0.01 }\narm = [{ name = "a" }]'
    (tmp_path / "e.toml").write_text(UNTRAINED + text)
    logs = []
    for name, notes in (("intact", 0), ("broken", 1)):
        command = [*PROGRAM, "run", "e.toml", "--no-report", "--executor", "inline", "--out", f"runs-{name}"]
        environment = os.environ | {"PYTHONPATH": str(tmp_path / name)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
        assert " ".join((done.stdout + done.stderr).split()).count("numba cannot run") == notes
        (log,) = tmp_path.glob(f"runs-{name}/networks-*/a/seed-1/network.jsonl")
        logs.append(log.read_text().splitlines()[1:])
    assert logs[0] == logs[1] != []
