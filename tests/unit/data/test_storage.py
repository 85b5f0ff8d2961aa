"""Tests of dataset downloads, checksums and memory-mapped arrays, with a server on the loopback interface."""

from __future__ import annotations

import errno
import hashlib
import io
import multiprocessing
import os
import subprocess
import sys
import tarfile
import threading
import warnings
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pytest

from decentral import AnyArray
from decentral.data import http_transfer, storage
from decentral.data.download import PublishedDataset
from decentral.errors import DataError, PreflightError
from tests.support.damage import zero_random_block


@pytest.fixture(autouse=True)
def own_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENTRAL_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path / "cache"))
    monkeypatch.delenv("DECENTRAL_OFFLINE", raising=False)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(http_transfer, "_RETRY_DELAYS_S", (0, 0))


class Site:
    """A web server on the loopback interface that serves one archive, and a dataset that points to it."""

    def __init__(self) -> None:
        site = self
        self.content = b""
        self.starts: list[int] = []
        """The first byte that each request has asked for."""
        self.faults: list[str] = []
        """What goes wrong in the next requests: "busy", or "cut" or "stall" after 10 bytes."""
        self.has_ranges = True

        class Handler(BaseHTTPRequestHandler):
            def log_message(self, format: str, *args: object) -> None:
                pass

            def do_GET(self) -> None:
                site.starts.append(int(self.headers.get("Range", "bytes=0-")[6:-1]))
                start = site.starts[-1] if site.has_ranges else 0
                fault = site.faults.pop(0) if site.faults else ""
                size = len(site.content)
                if fault == "busy":
                    self.send_error(503)
                    return
                if start >= size:
                    self.send_error(416 if size else 404)
                    return
                self.send_response(206 if start else 200)
                self.send_header("Content-Length", str(size - start))
                if start:
                    self.send_header("Content-Range", f"bytes {start}-{size - 1}/{size}")
                self.end_headers()
                self.wfile.write(site.content[start : start + 10 if fault else size])
                if fault == "stall":
                    self.rfile.read()  # until the client gives up

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        md5 = hashlib.md5(b"abc").hexdigest()
        url = f"http://127.0.0.1:{self.server.server_port}/set.tgz"
        self.original = PublishedDataset(
            name="mine", url=url, folder="set", files={"a": (md5, 3), "b": (md5, None)}
        )


@pytest.fixture
def site() -> Iterator[Site]:
    served = Site()
    thread = threading.Thread(target=served.server.serve_forever, kwargs={"poll_interval": 0.01})
    thread.start()
    yield served
    served.server.shutdown()
    served.server.server_close()
    thread.join()


def make_tar(*members: tuple[str, bytes], link: str = "") -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w:gz") as tar:
        for name, content in members:
            info = tarfile.TarInfo(name)
            info.size, info.linkname = len(content), link
            info.type = tarfile.SYMTYPE if link else tarfile.REGTYPE
            tar.addfile(info, io.BytesIO(content))
    return buffer.getvalue()


def make_zip(*members: tuple[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as zipped:
        for name, content in members:
            zipped.writestr(name, content)
    return buffer.getvalue()


def test_folders_follow_environment_then_xdg_then_home(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.setenv("DECENTRAL_DATA", "~/sets")
    assert storage.data_folder() == Path("/home/me/sets")
    monkeypatch.delenv("DECENTRAL_DATA")
    monkeypatch.delenv("DECENTRAL_CACHE")
    monkeypatch.setenv("XDG_DATA_HOME", "/xdg")
    monkeypatch.setenv("XDG_CACHE_HOME", "relative/is/ignored")
    assert storage.data_folder() == Path("/xdg/decentral")
    assert storage.cache_folder() == Path("/home/me/.cache/decentral")


def test_missing_home_folder_error_names_the_environment_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens in a container whose user is missing from the password database."""
    monkeypatch.delenv("HOME")
    monkeypatch.delenv("DECENTRAL_CACHE")
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    with pytest.raises(PreflightError, match="no home folder; set DECENTRAL_CACHE to a folder"):
        storage.cache_folder()


def test_error_lists_every_missing_or_damaged_file(site: Site, tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"ab")
    (tmp_path / "b").write_bytes(b"ab")
    wrong = f"{tmp_path}: a has 2 bytes instead of 3; b has the MD5 checksum {hashlib.md5(b'ab').hexdigest()}"
    with pytest.raises(DataError, match=wrong):
        site.original.find(str(tmp_path), contents=True)
    assert site.original.find(str(tmp_path), contents=True, verify=False) == tmp_path
    with pytest.raises(DataError, match=f"a is missing; b is missing; .*put .* from {site.original.url}"):
        site.original.find(verify=False)


@pytest.mark.parametrize("pack", [make_tar, make_zip])
def test_download_happens_once_and_extracts_only_the_needed_files(
    site: Site, tmp_path: Path, pack: Callable[..., bytes]
) -> None:
    """No other member is extracted, so a name in an archive cannot choose where a file is written."""
    others = [(name, b"1") for name in ("../outside", "/outside", "set/../../outside", "set/c")]
    site.content = pack(*others, ("set/a", b"abc"), ("set/b", b"abc"))
    for _ in range(2):
        assert site.original.fetch() == site.original.find(contents=True)
    assert site.starts == [0]
    left = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")}
    assert left == {"data", "data/.set.lock", "data/set", "data/set/a", "data/set/b"}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"", "404"),
        (make_tar(("set/a", os.urandom(100_000)))[:50_000], "archive is damaged"),
        (make_tar(("set/a", b"abc")), "archive is damaged .*set/b"),
        (make_tar(("set/a", b""), ("set/b", b""), link="/etc/hostname"), "archive is damaged"),
        (make_zip(("set/a", b"abc"), ("set/b", b"abd")), "b has the MD5 checksum .* instead of"),
    ],
    ids=["absent", "cut", "without b", "links", "changed"],
)
def test_missing_or_damaged_archive_is_refused(
    site: Site, tmp_path: Path, content: bytes, message: str
) -> None:
    site.content = content
    with pytest.raises(DataError, match=f"{message}.*; .*put a, b into {tmp_path}/data/set"):
        site.original.fetch()
    assert [path.name for path in (tmp_path / "data").iterdir()] == [".set.lock"]


ARCHIVE = make_zip(("set/a", b"abc"), ("set/b", b"abc"))


@pytest.mark.parametrize(
    ("faults", "has_ranges", "starts"),
    [
        (["cut"] * 4, True, [0, 10, 20, 30, 40]),
        (["busy", "cut", "busy"], True, [0, 0, 10, 10]),
        (["cut"] * 2, False, [0, 10, 10]),
    ],
)
def test_download_shows_progress_and_continues_after_a_fault(
    site: Site, faults: list[str], has_ranges: bool, starts: list[int], capsys: pytest.CaptureFixture[str]
) -> None:
    site.content = ARCHIVE
    site.faults = [*faults]
    site.has_ranges = has_ranges
    assert (site.original.fetch() / "b").read_bytes() == b"abc"
    assert site.starts == starts
    shown = capsys.readouterr().err
    assert f"the connection was lost after 10 of {len(ARCHIVE)} bytes; trying again" in shown
    assert f"{len(ARCHIVE)}/{len(ARCHIVE)} bytes" in shown


@pytest.mark.slow
def test_download_continues_after_a_timeout(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_transfer, "_TIMEOUT_S", 1.0)
    site.content = ARCHIVE
    site.faults = ["stall"]
    assert (site.original.fetch() / "b").read_bytes() == b"abc"


def test_download_without_progress_ends_and_the_next_call_continues_it(site: Site) -> None:
    site.content = ARCHIVE
    site.faults = ["cut"] * 3
    site.has_ranges = False
    with pytest.raises(DataError, match=r"connection was lost.*run this command again"):
        site.original.fetch()
    site.has_ranges = True
    assert (site.original.fetch() / "b").read_bytes() == b"abc"
    assert site.starts == [0, 10, 10, 10]
    assert sorted(os.listdir(storage.data_folder())) == [".set.lock", "set"]


def test_continued_download_keeps_its_complete_files(site: Site) -> None:
    dataset = replace(site.original, url=f"{site.original.url}/")
    site.content = b"abc"
    site.faults = ["", "busy", "busy", "busy"]
    with pytest.raises(DataError, match="503"):
        dataset.fetch()
    assert (dataset.fetch() / "a").read_bytes() == b"abc"
    assert site.starts[4:] == [3, 0]


def test_download_leaves_the_files_of_the_user_alone(site: Site) -> None:
    site.content = ARCHIVE
    edited = storage.data_folder() / "set" / "a"
    unrelated = storage.data_folder() / ".set.download" / "b"
    for path in (edited, unrelated):
        path.parent.mkdir(parents=True)
        path.write_text("mine")
    with pytest.raises(DataError, match="a has 4 bytes instead of 3; a download never replaces"):
        site.original.fetch()
    assert edited.read_text() == "mine"
    assert site.starts == []

    edited.write_text("abc")
    inode = edited.stat().st_ino
    assert (site.original.fetch() / "b").read_bytes() == b"abc"
    assert edited.stat().st_ino == inode
    assert unrelated.read_text() == "mine"


def test_offline_mode_sends_no_request(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENTRAL_OFFLINE", "1")
    with pytest.raises(DataError, match=r"DECENTRAL_OFFLINE is set.*unset it.*put a, b into"):
        site.original.fetch()
    assert site.starts == []


def build_small() -> dict[str, AnyArray]:
    return {"inputs": np.arange(12, dtype=np.uint8).reshape(3, 4), "labels": np.array([2, 0, 1])}


@pytest.mark.linux
def test_mapped_arrays_are_files_and_read_only() -> None:
    built = storage.load_cached_arrays("small-v1", build_small)
    again = storage.load_cached_arrays("small-v1", lambda: pytest.fail("built twice"))
    for name, expected in build_small().items():
        for array in (built[name], again[name]):
            np.testing.assert_array_equal(array, expected)
            assert not array.flags.writeable
    maps = Path("/proc/self/maps").read_text()
    assert str(storage.cache_folder() / "small-v1" / "inputs.npy") in maps


@pytest.mark.linux
def test_two_processes_build_the_same_key_once(tmp_path: Path) -> None:
    fork = multiprocessing.get_context("fork")
    ready, log = fork.Barrier(2), tmp_path / "builds"

    def build() -> dict[str, AnyArray]:
        with log.open("a") as file:
            file.write(f"{os.getpid()}\n")
        return {"values": np.arange(200_000)}

    def work() -> None:
        ready.wait()
        assert storage.load_cached_arrays("shared-v1", build)["values"].sum() == 199_999 * 100_000

    workers = [fork.Process(target=work) for _ in range(2)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert [worker.exitcode for worker in workers] == [0, 0]
    assert len(log.read_text().splitlines()) == 1


@pytest.mark.linux
def test_cache_is_rebuilt_after_a_crash_while_writing(monkeypatch: pytest.MonkeyPatch) -> None:
    def die(*_: object, **__: object) -> None:
        os._exit(7)

    def crash_while_writing() -> None:
        monkeypatch.setattr(os, "fsync", die)
        storage.load_cached_arrays("half-v1", build_small)

    process = multiprocessing.get_context("fork").Process(target=crash_while_writing)
    process.start()
    process.join()
    assert process.exitcode == 7
    leftovers = [path.name for path in storage.cache_folder().glob(".half-v1.*.tmp")]
    assert len(leftovers) == 1
    np.testing.assert_array_equal(storage.load_cached_arrays("half-v1", build_small)["labels"], [2, 0, 1])
    assert not list(storage.cache_folder().glob(".half-v1.*.tmp"))


def test_full_disk_names_the_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(np, "save", full)
    with pytest.raises(PreflightError, match=rf"cannot write in {storage.cache_folder()}: No space left"):
        storage.load_cached_arrays("full-v1", build_small)
    assert [path.name for path in storage.cache_folder().iterdir()] == [".full-v1.lock"]


def build_large() -> dict[str, AnyArray | storage.ChunkedArray]:
    chunks = np.split(np.arange(1, 9001, dtype=np.int32), 3)
    return {"inputs": storage.ChunkedArray((9000,), np.int32, chunks), "labels": np.arange(1, 3001)}


def load_large() -> None:
    arrays = storage.load_cached_arrays("large-v1", build_large)
    assert {name: array.tolist() for name, array in arrays.items()} == {
        "inputs": list(range(1, 9001)),
        "labels": list(range(1, 3001)),
    }


@pytest.fixture
def entry() -> Path:
    """The folder of a cache entry that an earlier run has built."""
    load_large()
    storage.forget_checked_entries()
    return storage.cache_folder() / "large-v1"


@pytest.mark.parametrize("has_checksums", [True, False])
def test_only_the_damaged_file_of_an_entry_is_replaced(entry: Path, has_checksums: bool) -> None:
    inode = (entry / "labels.npy").stat().st_ino
    file = entry / "inputs.npy"
    damages = [file.unlink, partial(os.truncate, file, 0), partial(os.truncate, file, 5000)]
    for damage in [*damages, *(partial(zero_random_block, file, seed) for seed in range(10))]:
        if not has_checksums:  # as in version 0.7.0
            (entry / "checksums.json").unlink()
        damage()
        storage.forget_checked_entries()
        with pytest.warns(UserWarning, match=r"large-v1 had damaged files \(inputs.npy\)"):
            load_large()
    assert (entry / "labels.npy").stat().st_ino == inode


@pytest.mark.parametrize("damage", [Path.unlink, partial(zero_random_block, seed=0)])
def test_lost_checksums_are_restored_without_a_warning(entry: Path, damage: Callable[[Path], None]) -> None:
    before = (entry / "checksums.json").read_bytes()
    damage(entry / "checksums.json")
    load_large()
    assert (entry / "checksums.json").read_bytes() == before


@pytest.mark.linux
def test_simultaneous_processes_repair_an_entry_once(entry: Path, tmp_path: Path) -> None:
    zero_random_block(entry / "labels.npy", 0)
    fork = multiprocessing.get_context("fork")
    ready = fork.Barrier(3)

    def work() -> None:
        ready.wait()
        with warnings.catch_warnings(record=True, action="always") as caught:
            load_large()
        (tmp_path / f"{os.getpid()}.repairs").write_text(str(len(caught)))

    workers = [fork.Process(target=work) for _ in range(3)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert sorted(path.read_text() for path in tmp_path.glob("*.repairs")) == ["0", "0", "1"]


def test_a_read_only_entry_is_used_unless_it_is_damaged(entry: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda *_: False)  # root may write to every folder
    load_large()
    (entry / "checksums.json").unlink()
    with pytest.warns(UserWarning, match="has no checksums and is read-only"):
        load_large()
    assert not (entry / "checksums.json").exists()
    zero_random_block(entry / "inputs.npy", 0)
    storage.forget_checked_entries()
    with pytest.raises(PreflightError, match=r"inputs\.npy is damaged .* set DECENTRAL_CACHE"):
        load_large()


@pytest.mark.slow
def test_a_process_and_its_children_check_an_entry_once(entry: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    load_large()
    monkeypatch.setattr(storage, "_compute_checksum", pytest.fail)
    load_large()
    program = "import decentral.data.storage as s; del s._Checksum; s.load_cached_arrays('large-v1', None)"
    subprocess.run([sys.executable, "-c", program], check=True)
