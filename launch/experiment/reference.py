"""Build ``decentral help`` and the reference page from the docstrings of the settings classes."""

from __future__ import annotations

import inspect
import re
import typing
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from decentral.errors import ConfigError, suggest_choice
from decentral.installed import docs_page_path
from decentral.launch.experiment.registry import built_in_components, describe_built_ins, settings_model
from decentral.launch.experiment.schema import COMPONENT_KEYS, Arm, Component, Header, Kind
from decentral.toml_text import format_toml


@dataclass(frozen=True)
class KeyDoc:
    """The documentation of one key of an experiment file.

    ``values`` describes the allowed values. ``default`` is the default in TOML syntax, ``"required"``, or
    empty if there is no default to show.
    """

    name: str
    values: str
    default: str
    meaning: str


@dataclass(frozen=True)
class TableDoc:
    """The documentation of one table of an experiment file, or of one component's settings.

    ``path`` is the table's dotted key, which is empty for the top level. ``component`` is the name of the
    built-in component that the keys belong to, if any.
    """

    path: str
    description: str
    keys: tuple[KeyDoc, ...]
    component: str = ""


def table_docs() -> Iterator[TableDoc]:
    """Yield the documentation of every table of an experiment file.

    The top level comes first, in two entries: the keys that no arm can override, and then the keys of arms.
    """
    for model in (Header, Arm):
        yield TableDoc("", "", _key_docs(model, model))
    for model in (Arm, Header):
        for name, field in model.model_fields.items():
            table = _table_class(field.annotation)
            if table is not None:
                description = (inspect.getdoc(table) or "").partition("\nArgs:")[0].strip()
                yield TableDoc(name, description, _key_docs(table, table))


def component_docs(kind: Kind) -> Iterator[TableDoc]:
    """Yield the documentation of the settings of every built-in component of ``kind``."""
    for name, description in describe_built_ins(kind).items():
        cls = built_in_components(kind)[name]
        yield TableDoc(COMPONENT_KEYS[kind], description, _key_docs(settings_model(kind, cls), cls), name)


def explain_key(topic: str) -> str:
    """Return the text that ``decentral help`` prints for ``topic``.

    The topic can be:

    * A key of an experiment file, such as ``train.lr`` or just ``lr``.
    * The symbol that papers use for a setting, such as ``K`` for the number of fragments.
    * A table of an experiment file, such as ``network``.
    * A built-in component, such as the algorithm ``divshare``.
    * A column of the results.

    Raises:
        ConfigError: the topic is unknown.
    """
    topic = topic.strip("[]").removeprefix("arm.") or topic
    if topic in ("arm", "arms"):
        return _explain_arm()
    kinds: list[Kind] = [
        kind for kind in COMPONENT_KEYS if kind != "mix"
    ]  # other packages provide these rules
    all_tables = [*table_docs(), *(table for kind in kinds for table in component_docs(kind))]
    matches: dict[str, list[str]] = {}
    """Maps each matching help text to the names of the components that have that key."""
    for table in all_tables:
        for key in table.keys:
            path = f"{table.path}.{key.name}".lstrip(".")
            if topic in (path, key.name) or path.endswith(f".{topic}") or topic in _paper_symbols(key):
                matches.setdefault(_format_key(path, key), []).append(table.component)
    texts = [
        f"{text}\n  applies to {', '.join(names)}" if any(names) else text for text, names in matches.items()
    ]
    if (
        len(matches) == 1
        and "." in topic
        and topic.rpartition(".")[0] in {table.path for table in all_tables}
    ):
        texts.append(f"For more, see decentral help {topic.rpartition('.')[0]}")
    for table in all_tables:
        if topic == (table.component or table.path):
            title = f'{table.path} = "{table.component}"' if table.component else _heading(table.path)
            texts += [f"{title}\n{table.description}", *(_format_key(key.name, key) for key in table.keys)]
    for kind in kinds:
        if topic == COMPONENT_KEYS[kind]:
            texts.append(f"{topic} is one of {', '.join(built_in_components(kind))}")
    columns = _column_descriptions()
    texts += _explain_column(topic, columns)
    if not texts:
        known = {
            "arm",
            *columns,
            *(name for table in all_tables for name in (table.path, table.component) if name),
        }
        for table in all_tables:
            known |= {name for key in table.keys for name in (key.name, f"{table.path}.{key.name}")}
        suggestion = suggest_choice(topic, known)
        advice = (
            suggestion if suggestion.startswith("did") else "use decentral list to see the built-in names"
        )
        raise ConfigError(f"{topic} is not a known key, table, component or result column; {advice}")
    return "\n\n".join(texts).replace("``", "`")


def _heading(path: str) -> str:
    """Return the line that starts the table ``path`` in a TOML file."""
    return f"[[{path}]]" if path == "timeline" else f"[{path}]"


def _explain_arm() -> str:
    """Return the text that ``decentral help`` prints for the ``[[arm]]`` table of an experiment file.

    The help for other tables is generated from the fields of the settings classes. No field corresponds to
    ``[[arm]]``, so this table needs its own text.
    """
    description = (
        "[[arm]]\n"
        "An arm is one of the configurations that an experiment compares. Write one [[arm]] table per arm.\n"
        "An arm inherits the keys at the top of the file, and it can override any of the keys below.\n"
        "A file without [[arm]] tables has a single arm.\n"
        "To change one arm on the command line, use --set 'arm.\"NAME\".KEY=VALUE'."
    )
    return "\n\n".join([description, *(_format_key(key.name, key) for key in _key_docs(Arm, Arm))])


def _paper_symbols(key: KeyDoc) -> list[str]:
    """Return the symbols that research papers use for a setting, such as ``K`` for the fragment count.

    The symbols are taken from the start of the setting's description, as in ``K or F, the number of ...``.
    """
    match = re.match(r"(\w|\w+_\w)(?: or (\w))?[,;.:] ", f"{key.meaning} ")
    return [] if match is None else [each for each in match.groups() if each]


_COLUMNS_BY_HEADING = {
    "sent": "bytes_per_node",
    "delivered": "delivered_per_node",
    "enqueued": "made_per_node",
}


def _explain_column(name: str, columns: dict[str, str]) -> list[str]:
    """Return the explanation of the result column ``name``, or nothing if there is no such column."""
    if name in columns:
        return [f"{name} (a column of the results and of summary.csv): {columns[name]}"]
    estimate = f"{name}_mid"  # A table shows this estimate and its interval in one column.
    if estimate in columns:
        return [f"{name} (a column of the report's tables): {columns[estimate]}"]
    if name in _COLUMNS_BY_HEADING:
        column = _COLUMNS_BY_HEADING[name]
        return [f"{name} (a column of the report's tables, and {column} in summary.csv): {columns[column]}"]
    if name == "chosen":
        return ["chosen (a column of the report's tables): The values that a tuning has chosen."]
    return []


def _column_descriptions() -> dict[str, str]:
    """Return the description of each result column, read from docs/reference/result-files.md."""
    text = Path(docs_page_path("reference/result-files.md")).read_text(encoding="utf-8")
    return {
        name: re.sub(r"\[(.*?)\]\(.*?\)", r"\1", meaning)
        for names, meaning in re.findall(r"^\| (`.*`) \| (.*) \|$", text, re.MULTILINE)
        for name in re.findall(r"`(\w+)`", names)
    }


def _format_key(name: str, key: KeyDoc) -> str:
    default = f"; default {key.default}" if key.default not in ("", "required") else ""
    required = " (required)" if key.default == "required" else ""
    return f"{name}{required}: {key.meaning}\n  {key.values}{default}"


def _table_class(annotation: Any) -> type[BaseModel] | None:
    """Return the settings class in a field's type annotation, or None if there is none.

    A field with such a class is written as a TOML table in an experiment file. The class is also found if it
    is optional or inside a list.
    """
    for each in (annotation, *typing.get_args(annotation)):
        if isinstance(each, type) and issubclass(each, BaseModel) and each is not Component:
            return each
    return None


def _key_docs(model: type[BaseModel], described_by: type) -> tuple[KeyDoc, ...]:
    schema = model.model_json_schema()
    descriptions = _parse_args_sections(described_by)
    for key, default in getattr(described_by, "PACKET_DEFAULTS", {}).items():
        schema["properties"][key]["default"] = None if key == "tcp" else default
    return tuple(
        KeyDoc(
            key,
            _describe_values(value, schema),
            _format_default(key, value, schema),
            descriptions.get(key, ""),
        )
        for key, value in schema.get("properties", {}).items()
        if key != "settings"  # a file has these next to the name, not in a table of their own
    )


def _parse_args_sections(cls: type) -> dict[str, str]:
    """Return the ``Args:`` entries in the docstrings of ``cls`` and its base classes, by name."""
    descriptions: dict[str, str] = {}
    for each in reversed(cls.__mro__):
        _, _, section = inspect.cleandoc(each.__doc__ or "").partition("\nArgs:\n")
        entries = re.findall(r"^    (\w+): (.*(?:\n      .*)*)", section.partition("\n\n")[0], re.MULTILINE)
        descriptions |= {key: " ".join(text.split()) for key, text in entries}
    return descriptions


def _format_default(key: str, value: Mapping[str, Any], schema: Mapping[str, Any]) -> str:
    if key in schema.get("required", []) and not value.get("has_default"):
        return "required"
    default = value.get("default")
    return "" if default in (None, {}, "") or isinstance(default, dict) else format_toml(default)


def _describe_values(value: Mapping[str, Any], schema: Mapping[str, Any]) -> str:
    """Describe in words which values a JSON schema allows."""
    if "$ref" in value:
        return "a name or a table" if value["$ref"].endswith("/Component") else "a table"
    if options := value.get("anyOf") or value.get("oneOf"):
        return " or ".join(_describe_values(each, schema) for each in options if each.get("type") != "null")
    if "enum" in value or "const" in value:
        return " or ".join(f"`{format_toml(each)}`" for each in value.get("enum", [value.get("const")]))
    names = {"integer": "integer", "boolean": "`true` or `false`", "string": "string", "object": "a table"}
    name = names.get(value.get("type", ""), value.get("type", "any"))
    if name == "array":
        return f"list of: {_describe_values(value.get('items', {}), schema)}"
    signs = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
    limits = [
        f"{sign} {value[limit]:,}".removesuffix(".0") for limit, sign in signs.items() if limit in value
    ]
    return " ".join([name, ", ".join(limits)]).strip()
