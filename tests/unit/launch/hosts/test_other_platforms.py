"""Tests that a Mac's environment reaches Linux hosts, with a folder of tiny wheels as the package index."""

from __future__ import annotations

import importlib
import os
import pickletools
import subprocess
import sys
import zlib
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

from decentral.errors import ConfigError, PreflightError
from decentral.launch.experiment.pickling import deserialize, serialize
from decentral.launch.hosts.deploy import HostPaths
from decentral.launch.hosts.hosts import KINDS
from decentral.launch.hosts.wheels import Platform, WheelDownloader
from decentral.launch.user_code.user_modules import UserModules
from tests.support.folder_hosts import Lab, checkout, lab
from tests.support.other_platform import (
    MAC,
    ONLY_LINUX,
    ONLY_MAC,
    PURE,
    find_host_tag,
    install_package,
    make_package,
    pretend_mac_packages,
    publish_package,
    write_offline_login,
)

__all__ = ["checkout", "lab"]
pytestmark = pytest.mark.linux

TASK = UserModules(required=("fake_task",))


@pytest.fixture
def index(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the only folder in which the launcher's pip finds packages."""
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path / "index"))
    return tmp_path / "index"


@pytest.fixture
def site(lab: Lab, index: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Install packages on a Mac, and publish their Linux builds. Return the Mac's installation folder.

    decentral requires fake_torch, and the experiment needs fake_task. Both have other dependencies on Linux.
    """
    site, linux = tmp_path / "site-packages", find_host_tag()
    task_needs = ["fake_core", f"fake_metal{ONLY_MAC}", f"fake_triton{ONLY_LINUX}"]
    for files in (
        make_package("fake_torch", "2.0", MAC, "BUILD = 'mac'", [f"fake_appnope{ONLY_MAC}"]),
        make_package("fake_appnope", "1.0", MAC),
        make_package("fake_task", "1.0", PURE, "import fake_core, fake_triton", task_needs),
        make_package("fake_core", "1.0", MAC, "BUILD = 'mac'"),
        make_package("fake_metal", "1.0", MAC),
    ):
        install_package(site, files)
    for files in (
        make_package("fake_torch", "2.0+cpu", linux, "BUILD = 'linux'", [f"fake_cuda[blas]{ONLY_LINUX}"]),
        make_package("fake_torch", "3.0", linux, "BUILD = 'too new'"),
        make_package("fake_cuda", "1.0", PURE, "", ['fake_blas; extra == "blas"', 'fake_x; extra == "x"']),
        make_package("fake_blas", "1.0", linux),
        make_package("fake_core", "1.0", linux, "BUILD = 'linux'"),
        make_package(
            "fake_triton", "1.0", linux, "import fake_llvm", ["fake_llvm", "fake_torch", "fake_cuda"]
        ),
        make_package("fake_llvm", "1.0", linux),
    ):
        publish_package(index, files)
    monkeypatch.syspath_prepend(site)
    monkeypatch.setattr("importlib.metadata.requires", lambda name: ["fake_torch>=1"])
    monkeypatch.setattr("decentral.launch.hosts.deploy.CHECK", "import fake_torch, fake_blas")
    pretend_mac_packages(monkeypatch)
    return site


def list_modules(folder: str | None) -> set[str]:
    return {name for name in os.listdir(str(folder)) if "." not in name} - {"__pycache__"}


def check_linux_builds(place: HostPaths) -> None:
    """Check that a host has exactly the packages that Linux needs, in the launcher's versions."""
    assert list_modules(place.packages) == {"fake_torch", "fake_cuda", "fake_blas"}
    assert list_modules(place.extras) == {"fake_task", "fake_core", "fake_triton", "fake_llvm"}
    program = "import fake_torch, fake_task; print(fake_torch.BUILD, fake_task.fake_core.BUILD)"
    assert subprocess.check_output([place.python, "-c", program], env=place.environment) == b"linux linux\n"


def remove_venv(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the fake hosts a Python that cannot create a virtual environment, as on a plain Ubuntu."""
    python = lab.path / "python"
    python.write_text(
        f"#!/bin/bash\n[ \"$3\" = venv ] && echo 'no ensurepip' && exit 1\n"
        f'exec -a {python} {os.path.realpath(sys.executable)} "$@"\n'
    )
    python.chmod(0o755)
    monkeypatch.setattr("decentral.launch.hosts.hosts.HostKind.python_candidates", lambda *_: [str(python)])


@pytest.mark.slow
def test_the_launcher_downloads_for_hosts_without_pip(
    lab: Lab, site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_venv(lab, monkeypatch)
    hosts = lab.host("h1"), lab.host("h2")
    places = lab.deploy(*hosts, user_modules=TASK)
    for place in places:
        check_linux_builds(place)
    assert any(line.startswith("host h2: pip failed there (no ensurepip), so this") for line in lab.messages)
    assert lab.deploy(*hosts, user_modules=TASK) == places
    assert lab.messages == []


@pytest.mark.exhaustive(reason="its smallest case needs about 12 s of CPU time")
@pytest.mark.parametrize("online", [True, False])
def test_pip_on_the_host_is_tried_first(online: bool, lab: Lab, site: Path, index: Path) -> None:
    host = lab.host("h1")
    write_offline_login(lab.path / "h1", index if online else None)
    (place,) = lab.deploy(host, user_modules=TASK)
    check_linux_builds(place)
    assert any("this machine downloads" in line for line in lab.messages) is not online


@pytest.mark.slow
def test_a_version_without_a_linux_build_is_reported(
    lab: Lab, site: Path, index: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_venv(lab, monkeypatch)
    next(index.glob("fake_torch-2.0*")).unlink()
    pattern = r"no ensurepip; downloading for Python 3\..* on Linux .* failed too: .*fake-torch.*; give pip"
    with pytest.raises(PreflightError, match=pattern):
        lab.deploy(lab.host("h1"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("libc", "advice"),
    [("2.17", "need glibc 2.28. Install decentral on this host"), ("2.28", "Python 3.99.0, install python3")],
)
def test_a_host_for_which_the_versions_do_not_exist_gets_advice(
    *, libc: str, advice: str, lab: Lab, site: Path, index: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def describe_host(facts: dict[str, Any]) -> Platform:
        return Platform(facts["soabi"], libc, facts["markers"] | {"python_full_version": "3.99.0"})

    remove_venv(lab, monkeypatch)
    next(index.glob("fake_torch-2.0*")).unlink()
    monkeypatch.setattr(Platform, "from_facts", describe_host)
    with pytest.raises(PreflightError, match=advice):
        lab.deploy(lab.host("h1"))


@pytest.mark.parametrize("name", ["fake_torch", "fake_task"])
def test_a_python_that_is_too_old_for_a_package_is_refused_before_copying(
    name: str, lab: Lab, site: Path
) -> None:
    (metadata,) = site.glob(f"{name}-*/METADATA")
    metadata.write_text(metadata.read_text().replace(">=3", ">=3.99"))
    importlib.invalidate_caches()
    with pytest.raises(
        PreflightError, match=r"needs Python >=3\.99, but the host has 3\..*; install python3"
    ):
        lab.deploy(lab.host("h1"), user_modules=TASK)
    assert os.listdir(lab.path / "h1") == []


@pytest.mark.slow
def test_wheels_match_the_hosts_processor_python_and_c_library(index: Path, tmp_path: Path) -> None:
    """The second package's requirement also replaces the version that was first chosen for the third."""
    right = "cp313-cp313-manylinux_2_28_aarch64"
    wrong = [MAC, "cp313-cp313-manylinux_2_34_aarch64", "cp313-cp313-manylinux_2_28_x86_64"]
    wrong.append("cp312-cp312-manylinux_2_28_aarch64")
    for tag in [right, "cp313-cp313-manylinux2014_aarch64", *wrong]:
        needs = ['fake_b; platform_machine == "aarch64"', "fake_c", 'fake_old; python_version < "3.13"']
        publish_package(index, make_package("fake_a", "1.0", tag, "", needs))
    publish_package(index, make_package("fake_b", "1.0", PURE, "", ["fake_c<2"], python=">=3.13"))
    for version in ("1.0", "2.0"):
        publish_package(index, make_package("fake_c", version, PURE))
    markers = {"python_full_version": "3.13.1", "python_version": "3.13", "platform_machine": "aarch64"}
    platform = Platform("cpython-313-aarch64-linux-gnu", "2.31", markers)
    wheels = WheelDownloader(tmp_path / "wheels", lambda _: None).download_with_dependencies(
        platform, [Requirement("fake_a")], {"fake-a": SpecifierSet("==1.0")}
    )
    expected = [f"fake_a-1.0-{right}.whl", f"fake_b-1.0-{PURE}.whl", f"fake_c-1.0-{PURE}.whl"]
    assert sorted(wheel.name for wheel in wheels.values()) == expected


@pytest.mark.parametrize(
    ("kind", "pattern"),
    [
        ("hosts", 'host "localhost" is this machine, which runs macOS, but hosts need Linux'),
        ("slurm", "runs macOS; log in to the cluster"),
        ("ray", "runs macOS; start the run on the cluster with ray job submit"),
    ],
)
def test_hosts_that_need_a_linux_launcher_are_refused(
    kind: str, pattern: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("decentral.launch.hosts.hosts.CAN_RUN_AGENT", False)
    monkeypatch.setattr("decentral.launch.hosts.hosts.SYSTEM_NAME", "macOS")
    (tmp_path / "hosts").write_text("gpu1\nlocalhost\n")
    with pytest.raises((ConfigError, PreflightError), match=pattern):
        KINDS[kind].find_hosts(tmp_path / "hosts" if kind == "hosts" else "auto")


def test_paths_are_pickled_without_the_module_names_of_one_python_version() -> None:
    data = serialize([Path("/Users/me/a b")])
    assert deserialize(data) == [Path("/Users/me/a b")]
    assert not any("pathlib" in str(argument) for _, argument, _ in pickletools.genops(zlib.decompress(data)))
