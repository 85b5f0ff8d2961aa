"""Build a job's data poisoning from ``adversaries.attack``, and check the results of a user's function."""

from __future__ import annotations

from functools import partial
from typing import Annotated

import numpy as np
from pydantic import ConfigDict, Field, ValidationError

from decentral import AnyArray
from decentral.errors import ConfigError, format_problem
from decentral.launch.experiment.job_spec import TrainingSpec
from decentral.launch.experiment.robust_rules import load_function
from decentral.launch.experiment.schema import Component, Settings
from decentral.launch.experiment.validation import format_validation_error
from decentral.tasks.custom.user_errors import explain_user_errors
from decentral.training.backdoor import TARGET_CLASS, create_trigger
from decentral.training.batches import DataSplit
from decentral.training.interfaces import LoadedTask
from decentral.training.poisoning import DEFAULT_SHARE, Poison, Poisoning
from decentral.training.randomness.rng_state import RngScope
from decentral.training.task_operations import operations_of

_KEY = "adversaries.attack"
_TRIAL_SAMPLES = 64


class _BackdoorSettings(Settings):
    target: Annotated[int, Field(ge=0)] = TARGET_CLASS
    size: Annotated[int, Field(ge=1)] | None = None
    share: Annotated[float, Field(ge=0, le=1)] = DEFAULT_SHARE


class _PoisonSettings(Settings):
    model_config = ConfigDict(extra="allow")

    function: Annotated[str, Field(examples=["my_file:poison"])]
    share: Annotated[float, Field(ge=0, le=1)] = DEFAULT_SHARE


def build_poisoning(training: TrainingSpec, loaded: LoadedTask) -> Poisoning | None:
    """Return how the job's attack changes samples, or None unless it is ``backdoor`` or ``poison``.

    Raises:
        ConfigError: the attack's settings are invalid, or do not fit the task.
    """
    if (attack := training.poisoning) is None:
        return None
    model = _BackdoorSettings if attack.name == "backdoor" else _PoisonSettings
    try:
        settings = model.model_validate(attack.settings)
    except ValidationError as error:
        raise ConfigError(format_validation_error(error, model, attack.settings, prefix=_KEY)) from error
    splits, name = operations_of(loaded).stored_splits, attack.model_dump_json()
    if splits and isinstance(settings, _PoisonSettings):
        function = load_function(Component(name=settings.function, settings=settings.model_extra or {}), _KEY)
        return Poisoning(_check_results(settings.function, function, splits[0]), settings.share, name=name)
    if (
        splits
        and isinstance(settings, _BackdoorSettings)
        and (trigger := create_trigger(splits[0], settings.size))
    ):
        if settings.target > (highest := _find_highest_label(splits[0])):
            problem = f"the task has the classes 0 to {highest}"
            raise ConfigError(format_problem(f"{_KEY}.target", settings.target, problem, "use one of them"))
        return Poisoning(
            partial(trigger.poison, target=settings.target), settings.share, settings.target, name
        )
    needed = (
        "labeled images, which a backdoor trigger needs"
        if model is _BackdoorSettings
        else "arrays of samples"
    )
    problem = f"task {training.data.name} has no {needed}"
    raise ConfigError(format_problem(_KEY, attack.name, problem, 'use "sign_flip" or "noise"'))


def _find_highest_label(samples: DataSplit) -> int:
    return int(samples.labels.max(initial=0, where=samples.labels != samples.ignored))


def _check_results(name: str, function: Poison, train: DataSplit) -> Poison:
    """Return a version of the user's ``function`` that gets copies, and whose results fit the data.

    Compiled code does not check indices, so changed integers must stay in the range of the samples ``train``.
    """
    limits = {}
    if train.inputs.dtype.kind in "iub":
        limits["inputs"] = int(train.inputs.min()), int(train.inputs.max())
    if train.labels.dtype.kind in "iub":
        limits["labels"] = 0, _find_highest_label(train)

    def convert(noun: str, new: AnyArray, old: AnyArray) -> AnyArray:
        if new.shape != old.shape:
            raise ValueError(f"it returns {noun} of shape {new.shape} instead of {old.shape}")
        if noun in limits:
            low, high = limits[noun]
            changed = new[new != old].astype(np.float64)
            if (wrong := changed[changed != changed.round().clip(low, high)]).size:
                raise ValueError(f"the task's {noun} are integers from {low} to {high}, not {wrong[0]:g}")
        return np.array(new, dtype=old.dtype, order="C")

    def poison(inputs: AnyArray, labels: AnyArray) -> tuple[AnyArray, AnyArray]:
        with explain_user_errors(f'{_KEY}.function = "{name}": the function fails', "correct the function"):
            result = function(np.array(inputs), np.array(labels))
            if not isinstance(result, tuple | list) or len(result) != 2:
                raise TypeError("it must return the pair (inputs, labels)")
            new_inputs, new_labels = map(np.asarray, result)
            return convert("inputs", new_inputs, inputs), convert("labels", new_labels, labels)

    return poison


def try_poisoning(training: TrainingSpec, loaded: LoadedTask) -> None:
    """Raise ``ConfigError`` if the user's function fails on some samples, or if its results vary."""
    if (poisoning := build_poisoning(training, loaded)) is None or poisoning.target is not None:
        return
    from decentral.training.inspection.steps import single_threaded  # imported late, as it loads torch

    for split in operations_of(loaded).stored_splits:
        positions = split.positions_of(np.arange(0, len(split), 1 + len(split) // _TRIAL_SAMPLES))
        results = set()
        for _ in range(2):
            with single_threaded(), RngScope():
                arrays = poisoning.function(split.inputs[positions], split.labels[positions])
            results.add(b"".join(array.tobytes() for array in arrays))
        if len(results) > 1:
            problem = "the function returns different results for the same samples and the same seed"
            advice = "draw from the global generators, as in np.random.rand(), and keep no state"
            raise ConfigError(format_problem(_KEY, "poison", problem, advice))
