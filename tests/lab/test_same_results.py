"""Results are bit-identical regardless of node placement and of other activity on the hosts."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.lab.experiments import (
    add_brake,
    digits_experiment,
    finite_experiment,
    long_experiment,
    short_experiment,
)
from tests.lab.fixtures import reset_lab
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.launching import START_TIMEOUT_S, Results, Run, inline_results, pause_node
from tests.lab.requirements import find_compiler
from tests.support.lab_faults import IDEAL_NETWORK, SPLIT
from tests.support.tiers import mark_exhaustive
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(600)]
EXPERIMENTS = {"quadratic": short_experiment(), "digits": digits_experiment()}


@pytest.fixture(scope="module")
def here(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Results]:
    """A function that returns the results of the named experiment with the inline executor."""
    return cache(lambda name: inline_results(tmp_path_factory.mktemp("here"), EXPERIMENTS[name]))


@pytest.fixture(scope="module")
def hosts(request: pytest.FixtureRequest) -> Lab:
    """Start the hosts before the test, so that they do not count as its leaks."""
    return request.getfixturevalue(request.param)


@pytest.fixture
def lab(hosts: Lab) -> Iterator[Lab]:
    yield hosts
    reset_lab(hosts)


def check_all_hosts(lab: Lab, folder: Path, experiment: str, expected: Results) -> None:
    """Run ``experiment``, and check that every host gets nodes and the results are as expected."""
    hosts = write_hosts(lab, folder / "hosts.toml")
    with Run(folder, experiment, "--hosts", hosts, *SPLIT, report=True) as run:
        assert run.wait_for_exit(300) == 0, run.output
        assert run.results == expected
        assert all(run.nodes_on(name) for name in lab.addresses)
        assert (run.run_folder / "report.html").exists()


@pytest.mark.parametrize("work", mark_exhaustive(EXPERIMENTS, except_for=["quadratic"]))
@pytest.mark.parametrize(
    "hosts", mark_exhaustive(["three_hosts", "ten_hosts"], except_for=["three_hosts"]), indirect=True
)
def test_three_and_ten_hosts(lab: Lab, work: str, here: Callable[[str], Results], tmp_path: Path) -> None:
    check_all_hosts(lab, tmp_path, EXPERIMENTS[work], here(work))


def test_postponed_trainings_on_three_hosts(
    lab3: Lab, here: Callable[[str], Results], tmp_path: Path
) -> None:
    """The brake makes the trainings so long that the synchronous nodes announce their messages first."""
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    experiment = add_brake(EXPERIMENTS["quadratic"], tmp_path / "never created")
    with Run(tmp_path, experiment, "--hosts", hosts, *SPLIT) as run:
        assert run.wait_for_exit(300) == 0, run.output
        assert run.results == here("quadratic")


@pytest.mark.exhaustive(reason="its smallest case needs about 15 s of CPU time")
def test_code_is_copied_to_hosts_only_once(lab3: Lab, tmp_path: Path) -> None:
    """The hosts start without any code of this project."""
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", folder="/srv/fresh")
    for times in (1, 0):
        with Run(tmp_path / str(times), finite_experiment(2), "--hosts", hosts, *IDEAL_NETWORK) as run:
            assert run.wait_for_exit(300) == 0, run.output
            assert run.output.count("copying the code to h1, h2, h3") == times


@pytest.mark.exhaustive(reason="two runs on three hosts must be long enough to overlap")
def test_concurrent_runs_on_the_same_hosts_do_not_interfere(lab3: Lab, tmp_path: Path) -> None:
    """Two runs overlap in their second arm, and each gives the same results as when run alone."""
    expected = inline_results(tmp_path / "here", long_experiment(1000))
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    with (
        Run(tmp_path / "one", long_experiment(1000), "--hosts", hosts, *SPLIT) as one,
        Run(tmp_path / "other", long_experiment(1000), "--hosts", hosts, *SPLIT) as other,
    ):
        with ExitStack() as stack:
            for run in (one, other):
                # An earlier pause could interrupt a handshake, which counts as a refused connection.
                run.wait_for_rounds(100, arm="asynchronous", timeout_s=300)
                stack.enter_context(pause_node(lab3, run, 1, "asynchronous"))
            assert {run.manifest["state"] for run in (one, other)} == {"running"}
        for run in (one, other):
            assert run.wait_for_exit(300) == 0, run.output
            assert run.results == expected
            ends = [lines[-1] for arm in expected for lines in run.node_events(arm).values()]
            assert {line["event"] for line in ends} == {"end"}
            assert not [line for line in ends if any(key.startswith("refused_") for key in line)]


def read_header(run: Run, host: str) -> dict[str, Any]:
    """Return the log header of one node on ``host``."""
    return run.node_events("synchronous")[min(run.nodes_on(host))][0]


LISTENER = """
import socket, sys
held = [socket.create_server((sys.argv[1], int(port))) for port in sys.argv[2:]]
print("held", flush=True)
sys.stdin.read()
"""


@contextmanager
def occupy_ports(lab: Lab, i: int, ports: range) -> Iterator[None]:
    """Occupy ``ports`` on host ``i`` with another process for the duration of the block."""
    command = [sys.executable, "-P", "-c", LISTENER, lab.addresses[f"h{i}"], *map(str, ports)]
    with subprocess.Popen(
        lab.host(i).wrap_command(*command), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "held\n"
        yield


def listening_ports(lab: Lab, i: int) -> set[int]:
    """Return the TCP ports that are listening on the address of host ``i``."""
    address = lab.addresses[f"h{i}"]
    lines = lab.exec(i, "ss", "-Hltn", "src", address).stdout.splitlines()
    return {int(line.split()[3].rpartition(":")[2]) for line in lines}


@pytest.mark.exhaustive(reason="its smallest case needs about 18 s of CPU time")
def test_clocks_minutes_apart_and_occupied_ports(
    lab3: Lab, here: Callable[[str], Results], tmp_path: Path
) -> None:
    """Clock skew does not change the results, and ports that are in use are skipped."""
    if find_compiler() is None:
        pytest.skip("no C compiler; apt-get install tcc")
    lab3.host(2).clock_skew(+240)
    lab3.host(3).clock_skew(-240)
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", ports="20000-20019")
    taken = range(20000, 20010)
    with (
        occupy_ports(lab3, 2, taken),
        Run(tmp_path / "run", short_experiment(), "--hosts", hosts, *SPLIT) as run,
    ):
        seen = wait_for("nobody listens", lambda: listening_ports(lab3, 2) - {22, *taken}, START_TIMEOUT_S)
        assert run.wait_for_exit(300) == 0, run.output
        assert run.results == here("quadratic")
        began = {name: read_header(run, name)["start_unix_s"] for name in ("h1", "h2", "h3")}
    assert 180 < began["h2"] - began["h1"] < 300  # the clocks really were skewed
    assert -300 < began["h3"] - began["h1"] < -180
    assert seen <= set(range(20010, 20020))
