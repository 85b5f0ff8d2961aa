"""``FileGuard`` protects existing files, and lets the guarded code continue where that is possible."""

from __future__ import annotations

import os
import pathlib
import platform
import shutil
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest

from decentral.files.file_guard import FileGuard

NAMES = {"os": os, "pathlib": pathlib, "shutil": shutil, "subprocess": subprocess, "np": np}
SKIPPED = [
    *(f"with open(path, {mode!r}) as file: file.write('new')" for mode in ("w", "a", "w+", "a+")),
    *(f"with open(path, mode={mode!r}) as file: file.write(b'new')" for mode in ("wb", "ab")),
    "pathlib.Path(path).write_text('new')",
    "pathlib.Path(path).unlink()",
    "np.save(path, np.zeros(3))",
    "shutil.copy(np.__file__, path)",
    "os.remove(path)",
    "pathlib.Path(path + '.new').write_text('new'); os.replace(path + '.new', path)",
    "assert os.system(f'echo new > {path}') == 0",
    "subprocess.run(f'echo new > {path}', shell=True, check=True)",
    "assert subprocess.check_output(['rm', path]) == b''",
    "os.popen(f'echo new > {path}').close()",
]
REFUSED = [
    *(f"open(path, {mode!r})" for mode in ("r+", "r+b", "w+b", "x")),
    *(f"os.open(path, os.{flag} | os.O_TRUNC)" for flag in ("O_WRONLY", "O_RDWR")),
    "os.truncate(path, 0)",
    "shutil.rmtree(os.path.dirname(path))",
]


@pytest.fixture(scope="module")
def guard() -> FileGuard:
    """Share one guard, because its audit hook cannot be removed."""
    return FileGuard()


@pytest.mark.parametrize("code", SKIPPED + REFUSED)
def test_an_existing_file_is_not_changed(guard: FileGuard, tmp_path: Path, code: str) -> None:
    path = tmp_path / "results.npy"
    path.write_text("old")
    refusals = guard.refusals
    with pytest.raises(PermissionError) if code in REFUSED else nullcontext(), guard.protect():
        exec(code, {**NAMES, "path": str(path)})
    assert path.read_text() == "old"
    assert guard.refusals > refusals


def test_reading_and_new_files_are_allowed(guard: FileGuard, tmp_path: Path) -> None:
    (tmp_path / "old").write_text("old")
    with guard.protect():
        for text in ("first", (tmp_path / "old").read_text()):
            (tmp_path / "new").write_text(text)
    assert (tmp_path / "new").read_text() == "old"


def test_an_open_log_appends_after_the_guarded_code(guard: FileGuard, tmp_path: Path) -> None:
    path = tmp_path / "train.log"
    path.write_text("old ")
    with guard.protect():
        log = path.open("w")
        log.write("header ")
    guard.reconnect_files()
    with log:
        log.write("new")
    assert path.read_text() == "old new"


def test_a_library_may_start_a_subprocess(guard: FileGuard) -> None:
    library = compile("output = subprocess.check_output(command)", platform.__file__, "exec")
    variables = {**NAMES, "command": [sys.executable, "-S", "-c", "print(1)"]}
    with guard.protect():
        exec(library, variables)
    assert variables["output"].strip() == b"1"


def test_a_command_runs_only_if_its_result_is_needed(guard: FileGuard, tmp_path: Path) -> None:
    code = """
subprocess.run(f'echo new > {path}', shell=True)
def shell(command):
    return subprocess.run(command, shell=True)
shell(f'echo new > {path}')
results = [subprocess.call('exit 3', shell=True), subprocess.getoutput('echo 4')]
"""
    names = {**NAMES, "path": tmp_path / "notes.txt"}
    with guard.protect(needs_output=True):
        exec(code, names)
    assert names["results"] == [3, "4"]
    assert not names["path"].exists()


def test_a_command_runs_if_a_try_statement_records_its_failure(guard: FileGuard, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text("""
has_tool = False
try:
    subprocess.run(
        ['false'], check=True
    )
    has_tool = True
except Exception:
    pass
def succeeds(command):
    try:
        subprocess.check_call(command, shell=True)
    except subprocess.CalledProcessError:
        return False
    return True
results = [has_tool, succeeds('false'), succeeds('true')]
succeeds(f'echo new > {path}')
try:
    subprocess.run(f'echo new > {path}', shell=True, check=True)
except subprocess.CalledProcessError:
    print('failed')
""")
    names = {**NAMES, "path": tmp_path / "notes.txt"}
    with guard.protect(needs_output=True):
        exec(compile(script.read_text(), script, "exec"), names)
    assert names["results"] == [False, False, True]
    assert not names["path"].exists()
