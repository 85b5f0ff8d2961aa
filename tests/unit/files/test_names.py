"""File names and listings are the same on Linux, macOS and Windows."""

from __future__ import annotations

from pathlib import Path

import pytest

from decentral.errors import ConfigError, DataError, PreflightError
from decentral.files import atomic_write
from decentral.files.names import list_files, make_portable_name
from decentral.files.text import read_file_bytes
from decentral.launch.experiment.document import parse_config_text, parse_override
from decentral.launch.run_folder.checkpoints import list_checkpoint_numbers
from decentral.launch.run_folder.folder import JobFolder, RunFolder, create_run_folder, resolve_run_folder
from decentral.launch.run_folder.input_files import copy_input_files
from decentral.system import CAN_MOVE_OPEN_FILES


def test_files_are_listed_by_code_point_and_without_the_metadata_of_macos(tmp_path: Path) -> None:
    for name in ("a.txt", "B.txt", "_c.txt", ".d.txt", "._a.txt", "e.TXT", ".DS_Store"):
        (tmp_path / name).touch()
    assert [path.name for path in list_files(tmp_path, "*.txt")] == [".d.txt", "B.txt", "_c.txt", "a.txt"]
    assert list_files(tmp_path / "missing", "*.txt") == []


def test_a_duplicate_made_by_a_sync_service_is_not_a_checkpoint(tmp_path: Path) -> None:
    job = JobFolder(tmp_path)
    for name in ("10", "9", "9 2"):
        (job.checkpoints / name).mkdir(parents=True)
    assert list_checkpoint_numbers(job) == [9, 10]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("aux", "aux~dir"),
        ("NUL.1.txt", "NUL~dir.1.txt"),
        ("Com3", "Com3~dir"),
        ("auxiliary", "auxiliary"),
        ("con-2", "con-2"),
        ("com10", "com10"),
        ("lr=0.1", "lr=0.1"),
        ('12:00 <a|b>?"*\\.', "12-00 -a-b------"),
    ],
)
def test_portable_names(name: str, expected: str) -> None:
    assert make_portable_name(name) == expected


def test_folders_do_not_get_the_names_of_devices(tmp_path: Path) -> None:
    assert create_run_folder(tmp_path, "aux").path.name.startswith("aux-2")
    run = create_run_folder(tmp_path, "aux.1")
    assert run.path.name.startswith("aux~dir.1-2")
    assert resolve_run_folder(Path("aux.1"), tmp_path).name == run.path.name
    assert run.job("con", 1).path == run.path / "con~dir" / "seed-1"
    run.job("con", 1).path.mkdir(parents=True)


@pytest.mark.skipif(not CAN_MOVE_OPEN_FILES, reason="Windows cannot have such a folder")
def test_an_older_run_keeps_its_folder_with_the_name_of_a_device(tmp_path: Path) -> None:
    (tmp_path / "aux").mkdir()
    assert RunFolder(tmp_path).job("aux", 2).path == tmp_path / "aux" / "seed-2"


def test_the_copy_of_an_input_file_has_a_portable_name(tmp_path: Path) -> None:
    (entry,) = copy_input_files({"traces/at 12:00.csv": b"abc"}, tmp_path / "files").values()
    assert entry["copy"] == "files/ba7816bf8f01cfea-at 12-00.csv"  # the SHA-256 test vector of "abc"
    assert (tmp_path / entry["copy"]).read_bytes() == b"abc"


def test_a_job_with_paths_beyond_the_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(atomic_write, "max_path_length", lambda: 259)
    run = RunFolder(Path("r" * 150))
    longest = run.job("a" * 54, 1).checkpoints / "999999" / f".checkpoint.json.{2**32 - 1}"
    assert len(str(longest)) == 259
    with pytest.raises(PreflightError, match=r"260 characters are needed, but Windows allows 259; .* --out"):
        run.job("a" * 55, 1)


@pytest.mark.parametrize("path", [r"C:\data\graph.csv", r"C:\Users\me\graph.csv", r"C:\UFFFFFFFF"])
def test_a_windows_path_that_is_invalid_toml_gets_advice(path: str) -> None:
    with pytest.raises(ConfigError, match=r"line 1.*with forward slashes"):
        parse_config_text("experiment", Path("x.toml"), f'path = "{path}"')


@pytest.mark.parametrize("value", [r'"traces\new.csv"', r'"traces\day.csv"'])
def test_a_windows_path_that_toml_has_changed_gets_advice(value: str) -> None:
    with pytest.raises(DataError, match="with forward slashes"):
        read_file_bytes(parse_override(f"path={value}").table["path"])


@pytest.mark.parametrize("value", [r"C:\new\graph.csv", r"'C:\new\graph.csv'"])
def test_set_accepts_a_windows_path(value: str) -> None:
    assert parse_override(f"path={value}").table == {"path": r"C:\new\graph.csv"}
