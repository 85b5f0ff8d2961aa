"""Jobs with many nodes need no memory, work or open file for each pair of nodes or for each log."""

from __future__ import annotations

import tracemalloc
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest

from decentral.errors import PreflightError
from decentral.files.event_log import FileRecorder, MemoryRecorder
from decentral.launch.placement.requirements import check_inline_jobs
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.dry_run import NoInterruption
from decentral.launch.plan.plan_text import describe_networks
from decentral.launch.progress.display import Progress
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.worker import inline_job
from decentral.launch.worker.inline_job import InlineJob, create_inline_job
from decentral.launch.worker.workload import load_workload
from decentral.network import network_log
from decentral.topologies.ring import Ring
from tests.support.harness import events, make_algorithm_arm

UNTRAINED: dict[str, Any] = {"train": {"mode": "none"}, "run": {"max_rounds": 2}}


def emulate(algorithm: str, nodes: int, **tables: Any) -> InlineJob:
    job = compose_job(make_algorithm_arm(algorithm, nodes=nodes, **UNTRAINED, **tables), 1)
    logs = defaultdict[Path, MemoryRecorder](MemoryRecorder)
    inline = InlineJob(load_workload(job, {}), JobFolder(Path()), logs.__getitem__, Progress())
    inline.run(NoInterruption())
    return inline


@pytest.mark.parametrize("algorithm", ["divshare", "swift_push", "adpsgd_pingpong", "gossip", "swarm"])
def test_nodes_keep_no_array_of_all_peers(algorithm: str) -> None:
    node = emulate(algorithm, 8).participants[2].node
    assert "peers" not in vars(node)
    assert node.peers.tolist() == [0, 1, 3, 4, 5, 6, 7]
    assert node.peers is node.peers


@pytest.mark.parametrize("algorithm", ["swift", "adpsgd", "dpsgd"])
def test_twice_the_nodes_read_the_graph_twice_as_often(
    algorithm: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls, targets = [], Ring.targets

    def count(graph: Ring, *arguments: int) -> tuple[int, ...]:
        calls.append(graph.n)
        return targets(graph, *arguments)

    monkeypatch.setattr(Ring, "targets", count)
    for nodes in (16, 32):
        emulate(algorithm, nodes, topology={"name": "ring"})
    assert 0 < calls.count(32) <= 2 * calls.count(16)


@pytest.mark.slow
def test_planning_ten_thousand_nodes_takes_less_than_a_byte_per_pair() -> None:
    def plan(nodes: int) -> int:
        network = {"name": "star", "settings": {"stragglers": nodes // 2, "sd_mbps": 0, "tcp": True}}
        tables = {"network": network, "compute": {"time_per_round": "match_comm"}, **UNTRAINED}
        job = compose_job(make_algorithm_arm("divshare", {"recipients": 6}, nodes=nodes, **tables), 1)
        assert "latency 2 ms" in describe_networks([job])[0]
        assert not check_inline_jobs([job], {"nofile_hard": 4096})
        return job.world.compute.nominal_ns

    of_all_pairs = plan(10)
    tracemalloc.start()
    try:
        assert plan(10_000) == pytest.approx(of_all_pairs)
        assert tracemalloc.get_traced_memory()[1] < 10_000**2
    finally:
        tracemalloc.stop()


def run_with_files(folder: Path) -> tuple[JobFolder, int]:
    """Run DivShare, and return its job folder and the number of logs that were open at its end."""
    workload = load_workload(compose_job(make_algorithm_arm("divshare", nodes=8, **UNTRAINED), 1), {})
    job_folder, learning = JobFolder(folder), workload.learning
    with ExitStack() as logs:
        job = create_inline_job(workload, learning, job_folder, listener=Progress(), logs=logs)  # type: ignore[arg-type]
        job.run(NoInterruption())
        return job_folder, sum(file.path.endswith(".jsonl") for file in psutil.Process().open_files())


def test_a_job_with_few_open_files_writes_the_same_logs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usual, usual_open = run_with_files(tmp_path / "usual")
    monkeypatch.setattr(inline_job, "max_open_files", lambda: 70)
    limited, limited_open = run_with_files(tmp_path / "limited")
    assert usual_open - limited_open == 10
    for node in range(8):
        first, second = (
            [(line["event"], line.get("time_s")) for line in events(each.node_log(node))]
            for each in (usual, limited)
        )
        assert first == second
    assert events(usual.network)[1:] == events(limited.network)[1:]


def test_a_log_that_is_not_kept_open_resumes_and_reports_its_deletion(tmp_path: Path) -> None:
    path, line = tmp_path / "log.jsonl", b'{"event":"end"}\n'
    for count in (1, 2):
        log = FileRecorder(path, resumed=count > 1, keep_open=False)
        log.write("end")
        assert (path.read_bytes(), log.nbytes) == (count * line, count * len(line))
    path.unlink()
    with pytest.raises(PreflightError, match=r"log\.jsonl"):
        log.write("end")
    log.close()
    with pytest.raises(ValueError, match="closed file"):
        log.write("end")


def test_a_large_network_log_omits_only_zeros(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    full, _ = run_with_files(tmp_path / "full")
    monkeypatch.setattr(network_log, "MAX_NODES_WITH_ZEROS", 7)
    short, _ = run_with_files(tmp_path / "short")
    expected = [
        {
            name: value
            for name, value in line.items()
            if name == "to" or not isinstance(value, list) or any(value)
        }
        for line in events(full.network)[1:]
    ]
    assert events(short.network)[1:] == expected != events(full.network)[1:]
