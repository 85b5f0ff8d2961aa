"""Installed packages are told apart from the user's code, wherever they are installed."""

from __future__ import annotations

import importlib.util
import json
import os
import sys
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

from decentral.installed import (
    is_installed,
    is_library_code,
    is_users_class,
    is_users_module,
    may_hold_user_state,
)
from decentral.nodes import dpsgd


def install(folder: Path, name: str, files: dict[str, str]) -> None:
    """Write ``files`` into ``folder`` with a record of them, as ``pip install --target`` does."""
    record = "".join(f"{file},sha256={text.encode().hex()},{len(text)}\n" for file, text in files.items())
    for file, text in {**files, f"{name}-1.0.dist-info/RECORD": record}.items():
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_text(text)


@pytest.mark.parametrize("file", [os.__file__, json.__file__, np.__file__, "<frozen importlib._bootstrap>"])
def test_the_standard_library_and_the_active_environment_are_installed(file: str) -> None:
    assert is_installed(file)


@pytest.mark.parametrize("file", [__file__, "<string>", "<ipython-input-1-0a>", "/tmp/ipykernel_1/2.py"])
def test_scripts_and_cells_are_not_installed(file: str) -> None:
    assert not is_installed(file)


@pytest.mark.parametrize("folder", [".local/lib/python3.11/site-packages", "usr/lib/python3/dist-packages"])
def test_other_environments_are_installed(tmp_path: Path, folder: str) -> None:
    assert is_installed(tmp_path / folder / "library" / "core.py")


def test_a_target_folder_holds_installed_packages_and_the_users_files(tmp_path: Path) -> None:
    install(tmp_path, "some_project", {"library/__init__.py": "", "single.py": ""})
    for file in ("library", "library/__init__.py", "library/generated.py", "single.py"):
        assert is_installed(tmp_path / file)
    for file in ("rows.py", "lib/__init__.py", "library_of_mine.py"):
        assert not is_installed(tmp_path / file)


def test_editable_packages_are_not_installed(tmp_path: Path) -> None:
    source, packages = tmp_path / "project" / "mine", tmp_path / "site-packages"
    source.mkdir(parents=True)
    (source.parent / "mine.egg-info").mkdir()
    install(packages, "mine", {"__editable__.mine-1.0.pth": str(source.parent)})
    (packages / "mine").symlink_to(source)
    assert not is_installed(source / "__init__.py")
    assert not is_installed(packages / "mine" / "__init__.py")


WITH_METHOD = "class Thing:\n    def get(self): ...\n"
WITHOUT_METHOD = "class Thing:\n    size = 1\n"


def judge(module: ModuleType, cls: type) -> tuple[bool, ...]:
    """Return whether each of the four functions takes ``cls`` or its module for the user's."""
    return (
        is_users_module(module),
        may_hold_user_state(module.__name__),
        not is_library_code(cls),
        is_users_class(cls),
    )


@pytest.mark.parametrize(
    ("file", "is_registered", "source", "verdicts"),
    [
        ("lab_module.py", True, WITH_METHOD, (True, True, True, True)),
        ("lab_module.py", True, WITHOUT_METHOD, (True, True, True, True)),
        ("lab_module.py", False, WITH_METHOD, (True, True, True, True)),
        ("lab_module.py", False, WITHOUT_METHOD, (True, True, False, False)),
        ("site-packages/lab_module.py", True, WITH_METHOD, (False, False, False, False)),
        ("site-packages/lab_module.py", False, WITH_METHOD, (False, True, True, False)),
        (None, True, WITH_METHOD, (False, True, False, False)),
        (None, False, WITH_METHOD, (False, True, True, True)),
    ],
)
def test_what_counts_as_the_users_code(
    *, file, is_registered, source, verdicts, tmp_path, monkeypatch
) -> None:
    if file is None:
        module = ModuleType("lab_module")
        exec(source, vars(module))
    else:
        path = tmp_path / file
        path.parent.mkdir(exist_ok=True)
        path.write_text(source)
        spec = importlib.util.spec_from_file_location("lab_module", path)
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    if is_registered:
        monkeypatch.setitem(sys.modules, "lab_module", module)
    assert judge(module, module.Thing) == verdicts


def test_a_built_in_algorithm_is_library_code_that_may_hold_state() -> None:
    assert judge(dpsgd, dpsgd.ALGORITHM) == (False, True, False, False)
