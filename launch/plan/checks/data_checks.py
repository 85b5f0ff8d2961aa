"""Checks that need the dataset or the model.

The checks run before any job starts, so that a run does not fail halfway because of its configuration.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from itertools import groupby
from math import isfinite
from typing import TYPE_CHECKING

from decentral.debugging.breakpoints import as_trial, run_trial
from decentral.errors import (
    ConfigError,
    RunFailed,
    format_problem,
    format_ranges,
)
from decentral.launch.experiment.job_spec import JobSpec, TrainingSpec
from decentral.launch.experiment.registry import (
    custom_module_name,
    prefix_problem,
)
from decentral.launch.experiment.schema import Arm
from decentral.launch.plan.checks.gradient_checks import find_gradient_problems
from decentral.launch.plan.compose import SharedCache
from decentral.launch.plan.executor_choice import HOW_TO_GET_LINUX, NEEDS_LINUX
from decentral.launch.plan.problems import (
    check_arms,
    collect_seed_problems,
    format_user_error,
    translate_user_errors,
)
from decentral.launch.plan.study import Study, identify_samples
from decentral.launch.process.slow_steps import announce_if_slow
from decentral.launch.trainers.fingerprint import LARGE_MODEL_VALUES, warm_up
from decentral.launch.trainers.local import load_learning, load_task
from decentral.launch.trainers.poisoning import try_poisoning
from decentral.launch.trainers.sample_selection import (
    check_partition_labels,
    partition_samples,
    select_evaluation_samples,
)
from decentral.launch.trainers.task_checks import check_membership_inference, check_poisoning
from decentral.system import CAN_RUN_AGENT
from decentral.training.interfaces import FLOAT_BYTES, LoadedTask
from decentral.training.losses_and_metrics import UndefinedMetric
from decentral.training.task_operations import operations_of

if TYPE_CHECKING:
    from decentral.launch.plan.checks.algorithm_trial import Trial

TRIAL_ROUNDS = 2
"""Rounds in the trial of a custom algorithm. It takes two, so that the first messages have arrived."""
MAX_TRIAL_BYTES = 10**9
"""The trial of a custom algorithm is skipped if all nodes' models together are larger than this."""


@announce_if_slow("loading the data and trying the jobs")
def check_with_data(study: Study, executor: str = "processes", *, is_new: bool = False) -> None:
    """Run the checks that need data or models on all jobs of the planned experiment ``study``.

    This partitions the data with every seed, and briefly runs the user's own algorithms and tasks. Jobs for
    hyperparameter tuning are checked too. The datasets are loaded, and torch is imported if there are custom
    models. The labels in a partition file are checked only if the run ``is_new``, so that a stored run can
    still continue.

    Raises:
        ConfigError: a check failed. The error lists the problems of all arms, without duplicates. For an
            error in the user's code, it names the line.
        DataError: a dataset is damaged.
    """
    if study.tuning is not None:
        check_with_data(study.tuning, executor, is_new=is_new)
    trained = [job for job in study.jobs if not job.training.untrained]
    custom_task_jobs = [job for job in trained if job.arm.data.has_custom_model]
    tasks: dict[str, LoadedTask] = {}
    with translate_user_errors(study.experiment.arms):
        check_arms(
            study.experiment.arms, lambda arm: _find_inline_problems(arm) if executor == "inline" else ()
        )
        custom_algorithm_jobs = [
            job
            for job in study.jobs
            if custom_module_name(job.arm.algorithm.name) and not is_too_large_for_trial(job)
        ]
        _check_each_arm(
            custom_algorithm_jobs,
            identify_algorithm,
            lambda jobs: _try_algorithm(jobs[0]),
        )
        _check_each_arm(trained, samples_key, lambda jobs: _find_partition_problems(jobs, tasks, is_new))
        _check_each_arm(
            custom_task_jobs,
            lambda job: repr((job.arm.data, job.arm.train)),
            lambda jobs: _try_task(jobs[0], tasks),
        )
        _check_each_arm(custom_task_jobs, samples_key, lambda jobs: _find_metric_problems(jobs, tasks))
        cache = SharedCache()
        with as_trial():
            _check_each_arm(
                custom_algorithm_jobs,
                lambda job: job.arm.model_dump_json(include={*_ALGORITHM_KEYS, "data", "privacy"}),
                lambda jobs: [
                    *find_gradient_problems(jobs[0], partial(find_training_calls, jobs[0], cache), tasks)
                ],
            )


def _find_inline_problems(arm: Arm) -> Iterator[str]:
    if arm.run.clock == "wall":
        expectation = "inline nodes take turns in one process, so they cannot run in wall-clock time"
        advice = "use --executor processes, or run in emulated time"
        if not CAN_RUN_AGENT:
            advice = f"{NEEDS_LINUX}; run in emulated time, or {HOW_TO_GET_LINUX}"
        key, value = ("network.name", "real") if arm.network.name == "real" else ("run.clock", "wall")
        yield format_problem(key, value, expectation, advice)


def samples_key(job: JobSpec) -> Hashable:
    """Return the settings, apart from the seed, that determine each node's training and test samples."""
    return identify_samples(job.arm)


def _check_each_arm(
    jobs: Sequence[JobSpec],
    cache_key: Callable[[JobSpec], Hashable],
    check: Callable[[list[JobSpec]], list[str]],
) -> None:
    """Call ``check`` with the jobs of each arm, and raise ConfigError with all problems it returns.

    Arms with the same ``cache_key`` are checked only once.
    """
    by_arm = {name: [*arm_jobs] for name, arm_jobs in groupby(jobs, lambda job: job.arm.name)}
    cache = SharedCache()
    check_arms(
        [arm_jobs[0].arm for arm_jobs in by_arm.values()],
        lambda arm: cache(lambda: check(by_arm[arm.name]), cache_key(by_arm[arm.name][0])),
    )


_ALGORITHM_KEYS = {"nodes", "algorithm", "topology", "mix", "fragments"}
"""The settings of an arm that determine whether its algorithm works."""


def identify_algorithm(job: JobSpec) -> str:
    """Return a text that is equal for jobs whose algorithms need only one trial."""
    return job.arm.model_dump_json(include=_ALGORITHM_KEYS)


def is_too_large_for_trial(job: JobSpec) -> bool:
    """Return whether the job's models need too much memory for a short test run of its algorithm."""
    return FLOAT_BYTES * job.arm.nodes * job.world.outline.entries > MAX_TRIAL_BYTES


def _try_algorithm(job: JobSpec) -> list[str]:
    """Run the first rounds of the job's algorithm without training, and return any problems."""
    from decentral.launch.plan.checks.algorithm_trial import (
        try_algorithm,  # imported late, as few jobs need it
    )

    problem = try_algorithm(job, TRIAL_ROUNDS).problem
    return [] if problem is None else [problem]


def describe_trial_faults(job: JobSpec, cache: SharedCache) -> list[str]:
    """Return the warnings from the trial of a custom algorithm, such as unseeded random numbers."""
    if (trial := observe_trial(job, cache)) is None:
        return []
    if trial.checkpoint_obstacle is None or not job.world.has_checkpoints:
        return [*trial.warnings]
    is_automatic = job.world.checkpoint.is_automatic
    effect = "no checkpoints will be saved" if is_automatic else "no job will continue from its checkpoints"
    problem = f"{effect}, because {trial.checkpoint_obstacle}"
    advice = "change the algorithm if you want to resume its jobs"
    return [*trial.warnings, format_problem("algorithm.name", job.arm.algorithm.name, problem, advice)]


def describe_probabilities(job: JobSpec) -> list[str]:
    """Return a note if the job trains a model that returns probabilities with the default loss."""
    training = job.training
    if training.untrained or not training.data.has_custom_model:
        return []
    if training.uses_torch:  # The algorithm may have its own loss.
        return []
    if not operations_of(training.task.load()).misuses_probabilities:
        return []
    problem = "the model returns probabilities, but the default loss needs logits, so the model learns slowly"
    key = "data.name" if training.data.custom_model is None else "data.model"
    name = training.data.custom_model or training.data.name
    return [format_problem(key, name, problem, "remove the final Softmax")]


def find_training_calls(job: JobSpec, cache: SharedCache) -> frozenset[str] | None:
    """Return which training methods of ``Node`` a custom algorithm uses in a trial, or None if unknown."""
    trial = observe_trial(job, cache)
    return None if trial is None else trial.training_calls


def observe_trial(job: JobSpec, cache: SharedCache) -> Trial | None:
    """Run the first rounds of a custom algorithm without training, and return what it did.

    The result is None for a built-in algorithm, and if the trial is skipped or fails.
    """
    if not custom_module_name(job.arm.algorithm.name) or is_too_large_for_trial(job):
        return None
    from decentral.launch.plan.checks.algorithm_trial import (
        try_algorithm,  # imported late, as few jobs need it
    )

    key = identify_algorithm(job), job.arm.train.local_steps
    trial = cache(partial(try_algorithm, job, TRIAL_ROUNDS), "trial", *key)
    return trial if trial.problem is None else None


def _try_task(job: JobSpec, tasks: dict[str, LoadedTask]) -> list[str]:
    """Train the job's custom task for a few steps, and return any problems."""
    name = job.arm.data.name
    training = job.training

    def train() -> tuple[float, str]:
        if job.world.outline.entries <= LARGE_MODEL_VALUES:
            return warm_up(load_learning(training, tasks).loaded, training.trial_sgd)
        # Skip the full evaluation of the initial model. It can take minutes, and the job starts with it.
        learning = load_learning(training, tasks, common_metrics={})
        return warm_up(learning.loaded, training.trial_sgd, initial=learning.common)

    try:
        with _limit_threads(load_task(training, tasks)):
            loss, _ = run_trial(train)
    except ConfigError as error:
        return [prefix_problem("data", text) for text in error.problems]
    except RunFailed as error:  # a metric failed
        return [prefix_problem("data.name", str(error))]
    except (Exception, SystemExit) as error:  # for example, torch may reject the output of the user's model
        return [format_user_error("data.name", name, error)]
    if not isfinite(loss):
        message = f"the loss is {loss} after the first training steps"
        return [format_problem("data.name", name, message, "correct your model or use a smaller train.lr")]
    return []


def _limit_threads(loaded: LoadedTask) -> AbstractContextManager[None]:
    """Return a context in which a torch model computes with one thread."""
    if not operations_of(loaded).is_torch_model:
        return nullcontext()
    from decentral.training.inspection.steps import single_threaded  # imported late, as it loads torch

    return single_threaded()


def _find_partition_problems(
    jobs: Sequence[JobSpec], tasks: dict[str, LoadedTask], is_new: bool
) -> list[str]:
    """Try to partition the data for each of one arm's ``jobs``, and return any problems.

    If a problem occurs only with some seeds, its message names them.
    """
    loaded = load_task(jobs[0].training, tasks)
    if not isinstance(loaded, LoadedTask):  # only a custom task can fail this test
        message = f"the task's load method returned {loaded!r:.60}, which does not implement LoadedTask"
        return [
            format_problem(
                "data.name", jobs[0].arm.data.name, message, "see decentral/training/interfaces.py"
            )
        ]

    run_trial(partial(try_poisoning, jobs[0].training, loaded))

    def check_partition(training: TrainingSpec) -> None:
        check_poisoning(training, loaded)
        check_membership_inference(training, loaded)
        node_shards = partition_samples(training, loaded)
        if is_new:
            check_partition_labels(training, loaded)
        for shard in node_shards if training.evaluate.scope == "local" else ():
            select_evaluation_samples(training, loaded, shard)

    return collect_seed_problems({job.seed: partial(check_partition, job.training) for job in jobs})


def _find_metric_problems(jobs: Sequence[JobSpec], tasks: dict[str, LoadedTask]) -> list[str]:
    """Check that the metrics of a user's task can be computed, and return a message for each problem.

    ``jobs`` are the jobs of one arm, one per seed. If a problem occurs only with some seeds, its message
    names those seeds.
    """
    loaded = load_task(jobs[0].training, tasks)

    def check_metrics(job: JobSpec) -> None:
        for metric, reasons in find_undefined_metrics(job, loaded):
            message, settings = describe_undefined(job, metric, reasons), job.arm.evaluate
            if any(each.error for each in reasons.values()):
                raise ConfigError(message)
            if len(reasons) == job.arm.nodes and metric == job.world.outline.metric.name:
                advice = "use another metric" if settings.samples is None else "raise evaluate.samples"
                raise ConfigError(f"{message}, so no model can be evaluated; {advice}")

    return collect_seed_problems({job.seed: partial(check_metrics, job) for job in jobs})


def describe_undefined(job: JobSpec, metric: str, reasons: Mapping[int, UndefinedMetric]) -> str:
    """Return a message that says where ``metric`` cannot be computed, such as "auc is undefined on node 3".

    The message names the affected nodes if each node has its own evaluation samples. Otherwise, it names the
    split of the dataset.
    """
    settings = job.arm.evaluate
    node, first = max(reasons.items(), key=lambda item: item[1].error is not None)
    where, subject = f"node {node}", "it"
    if settings.scope != "local":
        where = f"the {settings.split} split"
    elif len(reasons) > 1:
        where, subject = f"nodes {format_ranges(reasons)}", where
    message = f"{metric} is undefined on {where}: {subject} is evaluated on {first.samples}"
    return message if first.error is None else f"{message}; {first.error}"


def find_undefined_metrics(
    job: JobSpec, loaded: LoadedTask
) -> Iterator[tuple[str, Mapping[int, UndefinedMetric]]]:
    """Yield the name of each metric that cannot be computed on some node's evaluation samples.

    For example, AUC is undefined if all samples have the same class, whatever the model predicts. Each name
    comes with a mapping from node to reason. If all nodes are evaluated on the same samples, only node 0 is
    checked.
    """
    operations = operations_of(loaded)
    settings, node_shards = job.arm.evaluate, partition_samples(job.training, loaded)
    local = settings.scope == "local"
    for final in (True,) if settings.samples is None else (False, True):
        reasons_by_metric: dict[str, dict[int, UndefinedMetric]] = {}
        for node, shard in enumerate(node_shards):
            if local or not node:
                with as_trial(), _limit_threads(loaded):
                    missing = operations.find_undefined_metrics(
                        *select_evaluation_samples(job.training, loaded, shard, final=final)
                    )
            for name, reason in missing.items():
                reasons_by_metric.setdefault(name, {})[node] = reason
        yield from reasons_by_metric.items()
