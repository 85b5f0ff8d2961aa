"""MNIST (LeCun et al. 1998) and Fashion-MNIST (Xiao et al. 2017) from their original IDX files.

Both datasets use the same four file names. Only the folder and the checksums distinguish them.
"""

# torch is imported lazily: it takes a second, and validating an experiment does not need it.

from __future__ import annotations

import gzip
import hashlib
import os
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

import numpy as np

from decentral import AnyArray
from decentral.data.download import PublishedDataset
from decentral.data.storage import hash_file_metadata, load_cached_arrays, locate_dataset
from decentral.errors import DataError, join_with_and
from decentral.tasks.convnet import ConvNet, ConvNetTask, GrayscaleModel, grayscale_net
from decentral.training.batches import splits_from_arrays
from decentral.training.torch_task import LoadedTorchTask

if TYPE_CHECKING:
    import torch

_CLASSES = 10
_IMAGE_SHAPE = 28, 28
_FILES = (
    "train-images-idx3-ubyte",
    "train-labels-idx1-ubyte",
    "t10k-images-idx3-ubyte",
    "t10k-labels-idx1-ubyte",
)


@dataclass(frozen=True, kw_only=True)
class _IdxTask(ConvNetTask):
    """Base of the datasets in MNIST's format.

    Args:
        model: the model to train: either the CNN of the ``femnist`` task with 10 outputs (1,663,370
            parameters), or logistic regression (7,850 parameters).
        folder: the folder with the dataset's four files in IDX format. The path is absolute or relative to
            the data folder. If you downloaded the dataset with torchvision, you can give torchvision's
            ``root`` folder. By default, the folder has the name of the task, such as ``mnist``.
        verify: whether to check that the MD5 checksum of each file matches the published dataset. Set it to
            false to use your own images in the same file format.
    """

    model: GrayscaleModel = "cnn"
    folder: str | None = None
    verify: bool = True

    _original: ClassVar[PublishedDataset]
    _checksums: ClassVar[tuple[str, ...]]
    """The MD5 of each of ``_FILES`` after decompression."""
    _torchvision: ClassVar[str]
    """The name of the dataset's folder in torchvision."""

    @property
    def _net(self) -> ConvNet:
        return grayscale_net(self.model, _CLASSES)

    def check(self) -> None:
        """Raise ``DataError`` unless the four files exist."""
        self._find()

    def list_data_files(self) -> list[Path]:
        """Return the files of the dataset, which a run copies to the hosts that lack them."""
        return self._find()

    def fetch(self) -> Path:
        """Download the dataset into the data folder, unless it is already there, and verify it."""
        if self.folder is not None or not self.verify:
            raise DataError(
                f"{self._name}: only the published dataset can be downloaded, and only into its default"
                " folder; remove data.folder and data.verify"
            )
        try:
            files = self._find()
            self._build(files)
        except DataError:
            return self._original.fetch()
        return files[0].parent

    def load(self) -> LoadedTorchTask:
        """Load the dataset as memory-mapped arrays.

        The dataset's files are verified once per host and then cached. They are verified again if they
        change.
        """
        files = self._find()
        key = f"{self._name}-v1-{'verified-' * self.verify}{hash_file_metadata(files)}"
        return self._create_loaded_task(
            splits_from_arrays(load_cached_arrays(key, lambda: self._build(files))), _prepare
        )

    def _find(self) -> list[Path]:
        """Search the possible folders for the dataset, and return the paths of its four IDX files."""
        raw = Path(self._torchvision, "raw")
        if self.folder is None:
            candidates = [*map(Path, (self._name, self._name.replace("_", "-"), self._torchvision)), raw]
        else:
            candidates = [Path(os.path.expanduser(self.folder), subfolder) for subfolder in ("", "raw", raw)]
        files_by_folder = {folder: _find_idx_files(folder) for folder in map(locate_dataset, candidates)}
        folder, files = max(files_by_folder.items(), key=lambda item: len(item[1]))
        if missing := [name for name in _FILES if name not in files]:
            advice = (
                f"run `{self._original.download_command}`" if self.folder is None else "correct data.folder"
            )
            raise DataError(
                f"{folder}: cannot find {join_with_and(missing)}, with or without .gz; {advice}, "
                f"or put the files from {self._original.url} there"
            )
        return [files[name] for name in _FILES]

    def _build(self, files: Sequence[Path]) -> dict[str, AnyArray]:
        arrays: dict[str, AnyArray] = {}
        for split, first in (("train", 0), ("test", 2)):
            images_file, labels_file = files[first : first + 2]
            images, labels = (
                self._read(images_file, first, _IMAGE_SHAPE),
                self._read(labels_file, first + 1, ()),
            )
            if len(images) != len(labels):
                raise DataError(
                    f"{images_file} has {len(images)} images, but {labels_file.name} has {len(labels)}"
                    " labels; use files that belong together"
                )
            if labels.max() >= _CLASSES:
                raise DataError(
                    f"{labels_file}: has the label {labels.max()}, but the classes are 0 to {_CLASSES - 1};"
                    " write a custom task for other classes (docs/guides/own-model.md)"
                )
            arrays |= {f"{split}_inputs": images, f"{split}_labels": labels.astype(np.int64)}
        return arrays

    def _read(self, path: Path, number: int, sample_shape: tuple[int, ...]) -> AnyArray:
        """Read and verify the IDX file ``path``, and return its images or labels.

        ``number`` says which of the dataset's four files this is, as an index into ``_FILES``.
        ``sample_shape`` is the expected shape of one sample.
        """
        advice = f"replace it with {self._original.url}{_FILES[number]}.gz"
        try:
            content = path.read_bytes()
            if content.startswith(b"\x1f\x8b"):  # some browsers decompress a download and keep its name
                content = gzip.decompress(content)
            array = _parse_idx(content, sample_shape)
        except (OSError, EOFError, zlib.error, ValueError) as error:
            raise DataError(f"{path}: cannot be read ({error}); {advice}") from error
        checksum = hashlib.md5(content, usedforsecurity=False).hexdigest()
        for name, other in TASKS.items():
            if name != self._name and checksum in other._checksums:
                raise DataError(
                    f"{path}: this file belongs to {name}, not to {self._name}; set data.name ="
                    f' "{name}", or {advice}'
                )
        if self.verify and checksum != self._checksums[number]:
            raise DataError(
                f"{path}: its content has the MD5 checksum {checksum} instead of {self._checksums[number]};"
                f" {advice}, or set data.verify = false to use other images in the same format"
            )
        return array


def _find_idx_files(folder: Path) -> dict[str, Path]:
    """Return the paths of the IDX files in ``folder``, accepting each common spelling of their names."""
    files: dict[str, Path] = {}
    for name in _FILES:
        dotted = name.replace("-idx", ".idx")
        for spelling in (f"{name}.gz", name, f"{dotted}.gz", dotted):
            if os.path.isfile(folder / spelling):
                files.setdefault(name, folder / spelling)
    return files


def _parse_idx(content: bytes, sample_shape: tuple[int, ...]) -> AnyArray:
    """Return the unsigned bytes of an IDX file, shape (N, *sample_shape).

    Raises:
        ValueError: the file holds something else, or its length does not match its header.
    """
    axes = 1 + len(sample_shape)
    start = 4 + 4 * axes
    if len(content) < start or content[:4] != bytes([0, 0, 0x08, axes]):
        raise ValueError(f"it does not start with the IDX header of {'images' if sample_shape else 'labels'}")
    shape = struct.unpack_from(f">{axes}I", content, 4)
    if shape[1:] != sample_shape:
        raise ValueError(f"its images have the shape {shape[1:]} instead of {sample_shape}")
    if len(content) != start + prod(shape):
        raise ValueError(f"it has {len(content)} bytes, but {shape[0]} samples take {start + prod(shape)}")
    if not shape[0]:
        raise ValueError("it holds no samples")
    return np.frombuffer(content, np.uint8, offset=start).reshape(shape)


def _prepare(batch: torch.Tensor) -> torch.Tensor:
    """Convert a batch of uint8 images to the model's input: pixels from 0 to 1, shape (b, 1, 28, 28)."""
    return (batch.float() / 255).unsqueeze(1)


def _describe_download(name: str, url: str, *checksums: str) -> PublishedDataset:
    files = {f"{file}.gz": (checksum, None) for file, checksum in zip(_FILES, checksums, strict=True)}
    return PublishedDataset(name=name, url=url, folder=name, files=files)


@dataclass(frozen=True, kw_only=True)
class Mnist(_IdxTask):
    """MNIST: 60,000 training and 10,000 test images of handwritten digits."""

    _name = "mnist"
    _torchvision = "MNIST"
    _original = _describe_download(
        _name,
        "https://ossci-datasets.s3.amazonaws.com/mnist/",
        "f68b3c2dcbeaaa9fbdd348bbdeb94873",
        "d53e105ee54ea40749a09fcbcd1e9432",
        "9fb629c4189551a2d022fa330f9573f3",
        "ec29112dd5afa0611ce80d1b7f02629c",
    )
    _checksums = (
        "6bbc9ace898e44ae57da46a324031adb",
        "a25bea736e30d166cdddb491f175f624",
        "2646ac647ad5339dbf082846283269ea",
        "27ae3e4e09519cfbb04c329615203637",
    )


@dataclass(frozen=True, kw_only=True)
class FashionMnist(_IdxTask):
    """Fashion-MNIST: 60,000 training and 10,000 test images of 10 kinds of clothing."""

    _name = "fashion_mnist"
    _torchvision = "FashionMNIST"
    _original = _describe_download(
        _name,
        "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion/",
        "8d4fb7e6c68d591d4c3dfef9ec88bf0d",
        "25c81989df183df01b3e8a0aad5dffbe",
        "bef4ecab320f06d8554ea6380940ec79",
        "bb300cfdad3c16e7a12a480ee83cd310",
    )
    _checksums = (
        "f4a8712d7a061bf5bd6d2ca38dc4d50a",
        "9018921c3c673c538a1fc5bad174d6f9",
        "8181f5470baa50b63fa0f6fddb340f0a",
        "15d484375f8d13e6eb1aabb0c3f46965",
    )


TASKS: dict[str, type[_IdxTask]] = {"mnist": Mnist, "fashion_mnist": FashionMnist}
