"""Helpers to inject faults into runs on emulated hosts (see tests/lab/README.md)."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeAlias

import psutil

from decentral.launch.run_folder.checkpoints import find_latest_checkpoint
from decentral.launch.run_folder.folder import JobFolder
from tests.lab.fixtures import ORPHAN_TIMEOUT_S
from tests.lab.lab import Lab
from tests.lab.launching import Run, find_node_process
from tests.support.resumed_runs import read_reproducible_output
from tests.support.waiting import REMOTE_AGENT

Output: TypeAlias = list[list[dict[str, Any]]]
"""The digests of the final models and the log events of each job, without wall-clock fields."""

GRACE_S = 4
"""A short ``run.outage_timeout_s`` that a busy machine does not exceed by itself."""
SPLIT = "--spread", "nodes"
"""By default, the tiny jobs of these tests would stay on single hosts."""
IDEAL_NETWORK = "--set", "network=ideal"
"""Each host needs seconds to load the emulation of TCP, or to compile it if its cache is empty."""
STOP_ON_FAILURE = "--set", "run.on_node_failure=stop"
RECOVER_QUICKLY = "--set", f"run.outage_timeout_s={GRACE_S}", "--set", "checkpoint.auto_every_s=0.5"


def read_output(run: Run) -> Output:
    """Return everything in the run folder that faults must not change."""
    return [read_reproducible_output(folder) for folder in run.job_folders]


def run_undisturbed(folder: Path, experiment: str) -> Output:
    """Run ``experiment`` with the inline executor, and return its models and logs."""
    with Run(folder, experiment, "--executor", "inline") as run:
        assert run.wait_for_exit(600) == 0, run.output
        return read_output(run)


def assert_finishes_undisturbed(run: Run, expected: Output) -> None:
    """Wait for the end of ``run``, and assert that it has succeeded with the ``expected`` models and logs."""
    assert run.wait_for_exit(400) == 0, run.output
    assert "Traceback" not in run.output, run.output
    for folder, found, wanted in zip(run.job_folders, read_output(run), expected, strict=True):
        for found_entry, wanted_entry in zip(found, wanted, strict=True):
            assert found_entry == wanted_entry, f"{folder.path} differs:\n{run.output}"


def count_saved_rounds(job: JobFolder) -> int:
    """Return the rounds in the latest checkpoint of ``job``, or 0 if it has none."""
    checkpoint, _ = find_latest_checkpoint(job)
    return 0 if checkpoint is None else checkpoint.rounds


@contextmanager
def suspend(processes: Sequence[psutil.Process]) -> Iterator[None]:
    """Pause ``processes`` for the duration of the block. They may end at any time."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.suspend()
    try:
        yield
    finally:
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                process.resume()


def list_processes(lab: Lab, host: int, role: str) -> list[psutil.Process]:
    """Return the processes on ``host`` that have the ``role`` agent, pool, trainer, node or worker.

    The workers are the nodes, the observers and the timekeepers. The list may miss a process that is just
    starting or ending.
    """
    inner_pids = {each.pid: each.inner_pid for each in lab.processes(host) if REMOTE_AGENT in each.command}
    parents = {}
    for pid in inner_pids:
        with suppress(psutil.NoSuchProcess):
            process = psutil.Process(pid)
            if process.name().startswith("python"):
                parents[process] = process.parent()
    agents = [each for each in parents if parents[each] not in parents]
    children = [each for each in parents if parents[each] in agents]
    trainers = [each for each in parents if parents[each] in children]
    pools = [each for each in children if any(parents[trainer] == each for trainer in trainers)]
    if role in ("node", "worker"):
        return [each for each in children if _has_open_log(each, "nodes" if role == "node" else "")]
    return {"agent": agents, "pool": pools, "trainer": trainers}[role]


def _has_open_log(process: psutil.Process, folder: str) -> bool:
    """Return whether ``process`` writes an event log whose folder has a name that ends with ``folder``."""
    with suppress(OSError):
        files = [link.readlink() for link in Path(f"/proc/{process.pid}/fd").iterdir()]
        return any(file.suffix == ".jsonl" and file.parent.name.endswith(folder) for file in files)
    return False


def kill_node(lab: Lab, run: Run, signal_number: signal.Signals = signal.SIGKILL) -> None:
    os.kill(find_node_process(lab, run, 2, min(run.nodes_on("h2"))).pid, signal_number)


def inject_fault(
    run: Run, lab: Lab, label: str, inject: Callable[[Lab, Run], object]
) -> tuple[dict[str, Any], float]:
    """Inject a fault into a run, and return the final manifest and the seconds until detection."""
    run.wait_for_first_round()
    injected_s = time.monotonic()
    inject(lab, run)
    run.wait_until_stopping()
    noticed_s = time.monotonic() - injected_s
    manifest = run.wait_until_ended(60)
    _, leftovers = lab.wait_until_idle(injected_s + ORPHAN_TIMEOUT_S - time.monotonic())
    print(f"{label}: noticed {noticed_s:.1f} s, gone {time.monotonic() - injected_s:.1f} s")
    assert leftovers == []
    assert "Traceback" not in run.output
    return manifest, noticed_s
