"""Check that a label means the same class in all of the user's datasets."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from torch.utils.data import ConcatDataset, Subset

from decentral.errors import ConfigError

_ADVICE = (
    "give all datasets the same classes (ImageFolder accepts empty folders with allow_empty=True), or "
    "renumber the labels with target_transform"
)


def check_class_names(datasets: Mapping[str, Any], target_column: str | None) -> None:
    """Raise ``ConfigError`` if the named ``datasets`` or their parts number their classes differently."""
    labels: dict[str, tuple[int, str]] = {}
    # Datasets of different types may have different names for one class, such as "0" and "0 - zero".
    names: dict[tuple[type, int], tuple[str, str]] = {}
    for where, data in _list_parts(datasets):
        classes = _read_classes(data, target_column)
        for name, label in classes.items():
            known_label, source = labels.setdefault(name, (label, where))
            if known_label != label:
                problem = (
                    f'the class "{name}" has the label {known_label} in {source}, but {label} in {where}'
                )
                raise ConfigError(f"{problem}; {_ADVICE}")
            known_name, name_source = names.setdefault((type(data), label), (name, where))
            if source == where and name_source != where:
                problem = f'the label {label} means "{known_name}" in {name_source}, but "{name}" in {where}'
                raise ConfigError(f"{problem}; {_ADVICE}")


def _list_parts(datasets: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the datasets that ``datasets`` consist of, each with a name for messages."""
    for where, data in datasets.items():
        if isinstance(data, ConcatDataset):
            yield from _list_parts({f"{where}.datasets[{i}]": part for i, part in enumerate(data.datasets)})
        elif isinstance(data, Subset):
            yield from _list_parts({f"{where}.dataset": data.dataset})
        else:
            yield where, data


def _read_classes(data: Any, target_column: str | None) -> Mapping[str, int]:
    """Return the label of each class of a torchvision or Hugging Face dataset, as far as they are known."""
    if getattr(data, "target_transform", None) is not None:
        return {}
    if isinstance(classes := getattr(data, "class_to_idx", None), Mapping):
        return classes
    if isinstance(features := getattr(data, "features", None), Mapping):
        return {name: label for label, name in enumerate(getattr(features.get(target_column), "names", ()))}
    return {}
