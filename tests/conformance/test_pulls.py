"""An answer to a ping has its own size, and a model from before the training during which it is made."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest

from decentral.launch.run_folder.folder import JobFolder
from decentral.messages import Role
from decentral.mixing import average
from decentral.results.reading.message_log import read_messages
from tests.support.asynchronous_arms import read_end_events, star
from tests.support.harness import arm, run, run_for_outcome
from tests.support.resumed_runs import assert_resume_is_identical, read_reproducible_output
from tests.support.shared_executor import processes  # noqa: F401

SLOW_LINKS = star(fast_mbps=0.008, latency_ms=5.0, tcp=False)
"""A byte takes 1 ms, and the latency between two nodes is 10 ms. The model has 64 bytes."""
DIGITS = {
    "data": {"name": "digits", "partition": {"name": "iid"}},
    "train": {"lr": 0.1, "batch": 8, "local_steps": 30},
    "network": star(fast_mbps=50.0),
}


@dataclass(frozen=True, kw_only=True)
class OnePull:
    """Node 0 pings node 1 with ``ping_bytes``, and waits for the answer."""

    synchronous: ClassVar[bool] = False
    declares: bool = True
    ping_bytes: int = 1

    def run(self, node):
        whole = node.fragments()
        like = node.message(0, 0, whole) if self.declares else None
        node.answer_pings(lambda: node.message(0, 0, whole), like=like)
        for t in node.rounds():
            if node.id == 0:
                ping = node.control_message(t, np.zeros(self.ping_bytes, np.int8))
                node.outqueue.put([(1, ping)], role=Role.PING)
                node.record(created_ns=[answer.time_ns for answer in node.listen()])
            node.train(1)


@dataclass(frozen=True, kw_only=True)
class Crossing:
    """While its answer to node 0 waits behind a long message, node 1 pings node 0."""

    synchronous: ClassVar[bool] = False

    def run(self, node):
        whole = node.fragments()
        node.answer_pings(lambda: node.message(0, 0, whole), like=node.message(0, 0, whole))
        for t in node.rounds():
            if node.id == 1:
                node.outqueue.put([(0, node.control_message(t, np.zeros(200, np.int8), slot=1))])
                node.wait(0.1)
            node.outqueue.put([(1 - node.id, node.control_message(t, np.zeros(1, np.int8)))], role=Role.PING)
            node.train(2)


@dataclass(frozen=True, kw_only=True)
class Pull:
    """A node pulls two models during its training. ``answer`` says how an answer reads the model."""

    synchronous: ClassVar[bool] = False
    local_steps: int
    answer: str = "message"
    applies_update: bool = False

    def run(self, node):
        whole = node.fragments()
        view = node.x
        kept = node.keep(prepared=node.x.copy(), answers=0)
        makers = {
            "prepared": lambda: node.model_message(node.finished, kept.prepared),
            "message": lambda: node.message(node.finished, 0, whole),
            "x": lambda: node.model_message(node.finished, node.x),
            "view": lambda: node.model_message(node.finished, view),
        }

        def answer():
            kept.answers += 1
            return makers[self.answer]()

        node.answer_pings(answer, like=node.message(0, 0, whole))
        for t in node.rounds():
            ping = node.control_message(t, np.zeros(1, np.int8))
            sources = node.rng("sources", t).choice(node.peers, 2, replace=False)
            node.outqueue.put([(j, ping) for j in sources], role=Role.PING)
            if self.applies_update:
                node.apply(node.local_update(self.local_steps))
            else:
                node.train(self.local_steps)
            node.update(average, [m for m in node.inqueue.take_latest() if not m.is_control], whole)
            kept.prepared = node.x.copy()
            node.record(answers=kept.answers)


def make_arm(name, settings=None, **tables):
    defaults = {"topology": None, "fragments": {"count": 1}, "compute": {"time_per_round": 1.0}}
    return arm(algorithm={"name": f"{__name__}:{name}", "settings": settings or {}}, **defaults | tables)


def make_pair(name, **settings):
    return make_arm(name, settings, nodes=2, network=SLOW_LINKS, run={"max_rounds": 1, "log_messages": True})


def make_pull_arm(tables=None, **settings):
    compute = {"time_per_round": 1.0, "jitter": 0.3}
    return make_arm(
        "Pull", settings, **{"nodes": 4, "network": SLOW_LINKS, "compute": compute, **(tables or {})}
    )


def test_an_answer_travels_and_counts_with_its_own_size(tmp_path):
    result = run(make_pair("OnePull"), tmp_path)
    messages = read_messages([("test", 1, tmp_path)], ["test"])
    assert messages[["sender", "bytes", "enqueued_s", "arrived_s"]].to_numpy().tolist() == [
        [0, 1, 0, 0.001 + 0.010],
        [1, 64, 0.011, pytest.approx(0.011 + 0.064 + 0.010)],
    ]
    assert result.column("round", "wait_s")[0] == [0.085]
    assert [event["created_ns"] for event in result.nodes[0] if event["event"] == "round"] == [[11_000_000]]
    assert [(end["made_bytes"], end["total_bytes"]) for end in read_end_events(tmp_path)] == [
        (1, 1),
        (64, 64),
    ]


@pytest.mark.parametrize(("ping_bytes", "expected"), [(1, "1 byte in slot 0"), (64, "64 bytes in slot 0")])
def test_an_undeclared_answer_must_be_like_its_ping(ping_bytes, expected, tmp_path):
    outcome = run_for_outcome(make_pair("OnePull", declares=False, ping_bytes=ping_bytes), tmp_path)
    assert outcome.state == "failed"
    for part in ("fragment 0 with 64 bytes", expected, "like=make()"):
        assert part in outcome.cause


def test_a_ping_does_not_replace_a_queued_model(tmp_path):
    run(make_pair("Crossing"), tmp_path)
    messages = read_messages([("test", 1, tmp_path)], ["test"])
    sent = messages[messages["sender"] == 1]
    assert sent["bytes"].tolist() == [200, 64, 1]
    assert sent["arrived_s"].tolist() == pytest.approx([0.21, 0.274, 0.275])


@pytest.mark.parametrize("applies_update", [False, True])
@pytest.mark.parametrize("answer", ["message", "x", "view"])
def test_an_answer_has_the_model_from_before_the_training(answer, applies_update, tmp_path):
    prepared = run(make_pull_arm(answer="prepared", applies_update=applies_update), tmp_path / "prepared")
    result = run(make_pull_arm(answer=answer, applies_update=applies_update), tmp_path / "made")
    assert result.models.tobytes() == prepared.models.tobytes()
    assert all(end["aggregated"] for end in read_end_events(tmp_path / "made"))
    for answers, made in zip(result.column("round", "answers"), result.column("round", "made"), strict=True):
        assert answers[-1] == made[-1] - 2 * len(made)


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("engine", [{"compile": False, "together": 1}, {"compile": False}, {}], ids=str)
def test_both_executors_give_the_same_bits(engine, processes, tmp_path):  # noqa: F811
    tables = DIGITS | {"train": DIGITS["train"] | engine}
    prepared = run(make_pull_arm(tables, answer="prepared"), tmp_path / "prepared")
    inline = run(make_pull_arm(tables, answer="view"), tmp_path / "inline")
    run(make_pull_arm(tables, answer="view"), tmp_path / "processes", executor=processes)
    assert inline.models.tobytes() == prepared.models.tobytes()
    outputs = [read_reproducible_output(JobFolder(tmp_path / name)) for name in ("inline", "processes")]
    assert sorted(map(str, outputs[0])) == sorted(map(str, outputs[1]))


@pytest.mark.slow_repeats
@pytest.mark.parametrize("seed", range(4))
def test_a_resumed_job_gives_the_same_bits(seed, tmp_path, monkeypatch):
    assert_resume_is_identical(make_pull_arm(), tmp_path, monkeypatch, seed)
