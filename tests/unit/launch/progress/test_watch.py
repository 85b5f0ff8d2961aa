"""Tests for finding, listing, inspecting and stopping runs from another process."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from dataclasses import replace
from datetime import datetime
from pathlib import Path

import pytest
from typer.testing import CliRunner

from decentral.errors import ConfigError, RunFailed
from decentral.launch.cli import app
from decentral.launch.progress.display import LiveFile, Progress
from decentral.launch.progress.watch import (
    find_run,
    format_run_row,
    read_status,
    status_as_json,
    status_lines,
    stop_run,
)
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.run_folder.manifest import Launcher
from tests.support.fake_launcher import launcher, run_folder

__all__ = ["launcher"]


class TestStatus:
    def test_ended_run_shows_cause_and_stalls(self, tmp_path: Path) -> None:
        stalls = [{"name": "node 3 on host h2", "what": "is stopped (SIGSTOP)", "for_s": 12.0}]
        entry = {"arm": "EL", "seed": 1, "folder": "el/seed-1", "state": "failed", "stalls": stalls}
        fields = {"state": "failed", "cause": "node 3 died", "exit_code": 4, "ended_utc": "noon"}
        status = read_status(run_folder(tmp_path / "run", jobs=[entry], **fields))
        text = "\n".join(status_lines(status))
        assert text.startswith("run: failed at noon with exit code 4: node 3 died")
        assert "EL seed 1: node 3 on host h2 is stopped (SIGSTOP) (for 12.0 s)" in text
        assert (status_as_json(status)["life"], status_as_json(status)["live"]) == ("ended", None)

    def test_the_time_left_and_the_left_out_hosts_are_shown(self, tmp_path: Path) -> None:
        run = run_folder(tmp_path / "run", launcher=vars(Launcher.current()))
        display = Progress(now=lambda: 1000.0)
        display.announce_jobs([("EL", 1)], nodes=1, max_rounds=10)
        display.job_started("EL", 1, 1, 10)
        display.now = lambda: 1020.0
        display.progress(0, 2, None)
        display.left_out_hosts = {"h3": "its disk is full"}
        LiveFile(RunFolder(run)).draw(display)
        lines = list(status_lines(read_status(run)))
        assert "  time     about 0:01:20 left" in lines
        assert "  host     h3: left out, because its disk is full" in lines

    def test_a_refused_login_is_shown_even_if_no_job_runs(self, tmp_path: Path) -> None:
        run = run_folder(tmp_path / "run", launcher=vars(Launcher.current()))
        display = Progress()
        display.refused_logins = {"h2": "Permission denied (publickey)"}
        LiveFile(RunFolder(run)).draw(display)
        lines = list(status_lines(read_status(run)))
        assert "  host     h2: the login is refused: Permission denied (publickey)" in lines

    @pytest.mark.slow
    def test_running_run_shows_progress_hosts_and_stalls(
        self, launcher: subprocess.Popen[str], tmp_path: Path
    ) -> None:
        now_s = 1000.0
        run = tmp_path / "run"
        display = Progress(LiveFile(RunFolder(run)), now=lambda: now_s)
        display.announce_jobs([("EL", 1), ("EL", 2)], nodes=5, max_rounds=10)
        assert status_as_json(read_status(run))["live"]["job"] is None
        display.job_started("EL", 1, 5, 10, "acc")
        display.set_hosts({"h1": (0, 1, 2), "h2": (3, 4), "h3": (5, 6)})
        display.update_host("h1", "running", 3)
        for node, round_ in enumerate((5, 0, 8, 4, 3)):
            display.evaluated(node, round_, {"acc": 0.5}, 0.46)
        display.record_stall(1, "node 1 on host h1", "is stopped (SIGSTOP)", 2.0)
        text = "\n".join(status_lines(read_status(run), now_s=1010.0))
        assert f"launcher pid {launcher.pid} on host " in text
        assert "EL seed 1 (1 of 2) for 0:00:10: round 0..8 of 10, acc 0.5 at 0.46 s" in text
        assert "h1: running, 3 of 3 processes, 3 nodes, round 0..8, last contact 10 s ago" in text
        assert "h3: starting, 2 processes, 0 nodes, last contact 10 s ago" in text
        assert "node 1 on host h1 is stopped (SIGSTOP) (for 12 s so far)" in text
        assert "the launcher has not reported progress for 10 s" in text
        job = status_as_json(read_status(run))["live"]["job"]
        assert (job["arm"], job["seed"], job["rounds"]) == ("EL", 1, [5, 0, 8, 4, 3])
        assert job["score"] == {"metric": "acc", "value": 0.5, "time_s": 0.46}
        assert job["hosts"][0] == {
            **{"name": "h1", "state": "running", "members": 3, "alive": 3, "nodes": [0, 1, 2]},
            **{"slowest": 0, "fastest": 8, "heard_s": 1000.0},
        }
        stall = {"member": 1, "name": "node 1 on host h1", "what": "is stopped (SIGSTOP)", "since_s": 998.0}
        assert job["stalls"] == [stall]

        now_s += 9.0
        display.record_stall(6, "the timekeeper on host h3", "is stopped (SIGSTOP)", 1.0)
        for node in (1, 3, 4):
            display.node_lost(node)
        text = "\n".join(status_lines(read_status(run), now_s=now_s))
        assert "round 5..8 of 10" in text
        assert "h2: starting, 2 processes, 2 nodes, last contact" in text
        assert "lost     nodes 1, 3-4; the other nodes continue" in text
        assert "node 1 on" not in text, "the stall of node 1 has ended"
        display.job_ended("EL", 1, "failed", "")
        assert [(past["name"], past["for_s"]) for past in display.jobs["EL", 1].past_stalls] == [
            ("node 1 on host h1", 11.0),
            ("the timekeeper on host h3", 1.0),
        ]
        display.close()
        assert status_as_json(read_status(run))["live"] is None

    @pytest.mark.slow
    @pytest.mark.usefixtures("launcher")
    def test_concurrent_jobs_are_all_shown_as_running(self, tmp_path: Path) -> None:
        """The manifest records a job's state only after the job has ended."""
        run = tmp_path / "run"
        entry = json.loads((run / "manifest.json").read_text())
        entry["jobs"] = [{**entry["jobs"][0], "seed": seed} for seed in (1, 2, 3)]
        (run / "manifest.json").write_text(json.dumps(entry))
        display = Progress(LiveFile(RunFolder(run)), now=lambda: 1000.0)
        display.announce_jobs([("EL", seed) for seed in (1, 2, 3)], nodes=2, max_rounds=10)
        for seed in (1, 2):
            display.job_started("EL", seed, 2, 10)
        text = "\n".join(status_lines(read_status(run), now_s=1010.0))
        assert "jobs     2 running, 1 waiting" in text
        assert "now      EL seed 1 (1 of 3) for 0:00:10" in text
        assert "now      EL seed 2 (2 of 3) for 0:00:10" in text
        assert [job["state"] for job in status_as_json(read_status(run))["jobs"]] == [
            "running",
            "running",
            "waiting",
        ]

    def test_interrupted_run_shows_rounds_reached_and_resume_command(self, tmp_path: Path) -> None:
        """The rounds are read even from the log of a node that was killed in the middle of a line."""
        run = run_folder(tmp_path / "run", state="interrupted", exit_code=5)
        with (run / "el" / "seed-1" / "nodes" / "001.jsonl").open("a") as log:
            log.write('{"round":20}\n{"round":2')
        output = CliRunner().invoke(app, ["status", str(run)]).stdout
        assert "  reached  EL seed 1: round 19..20\n" in output
        assert "  next     there is no checkpoint: EL seed 1 restarts from round 0\n" in output
        assert output.endswith(f" resume {run}\n")

    def test_failure_to_write_live_status_does_not_end_the_run(self, tmp_path: Path) -> None:
        display = Progress(LiveFile(RunFolder(tmp_path / "run")))
        display.announce_jobs([("EL", 1)], nodes=3, max_rounds=10)
        folder = run_folder(tmp_path / "run")  # From here on, writes succeed.
        display.job_started("EL", 1, 3, 10)
        assert read_status(folder).live is not None

    @pytest.mark.slow
    @pytest.mark.parametrize("remote", ["never", "from the start", "since it was resumed"])
    @pytest.mark.linux
    def test_suspended_launcher_is_reported_with_advice(
        self, remote: str, launcher: subprocess.Popen[str], tmp_path: Path
    ) -> None:
        path = tmp_path / "run" / "manifest.json"
        local_hosts, mixed_hosts = (
            [{"host": "localhost"}],
            [{"host": "h1", "remote": False}, {"host": "h2", "remote": True}],
        )
        hosts = {
            "never": {"hosts": local_hosts},
            "from the start": {"hosts": mixed_hosts},
            "since it was resumed": {"hosts": local_hosts, "resumed": [{"hosts": mixed_hosts}]},
        }
        path.write_text(json.dumps(json.loads(path.read_text()) | hosts[remote]))
        launcher.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, launcher.pid, os.WSTOPPED | os.WNOWAIT)
        text = "\n".join(status_lines(read_status(tmp_path / "run")))
        if remote == "never":
            assert f"continue it with kill -CONT {launcher.pid}" in text
        else:
            assert "the other hosts abandon the run after 6 s" in text
            assert f"kill -CONT {launcher.pid}, then continue with decentral resume run and" in text

    @pytest.mark.slow
    @pytest.mark.linux
    def test_killed_launcher_is_reported_with_resume_command(
        self, launcher: subprocess.Popen[str], tmp_path: Path
    ) -> None:
        launcher.kill()
        os.waitid(os.P_PID, launcher.pid, os.WEXITED | os.WNOWAIT)  # Leave the process as a zombie.
        text = "\n".join(status_lines(read_status(tmp_path / "run")))
        assert "ended unexpectedly; continue the run with decentral resume run" in text

    def test_run_on_another_host_is_shown_and_a_silent_one_cannot_be_stopped(self, tmp_path: Path) -> None:
        elsewhere = vars(replace(Launcher.current(), host="h9", started=-1))
        folder = run_folder(tmp_path / "run", launcher=elsewhere)
        assert "no recent progress was reported; check on host h9" in "\n".join(
            status_lines(read_status(folder))
        )
        display = Progress(LiveFile(RunFolder(folder)))
        display.announce_jobs([("EL", 1)], nodes=3, max_rounds=10)
        assert "running on host h9" in "\n".join(status_lines(read_status(folder)))
        display.close()
        with pytest.raises(RunFailed, match=r"was started on host h9 and .* run decentral stop run there"):
            stop_run(read_status(folder), now=False)

    @pytest.mark.slow
    def test_default_run_is_the_newest_and_live_runs_come_first(
        self, launcher: subprocess.Popen[str], tmp_path: Path
    ) -> None:
        for name in ("a-old", "z-new"):
            run_folder(tmp_path / name, state="done")
        assert find_run(None, tmp_path).name == "run"
        launcher.kill()
        launcher.wait()
        assert find_run(None, tmp_path).name == "z-new"
        assert find_run(Path("a-old"), tmp_path).name == "a-old"
        with pytest.raises(ConfigError, match="contains no runs"):
            find_run(None, tmp_path / "z-new")
        with pytest.raises(ConfigError, match="is not a run folder"):
            find_run(Path("b"), tmp_path)

    def test_status_command_prints_json(self, tmp_path: Path) -> None:
        run_folder(tmp_path / "run", state="done", exit_code=0)
        result = CliRunner().invoke(app, ["status", "--json", "--out", str(tmp_path)])
        assert result.exit_code == 0
        assert json.loads(result.stdout)["state"] == "done"


@pytest.mark.slow
@pytest.mark.parametrize(("launcher", "now"), [(0.2, False), (60.0, True)], indirect=["launcher"])
def test_stop_signals_the_launcher_and_waits_for_it(
    now: bool, launcher: subprocess.Popen[str], tmp_path: Path
) -> None:
    status = stop_run(read_status(tmp_path / "run"), now=now)
    assert launcher.wait() == 0
    assert (status.life, status.manifest["cause"]) == ("ended", str(now))


@pytest.mark.slow
@pytest.mark.linux
def test_stop_ends_a_suspended_launcher(launcher: subprocess.Popen[str], tmp_path: Path) -> None:
    launcher.send_signal(signal.SIGSTOP)
    os.waitid(os.P_PID, launcher.pid, os.WSTOPPED | os.WNOWAIT)
    assert stop_run(read_status(tmp_path / "run"), now=False).life == "ended"


@pytest.mark.slow
def test_a_recycled_pid_is_left_alone(launcher: subprocess.Popen[str], tmp_path: Path) -> None:
    path = tmp_path / "run" / "manifest.json"
    manifest = json.loads(path.read_text())
    manifest["launcher"]["started"] -= 1
    path.write_text(json.dumps(manifest))
    result = CliRunner().invoke(app, ["stop", "--out", str(tmp_path)])
    assert result.exit_code == 4
    assert "run is not running, so there is nothing to stop" in result.stderr
    assert launcher.poll() is None


def test_runs_are_listed_newest_first(tmp_path: Path) -> None:
    done = {"arm": "EL", "seed": 1, "folder": "el/seed-1", "state": "done"}
    waiting = {**done, "arm": "SWIFT", "state": "waiting"}
    ended = {"started_utc": "2026-01-01T10:00:00+00:00", "ended_utc": "2026-01-01T10:01:05+00:00"}
    (run_folder(tmp_path / "old", jobs=[done], state="done", **ended) / "report.html").touch()
    resumptions = [{"started_utc": "2026-01-03T00:00:00+00:00", "before_s": 100.0}]
    killed_run = run_folder(
        tmp_path / "cut", jobs=[done, waiting], started_utc="2026-01-02T00:00:00+00:00", resumed=resumptions
    )
    killed_s = datetime.fromisoformat("2026-01-03T00:00:20+00:00").timestamp()
    (killed_run / "live.json").write_text(json.dumps({"v": 2, "written_s": killed_s, "job": None}))
    (tmp_path / "no run").mkdir()
    output = CliRunner().invoke(app, ["runs", "--out", str(tmp_path)]).output
    files = [[path for path in (tmp_path / name).rglob("*") if path.is_file()] for name in ("cut", "old")]
    cut, old = (sum(len(path.read_bytes()) for path in paths) for paths in files)
    assert [" ".join(line.split()) for line in output.splitlines() if "EL" in line] == [
        f"cut killed 1 of 2 0:02:00 {cut} B EL, SWIFT no report",
        f"old done 1 of 1 0:01:05 {old} B EL no report",
    ]


@pytest.mark.parametrize(
    ("arms", "result"),
    [
        (["A,True,,0,0.9,", "B,True,,0,0.25,", "C,True,,0,0.5,"], "f1 0.25 (B) to 0.9 (A)"),
        (["'-A,True,,0,0.9,", "B,False,,0,0.25,", "C,True,,4,,"], "f1 0.9 (-A), 1 diverged"),
        (["A,True,stopped at target,0,,12", "B,True,,0,0.2,inf"], "seconds to target 12 (A) to inf (B)"),
        (["A,False,,0,0.9,"], "-"),
    ],
)
def test_list_of_runs_shows_results_and_overrides(tmp_path: Path, arms: list[str], result: str) -> None:
    job = {"arm": "A", "seed": 1, "folder": "a", "state": "done"}
    run = run_folder(tmp_path / "run", jobs=[job], state="done", overrides=["--set", "train.lr=0.1"])
    (run / "a" / "nodes").mkdir(parents=True)
    (run / "a" / "nodes" / "000.jsonl").write_text('{"metric": "f1"}\n')
    (run / "report.html").write_bytes(bytes(2_000_000))
    lines = ["row,arm,complete,basis,nonfinite,node_avg,time_to_target", "seed,A,True,,0,0.99,1"]
    (run / "summary.csv").write_text("\n".join([*lines, *(f"arm,{arm}" for arm in arms)]))
    assert format_run_row(read_status(run))[4:] == ["2 MB", "A", result, "train.lr=0.1"]


def test_list_of_runs_counts_the_time_of_the_tuning(tmp_path: Path) -> None:
    times = [f"2027-01-01T00:{minute:02}:00+00:00" for minute in (0, 5, 7)]
    run = run_folder(tmp_path / "run", state="done", started_utc=times[1], ended_utc=times[2])
    run_folder(run / "tuning", state="done", started_utc=times[0], ended_utc=times[1])
    assert format_run_row(read_status(run))[3] == "0:07:00"


def test_experiment_name_selects_its_newest_run(tmp_path: Path) -> None:
    stamps = ("20260101-100000", "20260102-090000-2", "20260102-090000-10", "20260102-090000")
    for name in (*(f"my-study-{stamp}" for stamp in stamps), "my-study-b-20270101-000000"):
        run_folder(tmp_path / name, state="done")
    for query in ("my-study", "my study"):
        assert find_run(Path(query), tmp_path).name == "my-study-20260102-090000-10"
    with pytest.raises(ConfigError, match="it does not exist; list your runs"):
        find_run(Path("my"), tmp_path)
