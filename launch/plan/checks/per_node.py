"""Check and describe what may differ between nodes: learning rates, local steps and evaluation samples."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from statistics import fmean
from typing import Any

import numpy as np

from decentral.errors import format_problem, format_ranges, format_toml_value
from decentral.launch.experiment.algorithm_traits import read_traits
from decentral.launch.experiment.run import JobSpec
from decentral.launch.experiment.schema import Arm
from decentral.launch.trainers.sample_selection import (
    find_label_pool,
    partition_samples,
    select_evaluation_samples,
)
from decentral.training.optimization.optimizers import get_schedule

_ABSOLUTE_SCHEDULES = ("OneCycleLR", "CyclicLR")
"""The schedulers of torch that take their learning rates from their own settings."""
_COMPARED_STEPS = 100
"""The number of steps in which the schedules of two learning rates must differ at least once."""


def find_per_node_problems(arm: Arm, algorithm: Any) -> Iterator[str]:
    """Yield a problem if the arm's nodes cannot use their different learning rates or numbers of steps.

    An algorithm that needs equal settings says why in its class variable ``needs_equal_training``.
    """
    train, advice = arm.train, "use one value for all nodes of this arm"
    traits = read_traits(algorithm)
    if reason := "trains a single model" if traits.centralized else traits.needs_equal_training:
        expectation = f"algorithm {format_toml_value(arm.algorithm.name)} {reason}"
        for key, count in (("lr", len(train.learning_rates)), ("local_steps", len(train.step_counts))):
            if count > 1:
                yield format_problem(f"train.{key}", getattr(train, key), expectation, advice)
    if train.mode != "none" and len(train.learning_rates) > 1 and _schedule_ignores_lr(arm):
        expectation = "train.schedule sets its own learning rates, which are the same for all nodes"
        advice += ", or a schedule that scales train.lr, such as CosineAnnealingLR"
        yield format_problem("train.lr", train.lr, expectation, advice)


def _schedule_ignores_lr(arm: Arm) -> bool:
    if any(name in _ABSOLUTE_SCHEDULES for name in arm.class_names):
        return True
    rates = arm.train.learning_rates
    low, high = (get_schedule(replace(arm.train.sgd, lr=lr)) for lr in (rates[0], rates[-1]))
    if low is None or high is None:
        return False
    pairs = [(low.settings_at(step)["lr"], high.settings_at(step)["lr"]) for step in range(_COMPARED_STEPS)]
    return all(one == other for one, other in pairs) and any(one for one, _ in pairs)


def per_node_notes(arm: Arm) -> list[str]:
    """Return notes that say how the learning rates and the local steps of the arm's nodes differ."""
    train, notes = arm.train, []
    if len(rates := train.learning_rates) > 1 and train.mode != "none":
        notes.append(f"each node has its own learning rate, from {rates[0]:g} to {rates[-1]:g}")
    if isinstance(train.local_steps, tuple) and len(steps := train.step_counts) > 1:
        note = f"each node has its own number of local steps, from {steps[0]} to {steps[-1]}"
        if arm.run.clock == "virtual" and arm.compute.time_per_step is None:
            note += f"; compute.time_per_round is the time for their mean, {fmean(train.local_steps):g} steps"
        notes.append(note)
    return notes


def local_test_set_notes(job: JobSpec) -> list[str]:
    """Return notes on the evaluation samples, if each node gets samples with its own label distribution.

    This loads the task's data.
    """
    training, split = job.training, job.arm.evaluate.split
    if training.untrained or training.evaluate.scope != "local":
        return []
    loaded = training.task.load()
    if (pool := find_label_pool(training, loaded)) is None:
        return []
    shards = partition_samples(training, loaded)
    selections = [select_evaluation_samples(training, loaded, shard, final=True)[1] for shard in shards]
    sizes = sorted({len(indices) for indices in selections if indices is not None})
    count = f"{sizes[0]:,}" if len(sizes) == 1 else f"{sizes[0]:,} to {sizes[-1]:,}"
    notes = [
        f"each node is evaluated on {count} {split} samples (seed {job.seed}) with the label distribution of "
        f"its training samples; the averaged model is evaluated on all {split} samples"
    ]
    if missing := np.setdiff1d(pool.training_labels[np.concatenate(shards)], pool.labels).tolist():
        notes.append(
            f"no {split} sample has the class{'es' * (len(missing) > 1)} {format_ranges(missing)}, so the "
            "nodes are evaluated only on their other classes"
        )
    return notes
