"""Copy the code, packages and datasets that an experiment needs to its hosts.

All hosts are first asked in parallel what they already have. Then the missing files are copied.

Each host gets up to three folders of software:

* decentral's code, together with the user's modules.
* The packages that decentral requires, such as torch. All experiments share this folder.
* Any extra packages that the experiment imports.

Each entry of the key ``files`` gets a folder too, and so does a built-in dataset that the host lacks.

Each folder is named after a hash of its content, so a second run has nothing to copy. An interrupted copy is
completed by the next run. The copy for ``--send-data`` is updated in place (see ``host/sent_data.py``).

The launcher's compiled packages do not work on a host with another platform or Python version, for example if
the launcher is a Mac. Then pip installs the same versions on the host. If pip fails there, as on a host
without internet access, the launcher downloads the packages for the host's platform and copies them.
"""

from __future__ import annotations

import hashlib
import json
import os
import platform
import posixpath
import re
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import chain, count
from pathlib import Path
from typing import Any, BinaryIO, TypeAlias, TypeVar

from packaging.utils import canonicalize_name

from decentral.data.storage import DATASETS_VARIABLE
from decentral.errors import PreflightError, join_with_and
from decentral.files.atomic_write import DISK_FULL
from decentral.host.file_checks import absolute_path, count_missing_bytes, folder_identity
from decentral.host.sent_data import SENT_DATA_PREFIX
from decentral.launch.hosts import remote
from decentral.launch.hosts.datasets import Dataset
from decentral.launch.hosts.hosts import Host, HostKind
from decentral.launch.hosts.missing_files import find_missing_files
from decentral.launch.hosts.packages import (
    NOT_NEEDED,
    ExtraPackages,
    NeededModule,
    choose_extras,
    find_python_conflict,
    pin_versions,
    resolve_dependencies,
    total_file_bytes,
)
from decentral.launch.hosts.software import (
    CHECK,
    Software,
    find_version_mismatches,
    list_data_folders,
)
from decentral.launch.hosts.transfer import Files, copy_files, link_files
from decentral.launch.hosts.wheels import DownloadFailed, Platform, WheelDownloader, pin_wheel
from decentral.launch.user_code.user_modules import UserModules, folder_variables
from decentral.notes import Note

T = TypeVar("T")
Copies: TypeAlias = dict[str, tuple[str, Files]]
"""The target folder and the files of each thing that is copied to a host, by the thing's name."""

CODE, PACKAGES, EXTRAS, DATASETS = "the code", "the environment", "the experiment's packages", "datasets"
"""The things that can be copied to a host, as they are named in messages to the user."""

MAX_PARALLEL_HOSTS = 32
_PIP_TIMEOUT_S = 3600.0
_PIP_CPU_BYTES = 2 << 30
_PIP_CUDA_BYTES = 8 << 30
"""With torch's CUDA build, the packages take over 5 GiB. Their downloads need space at the same time."""
_LOCK_TIMEOUT_S = 3600.0
"""How long to wait for the lock on a host's folder. Another run may be copying packages over a slow link."""
_WITHOUT_FILE_LOCK = threading.Lock()
"""Hosts whose folders cannot be locked take turns, because they may share one folder."""
_SAME_PYTHON_HINT = (
    f"install python3.{sys.version_info[1]} on the host, or set python = ... for the host to a Python that "
    "has the packages"
)


@dataclass(frozen=True)
class HostPaths:
    """The absolute paths on one host that are used by its agent, the process that runs the host's nodes.

    Attributes:
        python: the Python executable.
        code: the folder that contains the ``decentral`` package.
        folder: the folder in which decentral may store files.
        packages: the folder of the packages that decentral requires, or None if ``python`` already has them.
        data: the folder of the datasets, or None for the default.
        cache: the folder of the preprocessed datasets, or None for the default.
        module_folders: the folders of the user's modules, apart from ``code`` itself.
        code_is_copied: whether decentral created ``code`` by copying. Otherwise ``code`` is the launcher's
            own folder on a shared disk, which may contain unrelated files.
        extras: the folder of any further packages that the experiment imports, or None if there are none or
            ``python`` already has them.
        datasets: the folder that contains each built-in dataset of the run, by the dataset's name.
        working_folder: the working folder of the jobs, or None for the home folder.
        sends_data: whether ``data`` is a copy of the launcher's data folder.
    """

    python: str
    code: str
    folder: str
    packages: str | None = None
    data: str | None = None
    cache: str | None = None
    module_folders: tuple[str, ...] = ()
    code_is_copied: bool = False
    extras: str | None = None
    datasets: Mapping[str, str] = field(default_factory=dict)
    working_folder: str | None = None
    sends_data: bool = False

    @property
    def deployed_folders(self) -> list[str]:
        """The folders of code and packages that decentral has put on the host, for use as ``PYTHONPATH``."""
        return [*([self.code] if self.code_is_copied else ()), *filter(None, (self.packages, self.extras))]

    @property
    def used_folders(self) -> list[str]:
        """The copies that a run needs, which must not be deleted as unused."""
        copies = [path for path in self.datasets.values() if path.startswith(f"{self.folder}/dataset-")]
        if self.sends_data and self.data is not None:
            copies.append(self.data)
        return [*self.deployed_folders, *copies]

    @property
    def environment(self) -> dict[str, str]:
        """The environment variables that give these paths to the agent, which runs the nodes of the host."""
        return {
            "PYTHONPATH": ":".join(self.deployed_folders),
            # Python would validate bytecode that agents write only by its timestamp.
            "PYTHONDONTWRITEBYTECODE": "1",
            **folder_variables(self.module_folders, self.data, self.cache),
            **({DATASETS_VARIABLE: json.dumps(self.datasets)} if self.datasets else {}),
        }


@dataclass(frozen=True)
class DeploymentPlan:
    """What must be copied to or installed on one host before it can run nodes.

    Attributes:
        host: the host.
        paths: where everything is on the host once the plan has been carried out.
        copies: maps each thing to copy (``CODE``, ``PACKAGES``, ...) to its target folder and its files. The
            files are grouped by their folder on the launcher. None instead of a list means the whole folder.
        pip: whether pip must install the packages that decentral requires on the host.
        versions: the package versions that the host will have, as far as they are known.
        problems: the reasons why the plan cannot be carried out, one message each.
        platform: the host's system and Python version.
        extras: further packages that the experiment imports and the host still lacks, or None.
        warning: a message if a group can change the host's folder, or None.
        unmet_requirements: the requirements of decentral that the host's Python does not meet by itself.
        dataset_bytes: the bytes that the host lacks of each built-in dataset, by its key in ``copies``.
        skips_datasets: whether the host has neither nodes nor room for these datasets.
        missing_files: a phrase for each file of the user's code that the host will lack.
    """

    host: Host
    paths: HostPaths
    copies: Mapping[str, tuple[str, Files]]
    pip: bool
    versions: Mapping[str, str]
    problems: Sequence[str]
    platform: Platform
    extras: ExtraPackages | None = None
    warning: str | None = None
    unmet_requirements: Sequence[str] = ()
    dataset_bytes: Mapping[str, int] = field(default_factory=dict)
    skips_datasets: bool = False
    missing_files: Sequence[str] = ()


@dataclass(kw_only=True)
class _PackagePlan:
    """The fields of a ``DeploymentPlan`` and of its ``HostPaths`` that concern packages."""

    versions: Mapping[str, str]
    unmet_requirements: Sequence[str]
    folder: str | None = None
    pip: bool = False
    extras: ExtraPackages | None = None
    extras_folder: str | None = None
    copies: Copies = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)


@dataclass
class _DatasetPlan:
    """The folder of each built-in dataset on a host, the copies that are needed, and their sizes."""

    folders: dict[str, str] = field(default_factory=dict)
    copies: Copies = field(default_factory=dict)
    missing_bytes: dict[str, int] = field(default_factory=dict)


def plan_host(kind: HostKind, host: Host, facts: Mapping[str, Any], software: Software) -> DeploymentPlan:
    """Decide which code, packages and datasets must be copied to or installed on ``host``.

    ``software`` is what a run needs. ``facts`` describes what the host already has (see ``probe.look``).
    """
    folder = facts["folder"]
    code = str(software.root)
    copies: Copies = {}
    code_is_copied = not facts["sees_code"] or ":" in code  # A colon separates the folders of PYTHONPATH.
    if code_is_copied:
        code, copies = _plan_code(facts, software)
    packages = _plan_packages(kind, host, facts, software)
    data, data_copy = _plan_data(host, facts, software)
    sends_data = bool(data_copy)

    needed_datasets: list[Dataset] = []
    if not sends_data:  # The copy of --send-data includes the built-in datasets.
        needed_datasets += software.needed_data.datasets
    if code_is_copied:
        needed_datasets += software.own_datasets
    datasets = _plan_datasets(facts, needed_datasets)
    # A host without nodes must not stop the run. If an observer fails there, its job moves elsewhere.
    has_nodes = bool(host.share)
    skips_datasets = not has_nodes and any(_check_disk_space(facts, software, packages, datasets))
    if skips_datasets:
        datasets = _plan_datasets(facts, ())
    copies |= packages.copies | data_copy | datasets.copies

    module_folders, working_folder = _locate_project(software.user_modules, code if code_is_copied else None)
    paths = HostPaths(
        python=facts["executable"],
        code=code,
        folder=folder,
        packages=packages.folder,
        data=data,
        cache=None if host.folder is None else f"{folder}/{remote.CACHE_FOLDER}",
        module_folders=module_folders,
        code_is_copied=code_is_copied,
        extras=packages.extras_folder,
        datasets=datasets.folders,
        working_folder=working_folder,
        sends_data=sends_data,
    )

    refusals, missing_files = find_missing_files(
        host, facts, software.user_modules, data, copied=code_is_copied
    )
    lacking = list(copies)
    if packages.pip:
        lacking.append(PACKAGES)
    obstacles = list(_find_obstacles(kind, folder, lacking, facts))
    problems = [*packages.problems, *_find_data_problems(host, facts, data), *refusals, *obstacles]
    if not obstacles:  # The free space of a folder that cannot be used does not matter.
        problems += _check_disk_space(facts, software, packages, datasets)
    return DeploymentPlan(
        host=host,
        paths=paths,
        copies=copies,
        pip=packages.pip,
        versions=packages.versions,
        problems=problems,
        platform=Platform.from_facts(facts),
        extras=packages.extras,
        warning=facts.get("permission_warning"),
        unmet_requirements=packages.unmet_requirements,
        dataset_bytes=datasets.missing_bytes,
        skips_datasets=skips_datasets,
        missing_files=missing_files,
    )


def _plan_packages(kind: HostKind, host: Host, facts: Mapping[str, Any], software: Software) -> _PackagePlan:
    """Decide how ``host`` gets the packages that decentral requires, and any extra packages."""
    host_platform = Platform.from_facts(facts)
    # Compiled packages may need the launcher's version of the C library, or a newer one.
    libc_is_recent = _parse_version(facts["libc"]) >= _parse_version(platform.libc_ver()[1])
    compatible = libc_is_recent and facts["soabi"] == sysconfig.get_config_var("SOABI")
    required = software.installed
    needs = software.needed_modules
    if not compatible:  # Dependencies differ between platforms.
        required = resolve_dependencies(software.required, host_platform.markers)
        needs = [need.for_platform(host_platform.markers, required) for need in needs]

    versions = {name: version for name, version in facts["packages"].items() if name in software.versions}
    plan = _PackagePlan(versions=versions, unmet_requirements=software.find_missing(versions))
    if host.python is not None and not plan.unmet_requirements:
        # The user's environment keeps its own versions, and gets only what the run cannot start without.
        needs = [need for need in needs if need.certain and need.module not in facts["modules"]]
    elif versions != software.versions:
        name = _choose_name(software.environment_name(facts["soabi"], facts["libc"]), facts)
        plan.folder = f"{facts['folder']}/{name}"
        plan.versions = software.versions  # pip installs the same releases, but perhaps other builds.
        is_missing = name not in facts["environments"]
        if is_missing and compatible:
            plan.copies[PACKAGES] = plan.folder, software.package_files
        elif is_missing:
            plan.pip = True
            conflict = find_python_conflict(required, host_platform.python)
            if conflict:
                plan.problems.append(f"{conflict}; {_SAME_PYTHON_HINT}")
    plan.problems += _check_bytecode(host_platform, software)

    extras, extras_problems = _plan_extras(kind, facts, needs, compatible=compatible)
    plan.problems += extras_problems
    if extras is not None:
        name = _choose_name(extras.folder_name(facts["soabi"], facts["libc"]), facts)
        plan.extras_folder = f"{facts['folder']}/{name}"
        if name not in facts["environments"]:
            plan.extras = extras
            plan.copies[EXTRAS] = plan.extras_folder, extras.files
    return plan


def _check_bytecode(host_platform: Platform, software: Software) -> list[str]:
    """Return a message if a host cannot run the bytecode with which a script's classes are pickled."""
    has_script_objects = "__main__" in software.user_modules.imports
    if not has_script_objects or _parse_version(host_platform.python)[:2] == [*sys.version_info[:2]]:
        return []
    version = "{}.{}".format(*sys.version_info)
    return [
        f"it has Python {host_platform.python}, but the classes of your notebook or script can run only with "
        f"Python {version}; install python{version} there and choose it with python = ... in the hosts file, "
        'or define the classes in a file and name them as "my_file:Class"'
    ]


def _plan_code(facts: Mapping[str, Any], software: Software) -> tuple[str, Copies]:
    """Return the folder of the code's copy on a host, and the copy that fills it if one is needed."""
    if facts["has_code"]:
        return f"{facts['folder']}/{software.code_name}", {}
    target = f"{facts['folder']}/{_choose_name(software.code_name, facts)}"
    return target, {CODE: (target, software.files)}


def _locate_project(modules: UserModules, copy: str | None) -> tuple[tuple[str, ...], str | None]:
    """Return the folders of the modules and the working folder, in a host's ``copy`` or on a shared disk."""

    def locate(path: Path) -> str:
        return (
            str(path) if copy is None else posixpath.normpath(f"{copy}/{modules.find_place(path.resolve())}")
        )

    folders = tuple(locate(Path(folder)) for folder in modules.folders)
    working_folder = None if modules.working_folder is None else locate(modules.working_folder)
    return () if folders == (copy,) else folders, working_folder


def describe_missing_files(plans: Iterable[DeploymentPlan]) -> list[str]:
    """Return a warning for each file that some hosts will lack."""
    hosts: dict[str, list[str]] = {}
    for plan in plans:
        for phrase in plan.missing_files:
            hosts.setdefault(phrase, []).append(plan.host.name)
    return [f"{join_with_and(names)} will lack {phrase}" for phrase, names in hosts.items()]


def _choose_name(name: str, facts: Mapping[str, Any]) -> str:
    """Return ``name``, or another name if a folder that decentral may not fill has that name on the host."""
    while name in facts.get("not_owned", ()):
        name += "-new"
    return name


def _plan_data(host: Host, facts: Mapping[str, Any], software: Software) -> tuple[str | None, Copies]:
    """Return the folder of the datasets on ``host`` or None, and the copy that fills it if one is needed."""
    if host.data is None and software.data_source is not None:
        source = str(software.data_source.resolve())
        if facts["source"] is not None and facts["source"] == folder_identity(source):
            return source, {}
        try:
            target = f"{facts['folder']}/{_choose_data_copy(source, software.data_version, facts)}"
        except OSError as error:
            raise remote.Unreachable(_describe_read_failure(DATASETS, error)) from error
        return target, {DATASETS: (target, {str(software.data_source): None})}
    candidates = (host.data, *list_data_folders(host))
    return next((facts["data"][name] for name in candidates if name in facts["data"]), None), {}


def _choose_data_copy(source: str, version: str, facts: Mapping[str, Any]) -> str:
    """Return the name of a host's copy of the data folder ``source``, whose files now have ``version``."""
    # The inode distinguishes the folders that have the same path on two launchers.
    identity = ascii((source, os.stat(source).st_ino))
    first = SENT_DATA_PREFIX + hashlib.sha256(identity.encode()).hexdigest()[:8]
    in_use: Mapping[str, Sequence[str]] = facts["data_in_use"]
    for name, versions in in_use.items():
        if name.startswith(first) and set(versions) == {version}:
            return name
    names = chain([first], (f"{first}-{number}" for number in count(2)))
    return next(name for name in names if not in_use.get(name) and name not in facts["not_owned"])


def _describe_sent_data(paths: HostPaths, software: Software) -> tuple[str | None, str] | None:
    """Return the folder and the version of a host's copy of the data folder, or None if it has no copy."""
    return (paths.data, software.data_version) if paths.sends_data else None


def _describe_read_failure(label: str, error: OSError) -> str:
    return f"copying {label} failed: cannot read {error.filename} on this machine: {error.strerror}"


def _plan_datasets(facts: Mapping[str, Any], datasets: Sequence[Dataset]) -> _DatasetPlan:
    """Decide which of the built-in ``datasets`` must be copied to a host."""
    plan = _DatasetPlan()
    for dataset in datasets:
        folder, missing_bytes = facts["datasets"][dataset.name]
        plan.folders[dataset.name] = folder
        if missing_bytes:
            plan.copies[dataset.label] = folder, {str(dataset.root): dataset.files}
            plan.missing_bytes[dataset.label] = missing_bytes
    return plan


def _find_data_problems(host: Host, facts: Mapping[str, Any], data: str | None) -> Iterator[str]:
    """Yield a message for each folder that the user has named and ``host`` lacks."""
    if host.data is not None and data is None:
        yield f"data = {host.data!r} is not a folder on that host; copy the datasets there, or remove data"
    for name in facts.get("missing_folders", ()) if host.share else ():
        hint = "copy the dataset there, or put it into this machine's data folder and use a relative path"
        yield f"it lacks {name}, and a dataset with an absolute path is not copied; {hint}"


def _plan_extras(
    kind: HostKind, facts: Mapping[str, Any], needs: Sequence[NeededModule], *, compatible: bool
) -> tuple[ExtraPackages | None, list[str]]:
    """Decide how a host gets extra packages, which the experiment imports but decentral does not require.

    ``needs`` lists the imported modules. ``compatible`` says whether compiled packages from the launcher's
    machine also work on the host.

    Returns:
        Two values. The first describes the packages to copy or install, or is None if there are none. The
            second is a list with an error message for each needed package that the host cannot get.
    """
    deployable, problems = [], []
    python = Platform.from_facts(facts).python
    for need in needs:
        if kind.shared_disk_hint:
            remedy = "install it for that Python, because hosts with a shared disk get no copies"
        elif obstacle := need.find_obstacle(compatible=compatible):
            hint = "install it there, or set python = ... for this host to a Python that has it"
            remedy = f"it cannot be copied, because {obstacle}; {hint}"
        elif not compatible and (conflict := find_python_conflict(need.distributions, python)):
            remedy = f"{conflict}; {_SAME_PYTHON_HINT}"
        else:
            deployable.append(need)
            continue
        if need.certain and need.module not in facts["modules"]:
            problems.append(
                f"{facts['executable']} lacks {need.module}, which the experiment needs; {remedy}"
            )
    required_versions = [
        (name, distribution.version)
        for need in deployable
        for name, distribution in need.distributions.items()
    ]
    complete = all(facts["packages"].get(name) == version for name, version in required_versions)
    return None if complete else choose_extras(deployable, compatible=compatible), problems


def _find_obstacles(
    kind: HostKind, folder: str, missing: Sequence[str], facts: Mapping[str, Any]
) -> Iterator[str]:
    """Yield the reasons why decentral cannot use ``folder`` on a host, or cannot copy files into it.

    ``missing`` names the things to copy, such as code or packages. ``facts`` describes the host (see
    ``probe.look``).
    """
    if facts["unsafe"]:
        hint = "run chmod go-w on it if it is yours, or set folder for this host"
        yield f"other users could change {folder}: {facts['unsafe']}; {hint}"
    # A host that sees the launcher's disk needs no writable folder.
    if facts["unwritable"] and (missing or not facts["sees_code"]):
        yield f"cannot write in {folder}: {facts['unwritable']}; set folder for this host"
    if not missing:
        return
    if kind.shared_disk_hint:
        yield f"it cannot access {', '.join(missing)} on this machine; {kind.shared_disk_hint}"
        return
    if ":" in folder:
        yield f"the folder {folder} has a colon in its name, which Python's search path does not allow"


def _check_disk_space(
    facts: Mapping[str, Any], software: Software, packages: _PackagePlan, datasets: _DatasetPlan
) -> Iterator[str]:
    """Yield a message if a host lacks the space for its packages and datasets."""
    needed_bytes = 0
    if packages.extras is not None:
        needed_bytes += total_file_bytes(packages.extras.files) * 9 // 8
    hint = "free space, or set folder for this host"
    if packages.pip and "torch" in software.versions and not facts.get("cpu_index"):
        needed_bytes += _PIP_CUDA_BYTES
        hint += (
            ". If the host needs no CUDA, set extra-index-url = https://download.pytorch.org/whl/cpu in its "
            f"pip configuration. The packages then need {_PIP_CPU_BYTES >> 20} MiB"
        )
    elif packages.pip:
        needed_bytes += _PIP_CPU_BYTES
    elif PACKAGES in packages.copies:
        needed_bytes += software.package_bytes * 9 // 8
    contents = ["packages"] if needed_bytes else []
    dataset_bytes = datasets.missing_bytes
    if dataset_bytes:
        contents.append("datasets")
        needed_bytes += sum(dataset_bytes.values()) * 9 // 8
        hint += f". The largest copy of data is {max(dataset_bytes, key=dataset_bytes.__getitem__)}"
    if facts["disk_free"] < needed_bytes:
        free = f"{facts['folder']} has only {facts['disk_free'] >> 20} MiB free"
        yield f"its {join_with_and(contents)} need {_format_mib(needed_bytes)}, but {free}; {hint}"


def _format_mib(size_bytes: int) -> str:
    return f"{max(1, size_bytes >> 20)} MiB"


def _parse_version(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]


class RemoteStarter(remote.LocalStarter):
    """Deploys ``software`` to the hosts, and starts each host's agent, the process that runs its nodes.

    Remote hosts are reached through ssh, Slurm or Ray. On a host that is marked ``local``, the agent is a
    child process of the launcher.

    With ``skips_absent``, ``prepare`` leaves out the hosts that do not answer, and records them in
    ``absent``. Do not call ``start`` for these hosts. A copy of the starter skips no host.
    """

    def __init__(self, kind: HostKind, software: Software, *, skips_absent: bool = False) -> None:
        super().__init__(software.user_modules.folders)
        self._kind, self._software = kind, software
        self._running: set[subprocess.Popen[bytes]] = set()
        self._cancelled = False
        self._skips_absent = skips_absent
        self._host_count = 0
        self._connections: dict[str, remote.ProbeConnection] = {}
        """The connections to the probes that will become agents, by host name."""

    def copy(self) -> RemoteStarter:
        return RemoteStarter(self._kind, self._software)

    def accept_edits(self) -> None:
        with suppress(OSError):  # a file has been deleted, so only the hosts' own copies are complete
            self._software = self._software.rehash()

    def start(self, host: Host, log: BinaryIO) -> subprocess.Popen[bytes]:
        """Start the agent, which runs the nodes of ``host``, and return its process.

        See ``LocalStarter.start``.
        """
        return super().start(host, log) if host.local else self._connections.pop(host.name).hand_over(log)

    def agent_environment(self, host: Host) -> dict[str, str]:
        """Return the variables for a local agent. It reads the launcher's datasets if ``data`` lacks them."""
        roots = {
            dataset.name: str(dataset.root)
            for dataset in self._software.needed_data.datasets
            if host.data is not None and count_missing_bytes(absolute_path(host.data), dataset.parts)
        }
        return super().agent_environment(host) | {DATASETS_VARIABLE: json.dumps(roots)}

    def cancel(self) -> None:
        """Make ``prepare`` stop copying and installing within 2 s.

        This also works if ``prepare`` has not been called yet.
        """
        self._cancelled = True
        remote.terminate(*list(self._running))

    @contextmanager
    def prepare(
        self,
        hosts: Sequence[Host],
        report_progress: Callable[[str], None],
        before_copying: Callable[[], object],
    ) -> Iterator[dict[str, HostPaths]]:
        """Copy the missing code, packages and datasets to all hosts in parallel.

        See ``LocalStarter.prepare`` for the arguments.

        Yields:
            The paths on each remote host that answers, by host name.
        """
        self.absent.clear()
        self._host_count = len(hosts)
        remote_hosts = [host for host in hosts if not host.local]

        def become_agent(host: Host) -> None:
            connection, paths = self._connections[host.name], plans[host.name].paths
            # The working folder of a copy may have no files.
            empty = [paths.working_folder] if paths.code_is_copied and paths.working_folder else []
            connection.ask(
                "use",
                folder=paths.folder,
                used=paths.used_folders,
                fill=False,
                create=empty,
                sent_data=_describe_sent_data(paths, self._software),
            )
            environment = self._kind.select_variables(host) | remote.ENVIRONMENT | paths.environment
            program = f"{paths.code}/{remote.AGENT}"
            connection.ask("become", program=program, environment=environment, folder=paths.working_folder)

        with ExitStack() as logins:
            self._connections = logins.enter_context(self._connect_probes(remote_hosts, patient=False))
            plans = self._make_plans(hosts)
            self.warnings = describe_missing_files(plans.values())
            for name in (name for name, plan in plans.items() if plan.skips_datasets):
                report_progress(f"host {name} has no room for the datasets, so an observer would fail there")
            if pending_plans := [plan for plan in plans.values() if plan.copies or plan.pip]:
                # These connections would time out while their answers queue behind the copied data.
                logins.close()
                before_copying()
                if self._cancelled:
                    raise PreflightError("copying to the hosts was canceled")
                self._deploy_all(pending_plans, report_progress)
                self._connections = logins.enter_context(
                    self._connect_probes([*map(_with_planned_python, plans.values())], patient=False)
                )
            self._map_hosts(become_agent, remote_hosts)
            yield {name: plan.paths for name, plan in plans.items() if name not in self.absent}

    def _connect_probes(
        self, hosts: Sequence[Host], *, patient: bool
    ) -> AbstractContextManager[dict[str, remote.ProbeConnection]]:
        present = [host for host in hosts if host.name not in self.absent]
        return remote.connect_probes(self._kind, present, patient=patient, on_start=self._track_process)

    def _map_hosts(self, function: Callable[[Host], T], hosts: Sequence[Host]) -> dict[str, T]:
        """Call ``function`` in parallel for the ``hosts`` that answer, and return the results by host name.

        Raises:
            PreflightError: a call failed, and its host cannot be skipped. The error is raised after all calls
                have ended, and has one line per failed host.
        """
        results, failures = {}, []
        with ThreadPoolExecutor(MAX_PARALLEL_HOSTS) as pool:
            present = [host for host in hosts if host.name not in self.absent]
            futures = {host.name: pool.submit(function, host) for host in present}
        messages = {name: f"host {name}: {reason}" for name, reason in self.absent.items()}
        for name, future in futures.items():
            try:
                results[name] = future.result()
            except remote.Unreachable as error:
                messages[name] = f"host {name}: {error}"
                if isinstance(error, remote.Absent) and self._skips_absent and not self._cancelled:
                    self.absent[name] = error.reason
                else:
                    failures.append(messages[name])
        if self.absent and len(self.absent) == self._host_count:
            failures = list(messages.values())
        if failures:
            raise PreflightError("\n".join(failures))
        return results

    def _make_plans(self, hosts: Sequence[Host]) -> dict[str, DeploymentPlan]:
        """Decide what to copy to or install on each remote host, and return these plans by host name.

        Raises:
            PreflightError: a plan cannot be carried out. This is checked now because copying can take
                minutes.
        """
        software, remote_hosts = self._software, [host for host in hosts if not host.local]
        requests = {host.name: software.look_request(self._kind, host) for host in remote_hosts}

        def make_plan(host: Host) -> DeploymentPlan:
            answer = self._connections[host.name].ask("look", **requests[host.name])
            return plan_host(self._kind, host, answer, software)

        plans = self._map_hosts(make_plan, remote_hosts)
        versions: dict[str, Mapping[str, str]]
        versions = {host.name: software.versions for host in hosts if host.local and remote_hosts}
        versions |= {name: plan.versions for name, plan in plans.items()}
        problems = [f"host {name}: {text}" for name, plan in plans.items() for text in plan.problems]
        if problems := problems or find_version_mismatches(versions):
            raise PreflightError("\n".join(problems))
        return plans

    def _deploy_all(self, plans: Sequence[DeploymentPlan], report_progress: Callable[[str], None]) -> None:
        plan_by_host, hosts = {plan.host.name: plan for plan in plans}, [*map(_with_planned_python, plans)]
        for message in _describe_plans(plans, self._software):
            report_progress(message)
        lock = threading.Lock()

        def report_from_thread(message: str) -> None:
            with lock:
                report_progress(message)

        with (
            tempfile.TemporaryDirectory(prefix="decentral-wheels-") as wheel_folder,
            self._connect_probes(hosts, patient=True) as connections,
        ):
            downloader = WheelDownloader(Path(wheel_folder), self._track_process)

            def deploy_host(host: Host) -> list[str]:
                # The probe holds a lock that other hosts may be waiting for.
                with closing(connections[host.name]) as connection:
                    plan = plan_by_host[host.name]
                    return _Deployment(plan, self._software, connection, downloader, report_from_thread).run()

            for message in chain.from_iterable(self._map_hosts(deploy_host, hosts).values()):
                report_progress(message)

    def _track_process(self, process: subprocess.Popen[bytes]) -> None:
        """Remember ``process`` so that ``cancel`` can terminate it."""
        self._running.add(process)
        if self._cancelled:
            remote.terminate(process)


@dataclass(frozen=True)
class _Deployment:
    """Carries out the plan for one host, over the connection to that host's probe."""

    plan: DeploymentPlan
    software: Software
    connection: remote.ProbeConnection
    downloader: WheelDownloader
    report_progress: Callable[[str], None]

    def run(self) -> list[str]:
        """Copy and install everything that the host lacks, and return messages for the user."""
        paths = self.plan.paths
        targets: list[str | None] = [target for target, _ in self.plan.copies.values()]
        if self.plan.pip:
            targets.append(paths.packages)
        private = [DATASETS, *(dataset.label for dataset in self.software.own_datasets)]
        private += [CODE] if self.software.user_modules.sources else []
        # Other runs, and hosts that share this folder, take the same lock. Whoever comes later finds the
        # files already there.
        answer = self.connection.ask(
            "use",
            _LOCK_TIMEOUT_S,
            folder=paths.folder,
            used=paths.used_folders,
            fill=True,
            targets=targets,
            sent_data=_describe_sent_data(paths, self.software),
            private=[target for label, (target, _) in self.plan.copies.items() if label in private],
        )
        if answer["locked"]:
            return self._fill_folders()
        self.report_progress(
            f"host {self.plan.host.name}: {paths.folder} has no file locks, so start no other run on this "
            "host until the copy has finished"
        )
        with _WITHOUT_FILE_LOCK:
            return self._fill_folders()

    def _fill_folders(self) -> list[str]:
        plan, name, paths = self.plan, self.plan.host.name, self.plan.paths
        messages, start_s = [], time.monotonic()
        sent_bytes = {
            label: self._copy(label, *copy, by_content=False)
            for label, copy in plan.copies.items()
            if label != CODE
        }
        if CODE in plan.copies:
            links = {
                dataset.name: f"{paths.folder}/{dataset.copy_name}/{posixpath.basename(dataset.name)}"
                for dataset in self.software.own_datasets
            }
            link_files(self.connection, links, paths.code)
            # An edited file of the code may have its old size and timestamp.
            self._copy(CODE, *plan.copies[CODE], by_content=True)
            self.connection.ask("precompile", folder=paths.code)
        if plan.pip or PACKAGES in plan.copies:
            self._install_environment()
            messages.append(f"host {name}: environment ready after {time.monotonic() - start_s:.0f} s")
        if plan.extras is not None:
            self._install_extras(plan.extras)
        if sent_bytes.get(DATASETS):
            messages.append(
                f"host {name}: {sent_bytes[DATASETS] >> 20} MiB of datasets copied to {paths.data}"
            )
        for label in plan.dataset_bytes:
            if sent_bytes[label]:
                messages.append(f"host {name}: {_format_mib(sent_bytes[label])} of {label} copied")
        return messages

    def _copy(self, label: str, target: str, files: Files, *, by_content: bool) -> int:
        """Copy the missing ``files`` into the host's folder ``target``, and return their size in bytes."""

        def report_bytes(sent_bytes: int) -> None:
            self.report_progress(f"host {self.plan.host.name}: {sent_bytes >> 20} MiB of {label} sent so far")

        try:
            return copy_files(
                self.connection, files, target, by_content=by_content, report_bytes=report_bytes
            )
        except OSError as error:
            raise remote.Unreachable(_describe_read_failure(label, error)) from error
        except remote.Absent as error:
            raise remote.Absent(f"copying {label} failed: {error}", error.reason) from error
        except remote.Unreachable as error:
            hint = "; free space, or set folder for this host" if DISK_FULL.search(str(error)) else ""
            raise remote.Unreachable(f"copying {label} failed: {error}{hint}") from error

    def _install_environment(self) -> None:
        """Install the packages that decentral requires unless they were copied, and check their imports."""
        plan, software = self.plan, self.software
        self._install(
            lambda: self.downloader.download_with_dependencies(
                plan.platform, software.required, pin_versions(software.installed)
            ),
            folder=plan.paths.packages,
            requirements=[str(requirement) for requirement in software.required] if plan.pip else [],
            constraints=software.constraints,
            check=CHECK,
            search=f"{plan.paths.code}:{plan.paths.packages}",
        )

    def _install_extras(self, extras: ExtraPackages) -> None:
        """Install the experiment's packages that could not be copied, and check their imports."""
        plan, paths = self.plan, self.plan.paths
        host_only = self._download_host_only(extras) if extras.host_only else {}
        requirements = [*extras.pip_arguments, *map(pin_wheel, host_only.values())]
        self._install(
            lambda: host_only | self.downloader.download(plan.platform, pin_versions(extras.by_pip)),
            folder=paths.extras,
            requirements=list(dict.fromkeys(["--no-deps", *requirements])) if requirements else [],
            constraints="",
            check="".join(f"import {module}\n" for module in extras.modules),
            search=":".join(dict.fromkeys([paths.code, *paths.deployed_folders])),
        )

    def _download_host_only(self, extras: ExtraPackages) -> dict[str, Path]:
        """Download the dependencies of ``extras`` that only the host's platform has, and return their wheels.

        Only the wheels reveal what these packages depend on in turn. The host's pip cannot follow the
        dependencies, because it would install a second copy of torch.
        """
        plan = self.plan
        provided = {*extras.copied, *extras.by_pip}
        if plan.paths.packages is None:
            provided.update(plan.versions)
        else:
            names = self.connection.ask("list_packages", folder=plan.paths.packages)["names"]
            provided.update(map(canonicalize_name, names))
        try:
            return self.downloader.download_with_dependencies(plan.platform, extras.host_only, {}, provided)
        except DownloadFailed as error:
            names = join_with_and([requirement.name for requirement in extras.host_only])
            raise remote.Unreachable(
                f"{EXTRAS} need {names} there, but downloading for {plan.platform} on this machine failed: "
                f"{error}; set python = ... for this host to a Python that has the packages"
            ) from error

    def _install(self, download: Callable[[], Mapping[str, Path]], **request: Any) -> None:
        """Send the host an ``install`` request (see ``probe.install``).

        If pip fails on the host, the host gets the wheels that ``download`` returns instead.
        """
        name, request = self.plan.host.name, request | {"wheels": [], "skip": NOT_NEEDED}
        answer = self.connection.ask("install", _PIP_TIMEOUT_S, **request)
        if "pip_failed" not in answer:
            return
        output = remote.make_printable(answer["pip_failed"]).splitlines()
        self.report_progress(
            f"host {name}: pip failed there ({output[-1].strip()}), so this machine downloads the packages "
            f"for {self.plan.platform}"
        )
        try:
            wheels = list(download().values())
        except DownloadFailed as error:
            raise remote.Unreachable(
                f"pip (it needs a package index that this host can reach) failed: {' / '.join(output)}; "
                f"downloading for {self.plan.platform} on this machine failed too: {error}; give pip on "
                "either machine an index that has these versions, or set python = ... for this host to a "
                f"Python that has the packages{_explain_missing_wheels(self.plan.platform)}"
            ) from error
        files, folder = (
            {str(wheels[0].parent): [wheel.name for wheel in wheels]},
            f"{request['folder']}/.wheels",
        )
        self.report_progress(f"host {name}: copying {total_file_bytes(files) >> 20} MiB of packages")
        self._copy("the downloaded packages", folder, files, by_content=True)
        request |= {"requirements": [], "wheels": [f"{folder}/{wheel.name}" for wheel in wheels]}
        self.connection.ask("install", _PIP_TIMEOUT_S, **request)


def _explain_missing_wheels(host_platform: Platform) -> str:
    """Return advice to append to an error if the launcher's package versions may not exist for a host."""
    if host_platform.libc and _parse_version(host_platform.libc) < [2, 28]:
        return (
            ". Recent versions of torch and numpy need glibc 2.28. Install decentral on this host, and start "
            'the run there (see "Other versions of Python or Linux" in docs/get-started.md)'
        )
    if _parse_version(host_platform.python)[1] != sys.version_info[1]:
        return (
            f". If these versions do not exist for Python {host_platform.python}, install "
            f"python3.{sys.version_info[1]} on the host"
        )
    return ""


def _with_planned_python(plan: DeploymentPlan) -> Host:
    """Return the host with the Python that was found. The user's own choice may be a wrapper, so it stays."""
    return plan.host.model_copy(update={"python": plan.host.python or plan.paths.python})


def describe_dataset_copies(plans: Sequence[DeploymentPlan]) -> Iterator[str]:
    """Yield a phrase for each built-in dataset that ``plans`` copy, with its hosts and its size."""
    for label in dict.fromkeys(label for plan in plans for label in plan.dataset_bytes):
        sizes = {plan.host.name: plan.dataset_bytes[label] for plan in plans if label in plan.dataset_bytes}
        yield f"{label} to {', '.join(sizes)}: {_format_mib(max(sizes.values()))} each"


def _describe_plans(plans: Sequence[DeploymentPlan], software: Software) -> Iterator[str]:
    """Yield messages that tell the user what is about to be copied or installed."""
    shared = next((plan for plan in plans if plan.warning), None)
    if shared is not None and shared.warning != software.user_modules.find_permission_warning():
        yield str(Note.warning(f"on {shared.host.name}: {shared.warning}"))
    for plan in plans:
        if plan.host.python is not None and (plan.pip or PACKAGES in plan.copies):
            yield (
                f"host {plan.host.name}: python = {plan.host.python} lacks packages such as "
                f"{plan.unmet_requirements[0]}, so the run uses the launcher's versions of all packages from "
                "a separate folder"
            )
    for label in (CODE, PACKAGES):
        if names := [plan.host.name for plan in plans if label in plan.copies]:
            size = f": {software.package_bytes >> 20} MiB each" if label == PACKAGES else ""
            yield f"copying {label} to {', '.join(names)}{size}"
    yield from (f"copying {text}" for text in describe_dataset_copies(plans))
    if names := [plan.host.name for plan in plans if plan.pip]:
        yield (
            f"installing packages with pip on {', '.join(names)}, because their Python version or system "
            "differs from the launcher's"
        )
    extras: dict[str, list[str]] = {}
    for plan in plans:
        if plan.extras is not None:
            extras.setdefault(join_with_and(sorted({*plan.extras.copied, *plan.extras.by_pip})), []).append(
                plan.host.name
            )
    for packages, names in extras.items():
        yield f"adding {EXTRAS} on {', '.join(names)}: {packages}"
