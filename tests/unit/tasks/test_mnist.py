"""MNIST and Fashion-MNIST on small IDX files in the published format."""

from __future__ import annotations

import gzip
import hashlib
import os
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.errors import DataError
from decentral.tasks.mnist import TASKS, FashionMnist, Mnist
from decentral.training.interfaces import size_of
from tests.support.image_files import encode_idx, write_mnist
from tests.support.waiting import wait_for

NAMES = [f"{split}-{kind}-ubyte" for split in ("train", "t10k") for kind in ("images-idx3", "labels-idx1")]


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty data folder."""
    monkeypatch.setenv("DECENTRAL_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path / "cache"))
    return tmp_path / "data"


@pytest.fixture
def published(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A local folder with small files that take the place of the two published datasets."""
    monkeypatch.delenv("DECENTRAL_OFFLINE", raising=False)
    for seed, (name, task) in enumerate(TASKS.items()):
        write_mnist(folder := tmp_path / "published" / name, seed=seed, suffix=".gz")
        contents = {f"{file}.gz": (folder / f"{file}.gz").read_bytes() for file in NAMES}
        files = {file: (hashlib.md5(content).hexdigest(), None) for file, content in contents.items()}
        monkeypatch.setattr(
            task, "_original", replace(task._original, url=f"{folder.as_uri()}/", files=files)
        )
        checksums = tuple(hashlib.md5(gzip.decompress(each)).hexdigest() for each in contents.values())
        monkeypatch.setattr(task, "_checksums", checksums)
    return tmp_path / "published"


def test_model_sizes() -> None:
    assert size_of(Mnist().shapes()) == 1_663_370  # McMahan et al. 2017, section 3
    assert size_of(FashionMnist(model="logistic").shapes()) == 784 * 10 + 10


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "folder", "key", "spelling"),
    [
        ("mnist", "mnist", None, {}),
        ("mnist", "MNIST/raw", None, {"suffix": ".gz"}),
        ("mnist", "MNIST", None, {"separator": "."}),
        ("mnist", "mine", "mine", {"separator": ".", "suffix": ".gz"}),
        ("fashion_mnist", "fashion_mnist", None, {"suffix": ".gz"}),
        ("fashion_mnist", "fashion-mnist", None, {}),
        ("fashion_mnist", "FashionMNIST/raw", None, {}),
        ("fashion_mnist", "torch/FashionMNIST/raw", "torch", {}),
        ("fashion_mnist", "KMNIST/raw", "KMNIST", {}),
    ],
)
def test_every_layout_is_read(root: Path, name: str, folder: str, key: str | None, spelling: Any) -> None:
    write_mnist(root / "torch/MNIST/raw", seed=5)
    written: dict[Any, Any] = write_mnist(root / folder, **spelling)
    loaded = TASKS[name](folder=key, verify=False).load()
    for split, (images, labels) in written.items():
        inputs, targets = loaded.prepare_samples(split, np.arange(loaded.rows(split)))
        np.testing.assert_array_equal(inputs.numpy(), (images[:, None] / 255).astype(np.float32))
        assert targets.tolist() == labels.tolist()


def test_compression_is_recognized_by_content(root: Path, published: Path) -> None:
    shutil.copytree(published / "mnist", root / "mnist")
    packed = root / "mnist" / f"{NAMES[0]}.gz"
    packed.write_bytes(gzip.decompress(packed.read_bytes()))
    (root / "mnist" / f"{NAMES[1]}.gz").rename(root / "mnist" / NAMES[1])
    assert Mnist().load().rows("train") == 12


@pytest.mark.parametrize("verify", [True, False])
@pytest.mark.parametrize(("name", "other"), [("mnist", "fashion_mnist"), ("fashion_mnist", "mnist")])
def test_the_datasets_are_never_confused(
    root: Path, published: Path, name: str, other: str, verify: bool
) -> None:
    shutil.copytree(published / other, root / other)
    TASKS[other](verify=verify).load()
    with pytest.raises(DataError, match=f"cannot find .*decentral download {name}"):
        TASKS[name](verify=verify).check()
    with pytest.raises(DataError, match=f"belongs to {other}"):
        TASKS[name](folder=other, verify=verify).load()
    shutil.copytree(published / name, root / name)
    shutil.copy(root / other / f"{NAMES[3]}.gz", root / name)
    with pytest.raises(DataError, match=f"{NAMES[3]}.gz: .*belongs to {other}"):
        TASKS[name](verify=verify).load()


def test_other_images_need_verify_false_even_after_caching(root: Path) -> None:
    write_mnist(root / "mnist")
    Mnist(verify=False).load()
    with pytest.raises(DataError, match=r"6bbc9ace898e44ae57da46a324031adb.*data\.verify = false"):
        Mnist().load()


@pytest.mark.parametrize("keeps_time", [False, True], ids=["new time", "same time"])
def test_a_file_that_is_edited_without_a_change_in_size_is_read_again(root: Path, keeps_time: bool) -> None:
    """Some tools, such as ``cp -p``, also set the modification time to an earlier value."""
    write_mnist(root / "mnist")
    file = root / "mnist" / NAMES[1]
    file.write_bytes(encode_idx(np.full(12, 3)))
    before = file.stat()
    assert Mnist(verify=False).load().examples.labels.tolist() == [3] * 12

    def edit() -> bool:
        file.write_bytes(encode_idx(np.full(12, 7)))
        if keeps_time:
            os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
        return file.stat().st_ctime_ns != before.st_ctime_ns

    wait_for("a tick of the file system's clock", edit, 10)
    assert file.stat().st_size == before.st_size
    assert Mnist(verify=False).load().examples.labels.tolist() == [7] * 12


IMAGES = encode_idx(np.zeros((12, 28, 28)))


@pytest.mark.parametrize(
    ("number", "content", "cause"),
    [
        (0, b"", "IDX header of images"),
        (0, b"<html>Forbidden</html>", "IDX header of images"),
        (0, encode_idx(np.zeros(12)), "IDX header of images"),
        (1, IMAGES, "IDX header of labels"),
        (0, IMAGES[:-1], "9423 bytes.*9424"),
        (0, IMAGES + b"\0", "9425 bytes.*9424"),
        (0, gzip.compress(IMAGES)[:-9], "ended before"),
        (0, gzip.compress(IMAGES)[:-8] + bytes(8), "CRC"),
        (0, encode_idx(np.zeros((12, 32, 32))), r"\(32, 32\)"),
        (1, encode_idx(np.zeros(0)), "no samples"),
        (1, encode_idx(np.zeros(11)), "11 labels"),
        (3, encode_idx(np.full(5, 10)), "label 10"),
    ],
    ids=lambda value: "content" if isinstance(value, bytes) else None,
)
def test_damaged_files_are_refused(root: Path, number: int, content: bytes, cause: str) -> None:
    write_mnist(root / "mnist")
    (root / "mnist" / NAMES[number]).write_bytes(content)
    with pytest.raises(DataError, match=f"{NAMES[number]}.*{cause}"):
        Mnist(verify=False).load()


def test_fetch_downloads_what_is_missing_or_damaged(root: Path, published: Path) -> None:
    write_mnist(root / "MNIST/raw")
    assert Mnist().fetch() == root / "MNIST/raw"
    (root / "MNIST/raw" / NAMES[0]).write_bytes(IMAGES)
    assert Mnist().fetch() == root / "mnist"
    assert Mnist().load().rows("test") == 5
    with pytest.raises(DataError, match=r"data\.folder"):
        Mnist(folder="mine").fetch()


def test_a_wrong_download_leaves_nothing_behind(root: Path, published: Path) -> None:
    shutil.copy(published / "mnist" / f"{NAMES[2]}.gz", published / "fashion_mnist")
    with pytest.raises(DataError, match=f"{NAMES[2]}.gz has the MD5 checksum"):
        FashionMnist().fetch()
    assert [path.name for path in root.iterdir()] == [".fashion_mnist.lock"]
