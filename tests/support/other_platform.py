"""Helpers for a launcher whose platform differs from that of its hosts, and for tiny fake packages."""

from __future__ import annotations

import re
import sysconfig
import zipfile
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace

import packaging.markers
import pytest

PURE, MAC = "py3-none-any", "cp311-cp311-macosx_14_0_arm64"
ONLY_MAC, ONLY_LINUX = '; sys_platform == "darwin"', '; sys_platform == "linux"'


def pretend_mac_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the launcher treat its installed packages as builds for Apple silicon."""
    values = {
        **packaging.markers.default_environment(),
        "sys_platform": "darwin",
        "platform_system": "Darwin",
    }
    values["platform_machine"] = "arm64"
    monkeypatch.setattr(packaging.markers, "default_environment", values.copy)
    darwin = SimpleNamespace(get_config_var={"SOABI": "cpython-311-darwin"}.get)
    monkeypatch.setattr("decentral.launch.hosts.deploy.sysconfig", darwin)


def find_host_tag() -> str:
    """Return the wheel tag of a compiled package for this Linux machine, which plays the host."""
    return f"cp311-abi3-manylinux2014_{sysconfig.get_config_var('MULTIARCH').partition('-')[0]}"


def make_package(
    name: str, version: str, tag: str, code: str = "", requires: Sequence[str] = (), *, python: str = ">=3"
) -> dict[str, str]:
    """Return the files of a package with one module, by their path in the installation folder."""
    info = f"{name}-{version}.dist-info"
    metadata = ["Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", f"Requires-Python: {python}"]
    metadata += [f"Provides-Extra: {extra}" for extra in re.findall(r'extra == "(\w+)"', " ".join(requires))]
    files = {
        f"{name}/__init__.py": code,
        f"{info}/METADATA": "\n".join([*metadata, *(f"Requires-Dist: {each}" for each in requires)]),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n",
    }
    return files | {f"{info}/RECORD": "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])}


def install_package(site: Path, files: dict[str, str]) -> None:
    """Write the ``files`` of a package into the installation folder ``site``."""
    for name, text in files.items():
        (site / name).parent.mkdir(parents=True, exist_ok=True)
        (site / name).write_text(text)


def publish_package(index: Path, files: dict[str, str]) -> None:
    """Write the ``files`` of a package as a wheel into the folder ``index``."""
    wheel = next(name for name in files if name.endswith(".dist-info/WHEEL"))
    index.mkdir(exist_ok=True)
    name = f"{wheel.removesuffix('.dist-info/WHEEL')}-{files[wheel].split()[-1]}.whl"
    with zipfile.ZipFile(index / name, "w") as archive:
        for path, text in files.items():
            archive.writestr(path, text)


def write_offline_login(home: Path, index: Path | None = None) -> None:
    """Make pip on the fake host in ``home`` find packages only in ``index``, or nowhere."""
    (home / "login").write_text(f"export PIP_NO_INDEX=1 PIP_FIND_LINKS='{index or home}'\n")
