"""Fine-tuning of pretrained Hugging Face models: a new last layer for images, LoRA adapters for text."""

# torch and transformers are imported lazily, because they take seconds to import.

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal, NamedTuple

import numpy as np
from annotated_types import Ge

from decentral import AnyArray
from decentral.data.storage import hash_file_contents, load_cached_arrays, locate_dataset
from decentral.errors import DataError, format_problem, prefix_config_errors
from decentral.files.names import list_files
from decentral.files.text import advise_on_backslash, decode_text
from decentral.system import count_cores
from decentral.tasks._causality import USE_CAUSAL, check_behavior, check_config, vocabulary_size
from decentral.tasks._model_files import (
    CONFIG,
    PREPROCESSOR,
    REQUIRED_MODULES,
    TOKENIZER,
    damaged_file_error,
    fetch_model_file,
    fetch_weight_files,
    read_model_type,
    read_settings,
    summarize_error,
)
from decentral.tasks.images import TASKS as IMAGES
from decentral.training.batches import DataSplit, splits_from_arrays
from decentral.training.inspection.findings import Findings
from decentral.training.interfaces import FLOAT_BYTES, Metric, PartlyExchanged, Shapes, Split
from decentral.training.torch_task import LoadedTorchTask

if TYPE_CHECKING:
    import torch


# Loading models

_LOCAL_ONLY = {"local_files_only": True, "trust_remote_code": False}


@contextmanager
def _silence_transformers() -> Iterator[None]:
    """Silence the progress bars and warnings of transformers. This module reports problems itself."""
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


@contextmanager
def _one_thread() -> Iterator[None]:
    """Limit torch to one thread inside the block.

    Results then do not depend on the number of cores, and the process can still fork safely.
    """
    import torch

    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(threads)


def _load_frozen_model(
    auto_class: Any, folder: Path, check: Callable[[Any], None] | None = None, **settings: Any
) -> Any:
    """Load the pretrained model in ``folder`` and freeze its weights.

    Float32 weights stay memory-mapped from their file, so all processes of a host share them.

    Args:
        auto_class: an auto class of transformers.
        folder: the folder with the model's files.
        check: a function that validates the model. It runs before the check for missing weights, because its
            errors are more specific.
        settings: overrides for the model's configuration.

    Raises:
        DataError: the weights cannot be read, or do not fit the model.
    """
    import torch

    options = {"dtype": torch.float32, "output_loading_info": True, "ignore_mismatched_sizes": True}
    options["use_kernels"] = False  # On a GPU, transformers would otherwise download kernels and run them.
    with _silence_transformers():
        try:
            module, loading_info = auto_class.from_pretrained(folder, **options, **_LOCAL_ONLY, **settings)
        except Exception as error:  # safetensors and every quantization method raise different classes
            advice = "download or save them again, without quantization"
            raise DataError(
                f"the weights in {folder} cannot be loaded ({summarize_error(error)}); {advice}"
            ) from error
        if mismatched := sorted(name for name, *_ in loading_info["mismatched_keys"]):
            raise DataError(f"the shape of {mismatched[0]} does not match {CONFIG}; save the model again")
        if check is not None:
            check(module)
    if missing := sorted(loading_info["missing_keys"]):
        raise DataError(
            f"the model has no weights for {missing[0]}; name a model that was trained for this task"
        )
    return module.requires_grad_(False)


def _build_meta_model(auto_class: Any, folder: Path, mismatch_message: str, **settings: Any) -> Any:
    """Build the model in ``folder`` on the meta device, without weights and in evaluation mode.

    Raises:
        DataError: transformers cannot build the model. If ``auto_class`` does not support the model, the
            message ends with ``mismatch_message``.
    """
    import torch
    import transformers

    stored = read_settings(folder / CONFIG)
    model_type = read_model_type(stored)
    if model_type not in transformers.CONFIG_MAPPING:
        problem = (
            f"the model has the model_type {model_type}, which transformers {transformers.__version__} does "
            "not support"
        )
        advice = "upgrade transformers, or use another model"
        if "auto_map" in stored:
            advice = "decentral does not run code that comes with a model, so load it in a custom task"
        raise DataError(f"{problem}; {advice}")
    with _silence_transformers(), torch.device("meta"):
        try:
            config = transformers.AutoConfig.from_pretrained(folder, **_LOCAL_ONLY, **settings)
            if type(config) in auto_class._model_mapping:
                return auto_class.from_config(config, trust_remote_code=False).eval()
        except Exception as error:  # every model validates its configuration in its own way
            advice = f"correct its {CONFIG}, or install what it needs"
            raise DataError(
                f"transformers cannot build this model ({summarize_error(error)}); {advice}"
            ) from error
    raise DataError(f"a model of type {model_type} {mismatch_message}")


# Images

_SPLITS: tuple[Split, ...] = "train", "test"
_FEATURE_BATCH = 32
"""The number of images that a thread passes through the frozen model at once."""


@dataclass(frozen=True, kw_only=True)
class PretrainedImages(PartlyExchanged):
    """Image classification that trains a new last layer on top of a frozen pretrained model.

    Images are not augmented. Each image therefore passes through the frozen model only once per host, and its
    features are stored in the cache folder.

    Args:
        model: a pretrained image classifier, given as ``owner/name@revision`` on Hugging Face or as the
            absolute path of a local folder.
        images: the dataset to train on.
        pixels: the width and height in pixels to which the images are resized.
    """

    model: str
    images: Literal["digits", "cifar10", "cifar100"] = "digits"
    pixels: Annotated[int, Ge(1)] = 56

    metric: ClassVar[Metric] = Metric("acc", higher_is_better=True)
    required_modules: ClassVar[tuple[str, ...]] = REQUIRED_MODULES

    def check(self) -> None:
        """Raise ``DataError`` unless the images and the model's files are available."""
        IMAGES[self.images]().check()
        self._files()

    def list_data_files(self) -> list[Path]:
        """Return the files of the dataset, which a run copies to the hosts that lack them."""
        images: Any = IMAGES[self.images]()
        return [] if self.images == "digits" else list(images.list_data_files())

    def parameters(self) -> Shapes:
        """Return the names and shapes of the last layer's parameters."""
        *_, (_, (classes,)) = IMAGES[self.images]().parameters()
        return ("weight", (classes, _count_features(self.model, self.pixels))), ("bias", (classes,))

    def load(self) -> LoadedTorchTask:
        """Load the features of all images from the cache, computing them first if necessary.

        Computing the features takes minutes for CIFAR.
        """
        from torch import nn

        files = self._files()
        key = f"pretrained-v1-{self.images}-{self.pixels}-{hash_file_contents(files)}"
        (_, (classes, width)), _ = self.parameters()
        return LoadedTorchTask(
            name="pretrained_images",
            splits=splits_from_arrays(
                load_cached_arrays(key, partial(_extract_features, self.model, self.images, self.pixels))
            ),
            module_factory=partial(nn.Linear, width, classes),
            shapes=self.shapes(),
            personal=self.personal(),
            task=self,
            findings=Findings(),
            prepare=_identity,
            batch=512,
        )

    def _files(self) -> list[Path]:
        with prefix_config_errors("data.model", self.model):
            config = fetch_model_file(self.model, CONFIG)
            read_model_type(read_settings(config))  # Another library's model also lacks the other files.
            return [
                config,
                fetch_model_file(self.model, PREPROCESSOR),
                *fetch_weight_files(self.model),
            ]


@cache
def _count_features(model: str, pixels: int) -> int:
    """Return the number of features that the model passes to its last layer.

    Raises:
        DataError: the model is not an image classifier, or does not accept images of this size.
    """
    import torch
    from transformers import AutoModelForImageClassification

    with prefix_config_errors("data.model", model):
        folder = fetch_model_file(model, CONFIG).parent
        mismatch_message = "does not classify images; name an image classifier such as microsoft/resnet-50"
        module = _build_meta_model(AutoModelForImageClassification, folder, mismatch_message, num_labels=0)
        if (channels := getattr(module.config, "num_channels", 3)) != 3:
            raise DataError(f"the model has num_channels = {channels}; name a classifier of RGB images")
    try:
        width = int(module(torch.empty(1, 3, pixels, pixels, device="meta")).logits.shape[1])
    except Exception as error:  # every model checks its input in its own way
        size = getattr(getattr(module.config, "vision_config", module.config), "image_size", None)
        advice = (
            f"set data.pixels = {size}" if isinstance(size, int) and size != pixels else "use another size"
        )
        problem = f"{model} does not accept images of this size ({summarize_error(error)})"
        raise DataError(format_problem("data.pixels", pixels, problem, advice)) from error
    if not width:
        with prefix_config_errors("data.model", model):
            raise DataError("transformers cannot remove its last layer; name another image classifier")
    return width


def _extract_features(model: str, images: str, pixels: int) -> dict[str, AnyArray]:
    """Return the input of the model's last layer for every image, and the labels."""
    import torch
    from torch.nn.functional import interpolate
    from transformers import AutoModelForImageClassification

    with prefix_config_errors("data.model", model):
        file = fetch_model_file(model, PREPROCESSOR)
        settings = read_settings(file)
        if settings.get("image_mean") is None or settings.get("image_std") is None:
            raise DataError(f"{PREPROCESSOR} has no image_mean and image_std; name another model")
        module = _load_frozen_model(AutoModelForImageClassification, file.parent, num_labels=0)
    mean, deviation = (torch.tensor(settings[key]).reshape(-1, 1, 1) for key in ("image_mean", "image_std"))
    loaded = IMAGES[images]().load()

    def extract_batch(split: Split, start: int) -> tuple[AnyArray, AnyArray]:
        indices = np.arange(start, min(start + _FEATURE_BATCH, loaded.rows(split)))
        batch, labels = loaded.prepare_samples(split, indices)
        with torch.inference_mode():
            resized = interpolate((batch + 1) / 2, size=(pixels, pixels), mode="bilinear")
            return module((resized - mean) / deviation).logits.numpy(), labels

    arrays: dict[str, AnyArray] = {}
    with _one_thread(), ThreadPoolExecutor(count_cores()) as pool:
        for split in _SPLITS:
            parts = [*pool.map(partial(extract_batch, split), range(0, loaded.rows(split), _FEATURE_BATCH))]
            inputs, labels = map(np.concatenate, zip(*parts, strict=True))
            arrays |= {f"{split}_inputs": inputs, f"{split}_labels": labels}
    return arrays


def _identity(batch: torch.Tensor) -> torch.Tensor:
    return batch


# Text

_EARLY_CHECK_BYTES = 4 * 10**9
"""The largest model that the launcher runs to check it. A larger one may only fit on the hosts that train."""


class _LoadedText(LoadedTorchTask):
    """A task that fine-tunes a language model, with its data loaded and a hash of the pretrained weights.

    The hash is in ``weights``. It keeps a new run from reusing the results of an earlier run that had
    different pretrained weights.
    """

    def __init__(self, *, weights: str, **settings: Any) -> None:
        super().__init__(**settings)
        self.weights = weights


class _TokenizedText(NamedTuple):
    """Text that has been tokenized and cut into samples of equal length.

    ``rows`` holds the token IDs as int32, with shape (samples, tokens). ``files`` holds the index of the text
    file that each sample came from.
    """

    rows: AnyArray
    files: AnyArray


@dataclass(frozen=True, kw_only=True)
class PretrainedText(PartlyExchanged):
    """Fine-tuning of a frozen pretrained language model with LoRA adapters on all linear layers.

    Args:
        model: a causal language model, given as ``owner/name@revision`` on Hugging Face or as the absolute
            path of a local folder.
        text: the folder of the ``*.txt`` files to train on. The path is absolute or relative to the data
            folder. Each file counts as the data of one client.
        tokens: the number of tokens per sample. The model learns to predict every token of a sample except
            the first token.
        test_rows: the number of samples that are held out for testing. They are evenly spaced over the text.
        rank: the rank of the LoRA adapters.
    """

    model: str
    text: str = "shakespeare/plays"
    tokens: Annotated[int, Ge(2)] = 32
    test_rows: Annotated[int, Ge(1)] = 256
    rank: Annotated[int, Ge(1)] = 8

    metric: ClassVar[Metric] = Metric("perplexity", higher_is_better=False)
    required_modules: ClassVar[tuple[str, ...]] = REQUIRED_MODULES

    def check(self) -> None:
        """Raise ``DataError`` if the text or the model is missing, or samples are too long for the model."""
        self._text_files()
        positions = _describe_model(self.model, self.rank).positions
        if positions is not None and self.tokens > positions:
            problem = f"{self.model} has only {positions} positions"
            raise DataError(format_problem("data.tokens", self.tokens, problem, f"use at most {positions}"))
        self._files()

    def list_data_files(self) -> list[Path]:
        """Return the files of the dataset, which a run copies to the hosts that lack them."""
        return self._text_files()

    def parameters(self) -> Shapes:
        """Return the names and shapes of the LoRA parameters, two for each adapted layer."""
        return _describe_model(self.model, self.rank).trained

    @property
    def shared_bytes(self) -> int:
        """The size of the frozen weights in bytes."""
        return FLOAT_BYTES * _describe_model(self.model, self.rank).frozen

    def load(self) -> LoadedTorchTask:
        """Cut the text into samples, once per host, and check that the model is causal."""
        self.check()
        (tokenizer, *model_files), files = self._files(), self._text_files()
        key = f"tokens-v2-{self.tokens}-{hash_file_contents((*files, tokenizer))}"
        text = _TokenizedText(
            **load_cached_arrays(key, lambda: _tokenize_files(files, tokenizer, self.tokens)._asdict())
        )
        if len(text.rows) <= self.test_rows:
            shortage = (
                f"only {len(text.rows)} samples of {self.tokens} tokens, but {self.test_rows} are held out "
                "for testing"
            )
            raise DataError(
                f"{files[0].parent}: the text has {shortage}; add more text or lower data.test_rows"
            )
        if (largest := text.rows.max()) >= (size := _describe_model(self.model, self.rank).vocabulary):
            problem = f"gives the token ID {largest}, but the model has only {size} tokens"
            raise DataError(f"{tokenizer} {problem}; save the model's own tokenizer with it")
        if self.shared_bytes <= _EARLY_CHECK_BYTES:
            _check_causal(self.model, self.tokens)
        test_indices = np.linspace(0, len(text.rows) - 1, self.test_rows).astype(np.int64)
        split_indices: dict[Split, AnyArray] = {
            "train": np.setdiff1d(np.arange(len(text.rows)), test_indices),
            "test": test_indices,
        }
        return _LoadedText(
            weights=hash_file_contents(model_files),
            name="pretrained_text",
            splits={
                split: DataSplit(text.rows, text.rows, indices, text.files[indices])
                for split, indices in split_indices.items()
            },
            module_factory=partial(_create_lora_model, self.model, self.rank, self.tokens),
            shapes=self.shapes(),
            personal=self.personal(),
            task=self,
            findings=Findings(needs_eager="the compiler does not support language models"),
            prepare=_to_int64,
            batch=8,
            loss=_mean_loss,
            metrics={"perplexity": _perplexity},
        )

    def _files(self) -> list[Path]:
        with prefix_config_errors("data.model", self.model):
            return [
                *(fetch_model_file(self.model, name) for name in (TOKENIZER, CONFIG)),
                *fetch_weight_files(self.model),
            ]

    def _text_files(self) -> list[Path]:
        folder = locate_dataset(self.text)
        if files := list_files(folder, "*.txt"):
            return files
        advice = advise_on_backslash(self.text) or "put text files there, or set data.text to another folder"
        raise DataError(f"{folder}: there are no *.txt files in this folder; {advice}")


def _tokenize_files(files: list[Path], tokenizer_file: Path, tokens: int) -> _TokenizedText:
    """Tokenize each file and cut it into samples of equal length. ``tokens`` is that length.

    Tokens at the end of a file that do not fill a sample are dropped.
    """
    from tokenizers import Tokenizer

    try:
        tokenizer = Tokenizer.from_file(str(tokenizer_file))
    except Exception as error:  # tokenizers raises no more specific class
        raise damaged_file_error(tokenizer_file, str(error)) from error
    # A saved tokenizer keeps these settings from its last call. They would cut or pad each whole file.
    tokenizer.no_truncation()
    tokenizer.no_padding()
    samples = []
    for file in files:
        try:
            ids = tokenizer.encode(decode_text(file.read_bytes(), errors="replace")).ids
        except Exception as error:  # such as an unknown word, if the tokenizer has no token for those
            advice = "correct or remove the file, or use another tokenizer"
            raise DataError(f"{file} cannot be tokenized ({error}); {advice}") from error
        token_ids = np.array(ids, dtype=np.int32)
        samples.append(token_ids[: len(token_ids) // tokens * tokens].reshape(-1, tokens))
    return _TokenizedText(
        np.concatenate(samples), np.repeat(np.arange(len(samples)), [len(each) for each in samples])
    )


class _ModelDescription(NamedTuple):
    """Properties of a language model with LoRA adapters, derived from its configuration alone."""

    trained: Shapes
    frozen: int
    """The number of frozen values."""
    vocabulary: int
    positions: int | None
    """The maximum length of a sample, or None if the configuration states none."""


@cache
def _describe_model(model: str, rank: int) -> _ModelDescription:
    """Describe a language model without reading its weights.

    Raises:
        DataError: the configuration shows that the model is not causal, or that it cannot have adapters.
    """
    with prefix_config_errors("data.model", model):
        file = fetch_model_file(model, CONFIG)
        check_config(read_settings(file))
        from transformers import AutoModelForCausalLM  # after the check, because it imports torch

        base = _build_meta_model(
            AutoModelForCausalLM, file.parent, f"is not a causal language model; {USE_CAUSAL}"
        )
        try:
            named = [*_add_adapters(base, rank).named_parameters()]
        except ValueError as error:
            problem = f"peft cannot add adapters to all its linear layers ({summarize_error(error)})"
            raise DataError(f"{problem}; use another model, or choose the layers in a custom task") from error
    positions = getattr(base.config.get_text_config(), "max_position_embeddings", None) or 0
    return _ModelDescription(
        trained=tuple((name, tuple(value.shape)) for name, value in named if value.requires_grad),
        frozen=sum(value.numel() for _, value in named if not value.requires_grad),
        vocabulary=vocabulary_size(base),
        positions=positions if positions > 0 else None,
    )


@cache
def _check_causal(model: str, tokens: int) -> None:
    """Raise ``DataError`` unless the language model is causal, so that predictions ignore later tokens.

    The check loads the model and runs it on samples that are ``tokens`` tokens long. The weights are released
    afterwards, because the launcher does not need them.
    """
    from transformers import AutoModelForCausalLM

    with prefix_config_errors("data.model", model), _one_thread():
        _load_frozen_model(
            AutoModelForCausalLM,
            fetch_model_file(model, CONFIG).parent,
            partial(check_behavior, tokens=tokens),
        )


@cache
def _load_base_model(folder: Path) -> Any:
    from transformers import AutoModelForCausalLM

    return _load_frozen_model(AutoModelForCausalLM, folder)


def _create_lora_model(model: str, rank: int, tokens: int) -> torch.nn.Module:
    """Return a model with new LoRA adapters. All models of this process share the frozen weights."""
    from torch import nn

    _check_causal(model, tokens)
    base = _load_base_model(fetch_model_file(model, CONFIG).parent)
    shared: dict[int, Any] = {id(value): value for value in base.buffers()}
    for value in base.parameters():
        shared[id(value)] = nn.Parameter(value.detach(), requires_grad=False)
    return _add_adapters(copy.deepcopy(base, shared), rank)


def _add_adapters(base: Any, rank: int) -> torch.nn.Module:
    """Wrap ``base`` in a module that adds LoRA adapters and outputs the loss of each token.

    The module maps token IDs of shape (b, t) to the cross-entropy of each next token, shape (b, t - 1).
    """
    from peft import LoraConfig, get_peft_model
    from torch import Tensor, nn
    from torch.nn.functional import cross_entropy

    transposed = any(type(layer).__name__ == "Conv1D" for layer in base.modules())  # GPT-2's linear layers
    settings = LoraConfig(r=rank, lora_alpha=2 * rank, target_modules="all-linear", fan_in_fan_out=transposed)

    class Adapted(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.model = get_peft_model(base, settings)

        def forward(self, ids: Tensor) -> Tensor:
            logits, next_tokens = self.model(input_ids=ids, use_cache=False).logits[:, :-1], ids[:, 1:]
            token_losses = cross_entropy(logits.flatten(0, 1), next_tokens.flatten(), reduction="none")
            return token_losses.view(next_tokens.shape)

    return Adapted()


def _to_int64(ids: torch.Tensor) -> torch.Tensor:
    return ids.long()


def _mean_loss(token_losses: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
    return token_losses.mean()


def _perplexity(token_losses: torch.Tensor, _: torch.Tensor) -> torch.Tensor:
    return token_losses.mean().exp()


EXAMPLE = {"model": "owner/name@revision"}
TASKS = {"pretrained_images": PretrainedImages, "pretrained_text": PretrainedText}
