"""Decide which tests run on macOS and Windows. ``tests/conftest.py`` applies these rules.

Outside Linux, a test is skipped if one of the following is true:

* Its file is in ``LINUX_PATHS``.
* It has the marker ``linux``.
* One of its parameters is ``"processes"``, the name of the executor that needs Linux.
* It creates that executor, a ``ClusterExecutor``. The part of the test before that point still runs.
* The system is Windows, and the file is not in ``WINDOWS_PATHS``.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import NoReturn

import pytest

from decentral.system import SYSTEM_NAME
from tests.support.paths import ROOT

IS_LINUX = SYSTEM_NAME == "Linux"
IS_WINDOWS = SYSTEM_NAME == "Windows"

LINUX_PATHS = (
    "differential/test_executors.py",
    "e2e/test_installed.py",
    "e2e/test_regression.py",
    "gpu",
    "integration",
    "lab",
    "unit/launch/agent",
    "unit/launch/hosts/test_deploy.py",
    "unit/launch/hosts/test_doctor.py",
    "unit/launch/hosts/test_extra_packages.py",
    "unit/launch/hosts/test_other_platforms.py",
    "unit/launch/hosts/test_permissions.py",
    "unit/launch/hosts/test_slurm.py",
    "unit/launch/hosts/test_transfer.py",
    "unit/launch/hosts/test_user_modules.py",
    "unit/launch/process/test_core_pinning.py",
    "unit/launch/test_protocol.py",
    "unit/launch/worker",
    "unit/transport",
)
"""The folders and files in ``tests/`` that need Linux as a whole. They are not even imported elsewhere."""

WINDOWS_PATHS = (
    "platforms",
    "e2e/test_checkout_without_links.py",
    "unit/checkpoint",
    "unit/clock",
    "unit/compiler/test_other_systems.py",
    "unit/files/test_names.py",
    "unit/files/test_open_files.py",
    "unit/network",
    "unit/privacy",
    "unit/test_shell.py",
    "unit/test_system.py",
    "unit/topologies",
    "unit/topology",
)
"""The folders and files in ``tests/`` that run on Windows. Many others use POSIX shells, signals or paths."""

_NEEDS_LINUX = f"this test needs Linux, and this machine runs {SYSTEM_NAME}"


def find_reason_to_skip_file(path: Path) -> str | None:
    """Return why the test file ``path`` does not run on this system, or None if it runs."""
    if not IS_LINUX and _is_in(path, LINUX_PATHS):
        return _NEEDS_LINUX
    if IS_WINDOWS and not _is_in(path, WINDOWS_PATHS):
        return "this test has not been ported to Windows (see tests/support/systems.py)"
    return None


def _is_in(path: Path, names: Iterable[str]) -> bool:
    return any(path.is_relative_to(ROOT / "tests" / name) for name in names)


class SkippedFile(pytest.File):
    """A test file that pytest reports as skipped, without importing it."""

    def collect(self) -> NoReturn:
        """Skip the file."""
        pytest.skip(str(find_reason_to_skip_file(self.path)))


def skip_linux_tests(items: Iterable[pytest.Item]) -> None:
    """Skip the tests among ``items`` that need Linux. Call this only on other systems."""
    for item in items:
        parameters = item.callspec.params.values() if hasattr(item, "callspec") else ()
        if item.get_closest_marker("linux") or "processes" in (p for p in parameters if isinstance(p, str)):
            item.add_marker(pytest.mark.skip(reason=_NEEDS_LINUX))


def skip_on_cluster_executor(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every test that creates a ``ClusterExecutor`` end there as skipped."""
    monkeypatch.setattr(
        "decentral.launch.executors.cluster.ClusterExecutor.__init__",
        lambda *_, **__: pytest.skip(_NEEDS_LINUX),
    )
