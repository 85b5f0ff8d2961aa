"""``decentral doctor`` end to end, with real probe processes reached through a fake ssh."""

from __future__ import annotations

import os
import re
import socket
import time
import tomllib
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner, Result

from decentral.errors import ConfigError
from decentral.launch.cli import app
from decentral.launch.doctor import measured_network
from decentral.launch.hosts import remote
from decentral.launch.hosts.hosts import Host, Hosts
from decentral.network.presets import File
from decentral.seeding import Seeds
from tests.support.folder_hosts import Lab
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

OLD_PYTHON = """#!/bin/sh
[ "$1" = -V ] && { echo Python 3.9.2; exit 0; }
exit 1
"""
BROKEN_HOSTS = {
    "hangs": ("echo $$ >pid; exec sleep 1000", "no answer within 30 s"),
    "unknown": (
        "echo Host key verification failed >&2; exit 255",
        "failed; ssh unknown true must work without",
    ),
    "silent": ("exit 255", "it ended with exit code 255; ssh silent true"),
    "ends": ("echo bye; exit 0", "it ended with exit code 0: bye; "),
    "floods": ("exec yes", "no answer within 30 s"),
    "old": ("PATH=.:/usr/bin:/bin", "no Python 3.11 or newer; python-of-old is Python 3.9.2; install one"),
}
"""For each broken host: its login script and the expected error message."""


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Lab:
    monkeypatch.delenv("SSH_CONNECTION", raising=False)
    return Lab(tmp_path, ROOT, monkeypatch, hidden=False)


def run_doctor(lab: Lab, hosts: str, *arguments: str) -> Result:
    """Create a fake host for each entry of the hosts file text ``hosts``, and run the doctor."""
    for name in re.findall('name = "(.*)"', hosts):
        lab.host(name)
    (lab.path / "hosts.toml").write_text(hosts)
    return CliRunner().invoke(
        app, ["doctor", "--hosts", str(lab.path / "hosts.toml"), *arguments], env={"COLUMNS": "300"}
    )


def host_entry(name: str, *lines: str) -> str:
    return "\n".join(["[[host]]", f'name = "{name}"', 'bind = "127.0.0.1"', *lines, ""])


def parse_reachability(text: str) -> dict[str, str]:
    """Return whether each host responded ("yes" or "no"), from the doctor's first table."""
    return dict(re.findall(r"^ (\w+) +(yes|no) ", text, re.MULTILINE))


def test_healthy_hosts_pass_all_checks(lab: Lab) -> None:
    odd_folder = lab.path / "a 'folder' \"with\" $(touch hacked); #"
    odd_folder.mkdir()
    quoted = str(odd_folder).replace("\\", "\\\\").replace('"', '\\"')
    lab.host("noisy")
    (lab.path / "noisy" / "login").write_text("echo Welcome; printf 'a line left open'")
    hosts = (
        host_entry("a", f'folder = "{quoted}"', 'ports = "20000-20999"')
        + host_entry("noisy")
        + host_entry("localhost")
    )
    result = run_doctor(lab, hosts, "--set", "nodes=8", "--seeds", "1")
    assert result.exit_code == 0, result.output
    assert "all checks passed: quickstart can run on these 3 hosts" in result.stdout
    assert "placement of all arms" in result.stdout
    links = re.findall(r"^ (\w+) +(\w+) +[\d.]+ ms +[\de.+]+ Mbit/s", result.stdout, re.MULTILINE)
    assert set(links) == {("a", "noisy"), ("noisy", "localhost"), ("localhost", "a"), ("noisy", "a")}
    assert list(odd_folder.iterdir()) == list((lab.path / "a").iterdir()) == []


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    "broken", [["unknown", "silent", "ends", "old"], [*BROKEN_HOSTS]], ids=["quick", "all"]
)
def test_each_broken_host_is_reported_without_blocking_the_others(
    broken: list[str], lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(remote, "ANSWER_S", 30.0)
    for name, (login, _) in BROKEN_HOSTS.items():
        lab.host(name)
        (lab.path / name / "login").write_text(login)
    (lab.path / "old" / "python-of-old").write_text(OLD_PYTHON)
    (lab.path / "old" / "python-of-old").chmod(0o755)
    hosts = [
        host_entry(name, *['python = "python-of-old"'] * (name == "old")) for name in ("a", "b", *broken)
    ]
    began_s = time.monotonic()
    result = run_doctor(lab, "".join(hosts))
    assert time.monotonic() - began_s < 120, "the hosts must time out concurrently"
    assert (result.exit_code, "Traceback" in result.output) == (3, False), result.output
    assert parse_reachability(result.stdout) == {"a": "yes", "b": "yes", **dict.fromkeys(broken, "no")}
    assert re.search(r"^ b +a +[\d.]+ ms", result.stdout, re.MULTILINE)
    errors = dict(re.findall(r"^host (\w+): (.*)$", result.stderr, re.MULTILINE))
    assert sorted(errors) == sorted(broken)
    assert {name: error for name, error in errors.items() if BROKEN_HOSTS[name][1] not in error} == {}
    if "hangs" in broken:
        with pytest.raises(ProcessLookupError):
            os.kill(int((lab.path / "hangs" / "pid").read_text()), 0)


def test_hosts_that_cannot_listen_are_reported(lab: Lab) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        other = '[[host]]\nname = "b"\nbind = "192.0.2.7"\ncores = 100\n'
        result = run_doctor(lab, host_entry("a", f'ports = "{port}-{port}"', "cores = 1") + other)
    assert result.exit_code == 3, result.output
    assert f"host a: no port in {port}-{port} is available; correct bind and ports" in result.stderr
    assert "b cannot reach host a: no port in" in result.stdout
    assert "host b: cannot listen on bind = 192.0.2.7: Cannot assign requested address" in result.stderr


def test_network_file_is_written_only_if_all_links_were_measured(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentral.launch.doctor.examination.ALL_HOSTS_MIN_S", 0.2)
    network = lab.path / "measured.toml"
    three = host_entry("a", "cores = 1") + host_entry("b", "share = 0.5") + host_entry("c", "nodes = [0, 5]")
    result = run_doctor(lab, three, "--write-network", str(network))
    assert result.exit_code == 0, result.output
    assert f'network={{name="file", path="{network}"}}' in result.stdout
    measured = tomllib.loads(network.read_text())
    assert measured["host"][0] == {"name": "a", "cores": 1}
    assert measured["host"][1]["share"] == 0.5
    assert measured["host"][2]["nodes"] == [0, 5]
    model = File(path=str(network)).build(8, Seeds(1))
    assert model.hosts is not None
    assert [node for node, name in enumerate(model.hosts) if name == "c"] == [0, 5]
    assert np.isfinite(model.uncontended_bps[0, 1])

    network.unlink()
    unbindable_host = '[[host]]\nname = "d"\nbind = "192.0.2.7"\n'
    result = run_doctor(lab, host_entry("a") + unbindable_host, "--write-network", str(network))
    assert result.exit_code == 3
    assert f"{network} was not written: from a to d: cannot listen on bind = 192.0.2.7" in result.stderr
    assert not network.exists()


@pytest.mark.parametrize(
    ("hosts", "expected_error"),
    [
        ((Host(name="a"),), "has no network to measure"),
        ((Host(name="a"), Host(name="b", regions=("tokyo",))), 'hosts = ["b"]: the hosts list regions'),
    ],
)
def test_network_measurement_rejects_a_single_host_and_regions(
    hosts: tuple[Host, ...], expected_error: str
) -> None:
    with pytest.raises(ConfigError, match=re.escape(expected_error)):
        measured_network.check_hosts(Hosts(hosts=hosts, source="test"))


def test_experiment_is_validated_before_hosts_are_contacted(lab: Lab) -> None:
    result = run_doctor(lab, host_entry("a") + host_entry("b"), "--set", "train.lr=-1")
    assert (result.exit_code, result.stdout) == (2, "")
    assert "asking" not in result.stderr


def test_doctor_checks_the_local_machine_by_default() -> None:
    result = CliRunner().invoke(app, ["doctor"])
    assert result.exit_code == 0, result.output
    assert result.stdout.splitlines()[-1] == "all checks passed: quickstart can run on this machine"


@pytest.mark.parametrize(
    ("arguments", "expected_error"),
    [
        (("--hosts", "absent"), "No such file"),
        (("--slurm",), "salloc -N 3"),
        (("--write-network", "new.toml"), "no effect without --hosts"),
    ],
)
def test_invalid_options_are_rejected(
    arguments: tuple[str, ...], expected_error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SLURM_JOB_NODELIST", raising=False)
    result = CliRunner().invoke(app, ["doctor", *arguments])
    assert (result.exit_code, result.stdout) == (2, "")
    assert expected_error in result.stderr
