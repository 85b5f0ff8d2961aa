"""Merge and search the TOML tables of an experiment file."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from decentral.launch.experiment.schema import COMPONENT_KEYS, COMPUTE_TIME_KEYS

Table = dict[str, Any]

COMPONENT_TABLES = {*COMPONENT_KEYS.values(), "train.optimizer", "train.schedule", "adversaries.attack"}
_NON_COMPONENT_KEYS = {"data": ("partition", "validation", "public_samples")}
"""Keys in a component's table that are not settings of that component."""
GRAPHS_WITH_DEGREE = ("regular", "epidemic", "vn_regular", "small_world")
"""The built-in random graphs, to which a ``topology.degree`` without a graph's name applies."""
_EXCLUSIVE_KEYS: Mapping[str, Sequence[str]] = {
    "train": ("local_steps", "full_epochs"),
    "compute": COMPUTE_TIME_KEYS,
    "adversaries": ("count", "nodes"),
}
"""The keys of a table of which each replaces the others."""


def nest_value(keys: Sequence[str], value: Any) -> Table:
    """Wrap ``value`` in nested tables, so that the keys ``["a", "b"]`` give ``{"a": {"b": value}}``."""
    return {keys[0]: nest_value(keys[1:], value) if keys[1:] else value}


def merge_tables(base: Mapping[str, Any], override: Mapping[str, Any], path: str = "") -> Table:
    """Merge two TOML tables recursively into a new one, in which the values of ``override`` win.

    ``path`` is the dotted key of both tables in the experiment file, such as ``"train"``.

    Some keys of ``base`` are dropped. If ``override`` names another component, such as another algorithm, the
    old component's settings are dropped. If ``override`` sets one of several alternative keys, such as
    ``local_steps`` and ``full_epochs``, the other keys are dropped.
    """
    result = dict(base)
    if path in COMPONENT_TABLES and "name" in override and not _keeps_settings(base, override["name"], path):
        result = {key: base[key] for key in _NON_COMPONENT_KEYS.get(path, ()) if key in base}
    alternatives = _EXCLUSIVE_KEYS.get(path, ())
    if any(key in override for key in alternatives):
        result = {key: value for key, value in result.items() if key not in alternatives}
    for key, value in override.items():
        child_path = f"{path}.{key}" if path else key
        old, new = expand_shorthand(result.get(key), child_path), expand_shorthand(value, child_path)
        mergeable = isinstance(old, Mapping) and isinstance(new, Mapping)
        result[key] = merge_tables(old, new, child_path) if mergeable else value
    return result


def _keeps_settings(table: Mapping[str, Any], name: object, path: str) -> bool:
    """Return whether the settings in the component's ``table`` are also meant for the component ``name``."""
    if "name" in table:
        return bool(table["name"] == name)
    return path == "network" or (path == "topology" and name in GRAPHS_WITH_DEGREE)


def expand_shorthand(value: Any, path: str) -> Any:
    """Expand a setting such as ``algorithm = "dpsgd"`` to its long form, the table ``{"name": "dpsgd"}``.

    ``path`` is the setting's dotted key. The values of keys that have no such shorthand are returned
    unchanged.
    """
    return {"name": value} if path in COMPONENT_TABLES and isinstance(value, str) else value


def merge_dotted(base: Table, values: Mapping[str, Any]) -> Table:
    """Merge ``values``, whose keys are dotted as in ``train.lr``, into a copy of ``base``."""
    for key, value in values.items():
        base = merge_tables(base, nest_value(key.split("."), value))
    return base


def look_up(table: Mapping[str, Any], key: str) -> Any:
    """Return the value of the dotted ``key`` in ``table``, or None if the key is not set."""
    current, path = table, ""
    for segment in key.split("."):
        current = expand_shorthand(current, path)
        if not isinstance(current, Mapping) or segment not in current:
            return None
        current, path = current[segment], f"{path}.{segment}".lstrip(".")
    return current


def list_values(table: Mapping[str, Any], path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted key and the value of each setting in ``table``."""
    for name, value in table.items():
        key = f"{path}.{name}" if path else name
        if isinstance(inner := expand_shorthand(value, key), Mapping):
            yield from list_values(inner, key)
        else:
            yield key, value


def list_alternative_keys(key: str) -> list[str]:
    """Return the keys that replace ``key``, such as ``train.full_epochs`` for ``train.local_steps``."""
    path, _, name = key.rpartition(".")
    alternatives = _EXCLUSIVE_KEYS.get(path, ())
    if name not in alternatives:
        return []
    return [f"{path}.{other}" for other in alternatives if other != name]
