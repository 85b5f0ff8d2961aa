"""Tests that deployment copies only the code, packages and datasets that a host lacks."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import threading
import time
import zipfile
from contextlib import ExitStack, closing
from importlib.metadata import version
from pathlib import Path

import numpy as np
import pytest

from decentral.errors import PreflightError
from decentral.host.file_checks import list_visible
from decentral.host.ownership import OWNER_FILE, claim_folder
from decentral.host.sent_data import check_copy
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts import probe
from decentral.launch.hosts.deploy import HostPaths, RemoteStarter
from decentral.launch.hosts.hosts import Host, Hosts, Ssh
from decentral.launch.hosts.remote import AGENT
from decentral.launch.hosts.software import CHECK, LAUNCHER_ONLY, Software
from decentral.system import find_permission_problem
from tests.support.folder_hosts import Lab, checkout, lab
from tests.support.harness import make_algorithm_arm, run
from tests.support.paths import ROOT

__all__ = ["checkout", "lab"]


def module_path(place: HostPaths, module: str) -> str:
    """Return the file from which an agent at ``place`` imports ``module``."""
    return module_attribute(place, module, "__file__")


def module_attribute(place: HostPaths, module: str, name: str) -> str:
    """Return the attribute ``name`` of ``module`` as text, as an agent at ``place`` sees it."""
    result = subprocess.run(
        [place.python, "-P", "-c", f"import {module}; print({module}.{name})"],
        env={"PATH": os.environ["PATH"], **place.environment},
        capture_output=True,
        text=True,
        check=True,
    )
    return result.stdout.strip()


@pytest.mark.slow
def test_bare_host_receives_only_what_it_lacks(lab: Lab) -> None:
    host = lab.host("h1")
    (place,) = lab.deploy(host)
    home = str(lab.path / "h1")
    assert module_path(place, "msgpack").startswith(f"{home}/.cache/decentral/env-")
    assert module_path(place, "decentral").startswith(f"{home}/.cache/decentral/code-")
    assert sorted(os.listdir(place.code)) == [".decentral-owned", "decentral"]
    copied = set(os.listdir(f"{place.code}/decentral")) - {"__pycache__"}
    assert copied == {"__init__.py", "launch", "nodes", "topologies"}
    assert not Path(str(place.packages), "rich").exists()
    assert lab.deploy(host) == [place]
    assert lab.messages == []

    # A second deployment repairs modified files and completes an interrupted copy.
    script, module = (
        Path(place.code, "decentral", "launch", "run.sh"),
        Path(str(place.packages), "msgpack", "__init__.py"),
    )
    mtime = script.stat().st_mtime
    script.write_text("date")
    os.utime(script, (mtime, mtime))
    module.unlink()
    Path(str(place.packages), ".ready").unlink()
    assert lab.deploy(host) == [place]
    assert script.read_text() == "echo\n"
    assert module_path(place, "msgpack")

    # Changed code goes into a new folder, and code folders that have long been unused are removed.
    (lab.checkout / "nodes" / "new.py").write_text("")
    for old in (place.code, f"{place.folder}/data"):
        os.makedirs(old, exist_ok=True)
        os.utime(old, (0, 0))
    (after,) = lab.deploy(host)
    assert after.packages == place.packages
    assert os.path.exists(f"{after.code}/decentral/nodes/new.py")
    assert lab.list_cache("h1") == sorted([Path(after.code).name, Path(str(place.packages)).name, "data"])


@pytest.mark.slow
def test_code_is_precompiled_and_stale_bytecode_is_never_used(lab: Lab) -> None:
    (place,) = lab.deploy(lab.host("h1"))
    module = Path(place.code, "decentral", "nodes", "__init__.py")
    (compiled,) = (module.parent / "__pycache__").iterdir()
    mtime = module.stat().st_mtime
    assert module_attribute(place, "decentral.nodes", "__cached__") == str(compiled)
    module.write_text(module.read_text().replace("nodes", "sedon"))
    os.utime(module, (mtime, mtime))
    assert module_attribute(place, "decentral.nodes", "NAME") == "sedon"


def test_a_shared_checkout_and_python_are_used(
    tmp_path: Path, checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = Lab(tmp_path / "hosts", checkout, monkeypatch, hidden=False)
    (place,) = lab.deploy(lab.host("h1"))
    assert (place.python, place.code, place.packages) == (sys.executable, str(checkout), None)
    assert lab.messages == []
    assert os.listdir(lab.path / "h1") == []


@pytest.mark.slow
def test_concurrent_deployments_to_a_shared_home_succeed(lab: Lab) -> None:
    hosts = [lab.host("h1"), Host(name="h2")]
    (lab.path / "h2").symlink_to(lab.path / "h1")
    places: list[HostPaths] = []
    threads = [threading.Thread(target=lambda: places.extend(lab.deploy(*hosts))) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(places) == 4
    assert all(module_path(place, "msgpack") for place in places)
    assert len(lab.list_cache("h1")) == 2  # One folder for the code and one for the packages.


@pytest.mark.slow
def test_hosts_that_share_a_folder_without_locks_get_their_files(lab: Lab) -> None:
    (packages,) = Path(lab.bare_python).parents[1].glob("lib/*/site-packages")
    (packages / "no_locks.pth").write_text("import fcntl, os; fcntl.flock = lambda *_: os.close(-1)")
    places = lab.deploy(*(lab.host(name, folder=str(lab.path / "shared")) for name in ("h1", "h2")))
    assert sum("has no file locks" in message for message in lab.messages) == 2
    assert all(module_path(place, "msgpack").startswith(f"{lab.path}/shared/env-") for place in places)


@pytest.mark.parametrize("can_touch", [True, False])
def test_a_clock_that_is_ahead_deletes_only_old_copies(
    can_touch: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now_s = time.time()
    for name, age_days in (("code-used", 50), ("env-of-another-run", 1), ("env-old", 31)):
        claim_folder(tmp_path / name)
        os.utime(tmp_path / name, (now_s, now_s - age_days * 86400))
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: now_s + 40 * 86400)
        if not can_touch:
            patch.setattr(os, "utime", lambda path: None)
        probe.use({"folder": str(tmp_path), "used": [str(tmp_path / "code-used")], "fill": False})
    assert sorted(os.listdir(tmp_path)) == ["code-used", "env-of-another-run"]


@pytest.mark.slow
def test_unmarked_folders_are_never_changed(lab: Lab) -> None:
    host = lab.host("h1")
    (old,) = lab.deploy(host)
    for folder in old.deployed_folders:
        Path(folder, ".decentral-owned").unlink()
    missing = [Path(str(old.packages), ".ready"), Path(old.code, "decentral", "__init__.py")]
    for path in missing:
        path.unlink()
    (new,) = lab.deploy(host)
    assert module_path(new, "msgpack").startswith(f"{old.packages}-new/")
    assert not any(path.exists() for path in missing)


FAKE_AGENT = """
import json, os, sys, threading, decentral, msgpack
found = {"code": decentral.__file__, "packages": msgpack.__file__, "threads": threading.active_count()}
found |= {"omp": os.environ["OMP_NUM_THREADS"], "heard": os.read(0, 99).decode()}
print(json.dumps(found), flush=True)
os.read(0, 1)
print("tidied up", flush=True)
"""


@pytest.mark.slow
def test_probe_process_becomes_the_agent(lab: Lab, tmp_path: Path) -> None:
    """The agent uses the deployed code and packages, inherits no thread and exits on its own.

    If nothing has to be copied, one ssh login is enough.
    """
    (lab.checkout / "launch" / "agent").mkdir()
    (lab.checkout / AGENT).write_text(FAKE_AGENT)
    host, logins = lab.host("h1"), lab.path / "h1" / "logins"
    (lab.path / "h1" / "login").write_text("echo >> logins")
    login_counts = []
    for _ in range(2):
        logins.write_text("")
        starter = RemoteStarter(Ssh(), Software(root=lab.checkout))
        with (tmp_path / "log").open("wb") as log, starter.prepare([host], print, print) as places:
            agent = starter.start(host, log)
        with agent:
            assert agent.stdin is not None
            assert agent.stdout is not None
            os.write(agent.stdin.fileno(), b"an order")
            assert json.loads(agent.stdout.readline()) == {
                "code": f"{places['h1'].code}/decentral/__init__.py",
                "packages": f"{places['h1'].packages}/msgpack/__init__.py",
                "threads": 1,
                "omp": "1",
                "heard": "an order",
            }
            agent.stdin.close()
            assert agent.stdout.read() == b"tidied up\n"
        login_counts.append(len(logins.read_text()))
    assert login_counts[0] > login_counts[1] == 1


def test_abandoned_early_start_copies_nothing(lab: Lab) -> None:
    """An early start is abandoned if, for example, the trial run rejects the experiment."""
    hosts, probed = Hosts(hosts=(lab.host("h1"),), source="hosts"), threading.Event()

    class Starter(RemoteStarter):
        def prepare(self, hosts, report_progress, before_copying):
            return super().prepare(hosts, report_progress, lambda: (probed.set(), before_copying()))

    starter = Starter(Ssh(), Software(root=lab.checkout))
    with closing(ClusterExecutor(hosts, starter, lab.messages.append)) as executor:
        executor.start_early()
        assert probed.wait(60)
    assert lab.messages == []
    assert os.listdir(lab.path / "h1") == []


def test_every_host_that_fails_is_named_with_its_cause(lab: Lab) -> None:
    with pytest.raises(PreflightError) as caught:
        lab.deploy(lab.host("h1"), Host(name="h2"), Host(name="h3"))
    for line, name in zip(str(caught.value).splitlines(), ("h2", "h3"), strict=True):
        assert line.startswith(
            f"host {name}: it ended with exit code 1: ssh: connect to host {name} port 22: "
        )
        assert line.endswith(f"Connection refused; ssh {name} true must work without a prompt")


@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({"python": "/nowhere/python"}, r"no Python 3\.11 or newer; tried /nowhere/python"),
        ({"data": "$(touch x)"}, r"data = '\$\(touch x\)' is not a folder"),
        ({"folder": "a:b"}, "has a colon in its name"),
        ({"folder": "/proc/decentral"}, "cannot write in /proc/decentral: No such file or directory"),
    ],
)
def test_unusable_host_settings_are_rejected(settings: dict[str, str], pattern: str, lab: Lab) -> None:
    with pytest.raises(PreflightError, match=f"^host h1: .*{pattern}"):
        lab.deploy(lab.host("h1", **settings))


@pytest.mark.slow
def test_a_chosen_python_without_the_packages_gets_copies_and_is_not_changed(lab: Lab) -> None:
    environment = Path(lab.bare_python).parents[1]
    files_before = set(environment.rglob("*"))
    (place,) = lab.deploy(lab.host("h1", python=lab.bare_python))
    assert place.python == lab.bare_python
    assert module_path(place, "msgpack").startswith(f"{place.folder}/env-")
    assert any("lacks packages such as msgpack>=1.0 (has none)" in line for line in lab.messages)
    assert set(environment.rglob("*")) == files_before


@pytest.mark.slow
def test_noisy_login_shell_does_not_disturb_copying(lab: Lab) -> None:
    host = lab.host("h1")
    (place,) = lab.deploy(host)
    (lab.path / "h1" / "login").write_text("echo 'Welcome!'")
    assert lab.deploy(host) == [place]
    (lab.checkout / "nodes" / "new.py").write_text("")
    (after,) = lab.deploy(host)
    assert os.path.exists(f"{after.code}/decentral/nodes/new.py")


@pytest.mark.slow
def test_custom_python_and_folder_names_with_special_characters_work(lab: Lab) -> None:
    odd_name = 'it\'s $(touch x); "a=b"'
    data = lab.path / "h1" / "my data"
    host = lab.host("h1", python=sys.executable, folder=odd_name, data="my data")
    data.mkdir()
    (place,) = lab.deploy(host)
    folder = str(lab.path / "h1" / odd_name)
    assert (place.python, place.folder, place.data) == (sys.executable, folder, str(data))
    assert place.environment["DECENTRAL_CACHE"] == f"{folder}/cache"
    assert module_path(place, "decentral").startswith(folder)
    assert sorted(os.listdir(lab.path / "h1")) == sorted([odd_name, "my data"])
    (usual,) = lab.deploy(lab.host("h2", python=sys.executable))
    assert "DECENTRAL_CACHE" not in usual.environment


@pytest.mark.exhaustive(reason="its smallest case needs about 12 s of CPU time")
def test_incompatible_python_gets_packages_from_pip(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """A folder with one wheel serves as the package index. Without that folder, deployment fails."""
    monkeypatch.setattr(
        "decentral.launch.hosts.deploy.sysconfig.get_config_var", lambda name: "cpython-399-vax"
    )
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    host = lab.host("h1")
    with pytest.raises(PreflightError, match=r"^host h1: pip .*package index.* failed: "):
        lab.deploy(host)
    monkeypatch.setenv("PIP_FIND_LINKS", str(write_wheel(lab.path, "msgpack", version("msgpack")).parent))
    (place,) = lab.deploy(host)
    assert module_path(place, "msgpack").startswith(f"{place.folder}/env-")
    assert any("installing packages with pip on h1" in line for line in lab.messages)
    assert lab.deploy(host) == [place]
    assert lab.messages == []


def test_packages_that_fail_to_import_on_the_host_are_rejected(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentral.launch.hosts.deploy.CHECK", "import nothing_of_this_name")
    with pytest.raises(PreflightError, match=r"importing what was installed .* failed: (.*\n)*.*nothing_of"):
        lab.deploy(lab.host("h1"))


class TestVersions:
    """Different versions of numerical packages are rejected before anything is copied."""

    @pytest.fixture
    def numeric(self, lab: Lab, monkeypatch: pytest.MonkeyPatch) -> Lab:
        """Make the launcher report numpy 2.0.0, while hosts with this Python report the real version."""
        monkeypatch.setattr("importlib.metadata.requires", lambda name: ["msgpack>=1.0", "numpy>=1.26"])
        installed = Software.versions.func  # type: ignore[attr-defined]
        monkeypatch.setattr(Software, "versions", property(lambda self: installed(self) | {"numpy": "2.0.0"}))
        return lab

    @pytest.mark.parametrize("here", [[], ["me"]])
    def test_version_mismatch_between_hosts_is_rejected(self, here: list[str], numeric: Lab) -> None:
        hosts = [numeric.host("h1", python=sys.executable), *([] if here else [numeric.host("h2")])]
        with pytest.raises(PreflightError, match=r"numpy is .*2\.0\.0 on (me|h2).*: results may differ"):
            numeric.deploy(*hosts, here=here)
        assert os.listdir(numeric.path / "h1") == []


class TestData:
    @pytest.fixture
    def data(self, tmp_path: Path) -> Path:
        folder = tmp_path / "data sets"
        (folder / "set a").mkdir(parents=True)
        (folder / "set a" / "one").write_bytes(bytes(3 << 20))
        (folder / "two").write_text("two")
        (folder / "round").symlink_to(".")
        return folder

    @pytest.mark.slow
    def test_the_copy_follows_the_folder_and_serves_only_runs_that_send_it(
        self, lab: Lab, data: Path
    ) -> None:
        host = lab.host("h1")
        (place,) = lab.deploy(host, send=data)
        assert place.data == place.environment["DECENTRAL_DATA"]
        assert str(place.data).startswith(f"{place.folder}/decentral-data-")
        assert lab.messages[-1] == f"host h1: 3 MiB of datasets copied to {place.data}"
        inode = os.stat(f"{place.data}/set a/one").st_ino
        (data / "two").write_text("changed")
        leftover = Path(f"{place.data}/.decentral-partial-1")
        leftover.write_text("left by an interrupted copy")
        assert lab.deploy(host, send=data) == [place]
        assert not leftover.exists()
        assert lab.messages == [f"host h1: 0 MiB of datasets copied to {place.data}"]
        assert Path(f"{place.data}/two").read_text() == "changed"
        assert os.stat(f"{place.data}/set a/one").st_ino == inode
        before = (data / "two").stat()
        (data / "two").write_text("CHANGED")
        os.utime(data / "two", ns=(before.st_atime_ns, before.st_mtime_ns))
        (data / "set a" / "one").unlink()
        (data / "set a").rmdir()
        lab.deploy(host, send=data)
        assert list_visible(str(place.data)) == ["round", "two"]
        assert len(os.listdir(str(place.data))) == 4  # with the mark of ownership and the last run's lock
        assert Path(f"{place.data}/two").read_text() == "CHANGED"
        assert lab.deploy(host)[0].data is None
        assert lab.messages == []

    @pytest.mark.slow
    def test_the_users_data_on_the_host_is_never_replaced(self, lab: Lab, data: Path) -> None:
        host = lab.host("h1", folder="~", python=sys.executable)
        folder = Path(str(lab.deploy(host, send=data)[0].data))
        shutil.rmtree(folder / "set a")
        for path in [folder / "round", folder / OWNER_FILE, *folder.glob(".decentral-used-*")]:
            path.unlink()
        (folder / "two").write_text("mine")
        assert lab.deploy(host, send=data)[0].data == f"{folder}-2"
        folder = folder.rename(folder.with_name("data"))
        assert lab.deploy(host)[0].data == str(folder)
        (place,) = lab.deploy(host, send=data)
        assert Path(f"{place.data}/two").read_text() == "two"
        assert {path.name: path.read_text() for path in folder.iterdir()} == {"two": "mine"}

    @pytest.mark.slow
    def test_simultaneous_runs_keep_their_data(self, lab: Lab, data: Path, tmp_path: Path) -> None:
        host = lab.host("h1", python=sys.executable)
        (other := tmp_path / "other").mkdir()
        (other / "two").write_text("other")
        with ExitStack() as running:

            def start(source: Path) -> Path:
                starter = RemoteStarter(Ssh(), Software(root=lab.checkout, data_source=source))
                places = running.enter_context(starter.prepare([host], lab.messages.append, lambda: None))
                return Path(str(places["h1"].data))

            first = start(data)
            (first / "written by a job").touch()
            assert start(data) == first
            second = start(other)
            (data / "two").write_text("edited")
            shutil.rmtree(data / "set a")
            third = start(data)
            assert [(copy / "two").read_text() for copy in (first, second, third)] == [
                "two",
                "other",
                "edited",
            ]
            assert list_visible(first) == ["round", "set a", "two", "written by a job"]
            assert list_visible(third) == ["round", "two"]
            # A launcher may have chosen its copy just before another run has started with it.
            with pytest.raises(OSError, match="another run has just started"):
                check_copy(str(first), "another version")
        assert lab.deploy(host, send=data)[0].data == str(first)
        assert list_visible(first) == ["round", "two"]

    def test_nothing_is_copied_to_hosts_with_a_shared_or_custom_data_folder(
        self, tmp_path: Path, checkout: Path, data: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        lab = Lab(tmp_path / "hosts", checkout, monkeypatch, hidden=False)
        (lab.path / "h2" / "mine").mkdir(parents=True)
        shared, custom = lab.deploy(lab.host("h1"), lab.host("h2", data="~/mine"), send=data)
        assert (shared.data, custom.data) == (str(data), f"{lab.path}/h2/mine")
        assert lab.messages == []

    @pytest.mark.slow
    def test_missing_source_folder_is_rejected(self, lab: Lab, tmp_path: Path) -> None:
        with pytest.raises(PreflightError, match=r"copying datasets failed: .*No such file"):
            lab.deploy(lab.host("h1"), send=tmp_path / "none")


class TestTrust:
    """Deployment does not use files that other users could have created or could modify."""

    @pytest.mark.slow
    def test_a_folder_that_others_can_write_is_refused(self, lab: Lab) -> None:
        host = lab.host("h1")
        (place,) = lab.deploy(host)
        os.chmod(place.folder, 0o777)
        with pytest.raises(PreflightError, match=r"^host h1: other users could change .*mode 0777"):
            lab.deploy(host)

    @pytest.mark.slow
    def test_paths_that_other_users_could_modify_are_reported(self, tmp_path: Path) -> None:
        """A world-writable parent folder is trusted if it has the sticky bit. Symlinks are followed."""
        (tmp_path / "mine").mkdir()
        (tmp_path / "link").symlink_to("mine")
        for mode, trusted in ((0o777, False), (0o1777, True), (0o700, True)):
            tmp_path.chmod(mode)
            assert (find_permission_problem(str(tmp_path / "link" / "x")) is None) is trusted
        (tmp_path / "a").symlink_to("b")
        (tmp_path / "b").symlink_to("a")
        assert "Too many levels" in str(find_permission_problem(str(tmp_path / "a" / "c")))
        if os.geteuid() == 0:  # Only root can give a file to another user.
            os.chown(tmp_path / "mine", 4321, 4321)
            assert "mine belongs to another user (uid 4321)" in str(
                find_permission_problem(str(tmp_path / "link" / "x"))
            )


def write_wheel(folder: Path, name: str, version: str) -> Path:
    path = folder / f"{name}-{version}-py3-none-any.whl"
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}/__init__.py": "",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(path, "w") as archive:
        for file, text in files.items():
            archive.writestr(file, text)
    return path


@pytest.mark.slow
def test_agents_do_not_import_launcher_only_modules() -> None:
    """Every module that a node may use can be imported without the modules that are not deployed."""
    program = f"""
import sys, importlib, pkgutil
sys.modules.update(dict.fromkeys({["decentral.results", *LAUNCHER_ONLY]}, None))
{CHECK}
import decentral
for module in pkgutil.iter_modules(decentral.__path__, "decentral."):
    if module.name not in {[f"decentral.{one}" for one in ("launch", "results", "__main__")]}:
        found = importlib.import_module(module.name)
        for inner in pkgutil.walk_packages(getattr(found, "__path__", []), module.name + "."):
            importlib.import_module(inner.name)
"""
    subprocess.run([sys.executable, "-P", "-c", program], check=True, cwd=ROOT)


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("algorithm", ["topk", "sgp"])
def test_match_comm_needs_no_launcher_only_modules_on_agents(
    algorithm: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The launcher emulates these algorithms once to find their traffic, so agents do not have to."""
    (tmp_path / "rich.py").write_text("raise ModuleNotFoundError('rich')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    matched = make_algorithm_arm(
        algorithm, network={"name": "star"}, compute={"time_per_round": "match_comm"}
    )
    with closing(ClusterExecutor()) as executor:
        result = run(matched, tmp_path / "processes", executor=executor)
    assert np.array_equal(result.models, run(matched, tmp_path / "inline").models)


@pytest.mark.slow
def test_project_requirements_are_resolved() -> None:
    packages = Software()
    assert {"torch", "numpy", "pyzmq"} <= set(packages.versions)
    assert packages.find_missing(dict(packages.versions)) == []
    assert "torch>=2.3 (has 1.0)" in packages.find_missing({**packages.versions, "torch": "1.0"})
    (names,) = packages.package_files.values()
    assert "torch/bin/torch_shm_manager" in names
    assert not any(name.startswith(("torch/include/", "torch/test/")) for name in names)
    assert packages.package_bytes > 100 << 20


@pytest.mark.slow
def test_wrapper_around_python_is_kept_when_code_is_copied(lab: Lab, tmp_path: Path) -> None:
    """A wrapper may set variables such as CUDA_VISIBLE_DEVICES."""
    wrapper = tmp_path / "python"
    wrapper.write_text(f'#!/bin/sh\necho "$1" >>"$HOME/calls"\nexec "{sys.executable}" "$@"\n')
    wrapper.chmod(0o755)
    lab.deploy(lab.host("a", python=str(wrapper)))
    logins = (lab.path / "a/calls").read_text().split().count("-P")
    assert logins == 3  # to inspect the host, to copy the code, and to start the agent
