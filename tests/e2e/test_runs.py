"""Runs started and stopped as users do: bit-identical results, failure causes and cleanup."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.lab.experiments import add_brake, endless_experiment, finite_experiment, short_experiment
from tests.lab.launching import START_TIMEOUT_S, Run, inline_results, run_cli
from tests.support.waiting import EXIT_TIMEOUT_S, have_all_exited, wait_for

pytestmark = pytest.mark.timeout(300)
NODES = 6
HOSTS = """
[[host]]
name = "h1"
local = true
bind = "127.0.0.1"
[[host]]
name = "h2"
local = true
bind = "127.0.0.2"
"""


@pytest.mark.alone
def test_synchronous_arm_is_bit_identical_in_wall_clock_time(tmp_path: Path) -> None:
    experiment = short_experiment(5).replace("nodes = 12", "nodes = 4")
    expected = inline_results(tmp_path / "inline", experiment)
    with Run(tmp_path / "run", experiment, "--set", "run.clock=wall") as run:
        assert run.wait_for_exit() == 0, run.output
        assert run.digests("synchronous") == expected["synchronous"][0]
        (fidelity,) = run.run_folder.glob("asynchronous/seed-*/fidelity.json")
        assert "trustworthy" in json.loads(fidelity.read_text())["verdict"]


@pytest.mark.slow
@pytest.mark.linux
def test_host_problems_are_reported_before_a_run_folder_is_created(tmp_path: Path) -> None:
    (tmp_path / "hosts.toml").write_text(HOSTS.replace("127.0.0.2", "192.0.2.7"))
    with Run(tmp_path, short_experiment(), "--hosts", tmp_path / "hosts.toml") as run:
        assert run.wait_for_exit() == 3, run.output
        assert "host h2: cannot listen on bind = 192.0.2.7" in run.output
    assert not list(tmp_path.glob("out/*"))


OUT_OF_MEMORY = (
    r"node 3 on host localhost failed .*: ran out of memory \(its address space is limited to 32 GiB, ulimit"
)
FAULTS = {
    "limit": OUT_OF_MEMORY,
    "limit_torch": OUT_OF_MEMORY + r" -v\): RuntimeError: ",
    "kill": r"node 3 on host localhost was killed by SIGKILL \(by a user or another program",
    "return": "node 3 on host localhost failed after round 4 of 25: the algorithm returned after 4 rounds",
    "raise": "node 3 on host localhost failed after round 4 of 25: ValueError: the learning rate is purple\n",
    "exit": "node 3 on host localhost exited early with code 0 after round 4 of 25",
    "segfault": "node 3 on host localhost was killed by SIGSEGV",
    "never_send": r"[\s\S]*deadlock: [\s\S]*node \d+ waits for 3 messages of round 4 from nodes [\d, ]*3",
}


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("faults", [["limit", "return", "exit"], [*FAULTS]], ids=["some", "all"])
def test_first_cause_is_named_and_other_arms_continue(faults: list[str], tmp_path: Path) -> None:
    """``FAULTS`` include a deadlock, in which one node never sends and all wait for each other."""
    experiment = (
        short_experiment().partition("[[arm]]")[0].replace('fragments = { count = 4, map = "global" }\n', "")
    )
    experiment = experiment.replace("nodes = 12", "nodes = 4")
    for fault in [*faults, "sound"]:
        component = (
            f'"tests.support.faulty_parts:Faulty", how = "{fault}"' if fault in FAULTS else '"epidemic"'
        )
        experiment += f'[[arm]]\nname = "{fault}"\nalgorithm = {{ name = {component} }}\n'
        experiment += 'topology = { name = "regular", degree = 3 }\n'
    with Run(tmp_path, experiment) as run:
        assert run.wait_for_exit() == 4, run.output
        *failed, healthy = run.manifest["jobs"]
        assert healthy["state"] == "done", healthy["cause"]
        for job in failed:
            assert re.match(FAULTS[job["arm"]], job["cause"]), job["cause"]


def wait_for_descendants(run: Run) -> list[psutil.Process]:
    """Wait until every node has finished a round, and return the launcher's descendants."""
    run.wait_for_first_round(NODES)
    found = psutil.Process(run.process.pid).children(recursive=True)
    assert len(found) >= NODES + 3, "expected an agent, the nodes, the observer and the timekeeper"
    return found


def read_node_pid(run: Run, node: int) -> int:
    """Return the process ID of ``node``, read from its log."""
    pid: int = run.node_events()[node][0]["pid"]
    return pid


@pytest.mark.slow
def test_a_killed_node_ends_the_run_and_is_named(tmp_path: Path) -> None:
    with Run(tmp_path, endless_experiment(nodes=NODES, on_node_failure="stop"), report=True) as run:
        processes = wait_for_descendants(run)
        os.kill(read_node_pid(run, 5), signal.SIGKILL)
        assert run.wait_for_exit() == 4, run.output
        assert "node 5 on host localhost was killed by SIGKILL" in run.output
        assert run.manifest["state"] == "failed"
        assert "node 5" in (run.run_folder / "report.html").read_text(encoding="utf-8")
        assert have_all_exited(processes)


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("interruption", ["Ctrl-C", "decentral stop"])
@pytest.mark.slow
def test_an_interrupted_run_keeps_its_measurements(interruption: str, tmp_path: Path) -> None:
    with Run(tmp_path, endless_experiment(nodes=NODES)) as run:
        processes = wait_for_descendants(run)
        if interruption == "Ctrl-C":
            run.process.send_signal(signal.SIGINT)
        else:
            assert run_cli("stop", run.run_folder).returncode == 0
        assert run.wait_for_exit() == 5, run.output
        assert "Traceback" not in run.output
        assert f" resume {run.run_folder}" in run.output.splitlines()[-1]
        assert run.manifest["state"] == "interrupted"
        assert {lines[-1]["reason"] for lines in run.node_events().values()} == {"interrupted"}
        assert have_all_exited(processes)


@pytest.mark.exhaustive(reason="its smallest case needs about 12 s of CPU time")
def test_killed_launcher_leaves_no_processes_and_its_run_resumes(tmp_path: Path) -> None:
    """The run resumes from a checkpoint and ends with the models of an undisturbed run."""
    experiment = finite_experiment(100, nodes=4) + "[checkpoint]\nevery = 5\n"
    expected = inline_results(tmp_path / "inline", experiment)
    with Run(tmp_path / "run", add_brake(experiment, tmp_path / "brake"), report=True) as run:
        checkpoint_glob = "asynchronous/seed-*/checkpoints/*/checkpoint.json"
        wait_for("no checkpoint", lambda: list(run.run_folder.glob(checkpoint_glob)), START_TIMEOUT_S)
        processes = psutil.Process(run.process.pid).children(recursive=True)
        (reporter,) = [
            process for process in processes if "decentral.results.reporting.report" in process.cmdline()
        ]
        reporter.suspend()  # unresponsive, as if it were still importing
        run.process.kill()
        run.process.wait()
        wait_for("processes of a killed launcher", lambda: have_all_exited(processes), EXIT_TIMEOUT_S)
        assert run.manifest["state"] == "running", "a killed launcher cannot update the manifest"
        (tmp_path / "brake").touch()
        resumed = run.resume("--no-report")
        assert resumed.returncode == 0, resumed.stdout
        assert "resuming from checkpoint" in resumed.stdout
        assert run.results == expected


@pytest.mark.slow
def test_briefly_stopped_node_is_reported_and_waited_for(tmp_path: Path) -> None:
    with Run(tmp_path, add_brake(endless_experiment(nodes=NODES, rounds=100), tmp_path / "brake")) as run:
        run.wait_for_first_round(NODES)
        node = read_node_pid(run, 3)
        os.kill(node, signal.SIGSTOP)
        message = "node 3 on host localhost is stopped (SIGSTOP)"
        wait_for("the stall was not reported", lambda: message in run.output, START_TIMEOUT_S)
        os.kill(node, signal.SIGCONT)
        (tmp_path / "brake").touch()
        assert run.wait_for_exit() == 0, run.output
        assert [stall["member"] for stall in run.manifest["jobs"][0]["stalls"]] == [3]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A folder on a separate file system of 40 MB."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mount = ["mount", "-t", "tmpfs", "-o", "size=40m", "tmpfs", str(folder)]
    result = subprocess.run(mount, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        pytest.skip(f"cannot mount a tmpfs here: {result.stderr.strip()}")
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


@pytest.mark.slow
def test_disk_that_fills_up_during_a_run_is_reported(small_disk: Path, tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "out").symlink_to(small_disk)
    with Run(tmp_path / "run", endless_experiment(nodes=NODES, rounds=5000)) as run:
        run.wait_for_first_round(NODES)
        subprocess.run(["dd", "if=/dev/zero", f"of={small_disk}/filler"], capture_output=True, check=False)
        assert run.wait_for_exit() == 4, run.output
        assert re.search(r"cannot write \S+\.jsonl: No space left on device; free", run.output)
        assert "Traceback" not in run.output


@pytest.mark.slow
@pytest.mark.linux
def test_a_full_disk_and_an_impossible_folder_are_refused_at_the_start(
    small_disk: Path, tmp_path: Path
) -> None:
    impossible = Path("/proc/decentral")
    for out, message in ((small_disk, "this run writes about"), (impossible, f"cannot write {impossible}")):
        with Run(tmp_path / out.name, endless_experiment(), "--out", out) as run:
            assert run.wait_for_exit() == 3, run.output
            assert message in run.output
            assert "Traceback" not in run.output


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("delay_s", [0.0, 0.3, 1.0, 2.0, 3.0])
def test_interrupt_during_startup_stops_the_run_cleanly(delay_s: float, tmp_path: Path) -> None:
    """The interrupt arrives while the launcher, the agent or the nodes import, load, fork or bind."""
    with Run(tmp_path, endless_experiment(nodes=NODES), report=True) as run:
        assert run.run_folder.exists()
        time.sleep(delay_s)  # choose the moment of the interrupt
        processes = psutil.Process(run.process.pid).children(recursive=True)
        run.process.send_signal(signal.SIGINT)
        run.wait_until_ended(START_TIMEOUT_S)
        assert run.wait_for_exit() == 5, run.output
        assert "Traceback" not in run.output
        assert run.manifest["state"] == "interrupted"
        assert (run.run_folder / "report.html").exists()
        wait_for("processes of an interrupted run", lambda: have_all_exited(processes), EXIT_TIMEOUT_S)
