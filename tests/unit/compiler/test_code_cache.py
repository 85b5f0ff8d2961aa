"""Machine code is loaded only from a cache that no other user can change."""

from __future__ import annotations

import os
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from decentral.compiler.code_cache import secure_cache
from decentral.compiler.elementwise import identity
from decentral.compiler.machine_code import compile_program
from decentral.compiler.program import Program
from decentral.compiler.tensors import PerSample
from decentral.launch.cli import app

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give files to another user")
CACHED, COMPILED = 1.0, 2.0


def run_program(folder: Path, value: float = COMPILED) -> float:
    """Return ``value`` if the program is compiled now, and the earlier value if it comes from the cache."""

    def write(program: Program) -> None:
        program.map(identity, value, into=program.external(0, (PerSample(1),), (1,)))

    result = np.zeros(1, dtype=np.float32)
    compile_program("constant", write, max_batch_size=1, advances=[PerSample(4)], folder=folder)(
        np.array([1]), result
    )
    return float(result[0])


@pytest.fixture
def entry(tmp_path: Path) -> Path:
    run_program(tmp_path / "cache" / "compiled", CACHED)
    (path,) = tmp_path.glob("cache/compiled/*")
    return path


def read_modes(entry: Path) -> tuple[int, int]:
    return entry.parent.stat().st_mode & 0o777, entry.stat().st_mode & 0o777


@pytest.mark.parametrize("umask", [0o000, 0o002, 0o022, 0o077])
def test_the_cache_is_private_under_any_umask(tmp_path: Path, umask: int) -> None:
    folder = tmp_path / "home" / "cache" / "compiled"
    before = os.umask(umask)
    try:
        run_program(folder, CACHED)
    finally:
        os.umask(before)
    assert [read_modes(path) for path in folder.iterdir()] == [(0o700, 0o600)]
    assert secure_cache(folder) is None
    assert run_program(folder) == CACHED


def test_other_files_in_the_cache_folder_are_left_alone(entry: Path) -> None:
    folder = entry.parent
    users_file = folder / "solver.o"
    users_file.write_text("mine")
    for path, mode in ((folder.parent, 0o775), (folder, 0o775), (users_file, 0o666)):
        path.chmod(mode)
    assert secure_cache(folder) is None
    assert run_program(folder) == CACHED
    assert read_modes(users_file) == (0o775, 0o666)


@pytest.mark.parametrize(
    "change",
    ["writable", "cut", "zeros", "link", "pipe", pytest.param("owner", marks=[needs_root, pytest.mark.slow])],
)
def test_a_bad_entry_is_compiled_again_and_replaced(entry: Path, change: str) -> None:
    content = entry.read_bytes()
    if change == "writable":
        entry.chmod(0o606)
    elif change == "owner":
        os.chown(entry, 4321, 4321)
    elif change in ("cut", "zeros"):
        entry.write_bytes(content[:-8] if change == "cut" else bytes(len(content)))
    else:
        other = entry.rename(entry.parent.parent / entry.name)
        entry.symlink_to(other) if change == "link" else os.mkfifo(entry)
    assert run_program(entry.parent) == COMPILED
    assert run_program(entry.parent, 3.0) == COMPILED


def test_an_unreadable_entry_is_compiled_again(entry: Path) -> None:
    entry.unlink()
    entry.mkdir()  # root can read a file of any mode
    assert run_program(entry.parent) == COMPILED
    assert [*entry.parent.iterdir()] == [entry]


@pytest.mark.parametrize(
    ("level", "change"),
    [
        (1, "writable"),
        pytest.param(0, "owner", marks=[needs_root, pytest.mark.slow]),
        pytest.param(1, "owner", marks=[needs_root, pytest.mark.slow]),
    ],
)
def test_a_folder_that_others_can_change_is_not_used(entry: Path, level: int, change: str) -> None:
    unsafe, content = entry.parents[level], entry.read_bytes()
    unsafe.chmod(0o777) if change == "writable" else os.chown(unsafe, 4321, 4321)
    assert str(unsafe) in str(secure_cache(entry.parent))
    assert run_program(entry.parent) == COMPILED
    assert entry.read_bytes() == content


EXPERIMENT = """
name = "x"
nodes = 3
seeds = [1, 2]
algorithm = "dpsgd"
topology = "ring"
data = "quadratic"
train = { lr = 0.01, batch = 2, local_steps = 1 }
run = { max_rounds = 2, test_after = 2 }
"""


@pytest.mark.slow
def test_a_run_warns_once(entry: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    entry.parents[1].chmod(0o777)
    monkeypatch.setenv("DECENTRAL_CACHE", str(entry.parents[1]))
    (tmp_path / "x.toml").write_text(EXPERIMENT, encoding="utf-8")
    options = ["--out", str(tmp_path), "--executor", "inline", "--no-report"]
    result = CliRunner().invoke(app, ["run", str(tmp_path / "x.toml"), *options])
    assert result.exit_code == 0, result.output
    assert result.stderr.count("DECENTRAL_CACHE") == 1
