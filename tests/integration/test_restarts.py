"""A run on one machine survives killed processes, saves before it stops, and never restarts forever."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from decentral.launch.progress.watch import read_status
from decentral.launch.run_folder.checkpoint_schedule import WORTH_SAVING_S
from decentral.launch.runs.restarts import MAX_RESTARTS
from tests.support.harness import events, header
from tests.support.long_runs import TIMEOUT_S, LongRun, long_run  # noqa: F401
from tests.support.tiers import mark_exhaustive
from tests.support.waiting import EXIT_TIMEOUT_S, have_all_exited, wait_for

pytestmark = pytest.mark.slow

FREQUENT = ("--set", "checkpoint.auto_every_s=0.3")


@pytest.fixture
def experiment(long_run: LongRun) -> LongRun:  # noqa: F811
    """Return an experiment without a checkpoint table, which is slow until it is released."""
    text = long_run.file.read_text().replace("checkpoint.every = 10\n", "").replace(", hold_at = 15", "")
    long_run.file.write_text(text.replace("max_rounds = 120", "max_rounds = 400"))
    return long_run


@contextmanager
def start(experiment: LongRun, *options: str) -> Iterator[subprocess.Popen[str]]:
    command = experiment.command("run", experiment.file, *options)
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True, start_new_session=True
    ) as launcher:
        try:
            yield launcher
        finally:
            launcher.kill()


def finish(launcher: subprocess.Popen[str], exit_code: int) -> str:
    output = launcher.communicate(timeout=TIMEOUT_S)[0]
    assert launcher.returncode == exit_code, output
    return output


def find_victims(experiment: LongRun, role: str) -> list[psutil.Process]:
    (log,) = experiment.out.glob("*/*/*/nodes/002.jsonl")
    node = psutil.Process(header(log)["pid"])
    if role in ("node", "inline"):
        return [node]
    agent = node.parent()
    (pool,) = [child for child in agent.children() if child.children()]
    return {"agent": [agent], "pool": [pool], "trainer": pool.children()}[role]


@pytest.mark.parametrize(
    "role", mark_exhaustive(["node", "trainer", "pool", "agent", "inline"], except_for=["agent"])
)
def test_a_killed_process_costs_only_the_work_since_the_checkpoint(role: str, experiment: LongRun) -> None:
    executor = "inline" if role == "inline" else "processes"
    with start(experiment, "--executor", executor, *FREQUENT) as launcher:
        experiment.wait_for_checkpoint()
        processes = psutil.Process(launcher.pid).children(recursive=True)

        def kill_until_restarted() -> bool:  # An idle trainer is replaced without a restart.
            if read_status(experiment.run).jobs[0].get("restarts"):
                return True
            with suppress(psutil.NoSuchProcess, ValueError):
                # Once the agent is dead, its nodes have a parent that does not belong to the run.
                descendants = psutil.Process(launcher.pid).children(recursive=True)
                for victim in find_victims(experiment, role):
                    if victim in descendants:
                        victim.kill()
            return False

        wait_for("a restart", kill_until_restarted, TIMEOUT_S)
        experiment.release()
        output = finish(launcher, 0)
    wait_for("the end of all processes", lambda: have_all_exited(processes), EXIT_TIMEOUT_S)
    assert "resuming from checkpoint" in output
    experiment.assert_equals_uninterrupted_run()
    restart = read_status(experiment.run).jobs[0]["restarts"][0]
    assert restart["rounds"] > 0
    assert "SIGKILL" in restart["cause"] or "signal 9" in restart["cause"]
    listed = f"D-PSGD seed 1, from round {restart['rounds']}"
    assert f"restart  {listed}" in experiment.call("status").stdout
    assert listed in (experiment.run / "report.html").read_text(encoding="utf-8")
    assert len(list(experiment.run.glob("*/*/checkpoints/*"))) == 1


def wait_for_unsaved_work(experiment: LongRun) -> None:
    def has_worked() -> bool:
        lines = [line for log in experiment.out.glob("*/*/*/nodes/000.jsonl") for line in read_lines(log)]
        return any(json.loads(line).get("wall_s", 0) > WORTH_SAVING_S + 1 for line in lines)

    wait_for("some work", has_worked, TIMEOUT_S)


def read_lines(log: Path) -> list[str]:
    return log.read_text().split("\n")[:-1]


@pytest.mark.exhaustive(reason="its smallest case needs about 11 s of CPU time")
@pytest.mark.parametrize("executor", ["processes", "inline"])
def test_ctrl_c_saves_first(executor: str, experiment: LongRun) -> None:
    with start(experiment, "--executor", executor, "--no-report") as launcher:
        wait_for_unsaved_work(experiment)
        (log,) = experiment.out.glob("*/*/*/nodes/000.jsonl")
        rounds = json.loads(read_lines(log)[-1])["round"]
        os.killpg(launcher.pid, signal.SIGINT)  # A terminal sends the signal to the whole group.
        output = finish(launcher, 5)
    assert "D-PSGD seed 1: saving a checkpoint before stopping" in output
    assert events(log)[-1]["reason"] == "interrupted"
    (index,) = experiment.run.glob("*/*/checkpoints/*/checkpoint.json")
    assert json.loads(index.read_text())["rounds"] >= rounds - 2
    experiment.release()
    assert "resuming from checkpoint 1" in experiment.call("resume", experiment.run, "--no-report").stderr
    experiment.assert_equals_uninterrupted_run()


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("executor", ["processes", "inline"])
@pytest.mark.parametrize("now", [False, True])
def test_the_stop_command_saves_unless_it_is_urgent(
    executor: str, now: bool, experiment: LongRun, sockets: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(sockets))  # After --now, the next run removes the job's sockets.
    with start(experiment, "--executor", executor, "--no-report") as launcher:
        wait_for_unsaved_work(experiment)
        status = experiment.call("stop", *["--now"] * now).stdout
        finish(launcher, 5)
    assert ("resumes from its checkpoint" in status) != now


FAULTY = """
name = "faulty"
nodes = 4
algorithm = {{ name = "tests.support.faulty_parts:Faulty", how = "{how}", round = 12 }}
topology = "ring"
data = "quadratic"
train = {{ lr = 0.05, batch = 2, local_steps = 1 }}
run.max_rounds = 16
"""


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("how", "restarts", "cause"),
    [
        ("kill", MAX_RESTARTS, "node 3 on host localhost was killed by SIGKILL"),
        ("raise", 0, "failed after round 12 of 16: ValueError"),
        ("segfault", 0, "node 3 on host localhost was killed by SIGSEGV"),
        ("never_send", 0, "deadlock"),
    ],
)
def test_restarts_are_limited(how: str, restarts: int, cause: str, experiment: LongRun) -> None:
    experiment.file.write_text(FAULTY.format(how=how))
    assert experiment.call("run", experiment.file, "--no-report").returncode == 4
    status = read_status(experiment.run)
    assert len(status.jobs[0].get("restarts", ())) == restarts
    assert cause in status.manifest["cause"].partition("\n")[0]
    assert (f"restarted {restarts} times" in status.manifest["cause"]) == bool(restarts)
