"""A failing job reports its first cause (see also tests/e2e/test_runs.py)."""

from __future__ import annotations

import os
import re
import signal
from contextlib import closing
from pathlib import Path

import pytest

from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.plan.compose import compose_job
from decentral.launch.process.signals import Interruption
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from tests.support.faulty_jobs import LONG, faulty_arm, run_on_processes
from tests.support.harness import SilentDisplay, arm, events, run_for_outcome

pytestmark = pytest.mark.slow


def test_algorithm_with_a_wrong_synchronous_flag_fails(tmp_path: Path) -> None:
    confused = {"algorithm": {"name": "tests.support.faulty_parts:Confused"}, "fragments": {"count": 1}}
    outcome = run_for_outcome(arm(**confused), tmp_path)
    assert outcome.exit_code == 4
    assert "has synchronous = False" in (outcome.cause or "")


@pytest.mark.alone
def test_silent_node_in_wall_clock_time_is_named_after_the_timeout(tmp_path: Path) -> None:
    run = {**LONG, "liveness_timeout_s": 5.0, "clock": "wall"}
    complete_graph = {"name": "regular", "settings": {"degree": 7}}
    outcome = run_on_processes(faulty_arm("never_send", run=run, topology=complete_graph), tmp_path)
    assert outcome.exit_code == 4
    assert outcome.cause is not None
    # Node 3 in turn waits for the nodes that wait for it, so it may be the first to time out.
    assert re.search(r"^node 3 |of round 4 from nodes? ([0-7], )*3\b", outcome.cause), outcome.cause
    assert "received nothing for 5 s while it waited for" in outcome.cause
    assert "run.liveness_timeout_s" in outcome.cause


def test_job_that_cannot_be_loaded_is_refused(tmp_path: Path) -> None:
    partition = {"name": "file", "settings": {"path": str(tmp_path / "absent.json")}}
    outcome = run_on_processes(arm(data={"name": "quadratic", "partition": partition}), tmp_path / "run")
    assert (outcome.state, outcome.exit_code) == ("failed", 2)
    assert "absent.json" in (outcome.cause or "")
    assert "Traceback" not in (outcome.cause or "")


def test_inline_job_handles_an_interrupt_received_before_its_start(tmp_path: Path) -> None:
    with closing(InlineExecutor()) as executor, Interruption().installed() as interruption:
        os.kill(os.getpid(), signal.SIGINT)
        outcome = executor.run(
            Job(compose_job(arm(run=LONG), 1), JobFolder(tmp_path)), SilentDisplay(), interruption
        )
    assert (outcome.state, outcome.exit_code) == ("interrupted", 5)
    assert all(events(log)[-1]["reason"] == "interrupted" for log in (tmp_path / "nodes").iterdir())


def test_a_folder_too_long_for_sockets_is_refused_before_any_process_starts(
    tmp_path: Path, sockets: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A socket path may have 107 bytes. Node 0's path would fit, but the timekeeper's does not."""
    long_folder = sockets / ("x" * (107 - len(str(sockets)) - len("//decentral-01234567-01234567/0.sock")))
    long_folder.mkdir(mode=0o700)
    monkeypatch.setenv("TMPDIR", str(long_folder))
    outcome = run_on_processes(arm(), tmp_path / "run")
    assert (outcome.state, outcome.exit_code) == ("failed", 3)
    assert outcome.cause is not None
    assert "timekeeper.sock has 11" in outcome.cause
    assert outcome.cause.endswith("set TMPDIR to a folder with a shorter path")
    assert not list((tmp_path / "run").rglob("nodes/*.jsonl"))
    assert not list(long_folder.iterdir())
