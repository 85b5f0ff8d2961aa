"""The message log and the ages of messages are exact, and change no result."""

from dataclasses import dataclass
from math import nan
from typing import ClassVar

import numpy as np
import pandas as pd
import pytest

from decentral.errors import ConfigError
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.worker import workload
from decentral.network import tracker
from decentral.results.reading.message_log import read_messages
from tests.support.asynchronous_arms import (
    FATES,
    NETWORKS,
    UNEVEN_COMPUTE,
    make_network_arm,
    read_end_events,
    star,
)
from tests.support.dynamic_conditions import ARMS, make_dynamic_arm
from tests.support.harness import arm, events, run, run_for_outcome, write_and_load_experiment
from tests.support.resumed_runs import assert_resume_is_identical, read_reproducible_output, run_or_resume
from tests.support.shared_executor import processes  # noqa: F401
from tests.support.tiers import mark_exhaustive

FIVE = ["mosaic", "epidemic", "divshare", "adpsgd", "swift"]
LOGGED = {"log_messages": True}
TIMES = ["enqueued_s", "started_s", "arrived_s", "taken_s"]


@dataclass(frozen=True, kw_only=True)
class ThreeMessages:
    """After each training, a node takes its messages and replaces its send queue by 3 x 300 bytes."""

    synchronous: ClassVar[bool] = False
    crashes: bool = False

    def run(self, node):
        for t in node.rounds():
            node.train(2)
            node.inqueue.take_latest()
            if self.crashes and (node.id, t) == (0, 1):
                raise RuntimeError("planted")
            messages = [node.control_message(t, np.zeros(300, np.uint8), slot=slot) for slot in (0, 1, 0)]
            node.outqueue.replace([((node.id + 1) % node.n, message) for message in messages])


def make_paper_arm(nodes=2, crashes=False, **settings):
    """Return rounds of 1 s. A message takes 0.6 s from node 0 and otherwise 0.3 s, plus 10 ms of latency."""
    links = {"fast_mbps": 0.008, "stragglers": 1, "straggler_factor": 2.0, "sd_mbps": 0.0, "which": "first"}
    return arm(
        nodes=nodes,
        algorithm={"name": f"{__name__}:ThreeMessages", "settings": {"crashes": crashes}},
        topology=None,
        fragments={"count": 1},
        network=star(**links, latency_ms=5.0, tcp=False),
        compute={"time_per_round": 1.0},
        run={"max_rounds": 3, **LOGGED, **settings},
    )


def make_arm(name, network="tcp", **settings):
    return make_network_arm(name, network=NETWORKS[network], compute=UNEVEN_COMPUTE, run=settings)


def read_log(folder):
    return read_messages([("test", 1, folder)], ["test"])


def assert_log_equals_counters(folder):
    """Compare the log with the counters of every link, and with the counters and ages of every node."""
    log = read_log(folder)
    counted = {
        (line["node"], receiver, fate): (line[fate][index], line[f"{fate}_bytes"][index])
        for line in events(folder / "network.jsonl")
        if line["event"] in ("links", "server_links")
        for index, receiver in enumerate(line["to"])
        for fate in FATES
        if line[fate][index]
    }
    groups = log.groupby(["sender", "receiver", "fate"])["bytes"]
    assert {key: (len(sizes), sizes.sum()) for key, sizes in groups} == counted
    delays = log[TIMES].diff(axis=1).iloc[:, 1:]
    assert not (delays < 0).any(axis=None)
    assert log["arrived_s"].notna().equals(log["fate"].isin(["delivered", "replaced"]))
    for end in read_end_events(folder):
        if end["reason"] == "done":
            taken = (log["receiver"] == end["node"]) & log["taken_s"].notna()
            unused_requests = min(end["discarded"], (log["kind"][taken] == "request").sum())
            assert 0 <= taken.sum() - end["aggregated"] <= unused_requests
            assert sum(end["ages_messages"]) == taken.sum()
            sums = [sum(end[f"ages_{place}_s"]) for place in ("queue", "network", "buffer")]
            assert sums == pytest.approx(delays[taken].sum().tolist(), abs=1e-12)
    return log


def test_every_time_equals_a_calculation_on_paper(tmp_path):
    run(make_paper_arm(), tmp_path)
    expected = [
        (0, 0, 0, "delivered", 1, 1.0, 1.61, 2),
        (0, 0, 1, "delivered", 1, 1.6, 2.21, 3),
        (0, 0, 0, "dropped_flush", 1, nan, nan, nan),
        (1, 0, 0, "replaced", 1, 1.0, 1.31, nan),
        (1, 0, 1, "delivered", 1, 1.3, 1.61, 2),
        (1, 0, 0, "delivered", 1, 1.6, 1.91, 2),
        (0, 1, 0, "delivered", 2, 2.2, 2.81, 3),
        (0, 1, 1, "in_flight", 2, 2.8, nan, nan),
        (0, 1, 0, "dropped_flush", 2, nan, nan, nan),
        (1, 1, 0, "replaced", 2, 2.0, 2.31, nan),
        (1, 1, 1, "delivered", 2, 2.3, 2.61, 3),
        (1, 1, 0, "delivered", 2, 2.6, 2.91, 3),
        *((0, 2, slot, "dropped_end", 3, nan, nan, nan) for slot in (0, 1, 0)),
        (1, 2, 0, "in_flight", 3, 3.0, nan, nan),
        *((1, 2, slot, "dropped_end", 3, nan, nan, nan) for slot in (1, 0)),
    ]
    table = pd.DataFrame(expected, columns=["sender", "round", "fragment", "fate", *TIMES])
    table = table.assign(receiver=1 - table["sender"], kind="control", bytes=300)
    log = assert_log_equals_counters(tmp_path)
    pd.testing.assert_frame_equal(log[table.columns], table, check_dtype=False, check_exact=True)
    ages = [
        [value for key, value in end.items() if key.startswith("ages_")] for end in read_end_events(tmp_path)
    ]
    assert ages == [[[1], [1], [4], [1.8], [1.24], [0.96]], [[0], [1], [3], [0.8], [1.83], [1.37]]]


@pytest.mark.slow
@pytest.mark.parametrize("name", FIVE)
def test_the_log_changes_no_result(name, tmp_path):
    outputs = []
    for folder, settings in ((tmp_path / "plain", {}), (tmp_path / "logged", LOGGED)):
        run(make_arm(name, **settings), folder)
        lines = read_reproducible_output(JobFolder(folder))
        outputs.append([line for line in lines if line.get("event") not in ("messages", "training")])
    assert outputs[0] == outputs[1]
    assert read_log(tmp_path / "plain").empty
    assert assert_log_equals_counters(tmp_path / "logged")["taken_s"].count() > 20


@pytest.mark.slow
@pytest.mark.parametrize("name", mark_exhaustive(FIVE, except_for=["mosaic", "adpsgd"]))
def test_the_log_is_identical_with_both_executors_and_after_a_resume(
    name,
    processes,  # noqa: F811
    tmp_path,
    monkeypatch,
):
    settings = make_arm(name, **LOGGED)
    run(settings, tmp_path / "processes", executor=processes)
    monkeypatch.setattr(tracker, "_BLOCK_MESSAGES", 7)  # The log must have lines before the checkpoint.
    assert_resume_is_identical(settings, tmp_path, monkeypatch)
    for folder in ("processes", "cut"):
        log = assert_log_equals_counters(tmp_path / folder)
        pd.testing.assert_frame_equal(log, read_log(tmp_path / "whole"), check_exact=True)


@pytest.mark.slow
@pytest.mark.parametrize("network", [*NETWORKS, "ideal"])
def test_sums_equal_the_counters_on_every_network(network, tmp_path):
    links = NETWORKS.get(network, {"name": "ideal"})
    run(make_network_arm("divshare", network=links, compute=UNEVEN_COMPUTE, run=LOGGED), tmp_path)
    assert_log_equals_counters(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("variant", mark_exhaustive(ARMS, except_for=["fedavg", "divshare", "adpsgd"]))
def test_sums_equal_the_counters_with_outages_and_adversaries(variant, tmp_path):
    for network in ("tcp", "both-all"):
        settings = make_dynamic_arm(variant, network=NETWORKS[network], run=LOGGED)
        run(settings, tmp_path / network)
        assert_log_equals_counters(tmp_path / network)


@pytest.mark.slow
def test_requests_answers_and_the_final_merge_have_no_round(tmp_path):
    run(make_arm("adpsgd", merge_at_end=True, **LOGGED), tmp_path)
    log = assert_log_equals_counters(tmp_path)
    assert set(log["kind"]) == {"request", "answer", "merge"}
    assert log["round"].isna().all()
    assert (log["kind"] == "merge").sum() == 2 * 8 * 7


def test_messages_of_a_lost_node_are_logged(tmp_path):
    outcome = run_for_outcome(make_paper_arm(3, crashes=True, on_node_failure="continue"), tmp_path)
    assert [loss.node for loss in outcome.lost] == [0]
    log = assert_log_equals_counters(tmp_path)
    lost = log[log["fate"] == "dropped_lost_node"]
    assert set(zip(lost["sender"], lost["receiver"], strict=True)) == {(0, 1), (2, 0)}


@pytest.mark.slow
def test_a_checkpoint_without_ages_resumes_and_logs_none(tmp_path, monkeypatch):
    settings = make_network_arm("divshare", network=NETWORKS["tcp"], checkpoint={"every": 1})
    whole, cut = JobFolder(tmp_path / "whole"), JobFolder(tmp_path / "cut")
    opportunities = run_or_resume(settings, whole, monkeypatch)
    with monkeypatch.context() as older:
        for owner, name in ((workload.Links, "tracker"), (workload.Communicator, "ages")):
            older.setattr(owner, name, property(lambda _: None, lambda *_: None))
        assert run_or_resume(settings, cut, monkeypatch, opportunities // 2) is None
    assert run_or_resume(settings, cut, monkeypatch, 3) is None
    run_or_resume(settings, cut, monkeypatch)
    for end, expected in zip(read_end_events(cut.path), read_end_events(whole.path), strict=True):
        assert end["model_sha256"] == expected["model_sha256"]
        assert "ages_from" in expected
        assert "ages_from" not in end


def test_the_real_network_refuses_the_log(tmp_path):
    text = 'name = "real"\nnodes = 2\ndata.name = "quadratic"\nalgorithm = "swift"\nnetwork.name = "real"\n'
    text += 'topology = "complete"\ntrain = { lr = 0.1, batch = 2, local_steps = 1 }\n'
    with pytest.raises(ConfigError, match=r"run\.log_messages = true: only an emulated network"):
        write_and_load_experiment(tmp_path, text + "run = { max_rounds = 1, log_messages = true }")
