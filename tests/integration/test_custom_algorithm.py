"""A custom algorithm next to its experiment file runs locally and on hosts that lack the module."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from decentral.errors import PreflightError
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.user_code.user_modules import Module, UserModules
from tests.support.custom_algorithm import HELPER, write_custom_experiment
from tests.support.fleets import make_loopback_hosts
from tests.support.folder_hosts import Lab
from tests.support.paths import ROOT

pytestmark = pytest.mark.slow

HOSTS = f"""[defaults]
python = {json.dumps(sys.executable)}
[[host]]
name = "h1"
bind = "127.0.0.1"
[[host]]
name = "h2"
bind = "127.0.0.2"
"""
ABSENT_LAUNCHER = {"host": "elsewhere", "pid": 1, "started": 1}


def launch(*arguments: str | Path) -> str:
    """Run ``decentral run`` from an unrelated working directory, and return its output."""
    result = subprocess.run(
        [sys.executable, "-P", "-m", "decentral", "run", *map(str, arguments)],
        check=False,
        cwd="/",
        timeout=600,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT), "COLUMNS": "300"},
    )
    assert result.returncode == 0, result.stdout
    return result.stdout


def load_single_run(out: Path) -> tuple[Path, dict[str, Any]]:
    """Return the only run folder in ``out`` and its manifest."""
    (path,) = out.glob("*/manifest.json")
    return path.parent, json.loads(path.read_text())


def read_models(run: Path) -> list[bytes]:
    return [path.read_bytes() for path in sorted(run.glob("*/seed-1/models/*.npy"))]


@pytest.mark.exhaustive(reason="its smallest case needs about 10 s of CPU time")
@pytest.mark.timeout(900)
def test_custom_algorithm_runs_locally_on_hosts_and_after_resume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    toml = write_custom_experiment(tmp_path / "mine")
    launch(toml, "--no-report", "--out", tmp_path / "here")
    run, manifest = load_single_run(tmp_path / "here")
    modules = manifest["modules"]
    assert {name: entry["folder"] for name, entry in modules.items()} == dict.fromkeys(
        ("my_average", "my_rumor"), str(toml.parent)
    )
    assert len(read_models(run)) == 6

    lab = Lab(tmp_path / "hosts", ROOT, monkeypatch)
    for name in ("h1", "h2"):
        lab.host(name)
    (tmp_path / "hosts.toml").write_text(HOSTS)
    launch(
        toml,
        "--no-report",
        "--out",
        tmp_path / "there",
        "--hosts",
        tmp_path / "hosts.toml",
        "--spread",
        "nodes",
    )
    remote_run, remote_manifest = load_single_run(tmp_path / "there")
    assert remote_manifest["modules"] == modules
    assert read_models(remote_run) == read_models(run)

    before = read_models(run)
    (toml.parent / "my_average.py").write_text(f"{HELPER}# changed\n")
    manifest["jobs"][0]["state"] = "waiting"
    manifest |= {"state": "running", "launcher": ABSENT_LAUNCHER}
    (run / "manifest.json").write_text(json.dumps(manifest))
    assert "continues with its own copy of my_average.py" in launch("--resume", run, "--no-report")
    assert read_models(run) == before


def test_hosts_that_lack_a_user_module_are_reported_at_startup() -> None:
    modules = UserModules((Module("my_absent", Path("/")),), ("my_absent",))
    executor = ClusterExecutor(make_loopback_hosts(2), LocalStarter(), user_modules=modules)
    try:
        with pytest.raises(PreflightError) as caught:
            executor.wait_for_hosts()
        for name in ("h1", "h2"):
            assert f"host {name}: module my_absent cannot be imported" in str(caught.value)
    finally:
        executor.close()
