"""Tests for the srun command line, its environment and the batch script. Slurm is not needed."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from decentral.errors import PreflightError
from decentral.launch.hosts.deploy import RemoteStarter
from decentral.launch.hosts.hosts import Host, Slurm
from decentral.launch.hosts.remote import ProbeConnection, terminate
from decentral.launch.hosts.software import Software
from tests.support.paths import ROOT

BATCH = ROOT / "launch" / "cluster.sbatch"
ARGUMENTS = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=20)


@settings(max_examples=50)
@given(words=st.lists(ARGUMENTS, min_size=1, max_size=5))
def test_arguments_reach_srun_without_a_shell(words: list[str]) -> None:
    command = Slurm().remote_command(Host(name="n1"), words)
    assert command[command.index("--") + 1 :] == words
    assert "--nodelist=n1" in command[: command.index("--")]


def test_srun_gets_no_secrets_and_no_defaults_of_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    job = {
        **{"SLURM_JOB_ID": "7", "SLURM_CONF": "/etc/slurm.conf", "SLURM_CONF_SERVER": "head:6817"},
        "PATH": "/bin",
    }
    rest = {"SLURM_JWT": "x", "API_TOKEN": "x", "SLURM_NTASKS": "9", "SSH_AUTH_SOCK": "/s", "PYTHONPATH": "/"}
    monkeypatch.setattr(os, "environ", job | rest)
    command = Slurm().remote_command(Host(name="n1"), ["true"])
    assert command[:2] == ["env", "-i"]
    assert {*command[2 : command.index("srun")]} == {f"{name}={value}" for name, value in job.items()}


def test_jobs_get_the_variables_that_suit_every_host(monkeypatch: pytest.MonkeyPatch) -> None:
    passed = {"API_TOKEN": "x", "WRONG_LABELS": "1", "DECENTRAL_OFFLINE": "1"}
    own = {"SLURM_NODEID": "0", "SLURMD_NODENAME": "n0", "CUDA_VISIBLE_DEVICES": "3", "TMPDIR": "/local"}
    monkeypatch.setattr(os, "environ", passed | own)
    assert Slurm().select_variables(Host(name="n1")) == passed


def test_a_missing_srun_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "env").symlink_to(str(shutil.which("env")))
    monkeypatch.setenv("PATH", str(tmp_path))
    with (
        pytest.raises(PreflightError, match=r"srun.*No such file or directory; srun -w n1 true must work"),
        RemoteStarter(Slurm(), Software()).prepare([Host(name="n1")], print, print),
    ):
        pass


class TestBatchScript:
    def submit(self, tmp_path: Path, checkout: Path, *args: str) -> subprocess.Popen[str]:
        """Start a copy of the batch script, as Slurm does."""
        return subprocess.Popen(
            ["bash", shutil.copy(BATCH, tmp_path / "slurm_script"), *args],
            env={**os.environ, "SLURM_SUBMIT_DIR": str(checkout)},
            cwd=tmp_path,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def test_arguments_and_exit_code_are_forwarded(self, tmp_path: Path) -> None:
        checkout = fake_checkout(tmp_path, 'printf "%s\\n" "$@"; exit 4')
        script = self.submit(tmp_path, checkout, "an experiment", "--set", "seed=$(touch x)")
        out, _ = script.communicate(timeout=60)
        assert out.splitlines() == ["an experiment", "--set", "seed=$(touch x)", "--slurm"]
        assert script.returncode == 4
        assert not (tmp_path / "x").exists()

    def test_sigterm_reaches_the_run(self, tmp_path: Path) -> None:
        """The script waits for the run to shut down cleanly and returns the run's exit code."""
        checkout = fake_checkout(
            tmp_path, f"exec {shlex.quote(sys.executable)} -IS -c {shlex.quote(FAKE_LAUNCHER)}"
        )
        script = self.submit(tmp_path, checkout)
        assert script.stdout is not None
        assert script.stdout.readline() == "ready\n"
        script.send_signal(signal.SIGTERM)
        out, _ = script.communicate(timeout=60)
        assert (out, script.returncode) == ("told\n", 5)

    def stop_attempt(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, number: signal.Signals, **variables: str
    ) -> tuple[list[str], str]:
        """Run the script until the signal ``number``, and return the run's arguments and the errors.

        The fake scontrol prints its arguments as an error. It and the script then get SIGTERM, as from Slurm.
        """
        folder = Path(tempfile.mkdtemp(dir=tmp_path))
        checkout = fake_checkout(folder, f'exec {shlex.quote(sys.executable)} -IS -c "$FAKE_RUN" "$@"')
        (folder / "scontrol").write_text(FAKE_SCONTROL)
        (folder / "scontrol").chmod(0o755)
        defaults = {"FAKE_RUN": FAKE_RUN, "SLURM_JOB_ID": "7", "VERDICT": "progress", "CODE": "5"}
        with monkeypatch.context() as patch:
            for name, value in (defaults | variables).items():
                patch.setenv(name, value)
            patch.setenv("PATH", str(folder), prepend=":")
            script = self.submit(tmp_path, checkout, "my.toml")
        assert script.stdout is not None
        arguments = json.loads(script.stdout.readline())
        script.send_signal(number)
        return arguments, script.communicate(timeout=60)[1]

    def test_a_requeued_array_task_resumes_its_run(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        values = {"JOB_ID": "7", "TASK_ID": "2", "TASK_MIN": "1", "TASK_MAX": "2", "TASK_COUNT": "2"}
        for name, value in values.items():
            monkeypatch.setenv(f"SLURM_ARRAY_{name}", value)
        arguments, errors = self.stop_attempt(tmp_path, monkeypatch, signal.SIGUSR1)
        assert arguments == ["my.toml", "--part", "2/2", "--no-report", "--slurm"]
        assert "scontrol requeue 7_2\n" in errors
        assert "the run is requeued and will continue" in errors
        arguments, _ = self.stop_attempt(
            tmp_path, monkeypatch, signal.SIGUSR1, SLURM_RESTART_COUNT="1", CODE="0"
        )
        assert arguments == ["--resume", "a run"]
        assert not list(tmp_path.glob(".decentral-*"))

    @pytest.mark.parametrize(
        ("number", "variables", "message"),
        [
            (signal.SIGTERM, {}, ""),
            (signal.SIGUSR1, {"CODE": "4"}, ""),
            (signal.SIGUSR1, {"VERDICT": ""}, "longer --time"),
        ],
        ids=["scancel", "failure", "no progress"],
    )
    def test_the_run_is_not_requeued(
        self,
        tmp_path: Path,
        monkeypatch: pytest.MonkeyPatch,
        number: signal.Signals,
        variables: dict[str, str],
        message: str,
    ) -> None:
        _, errors = self.stop_attempt(tmp_path, monkeypatch, number, **variables)
        assert "scontrol" not in errors
        assert message in errors
        assert (tmp_path / ".decentral-7.resume").exists()  # Slurm requeues a preempted job by itself.

    def test_the_resume_command_is_printed_if_slurm_refuses_to_requeue(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        _, errors = self.stop_attempt(tmp_path, monkeypatch, signal.SIGUSR1, REFUSES="1")
        assert shlex.split(errors.splitlines()[-1]) == [
            "sbatch",
            "launch/cluster.sbatch",
            "--resume",
            "a run",
        ]

    def test_installed_command_is_used_without_a_checkout(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        program = tmp_path / "bin" / "decentral"
        program.parent.mkdir()
        program.write_text('#!/bin/sh\nprintf "%s\\n" "$@"')
        program.chmod(0o755)
        monkeypatch.setenv("PATH", f"{program.parent}:/usr/bin:/bin")
        out, _ = self.submit(tmp_path, tmp_path, "my.toml").communicate(timeout=60)
        assert out.splitlines() == ["run", "my.toml", "--slurm"]

    def test_error_says_to_submit_from_the_checkout(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setenv("PATH", "/usr/bin:/bin")
        script = self.submit(tmp_path, tmp_path)
        assert "call it in the checkout" in script.communicate(timeout=60)[1]
        assert script.returncode == 2

    def run_array(
        self, folder: Path, monkeypatch: pytest.MonkeyPatch, indices: list[int], parts: int | None = None
    ) -> list[str]:
        """Return the value of ``--part`` for each task of a job array, or the error message of the task."""
        checkout = fake_checkout(Path(tempfile.mkdtemp(dir=folder)), 'printf "%s" "$2"')
        monkeypatch.setenv("PARTS", str(parts or ""))
        outputs = []
        for index in indices:
            values = {"ID": index, "MIN": min(indices), "MAX": max(indices), "COUNT": len(indices)}
            for name, value in values.items():
                monkeypatch.setenv(f"SLURM_ARRAY_TASK_{name}", str(value))
            script = self.submit(folder, checkout)
            out, error = script.communicate(timeout=60)
            assert script.returncode == (2 if error else 0)
            outputs.append(out or error)
        return outputs

    @pytest.mark.parametrize("first", [0, 1])
    def test_an_array_runs_every_part_and_repeats_the_same_part(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, first: int
    ) -> None:
        indices = [*range(first, first + 4)]
        parts = self.run_array(tmp_path, monkeypatch, indices)
        assert sorted(parts) == ["1/4", "2/4", "3/4", "4/4"]
        assert [self.run_array(tmp_path, monkeypatch, [index], 4)[0] for index in indices] == parts
        assert self.run_array(tmp_path, monkeypatch, indices[::2], 4) == parts[::2]

    @pytest.mark.parametrize("indices", [[0], [2], [0, 2, 4], [1, 2, 7], [5, 6]])
    def test_other_arrays_need_the_number_of_parts(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, indices: list[int]
    ) -> None:
        for error in self.run_array(tmp_path, monkeypatch, indices):
            assert f"--array=1-{len(indices)}" in error
            assert "PARTS=" in error

    def test_sbatch_directives_precede_the_first_command(self) -> None:
        """Slurm ignores ``#SBATCH`` lines that come after the first command."""
        lines = BATCH.read_text(encoding="utf-8").splitlines()
        first_command = next(n for n, line in enumerate(lines) if line and not line.startswith("#"))
        assert "#SBATCH --signal=B:USR1@240" in lines[:first_command]
        assert not any(line.startswith("#SBATCH") for line in lines[first_command:])
        assert os.access(BATCH, os.X_OK)


def fake_checkout(tmp_path: Path, body: str) -> Path:
    checkout = tmp_path / "a checkout"
    (checkout / "launch").mkdir(parents=True)
    script = checkout / "launch" / "run_cluster.sh"
    script.write_text(f"#!/usr/bin/env bash\n{body}\n")
    script.chmod(0o755)
    return checkout


def test_agent_starts_and_stops_through_a_fake_srun(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The child has clean streams and a minimal environment, and is killed if it ignores SIGTERM."""
    srun = tmp_path / "srun"
    command = shlex.join([sys.executable, "-I", "-S", "-c", FAKE_SRUN])
    srun.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    srun.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setenv("API_TOKEN", "x")
    with (tmp_path / "log").open("ab") as log:
        child = ProbeConnection(Slurm(), Host(name="n1", python="/opt/python")).hand_over(log)
    assert child.stdin is not None
    assert child.stdout is not None
    with child.stdin, child.stdout:
        arguments, environment = json.loads(child.stdout.readline())
        assert arguments[-1] == "/opt/python"
        assert "API_TOKEN" not in environment
        assert "DECENTRAL_TEST_SESSION" not in environment
        start_s = time.monotonic()
        terminate(child)
        assert time.monotonic() - start_s < 20
        assert child.returncode == -signal.SIGKILL


FAKE_SCONTROL = """#!/bin/sh
echo scontrol "$@" >&2
[ -z "$REFUSES" ] || exit 1
kill -TERM $PPID $$
"""


FAKE_SRUN = """
import json, os, signal, sys, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print(json.dumps([sys.argv[1:], sorted(os.environ)]), flush=True)
while True:
    signal.pause()
"""


FAKE_LAUNCHER = """
import os, signal, sys
def end(number, frame):
    os.write(1, b"told\\n")
    sys.exit(5)
signal.signal(signal.SIGTERM, end)
os.write(1, b"ready\\n")
while True:
    signal.pause()
"""


FAKE_RUN = """
import json, os, signal, sys
def end(number, frame):
    with open(os.environ["DECENTRAL_RESUME_FILE"], "w") as file:
        file.write(os.environ["VERDICT"] + "\\0--resume\\0a run\\0")
    sys.exit(int(os.environ["CODE"]))
signal.signal(signal.SIGTERM, end)
os.write(1, json.dumps(sys.argv[1:]).encode() + b"\\n")
while True:
    signal.pause()
"""
