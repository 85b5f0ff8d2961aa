"""Tests of the CIFAR tasks: GN-LeNet, the safe unpickler, small generated datasets and the real dataset."""

from __future__ import annotations

import os
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from decentral.errors import DataError
from decentral.tasks.images import TASKS, Cifar10, Cifar100, normalize, read_cifar_file
from decentral.training.flat_model import FlatModel, draw_initial_model
from decentral.training.interfaces import Sgd, Task, size_of


@pytest.fixture(autouse=True)
def one_thread() -> None:
    torch.set_num_threads(1)  # as in a node


def write_batch(path: Path, count: int, classes: int, key: bytes, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Write a batch file in the original layout, and return its pixels and labels.

    Each image is a row of 3072 values, with the red channel first.
    """
    rng = np.random.default_rng(seed)
    pixels = rng.integers(0, 256, (count, 3072), dtype=np.uint8)
    labels = rng.integers(0, classes, count).tolist()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(pickle.dumps({b"data": pixels, key: labels, b"batch_label": b"a batch"}, protocol=2))
    return pixels, np.array(labels)


@pytest.fixture
def small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A data folder with a tiny CIFAR-100 (24 training and 8 test images) and CIFAR-10 (5 x 6 and 4)."""
    monkeypatch.setenv("DECENTRAL_DATA", str(tmp_path / "data"))
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path / "cache"))
    write_batch(tmp_path / "data/cifar-100-python/train", 24, 100, b"fine_labels", 1)
    write_batch(tmp_path / "data/cifar-100-python/test", 8, 100, b"fine_labels", 2)
    for number in range(1, 6):
        write_batch(tmp_path / f"data/cifar-10-batches-py/data_batch_{number}", 6, 10, b"labels", number)
    write_batch(tmp_path / "data/cifar-10-batches-py/test_batch", 4, 10, b"labels", 6)
    return tmp_path / "data"


@pytest.mark.parametrize(("task", "count"), [(Cifar10(), 89_834), (Cifar100(), 182_084)])
def test_gn_lenet_has_the_published_size(task: Cifar10 | Cifar100, count: int) -> None:
    assert isinstance(task, Task)
    assert size_of(task.shapes()) == count
    classes = task.shapes()[-1][1][0]
    model = FlatModel(task._net.module, task.shapes())
    assert sum(parameter.numel() for parameter in model.module.parameters()) == count
    sizes = [parameter.numel() for parameter in model.module.parameters()]
    assert sizes == [2400, 32, 32, 32, 25600, 32, 32, 32, 51200, 64, 64, 64, 1024 * classes, classes]


def test_gn_lenet_equals_the_plain_network() -> None:
    def block(inputs: int, outputs: int) -> list[nn.Module]:
        convolution = nn.Conv2d(inputs, outputs, 5, padding=2)
        return [convolution, nn.GroupNorm(2, outputs), nn.ReLU(), nn.MaxPool2d(2)]

    plain = nn.Sequential(*block(3, 32), *block(32, 32), *block(32, 64), nn.Flatten(), nn.Linear(1024, 10))
    net = Cifar10()._net
    model = FlatModel(net.module, net.shapes())
    model.load(draw_initial_model(net.module, net.shapes(), 1))
    plain.load_state_dict(dict(zip(plain.state_dict(), model.module.state_dict().values(), strict=True)))
    # Use few images: if two values in a pooling window are nearly equal, rounding decides which one gets the
    # gradient.
    images = torch.from_numpy(np.random.default_rng(0).integers(0, 256, (2, 32, 32, 3), dtype=np.uint8))
    prepared = normalize(images)
    expected = (images.permute(0, 3, 1, 2).double() / 255 - 0.5) / 0.5
    torch.testing.assert_close(prepared.double(), expected, rtol=0, atol=1e-6)
    assert prepared.is_contiguous(memory_format=torch.channels_last)
    targets = torch.arange(2)
    for module, inputs in ((model.module, prepared), (plain, prepared.contiguous())):
        cross_entropy(module(inputs), targets).backward()  # type: ignore[no-untyped-call]
    for parameter, reference in zip(model.module.parameters(), plain.parameters(), strict=True):
        torch.testing.assert_close(parameter.grad, reference.grad, rtol=1e-3, atol=1e-5)


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("name", ["cifar10", "cifar100"])
def test_small_datasets_load_without_verification(small: Path, name: str) -> None:
    task = TASKS[name](verify=False)
    task.check()
    loaded = task.load()
    train, test = {"cifar10": (30, 4), "cifar100": (24, 8)}[name]
    assert (loaded.rows("train"), loaded.rows("test")) == (train, test)
    learner = loaded.learner(np.arange(train), Sgd(lr=0.01, batch=8))
    learner.x[:] = loaded.initial(1)
    rng = np.random.default_rng(0)
    learner.train(12, rng)
    assert loaded.evaluate(learner.x, "train")["loss"] < loaded.evaluate(loaded.initial(1), "train")["loss"]


def test_images_keep_their_pixels(small: Path) -> None:
    pixels, labels = write_batch(small / "cifar-100-python/test", 8, 100, b"fine_labels", 2)
    test = Cifar100(verify=False).load()._splits["test"]
    assert test.inputs.dtype == np.uint8
    assert test.inputs.flags.c_contiguous
    assert not test.inputs.flags.writeable
    np.testing.assert_array_equal(test.labels, labels)
    for row, (channel, y, x) in enumerate([(0, 0, 0), (1, 3, 31), (2, 31, 7)]):
        assert test.inputs[row, y, x, channel] == pixels[row, channel * 1024 + y * 32 + x]


@pytest.mark.slow
def test_changed_files_invalidate_the_cache(small: Path) -> None:
    before = Cifar100(verify=False).load()._splits["test"].inputs
    pixels, _ = write_batch(small / "cifar-100-python/test", 8, 100, b"fine_labels", 77)
    after = Cifar100(verify=False).load()._splits["test"].inputs
    assert not np.array_equal(before, after)
    assert after[0, 0, 0, 0] == pixels[0, 0]


PIXELS = np.random.default_rng(3).integers(0, 256, (4, 3072), dtype=np.uint8)


@pytest.mark.parametrize("protocol", range(6))
@pytest.mark.parametrize(
    "content",
    [
        {b"data": PIXELS, b"fine_labels": [3, 1, 99, 0], b"batch_label": b""},
        {"data": PIXELS, "fine_labels": [3, 1, 99, 0], "filenames": np.array(["a", "b"])},
        {"data": np.asfortranarray(PIXELS), "fine_labels": np.array([3, 1, 99, 0])},
        {"data": np.repeat(PIXELS, 2, axis=0)[::2], "fine_labels": np.array([3, 1, 99, 0], dtype=">i2")},
        {b"data": PIXELS, b"fine_labels": list(np.array([3, 1, 99, 0], dtype=np.uint8)), b"mean": 0.5},
    ],
    ids=["bytes", "text", "by column", "parts", "scalars"],
)
@pytest.mark.parametrize("core", ["numpy.core", "numpy._core"])
def test_repickled_batches_are_read(tmp_path: Path, protocol: int, content: Any, core: str) -> None:
    """Every pickle protocol works, with the module names of both numpy 1 and numpy 2."""
    saved = pickle.dumps(content, protocol=protocol)
    if protocol >= 4:  # drop the frame header, because the frame's length would change
        saved = saved[:2] + saved[11:]
    for module in ("multiarray", "numeric"):
        old_name, new_name = f"numpy._core.{module}".encode(), f"{core}.{module}".encode()
        # From protocol 4 on, a name is prefixed with its length.
        saved = saved.replace(bytes([len(old_name)]) + old_name, bytes([len(new_name)]) + new_name)
        saved = saved.replace(old_name, new_name)
    (tmp_path / "train").write_bytes(saved)
    images, labels = read_cifar_file(tmp_path / "train", b"fine_labels", 100)
    np.testing.assert_array_equal(images, PIXELS.reshape(4, 3, 32, 32).transpose(0, 2, 3, 1))
    assert labels.tolist() == [3, 1, 99, 0]


def test_python_2_batch_in_protocol_0_is_read(tmp_path: Path) -> None:
    """By default, Python 2's cPickle writes quoted strings with escapes."""
    raw = repr(PIXELS.tobytes())[1:].encode()
    (tmp_path / "data_batch_1").write_bytes(
        b"(dp1\nS'data'\np2\ncnumpy.core.multiarray\n_reconstruct\np3\n(cnumpy\nndarray\np4\n(I0\ntS'b'\ntRp5\n"
        b"(I1\n(I4\nI3072\ntcnumpy\ndtype\np6\n(S'u1'\nI0\nI1\ntRp7\n(I3\nS'|'\nNNNI-1\nI-1\nI0\ntbI00\nS"
        + raw
        + b"\ntbsS'labels'\np8\n(lp9\nI1\naI2\naI3\naI4\nas."
    )
    images, labels = read_cifar_file(tmp_path / "data_batch_1", b"labels", 10)
    np.testing.assert_array_equal(images.transpose(0, 3, 1, 2).reshape(4, 3072), PIXELS)
    assert labels.tolist() == [1, 2, 3, 4]


def test_check_names_what_is_missing_and_where(small: Path) -> None:
    with pytest.raises(DataError, match=r"data_batch_1 has \d+ bytes instead of 31035704") as caught:
        Cifar10().check()
    assert str(small / "cifar-10-batches-py") in str(caught.value)
    assert "decentral download cifar10" in str(caught.value)
    assert "data.verify = false" in str(caught.value)
    (small / "cifar-100-python/test").unlink()
    with pytest.raises(DataError, match="test is missing"):
        Cifar100(verify=False).check()


def test_dataset_with_a_wrong_checksum_is_refused(small: Path) -> None:
    with (small / "cifar-100-python/train").open("r+b") as file:
        file.truncate(155249918)  # a sparse file with the published size but different content
    with pytest.raises(
        DataError, match=r"train has the MD5 checksum .* instead of 16019d7e3df5f24257cddd939b257f8d"
    ):
        Cifar100().load()


def test_fetch_refuses_other_folders(small: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DataError, match=r"remove data\.folder"):
        Cifar10(folder="mine").fetch()
    for path in (small / "cifar-10-batches-py").iterdir():
        path.unlink()
    monkeypatch.setenv("DECENTRAL_OFFLINE", "1")
    with pytest.raises(DataError, match=r"OFFLINE is set.*put data_batch_1.* into .*cifar-10-batches-py"):
        Cifar10().fetch()


class Malicious:
    def __init__(self, marker: Path) -> None:
        self.marker = marker

    def __reduce__(self) -> tuple[object, ...]:
        return os.system, (f"touch {self.marker}",)


@pytest.mark.parametrize("protocol", range(5))
def test_a_malicious_pickle_is_refused_and_not_run(tmp_path: Path, protocol: int) -> None:
    marker, path = tmp_path / "owned", tmp_path / "data_batch_1"
    path.write_bytes(pickle.dumps({b"data": Malicious(marker), b"labels": [0]}, protocol=protocol))
    with pytest.raises(DataError, match=r"refers to posix\.system"):
        read_cifar_file(path, b"labels", 10)
    assert not marker.exists()


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"not a pickle",
        pickle.dumps([1, 2]),
        pickle.dumps({b"data": np.zeros((1, 3072), dtype=np.uint8)}, protocol=2),
        pickle.dumps({b"data": np.zeros((1, 3071), dtype=np.uint8), b"labels": [0]}, protocol=2),
        pickle.dumps({b"data": np.zeros((1, 3072), dtype=np.float32), b"labels": [0]}, protocol=2),
        pickle.dumps({b"data": np.zeros((1, 3072), dtype=np.uint8), b"labels": [10]}, protocol=2),
        pickle.dumps({b"data": np.zeros((1, 3072), dtype=np.uint8), b"labels": [-1]}, protocol=2),
        pickle.dumps({b"data": np.zeros((2, 3072), dtype=np.uint8), b"labels": [1]}, protocol=2),
        pickle.dumps({b"data": PIXELS, b"labels": [[1]] * 4}),
        pickle.dumps({b"data": PIXELS, b"labels": 1}),
        pickle.dumps({b"data": PIXELS, b"labels": [True] * 4}),
        pickle.dumps({b"data": PIXELS, b"labels": [10**30] * 4}),
        pickle.dumps({b"data": PIXELS.astype(object), b"labels": [1] * 4}),
        pickle.dumps({"data": PIXELS, "labels": [1] * 4}, protocol=2).replace(b"u1", b"O8"),
        pickle.dumps({"data": PIXELS, "labels": [1] * 4}, protocol=2).replace(b"u1", b"V1"),
        b"c_codecs\nencode\n(V00\nVhex\ntR.",
        b"cbuiltins\neval\n(V1+1\ntR.",
        b"cnumpy\nload\n(V/etc/hostname\ntR.",
        b"cnumpy\nndarray\n(I99999999999\ntR.",
        b"cnumpy\ndtype\n(VV2147483647\nI0\nI1\ntR.",
    ],
)
def test_invalid_batch_file_is_refused(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "data_batch_1"
    path.write_bytes(content)
    with pytest.raises(DataError, match=r"data_batch_1: .*(original file|not allowed in a dataset)"):
        read_cifar_file(path, b"labels", 10)


@pytest.mark.slow
def test_real_cifar10_loads_and_trains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = os.environ.get("DECENTRAL_DATA")
    if folder is None or not (Path(folder) / "cifar-10-batches-py/test_batch").is_file():
        pytest.skip("DECENTRAL_DATA is unset or holds no cifar-10-batches-py")
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path))
    loaded = Cifar10().load()
    labels = loaded.examples.labels
    assert labels is not None
    assert np.bincount(labels).tolist() == [5000] * 10
    assert loaded.rows("test") == 10_000
    pixels = loaded._splits["train"].inputs
    assert pixels.shape == (50_000, 32, 32, 3)
    # The first image is the well-known frog; its first pixel is (59, 62, 63).
    assert labels[0] == 6
    assert pixels[0, 0, 0].tolist() == [59, 62, 63]
    learner = loaded.learner(np.arange(80), Sgd(lr=0.02, batch=8))
    learner.x[:] = loaded.initial(0)
    before = loaded.evaluate(learner.x, "train", np.arange(80))["loss"]
    learner.train(30, np.random.default_rng(0))
    assert loaded.evaluate(learner.x, "train", np.arange(80))["loss"] < before - 0.1
