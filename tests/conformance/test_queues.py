"""Whole jobs on the network with queues, against measurements on Linux and in ns-3."""

import csv
from collections import defaultdict
from contextlib import closing
from itertools import permutations
from pathlib import Path
from statistics import fmean, geometric_mean, median

import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.plan.study import load_study_file
from decentral.launch.run_folder.folder import JobFolder
from tests.bench.ns3.jobs import measure_job
from tests.bench.ns3.settings import draw_settings, make_job
from tests.support.asynchronous_arms import (
    UNEVEN_COMPUTE,
    assert_messages_conserved,
    make_network_arm,
    read_message_totals,
    star,
)
from tests.support.builtin_algorithms import ALGORITHMS
from tests.support.dynamic_conditions import make_dynamic_arm
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import run
from tests.support.paths import ROOT
from tests.support.resumed_runs import assert_resume_is_identical, read_reproducible_output
from tests.support.tiers import mark_exhaustive

UNTRAINED = """
name = "queues"
seeds = [1]
data = "digits"
train = { mode = "none", lr = 0.1, batch = 8, local_steps = 1 }
run.test_after = 1000
network = { name = "star", concurrency = 1 }
"""
"""The measurements on Linux sent one message at a time."""
MOSAIC = """
algorithm = "mosaic"
topology = { name = "regular", degree = 4, dynamic = true }
fragments.count = 16
"""
EL = """
algorithm = "epidemic"
topology = { name = "regular", degree = 4, dynamic = true }
"""
DIVSHARE = """
algorithm = { name = "divshare", recipients = 4 }
fragments.count = 10
"""
DEFAULT_LINKS = (
    "nodes=16 compute.time_per_round=0.01315 run.max_rounds=6 network.fast_mbps=60 network.stragglers=8 "
    "network.which=first network.sd_mbps=0.0 network.latency_ms=0.1"
)
LOSSY_LINKS = (
    "nodes=12 compute.time_per_round=0.2 run.max_rounds=40 network.fast_mbps=20 network.latency_ms=25 "
    "network.loss=0.01"
)
LINKS_WITH_GAPS = (
    "nodes=2 topology.degree=1 compute.time_per_round=0.1 run.time_limit_s=20 network.fast_mbps=0.1 "
    "network.latency_ms=1 timeline=[{path='trace.csv'}]"
)


@pytest.fixture(autouse=True)
def trace(tmp_path, monkeypatch):
    """Write a trace whose bandwidth is 0 for 0.1 s in every 2 s."""
    gaps = "".join(f"{2 * i},0.1\n{2 * i + 1.9},0\n" for i in range(10))
    (tmp_path / "trace.csv").write_text(f"time,rate_mbps\n{gaps}20,0.1\n")
    monkeypatch.chdir(tmp_path)


def load(folder, algorithm, *overrides):
    (folder / "queues.toml").write_text(UNTRAINED + algorithm)
    return load_study_file(folder / "queues.toml", " ".join(overrides).split())


@pytest.mark.parametrize(("algorithm", "linux_s"), [(MOSAIC, 0.089), (EL, 0.103)], ids=["Mosaic", "EL"])
def test_a_round_with_small_messages_takes_as_long_as_on_linux(algorithm, linux_s, tmp_path):
    result = run(load(tmp_path, algorithm, DEFAULT_LINKS).jobs[0].arm, tmp_path / "job")
    end_s = max(times[-1] for times in result.column("round", "time_s"))
    assert end_s / 6 == pytest.approx(linux_s, rel=0.1)


def test_packet_loss_holds_back_as_few_fragments_as_on_linux(tmp_path):
    run(load(tmp_path, DIVSHARE, LOSSY_LINKS).jobs[0].arm, tmp_path / "job")
    totals = read_message_totals(tmp_path / "job").values()
    arrived = sum(each["delivered"] + each["replaced"] for each in totals)
    assert arrived / sum(each["made"] for each in totals) == pytest.approx(0.95, abs=0.03)


@pytest.mark.parametrize("algorithm", [MOSAIC, EL], ids=["Mosaic", "EL"])
def test_short_gaps_in_a_trace_do_not_restart_a_message(algorithm, tmp_path):
    result = run(load(tmp_path, algorithm, LINKS_WITH_GAPS).jobs[0].arm, tmp_path / "job")
    assert [rounds[-1] for rounds in result.column("round", "round")] == [8, 8]


@pytest.mark.exhaustive(reason="it compares the mean of three trained jobs with measurements on Linux")
def test_fragments_at_slow_nodes_are_as_old_as_on_linux():
    """In this scenario, Linux gives DivShare no lead over Mosaic."""
    study = load_study_file(ROOT / "tests/bench/ns3/trained.toml", ())
    jobs = [job for job in study.jobs if job.arm.name.startswith("DivShare")][:3]
    assert [(job.seed, job.arm.compute.slow_factor) for job in jobs] == [(1, 1), (2, 1), (3, 1)]
    results = [measure_job(job, on_ns3=False, target=0.7) for job in jobs]
    assert fmean(each["age_at_slow_s"] for each in results) == pytest.approx(0.145, rel=0.25)
    assert fmean(each["to_target_s"] for each in results) == pytest.approx(0.61, rel=0.15)


LOSSY_STAR = star(stragglers=4, latency_ms=0.01, concurrency=2, loss=0.05, queue_ms=1.0)
RESUMED = ("divshare", "mosaic", "adpsgd", "fedavg")


@pytest.mark.slow
@pytest.mark.parametrize("name", ALGORITHMS)
def test_every_algorithm_runs_and_accounts_for_its_messages(name, tmp_path):
    run(make_network_arm(name, network=LOSSY_STAR, rounds=4), tmp_path)
    assert_messages_conserved(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("name", RESUMED)
def test_a_resume_with_outages_is_bit_identical(name, tmp_path, monkeypatch):
    assert_resume_is_identical(make_dynamic_arm(name, network=LOSSY_STAR), tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("name", mark_exhaustive(RESUMED, except_for=["divshare"]))
def test_three_hosts_and_inline_are_bit_identical(name, tmp_path):
    arm = make_network_arm(name, network=LOSSY_STAR, compute=UNEVEN_COMPUTE)
    with closing(ClusterExecutor(make_loopback_hosts(3), LocalStarter())) as executor:
        run(arm, tmp_path / "hosts", executor=executor)
    run(arm, tmp_path / "inline")
    on_hosts, inline = (read_reproducible_output(JobFolder(tmp_path / each)) for each in ("hosts", "inline"))
    assert on_hosts == inline


def read_stored(name):
    with (ROOT / "docs/curves" / name).open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


@pytest.mark.parametrize(("figures", "limit"), [({"round_s", "deliveries"}, 0.1), ({"age_s"}, 0.2)])
def test_the_median_error_against_ns3(figures, limit):
    rows = [row for row in read_stored("ns3-random.csv") if row["figure"] in figures]
    assert len(rows) == 20 * 5
    assert median(abs(float(row["packets"]) / float(row["ns3"]) - 1) for row in rows) <= limit


@pytest.mark.parametrize("number", mark_exhaustive(range(20), except_for=[4]))
def test_the_stored_comparison_with_ns3_has_the_current_results(number):
    stored = defaultdict(dict)
    for row in read_stored("ns3-random.csv"):
        if row["setting"] == str(number) and row["figure"] != "cpu_s":
            stored[row["algorithm"]][row["figure"]] = float(row["packets"])
    assert len(stored) == 5
    for name, figures in stored.items():
        found = measure_job(make_job(draw_settings()[number], name), on_ns3=False)
        assert {figure: found[figure] for figure in figures} == pytest.approx(figures, rel=1e-3)


@pytest.mark.parametrize(("file", "arms"), [("ns3-trained.csv", 4 * 5), ("ns3-quickstart.csv", 6)])
def test_trained_algorithms_have_the_same_order_as_on_ns3(file, arms):
    times = defaultdict(lambda: defaultdict(list))
    for row in read_stored(file):
        if row["figure"] == "to_target_s":
            algorithm, _, scenario = row["arm"].partition(" slow_factor=")
            times[scenario][algorithm].append((float(row["ns3"]), float(row["packets"])))
    assert [len(seeds) for each in times.values() for seeds in each.values()] == [3] * arms
    for by_algorithm in times.values():
        means = [[*map(geometric_mean, zip(*seeds, strict=True))] for seeds in by_algorithm.values()]
        for (first_ns3, first), (second_ns3, second) in permutations(means, 2):
            assert first < second or second_ns3 <= 1.2 * first_ns3


@pytest.mark.slow
@pytest.mark.parametrize("seed", mark_exhaustive(range(1, 11), except_for=[10]))
def test_every_arm_of_quickstart_reaches_the_target(seed):
    """Seed 10 is the hardest, and SWIFT is the slowest arm there."""
    study = load_study_file(Path("quickstart"), ["run.stop_at_target=true"], [seed])
    for job in study.jobs:
        assert measure_job(job, on_ns3=False, target=0.7)["to_target_s"] is not None, job.arm.name


def test_with_long_round_trips_the_window_of_an_idle_connection_decides_the_match_with_ns3():
    """ns-3 delivers 20.9 messages per second, with a mean age of 0.15 s."""
    source = """
    name = "long-round-trips"
    nodes = 8
    algorithm = { name = "adpsgd", exchanges = 4 }
    data = { name = "quadratic", d = 90000 }
    train = { mode = "none", local_steps = 4, lr = 0.05, batch = 8 }
    network = { name = "star", fast_mbps = 100.0, latency_ms = 25.0 }
    run = { max_rounds = 30, test_after = 1000 }
    """
    (job,) = load_study_file(
        Path("long"), ["network.tcp_slow_start_after_idle=false"], [1], source=source
    ).jobs
    figures = measure_job(job, on_ns3=False)
    assert (figures["deliveries"], figures["age_s"]) == pytest.approx((20.9, 0.15), rel=0.1)
