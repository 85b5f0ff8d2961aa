"""Read the settings and the chosen values of the run that ``tune.from`` names."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from decentral.errors import ConfigError, format_problem
from decentral.files.old_settings import adopt_current_rules
from decentral.files.run_records import ManifestRecord, ResolvedRecord, read_manifest, read_resolved
from decentral.launch.experiment.schema import Arm, TuneSettings, Variant
from decentral.launch.run_folder.folder import TUNING, resolve_run_folder
from decentral.results.reading.scenarios import SweptValues, split_values


@dataclass(frozen=True)
class Choice:
    """One arm of the earlier run in one scenario, with the values that were chosen for it."""

    arm: Arm
    variant: Variant
    values: SweptValues


@dataclass(frozen=True)
class EarlierTuning:
    """A run whose tuning has finished.

    Attributes:
        name: the name of its folder.
        tune: the settings of its tuning.
        budget: the number of candidates per arm and scenario.
        target: its target.
        choices: its final arms.
        manifest: its manifest, which identifies the input files and the user's code.
    """

    name: str
    tune: TuneSettings
    budget: int
    target: float | None
    choices: tuple[Choice, ...]
    manifest: ManifestRecord

    @property
    def checksums(self) -> Mapping[str, str]:
        """The checksum of each input file, by its path in the arms."""
        return {path: entry["sha256"] for path, entry in (self.manifest.get("files") or {}).items()}


def read_earlier_tuning(text: str, folder: Path, out: Path) -> EarlierTuning:
    """Read the run that ``tune.from = text`` names.

    ``text`` is a name in ``out``, or a path from the current folder or from the experiment's ``folder``.

    Raises:
        ConfigError: there is no such run, or it has not chosen any values.
    """
    run = _find_run(text, folder, out)
    manifest, resolved = read_manifest(run), read_resolved(run)
    tuning = read_resolved(run / TUNING)
    if not manifest and tuning:
        problem = "this run has not finished its tuning"
        raise ConfigError(format_problem("tune.from", text, problem, "finish it with decentral resume"))
    if resolved and not tuning and "tuned" not in resolved:
        raise ConfigError(format_problem("tune.from", text, "this run was not tuned", "name a tuned run"))
    try:
        tune = _read_settings(resolved, tuning)
        choices = tuple(_read_choice(resolved, arm) for arm in resolved["arms"])
        budget = tune.candidates or _count_candidates(choices, tuning)
    except (ValueError, TypeError, LookupError) as error:
        problem = "this is no run folder, or its resolved.json is damaged"
        raise ConfigError(format_problem("tune.from", text, problem, "name a tuned run")) from error
    return EarlierTuning(run.name, tune, budget, resolved.get("target"), choices, manifest)


def _find_run(text: str, folder: Path, out: Path) -> Path:
    paths = [resolve_run_folder(Path(text), out), folder / text]
    found = list(dict.fromkeys(path.resolve() for path in paths if path.is_dir()))
    if not found:
        advice = f"give the path of a run folder, or its name inside {out}"
        raise ConfigError(format_problem("tune.from", text, "there is no such run", advice))
    if len(found) > 1:
        problem = f"this could mean {found[0]} or {found[1]}"
        raise ConfigError(format_problem("tune.from", text, problem, "give the whole path"))
    return found[0]


def _read_settings(resolved: ResolvedRecord, tuning: ResolvedRecord) -> TuneSettings:
    """Return the settings of a run's tuning. Up to version 0.7.0, only its tuning jobs show them."""
    if "tuned" in resolved:
        tune = TuneSettings.model_validate(resolved["tuned"])
        return tune.model_copy(update={"criterion": tune.criterion or "final_metric"})
    stops = any(arm["run"].get("stop_at_target") for arm in tuning["arms"])
    return TuneSettings(
        seeds=tuple(tuning["seeds"]),
        per_scenario=not tuning.get("by_mean_rank"),
        criterion="time_to_target" if stops else "final_metric",
    )


def _read_choice(resolved: ResolvedRecord, settings: dict[str, object]) -> Choice:
    adopt_current_rules(settings)
    arm = Arm.model_validate_json(json.dumps(settings))
    variant = Variant.model_validate(resolved["variants"][arm.name])
    return Choice(arm, variant, split_values(resolved["sweep"], variant.values))


def _count_candidates(choices: tuple[Choice, ...], tuning: ResolvedRecord) -> int:
    """Return the size of the largest grid that an arm has tried in one scenario."""
    recorded = [choice.variant.tuning.candidates for choice in choices if choice.variant.tuning is not None]
    tried = Counter(
        (variant["arm"], repr(split_values(tuning["sweep"], variant["values"]).scenario))
        for variant in tuning.get("variants", {}).values()
    )
    return max([2, *recorded, *tried.values()])
