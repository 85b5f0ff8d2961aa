"""Validate a TOML table with a pydantic model, and explain its errors in the terms of the user's file."""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar, get_args

from pydantic import BaseModel, ValidationError
from pydantic.fields import FieldInfo
from pydantic_core import ErrorDetails

from decentral.errors import Suggestion, format_key_path, format_problem, format_toml_value, suggest_choice
from decentral.files.old_settings import RETIRED_KEYS
from decentral.launch.experiment.schema import PER_NODE_KEYS

T = TypeVar("T", bound=BaseModel)

_MAX_PROBLEMS = 100
"""Maximum number of problems reported per table. Each problem costs a search for similar keys."""
_RENAMED_KEYS = {"timeline.offline": "away"}
"""Keys that users expect, with the keys that exist instead."""
_TOML_TYPE_NAMES = {
    **dict.fromkeys(("a valid tuple", "a valid array"), "a list"),
    **dict.fromkeys(("a valid dictionary", "an object"), "a table"),
    "a valid boolean": "true or false",
}
"""The TOML names of types, to replace the names in pydantic's messages."""


class _Place(NamedTuple):
    """The table that was validated. ``format_validation_error`` describes the fields."""

    document: object
    prefix: str
    fields: Mapping[str, FieldInfo]
    hints: Mapping[str, str]
    owner: str
    searches_all_tables: bool


class _Fault(NamedTuple):
    """What is wrong with one key. ``value`` is None if the key is missing."""

    key: str
    value: object
    expectation: str
    advice: str
    is_list_for_one_value: bool = False


def format_validation_error(
    error: ValidationError,
    model: type[BaseModel],
    document: object,
    *,
    prefix: str = "",
    known: Iterable[str] = (),
    hints: Mapping[str, str] | None = None,
    owner: str = "",
) -> list[str]:
    """Convert a pydantic validation error into messages for the user, one per invalid key.

    Args:
        error: the error that ``model`` raised. The messages keep the order of its entries.
        model: the model that rejected ``document``.
        document: the table that was validated.
        prefix: the dotted key of ``document`` in the experiment file.
        known: further keys that are valid next to the model's fields, to suggest for misspelled keys.
        hints: advice for specific unknown keys, such as a paper's parameter that is set elsewhere here.
        owner: how messages refer to the component whose settings ``document`` holds.
    """
    fields = _collect_fields(model, prefix) | dict.fromkeys(known, FieldInfo())
    # Only an arm's table has further known keys. A misplaced key may belong to any table within it.
    place = _Place(document, prefix, fields, hints or {}, owner, searches_all_tables=bool(known))
    faults_by_key: dict[str, list[_Fault]] = {}
    for detail in error.errors(include_url=False)[:_MAX_PROBLEMS]:
        fault = _explain(detail, place)
        faults_by_key.setdefault(fault.key, []).append(fault)
    faults = [_merge_faults(each) for each in faults_by_key.values()]
    suggested_keys = {fault.advice.name for fault in faults if isinstance(fault.advice, Suggestion)}
    messages: list[str] = []
    for fault in faults:
        is_misspelled_elsewhere = fault.value is None and fault.key in suggested_keys
        if not is_misspelled_elsewhere:
            messages.append(format_problem(fault.key, fault.value, fault.expectation, fault.advice))
    return messages


def _explain(detail: ErrorDetails, place: _Place) -> _Fault:
    """Turn one entry of pydantic's error into the key, the expectation and the advice of a message."""
    kind = detail["type"]
    value = detail["input"]
    location = _strip_union_tags(detail["loc"], place.document, kind)
    key = format_key_path(place.prefix, *(name for name in location if name != "settings"))
    if kind == "refused":
        context = detail["ctx"]
        if context["key"]:  # The check of a table has refused one of its keys.
            key = format_key_path(key, context["key"])
            value = context["value"]
        return _Fault(key, value, context["expectation"], context["step"])
    if kind == "extra_forbidden":
        return _explain_unknown_key(key, value, location, place)
    expectation = _format_expectation(detail)
    advice = _suggest_fix(detail, key, place.fields)
    if kind != "missing":
        return _Fault(key, value, expectation, advice, _is_list_for_one_value(key, detail))
    if place.owner:  # A file that names the component with a string cannot add a dotted key to it.
        advice = f'in the table {place.prefix} = {{ name = "...", ... }}, {advice}'
    return _Fault(key, None, expectation, advice)


def _explain_unknown_key(key: str, value: object, location: tuple[int | str, ...], place: _Place) -> _Fault:
    if key in RETIRED_KEYS:
        return _Fault(key, value, "this key no longer exists", "remove it (see the changelog)")
    advice = place.hints.get(str(location[-1]))
    if not advice:
        advice = _suggest_key(key, place.fields, everywhere=place.searches_all_tables)
    is_setting_of_component = place.owner != "" and len(location) == 1
    has_no_similar_key = advice.startswith(("remove it", "use one of"))
    if is_setting_of_component and has_no_similar_key:
        return _Fault(key, value, f"{place.owner} has no such setting", advice)
    return _Fault(key, value, "is not a known key", advice)


def _merge_faults(faults: Sequence[_Fault]) -> _Fault:
    """Return one fault for all ``faults`` of a key. Each member of a union type reports its own."""
    first = faults[0]
    expectations = [first.expectation]
    advice = first.advice
    for fault in faults[1:]:
        if fault.expectation not in expectations:
            expectations.append(fault.expectation.removeprefix("must be "))
        if isinstance(fault.advice, Suggestion):
            advice = fault.advice
    expectation = " or ".join(expectations)
    if all(fault.is_list_for_one_value for fault in faults):
        expectation += ", because all nodes have the same value"
        advice = _suggest_instead_of_list(first.key)
    return _Fault(first.key, first.value, expectation, advice)


def _is_list_for_one_value(key: str, detail: ErrorDetails) -> bool:
    """Return whether a validation error comes from a list that looks like one value per node."""
    value, kind = detail["input"], detail["type"]
    return (
        isinstance(value, list)
        and len(value) > 1
        and (kind.endswith("_type") or kind == "literal_error")
        and key.startswith(("train.", "data.", "compute.", "algorithm.", "fragments.", "privacy."))
        and not key.endswith("]")
        and key not in PER_NODE_KEYS
    )


def _suggest_instead_of_list(key: str) -> str:
    """Return advice for ``key``, which has a list although it cannot differ between nodes."""
    if key.startswith("compute."):
        return "to make some nodes slower, use compute.slow_nodes, or compute_factor in a [[timeline]] period"
    return (
        f'use one value, or write "{key}" = [...] in [sweep] to compare the values (only '
        f"{' and '.join(PER_NODE_KEYS)} accept a value per node)"
    )


def validate_table(
    model: type[T], table: Mapping[str, Any], known: Iterable[str] = ()
) -> tuple[T | None, list[str]]:
    """Validate the TOML ``table`` with the pydantic ``model``.

    Return ``(instance, [])`` if the table is valid, and ``(None, error messages)`` otherwise. ``known`` lists
    further valid keys, which the messages can suggest for a misspelled key.
    """
    try:
        return model.model_validate(table), []
    except ValidationError as error:
        return None, format_validation_error(error, model, table, known=known)


def _collect_fields(model: type[BaseModel], path: str) -> dict[str, FieldInfo]:
    """Return all fields of the pydantic ``model``, including those of nested models.

    The result maps dotted keys, such as ``train.lr``, to fields. ``path`` is the prefix of all keys.
    """
    fields = {}
    for name, field in model.model_fields.items():
        if name != "settings":
            fields[format_key_path(path, field.alias or name)] = field
            for inner in (field.annotation, *get_args(field.annotation)):
                if isinstance(inner, type) and issubclass(inner, BaseModel):
                    fields |= _collect_fields(inner, format_key_path(path, name))
    return fields


def _strip_union_tags(loc: tuple[int | str, ...], document: object, kind: str) -> tuple[int | str, ...]:
    """Shorten the location ``loc`` of a pydantic error to the keys that lead to the value in ``document``.

    For a field with a union type, pydantic appends the name of a member type, as in ``("lr", "float")``. That
    name is not a key, so it is removed. If the error's ``kind`` is ``"missing"``, the name of the missing key
    is kept.
    """
    current: Any = document
    for number, segment in enumerate(loc):
        try:
            current = current[segment]
        except (KeyError, IndexError, TypeError):  # a union's tag, or a missing key
            return (*loc[:number], loc[-1]) if kind == "missing" else loc[:number]
    return loc


def _format_expectation(detail: ErrorDetails) -> str:
    """Reword pydantic's message so that it can follow the key, as in "must be a list"."""
    if detail["type"] == "missing":
        return "is required"
    text = re.sub(r"^\w+ should", "must", detail["msg"]).partition(" or instance of ")[0]
    text = text.replace(" after validation", "")
    for pydantic_name, toml_name in _TOML_TYPE_NAMES.items():
        text = text.replace(pydantic_name, toml_name)
    return text


def _suggest_fix(detail: ErrorDetails, key: str, fields: Mapping[str, FieldInfo]) -> str:
    """Return advice for fixing a validation error: the closest valid option, or an example value."""
    kind, value = detail["type"], detail["input"]
    options = re.findall(r"'([^']*)'", detail["ctx"]["expected"]) if kind == "literal_error" else []
    if isinstance(suggestion := suggest_choice(value, options), Suggestion):
        return suggestion
    if isinstance(value, str) and kind.endswith("_type") and re.fullmatch(r"-?[\d.]+|true|false", value):
        return f"remove the quotes: {value}"
    path = re.sub(r"\[\d+\]", "", key)
    field, name = fields.get(path, FieldInfo()), path.rpartition(".")[2]
    members = [data for member in get_args(field.annotation) for data in getattr(member, "__metadata__", ())]
    examples = [each for data in (field, *members) for each in getattr(data, "examples", None) or ()]
    if isinstance(field.default, bool | int | float | str | tuple) and field.default != "":
        examples.append(field.default)
    if examples == ["NAME"]:
        return 'write name = "..." with a name from decentral list'
    if examples:
        return f"write for example {name} = {format_toml_value(examples[0])}"
    return f"add {name}" if kind == "missing" else "correct the value"


def _suggest_key(key: str, fields: Iterable[str], *, everywhere: bool) -> str:
    """Return advice for the unknown ``key``, such as "did you mean train.batch?".

    ``fields`` holds all valid dotted keys. A similar name is searched first in the table that contains
    ``key``, and then in all tables if ``everywhere`` is true. If no name is similar, the advice lists the
    valid keys of the table that contains ``key``.
    """
    if (existing := _RENAMED_KEYS.get(re.sub(r"\[\d+\]", "", key))) is not None:
        return Suggestion.of(existing)
    table, _, name = key.rpartition(".")
    siblings = [path for path in fields if path.rpartition(".")[0] == table]
    for paths, cutoff in ((siblings, 0.65), (fields if everywhere else (), 0.85)):
        paths_by_name = {path.rpartition(".")[2]: path for path in paths}
        for match in difflib.get_close_matches(name, paths_by_name, n=1, cutoff=cutoff):
            return Suggestion.of(paths_by_name[match])
    return suggest_choice(None, siblings)
