"""Refuse settings that would run, but whose results would not mean what the user thinks.

These checks apply only where a user's experiment is read. A stored run keeps its settings.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Protocol, runtime_checkable

from decentral.errors import format_problem
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.registry import custom_module_name
from decentral.launch.experiment.schema import Arm
from decentral.launch.plan.checks.aggregation_checks import find_bypassed_rule
from decentral.launch.plan.checks.mixing_matrices import find_ignored_graph_parts
from decentral.launch.plan.compose import SharedCache
from decentral.launch.plan.problems import check_arms, translate_user_errors
from decentral.training.optimization.optimizer_state import StateExchangingTask
from decentral.training.task_operations import operations_of

if TYPE_CHECKING:
    from decentral.tasks.custom.reseeding import Reseeding


@runtime_checkable
class _CallsModelFunction(Protocol):
    """A task whose module comes from a function of the user."""

    def locate_reseeding(self) -> Reseeding | None: ...


def check_misleading_settings(arms: Sequence[Arm], jobs: Sequence[JobSpec]) -> None:
    """Raise ConfigError if the results of an arm would mislead.

    Args:
        arms: the arms as the user wrote them, without the defaults of their components.
        jobs: one job of each arm.
    """
    jobs_by_arm = {job.arm.name: job for job in jobs}
    cache = SharedCache()

    def find_problems(arm: Arm) -> list[str]:
        job = jobs_by_arm[arm.name]
        problems = [*find_bypassed_rule(job), *find_ignored_graph_parts(job, arm)]
        if job.world.timeline is not None:
            problems += job.world.timeline.gaps.problems
        if not job.training.untrained:
            problems += cache(partial(_find_reseeding, job), arm.data.name, arm.data.custom_model)
            problems += _find_augmented_attacks(job)
        return problems

    with translate_user_errors(arms):
        check_arms(arms, find_problems)


def _find_reseeding(job: JobSpec) -> list[str]:
    """Return a problem if the user's model ignores the job's seed, because it sets its own."""
    task = job.training.task
    task = task.task if isinstance(task, StateExchangingTask) else task
    if not isinstance(task, _CallsModelFunction) or (found := task.locate_reseeding()) is None:
        return []
    problem = (
        f"the model {found.action} ({found.location}), so neither seeds nor run.init would decide its "
        "initial weights"
    )
    data = job.arm.data
    key = "data.name" if data.custom_model is None else "data.model"
    return [format_problem(key, data.custom_model or data.name, problem, found.advice)]


def _find_augmented_attacks(job: JobSpec) -> Iterator[str]:
    """Yield a problem if the privacy attacks would use randomly augmented training samples."""
    arm = job.arm
    if arm.privacy is None or not arm.privacy.measures or custom_module_name(arm.data.name) is None:
        return
    if any(split.is_augmented for split in operations_of(job.training.task.load()).stored_splits):
        problem = (
            "train draws random numbers, so the privacy attacks would use augmented samples, which hides "
            "leakage"
        )
        advice = (
            "pass the same samples without augmentation to decentral.task as train_unaugmented, or set "
            "privacy.measures = []"
        )
        yield format_problem("data.name", arm.data.name, problem, advice)
