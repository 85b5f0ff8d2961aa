"""Runs on hosts whose firewalls allow only ssh, and on the same hosts with open ports."""

from __future__ import annotations

import re
import shutil
from contextlib import contextmanager

import pytest

from tests.lab.hosts_file import write_hosts
from tests.lab.launching import Run, inline_results, run_cli
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]

ONLY_SSH = """
table inet only_ssh {
  chain input {
    type filter hook input priority 0; policy drop;
    iifname "lo" accept
    tcp dport 22 accept
  }
}
"""
SLOW_TASK = """
import time
from dataclasses import dataclass

from decentral.tasks.synthetic import Quadratic


class Slowed:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


class SlowLearner(Slowed):
    def train(self, steps, *arguments, **options):
        time.sleep(0.1 * steps)
        return self.inner.train(steps, *arguments, **options)

    def maker(self):
        return None


class SlowLoaded(Slowed):
    def learner(self, shard, sgd):
        return SlowLearner(self.inner.learner(shard, sgd))


@dataclass(frozen=True, kw_only=True)
class Task(Quadratic):
    def load(self):
        return SlowLoaded(super().load())
"""
EXPERIMENT = """
name = "slow"
nodes = 6
algorithm = "dpsgd"
topology = "ring"
data.name = "slow_steps:Task"
train = { lr = 0.05, batch = 2, local_steps = 2 }
run = { max_rounds = 2 }
"""
"""One job with long rounds, which three hosts with one core each should split."""


@contextmanager
def allow_only_ssh(lab, *numbers):
    if shutil.which("nft", path="/usr/sbin:/sbin:/usr/bin") is None:
        pytest.skip("the package nftables is not installed")
    for i in numbers:
        lab.exec(i, "nft", ONLY_SSH)
    try:
        yield
    finally:
        for i in numbers:
            lab.exec(i, "nft", "delete table inet only_ssh")


def prepare(folder):
    folder.mkdir()
    (folder / "slow_steps.py").write_text(SLOW_TASK, encoding="utf-8")
    return folder


@pytest.mark.exhaustive(reason="its smallest case needs about 19 s of CPU time")
def test_a_job_is_split_only_if_the_hosts_can_connect(lab3, tmp_path):
    expected = inline_results(prepare(tmp_path / "here"), EXPERIMENT)
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", cores=1)
    with Run(prepare(tmp_path / "open"), EXPERIMENT, "--hosts", hosts) as run:
        assert run.wait_for_exit(300) == 0, run.output
        assert run.manifest["jobs"][0]["placement"] == {"h1": "0-1", "h2": "2-3", "h3": "4-5"}
        assert run.results == expected
    with (
        allow_only_ssh(lab3, 1, 2, 3),
        Run(prepare(tmp_path / "closed"), EXPERIMENT, "--hosts", hosts) as run,
    ):
        assert run.wait_for_exit(300) == 0, run.output
        assert "runs entirely on one of 3 hosts, because h1 cannot connect to h2" in run.output
        assert run.results == expected


def test_a_required_split_names_the_hosts_that_cannot_connect(lab3, tmp_path):
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", ports="20000-20019")
    options = "--hosts", hosts, "--spread", "nodes"
    with allow_only_ssh(lab3, 2), Run(prepare(tmp_path / "run"), EXPERIMENT, *options) as run:
        assert run.wait_for_exit(120) == 3, run.output
        assert f"h1 cannot connect to h2 ({lab3.addresses['h2']} port 20000): timed out" in run.output
        assert "open a range of TCP ports" in run.output


@pytest.mark.exhaustive(reason="it examines three hosts three times, and waits for their timeouts")
def test_doctor_and_validate_choose_as_the_run_does(lab3, tmp_path):
    experiment = prepare(tmp_path / "study") / "slow.toml"
    experiment.write_text(EXPERIMENT, encoding="utf-8")
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", cores=1)
    for command in ("validate", "doctor"):
        assert "the nodes of each job are spread" in run_cli(command, experiment, "--hosts", hosts).stdout
    with allow_only_ssh(lab3, 1, 2, 3):
        doctor = run_cli("doctor", experiment, "--hosts", hosts)
    assert doctor.returncode == 0, doctor.stdout
    assert re.search("runs entirely on one of 3 hosts, because host h. cannot reach", doctor.stdout)


@pytest.mark.exhaustive(reason="its smallest case needs about 11 s of CPU time")
def test_a_host_that_is_lost_while_it_is_timed_does_not_end_the_run(lab3, tmp_path):
    expected = inline_results(prepare(tmp_path / "here"), EXPERIMENT)
    folder = prepare(tmp_path / "cut")
    hang = "if platform.node() == 'h3': open('/tmp/timed', 'w').close(); time.sleep(60)\n        time.sleep("
    module = "import platform" + SLOW_TASK.replace("time.sleep(", hang)
    (folder / "slow_steps.py").write_text(module, encoding="utf-8")
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", cores=1)
    with Run(folder, EXPERIMENT, "--hosts", hosts, "--set", "run.outage_timeout_s=8") as run:
        wait_for("h3 is timed", lab3.disk(3, "/tmp/timed").exists, 120)
        lab3.power_cut(3)
        assert run.wait_for_exit(300) == 0, run.output
        assert "host h3: its agent is lost" in run.output
        assert run.results == expected
