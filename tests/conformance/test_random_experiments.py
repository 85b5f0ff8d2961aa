"""Properties that hold for every experiment, checked on seeded random experiments.

``generate(seed)`` from ``tests.support.random_experiments`` returns the keys of a failing test.
"""

from __future__ import annotations

import os
import random
import shutil
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.executors.executor import Executor
from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.reference import component_docs, table_docs
from decentral.launch.experiment.schema import COMPONENT_KEYS, Arm
from decentral.launch.plan.advice.idle_settings import describe_idle_settings
from decentral.launch.process.signals import Interruption
from decentral.launch.run_folder.checkpoints import Checkpoint
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from tests.support.builtin_algorithms import ALGORITHMS
from tests.support.harness import SilentDisplay, run
from tests.support.paths import ROOT
from tests.support.random_experiments import EXCUSED, VALUES, Keys, build, generate
from tests.support.resumed_runs import read_reproducible_output, run_or_resume, save_all_the_time
from tests.support.tiers import FULL, mark_exhaustive

pytestmark = pytest.mark.slow

Events = list[dict[str, Any]]


def list_seeds(in_ci: int, total: int, also: Collection[int] = ()) -> list[Any]:
    """Return ``total`` seeds, or five times as many with ``DECENTRAL_FULL=1``.

    CI runs the first ``in_ci`` seeds and those in ``also``, which have found a fault or cover a rare case.
    """
    seeds = {*range(5 * total if FULL else total), *also}
    return mark_exhaustive(sorted(seeds), except_for=[*range(in_ci), *also])


def generate_candidates(seed: int) -> Iterator[Keys]:
    """Yield the experiment of ``seed``, and then substitutes for a test to which it does not apply.

    The first substitutes have the same algorithm. The test fails if it rejects all of them.
    """
    rotation = 100 * len(ALGORITHMS)
    for attempt in range(12):
        yield generate(seed + attempt * rotation + attempt // 4)
    pytest.fail("the test applies to none of the experiments")


def read_events(folder: Path) -> Events:
    """Return a job's models and events in a fixed order, without the headers, which repeat the settings."""
    found = read_reproducible_output(JobFolder(folder))
    return sorted((event for event in found if event.get("event") != "header"), key=str)


def run_keys(keys: Keys, folder: Path, executor: Executor | None = None) -> Events:
    study = build(keys)
    assert study is not None, keys
    run(study.jobs[0].arm, folder, executor=executor)
    return read_events(folder)


def list_node_ends(events: Events) -> Events:
    return [event for event in events if event.get("event") == "end" and "node" in event]


def test_every_key_is_generated_or_excused() -> None:
    """The settings of datasets are left to the tests of each task."""
    kinds = [kind for kind in COMPONENT_KEYS if kind not in ("task", "mix")]
    tables = [*table_docs(), *(table for kind in kinds for table in component_docs(kind))]
    keys = set()
    for table in tables:
        if (component := f"{table.path}:{table.component}") in EXCUSED:
            keys.add(component)
        else:
            keys |= {f"{table.path}.{key.name}".lstrip(".") for key in table.keys}
    assert keys - {table.path for table in tables} == {*VALUES, *EXCUSED, "data.name"}


@pytest.mark.parametrize("seed", list_seeds(4, 54))
def test_the_executors_agree(seed: int, processes: ClusterExecutor, tmp_path: Path) -> None:
    keys = generate(seed)
    assert run_keys(keys, tmp_path / "processes", processes) == run_keys(keys, tmp_path / "inline"), keys


def kill_after_a_checkpoint(arm: Arm, job: JobFolder, seed: int, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Run ``arm`` until a random checkpoint. Return False if the job ends before its first checkpoint."""
    opportunities = run_or_resume(arm, job, monkeypatch)
    kill_at = random.Random(seed).randint(1, opportunities or 1)
    while kill_at:
        shutil.rmtree(job.path)
        if run_or_resume(arm, job, monkeypatch, kill_at) is None:
            return True
        kill_at //= 2  # It was too late for a checkpoint.
    shutil.rmtree(job.path)
    return False


@pytest.mark.parametrize("seed", list_seeds(6, 108))
def test_a_resumed_job_agrees(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The checkpoint is automatic for the even seeds."""
    resumed = JobFolder(tmp_path / "resumed")
    for keys in generate_candidates(seed):
        study = build(keys | {"checkpoint.every": 1} if seed % 2 else keys)
        assert study is not None
        if kill_after_a_checkpoint(study.jobs[0].arm, resumed, seed, monkeypatch):
            break
    run_or_resume(study.jobs[0].arm, resumed, monkeypatch)
    assert read_events(resumed.path) == run_keys(keys, tmp_path / "plain"), keys


def resume_from(checkpoint: Checkpoint, spec: JobSpec, executor: Executor) -> Events:
    checkpoint.roll_back()
    shutil.rmtree(checkpoint.job.path / "models")
    with Interruption().installed() as interruption:
        outcome = executor.run(Job(spec, checkpoint.job, checkpoint), SilentDisplay(), interruption)
    assert outcome.state == "done", outcome.cause
    return read_events(checkpoint.job.path)


@pytest.mark.parametrize("seed", list_seeds(0, 27, also=(1, 6, 16, 23)))
def test_automatic_checkpoints_of_processes_agree(
    seed: int, processes: ClusterExecutor, tmp_path: Path
) -> None:
    """The payloads are in shared memory when the checkpoints are made."""
    for attempt, short in enumerate(generate_candidates(seed)):
        keys = short | ({"run.max_rounds": 40} if "run.max_rounds" in short else {"run.time_limit_s": 40.0})
        study = build(keys)
        assert study is not None
        expected = run_keys(keys, tmp_path / f"inline-{attempt}")
        saved = save_all_the_time(study.jobs[0].arm, tmp_path / f"processes-{attempt}", processes)
        assert read_events(tmp_path / f"processes-{attempt}") == expected, keys
        if saved:
            break
    assert resume_from(random.Random(seed).choice(saved), study.jobs[0], processes) == expected, keys


@pytest.fixture
def importable_fedbuff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let this process and new executors import the example FedBuff."""
    monkeypatch.syspath_prepend(ROOT / "examples" / "fedbuff")
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "examples" / "fedbuff"), prepend=os.pathsep)


@pytest.mark.exhaustive_repeats
@pytest.mark.usefixtures("importable_fedbuff")
@pytest.mark.parametrize("algorithm", ["fedavg", "fedbuff:FedBuff"])
def test_automatic_checkpoints_work_if_a_client_outlasts_the_server(algorithm: str, tmp_path: Path) -> None:
    keys: Keys = {"algorithm.name": algorithm, "nodes": 4, "run.max_rounds": 30}
    keys |= {"algorithm.deadline_s": 1.5} if algorithm == "fedavg" else {}
    keys |= {"data.name": "quadratic", "data.d": 64, "data.rows": 128}
    keys |= {"train.lr": 0.02, "train.batch": 7, "train.local_steps": 3}
    keys |= {"compute.slow_nodes": 1, "compute.slow_factor": 90.0}
    study = build(keys)
    assert study is not None
    expected = run_keys(keys, tmp_path / "inline")
    with closing(ClusterExecutor()) as executor:
        saved = save_all_the_time(study.jobs[0].arm, tmp_path / "processes", executor)
        assert saved[-1].rounds > 1
        assert resume_from(saved[-1], study.jobs[0], executor) == expected


@pytest.mark.parametrize("seed", list_seeds(4, 108))
def test_the_last_extendable_checkpoint_suits_a_later_limit(seed: int, tmp_path: Path) -> None:
    for attempt, keys in enumerate(generate_candidates(seed)):
        shorter = build(keys | ({"checkpoint.every": 1} if seed % 2 else {}))
        assert shorter is not None
        later: Keys = {"run.max_rounds": keys["run.max_rounds"] + 3} if "run.max_rounds" in keys else {}
        if "run.time_limit_s" in keys and shorter.jobs[0].world.timeline is None:
            later["run.time_limit_s"] = 12.0
        if not later:
            continue
        all_saved = save_all_the_time(shorter.jobs[0].arm, tmp_path / f"job-{attempt}")
        if saved := [each for each in all_saved if each.extendable]:
            break
    longer = build(keys | later)
    assert longer is not None
    with closing(InlineExecutor()) as executor:
        extended = resume_from(saved[-1], longer.jobs[0], executor)
    assert extended == run_keys(keys | later, tmp_path / "plain"), keys


@pytest.mark.exhaustive_repeats
@pytest.mark.usefixtures("importable_fedbuff")
@pytest.mark.parametrize("executor_name", ["inline", "processes"])
@pytest.mark.parametrize("limits", [("run.time_limit_s", 9.0, 16.0), ("run.max_rounds", 6, 11)])
@pytest.mark.parametrize(
    "server",
    [
        {"algorithm.name": "fedavg", "algorithm.clients": 2},
        {"algorithm.name": "fedavg", "algorithm.deadline_s": 2.2},
        {"algorithm.name": "fedavg", "algorithm.clients": 1, "algorithm.deadline_s": 1000.0},
        {"algorithm.name": "fedbuff:FedBuff", "algorithm.concurrency": 3, "algorithm.buffer": 2},
        {"algorithm.name": "fedbuff:FedBuff", "algorithm.concurrency": 4, "algorithm.buffer": 6},
    ],
    ids=["sampling", "deadline", "far deadline", "fedbuff", "large buffer"],
)
def test_a_job_with_an_asynchronous_server_is_extended_from_its_checkpoints(
    server: Keys,
    limits: tuple[str, float, float],
    executor_name: str,
    tmp_path: Path,
) -> None:
    limit, short, long = limits
    keys: Keys = {**server, "nodes": 4, "data.name": "quadratic", "data.d": 64, "data.rows": 128}
    keys |= {"train.lr": 0.02, "train.batch": 7, "train.local_steps": 3}
    keys |= {"compute.slow_nodes": 1, "compute.slow_factor": 2.7}
    shorter = build(keys | {limit: short})
    longer = build(keys | {limit: long})
    assert shorter is not None
    assert longer is not None
    expected = run_keys(keys | {limit: long}, tmp_path / "plain")
    with closing(InlineExecutor() if executor_name == "inline" else ClusterExecutor()) as executor:
        saved = save_all_the_time(shorter.jobs[0].arm, tmp_path / "short", executor)
        last = [each for each in saved if each.extendable][-1]
        assert last.time_s > 0
        assert resume_from(last, longer.jobs[0], executor) == expected
    sys.modules.pop("fedbuff", None)


def read_history(events: Events, before_s: float) -> dict[tuple[str, str], list[Any]]:
    """Return the rounds, privacy attacks and curves of each log before ``before_s``.

    A curve keeps its value until its next point, so points that repeat a value are left out. So are a point's
    byte counters, which are read when the point is logged, and not at the point's time.
    """
    history = defaultdict[tuple[str, str], list[Any]](list)
    earlier = [event for event in events if event.get("time_s", before_s) < before_s]
    for event in sorted(earlier, key=lambda event: event["time_s"]):
        name = event["log"], event["event"]
        if event["event"] in ("round", "leakage"):
            history[name].append(event)
        elif event["event"] == "evaluation" and not event["final"]:
            metrics = {key: value for key, value in event.items() if key.startswith(("test_", "consensus"))}
            if not history[name] or history[name][-1][1] != metrics:
                history[name].append((event["time_s"], metrics))
    return dict(history)


def assert_same_history(shorter: Events, longer: Events, before_s: float) -> None:
    """Assert that two jobs agree before ``before_s``.

    A privacy attack is logged with the time of the attacked model. If that model arrives after the limit,
    only the longer job has the attack.
    """
    actual = read_history(shorter, before_s)
    expected = read_history(longer, before_s)
    attacks = actual.pop(("metrics.jsonl", "leakage"), [])
    all_attacks = expected.pop(("metrics.jsonl", "leakage"), [])
    assert actual == expected
    assert [attack for attack in attacks if attack not in all_attacks] == []


@pytest.mark.parametrize("seed", list_seeds(4, 108, also=(90, 210, 216, 306, 453, 459, 483)))
def test_a_later_limit_keeps_the_history(seed: int, tmp_path: Path) -> None:
    keys = generate(seed) | {"run.merge_at_end": False}
    if "run.time_limit_s" in keys:
        longer = run_keys(keys | {"run.time_limit_s": 12.0}, tmp_path / "later")
        for limit_s in (keys["run.time_limit_s"], random.Random(seed).choice([1.01, 1.25, 2.1, 4.1])):
            if build(limited := keys | {"run.time_limit_s": limit_s}):
                shorter = run_keys(limited, tmp_path / str(limit_s))
                before_s = limit_s
                if "run.max_rounds" in keys:  # The curves end early if only offline nodes have rounds left.
                    before_s = min(limit_s, max(end["time_s"] for end in list_node_ends(shorter)))
                assert_same_history(shorter, longer, before_s)
    if rounds := keys.get("run.max_rounds"):
        shorter = run_keys(keys, tmp_path / "fewer")
        longer = run_keys(keys | {"run.max_rounds": rounds + 3}, tmp_path / "more")
        ends_s = [
            each["time_s"] for each in shorter if each.get("event") == "round" and each["round"] == rounds
        ]
        end_s = min(
            ends_s, default=float("inf")
        )  # The first node that stops changes what the others receive.
        assert_same_history(shorter, longer, end_s)


@pytest.mark.parametrize("algorithm", ["adpsgd", "swarm"])
@pytest.mark.parametrize("returns_with", ["own", "fresh", "neighbor"])
def test_an_exchange_just_before_churn_does_not_depend_on_the_limit(
    algorithm: str, returns_with: str, tmp_path: Path
) -> None:
    """Two nodes average at about 1 s, go offline at 1.7 s, and return between the two time limits."""
    keys: Keys = {"algorithm.name": algorithm, "algorithm.request_timeout_s": 1.5, "nodes": 4}
    keys |= {"data.name": "quadratic", "data.d": 64, "data.rows": 128, "network.name": "star"}
    keys |= {"train.lr": 0.02, "train.batch": 7, "train.local_steps": 3, "run.test_after": 1}
    keys |= {"privacy.measures": ["linkability"], "privacy.every": 1}
    keys |= {"timeline.away": True, "timeline.nodes": [1, 2], "timeline.returns_with": returns_with}
    keys |= {"timeline.from_s": 1.7, "timeline.until_s": 4.0}
    shorter = run_keys(keys | {"run.time_limit_s": 3.1}, tmp_path / "shorter")
    longer = run_keys(keys | {"run.time_limit_s": 6.0}, tmp_path / "longer")
    assert_same_history(shorter, longer, 3.1)


@pytest.mark.parametrize("algorithm", ["epidemic_timeout", "dpsgd"])
@pytest.mark.parametrize("returns_with", ["own", "fresh", "neighbor"])
def test_a_wait_that_ends_offline_does_not_depend_on_the_limit(
    algorithm: str, returns_with: str, tmp_path: Path
) -> None:
    """Node 1 trains until 1 s and waits until 1.5 s. It is offline from 1.2 s to 4 s."""
    keys: Keys = {"algorithm.name": algorithm, "nodes": 4, "topology.name": "ring"}
    keys |= {"algorithm.timeout_s": 0.5} if algorithm == "epidemic_timeout" else {}
    keys |= {"data.name": "quadratic", "data.d": 64, "data.rows": 128, "network.name": "star"}
    keys |= {"network.latency_ms": 250.0}  # A message crosses two links.
    keys |= {"train.lr": 0.02, "train.batch": 7, "train.local_steps": 3, "run.test_after": 1}
    keys |= {"timeline.away": True, "timeline.nodes": [1], "timeline.returns_with": returns_with}
    keys |= {"timeline.from_s": 1.2, "timeline.until_s": 4.0}
    shorter = run_keys(keys | {"run.time_limit_s": 3.1}, tmp_path / "shorter")
    longer = run_keys(keys | {"run.time_limit_s": 6.0}, tmp_path / "longer")
    ends_s = [event["time_s"] for event in read_history(shorter, 3.1).get(("001.jsonl", "round"), [])]
    assert ends_s == pytest.approx([1.5] if returns_with == "own" else [], abs=1e-3)
    assert_same_history(shorter, longer, 3.1)


MAY_CHANGE_NOTHING = {
    "acts only when a bound is reached": "run.max_rounds run.time_limit_s algorithm.request_timeout_s "
    "algorithm.deadline_s algorithm.limit network.min_mbps network.tcp_window_bytes "
    "network.tcp_slow_start_after_idle",
    "acts only if messages queue up or overlap": "algorithm.flush algorithm.queue network.abort_on_flush "
    "network.concurrency network.contention network.incoming network.queue_ms",
    "may choose the same nodes": "network.which compute.slow_which algorithm.roles topology.roles",
    "may give the same small graph": "topology.rows topology.columns topology.dynamic topology.per_fragment",
    "acts only every few rounds": "algorithm.beta privacy.every privacy.measures privacy.samples",
    "acts only at the end of an epoch": "train.drop_last",
    "may delay no message past the moment of its use": "network.jitter_ms",
    "may only change the speed": "train.compile",
    "cannot be removed if it is inherited with `like`": "compute.recipients",
}
"""The keys whose effect depends on the course of the job, so that no note can be expected, by reason."""


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("seed", list_seeds(6, 27, also=(10, 145, 157)))
def test_a_key_has_an_effect_or_gets_a_note(seed: int, tmp_path: Path) -> None:
    """Each key is reset to its default in turn. A key with a note must not change anything."""
    keys = generate(seed)
    study = build(keys)
    assert study is not None
    noted = {note.partition(" = ")[0].replace("[0]", "") for note in describe_idle_settings(study.jobs)}
    expected = run_keys(keys, tmp_path / "all")
    unchanged = set()
    for key in sorted(keys.keys() & VALUES.keys()):
        removed = "timeline." if key == "timeline.from_s" and key in noted else key
        fewer = {
            name: value for name, value in keys.items() if removed not in (name, name.split(".")[0] + ".")
        }
        other = build(fewer)
        if other is None or other.jobs[0].arm == study.jobs[0].arm:
            noted.discard(key)
        elif key == "run.test_after" and has_default_interval(keys, study, other):
            continue
        elif run_keys(fewer, tmp_path / key) == expected:
            unchanged.add(key)
    assert noted <= unchanged, f"false notes for {noted - unchanged}: {keys}"
    silent = unchanged - noted - find_masked_keys(keys) - set(" ".join(MAY_CHANGE_NOTHING.values()).split())
    if not all(end["sent"] for end in list_node_ends(expected)):  # These keys act on completed transfers.
        silent -= {"adversaries.scale", "network.message_loss", "network.overhead_ms"}
    if not any(end["round"] for end in list_node_ends(expected)):  # Only finished rounds are evaluated.
        silent.discard("evaluate.after")
    assert not silent, f"no effect and no note for {silent}: {keys}"


def has_default_interval(keys: Keys, study, without_key) -> bool:
    """Return whether ``run.test_after`` gives the interval that a short job gets by default."""
    interval_s = study.jobs[0].arm.run.test_every_s
    if "run.test_every_s" in keys or interval_s is None:
        return False
    return interval_s == without_key.jobs[0].arm.run.test_every_s


def find_masked_keys(keys: Keys) -> set[str]:
    """Return the keys that this experiment overrides in a way that needs no note."""
    prefixes: list[str] = []
    if keys["algorithm.name"] in ("alone", "centralized") or keys.keys() & {
        "timeline.away",
        "timeline.cut",
        "mobility.range_m",
    }:
        return set(keys)  # The nodes may never communicate.
    if "train.mode" in keys:
        prefixes += ["train.", "data.", "evaluate.", "privacy.", "adversaries.", "run.init"]
    if "timeline.latency_ms" in keys:
        prefixes += ["network.latency", "algorithm.server_latency_ms"]
    if "timeline.rate_mbps" in keys:
        prefixes += ["network.fast_mbps", "network.straggler", "network.sd_mbps", "network.mode"]
    if "network.min_mbps" in keys:  # The stragglers may all have this bandwidth.
        prefixes += ["network.straggler_factor", "network.sd_mbps"]
    if "algorithm.server_latency_ms" in keys:
        prefixes.append("network.latency")
    if keys["network.name"] == "ideal":  # Extra bytes take no time.
        prefixes += ["network.overhead_bytes", "network.tcp", "network.queue_ms"]
    if "network.queue_ms" in keys:
        prefixes.append("network.tcp")
    if "run.test_every_s" in keys:
        prefixes.append("run.test_after")
    if "timeline.from_s" in keys or "timeline.until_s" in keys:  # The period may contain no event.
        prefixes.append("timeline.")
    return {key for key in keys if key.startswith(tuple(prefixes))}
