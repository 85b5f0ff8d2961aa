"""Set-up shared by all tests: a clean environment, seeds, a temporary folder, datasets and a leak check.

On macOS and Windows, this file also skips the tests that cannot run there (see tests/support/systems.py).
"""

from __future__ import annotations

import gc
import importlib.util
import os
import random
import re
import shutil
import stat
import sys
import tempfile
import threading
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import psutil
import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

# This must precede the first import from tests/support/, which the imports below trigger.
pytest.register_assert_rewrite("tests.support")

from tests.lab.fixtures import lab3, lab10, slurm3, ten_hosts, three_hosts, three_nodes  # noqa: E402
from tests.lab.lab import belongs_to_running_lab  # noqa: E402
from tests.support import systems  # noqa: E402
from tests.support.paths import ROOT  # noqa: E402
from tests.support.shared_executor import processes  # noqa: E402
from tests.support.tiers import pytest_pycollect_makeitem  # noqa: E402

# Make these fixtures available to every test. tests/lab/README.md explains those for emulated hosts.
__all__ = ["lab3", "lab10", "processes", "slurm3", "ten_hosts", "three_hosts", "three_nodes"]
__all__ += ["pytest_pycollect_makeitem"]  # This hook checks that CI reaches every test function.

SESSION_VARIABLE = "DECENTRAL_TEST_SESSION"
RUNS = ROOT / "results" / "runs"
LEAK_GRACE_S = 5.0
"""Seconds to wait before reporting a leak. The kernel closes sockets and reaps processes with a delay."""


@pytest.fixture
def sockets() -> Iterator[Path]:
    """Yield a folder for Unix sockets. Their paths are limited to 107 bytes, too few for ``tmp_path``."""
    with tempfile.TemporaryDirectory() as folder:
        yield Path(folder)


# Prefixes of temporary files that multiprocessing, matplotlib, torch and pytest keep until Python exits.
PERSISTENT_PREFIXES = ("pymp-", "matplotlib-", "torch", "pytest-of-")

# The explicit parent keeps Hypothesis from choosing other defaults in CI.
settings.register_profile(
    "explore",
    settings.get_profile("default"),
    database=None,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("full", settings.get_profile("explore"), derandomize=True)
settings.register_profile("quick", settings.get_profile("full"), max_examples=25)
settings.load_profile("quick")
# Hypothesis also draws constants from the project's modules that are imported so far. The examples of a
# seeded test would then depend on the tests that ran before it. There is no public setting for this.
providers.is_local_module_file = lambda path: False

IGNORED_VARIABLES = re.compile(
    r"""
    CI | BUILD_NUMBER | GITHUB_ACTIONS  # In CI, pytest would spend minutes on the complete diff of two logs.
    | COLUMNS | LINES | COLORTERM | NO_COLOR | FORCE_COLOR | PY_COLORS | TTY_.* | TERMINAL_WIDTH
    | LANGUAGE | LC_.* | MPLBACKEND | CDPATH | BASH_ENV | GIT_(DIR|INDEX_FILE|WORK_TREE)
    | .*_NUM_THREADS | WANDB_.* | CUDA_VISIBLE_DEVICES
    | (SLURM|PBS|OAR|RAY)_.* | NCPUS | SSH_(CONNECTION|AUTH_SOCK|AGENT_PID)
    | DECENTRAL_(OFFLINE|SSH)
    """,
    re.VERBOSE,
)
"""The user's environment variables that would change the outcome of tests."""


def _clean_environment() -> None:
    """Give the tests and their subprocesses the same environment variables on every machine."""
    for name in [*filter(IGNORED_VARIABLES.fullmatch, os.environ)]:
        del os.environ[name]
    os.environ.update(LANG="C.UTF-8", TERM="xterm")
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # Otherwise, huggingface_hub contacts the Hub even offline.
    os.environ["WANDB_ERROR_REPORTING"] = "false"  # This turns off the telemetry of wandb.


def _choose_temporary_root() -> str:
    """Return the user's temporary folder, or /tmp if its path needs quoting or is too long for sockets."""
    folder = os.path.realpath(tempfile.gettempdir())
    if systems.IS_WINDOWS or re.fullmatch(r"[\w/.-]{1,20}", folder, re.ASCII):
        return folder
    return os.path.realpath("/tmp")


@pytest.hookimpl(trylast=True)  # Temporary folders of plugins, such as coverage data, must outlive ours.
def pytest_configure(config: pytest.Config) -> None:
    """Clean the environment, and create a temporary folder in which only the tests can leave files."""
    _clean_environment()
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", _choose_temporary_root())
    os.environ[SESSION_VARIABLE] = uuid.uuid4().hex
    # Let subprocesses import the custom components that are defined in tests/.
    root = str(ROOT)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH")]))
    # Keep the prefix short: Unix socket paths in this folder must stay under 108 characters.
    tempfile.tempdir = os.environ["TMPDIR"] = tempfile.mkdtemp(
        prefix="dt-", dir=os.environ["PYTEST_DEBUG_TEMPROOT"]
    )
    if not systems.IS_LINUX and importlib.util.find_spec("tqdm") is not None:
        # Without fork, the default lock of progress bars starts a helper process, which counts as a leak.
        importlib.import_module("tqdm").tqdm.set_lock(threading.RLock())


def pytest_pycollect_makemodule(module_path: Path, parent: pytest.Collector) -> pytest.File | None:
    """Skip a test file that cannot run on this system."""
    if systems.find_reason_to_skip_file(module_path):
        return systems.SkippedFile.from_parent(parent, path=module_path)
    return None


@pytest.fixture(scope="session", autouse=True)
def processes_need_linux() -> Iterator[None]:
    """Outside Linux, skip a test as soon as it asks for a process per node."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        if not systems.IS_LINUX:
            systems.skip_on_cluster_executor(monkeypatch)
        yield


@pytest.fixture(scope="session", autouse=True)
def train_at_once() -> Iterator[None]:
    """Keep the machine's load from deciding whether the nodes in this process postpone their training.

    That decision changes no result, but it changes what a checkpoint holds. The conformance tests always
    postpone.
    """
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr("decentral.node.postponed.MIN_TRAINING_S", float("inf"))
        yield


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Move all but the first case of a ``slow_repeats`` or ``exhaustive_repeats`` test to that tier.

    Tests with a dataset are slow, because CI runs the quick tests without datasets. Outside Linux, also skip
    the tests that need Linux.
    """
    if not systems.IS_LINUX:
        systems.skip_linux_tests(items)
    for item in items:
        if "data_folder" in getattr(item, "fixturenames", ()):
            item.add_marker("slow")
    for tier in ("exhaustive", "slow"):
        seen = set()
        for item in items:
            if item.get_closest_marker(f"{tier}_repeats") and not item.get_closest_marker("exhaustive"):
                test = item.nodeid.partition("[")[0]
                if test in seen:
                    item.add_marker(tier)
                seen.add(test)


def pytest_collection_finish() -> None:
    """Prepare this process for running tests."""
    gc.freeze()  # The garbage collector need not scan the imported modules and the collected tests again.


def pytest_unconfigure(config: pytest.Config) -> None:
    """Remove the session's temporary folder."""
    shutil.rmtree(os.environ["TMPDIR"], ignore_errors=True)


@dataclass(frozen=True)
class ResourceSnapshot:
    """A snapshot of the processes, file descriptors and temporary files that a test could leak."""

    processes: frozenset[int]
    descriptors: frozenset[tuple[int, str]]
    files: frozenset[str]

    @classmethod
    def take(cls) -> ResourceSnapshot:
        """Take a snapshot of the current resources."""
        temporary = tempfile.gettempdir()
        return cls(
            processes=frozenset(psutil.pids()),
            descriptors=frozenset(_list_descriptors(temporary)),
            files=frozenset(
                name for name in os.listdir(temporary) if not name.startswith(PERSISTENT_PREFIXES)
            ),
        )

    def leaks_since(self, before: ResourceSnapshot) -> list[str]:
        """Return a description of each resource that the test has acquired since the snapshot ``before``."""
        new = [
            pid for pid in sorted(self.processes - before.processes) if not _is_shared_trainer(pid, before)
        ]
        processes = [text for pid in new if (text := _describe_test_process(pid))]
        descriptors = [
            f"descriptor {fd} -> {target}" for fd, target in sorted(self.descriptors - before.descriptors)
        ]
        return processes + descriptors + [f"in TMPDIR: {name}" for name in sorted(self.files - before.files)]


def _list_descriptors(temporary: str) -> Iterator[tuple[int, str]]:
    """Yield the number and target of each open file descriptor that a test could have leaked.

    These are sockets, pipes, anonymous descriptors such as eventfds, and files in temporary or run folders.
    On macOS, only sockets and pipes are listed. Windows has no list of descriptors.
    """
    if not systems.IS_LINUX:
        yield from () if systems.IS_WINDOWS else _list_sockets_and_pipes()
        return
    folders = (f"{temporary}/", f"{RUNS}/", os.environ["PYTEST_DEBUG_TEMPROOT"].rstrip("/") + "/pytest-")
    for name in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{name}")
        except FileNotFoundError:  # the descriptor that listdir used is already closed
            continue
        if target.startswith(("socket:", "pipe:", "anon_inode:", *folders)):
            yield int(name), target


def _list_sockets_and_pipes() -> Iterator[tuple[int, str]]:
    """Yield the number and a description of each open socket and pipe, without using ``/proc``."""
    for fd in map(int, os.listdir("/dev/fd")):
        try:
            status = os.fstat(fd)
        except OSError:  # the descriptor that listdir used is already closed
            continue
        if kind := {stat.S_IFSOCK: "socket", stat.S_IFIFO: "pipe"}.get(stat.S_IFMT(status.st_mode)):
            yield fd, f"{kind}:[{status.st_ino}]"


def _is_shared_trainer(pid: int, before: ResourceSnapshot) -> bool:
    """Return whether ``pid`` is a trainer that the pool of a shared executor has added during the test."""
    try:
        ancestors = [parent.pid for parent in psutil.Process(pid).parents()]  # the pool, the agent and pytest
    except (psutil.NoSuchProcess, psutil.AccessDenied):
        return False
    return ancestors[2:3] == [os.getpid()] and ancestors[0] in before.processes


def _describe_test_process(pid: int) -> str | None:
    """Describe process ``pid`` if a test started it, and return None otherwise.

    A process counts if it is our child or has this session's ``SESSION_VARIABLE`` in its environment. The
    variable identifies orphans, which are no longer anybody's child. Emulated hosts that serve the whole
    session are exempt; their own fixtures check for leaks on those hosts.
    """
    try:
        process = psutil.Process(pid)
        child, zombie = process.ppid() == os.getpid(), process.status() == psutil.STATUS_ZOMBIE
        if zombie:
            return f"process {pid}: ended, never waited for" if child else None
        variables = process.environ()
        if belongs_to_running_lab(variables):
            return None
        if child or variables.get(SESSION_VARIABLE) == os.environ[SESSION_VARIABLE]:
            return f"process {pid}: {' '.join(process.cmdline()) or process.name()}"
    except (psutil.NoSuchProcess, psutil.AccessDenied):  # the process has exited or belongs to another user
        pass
    return None


@pytest.fixture(autouse=True)
def nothing_leaks() -> Iterator[None]:
    """Fail a test that leaves a process, a socket, a pipe, an open file or a temporary file behind."""
    before = ResourceSnapshot.take()
    yield
    leaks = ResourceSnapshot.take().leaks_since(before)
    if not leaks:
        return
    # Objects that only the garbage collector closes emit a ResourceWarning, which is an error in these tests.
    gc.collect()
    deadline = time.monotonic() + LEAK_GRACE_S
    while leaks and time.monotonic() < deadline:
        time.sleep(0.02)
        leaks = ResourceSnapshot.take().leaks_since(before)
    if leaks:
        pytest.fail("the test left behind:\n" + "\n".join(leaks), pytrace=False)


@pytest.fixture(autouse=True)
def seed_global_generators() -> None:
    """Give every test the same random numbers in every run, for example for the initial weights of models."""
    random.seed(0)
    np.random.seed(0)
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(0)


@pytest.fixture(autouse=True)
def reload_tasks_in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """Check for unseeded data without a new process, which would take seconds for every custom task."""
    from decentral.launch.experiment import registry
    from decentral.launch.plan.advice import sample_notes
    from decentral.launch.trainers.fingerprint import fingerprint_data

    monkeypatch.setattr(
        sample_notes,
        "_fingerprint_in_new_process",
        lambda data: fingerprint_data(registry.build("task", data).load()),
    )


@pytest.fixture(autouse=True)
def restore_test_modules() -> Iterator[None]:
    """Put the package ``tests`` back if an experiment has imported it again.

    ``decentral.run`` imports the user's modules again, and ``tests`` counts as one. Without this fixture, a
    class that a later test has imported would differ from the class that its experiment finds by name.
    """
    before = {
        name: module for name, module in sys.modules.copy().items() if name.partition(".")[0] == "tests"
    }
    yield
    if sys.modules.get("tests") is not before.get("tests"):
        for name in [name for name in sys.modules if name.startswith("tests.")]:
            del sys.modules[name]
        sys.modules.update(before)


@pytest.fixture(scope="session")
def data_folder() -> Path:
    """Return the dataset folder, or skip the test if ``DECENTRAL_DATA`` does not name one."""
    configured_path = os.environ.get("DECENTRAL_DATA")
    if not configured_path:
        pytest.skip("DECENTRAL_DATA is unset; set it to the folder of the datasets")
    folder = Path(configured_path)
    if not folder.is_dir():
        pytest.skip(f"DECENTRAL_DATA={configured_path} is not a folder")
    return folder
