"""Find the required keys that an experiment file lacks, and list them in one message as lines to paste."""

from __future__ import annotations

import tomllib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from decentral.errors import Problem, Suggestion, format_toml_value
from decentral.launch.experiment.limits import load_toml
from decentral.launch.experiment.tables import Table, expand_shorthand, look_up

_ROUNDS = 60
"""The number of rounds for which the recommended time limit suffices."""
_EXAMPLES: Mapping[str, Any] = {
    "nodes": 16,
    "algorithm": "divshare",
    "data": "digits",
    "train.lr": 0.05,
    "train.batch": 8,
    "train.local_steps": 8,
    "run.time_limit_s": float(_ROUNDS),
}
"""The required keys, each with a value that makes a small experiment."""
_SUBSTITUTES = {"train.local_steps": "train.full_epochs", "run.time_limit_s": "run.max_rounds"}


def find_missing_keys(arms: Sequence[Table]) -> dict[str, Any]:
    """Return the required keys that all ``arms`` lack, each with an example value."""
    missing = {key: value for key, value in _EXAMPLES.items() if all(_lacks(arm, key) for arm in arms)}
    round_s = look_up(arms[0], "compute.time_per_round")
    if "run.time_limit_s" in missing and isinstance(round_s, int | float) and 0 < round_s <= 1e6:
        missing["run.time_limit_s"] = float(f"{_ROUNDS * round_s:.3g}")
    return missing


def _lacks(arm: Table, key: str) -> bool:
    table = key.rpartition(".")[0]
    if not isinstance(expand_shorthand(arm.get(table, {}), table), Mapping):  # The schema reports this value.
        return False
    if key in ("train.lr", "train.batch") and look_up(arm, "train.mode") == "none":
        return False
    return look_up(arm, key) is None and look_up(arm, _SUBSTITUTES.get(key, key)) is None


def describe_missing_keys(missing: Mapping[str, Any], problems: Iterable[str], source: str) -> list[str]:
    """Return one problem with a line for each of the ``missing`` keys, or none if no key is left.

    A key is left out if one of the other ``problems`` suggests it for a misspelled key. ``source`` is the
    text of the file.
    """
    advice = [Problem.of(text).advice for text in problems]
    suggested = {each.name for each in advice if isinstance(each, Suggestion)}
    lines_by_place: dict[str, list[str]] = {}
    keys = [
        key for key in missing if suggested.isdisjoint([key, key.partition(".")[0], _SUBSTITUTES.get(key)])
    ]
    for key in keys:
        value = format_toml_value(missing[key])
        table, _, name = key.rpartition(".")
        if _fits_at_top(f"{key} = {value}", source):
            lines_by_place.setdefault("at the top of the file", []).append(f"{key} = {value}")
        else:
            lines_by_place.setdefault(f"to the table {table}", []).append(f"{name} = {value}")
    if not keys:
        return []
    cause = "this required key is missing" if len(keys) == 1 else "these required keys are missing"
    blocks = ["\n    ".join([f"{place}:", *lines]) for place, lines in lines_by_place.items()]
    paste = "add for example " + "\n  and ".join(blocks)
    subject = ", ".join(keys)
    return [Problem.create(f"{subject}: {cause}; {paste}", subject, None, cause, paste)]


def _fits_at_top(line: str, source: str) -> bool:
    """Return whether TOML allows ``line`` above ``source``, which may define the line's table elsewhere."""
    try:
        load_toml(f"{line}\n{source}")
    except tomllib.TOMLDecodeError:
        return False
    return True
