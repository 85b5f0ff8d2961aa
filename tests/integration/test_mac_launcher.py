"""The simulated macOS launches runs on Linux hosts that cannot see its code, packages or run folder."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from decentral.errors import Interrupted
from tests.support.custom_algorithm import EXPERIMENT, write_custom_experiment
from tests.support.folder_hosts import Lab
from tests.support.other_platform import (
    MAC,
    ONLY_LINUX,
    ONLY_MAC,
    find_host_tag,
    install_package,
    make_package,
    publish_package,
    write_offline_login,
)
from tests.support.paths import ROOT
from tests.support.waiting import EXIT_TIMEOUT_S, have_all_exited, wait_for

pytestmark = [pytest.mark.linux, pytest.mark.slow]

MACOS = ROOT / "tests" / "platforms" / "macos"
MAC_LAUNCHER = """
import runpy, pytest
from decentral.launch.executors import job_loop
from decentral.launch.hosts.software import Software
from tests.support.other_platform import pretend_mac_packages

patch, look, write = pytest.MonkeyPatch(), Software.look_request, job_loop.write_atomically
pretend_mac_packages(patch)

def look_elsewhere(*arguments):
    request = look(*arguments)
    return request | {"files": {f"/Users/me{root}": names for root, names in request["files"].items()}}

patch.setattr(Software, "look_request", look_elsewhere)
# A host that does not find the job's ID in the run folder concludes that it cannot see that folder.
patch.setattr(job_loop, "write_atomically", lambda path, content: write(path, b""))
runpy.run_module("decentral", run_name="__main__")
"""
HELPER = """
import os, time
import fake_core
from decentral.mixing import Mixer, average as real_average

def average(*arguments, **options):
    if "HOLD" in os.environ:
        assert fake_core.BUILD == "linux"
        time.sleep(0.2 * os.path.exists(os.environ["HOLD"]))
    return real_average(*arguments, **options)
"""
"""A module of the user. On the hosts, it slows the nodes down while the file ``$HOLD`` exists."""


def read_models(out: Path) -> list[bytes]:
    return [path.read_bytes() for path in sorted(out.glob("*/*/seed-1/models/*.npy"))]


@pytest.mark.exhaustive(reason="it installs packages with pip, and then runs three times")
@pytest.mark.timeout(1200)
def test_a_mac_runs_interrupts_and_resumes_on_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    experiment = write_custom_experiment(tmp_path / "it's mine")
    experiment.write_text(
        EXPERIMENT.replace("max_rounds = 4", "max_rounds = 200") + "[checkpoint]\nevery = 4\n"
    )
    (experiment.parent / "my_average.py").write_text(HELPER)
    site, index, hold = tmp_path / "site-packages", tmp_path / "index", tmp_path / "hold"
    needs = [f"fake_metal{ONLY_MAC}", f"fake_cuda{ONLY_LINUX}"]
    install_package(site, make_package("fake_core", "1.0", MAC, "BUILD = 'mac'", needs))
    install_package(site, make_package("fake_metal", "1.0", MAC))
    publish_package(
        index, make_package("fake_core", "1.0", find_host_tag(), "from fake_cuda import BUILD", needs)
    )
    publish_package(index, make_package("fake_cuda", "1.0", find_host_tag(), "BUILD = 'linux'"))

    lab, hosts = Lab(tmp_path / "hosts", ROOT, monkeypatch), tmp_path / "hosts.toml"
    lab.host("h1")
    (lab.path / "h2").symlink_to("h1")  # With a shared home folder, pip runs only once.
    write_offline_login(lab.path / "h1")
    with (lab.path / "h1" / "login").open("a") as login:
        login.write(f"export HOLD='{hold}'\n")
    hosts.write_text("".join(f'[[host]]\nname = "h{n}"\nbind = "127.0.0.{n}"\n' for n in (1, 2)))
    linux = os.environ | {"PYTHONPATH": f"{ROOT}:{site}", "COLUMNS": "300"}
    mac = linux | {"PYTHONPATH": f"{ROOT}:{site}:{MACOS}", "PIP_CONFIG_FILE": os.devnull}
    mac |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(index)}

    def start_on_mac(*arguments: str | Path) -> subprocess.Popen[str]:
        command = [sys.executable, "-P", "-c", MAC_LAUNCHER, *map(str, arguments), "--hosts", str(hosts)]
        pipe, merged = subprocess.PIPE, subprocess.STDOUT
        return subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=merged, text=True, env=mac)

    def finish(launcher: subprocess.Popen[str], exit_code: int) -> str:
        output = launcher.communicate(timeout=600)[0]
        assert launcher.returncode == exit_code, output
        return output

    hold.touch()
    launcher = start_on_mac("run", experiment, "--out", tmp_path / "mac", "--no-report")
    index_files = "mac/*/*/seed-1/checkpoints/*/checkpoint.json"
    wait_for("a checkpoint", lambda: any(tmp_path.glob(index_files)) or launcher.poll() is not None, 600)
    launcher.send_signal(signal.SIGINT)
    output = finish(launcher, Interrupted.exit_code)
    assert "copying the code to h1, h2" in output
    assert "so this machine downloads the packages for Python 3." in output
    assert len(read_models(tmp_path / "mac")) < 6

    hold.unlink()
    (manifest,) = (tmp_path / "mac").glob("*/manifest.json")
    output = finish(start_on_mac("resume", manifest.parent, "--no-report"), 0)
    assert "resuming from checkpoint" in output
    assert "copying" not in output
    # The only allowed warning is about the checkout from which the tests run.
    warnings = [line for line in output.splitlines() if "WARNING" in line]
    assert all("uncommitted changes" in line for line in warnings), warnings
    reference = [
        "run",
        str(experiment),
        "--out",
        str(tmp_path / "linux"),
        "--no-report",
        "--executor",
        "inline",
    ]
    subprocess.run([sys.executable, "-P", "-m", "decentral", *reference], env=linux, check=True)
    assert len(read_models(tmp_path / "linux")) == 6
    assert read_models(tmp_path / "mac") == read_models(tmp_path / "linux")


def test_a_mac_measures_the_network_between_hosts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lab, hosts, network = Lab(tmp_path, ROOT, monkeypatch), tmp_path / "hosts.toml", tmp_path / "network.toml"
    hosts.write_text(
        "".join(f'[[host]]\nname = "{lab.host(n).name}"\nbind = "127.0.0.1"\n' for n in ("a", "b"))
    )
    command = [
        sys.executable,
        "-P",
        "-c",
        MAC_LAUNCHER,
        "doctor",
        "--hosts",
        hosts,
        "--write-network",
        network,
    ]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": f"{ROOT}:{MACOS}"}, check=True)
    assert "pair_mbps" in network.read_text()


CHILDREN = """
import signal, sys, tempfile, time
from decentral.launch.hosts.remote import read_log_tail, spawn, terminate

def run(*command):
    with tempfile.TemporaryFile() as log:
        child = spawn(command, stderr=log)
        return child.communicate(b"text")[0], child.returncode, read_log_tail(log)

assert run("sh", "-c", "cat; exit 7") == (b"text", 7, "")
assert run("sh", "-c", "kill -TERM $$") == (b"", -signal.SIGTERM, "")
assert run("/nowhere/ssh") == (b"", 127, "/nowhere/ssh: No such file or directory")
stubborn = ["sh", "-c", "trap '' TERM; echo ready; exec sleep 600 >&-"]
terminated, orphan = spawn(stubborn), spawn(stubborn)
assert terminated.stdout.read() == orphan.stdout.read() == b"ready\\n"
terminate(terminated)
assert terminated.wait() == -signal.SIGKILL
print("ready", flush=True)
time.sleep(600)
"""


def test_children_report_their_end_and_die_with_a_killed_mac_launcher() -> None:
    """The last child neither reads its input nor reacts to SIGTERM, like an ssh that hangs."""
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{MACOS}"}
    with subprocess.Popen(
        [sys.executable, "-P", "-c", CHILDREN], stdout=subprocess.PIPE, env=environment
    ) as mac:
        assert mac.stdout is not None
        ready = mac.stdout.readline()
        children = psutil.Process(mac.pid).children(recursive=True)
        mac.kill()
    assert (ready, len(children)) == (b"ready\n", 2)  # The wrapper and the program.
    wait_for("the end of the children", lambda: have_all_exited(children), EXIT_TIMEOUT_S)
