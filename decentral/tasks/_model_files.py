"""Find the files of a pretrained model in a local folder or on the Hugging Face Hub.

The errors of this module do not name the model. Callers add the name with ``prefix_config_errors``.
"""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from decentral.errors import DataError, join_with_and
from decentral.files.text import advise_on_backslash

CONFIG, PREPROCESSOR, TOKENIZER = "config.json", "preprocessor_config.json", "tokenizer.json"
REQUIRED_MODULES = ("transformers", "peft")
_WEIGHTS, _INDEX = "model.safetensors", "model.safetensors.index.json"
_SAVED_BY = {TOKENIZER: "tokenizer", PREPROCESSOR: "image processor"}
"""For each file that the model itself does not save, the object whose ``save_pretrained`` writes it."""


class _MissingFile(DataError):
    """The model exists, but one of its files is missing."""


class _Unreachable(DataError):
    """The Hugging Face Hub could not be reached or failed to answer the request."""


@cache
def fetch_model_file(model: str, name: str) -> Path:
    """Return the path of a model's file, and download it if the Hub's cache does not have it.

    Args:
        model: ``owner/name@revision`` on the Hub, or the absolute path of a folder.
        name: the file's name within the model's folder.

    Raises:
        DataError: a package, the revision, the model or the file is missing, or the download failed.
    """
    if missing := [package for package in REQUIRED_MODULES if find_spec(package) is None]:
        raise DataError(f"pretrained models need {join_with_and(missing)}; run pip install transformers peft")
    if (folder := _local_folder(model)) is not None:
        if not os.path.isdir(folder):
            advice = advise_on_backslash(model) or "correct the path, or copy the model there"
            raise DataError(f"this path is not a folder on this machine; {advice}")
        if not os.path.isfile(folder / name):
            raise _missing_file_error(name)
        return folder / name
    from huggingface_hub import hf_hub_download

    repository, _, revision = model.partition("@")
    if not revision:
        raise DataError(_format_missing_revision(repository))
    with _translate_hub_errors(repository, revision, name):
        return Path(hf_hub_download(repository, name, revision=revision, local_files_only=_is_offline()))


@cache
def fetch_weight_files(model: str) -> tuple[Path, ...]:
    """Return the paths of a pretrained model's weight files, and download them if necessary.

    The result is either one safetensors file, or an index file followed by all the files that it lists.
    ``model`` is ``owner/name@revision`` on the Hugging Face Hub, or the absolute path of a folder.
    """
    folder = fetch_model_file(model, CONFIG).parent
    # Like transformers, prefer the single file. A cached index must work without a request for that file.
    if (folder / _WEIGHTS).is_file() or not (folder / _INDEX).is_file():
        with suppress(_MissingFile):
            return (fetch_model_file(model, _WEIGHTS),)
    try:
        index = fetch_model_file(model, _INDEX)
    except _MissingFile:
        raise _missing_file_error(_WEIGHTS) from None
    shards = read_settings(index).get("weight_map")
    if not isinstance(shards, dict) or not all(isinstance(name, str) for name in shards.values()):
        raise damaged_file_error(index, "it has no valid weight_map")
    return (index, *(fetch_model_file(model, name) for name in sorted(set(shards.values()))))


def read_settings(file: Path) -> dict[str, Any]:
    """Return the content of one of a model's JSON files.

    Raises:
        DataError: the file cannot be read, or does not hold a JSON object.
    """
    try:
        settings = json.loads(file.read_bytes())
    except (OSError, ValueError) as error:
        raise damaged_file_error(file, summarize_error(error)) from error
    if not isinstance(settings, dict):
        raise damaged_file_error(file, "it is not a JSON object")
    return settings


def read_model_type(config: Mapping[str, Any]) -> str:
    """Return the name by which transformers knows the model with the settings ``config``.

    Raises:
        DataError: the model has the format of another library.
    """
    if config.get("model_type") is not None:
        return str(config["model_type"])
    problem = f"its {CONFIG} has no model_type, so the model does not have the format of transformers"
    if "pretrained_cfg" in config or {"architecture", "num_classes"} <= config.keys():
        problem = "the model has the format of timm, and not of transformers"
    raise DataError(f"{problem}; name a model for transformers, or load this one in a custom task")


def damaged_file_error(file: Path, cause: str) -> DataError:
    """Return the error for a model's ``file`` that cannot be read."""
    return DataError(f"{file} cannot be read ({cause}); delete the file, and download or save it again")


def summarize_error(error: BaseException) -> str:
    """Return the type and the first sentence of a library's error."""
    text = str(error).strip().partition("\n")[0].partition(". ")[0].removesuffix(".")
    return f"{type(error).__name__}: {text}"


def _missing_file_error(name: str) -> _MissingFile:
    return _MissingFile(
        f"the model has no {name}; load the {_SAVED_BY.get(name, 'model')} with transformers, write it to "
        "the model's local folder with save_pretrained(), and set data.model to that folder"
    )


def _local_folder(model: str) -> Path | None:
    return Path(path) if os.path.isabs(path := os.path.expanduser(model)) else None


def _is_offline() -> bool:
    return bool(os.environ.get("DECENTRAL_OFFLINE"))


def _format_missing_revision(repository: str) -> str:
    """Return the error message for a Hugging Face model name that lacks ``@revision``.

    The message suggests the model's latest commit, or a cached commit if the Hub cannot be reached.
    """
    from huggingface_hub import constants, model_info

    if os.path.isdir(repository):
        return f'this is a relative path; write "{Path(os.path.abspath(repository)).as_posix()}"'
    problem = "the name has no revision, so another run may load different weights"
    with suppress(_Unreachable):
        if not _is_offline():
            with _translate_hub_errors(repository, "main", CONFIG):
                return f'{problem}; write "{repository}@{model_info(repository).sha}"'
    snapshots = Path(constants.HF_HUB_CACHE, f"models--{repository.replace('/', '--')}", "snapshots")
    if cached := [file.parent for file in snapshots.glob(f"*/{CONFIG}")]:
        return f'{problem}; write "{repository}@{max(cached, key=os.path.getmtime).name}", which is cached'
    return f'{problem}; write "{repository}@REVISION" with a commit from its page (the Hub was not reached)'


@contextmanager
def _translate_hub_errors(repository: str, revision: str, name: str) -> Iterator[None]:
    """Turn a failed request for the file ``name`` into a ``DataError`` with its cause and a remedy."""
    from huggingface_hub import close_session, errors

    try:
        yield
    except Exception as error:  # the HTTP and Xet clients have no common base class for their errors
        # This error only says that the cache lacks the file. Its cause says why the Hub did not send it.
        cause = (error.__cause__ or error) if isinstance(error, errors.LocalEntryNotFoundError) else error
        raise _to_data_error(cause, repository, revision, name) from error
    finally:
        close_session()  # workers are forked from this process


def _to_data_error(error: BaseException, repository: str, revision: str, name: str) -> DataError:
    """Convert an error of the Hub's client into a ``DataError`` with a cause and a remedy."""
    from huggingface_hub import constants, errors

    if isinstance(error, errors.RemoteEntryNotFoundError):
        return _missing_file_error(name)
    status = error.response.status_code if isinstance(error, errors.HfHubHTTPError) else None
    download = (
        f"run `hf download {repository} --revision {revision}` on a machine with a network and copy the "
        f"model to {constants.HF_HUB_CACHE}"
    )
    error_class = DataError
    if isinstance(error, errors.GatedRepoError):
        problem = "this is a gated model"
        advice = f"request access at {constants.ENDPOINT}/{repository}, then run `hf auth login`"
    elif isinstance(error, errors.RepositoryNotFoundError):
        problem = "the Hub has no such model"
        advice = "correct the name, or run `hf auth login` if the model is private"
    elif isinstance(error, errors.RevisionNotFoundError):
        problem, advice = (
            f"the model has no revision {revision}",
            "use a commit from the model's page on the Hub",
        )
    elif isinstance(error, errors.HFValidationError):
        problem, advice = (
            "this is not a model name",
            "write owner/name@revision, or the absolute path of a folder",
        )
    elif status in (401, 403):
        problem = f"the Hub denies access (HTTP {status})"
        advice = "run `hf auth login` with a token that may read this model, or check HF_TOKEN and your proxy"
    elif isinstance(error, OSError) and (error.filename or error.errno in (errno.ENOSPC, errno.EDQUOT)):
        problem = f"cannot write to {constants.HF_HUB_CACHE} ({error.strerror})"
        advice = "free space there, or set HF_HOME to another folder"
    elif status is not None:
        error_class, problem = _Unreachable, f"the Hub answers the request for {name} with HTTP {status}"
        advice = "try again later" if status == 429 or status >= 500 else "check the name and HF_ENDPOINT"
    elif _is_offline() or isinstance(error, errors.OfflineModeIsEnabled):
        variable = "DECENTRAL_OFFLINE" if _is_offline() else "HF_HUB_OFFLINE"
        error_class, problem = _Unreachable, f"{name} is not cached and {variable} is set"
        advice = f"unset it, or {download}"
    else:
        error_class, problem = (
            _Unreachable,
            f"{name} is not cached and the Hub cannot be reached ({summarize_error(error)})",
        )
        advice = f"check the network, or {download}"
    return error_class(f"{problem}; {advice}")
