"""Runs on a local three-node Ray cluster: bit-identical results, failure causes and cleanup."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest

from decentral.launch.hosts.deploy import RemoteStarter
from decentral.launch.hosts.hosts import Host, Ray
from decentral.launch.hosts.ray_channel import SOCKET_VARIABLE
from decentral.launch.hosts.remote import spawn, terminate
from decentral.launch.hosts.software import Software
from tests.lab.experiments import SWEEP, endless_experiment, finite_experiment, short_experiment
from tests.lab.launching import START_TIMEOUT_S, Run, has_active_job, inline_results, summarize_run
from tests.support.fleets import clean_up_after_killed_agent
from tests.support.folder_hosts import Lab, checkout, lab
from tests.support.lab_faults import (
    RECOVER_QUICKLY,
    SPLIT,
    STOP_ON_FAILURE,
    assert_finishes_undisturbed,
    run_undisturbed,
)
from tests.support.waiting import wait_for

__all__ = ["checkout", "lab"]

pytestmark = [
    pytest.mark.skipif(find_spec("ray") is None, reason="ray is not installed; pip install 'ray[client]'"),
    pytest.mark.alone,
    pytest.mark.timeout(300),
]
NODES = 6
GPUS = "2,3"
EXIT_TIMEOUT_S = 15.0
"""Agents exit when their channel closes, or at the latest after ``run.outage_timeout_s``."""
CLUSTER = """
import json, sys
from ray._private.node import Node
from ray.cluster_utils import Cluster
# Ray's API server asks the metadata services of clouds, even without a dashboard and usage statistics.
Node.start_api_server = lambda *_, **__: None
cluster, raylets = Cluster(), {}
for _ in range(3):
    node = cluster.add_node(
        num_cpus=1, object_store_memory=80 << 20, include_dashboard=False, node_ip_address="127.0.0.1"
    )
    raylets[node.node_id] = node.all_processes["raylet"][0].process.pid
print(json.dumps([cluster.address, raylets]), flush=True)
sys.stdin.read()
cluster.shutdown()
"""
WAIT_FOR_NODE_LOSS = """
import ray, sys, time
ray.init("auto")
while sum(node["Alive"] for node in ray.nodes()) > int(sys.argv[1]):
    time.sleep(0.2)
"""
"""A script that exits once Ray has noticed which nodes were killed."""


@contextmanager
def start_cluster() -> Iterator[dict[str, int]]:
    """Start a cluster that ``--ray auto`` finds, and yield each raylet's PID by Ray node ID.

    The first entry is the head node.
    """
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(prefix="r") as folder:
        patch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # otherwise Ray uses non-loopback addresses
        patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
        patch.setenv("RAY_TMPDIR", folder)
        patch.setenv("RAY_num_workers_soft_limit", "0")  # keep no idle worker processes
        patch.setenv("CUDA_VISIBLE_DEVICES", GPUS)
        patch.setenv("RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO", "1")  # the behavior of older Ray versions
        command = [sys.executable, "-c", CLUSTER]
        with subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        ) as cluster:
            assert cluster.stdout is not None
            address, found = json.loads(cluster.stdout.readline())
            patch.setenv("RAY_ADDRESS", address)
            yield found
            cluster.communicate()


@pytest.fixture(scope="module")
def raylets() -> Iterator[dict[str, int]]:
    """A cluster that the tests share. See ``start_cluster``."""
    with start_cluster() as found:
        yield found


@pytest.mark.exhaustive(reason="it needs a Ray cluster of its own, because it kills a node")
def test_spread_job_restarts_without_a_lost_ray_node(tmp_path: Path) -> None:
    """This test has its own cluster, because the shared one has no node to spare."""
    experiment = finite_experiment(250)
    expected = run_undisturbed(tmp_path / "here", experiment)
    with (
        start_cluster() as found,
        Run(tmp_path / "run", experiment, "--ray", "auto", *SPLIT, *RECOVER_QUICKLY) as run,
    ):
        run.wait_for_checkpoints()
        ray_node_id = kill_last_ray_node(found)
        assert_finishes_undisturbed(run, expected)
        assert ray_node_id[:8] in run.restarts[0]["cause"]
        assert run.restarts[0]["rounds"] > 0
    clean_up_after_killed_agent()


@pytest.mark.exhaustive(reason="its smallest case needs about 18 s of CPU time")
@pytest.mark.parametrize("network", ["emulated", "real"])
def test_the_same_bits_as_in_one_process(network: str, raylets: dict[str, int], tmp_path: Path) -> None:
    expected = inline_results(tmp_path / "inline", short_experiment(5))
    options = SPLIT if network == "emulated" else ("--set", "network=real")
    with Run(tmp_path / "ray", short_experiment(5), "--ray", "auto", *options) as run:
        assert run.wait_for_exit(200) == 0, run.output
        assert len(run.manifest["hosts"]) == 3
        assert run.digests("synchronous") == expected["synchronous"][0]
        assert run.results == expected or network == "real"


@pytest.fixture
def host(raylets: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    """A host of the Ray cluster, reached through a Ray driver that ends with the test."""
    exit_handlers = list[Callable[[], object]]()
    monkeypatch.setattr("atexit.register", exit_handlers.append)
    monkeypatch.setenv(SOCKET_VARIABLE, "")
    try:
        yield Ray().find_hosts("auto").hosts[-1]
    finally:
        for end_driver in exit_handlers:
            end_driver()


def test_a_node_gets_code_and_packages(host: Host, lab: Lab, tmp_path: Path) -> None:
    """Code and packages are copied to a Ray node that cannot see the launcher's."""
    host = host.model_copy(update={"folder": str(tmp_path / "node")})
    starter = RemoteStarter(Ray(), Software(root=lab.checkout))
    with starter.prepare([host], lambda _: None, lambda: None) as places:
        place = places[host.name]
    assert {path.name.partition("-")[0] for path in Path(place.folder).iterdir()} == {".lock", "code", "env"}
    assert Path(place.code, "decentral", "launch", "run.sh").read_text() == "echo\n"


def test_a_program_sees_the_gpus_of_its_node(host: Host) -> None:
    """The program reserves no GPUs, because other jobs may share them."""
    with spawn(Ray().remote_command(host, ["sh", "-c", "echo $CUDA_VISIBLE_DEVICES"])) as client:
        assert client.communicate(timeout=60)[0].decode().strip() == GPUS


def test_remote_program_exits_when_its_channel_closes(host: Host) -> None:
    """This includes a program that ignores its input. Otherwise its caller would wait forever."""
    command = Ray().remote_command(host, ["sh", "-c", "echo $$; exec sleep 1000"])
    with spawn(command, stderr=subprocess.DEVNULL) as client:
        assert client.stdout is not None
        program = psutil.Process(int(client.stdout.readline()))
        terminate(client)
        assert client.stdout.read() == b""
    wait_for("the program", lambda: not program.is_running(), EXIT_TIMEOUT_S)


def test_nothing_survives_a_killed_launcher(raylets: dict[str, int], tmp_path: Path) -> None:
    with Run(tmp_path, endless_experiment(nodes=NODES), "--ray", "auto", *SPLIT) as run:
        run.wait_for_first_round(NODES)
        nodes = [psutil.Process(lines[0]["pid"]) for lines in run.node_events().values()]
        parents = [each for node in nodes for each in node.parents()]
        # The title may end in a method name.
        actors = [each for each in parents if each.cmdline()[0].startswith("ray::ProcessActor")]
        assert actors
        run.process.kill()
        processes = {*nodes, *actors}
        wait_for(
            "processes of a killed launcher",
            lambda: not any(each.is_running() for each in processes),
            EXIT_TIMEOUT_S,
        )


def kill_last_ray_node(raylets: dict[str, int]) -> str:
    """Kill all processes of the last Ray node, and return that node's ID."""
    ray_node_id, raylet = raylets.popitem()
    parent = psutil.Process(raylet)
    for process in [parent, *parent.children(recursive=True)]:
        os.kill(process.pid, signal.SIGKILL)
    return ray_node_id


@pytest.mark.exhaustive(reason="it kills a node of the Ray cluster, which is slow to notice the loss")
def test_a_lost_ray_node_is_the_cause(raylets: dict[str, int], tmp_path: Path) -> None:
    with Run(
        tmp_path, endless_experiment(nodes=NODES, on_node_failure="stop"), "--ray", "auto", *SPLIT
    ) as run:
        run.wait_for_first_round(NODES)
        ray_node_id = kill_last_ray_node(raylets)
        assert run.wait_for_exit() == 4, run.output
        cause = run.manifest["jobs"][0]["cause"]
        assert re.match(rf"agent on host \S+-{ray_node_id[:8]} .*(Ray lost the node|is lost)", cause), cause
    clean_up_after_killed_agent()


@pytest.mark.exhaustive(reason="eight jobs must train long enough to lose a node of the Ray cluster")
def test_jobs_of_a_lost_ray_node_move_to_other_hosts(raylets: dict[str, int], tmp_path: Path) -> None:
    """The Ray node is lost because all of its processes are killed."""
    with Run(tmp_path / "here", SWEEP, "--executor", "inline", *STOP_ON_FAILURE) as inline_run:
        assert inline_run.wait_for_exit(200) == 0, inline_run.output
    subprocess.run([sys.executable, "-c", WAIT_FOR_NODE_LOSS, str(len(raylets))], check=True)
    with Run(tmp_path / "run", SWEEP, "--ray", "auto", *STOP_ON_FAILURE) as run:
        victims = [host["host"] for host in run.manifest["hosts"] if list(raylets)[-1][:8] in host["host"]]
        wait_for("nothing runs there", lambda: has_active_job(run, *victims), START_TIMEOUT_S)
        kill_last_ray_node(raylets)
        assert run.wait_for_exit(200) == 0, run.output
        assert "the job will be restarted" in run.output
        assert summarize_run(run) == summarize_run(inline_run)
    clean_up_after_killed_agent()
