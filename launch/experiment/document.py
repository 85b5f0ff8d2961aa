"""Read an experiment file, apply inheritance and overrides, and validate the result."""

from __future__ import annotations

import difflib
import os
import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from decentral.errors import (
    ConfigError,
    Problem,
    format_key_path,
    format_problem,
    merge_arm_problems,
    suggest_choice,
)
from decentral.files.text import BACKSLASH_ADVICE, decode_text, describe_syntax_error
from decentral.launch.experiment.limits import (
    MAX_DEPTH,
    MAX_FILE_BYTES,
    LimitError,
    check_job_count,
    load_toml,
)
from decentral.launch.experiment.missing_keys import describe_missing_keys, find_missing_keys
from decentral.launch.experiment.precedence import ArmSettings, Layer, resolve_arm
from decentral.launch.experiment.schema import (
    COMPUTE_TIME_KEYS,
    MAX_NAME_LENGTH,
    Arm,
    ArmHeader,
    Draft,
    Header,
    Origin,
    split_sweep_keys,
)
from decentral.launch.experiment.sweep_union import find_overlaps, unite_sweeps
from decentral.launch.experiment.tables import (
    COMPONENT_TABLES,
    Table,
    look_up,
    merge_dotted,
    merge_tables,
    nest_value,
)
from decentral.launch.experiment.validation import validate_table

_KEY = r"(?:[A-Za-z0-9_-]+|\"[^\"\\]*\"|'[^']*')"
_ASSIGNMENT = re.compile(rf"\s*({_KEY}(?:\.{_KEY})*)\s*=(.*)", re.DOTALL)
_UNQUOTED_ARM = re.compile(rf"\A\s*arm\.([^\"'\\]+?)\.(?=({'|'.join(Arm.model_fields)}|sweep)\b)")
"""The start of an option such as ``arm.No feedback.train.lr=0.1``."""


class InvalidDraft(ConfigError):
    """The experiment file was parsed, but some of its keys are invalid.

    The error carries the parsed TOML tables. The caller can use them to also check each arm's components (its
    algorithm, topology and so on), and report all problems at once.

    Attributes:
        arms: the table of each arm, with inherited keys and overrides applied.
        sweep: the keys of the ``[sweep]`` table.
    """

    arms: Sequence[Table] = ()
    sweep: Iterable[str] = ()


@dataclass(frozen=True)
class Override:
    """One parsed ``--set`` option.

    ``table`` is merged into the arm named ``arm``, or into every arm if ``arm`` is None.
    """

    table: Table
    arm: str | None = None
    origin: Origin = "option"


def parse_override(text: str) -> Override:
    """Parse a ``--set`` option of the form ``key.path=value``.

    The value is parsed as TOML. If that fails, it is taken as a plain string.

    ``arm.NAME.key.path=value`` applies to one arm only. The name may be quoted as in TOML.

    Raises:
        ConfigError: ``text`` does not have this form, or exceeds a limit.
    """
    match = _ASSIGNMENT.fullmatch(text) or _ASSIGNMENT.fullmatch(_UNQUOTED_ARM.sub(r'arm."\1".', text))
    if match is None:
        advice = "write for example train.lr=0.05"
        raise ConfigError(format_problem("--set", text, "must have the form key.path=value", advice))
    try:
        value = parse_value(match[2].strip())
    except LimitError as error:
        raise ConfigError(format_problem("--set", text, str(error), "use a smaller value")) from None
    keys = [key.strip("\"'") for key in re.findall(_KEY, match[1])]
    if sum(key.count(".") + 1 for key in keys) > MAX_DEPTH:
        problem = f"its key has too many parts (the limit is {MAX_DEPTH})"
        raise ConfigError(format_problem("--set", text, problem, "write for example train.lr=0.05"))
    arm = None
    if keys[0] == "arm":
        if len(keys) < 3:
            advice = 'write for example arm."DivShare".train.lr=0.1, or edit the file to add or remove arms'
            raise ConfigError(
                format_problem("--set", text, "the setting needs both an arm name and a key", advice)
            )
        arm, keys = keys[1], keys[2:]
    return Override(nest_value(keys, value), arm)


_ESCAPE_ERRORS = ("Unescaped '\\'", "Invalid hex value", "Escaped character")
"""The beginnings of tomllib's messages for a wrong backslash."""


def parse_value(text: str) -> Any:
    """Parse a value on the command line as TOML. If that fails, return it as a plain string.

    Raises:
        ConfigError: the value is a list or a table, and a backslash makes it invalid.
    """
    try:
        parsed = load_toml(f"value = {text}")
    except tomllib.TOMLDecodeError as error:
        if text.startswith(("[", "{")) and str(error).startswith(_ESCAPE_ERRORS):
            problem = "the value is not valid TOML"
            raise ConfigError(format_problem("--set", text, problem, BACKSLASH_ADVICE)) from error
        return text
    return parsed["value"] if len(parsed) == 1 else text


BUILT_IN_EXPERIMENTS_FOLDER = Path(__file__).resolve().parents[1] / "experiments"
"""Folder of the built-in experiment files."""


def built_in_experiments() -> dict[str, Path]:
    """Return the paths of the built-in experiments by name, such as ``default`` or ``divshare/fig4``."""
    return {
        path.relative_to(BUILT_IN_EXPERIMENTS_FOLDER).with_suffix("").as_posix(): path
        for path in sorted(BUILT_IN_EXPERIMENTS_FOLDER.rglob("*.toml"))
    }


def read_experiment(
    path: Path,
    overrides: Sequence[str] = (),
    seeds: Sequence[int] | None = None,
    *,
    small: bool = False,
    source: str | None = None,
    only: Sequence[str] = (),
) -> Draft:
    """Read and validate an experiment file.

    The settings that belong to a particular algorithm, topology or other component are validated later, not
    here.

    Args:
        path: the file, or the name of a built-in experiment.
        overrides: strings of the form ``key.path=value``, which apply to every arm, or
            ``arm.NAME.key=value``, which apply to one arm. A later override wins.
        seeds: seeds that replace those in the file.
        small: whether to apply the file's ``[small]`` table, which scales the experiment down. It is applied
            before all other overrides.
        source: TOML text to use instead of reading the file. Error messages still refer to it as ``path``.
        only: the names of arms or of their variants. If any arm has one of them, the others are left out.

    Raises:
        ConfigError: the file is missing or is not TOML, or a setting or override is invalid. The error lists
            all problems at once.
    """
    source = read_source(path) if source is None else source
    files = _list_files(parse_config_text("experiment", path, source))
    problems: list[str] = []
    changes: list[Override] = []
    if small:
        scaled = [file["small"] for file in files if file.get("small")]
        if not scaled:
            advice = "add that table, or change individual keys with --set"
            problems.append(format_problem("--scale", "small", f"{path} has no [small] table", advice))
        changes += [Override(table, origin="small") for table in scaled if isinstance(table, dict)]
    for text in overrides:
        try:
            changes.append(parse_override(text))
        except ConfigError as error:
            problems += error.problems
    if seeds is not None:
        check_job_count("seeds", seeds[:30], 1, len(seeds))
        changes.append(Override({"seeds": list(seeds)}))
    return _build_draft(files, changes, problems, source, path.stem, only=only)


def _list_files(document: Table) -> list[Table]:
    """Return the built-in experiments that ``document`` inherits with ``like``, and then ``document``."""
    if not isinstance(like := document.get("like"), str):
        return [document]
    if like not in (built_in := built_in_experiments()):
        raise ConfigError(
            format_problem("like", like, "is not a built-in experiment", suggest_choice(like, built_in))
        )
    parent = parse_config_text("experiment", built_in[like], built_in[like].read_text(encoding="utf-8"))
    return [*_list_files(parent), document]


def read_source(path: Path) -> str:
    """Return the text of the experiment file ``path``, or of the built-in experiment with that name."""
    built_in = built_in_experiments()
    if path.as_posix() in built_in and not os.path.isfile(path):
        return built_in[path.as_posix()].read_text(encoding="utf-8")
    if not os.path.exists(path):  # unlike Path.exists, this accepts names that no file can have
        (example,) = difflib.get_close_matches(path.stem, built_in, n=1) or ["quickstart"]
        advice = (
            f"give the path of a TOML file or the name of a built-in experiment, such as {example} "
            "(see decentral list)"
        )
        raise ConfigError(format_problem("experiment", path, "the file does not exist", advice))
    return read_config_text("experiment", path)


def read_config_text(label: str, path: Path) -> str:
    """Return the text of a configuration file. Error messages refer to the file as ``label``.

    Raises:
        ConfigError: the file cannot be read, is not UTF-8, or is too large.
    """
    try:
        with path.open("rb") as file:
            content = file.read(MAX_FILE_BYTES + 1)
        if len(content) <= MAX_FILE_BYTES:
            return decode_text(content)
        problem = f"is too large (the limit is {MAX_FILE_BYTES // 10**6} MB)"
        advice = "check the path, or move long tables into separate files (docs/reference/files.md)"
    except UnicodeDecodeError as error:
        problem, advice = f"is not UTF-8 text (byte {error.start})", "save it as UTF-8"
    except OSError as error:
        problem, advice = f"cannot be read ({error.strerror})", "check the path and the file's permissions"
    raise ConfigError(format_problem(label, path, problem, advice))


def parse_config_text(label: str, path: Path, text: str) -> Table:
    """Parse the TOML ``text`` of the file ``path``. Error messages refer to the file as ``label``.

    Raises:
        ConfigError: the text is not TOML, or exceeds a limit.
    """
    advice = "correct that line"
    try:
        return load_toml(text)
    except tomllib.TOMLDecodeError as error:
        reason, _, place = describe_syntax_error(text, error).partition(" (at ")
        problem = f"the file is not valid TOML at {place.rstrip(')') or 'an unknown place'}: {reason}"
        if reason.startswith("Cannot"):  # tomllib's messages for a key that is defined twice
            problem += " (the key was already set earlier in the file)"
            advice = 'write it once, as in data = { name = "digits", partition = "iid" }'
        elif reason.startswith(_ESCAPE_ERRORS):
            advice = BACKSLASH_ADVICE
    except LimitError as error:
        problem, advice = str(error), "correct the file (docs/reference/limits.md)"
    raise ConfigError(format_problem(label, path, problem, advice))


def _build_draft(
    files: Sequence[Table],
    changes: list[Override],
    problems: list[str],
    source: str,
    default_name: str,
    *,
    only: Sequence[str],
) -> Draft:
    """Turn the parsed ``files`` and the options in ``changes`` into validated arms.

    The last of the ``files`` is the user's, and it inherits from the others.
    """
    options = [change.table for change in changes if change.arm is None]
    top: Table = reduce(merge_tables, [*files, *options], {"name": default_name})
    header, header_problems = validate_table(
        Header, {key: top[key] for key in Header.model_fields if key in top and key != "sweep"}
    )
    problems += header_problems
    listed_arms: Any = next((file["arm"] for file in reversed(files) if "arm" in file), [])
    arm_tables = [
        {"name": _default_arm_name([*files, table, *options]), **table}
        for table in _arm_tables(listed_arms, problems) or [{}]
    ]
    _check_size(arm_tables, header)
    problems += _find_unknown_arms(arm_tables, changes)
    selected = _select_tables(arm_tables, only)
    resolved = _resolve_arms(files, selected, changes, problems)
    sweeps = [each.grids for each in resolved]
    problems += [problem for sweep in sweeps for problem in find_overlaps(sweep)]
    swept = unite_sweeps(sweeps)
    first_tables = [each.build_table(_first_sweep_values(each.grids)) for each in resolved]
    # Example values stand in for the missing keys, so that the other keys can be checked.
    examples = find_missing_keys(first_tables)
    arms: list[Arm] = []
    problems_by_arm: dict[str, list[str]] = {}
    for label, table, settings in zip(arm_labels(first_tables), first_tables, resolved, strict=True):
        arm, arm_problems = validate_arm(merge_dotted(table, examples))
        problems_by_arm[label] = [*settings.problems, *_find_two_compute_times(settings.grids), *arm_problems]
        if arm is not None:
            arms.append(arm)
    problems += [
        *merge_arm_problems(problems_by_arm),
        *find_duplicate_names(arms),
        *_find_unused_recipients(arms, changes, swept),
    ]
    problems += describe_missing_keys(examples, problems, source)
    if problems or header is None:
        error = InvalidDraft(list(dict.fromkeys(problems)))
        error.arms, error.sweep = first_tables, swept
        raise error
    return Draft(
        **header.model_dump(exclude={"sweep", "tune"}),
        tune=header.tune,
        sweep=swept,
        arms=tuple(arms),
        source=source,
        tables=tuple(each.build_table({}) for each in resolved),
        top_level=top,
        inherits_arms=bool(listed_arms) and "arm" not in files[-1],
        sweeps=tuple(sweeps),
        own_entries=tuple(each.own_entries for each in resolved),
        graph_origins={arm.name: each.graph_origin for arm, each in zip(arms, resolved, strict=True)},
        origins={arm.name: each.origins for arm, each in zip(arms, resolved, strict=True)},
        is_partial=len(selected) < len(arm_tables),
    )


def _check_size(arm_tables: Sequence[Table], header: Header | None) -> None:
    """Raise ``ConfigError`` if there are too many jobs. The error names the longer of the two lists."""
    seeds = (1,) if header is None else header.seeds
    if len(seeds) > len(arm_tables):
        check_job_count("seeds", seeds, len(arm_tables), len(seeds))
    else:
        check_job_count("arm", arm_tables, len(arm_tables), len(seeds))


def _select_tables(arm_tables: Sequence[Table], names: Sequence[str]) -> Sequence[Table]:
    """Return the arms that have one of the ``names``, or that may have a variant such as ``EL lr=0.1``.

    If there is no such arm, return all arms. A later check then reports the unknown names.
    """
    known = [table["name"] for table in arm_tables]
    variants = [name for name in names if name not in known and "=" in name]
    selected = []
    for table in arm_tables:
        has_variant = any(name.startswith(f"{table['name']} ") for name in variants)
        if table["name"] in names or has_variant:
            selected.append(table)
    return selected or arm_tables


def _resolve_arms(
    files: Sequence[Table], arm_tables: Sequence[Table], changes: Sequence[Override], problems: Sequence[str]
) -> list[ArmSettings]:
    """Return the settings of each arm. The lists in this function are the order of precedence.

    Raises:
        ConfigError: a sweep is invalid. An arm may then lack keys, so it cannot be checked. The error also
            lists the earlier ``problems``.
    """
    *inherited, own = files
    tops = [*(_read_layer(file, "like", problems) for file in inherited), _read_layer(own, "file", problems)]
    last_sweep = max((index for index, file in enumerate(files) if "sweep" in file), default=0)
    tops[:last_sweep] = [replace(layer, grids={}) for layer in tops[:last_sweep]]
    options = [_read_layer(change.table, change.origin, problems) for change in changes if change.arm is None]
    origin: Origin = "arm" if "arm" in own or not inherited else "inherited arm"
    resolved = []
    for table in arm_tables:
        name = table.get("name")
        arm = _read_arm_layer(name, table, origin, problems)
        own_options = [
            _read_arm_layer(name, change.table, "arm option", problems)
            for change in changes
            if change.arm is not None and change.arm == name
        ]
        resolved.append(resolve_arm([*tops, arm, *options, *own_options]))
    return resolved


def _read_layer(table: Table, origin: Origin, problems: Sequence[str]) -> Layer:
    """Return the settings that the top level of a file, or an option, gives to all arms."""
    header, errors = validate_table(Header, {"name": "layer", "sweep": _flatten_sweep(table)})
    if header is None:
        raise ConfigError([*problems, *errors])
    values = {key: value for key, value in table.items() if key not in {*Header.model_fields, "arm"}}
    return Layer(values, header.sweep, origin)


def _read_arm_layer(name: object, table: Table, origin: Origin, problems: Sequence[str]) -> Layer:
    """Return the settings in a ``table`` that applies only to the arm ``name``."""
    from decentral.results.reading.scenarios import (
        is_scenario,  # Remote hosts import this module, but lack results/.
    )

    header, errors = validate_table(ArmHeader, {"name": "layer", "sweep": _flatten_sweep(table)})
    sweep = {} if header is None else header.sweep
    for line in filter(is_scenario, sweep):
        expectation = "an arm can sweep only hyperparameters, such as train.lr"
        advice = "correct the key, or move it to the top-level [sweep] so that all arms run in each scenario"
        errors.append(format_problem(format_key_path("sweep", line), sweep[line], expectation, advice))
    if errors:
        raise ConfigError([*problems, *(Problem.of(text).in_arm(f'arm "{name}"') for text in errors)])
    return Layer({key: value for key, value in table.items() if key != "sweep"}, sweep, origin)


def _find_unused_recipients(arms: Sequence[Arm], changes: Sequence[Override], sweep: Table) -> Iterator[str]:
    """Yield a problem if an option sets ``compute.recipients``, although no arm would read it."""
    is_swept = any("compute.time_per_round" in split_sweep_keys(line) for line in sweep)
    if not arms or is_swept or any(arm.compute.time_per_round == "match_comm" for arm in arms):
        return
    for change in changes:
        if (value := look_up(change.table, "compute.recipients")) is not None:
            problem = 'this key applies only with compute.time_per_round = "match_comm"'
            yield format_problem("compute.recipients", value, problem, "set that key too, or remove this one")


def arm_labels(arms: Sequence[Table]) -> list[str]:
    """Return a distinct label for each arm, for use in error messages.

    The label is ``arm "NAME"``. If the name is missing, invalid or a duplicate, the label gives the arm's
    position instead, as in ``arm 2``.
    """
    labels: dict[str, None] = {}
    for number, table in enumerate(arms, 1):
        name = table.get("name")
        label = (
            f'arm "{name}"' if isinstance(name, str) and 0 < len(name) <= MAX_NAME_LENGTH else f"arm {number}"
        )
        labels[f"arm {number}" if label in labels or not label.isprintable() else label] = None
    return list(labels)


# Sweeps


def _flatten_sweep(table: Table) -> Any:
    """Return the ``[sweep]`` section of ``table``, with dotted keys instead of nested tables.

    For example, ``{"train": {"lr": [0.01, 0.1]}}`` in the sweep becomes ``{"train.lr": [0.01, 0.1]}``.
    """

    def flatten(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
        for key, value in values.items():
            if isinstance(value, Mapping):
                yield from flatten(value, f"{prefix}{key}.")
            else:
                yield f"{prefix}{key}", value

    sweep = table.get("sweep", {})
    return dict(flatten(sweep)) if isinstance(sweep, Mapping) else sweep


def _first_sweep_values(sweep: Mapping[str, Any]) -> Table:
    """Return a table that sets each key in ``[sweep]`` to its first listed value.

    An arm may get a required key only from the sweep. With this table, the arm can be validated before the
    sweep is expanded. For example, ``"train.lr" = [0.01, 0.1]`` gives ``{"train": {"lr": 0.01}}``. Keys that
    not every arm accepts, such as the settings of one algorithm, are left out.
    """
    table: Table = {}
    for line, values in sweep.items():
        keys = split_sweep_keys(line)
        for key, value in zip(keys, values[0] if len(keys) > 1 else values[:1], strict=True):
            if key in COMPONENT_TABLES or key.partition(".")[0] in {
                "nodes",
                "train",
                "run",
                "compute",
                "evaluate",
            }:
                table = merge_tables(table, nest_value(key.split("."), value))
    return table


def _find_two_compute_times(sweep: Table) -> Iterator[str]:
    swept = {key for line in sweep for key in split_sweep_keys(line)}
    keys = [f"compute.{key}" for key in COMPUTE_TIME_KEYS if f"compute.{key}" in swept]
    if len(keys) > 1:
        yield f"[sweep] has both {keys[0]} and {keys[1]}; remove one of the two"


def _arm_tables(value: Any, problems: list[str]) -> list[Table]:
    if not isinstance(value, list) or not all(isinstance(table, dict) for table in value):
        problems.append(
            format_problem("arm", value, "must be a list of tables", "write [[arm]] above every arm")
        )
        return []
    shared = Header.model_fields.keys() - {"name", "sweep"}
    for table in value:
        for key in sorted(shared & table.keys()):
            advice = "move it to the top of the file"
            problems.append(
                format_problem(
                    format_key_path("arm", key),
                    table[key],
                    "this key applies to the whole experiment, so an arm cannot set it",
                    advice,
                )
            )
    return [{key: item for key, item in table.items() if key not in shared} for table in value]


def _default_arm_name(layers: Sequence[Table]) -> str:
    """Return the name of the algorithm that the last of an arm's ``layers`` selects."""
    name = look_up(reduce(merge_tables, layers), "algorithm.name")
    return name.rpartition(":")[2] if isinstance(name, str) and name.rpartition(":")[2] else "arm"


def _find_unknown_arms(tables: Sequence[Table], changes: Sequence[Override]) -> Iterator[str]:
    """Yield a problem for each option ``--set arm.NAME.key=value`` whose arm is not among the ``tables``."""
    names = [str(table["name"]) for table in tables]
    for change in changes:
        if change.arm is not None and change.arm not in names:
            key = f"--set {format_key_path('arm', change.arm)}"
            advice = suggest_choice(change.arm, names)
            yield format_problem(key, change.table, "there is no arm with this name", advice)


def validate_arm(table: Table) -> tuple[Arm | None, list[str]]:
    """Validate an arm's table and return ``(arm, [])``, or ``(None, problems)`` if it is invalid."""
    arm, problems = validate_table(Arm, table, known=Header.model_fields.keys() | {"arm"})
    return arm, [f"arm.{text}" if Problem.of(text).key == "name" else text for text in problems]


def change_arm(arm: Arm, values: Mapping[str, Any]) -> Arm:
    """Return ``arm`` with the ``values`` of some dotted keys, as if its table had them.

    Raises:
        ConfigError: the result is invalid.
    """
    table = {name: getattr(arm, name) for name in arm.model_fields_set}
    touched = {key.partition(".")[0] for key in values}
    table |= {name: _to_written_value(table[name]) for name in touched & table.keys()}
    changed, problems = validate_arm(merge_dotted(table, values))
    if changed is None:
        raise ConfigError(problems)
    return changed


def _to_written_value(value: Any) -> Any:
    """Return validated settings as a table with the keys that were set, and any other value as it is."""
    if not isinstance(value, BaseModel):
        return value
    table = {name: _to_written_value(item) for name, item in value if name in value.model_fields_set}
    settings = table.pop("settings", {})
    return table | settings


def find_duplicate_names(arms: Sequence[Arm]) -> list[str]:
    """Return an error message for each name that several arms share."""
    advice = "give each arm a different name"
    return [
        format_problem("arm.name", name, f"{count} arms have this name", advice)
        for name, count in Counter(arm.name for arm in arms).items()
        if count > 1
    ]
