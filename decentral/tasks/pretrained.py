"""Pretrained models of Hugging Face: a new last layer for images, adapters for text."""

# torch and transformers take seconds to import.

from __future__ import annotations

import copy
import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple

import numpy as np
from annotated_types import Ge

from decentral import AnyArray
from decentral.errors import DataError
from decentral.files import text_of
from decentral.tasks.base import FLOAT_BYTES, Metric, PartlyExchanged, Shapes, Split
from decentral.tasks.findings import Findings
from decentral.tasks.images import TASKS as IMAGES
from decentral.tasks.models import LoadedTorchTask
from decentral.tasks.rows import Rows, splits_of
from decentral.tasks.storage import data_folder, digest_of, mapped

if TYPE_CHECKING:
    import torch

_CONFIG, _WEIGHTS = "config.json", "model.safetensors"
_PIXELS, _TOKENIZER = "preprocessor_config.json", "tokenizer.json"


# Files of models


@cache
def files_of(model: str, *names: str) -> Path:
    """The folder with the files ``names`` of a model, which are downloaded if the hub's cache lacks them.

    Args:
        model: ``owner/name@revision`` on the hub, or an absolute path.
        names: of the files.

    Raises:
        DataError: a package or a file is missing, or the revision.
    """
    missing = [package for package in ("transformers", "peft") if find_spec(package) is None]
    if missing:
        raise DataError(f"pretrained models need {' and '.join(missing)}; run pip install transformers peft")
    if (folder := Path(model).expanduser()).is_absolute():
        if lacking := [name for name in names if not (folder / name).is_file()]:
            raise DataError(
                f"{folder}: {', '.join(lacking)} missing; put there what save_pretrained() writes"
            )
        return folder
    from huggingface_hub import close_session, hf_hub_download, model_info

    name, _, revision = model.partition("@")
    cached = bool(os.environ.get("DECENTRAL_OFFLINE"))
    try:
        if not revision:
            revision = "REVISION" if cached else str(model_info(name).sha)
            expectation = "has no revision, so another run may find other weights"
            raise DataError(f'data.model = "{model}": {expectation}; write "{name}@{revision}"')
        paths = [hf_hub_download(name, each, revision=revision, local_files_only=cached) for each in names]
    except (OSError, ValueError) as error:  # no network, no such model, no such file, no name of a model
        cause = f"{type(error).__name__}: {error}".partition("\n")[0].partition(". ")[0]
        step = f"download it where there is a network: hf download {name} --revision {revision or 'REVISION'}"
        raise DataError(f"the model {model} is not here ({cause}); {step}, or name its folder") from error
    finally:
        close_session()  # workers are forked from this process
    return Path(paths[0]).parent


@contextmanager
def _quiet() -> Iterator[None]:
    """Silence bars and reports of transformers, whose errors are judged here."""
    from transformers.utils import logging

    level, bars = logging.get_verbosity(), logging.is_progress_bar_enabled()
    logging.set_verbosity_error()  # type: ignore[no-untyped-call]
    logging.disable_progress_bar()  # type: ignore[no-untyped-call]
    try:
        yield
    finally:
        logging.set_verbosity(level)
        if bars:
            logging.enable_progress_bar()  # type: ignore[no-untyped-call]


def _pretrained(kind: Any, folder: Path, **settings: Any) -> Any:
    """The frozen model in ``folder``; ``kind`` is a class of transformers.

    Weights of 32 bits stay in their file, mapped, so that all processes of a host share them.

    Raises:
        DataError: there are not weights for all of it.
    """
    import torch

    with _quiet():
        module, found = kind.from_pretrained(
            folder, dtype=torch.float32, output_loading_info=True, local_files_only=True, **settings
        )
    if missing := sorted({*found["missing_keys"], *found["mismatched_keys"]}):
        raise DataError(f"{folder}: no weights for {missing[0]}; name a model that was trained for this")
    return module.requires_grad_(False)


def _outline(kind: Any, folder: Path, **settings: Any) -> Any:
    """The model in ``folder`` without its weights."""
    import torch
    from transformers import AutoConfig

    with _quiet(), torch.device("meta"):
        return kind.from_config(AutoConfig.from_pretrained(folder, local_files_only=True, **settings))


# Images

_SPLITS: tuple[Split, ...] = "train", "test"
_AT_ONCE = 32
"""Images that a thread shows to the model."""


@dataclass(frozen=True, kw_only=True)
class PretrainedImages(PartlyExchanged):
    """A new last layer on a pretrained model of images.

    All before it is frozen, and images are not augmented: each is shown to the model once per host, and what
    that says of it is kept in the cache folder.

    Args:
        model: an image classifier on Hugging Face, ``owner/name@revision``, or the absolute path of one.
        images: of which task.
        pixels: side to which they are enlarged.
    """

    model: str
    images: Literal["digits", "cifar10", "cifar100"] = "digits"
    pixels: Annotated[int, Ge(1)] = 56

    metric: ClassVar[Metric] = Metric("acc", higher_is_better=True)

    def check(self) -> None:
        """Raise ``DataError`` unless images and model are there."""
        IMAGES[self.images]().check()
        self._files()

    def parameters(self) -> Shapes:
        """Name and shape of the last layer's parameters."""
        *_, (_, (classes,)) = IMAGES[self.images]().parameters()
        return ("weight", (classes, _width(files_of(self.model, _CONFIG), self.pixels))), ("bias", (classes,))

    def load(self) -> LoadedTorchTask:
        """Show all images to the model, which takes minutes for CIFAR, unless that was done before."""
        from torch import nn

        folder = self._files()
        digest = digest_of(folder / name for name in (_CONFIG, _PIXELS, _WEIGHTS))
        key = f"pretrained-v1-{self.images}-{self.pixels}-{digest}"
        (_, (classes, width)), _ = self.parameters()
        return LoadedTorchTask(
            name="pretrained_images",
            splits=splits_of(mapped(key, partial(_features, folder, self.images, self.pixels))),
            module_factory=partial(nn.Linear, width, classes),
            shapes=self.shapes(),
            personal=self.personal(),
            task=self,
            findings=Findings(),
            prepare=_as_it_is,
            batch=512,
        )

    def _files(self) -> Path:
        return files_of(self.model, _CONFIG, _PIXELS, _WEIGHTS)


@cache
def _width(folder: Path, pixels: int) -> int:
    """How many numbers the model has for its last layer.

    Raises:
        DataError: it is no classifier of images, or takes others.
    """
    import torch
    from transformers import AutoModelForImageClassification

    try:
        module = _outline(AutoModelForImageClassification, folder, num_labels=0)
        found = module(torch.empty(1, 3, pixels, pixels, device="meta")).logits
    except (ValueError, RuntimeError) as error:
        cause = str(error).partition("\n")[0]
        raise DataError(f"{folder}: {cause}; set data.pixels or name an image classifier") from error
    return int(found.shape[1])


def _features(folder: Path, images: str, pixels: int) -> dict[str, AnyArray]:
    """What the model has for its last layer, of every image."""
    import torch
    from torch.nn.functional import interpolate
    from transformers import AutoModelForImageClassification

    module = _pretrained(AutoModelForImageClassification, folder, num_labels=0)
    told = json.loads((folder / _PIXELS).read_text(encoding="utf-8"))
    if "image_mean" not in told or "image_std" not in told:
        raise DataError(f"{folder / _PIXELS}: has no image_mean and image_std; name another model")
    mean, deviation = (torch.tensor(told[key])[:, None, None] for key in ("image_mean", "image_std"))
    loaded = IMAGES[images]().load()

    def look(split: Split, start: int) -> tuple[AnyArray, AnyArray]:
        rows = np.arange(start, min(start + _AT_ONCE, loaded.rows(split)))
        seen, labels = loaded.taken(split, rows)
        with torch.inference_mode():
            larger = interpolate((seen + 1) / 2, size=(pixels, pixels), mode="bilinear")
            return module((larger - mean) / deviation).logits.numpy(), labels

    found: dict[str, AnyArray] = {}
    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # for each batch, so that sums do not depend on how many cores there are
    try:
        with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
            for split in _SPLITS:
                parts = [*pool.map(partial(look, split), range(0, loaded.rows(split), _AT_ONCE))]
                inputs, labels = map(np.concatenate, zip(*parts, strict=True))
                found |= {f"{split}_inputs": inputs, f"{split}_labels": labels}
    finally:
        torch.set_num_threads(threads)
    return found


def _as_it_is(batch: torch.Tensor) -> torch.Tensor:
    return batch


# Text


class _LoadedText(LoadedTorchTask):
    """A task that names its frozen weights, so that no run is taken for one with others (launch/reuse.py)."""

    def __init__(self, *, weights: str, **settings: Any) -> None:
        super().__init__(**settings)
        self.weights = weights


class _Text(NamedTuple):
    """Rows of tokens, int32 of shape (N, tokens), and the file of each."""

    rows: AnyArray
    files: AnyArray


@dataclass(frozen=True, kw_only=True)
class PretrainedText(PartlyExchanged):
    """Adapters (LoRA) of all linear layers of a pretrained language model, which itself is frozen.

    Args:
        model: a causal language model on Hugging Face, ``owner/name@revision``, or the absolute path of one.
        text: folder of ``*.txt``, relative to the data folder or absolute; every file is an owner of rows.
        tokens: of a row, each but the first of which is predicted.
        test_rows: so many, evenly spaced, are the test split.
        rank: of the adapters.
    """

    model: str
    text: str = "shakespeare/plays"
    tokens: Annotated[int, Ge(2)] = 32
    test_rows: Annotated[int, Ge(1)] = 256
    rank: Annotated[int, Ge(1)] = 8

    metric: ClassVar[Metric] = Metric("perplexity", higher_is_better=False)

    def check(self) -> None:
        """Raise ``DataError`` unless text and model are there."""
        self._texts()
        self._files()

    def parameters(self) -> Shapes:
        """Name and shape of the adapters' parameters, two for each layer."""
        return _parameters(files_of(self.model, _CONFIG), self.rank).trained

    @property
    def shared_bytes(self) -> int:
        """Bytes of the frozen weights."""
        return FLOAT_BYTES * _parameters(files_of(self.model, _CONFIG), self.rank).frozen

    def load(self) -> LoadedTorchTask:
        """Cut the text into rows, once per host."""
        folder, files = self._files(), self._texts()
        key = f"tokens-v1-{self.tokens}-{digest_of((*files, folder / _TOKENIZER))}"
        text = _Text(**mapped(key, lambda: _rows(files, folder / _TOKENIZER, self.tokens)._asdict()))
        if len(text.rows) <= self.test_rows:
            found = f"{len(text.rows)} rows of {self.tokens} tokens, {self.test_rows} of them to test"
            raise DataError(f"{files[0].parent}: has {found}; give more text or lower data.test_rows")
        tested = np.linspace(0, len(text.rows) - 1, self.test_rows).astype(np.int64)
        places: dict[Split, AnyArray] = {
            "train": np.setdiff1d(np.arange(len(text.rows)), tested),
            "test": tested,
        }
        return _LoadedText(
            weights=digest_of([folder / _WEIGHTS]),
            name="pretrained_text",
            splits={
                split: Rows(text.rows, text.rows, chosen, text.files[chosen])
                for split, chosen in places.items()
            },
            module_factory=partial(_adapted, folder, self.rank),
            shapes=self.shapes(),
            personal=self.personal(),
            task=self,
            findings=Findings(needs_eager="the compiler does not support language models"),
            prepare=_as_numbers,
            batch=8,
            loss=_mean,
            metrics={"perplexity": _perplexity},
        )

    def _files(self) -> Path:
        return files_of(self.model, _CONFIG, _TOKENIZER, _WEIGHTS)

    def _texts(self) -> list[Path]:
        folder = data_folder() / self.text
        if files := sorted(folder.glob("*.txt")):
            return files
        raise DataError(f"{folder}: no *.txt; put text there, or name its folder with data.text")


def _rows(files: list[Path], tokenizer: Path, tokens: int) -> _Text:
    from tokenizers import Tokenizer

    encode = Tokenizer.from_file(str(tokenizer)).encode
    rows = []
    for file in files:
        found = np.array(encode(text_of(file.read_bytes(), errors="replace")).ids, dtype=np.int32)
        rows.append(found[: len(found) // tokens * tokens].reshape(-1, tokens))
    return _Text(np.concatenate(rows), np.repeat(np.arange(len(rows)), [len(each) for each in rows]))


class _Parameters(NamedTuple):
    """Parameters that are trained, and how many others there are."""

    trained: Shapes
    frozen: int


@cache
def _parameters(folder: Path, rank: int) -> _Parameters:
    from transformers import AutoModelForCausalLM

    named = [*_with_adapters(_outline(AutoModelForCausalLM, folder), rank).named_parameters()]
    trained = tuple((name, tuple(value.shape)) for name, value in named if value.requires_grad)
    return _Parameters(trained, sum(value.numel() for _, value in named if not value.requires_grad))


@cache
def _base(folder: Path) -> Any:
    from transformers import AutoModelForCausalLM

    return _pretrained(AutoModelForCausalLM, folder)


def _adapted(folder: Path, rank: int) -> torch.nn.Module:
    """A model with new adapters, whose other weights are those of all models of this process."""
    from torch import nn

    base = _base(folder)
    shared: dict[int, Any] = {id(value): value for value in base.buffers()}
    for value in base.parameters():
        shared[id(value)] = nn.Parameter(value.detach(), requires_grad=False)
    return _with_adapters(copy.deepcopy(base, shared), rank)


def _with_adapters(base: Any, rank: int) -> torch.nn.Module:
    """``base`` with adapters; token ids (b, t) to how unlikely each of the next ones is, (b, t - 1)."""
    from peft import LoraConfig, get_peft_model
    from torch import Tensor, nn
    from torch.nn.functional import cross_entropy

    transposed = any(type(part).__name__ == "Conv1D" for part in base.modules())  # GPT-2's linear layers
    settings = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear", fan_in_fan_out=transposed)

    class Adapted(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model = get_peft_model(base, settings)

        def forward(self, ids: Tensor) -> Tensor:
            logits, following = self.model(input_ids=ids, use_cache=False).logits[:, :-1], ids[:, 1:]
            unlikely = cross_entropy(logits.flatten(0, 1), following.flatten(), reduction="none")
            return unlikely.view(following.shape)

    return Adapted()


def _as_numbers(ids: torch.Tensor) -> torch.Tensor:
    return ids.long()


def _mean(unlikely: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
    return unlikely.mean()


def _perplexity(unlikely: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
    return unlikely.mean().exp()


EXAMPLE = {"model": "owner/name@revision"}
TASKS = {"pretrained_images": PretrainedImages, "pretrained_text": PretrainedText}
