"""List the code, packages, user modules and datasets on the launcher that other hosts need for a run."""

from __future__ import annotations

import hashlib
import importlib.metadata
import json
import os
import sys
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from decentral.data.storage import data_folder
from decentral.errors import PreflightError
from decentral.host.file_checks import DatasetPart, hash_files
from decentral.installed import LACKS_LINKS, PACKAGE
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.hosts.datasets import Dataset, NeededData, find_needed_data
from decentral.launch.hosts.hosts import DEFAULT_FOLDER, Host, HostKind
from decentral.launch.hosts.packages import (
    NOT_NEEDED,
    NeededModule,
    files_to_copy,
    find_needed_modules,
    pin_versions,
    resolve_dependencies,
    total_file_bytes,
)
from decentral.launch.hosts.transfer import hash_folder_listing
from decentral.launch.user_code.file_sets import FileSet, list_module_files
from decentral.launch.user_code.user_modules import NO_USER_MODULES, UserModules

LAUNCHER_ONLY = frozenset({"jinja2", "matplotlib", "packaging", "pandas", "pillow", "rich", "typer"})
"""Packages of setup.cfg that hosts do not need, unless a task lists them in ``required_modules``."""
CHECK = """
import decentral.launch.agent.agent, decentral.launch.trainers.client
import decentral.launch.worker.timekeeper_server
import sklearn.datasets, torch
"""
"""A program that imports everything that an agent may need, to test the packages on a host."""


@dataclass(frozen=True)
class Software:
    """The software that every host needs for a run, as it is installed on the launcher.

    Attributes:
        user_modules: the user's modules that the experiment needs.
        root: the folder that contains the ``decentral`` package.
    """

    user_modules: UserModules = NO_USER_MODULES
    root: Path = PACKAGE.parent
    data_source: Path | None = None
    """The folder of datasets to copy to hosts that do not set ``data``, for ``--send-data``."""
    needed_data: NeededData = field(default_factory=NeededData)
    """The built-in datasets that the jobs read."""

    @cached_property
    def own_datasets(self) -> tuple[Dataset, ...]:
        """The named files and folders. Each has its own copy on a host, to which the code's copy links."""
        modules = self.user_modules
        return tuple(_describe_file_set(each, modules.find_place(each.path)) for each in modules.file_sets)

    @cached_property
    def data_version(self) -> str:
        """A hash that changes with the files in ``data_source``."""
        return hash_folder_listing(str(self.data_source))

    @cached_property
    def required(self) -> list[Requirement]:
        """The requirements in decentral's setup.cfg, without those that only the launcher needs.

        Raises:
            PreflightError: decentral is not installed on the launcher, so its requirements are unknown.
        """
        try:
            required = map(Requirement, importlib.metadata.requires("decentral") or ())
        except importlib.metadata.PackageNotFoundError:
            raise PreflightError(
                f"decentral is not installed in {sys.prefix}, so the packages that other hosts need are "
                "unknown; install it with pip"
            ) from None
        return [
            requirement
            for requirement in required
            if requirement.marker is None and canonicalize_name(requirement.name) not in LAUNCHER_ONLY
        ]

    @cached_property
    def installed(self) -> dict[str, importlib.metadata.Distribution]:
        """The launcher's installed packages that a host needs too, including dependencies, by name."""
        return resolve_dependencies(self.required)

    @cached_property
    def needed_modules(self) -> list[NeededModule]:
        """The installed modules that the experiment imports beyond decentral's own requirements."""
        return find_needed_modules(self.user_modules, self.installed)

    @cached_property
    def versions(self) -> dict[str, str]:
        return {name: distribution.version for name, distribution in self.installed.items()}

    @property
    def constraints(self) -> str:
        """The text of a pip constraints file that pins the launcher's package versions.

        Build suffixes such as ``+cpu`` are left out, so each host can get the build that suits it.
        """
        return "".join(f"{name}{version}\n" for name, version in pin_versions(self.installed).items())

    def environment_name(self, soabi: str, libc: str) -> str:
        """Return the name of the folder that holds decentral's required packages on a host.

        The name depends on the host's Python ABI (``soabi``) and its C library version (``libc``).
        """
        content = json.dumps([self.versions, NOT_NEEDED, soabi, libc])
        return f"env-{hashlib.sha256(content.encode()).hexdigest()[:16]}"

    def find_missing(self, versions: Mapping[str, str]) -> list[str]:
        """Return the requirements of decentral that a host does not meet, given its package ``versions``.

        An entry looks like ``numpy>=1.26 (has 1.20)``.
        """
        found_versions = {
            requirement: versions.get(canonicalize_name(requirement.name)) for requirement in self.required
        }
        return [
            f"{requirement} (has {version or 'none'})"
            for requirement, version in found_versions.items()
            if version is None or not requirement.specifier.contains(version, prereleases=True)
        ]

    @cached_property
    def package_files(self) -> dict[str, list[str]]:
        """The package files to copy to a host, grouped by their installation folder on the launcher.

        Bytecode files are included if the launcher has them.

        Raises:
            PreflightError: a package is installed without a list of its files.
        """
        for name, distribution in self.installed.items():
            if distribution.files is None:
                raise PreflightError(
                    f"the package {name} is installed here without a list of its files, so it cannot be "
                    f"copied to other hosts; install it with pip or set python = ... for the hosts"
                )
        return files_to_copy(self.installed.values())

    @cached_property
    def package_bytes(self) -> int:
        return total_file_bytes(self.package_files)

    @cached_property
    def files(self) -> dict[str, list[str]]:
        """The files of decentral and of the user's modules, grouped by their folder on the launcher."""
        found = self.user_modules.files
        found.setdefault(str(self.root), []).extend(list_agent_files(self.root))
        return found

    @cached_property
    def hash(self) -> str:
        return hash_files(self.files)

    @property
    def code_name(self) -> str:
        """The name of the code's folder on a host. It changes with the code and with the linked datasets."""
        copies = "".join(dataset.name + dataset.copy_name for dataset in self.own_datasets)
        suffix = hashlib.sha256(copies.encode()).hexdigest()[:8] if copies else ""
        return f"code-{self.hash}{suffix}"

    def rehash(self) -> Software:
        """Return a copy with the same lists of files and packages, and the files' current hash."""
        result = copy(self)
        vars(result)["hash"] = hash_files(self.files)
        return result

    def look_request(self, kind: HostKind, host: Host) -> dict[str, Any]:
        """Return the request that asks ``host`` which of the needed code, packages and datasets it has.

        The function ``probe.look`` runs on the host and answers the request.

        Raises:
            PreflightError: the launcher runs from a checkout whose symbolic links are missing.
        """
        if LACKS_LINKS and not host.local:
            raise PreflightError(
                f"the checkout {self.root} has no symbolic links, so its code cannot be copied to "
                f"{host.name}; install it with `pip install .` and run that copy, or clone it with "
                "`git clone -c core.symlinks=true`"
            )
        folder = host.folder or DEFAULT_FOLDER
        data_folders = [*filter(None, [host.data]), *list_data_folders(host), DEFAULT_DATA_FOLDER]
        return {
            "folder": folder,
            "files": self.files,  # grouped by their folder on the launcher
            "hash": self.hash,
            "code_name": self.code_name,
            "shared": bool(kind.shared_disk_hint),  # on a shared disk, another user may own the code
            "packages": [
                *self.versions,
                *(name for need in self.needed_modules for name in need.distributions),
            ],
            "modules": [need.module for need in self.needed_modules],
            "data": [host.data] if host.data else data_folders,
            "source": None if self.data_source is None or host.data else str(self.data_source.resolve()),
            "datasets": {
                dataset.name: {
                    "folders": [*data_folders, str(dataset.root)],
                    "copy": f"{folder}/{dataset.copy_name}",
                    "parts": dataset.parts,
                }
                for dataset in self.needed_data.datasets
            }
            | {
                dataset.name: {"folders": [], "copy": f"{folder}/{dataset.copy_name}", "parts": dataset.parts}
                for dataset in self.own_datasets
            },
            "module_folders": self.user_modules.folders,
            "named": {
                str(each.path.parent / name): (size, modified_ns)
                for each in self.user_modules.file_sets
                for name, (size, modified_ns, _) in each.versions.items()
            },
            "paths": [*self.user_modules.fixed_paths, *map(str, self.user_modules.unnamed)],
            "data_files": self.user_modules.data_files,
            "folders": self.needed_data.fixed_folders,
        }


def collect_software(jobs: Sequence[JobSpec], user_modules: UserModules, *, send_data: bool) -> Software:
    """Return what the hosts need for ``jobs``. ``send_data`` is the option ``--send-data``."""
    # An earlier release needed the option for large named files, even if there was no data folder.
    sends_folder = send_data and (not user_modules.file_sets or data_folder().is_dir())
    source = data_folder() if sends_folder else None
    return Software(user_modules, data_source=source, needed_data=find_needed_data(jobs))


def _describe_file_set(files: FileSet, place: str) -> Dataset:
    """Describe the copy of ``files`` on a host. Its name depends on the contents, so it is never outdated."""
    parts = tuple(DatasetPart(name, size, 0) for name, (size, *_) in files.versions.items())
    digest = hashlib.sha256(os.fsencode(files.path.name + files.compute_checksum())).hexdigest()[:16]
    return Dataset(f"./{place}", files.path.parent, tuple(files.versions), parts, f"dataset-{digest}")


def list_agent_files(root: Path) -> list[str]:
    """Return the files of decentral that a host needs to run nodes.

    The paths are relative to ``root``, the folder that contains the ``decentral`` package.
    """
    package = root / "decentral"
    linked = [
        f"decentral/{name}"
        for subpackage in ("launch", "nodes", "topologies")
        for name in list_module_files(package / subpackage)
    ]
    return sorted(
        {
            *linked,
            *(name for name in list_module_files(package) if not name.startswith(_LAUNCHER_ONLY_FOLDERS)),
        }
    )


_LAUNCHER_ONLY_FOLDERS = ("decentral/docs/", "decentral/results/")
"""The folders that only the launcher needs."""

DEFAULT_DATA_FOLDER = "~/.local/share/decentral"
"""The default folder of datasets. It must match decentral/data/storage.py."""


def list_data_folders(host: Host) -> list[str]:
    """Return the folders that ``host`` prefers to the default folder of datasets, best first."""
    folder = host.folder or DEFAULT_FOLDER
    return [*launcher_data_folders(), f"{folder}/data"]


def launcher_data_folders() -> list[str]:
    """Return the launcher's dataset folder, ``$DECENTRAL_DATA``, in a list. The list is empty if it is unset.

    Other hosts look for datasets in this folder too, in case it is on a shared disk.
    """
    return [os.environ["DECENTRAL_DATA"]] if os.environ.get("DECENTRAL_DATA") else []


MATCHING_PACKAGES = ("torch", "numpy")
"""The packages whose version must be the same on all hosts for bit-identical results."""


def find_version_mismatches(versions: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Return a message if the hosts have different versions of torch, and another one for numpy.

    ``versions`` has the package versions of each host. Build suffixes are ignored, so ``2.13.0+cpu`` equals
    ``2.13.0``. A later check runs a test computation on the hosts to find out whether their builds give the
    same results.
    """
    problems = []
    for package in MATCHING_PACKAGES:
        hosts_by_release: dict[str, list[str]] = {}
        for name, installed in versions.items():
            if package in installed:
                release = str(installed[package]).partition("+")[0]
                hosts_by_release.setdefault(release, []).append(name)
        if len(hosts_by_release) > 1:
            summary = ", ".join(
                f"{version} on {' '.join(names)}" for version, names in hosts_by_release.items()
            )
            problems.append(
                f"{package} is {summary}: results may differ in their last digits; install the same "
                "version on all hosts, preferably the one in constraints.txt"
            )
    return problems
