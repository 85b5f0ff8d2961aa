"""Download wheels (prebuilt packages) on the launcher for a host with another platform or Python version.

``pip download --platform`` picks the right wheels, but it chooses their dependencies for the machine on which
it runs. On a Mac, it would leave out the CUDA libraries that torch needs on Linux. So pip downloads only the
named packages here, and this module follows their dependencies.
"""

from __future__ import annotations

import importlib.metadata
import re
import subprocess
import sys
import tempfile
import threading
import zipfile
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name, parse_wheel_filename

from decentral.launch.hosts import remote
from decentral.launch.hosts.packages import list_dependencies

_LEGACY_TAGS = {17: "manylinux2014", 12: "manylinux2010", 5: "manylinux1"}
"""The older names of the platform tags ``manylinux_2_N``, by N (PEP 600)."""


class DownloadFailed(Exception):
    """The launcher cannot download the wheels for a host. The message says why."""


@dataclass(frozen=True)
class Platform:
    """The properties of a host and its Python that determine which packages the host needs.

    Attributes:
        soabi: Python's binary interface, such as ``cpython-311-x86_64-linux-gnu``.
        libc: the version of the GNU C library, or an empty string if the host has another C library.
        markers: the values that conditions on dependencies can test, such as ``sys_platform`` (PEP 508).
    """

    soabi: str
    libc: str
    markers: Mapping[str, str]

    @classmethod
    def from_facts(cls, facts: Mapping[str, Any]) -> Platform:
        """Return the platform of the host that ``facts`` describes (see ``probe.look``)."""
        return cls(facts["soabi"], facts["libc"], facts["markers"])

    @property
    def python(self) -> str:
        """The Python version, such as ``3.11.7``. A suffix such as ``rc1`` is left out."""
        return ".".join(re.findall(r"\d+", self.markers["python_full_version"])[:3])

    @property
    def pip_options(self) -> list[str]:
        """The options that make pip choose wheels for this platform, preferably the newest builds."""
        tags: list[str] = []
        for minor in range(int(self.libc.split(".")[1]) if self.libc else 0, 4, -1):
            tags += filter(None, (f"manylinux_2_{minor}", _LEGACY_TAGS.get(minor)))
        return [
            *("--only-binary=:all:", "--implementation=cp", f"--python-version={self.python}"),
            f"--abi=cp{self.soabi.split('-')[1]}",
            *(f"--platform={tag}_{self.markers['platform_machine']}" for tag in (*tags, "linux")),
        ]

    def __str__(self) -> str:
        libc = f"glibc {self.libc}" if self.libc else "no glibc"
        return f"Python {self.python} on Linux {self.markers['platform_machine']} with {libc}"


class WheelDownloader:
    """Downloads wheels into ``folder``, once for all hosts of a platform. Several threads may use it.

    ``track`` is called with every pip process, so that the caller can terminate the process.
    """

    def __init__(self, folder: Path, track: Callable[[subprocess.Popen[bytes]], None]) -> None:
        self._folder, self._track = folder, track
        self._lock = threading.Lock()

    def download(self, platform: Platform, wanted: Mapping[str, SpecifierSet]) -> dict[str, Path]:
        """Return a wheel for each of the ``wanted`` packages, by name, without their dependencies.

        Raises:
            DownloadFailed: pip is missing, or it finds no wheel for one of the packages.
        """
        folder = self._folder / f"{platform.soabi}-{platform.python}-{platform.libc}"
        with self._lock:
            found = _find_wheels(folder, wanted)
            if missing := [f"{name}{versions}" for name, versions in wanted.items() if name not in found]:
                self._run_pip(["--no-deps", f"--dest={folder}", *platform.pip_options, *missing])
            return _find_wheels(folder, wanted)

    def download_with_dependencies(
        self,
        platform: Platform,
        requirements: Iterable[Requirement],
        pins: Mapping[str, SpecifierSet],
        provided: Collection[str] = (),
    ) -> dict[str, Path]:
        """Return the wheels of ``requirements`` and of all their dependencies on ``platform``, by name.

        Args:
            platform: the host's platform.
            requirements: the packages that the host needs.
            pins: the versions to use for some packages, in case they are needed.
            provided: the names of the packages that the host gets in another way.

        Raises:
            DownloadFailed: pip is missing, or it finds no wheel for one of the packages.
        """
        wanted: dict[str, SpecifierSet] = {}
        extras: defaultdict[str, set[str]] = defaultdict(set)
        wheels: dict[str, Path] = {}
        waiting, seen = set(requirements), set[Requirement]()
        while waiting:
            seen |= waiting
            for requirement in waiting:
                if (name := canonicalize_name(requirement.name)) in provided:
                    continue
                if requirement.url:  # an index may have another package of that name
                    raise DownloadFailed(f"{name} is not from a package index")
                wanted[name] = wanted.get(name, pins.get(name, SpecifierSet())) & requirement.specifier
                extras[name] |= requirement.extras
            wheels = self.download(platform, wanted)
            waiting = {
                dependency
                for package, wheel in wheels.items()
                for extra in ("", *extras[package])
                for dependency in list_dependencies(_read_requirements(wheel), extra, platform.markers)
            } - seen
        return wheels

    def _run_pip(self, arguments: list[str]) -> None:
        if find_spec("pip") is None:
            raise DownloadFailed(f"{sys.executable} has no pip, which `python -m ensurepip` installs")
        options = ["--no-input", "--quiet", "--disable-pip-version-check"]
        with tempfile.TemporaryFile() as log:
            process = remote.spawn(
                [sys.executable, "-I", "-m", "pip", "download", *options, *arguments], stderr=log
            )
            self._track(process)
            process.communicate()
            if process.returncode != 0:
                raise DownloadFailed(remote.read_log_tail(log) or f"exit code {process.returncode}")


def pin_wheel(wheel: Path) -> str:
    """Return the requirement for the release in ``wheel``, such as ``triton==3.5.0``."""
    name, version, _, _ = parse_wheel_filename(wheel.name)
    return f"{name}=={version.public}"


def _find_wheels(folder: Path, wanted: Mapping[str, SpecifierSet]) -> dict[str, Path]:
    """Return the newest suitable wheel in ``folder`` for each of the ``wanted`` packages that has one."""
    wheels = sorted((parse_wheel_filename(path.name)[:2], path) for path in folder.glob("*.whl"))
    return {
        name: path
        for (name, version), path in wheels
        if name in wanted and wanted[name].contains(version, prereleases=True)
    }


def _read_requirements(wheel: Path) -> list[str]:
    """Return the dependencies in the metadata of ``wheel``, with their conditions."""
    with zipfile.ZipFile(wheel) as archive:
        info = next(path for path in zipfile.Path(archive).iterdir() if path.name.endswith(".dist-info"))
        return importlib.metadata.PathDistribution(info).requires or []
