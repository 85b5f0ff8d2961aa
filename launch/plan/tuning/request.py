"""Decide which tuning an experiment asks for, from ``--tune``, ``[tune]`` and an earlier run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from decentral.errors import ConfigError, format_problem, format_toml_value
from decentral.launch.experiment.schema import DEFAULT_CANDIDATES, Draft, TuneSettings
from decentral.launch.plan.tuning.earlier_tuning import EarlierTuning, read_earlier_tuning
from decentral.notes import Note
from decentral.results.reading.scenarios import is_scenario


@dataclass(frozen=True)
class TuningRequest:
    """An experiment whose ``[tune]`` table, if any, has all its defaults.

    Attributes:
        draft: the experiment.
        earlier: the run that ``tune.from`` names.
        remarks: see ``Experiment.remarks``.
    """

    draft: Draft
    earlier: EarlierTuning | None = None
    remarks: tuple[tuple[Note, frozenset[str]], ...] = ()


def read_request(draft: Draft, folder: Path, out: Path, *, has_flag: bool) -> TuningRequest:
    """Fill in the defaults of the tuning of ``draft``.

    Args:
        draft: the experiment.
        folder: the folder of the experiment file.
        out: the folder of the runs.
        has_flag: whether the user has passed ``--tune``.

    Raises:
        ConfigError: ``tune.from`` names no finished tuning, or one with other settings.
    """
    if draft.tune is None and not has_flag:
        return TuningRequest(draft)
    tune = draft.tune or TuneSettings()
    has_grid = not all(is_scenario(line) for sweep in draft.sweeps for line in sweep)
    is_search = has_flag or not has_grid
    notes = []
    earlier = None
    if tune.earlier_run is not None:
        earlier = read_earlier_tuning(tune.earlier_run, folder, out)
        tune = _adopt_settings(tune, earlier)
        is_search = is_search or earlier.tune.is_search
    elif tune.candidates is not None and not is_search:
        notes.append(Note("tune.candidates has no effect without --tune, so the whole grid is tried"))
    criterion = tune.criterion or "final_metric"
    if tune.criterion is None and draft.target is not None:
        if all(arm.run.clock == "virtual" for arm in draft.arms):
            criterion = "time_to_target"
        else:
            notes.append(Note("the final metric decides the tuning, because jobs in real time cannot stop"))
    candidates = (tune.candidates or DEFAULT_CANDIDATES) if is_search else None
    tune = tune.model_copy(update={"criterion": criterion, "candidates": candidates})
    arms = frozenset(arm.name for arm in draft.arms)
    remarks = tuple((note, arms) for note in notes)
    return TuningRequest(draft.model_copy(update={"tune": tune}), earlier, remarks)


def _adopt_settings(tune: TuneSettings, earlier: EarlierTuning) -> TuneSettings:
    """Return the settings of the ``earlier`` tuning, and refuse other ones in the user's table ``tune``."""
    adopted = earlier.tune.model_copy(update={"candidates": earlier.budget, "earlier_run": earlier.name})
    problems = []
    for key in sorted(tune.model_fields_set - {"earlier_run"}):
        written, needed = getattr(tune, key), getattr(adopted, key)
        if written != needed:
            problem = f"{earlier.name} was tuned with {format_toml_value(needed)}, and all arms need the same"
            advice = "remove this key, or remove tune.from to tune all arms again"
            problems.append(format_problem(f"tune.{key}", written, problem, advice))
    if problems:
        raise ConfigError(problems)
    return adopted
