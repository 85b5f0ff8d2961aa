"""The memory of delayed messages and growing send queues: its estimate, and what commands say about it."""

from __future__ import annotations

import gc
import re
import shlex
import tracemalloc
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decentral.launch.cli import app
from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.hosts.memory import GROWING_QUEUES, estimate_memory
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.memory_plan import measure_footprints
from decentral.mixing import average
from tests.support.harness import arm, run, run_for_outcome

SIZE = 25_000
MODEL_MBPS = 32 * SIZE / 1e6
"""The bandwidth that carries one model per round."""
VECTOR = {"name": "tests.support.vector_task:Vector", "settings": {"size": SIZE}}
EXPERIMENT = """
name = "queues"
nodes = 4
seeds = [1]
data = { name = "quadratic", d = 250000, rows = 4, correlation = "none" }
train = { lr = 0.01, batch = 1, local_steps = 1 }
network = { name = "star", fast_mbps = 8.0, stragglers = 0, tcp = false }
compute.time_per_round = 1.0
run = { max_rounds = 2000, test_after = 1000 }

[[arm]]
name = "Eager"
algorithm = { name = "swift_push", recipients = 2, queue = "backlog" }

[[arm]]
name = "Ann's arm"
algorithm = { name = "swift_push", recipients = 2 }
"""


@dataclass(frozen=True, kw_only=True)
class Push:
    """Sends the model to two random nodes in each round, and may then wait for a message."""

    synchronous = False
    topology = None
    local_steps: int
    rule: str = "backlog"
    listens: bool = False

    def run(self, node):
        whole = node.fragments()
        for t in node.rounds():
            node.train(steps=self.local_steps)
            receivers = node.rng("receivers", t).choice(node.peers, 2, replace=False)
            node.outqueue.put([(j, node.message(t, 0, whole)) for j in receivers], queue=self.rule)
            received = (
                node.listen(until_ns=node.now_ns + 10**9) if self.listens else node.inqueue.take_latest()
            )
            node.update(average, received, whole)


def make_job(name, settings, *, capacity, rounds=60, fragments=1, links=None, **tables):
    """Return a job without packets, whose links carry ``capacity`` models per round."""
    star = {"fast_mbps": capacity * MODEL_MBPS, "stragglers": 0, "latency_ms": 0.0, "tcp": False}
    defaults = {
        "algorithm": {"name": name, "settings": settings},
        "topology": None,
        "fragments": {"count": fragments},
        "data": VECTOR,
        "network": {"name": "star", "settings": star | (links or {})},
        "compute": {"time_per_round": 1.0},
        "run": {"max_rounds": rounds, "test_after": rounds},
    }
    return measure_footprints([compose_job(arm(**defaults | tables), 1)], {})[0]


def test_a_link_that_carries_a_quarter_leaves_three_quarters_queued():
    job = make_job("swift_push", {"recipients": 2, "queue": "backlog"}, capacity=0.5, rounds=100)
    assert job.footprint.backlog == pytest.approx((2 * 75, 75, True))


def test_a_trace_decides_how_much_the_links_carry():
    slow = [{"from_s": 50.0, "rate_mbps": MODEL_MBPS}]
    job = make_job("swift_push", {"recipients": 2, "queue": "backlog"}, capacity=2, rounds=100, timeline=slow)
    assert job.footprint.backlog == pytest.approx((2 * 25, 25, True))


@pytest.mark.parametrize(
    ("name", "settings", "capacity"),
    [
        ("swift_push", {"recipients": 2, "queue": "backlog"}, 2.1),
        ("swift_push", {"recipients": 2}, 0.5),
        ("divshare", {"recipients": 2}, 0.5),
        ("adpsgd", {"exchanges": 1}, 0.1),
        (f"{__name__}:Push", {"rule": "newest"}, 0.5),
        (f"{__name__}:Push", {"listens": True}, 0.5),
    ],
)
def test_other_queues_do_not_grow(name, settings, capacity):
    backlog = make_job(name, settings, capacity=capacity, rounds=10_000).footprint.backlog
    assert not backlog.grows
    assert backlog.models <= 2 * 7  # one in progress and one queued for each peer


def test_each_pair_that_exchanges_a_message_has_a_connection():
    def count(topology):
        settings = arm(nodes=50, algorithm={"name": "epidemic"}, fragments={"count": 1}, topology=topology)
        job = compose_job(settings, 1).with_run_settings(max_rounds=200)
        return measure_footprints([job], {})[0].footprint.connections

    assert count({"name": "ring"}) == pytest.approx(2)
    assert count({"name": "regular", "settings": {"degree": 4, "dynamic": True}}) == pytest.approx(
        49, abs=0.1
    )


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("name", "settings", "options"),
    [
        ("swift_push", {"recipients": 3, "queue": "backlog"}, {"capacity": 3, "links": {"stragglers": 4}}),
        ("swift_push", {"recipients": 3}, {"capacity": 0.3}),
        ("divshare", {"recipients": 2}, {"capacity": 0.2, "fragments": 5}),
        ("divshare", {"recipients": 2, "flush": False}, {"capacity": 1, "fragments": 5}),
        (f"{__name__}:Push", {}, {"capacity": 1, "links": {"concurrency": 1}}),
    ],
)
def test_the_estimate_matches_the_allocations_on_overloaded_links(name, settings, options, tmp_path):
    job = make_job(name, settings, **options)
    with closing(InlineExecutor()) as executor:
        run_for_outcome(job.with_run_settings(max_rounds=2).arm, tmp_path / "imports", executor=executor)
        gc.collect()
        tracemalloc.start()
        try:
            assert run_for_outcome(job.arm, tmp_path / "job", executor=executor).state == "done"
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    parts = estimate_memory(job, job.arm.nodes, inline=True).parts
    names = "models", "messages", "evaluation snapshots", "delayed messages", GROWING_QUEUES
    assert 0.72 < peak / sum(parts[name] for name in names) < 1.15


@pytest.mark.slow
@pytest.mark.linux
def test_payloads_that_exceed_the_shared_memory_arrive_unchanged(tmp_path):
    """Each node has room for 16 models, and its queue grows to 30."""
    data = {
        "name": "quadratic",
        "settings": {"d": SIZE, "rows": 8, "correlation": "none"},
        "partition": {"name": "iid"},
    }
    job = make_job("swift_push", {"recipients": 2, "queue": "backlog"}, capacity=1, nodes=4, data=data)
    with closing(InlineExecutor()) as executor:
        inline = run(job.arm, tmp_path / "inline", executor=executor)
    assert run(job.arm, tmp_path / "processes").models.tobytes() == inline.models.tobytes()


@pytest.fixture
def call(tmp_path, monkeypatch):
    """A function that runs a command on a machine with 1 GB of free memory, and returns its output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("decentral.host.facts.memory_available", lambda: 10**9)
    Path("queues.toml").write_text(EXPERIMENT)

    def call(command, *arguments, exit_code=0):
        result = CliRunner().invoke(app, [command, "queues.toml", "--executor", "inline", *arguments])
        assert result.exit_code == exit_code, result.output
        return result.output

    return call


@pytest.mark.slow
@pytest.mark.linux
class TestCommands:
    def test_the_plan_names_the_arm_and_its_memory_at_the_end(self, call):
        """Each of four nodes keeps half of its 2,000 models of 1 MB."""
        ((name, queued),) = re.findall(r'queues of arm "(.*?)" grow.*of which ([\d.]+) GB', call("validate"))
        assert name == "Eager"
        assert float(queued) == pytest.approx(4, rel=0.05)

    def test_a_refusal_names_a_limit_that_fits_and_the_other_arms(self, call):
        output = call("run", "--out", "runs", exit_code=3)
        (rounds,) = re.findall(r'arm "Eager" need .* use run.max_rounds = (\d+)', output)
        assert "memory" not in "".join(
            re.findall("WARNING.*", call("validate", f"--set=run.max_rounds={rounds}"))
        )
        assert "may run out of memory" in call("validate", f"--set=run.max_rounds={int(rounds) + 30}")
        (options,) = re.findall(r"only the arms that fit, add (.*)", output)
        assert shlex.split(options) == ["--arm", "Ann's arm"]

    def test_a_job_that_stops_at_its_target_gets_only_a_warning(self, call):
        output = call("validate", "--set=target=0.1", "--set=run.stop_at_target=true")
        assert 'this machine may run out of memory: 4 nodes of arm "Eager"' in output

    def test_the_prediction_calls_the_backlog_queued(self, call):
        output = call("run", "--dry-run", "--predict", "--arm=Eager", "--set=run.max_rounds=20")
        assert re.search(r"dropped +queued", output)
        ((dropped, queued),) = re.findall(r"Eager .* (\d+) B in \d+ +([\d.]+) MB in \d+ +all", output)
        assert int(dropped) == 0
        assert 4 * 15 < float(queued) <= 4 * 22  # Half of 40 models, apart from those under way.
