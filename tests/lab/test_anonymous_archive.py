"""The anonymous archive of a run on three emulated hosts."""

from __future__ import annotations

import json
import shutil
import sys

import pytest

from tests.lab.hosts_file import write_hosts
from tests.lab.launching import run_cli
from tests.support.archives import HOSTS, USER, search_archive, unpack_archive, write_tuned_study
from tests.support.paths import ROOT

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]


@pytest.fixture
def machines(lab3):
    """Give the hosts names that cannot occur by chance."""
    names = [f"{name}-machine.wombat.example" for name in HOSTS]
    for number, name in enumerate(names, 1):
        lab3.exec(number, "hostname", name)
    yield names
    for number in (1, 2, 3):
        lab3.exec(number, "hostname", f"h{number}")


@pytest.mark.exhaustive(reason="tests/e2e/test_export.py does the same on hosts that are folders")
def test_no_byte_names_a_host_a_user_a_path_or_an_address(lab3, machines, tmp_path):
    project = write_tuned_study(tmp_path)
    keys = {number: {"name": name, "nodes": [number - 1]} for number, name in enumerate(HOSTS, 1)}
    hosts = write_hosts(lab3, project / "hosts.toml", extra=keys, folder=f"/home/{USER}/cache")
    result = run_cli("run", "study.toml", "--hosts", hosts, "--out", project / "runs", cwd=project)
    assert result.returncode == 0, result.stdout
    (run,) = project.glob("runs/study-*")
    for options in ([], ["--anonymous"]):
        result = run_cli("export", run, *options, cwd=tmp_path)
        assert result.returncode == 0, result.stdout
    assert "still contain" not in result.stdout
    addresses = [lab3.network.address(number) for number in (1, 2, 3)]
    names = [*HOSTS, *machines, *addresses, "wombat", USER, tmp_path, sys.prefix]
    assert {name for _, name in search_archive(tmp_path / "study.zip", names)} == set(map(str, names))
    assert not search_archive(tmp_path / "study-anonymous.zip", [*names, ROOT, "/home/", "/tmp/"])

    shutil.rmtree(tmp_path / "home")
    copy = unpack_archive(tmp_path / "study-anonymous.zip", tmp_path / "reviewer")
    assert json.loads((copy / "manifest.json").read_text())["launcher"] is None
    result = run_cli("repeat", copy, "--no-report", "--out", "again", cwd=copy.parent)
    assert "identical: 3 of 3 jobs" in result.stdout
    assert "WARNING: repeating" not in result.stdout
