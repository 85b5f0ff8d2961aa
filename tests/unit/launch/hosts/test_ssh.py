"""Tests that ssh passes arguments unchanged and that the remote shell never executes them."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from typer.testing import CliRunner

from decentral.launch.cli import app
from decentral.launch.hosts.hosts import Host, Ssh
from decentral.launch.hosts.remote import ENVIRONMENT, LocalStarter, ProbeConnection, spawn, terminate
from tests.support.paths import ROOT

PRINT_ENVIRONMENT = "import json, os; print(json.dumps(dict(os.environ)), flush=True)"
TEXT = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=20)
SHELL_INJECTIONS = """
-oProxyCommand=touch x
$(touch x)
`touch x`
'; touch x; '
"; touch x; "
a b
~
*
!!
#
&& touch x
| touch x
> x
${IFS}touch
=x
\\'; touch x #
"""
ARGUMENTS = TEXT | st.sampled_from(SHELL_INJECTIONS.splitlines())


def ssh_command(host: Host, remote: list[str]) -> list[str]:
    return Ssh().remote_command(host, remote)


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("shell", ["/bin/sh", "/bin/bash"])
def test_agent_starts_from_paths_with_special_characters(
    shell: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The paths of Python, the code and the data contain characters that a shell or env interprets."""
    working_dir, ssh = tmp_path / "ran", tmp_path / "ssh"
    working_dir.mkdir()
    # Like sshd, join all arguments after the host with spaces and pass them to the login shell.
    login = f'cd {shlex.quote(str(working_dir))}; exec {shell} -c "$*"'
    ssh.write_text(f'while [ "$1" != -- ]; do shift; done; shift 2; {login}')
    monkeypatch.setenv("DECENTRAL_SSH", shlex.join(["sh", str(ssh)]))

    @settings(max_examples=25)
    @given(
        name=ARGUMENTS.filter(
            lambda word: word not in ("", "~") and "/" not in word and len(word.encode()) < 200
        ),
        data=ARGUMENTS,
    )
    def check(name: str, data: str) -> None:
        folder = tmp_path / "hosts" / f"a={name}"
        folder.mkdir(parents=True, exist_ok=True)
        python = folder / "python"
        python.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -I -S "$@"\n')
        python.chmod(0o755)
        (folder / "agent.py").write_text(PRINT_ENVIRONMENT)
        expected_env = {**ENVIRONMENT, "PYTHONPATH": str(folder), "DECENTRAL_DATA": data}
        # Skip validation, which would reject line breaks.
        host = Host(name="h").model_copy(update={"python": str(python)})
        connection = ProbeConnection(Ssh(), host)
        connection.ask("become", program=str(folder / "agent.py"), environment=expected_env)
        with (tmp_path / "log").open("wb") as log, connection.hand_over(log) as agent:
            assert agent.stdout is not None
            environment = json.loads(agent.stdout.readline())
        assert expected_env.items() <= environment.items()
        assert os.listdir(working_dir) == []

    check()


def test_user_options_come_first_and_the_host_follows_a_double_dash(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The order matters because ssh uses the first value of a repeated option."""
    program = tmp_path / "ssh"
    program.write_text('#!/bin/sh\nprintf "%s\\n" "$@"\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")

    def ssh_arguments(host: Host) -> list[str]:
        return subprocess.run(
            ssh_command(host, ["true"]), check=True, stdout=subprocess.PIPE, text=True
        ).stdout.splitlines()

    monkeypatch.setenv("DECENTRAL_SSH", "ssh -F 'a file'")
    args = ssh_arguments(Host(name="h1", address="lab-1", ssh_options=("-o", "ConnectTimeout=99")))
    assert args[:4] == ["-F", "a file", "-o", "ConnectTimeout=99"]
    assert args[-3:] == ["--", "lab-1", "true"]
    monkeypatch.setenv("DECENTRAL_SSH", " ")
    assert ssh_arguments(Host(name="h1"))[-3:] == ["--", "h1", "true"]


def test_openssh_understands_every_option(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    if shutil.which("ssh") is None:
        pytest.skip("ssh is not installed")
    (tmp_path / "config").write_text(
        "Host *\n  ControlMaster auto\n  ControlPath ~/.cm\n  ConnectTimeout 3\n"
    )
    monkeypatch.setenv("DECENTRAL_SSH", f"ssh -F {shlex.quote(str(tmp_path / 'config'))} -G")
    host = Host(name="h1", address="10.0.0.1", user="me", port=2222)
    result = subprocess.run(ssh_command(host, ["true"]), capture_output=True, text=True, check=True)
    settings_ = dict(line.split(" ", 1) for line in result.stdout.splitlines() if " " in line)
    assert {
        **{"hostname": "10.0.0.1", "user": "me", "port": "2222"},
        **{"batchmode": "yes", "requesttty": "false"},
    }.items() <= settings_.items()
    assert "controlpath" not in settings_  # The connection is not shared with other ssh sessions.
    detection_s = int(settings_["serveraliveinterval"]) * (int(settings_["serveralivecountmax"]) + 1)
    assert 4 <= detection_s <= 6


@pytest.mark.parametrize("command", [["run"], ["doctor"]])
def test_unbalanced_quotes_in_decentral_ssh_are_rejected(
    command: list[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("DECENTRAL_SSH", "ssh -F 'my config")
    (tmp_path / "hosts").write_text("h1\n")
    result = CliRunner().invoke(app, [*command, "--hosts", str(tmp_path / "hosts")])
    assert result.exit_code == 3, result.output
    assert "DECENTRAL_SSH=ssh -F 'my config: expected a program and its arguments" in result.output
    assert "(No closing quotation); correct or unset it" in result.output


@pytest.mark.parametrize(
    ("keys", "name", "place"),
    [
        ({}, "DECENTRAL_CACHE", None),
        ({"folder": "/scratch/me"}, "DECENTRAL_CACHE", "/scratch/me/cache"),
        ({"data": "sets/mine"}, "DECENTRAL_DATA", "/home/me/sets/mine"),
        ({"data": "~/sets/mine"}, "DECENTRAL_DATA", "/home/me/sets/mine"),
        ({"data": "/d"}, "DECENTRAL_DATA", "/d"),
    ],
)
def test_local_agent_resolves_folders_like_remote_agents(
    keys: dict[str, str], name: str, place: str | None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Relative paths start at the home folder, not at the launcher's working directory."""
    environments: list[dict[str, str]] = []
    monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.setattr(
        "decentral.launch.hosts.remote.spawn", lambda command, *, stderr, env: environments.append(env)
    )
    with (tmp_path / "log").open("wb") as log:
        LocalStarter().start(Host(name="me", local=True, **keys), log)
    assert environments[0].get(name) == place


class TestChild:
    def test_child_has_its_own_session_and_clean_streams(self, tmp_path: Path) -> None:
        payload = bytes(range(256)) * 512
        with (tmp_path / "log").open("ab") as log:
            child = spawn(["sh", "-c", "ps -o sid= -p $$ >&2; exec cat"], stderr=log)
        out, _ = child.communicate(payload, timeout=60)
        assert out == payload
        assert int((tmp_path / "log").read_text()) == child.pid

    @pytest.mark.linux
    def test_spawn_needs_no_system_tools_and_ignores_no_extra_signals(
        self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
    ) -> None:
        """``spawn`` must not rely on system tools, because their older versions have fewer options."""
        (tmp_path / "program").symlink_to("/bin/sh")
        monkeypatch.setenv("PATH", str(tmp_path))
        command = ["program", "-c", "while read -r line; do echo $line; done </proc/self/status"]
        status, _ = spawn(command).communicate(timeout=60)
        usual = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
        assert ignored_signals(status) == ignored_signals(usual)

    def test_missing_program_is_named(self, tmp_path: Path) -> None:
        with (tmp_path / "log").open("ab") as log:
            child = spawn(["/nowhere/ssh", "x"], stderr=log)
        child.communicate(timeout=60)
        assert child.returncode == 127
        assert (tmp_path / "log").read_text().endswith("/nowhere/ssh: No such file or directory\n")

    @pytest.mark.slow
    def test_child_dies_with_its_parent(self, tmp_path: Path) -> None:
        """The child must die when its parent is killed, even if the child never reads its input."""
        parent = subprocess.Popen(
            [sys.executable, "-P", "-c", PARENT],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            cwd=ROOT,
            text=True,
        )
        assert parent.stdout is not None
        assert parent.stdout.readline() == "it runs\n"
        parent.kill()
        parent.communicate(timeout=30)  # This waits for every process that holds the stderr pipe.

    @pytest.mark.parametrize("program", ["exec sleep 600", "trap '' TERM; exec sleep 600"])
    def test_child_is_stopped_quickly_even_if_it_ignores_sigterm(self, program: str, tmp_path: Path) -> None:
        with (tmp_path / "log").open("ab") as log:
            child = spawn(["sh", "-c", f"echo ready; {program}"], stderr=log)
        assert child.stdin is not None
        assert child.stdout is not None
        assert child.stdout.readline() == b"ready\n"
        start_s = time.monotonic()
        terminate(child)
        assert time.monotonic() - start_s < 20
        assert child.returncode in (-signal.SIGTERM, -signal.SIGKILL)
        terminate(child)  # A second call does nothing.
        child.stdin.close()
        child.stdout.close()


def ignored_signals(status: bytes) -> str:
    return next(line for line in status.decode().splitlines() if line.startswith("SigIgn"))


PARENT = """
import subprocess, sys
from decentral.launch.hosts.remote import spawn
child = spawn(["sh", "-c", "trap '' TERM; echo; exec sleep 600"], stderr=sys.stderr.buffer)
child.stdout.readline()
print("it runs", flush=True)
sys.stdin = None
child.wait()
"""
