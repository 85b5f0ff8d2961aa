"""Hosts that are already set up start their agents with one login, while the jobs are validated."""

from __future__ import annotations

import sys
from collections.abc import Callable
from operator import gt
from pathlib import Path

import pytest

from decentral.errors import ConfigError, PreflightError
from decentral.launch.hosts.hosts import Host, Hosts
from decentral.launch.plan.study import load_study_file
from decentral.launch.runs import session
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import run_experiment
from tests.support.folder_hosts import Lab
from tests.support.harness import SilentDisplay
from tests.support.paths import ROOT
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

EXPERIMENT = """
name = "work"
nodes = 2
seeds = [1, 2]
data = { name = "quadratic", d = 4 }
train = { lr = 0.05, batch = 1, local_steps = 1 }
run = { max_rounds = 2, test_after = 1 }
[[arm]]
name = "alone"
algorithm = "alone"
"""
HOST_NAMES = ("h1", "h2")


@pytest.fixture
def lab(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Lab:
    fake_hosts = Lab(tmp_path / "hosts", ROOT, monkeypatch)
    for name in HOST_NAMES:
        fake_hosts.host(name)
        (fake_hosts.path / name / "login").write_text("echo >> logins\n")
    return fake_hosts


@pytest.fixture
def run(tmp_path: Path) -> Callable[..., Path]:
    def run(names: tuple[str, ...] = HOST_NAMES) -> Path:
        file = tmp_path / "work.toml"
        file.write_text(EXPERIMENT)
        hosts = Hosts(hosts=tuple(Host(name=name, python=sys.executable) for name in names), source="test")
        options = RunOptions(tmp_path / "out", ("decentral",), "inline", hosts=hosts, report=False)
        return run_experiment(load_study_file(file), options, SilentDisplay())

    return run


def count_logins(lab: Lab) -> list[int]:
    files = [lab.path / name / "logins" for name in HOST_NAMES]
    return [file.read_text().count("\n") if file.exists() else 0 for file in files]


def make_validation_fail(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make job validation fail, but only after the launcher has logged in to every host."""
    before = count_logins(lab)

    def check_all(*_: object, **__: object) -> None:
        wait_for("logins", lambda: all(map(gt, count_logins(lab), before)), 60)
        raise ConfigError("no")

    monkeypatch.setattr(session, "check_with_data", check_all)


def test_prepared_hosts_need_only_one_login(lab: Lab, run: Callable[..., Path]) -> None:
    run()
    before = count_logins(lab)
    assert len([*run().glob("alone/seed-*/models/*.npy")]) == 4
    assert count_logins(lab) == [count + 1 for count in before]


def test_rejected_run_copies_nothing_and_leaves_nothing(
    lab: Lab, run: Callable[..., Path], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with monkeypatch.context() as first:
        make_validation_fail(lab, first)
        with pytest.raises(ConfigError):
            run()
    assert not (lab.path / "h1" / ".cache").exists()
    assert not (tmp_path / "out").exists()
    run()
    make_validation_fail(lab, monkeypatch)
    with pytest.raises(ConfigError):
        run()  # after every test, a fixture checks that no agent is left


def test_config_error_takes_precedence_over_an_unreachable_host(
    lab: Lab, run: Callable[..., Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(PreflightError, match=r"host h3: .*Connection refused"):
        run(("h3",))
    make_validation_fail(lab, monkeypatch)
    with pytest.raises(ConfigError):
        run((*HOST_NAMES, "h3"))
