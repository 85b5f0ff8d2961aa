"""Tests of the emulated hosts themselves: isolation, fault injection and cleanup."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.lab.commands import LabError
from tests.lab.lab import Lab
from tests.lab.requirements import find_unmet_requirement
from tests.support.waiting import wait_for

pytestmark = pytest.mark.lab


def test_hosts_have_separate_names_files_and_clocks(lab3: Lab) -> None:
    assert [lab3.ssh(i, "hostname").strip() for i in (1, 2, 3)] == ["h1", "h2", "h3"]
    lab3.exec(1, "sh", "-c", "echo mine >/tmp/file; echo mine >/opt/lab-file; echo mine >/dev/shm/file")
    for path in ("/tmp/file", "/opt/lab-file", "/dev/shm/file"):
        assert lab3.exec(1, "cat", path).stdout == "mine\n"
        assert lab3.exec(2, "test", "-e", path, check=False).returncode == 1
        assert not Path(path).exists()
    assert lab3.exec(1, "test", "-e", __file__, check=False).returncode == 1  # hosts do not see the checkout
    assert lab3.ssh(1, "ssh h2 hostname") == "h2\n"
    assert lab3.exec(3, "ip", "route", "get", "8.8.8.8", check=False).returncode != 0
    clocks = [float(lab3.exec(i, "cat", "/proc/uptime").stdout.split()[0]) for i in (1, 2)]
    assert 900 < clocks[1] - clocks[0] < 1100


def test_hosts_inherit_the_choice_of_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    if reason := find_unmet_requirement():
        pytest.skip(reason)
    monkeypatch.setenv("NPY_DISABLE_CPU_FEATURES", "AVX512_ICL AVX512_SPR")
    with Lab(1) as lab:
        assert lab.ssh(1, "printenv NPY_DISABLE_CPU_FEATURES") == "AVX512_ICL AVX512_SPR\n"
        assert lab.exec(1, "printenv", "NPY_DISABLE_CPU_FEATURES").stdout == "AVX512_ICL AVX512_SPR\n"


def test_power_cut_and_boot(lab3: Lab) -> None:
    lab3.exec(2, "sh", "-c", "echo kept >/srv/file")
    command = ["ssh", "-F", str(lab3.ssh_config), "-o", "ServerAliveInterval=1", "h2", "sleep 1000"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as session:
        wait_for("no session", lambda: "sleep 1000" in [process.command for process in lab3.processes(2)], 20)
        lab3.power_cut(2)
        with pytest.raises(subprocess.TimeoutExpired):
            session.wait(0.5)  # the client got no notice that the host died
        assert session.wait(30) == 255  # the ssh keepalive times out
    with pytest.raises(LabError, match=r"h2 of lab.* is off"):
        lab3.exec(2, "true")
    lab3.boot(2)
    assert lab3.ssh(2, "cat /srv/file") == "kept\n"
    wait_for("the session's sshd is still running", lambda: lab3.processes(2) == [], 20)


def test_unplugged_host_keeps_running_but_is_unreachable(lab3: Lab) -> None:
    lab3.pull_cable(1)
    command = ["ssh", "-F", str(lab3.ssh_config), "-o", "ConnectTimeout=1", "h1", "true"]
    assert subprocess.run(command, check=False, capture_output=True).returncode == 255
    assert lab3.exec(1, "hostname").stdout == "h1\n"  # the host is still running
    lab3.plug_cable(1)
    assert lab3.ssh(1, "hostname") == "h1\n"


def test_orphan_processes_are_detected_and_killed(lab3: Lab) -> None:
    lab3.ssh(3, "setsid -f sleep 1234 </dev/null >/dev/null 2>&1")
    _, (left,) = lab3.wait_until_idle(0.2)
    assert left.startswith("h3: ")
    assert left.endswith("sleep 1234")
    lab3.kill_user_processes()
    assert lab3.wait_until_idle(5)[1] == []


LAB_SCRIPT = """
import sys
from tests.lab.lab import Lab
with Lab(2) as lab:
    print(lab.folder, flush=True)
    sys.stdin.read()
"""


def test_lab_is_removed_when_its_creator_is_killed() -> None:
    if reason := find_unmet_requirement():
        pytest.skip(reason)
    command = [sys.executable, "-P", "-c", LAB_SCRIPT]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as owner:
        assert owner.stdout is not None
        folder = Path(owner.stdout.readline().strip())
        owner.kill()
    wait_for("its folder is there", lambda: not folder.exists(), 20)
    wait_for("its interface is there", lambda: not Path("/sys/class/net", folder.name).exists(), 20)
