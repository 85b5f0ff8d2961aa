"""The fixtures that provide the test GPU."""

from __future__ import annotations

import os
import platform
import shutil
from importlib.metadata import version
from pathlib import Path

import pytest
from filelock import FileLock

from tests.support.paths import ROOT


@pytest.fixture(scope="session")
def device(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the test GPU once for all processes of pytest, and return its folder."""
    from tests.gpu.machine import build_device

    release, _, build = version("torch").partition("+")
    if build != "cpu" or f"torch=={release}" not in (ROOT / "constraints.txt").read_text():
        pytest.skip("the test GPU needs the CPU build of the torch version in constraints.txt")
    if platform.machine() != "x86_64" or shutil.which("g++") is None:
        pytest.skip("the test GPU needs x86-64 and g++")
    base = tmp_path_factory.getbasetemp()
    folder = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / "test-gpu"
    with FileLock(folder.with_suffix(".lock")):
        if not (folder / "libstrict_gpu.so").exists():
            build_device(folder)
    return folder


@pytest.fixture
def machine(tmp_path: Path, device: Path):
    from tests.gpu.machine import Machine

    return Machine(tmp_path, device)
