"""CelebA (Liu et al. 2015) as in LEAF: predict whether a celebrity smiles, with one client per celebrity.

As in LEAF and DecentralizePy, images are resized to 84x84 pixels, and the model gets values from 0 to 255.
"""

# torch is imported lazily: it takes a second, and validating an experiment does not need it.

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np

from decentral import AnyArray
from decentral.data.storage import ChunkedArray, hash_file_metadata, load_cached_arrays
from decentral.errors import DataError, format_toml_value
from decentral.tasks.convnet import ConvNet
from decentral.tasks.images import normalize
from decentral.tasks.leaf import LeafTask, labels_and_groups
from decentral.training.batches import splits_from_arrays
from decentral.training.interfaces import Split
from decentral.training.torch_task import LoadedTorchTask

if TYPE_CHECKING:
    import torch

_SIDE = 84
_IMAGES = "img_align_celeba"
_UNPACK_ADVICE = f"unpack CelebA's aligned images ({_IMAGES})"


@dataclass(frozen=True, kw_only=True)
class Celeba(LeafTask):
    """CelebA from LEAF: classify faces as smiling or not with DecentralizePy's CNN.

    Each celebrity is a client.

    Args:
        images_dir: the folder of the JPEG or PNG images. The path is absolute or relative to the data folder.
            By default, decentral looks for a folder named ``img_align_celeba`` in ``celeba/data/raw``,
            ``celeba/raw`` and ``celeba``.
    """

    images_dir: str | None = None

    required_modules: ClassVar[tuple[str, ...]] = ("PIL",)
    _name = "celeba"

    @property
    def _net(self) -> ConvNet:
        return ConvNet(_SIDE, channels=(3, 32, 32, 32, 32), widths=(2,), kernel=3)

    @staticmethod
    def normalize(batch: torch.Tensor) -> torch.Tensor:
        """Scale stored images to [-1, 1] for a custom model."""
        return normalize(batch)

    def check(self) -> None:
        """Raise ``DataError`` unless the JSON files and the folder of the images exist."""
        super().check()
        self._images_folder()

    def list_data_files(self) -> list[Path]:
        """Return the JSON files and the folder of the images, which a run copies to hosts that lack them."""
        return [*super().list_data_files(), self._images_folder()]

    def load(self) -> LoadedTorchTask:
        """Load the dataset as memory-mapped arrays.

        The images are decoded once per host and then cached. They are decoded again if a file changes.
        """
        files, folder = self._files(), self._images_folder()
        try:
            names = sorted(os.listdir(folder))
        except OSError as error:
            raise DataError(f"{folder}: cannot be read ({error.strerror}); fix its permissions") from error
        images = {name: os.path.join(folder, name) for name in names}  # Path objects would take a second
        key = f"celeba-v1-{hash_file_metadata(chain(*files.values(), images.values()))}"
        return self._create_loaded_task(
            splits_from_arrays(load_cached_arrays(key, lambda: self._build(files, images))), _prepare
        )

    def _images_folder(self) -> Path:
        folders = self._folders(self.images_dir, f"data/raw/{_IMAGES}", f"raw/{_IMAGES}", _IMAGES)
        for folder in folders:
            if os.path.isdir(folder):
                return folder
        raise DataError(
            f"celeba: there is no folder {' or '.join(map(str, folders))}; {_UNPACK_ADVICE} there, or set"
            " data.images_dir (docs/guides/leaf.md)"
        )

    def _build(
        self, files: Mapping[Split, list[Path]], images: Mapping[str, str]
    ) -> dict[str, AnyArray | ChunkedArray]:
        splits = {split: self._read(files[split], _check_file_names) for split in files}
        names = {split: [name for x, _ in splits[split].values() for name in x] for split in splits}
        if shared := {*names["train"]} & {*names["test"]}:
            raise DataError(
                f"{files['train'][0].parent} and {files['test'][0].parent} share {len(shared)} images, such"
                f" as {min(shared)}; use the training and test files of one run of LEAF's preprocess.sh"
            )
        arrays: dict[str, AnyArray | ChunkedArray] = {**labels_and_groups(splits)}
        for split, split_names in names.items():
            # LEAF's files name JPEG images, but DecentralizePy opens the PNG images of the same names.
            paths = [
                images.get(f"{name.rpartition('.')[0]}.png", images.get(name, "")) for name in split_names
            ]
            if missing := [name for name, path in zip(split_names, paths, strict=True) if not path]:
                raise DataError(
                    f"{self._images_folder()}: {len(missing)} of the {len(paths)} {split} images are missing,"
                    f" such as {missing[0]}; {_UNPACK_ADVICE} into this folder, or set data.images_dir"
                )
            arrays[f"{split}_inputs"] = ChunkedArray(
                (len(paths), _SIDE, _SIDE, 3), np.uint8, map(_read_image, paths)
            )
        return arrays


def _check_file_names(x: list[Any]) -> list[str]:
    for index, name in enumerate(x):
        if not isinstance(name, str):
            raise ValueError(f"sample {index} is {format_toml_value(name)}, not the file name of an image")
    return x


def _read_image(path: str) -> AnyArray:
    """Return the resized image as uint8, shape (84, 84, 3)."""
    from PIL import Image

    try:
        with Image.open(path, formats=("JPEG", "PNG")) as image:
            return np.asarray(image.resize((_SIDE, _SIDE), Image.Resampling.BICUBIC).convert("RGB"))
    except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
        raise DataError(
            f"{path}: is not a readable JPEG or PNG image ({error}); {_UNPACK_ADVICE} again"
        ) from error


def _prepare(batch: torch.Tensor) -> torch.Tensor:
    return batch.float().permute(0, 3, 1, 2)


TASKS = {"celeba": Celeba}
