"""``decentral doctor`` on emulated hosts, each with its own sshd, address, disk and bandwidth."""

from __future__ import annotations

import json
import re
import sys
import time
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from typer.testing import CliRunner, Result

from decentral.launch.cli import app
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.requirements import find_compiler

pytestmark = pytest.mark.lab
SLOW_MBPS = 20.0
SMALL = """
name = "small"
nodes = 8
algorithm = "dpsgd"
topology = { name = "regular", degree = 4 }
data = "digits"
train = { lr = 0.05, batch = 8, local_steps = 1 }
network = { name = "star", stragglers = 2 }
compute.time_per_round = 0.1
run = { max_rounds = 2, test_after = 2 }
"""
LIST_FILES_COMMAND = "ls -A ~ ~/.cache /tmp /dev/shm 2>&1; true"


def run_doctor(hosts: Path, *arguments: str) -> Result:
    return CliRunner().invoke(app, ["doctor", "--hosts", str(hosts), *arguments], env={"COLUMNS": "300"})


def parse_bandwidths(text: str) -> dict[tuple[str, str], float]:
    """Return the measured Mbit/s in the doctor's output, by sender and receiver."""
    found = re.findall(r"^ (h\d+) +(h\d+) +[\d.e-]+ ms +([\d.e+]+) Mbit/s", text, re.MULTILINE)
    return {(sender, receiver): float(rate) for sender, receiver, rate in found}


def test_checks_pass_and_a_slow_link_is_measured(lab3: Lab, tmp_path: Path) -> None:
    lab3.limit_bandwidth(2, SLOW_MBPS)
    before = lab3.ssh(2, LIST_FILES_COMMAND)
    result = run_doctor(write_hosts(lab3, tmp_path / "hosts.toml", ports="20000-20099"), "--all-pairs")
    assert result.exit_code == 0, result.output
    assert "all checks passed: quickstart can run on these 3 hosts" in result.stdout
    for i in (1, 2, 3):
        assert re.search(
            rf"^ h{i} +yes +root .* {re.escape(lab3.network.address(i))} ", result.stdout, re.MULTILINE
        )
    measured = parse_bandwidths(result.stdout)
    assert len(measured) == 6
    for pair, rate in measured.items():
        # Load on the machine can only lower the measured bandwidth.
        if "h2" in pair:
            assert 0.3 < rate < 1.05 * SLOW_MBPS, measured
    assert max(rate for pair, rate in measured.items() if "h2" not in pair) > 1.05 * SLOW_MBPS, measured
    assert lab3.ssh(2, LIST_FILES_COMMAND) == before, "doctor left files on the host"


@pytest.mark.exhaustive(reason="it measures bandwidths, which a busy machine lowers")
def test_runs_are_emulated_on_the_network_that_was_measured(
    lab3: Lab, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host's measured bandwidth is capped by the total of the others: h1 gets 75, not 150 Mbit/s."""
    monkeypatch.setattr("decentral.launch.doctor.examination.TRIES", 1)
    for i, mbps in enumerate((150.0, 50.0, 25.0), start=1):
        lab3.limit_bandwidth(i, mbps)
    cores = {i: {"cores": 2 if i == 1 else 1} for i in (1, 2, 3)}
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", extra=cores)
    network = tmp_path / "measured.toml"
    result = run_doctor(hosts, "--write-network", str(network))
    assert result.exit_code == 0, result.output
    found = tomllib.loads(network.read_text())
    assert found["host"] == [{"name": f"h{i}", "cores": 2 if i == 1 else 1} for i in (1, 2, 3)]
    expected: dict[str, Any] = {"uplink_mbps": [75, 50, 25], "downlink_mbps": [75, 50, 25]}
    expected["pair_mbps"] = [[0, 50, 25], [50, 0, 25], [25, 25, 0]]
    for key, mbps in expected.items():
        # Load on the machine can only lower the measured bandwidth.
        ratio = np.divide(found[key], np.maximum(mbps, 1e-9))[np.array(mbps) > 0]
        assert ((ratio > 0.4) & (ratio < 1.25)).all(), found
    assert 0 < found["latency_ms"][0][1] < 10

    (setting,) = re.findall(r"^--set '(.*)'$", result.stdout, re.MULTILINE)
    (tmp_path / "small.toml").write_text(SMALL)
    command = ["run", str(tmp_path / "small.toml"), "--executor", "inline", "--out", str(tmp_path / "runs")]
    assert (run_result := CliRunner().invoke(app, [*command, "--set", setting])).exit_code == 0, (
        run_result.output
    )
    (log,) = (tmp_path / "runs").glob("*/*/*/network.jsonl")
    header = json.loads(log.read_text().splitlines()[0])
    assert header["hosts"] == ["h1"] * 4 + ["h2"] * 2 + ["h3"] * 2


def test_each_misconfigured_host_is_reported_with_its_problems(lab3: Lab, tmp_path: Path) -> None:
    extra = {
        1: {"python": "/usr/bin/env"},
        2: {
            "bind": lab3.network.address(3),
            "data": "/data of $(nobody)",
            "folder": "/srv/fixed/here",
        },
        3: {"folder": "/srv/small"},
    }
    lab3.host(2).make_read_only("/srv/fixed")
    lab3.host(3).mount_small_disk("/srv/small", 1)
    lab3.exec(3, "dd", "if=/dev/zero", "of=/srv/small/file", "bs=64k", "count=64", check=False)
    result = run_doctor(write_hosts(lab3, tmp_path / "hosts.toml", extra=extra))
    assert result.exit_code == 3, result.output
    for message in (
        "host h1: no Python 3.11 or newer",
        "host h2: cannot write in /srv/fixed/here: Read-only file system",
        f"host h2: cannot listen on bind = {lab3.network.address(3)}: Cannot assign requested address",
        "host h2: data = '/data of $(nobody)' is not a folder on that host",
        "host h3: cannot write in /srv/small: No space left on device",
    ):
        assert message in result.stderr


def test_clock_skew_is_reported(lab3: Lab, tmp_path: Path) -> None:
    if find_compiler() is None:
        pytest.skip("no C compiler; apt-get install tcc")
    lab3.host(3).clock_skew(300)
    result = run_doctor(write_hosts(lab3, tmp_path / "hosts.toml"))
    assert result.exit_code == 0, result.output
    (ahead,) = re.findall(r"^the clock of h3 is ([\d.]+) s ahead\.", result.stdout, re.MULTILINE)
    assert 295 < float(ahead) < 305
    assert "the clock of h1" not in result.stdout


def test_unreachable_hosts_are_reported_within_a_minute(lab3: Lab, tmp_path: Path) -> None:
    lab3.power_cut(2)
    lab3.pull_cable(3)
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", python=sys.executable)
    began_s = time.monotonic()
    result = run_doctor(hosts)
    assert time.monotonic() - began_s < 60
    assert result.exit_code == 3
    assert re.search(r"^ h1 +yes ", result.stdout, re.MULTILINE)
    for i in (2, 3):
        assert re.search(rf"^host h{i}: .*(ssh: connect|no answer within)", result.stderr, re.MULTILINE)
