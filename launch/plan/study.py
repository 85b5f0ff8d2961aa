"""Load an experiment file and turn it into jobs that are ready to start."""

from __future__ import annotations

import os
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path

from decentral.errors import ConfigError, format_problem, format_toml_value, suggest_choice
from decentral.installed import RUNS
from decentral.launch.experiment import registry
from decentral.launch.experiment.document import InvalidDraft, read_experiment
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.robust_rules import check_model_counts
from decentral.launch.experiment.schema import Arm, Experiment, split_sweep_keys
from decentral.launch.experiment.sweep import (
    expand_draft,
    name_tuned_arms,
    select_scenario_entries,
    tuning_experiment,
)
from decentral.launch.experiment.tables import Table
from decentral.launch.experiment.traffic import SAMPLED_NODES
from decentral.launch.plan.checks.aggregation_checks import find_bypassed_rule
from decentral.launch.plan.checks.departed_clients import check_departed_clients
from decentral.launch.plan.checks.early_stop import find_stop_problems, with_stop_target, without_stopping
from decentral.launch.plan.checks.idle_nodes import check_idle_nodes
from decentral.launch.plan.checks.misleading_settings import (
    check_misleading_settings,
)
from decentral.launch.plan.checks.mixing_matrices import check_matrices
from decentral.launch.plan.checks.part_checks import extract_components, find_component_problems
from decentral.launch.plan.checks.size_checks import check_duration, check_messages, check_model
from decentral.launch.plan.compose import SharedCache, compose_job
from decentral.launch.plan.estimates.traffic import SAMPLED_FRAGMENTS, estimate_traffic
from decentral.launch.plan.evaluation_defaults import align_evaluations, choose_counted_nodes
from decentral.launch.plan.graph_choice import assign_graphs, check_graph_choice
from decentral.launch.plan.isolation import run_isolated
from decentral.launch.plan.network_choice import check_network_models, choose_networks
from decentral.launch.plan.problems import (
    check_arms,
    collect_problems,
    collect_seed_problems,
    translate_user_errors,
)
from decentral.launch.plan.processors import check_matched_processors, fill_in_compute_times
from decentral.launch.plan.servers import has_aggregating_server
from decentral.launch.plan.tuning.candidates import draw_candidates
from decentral.launch.plan.tuning.earlier_values import keep_earlier_values
from decentral.launch.plan.tuning.fixed_settings import record_tuning
from decentral.launch.plan.tuning.request import TuningRequest, read_request
from decentral.launch.process.slow_steps import announce_if_slow
from decentral.launch.run_folder.input_files import find_ambiguous_paths, read_input_files
from decentral.launch.user_code.user_modules import attach_named_files, make_importable
from decentral.results.reading.scenarios import split_values
from decentral.training.interfaces import PartlyExchanged
from decentral.training.optimization.optimizer_state import StateExchangingTask
from decentral.training.optimization.optimizers import check_optimizer

SAMPLED_ROUNDS = 10
"""Number of rounds that are sampled to find out how many models a node receives."""


@dataclass(frozen=True)
class Study:
    """An experiment with all defaults filled in, together with its jobs (one per arm and seed)."""

    experiment: Experiment
    jobs: Sequence[JobSpec]
    tuning: Study | None = None
    """The study that runs first to choose the best hyperparameters, or None without ``[tune]``."""

    @property
    def first_jobs(self) -> list[JobSpec]:
        """The first job of each arm."""
        first: dict[str, JobSpec] = {}
        for job in self.jobs:
            first.setdefault(job.arm.name, job)
        return list(first.values())

    @property
    def seeds(self) -> list[int]:
        """The seeds that have jobs."""
        return list(dict.fromkeys(job.seed for job in self.jobs))

    def select_arms(self, names: Sequence[str]) -> Study:
        """Return the experiment with only the named arms, whose jobs stay as they are.

        The name of a swept arm selects all of its variants. Without ``[tune]``, a variant can be named too.
        The arms' settings already contain all that they took from other arms, so the result can be resumed.

        Raises:
            ConfigError: ``names`` is empty, or the experiment has no such arm.
        """
        bases = {arm.name: self.experiment.find_base_name(arm) for arm in self.experiment.arms}
        known = {*bases.values(), *(bases if self.tuning is None else ())}
        for name in names or [""]:
            if name not in known:
                problem = "[tune] needs all variants" if name in bases else "the experiment has no such arm"
                raise ConfigError(format_problem("arm", name, problem, suggest_choice(name, known)))
        return self.keep_variants({name for name, base in bases.items() if name in names or base in names})

    def keep_variants(self, names: Container[str]) -> Study:
        """Return the experiment with only the named variants. An arm that keeps one is no longer tuned."""
        study = self._keep_arms(names)
        if study.tuning is None:
            return study
        tried = {arm.name for arm in tuning_experiment(study.experiment).arms}
        if not tried:
            return study.with_best_variants({})
        untried = {arm.name for arm in study.tuning.experiment.arms} - tried
        return replace(study, tuning=study.tuning._keep_arms(study.experiment.variants.keys() - untried))

    def _keep_arms(self, names: Container[str]) -> Study:
        variants = {name: each for name, each in self.experiment.variants.items() if name in names}
        keys = {key for each in variants.values() for key in each.values}
        sweep = {line: row for line, row in self.experiment.sweep.items() if keys & {*split_sweep_keys(line)}}
        arms = tuple(arm for arm in self.experiment.arms if arm.name in names)
        # A sweep reuses jobs by default, even if it varies none of these arms.
        changes = {"arms": arms, "variants": variants, "sweep": sweep or self.experiment.sweep}
        jobs = tuple(job for job in self.jobs if job.arm.name in names)
        return Study(self.experiment.model_copy(update=changes), jobs, self.tuning)

    def select_part(self, number: int, total: int) -> Study:
        """Return a copy with only some of the jobs, to split an experiment into several runs.

        For example, ``--part 2/3`` keeps the 2nd, 5th, 8th, ... job. Taking the jobs in turn gives all parts
        nearly the same cost.

        Args:
            number: which part to keep, starting at 1.
            total: the number of parts.

        Raises:
            ConfigError: the experiment tunes hyperparameters (``[tune]``). Tuning compares the results of all
                jobs, so it cannot be split.
        """
        if self.tuning is not None:
            advice = "run the experiment without --part, on several hosts if necessary"
            raise ConfigError(
                format_problem(
                    "--part",
                    f"{number}/{total}",
                    "an experiment with [tune] cannot be split, because tuning compares all jobs",
                    advice,
                )
            )
        return replace(self, jobs=self.jobs[number - 1 :: total])

    def without_compilation(self, arms: Container[str]) -> Study:
        """Return a copy of this experiment and its jobs, with ``train.compile = false`` in the named arms.

        The change is stored in the arms' settings, so it still applies if the run is resumed.
        """
        jobs = tuple(job.without_compilation() if job.arm.name in arms else job for job in self.jobs)
        arms_by_name = {job.arm.name: job.arm for job in jobs}
        updated_arms = tuple(arms_by_name.get(arm.name, arm) for arm in self.experiment.arms)
        return replace(self, experiment=self.experiment.model_copy(update={"arms": updated_arms}), jobs=jobs)

    def with_best_variants(self, best_variants: Mapping[str, str]) -> Study:
        """Return the experiment and jobs to run after tuning, with the best hyperparameters for each arm.

        Tuning tries several variants of each arm. For example, ``DivShare lr=0.05`` is a variant of the arm
        ``DivShare``. The result keeps only the best variant of each arm, and gives it the arm's name. If the
        sweep has scenarios, the result keeps one variant per scenario, and is a sweep over these scenarios.

        Args:
            best_variants: its values are the names of the best variants. In a scenario without an entry, an
                arm gets the values of its other scenarios, or else keeps its first variant.
        """
        experiment = self.experiment
        final_names = name_tuned_arms(experiment)
        best = {final_names[name]: name for name in best_variants.values()}
        choices = {
            name: (variant.arm, split_values(experiment.sweep, variant.values).hyperparameters)
            for name, variant in experiment.variants.items()
        }
        chosen = [choices[name] for name in best.values()]
        for name in sorted(final_names, key=lambda name: choices[name] not in chosen):
            best.setdefault(final_names[name], name)
        selected = {name: final_name for name, final_name in final_names.items() if best[final_name] == name}
        jobs = tuple(
            job.with_arm_name(selected[job.arm.name]) for job in self.jobs if job.arm.name in selected
        )
        changes = {
            "arms": tuple({job.arm.name: job.arm for job in jobs}.values()),
            "variants": {final_name: experiment.variants[name] for name, final_name in selected.items()},
            "sweep": select_scenario_entries(experiment) or experiment.sweep,
            "tune": None,
            "tuned": experiment.tune,
        }
        return Study(experiment.model_copy(update=changes), jobs)


@announce_if_slow("loading the experiment and its code")
def load_study_file(
    path: Path,
    overrides: Sequence[str] = (),
    seeds: Sequence[int] | None = None,
    *,
    small: bool = False,
    source: str | None = None,
    trained: bool = True,
    module_folder: Path | None = None,
    reimport: bool = False,
    max_jobs: int | None = None,
    tune: bool = False,
    out: Path = RUNS,
    only: Sequence[str] = (),
) -> Study:
    """Load and validate an experiment file, and build its jobs.

    Args:
        path: the file, or the name of a built-in experiment.
        overrides, seeds, small, source, only: see ``decentral.launch.experiment.document.read_experiment``.
        trained: if false, training is turned off in all arms, and no dataset is needed.
        module_folder: the folder of the user's modules. The default is the folder of the experiment file.
        reimport: whether to import the user's modules again even if they are unchanged, so that they read
            their data files again.
        max_jobs: see ``build_study``.
        tune: whether to search the hyperparameters of every arm, as with ``--tune``.
        out: the folder in which ``tune.from`` may name a run.

    Raises:
        ConfigError: the experiment is invalid. The error lists all problems at once.
        DataError: a dataset is missing.
    """
    folders = [module_folder or path.parent] if module_folder is not None or os.path.isfile(path) else []
    try:
        draft = read_experiment(path, overrides, seeds, small=small, source=source, only=only)
    except InvalidDraft as error:
        problems: list[str] = [*error.problems]
        names = [component.name for arm in error.arms for component in extract_components(arm).values()]
        collect_problems(problems, partial(make_importable, (), *folders, sweep=names, reload=reimport))
        if len(problems) == len(error.problems):  # Otherwise the user's modules cannot be imported.
            problems += _find_further_problems(error, error.arms, error.sweep, trained)
        raise ConfigError(problems) from None
    make_importable(draft.arms, *folders, sweep=draft.sweep, reload=reimport)
    try:
        folder = folders[0] if folders else Path()
        return _plan_draft(read_request(draft, folder, out, has_flag=tune), folder, trained, max_jobs)
    except ConfigError as error:
        if further_problems := _find_further_problems(
            error, [arm.model_dump() for arm in draft.arms], draft.sweep, trained
        ):
            raise ConfigError([*error.problems, *further_problems]) from error
        raise


def load_for_arms(load: Callable[..., Study], arms: Sequence[str] | None, overrides: Sequence[str]) -> Study:
    """Call ``load``, which is ``load_study_file`` with its arguments, for a run of only some ``arms``.

    The arms run as in the whole experiment. If the ``overrides`` do not fit an arm that will not run, there
    is no such experiment, and the other arms are left out.
    """
    try:
        return load()
    except ConfigError:
        if not arms or not overrides:
            raise
    return load(only=arms)


def _plan_draft(request: TuningRequest, folder: Path, trained: bool, max_jobs: int | None) -> Study:
    """Fill in the defaults of a user's experiment, build its jobs, and refuse what would mislead.

    A stored run does not pass through here, so it keeps its settings and meets no new refusal.

    Raises:
        ConfigError: the experiment is invalid. The error lists all problems that are independent.
    """
    problems: list[str] = []
    discarded = set[str]()
    draft = request.draft
    written = attach_named_files(expand_draft(draft), folder)
    check_arms(written.arms, partial(find_ambiguous_paths, folder))
    with translate_user_errors(written.arms):
        collect_problems(problems, partial(check_graph_choice, written, draft))
        experiment = choose_counted_nodes(assign_graphs(written, draft))
        fill_in = partial(fill_in_compute_times, experiment, draft.top_level)
        experiment = collect_problems(problems, fill_in) or experiment
        try:
            if trained and experiment.tune is not None:
                experiment, discarded = _plan_tuning(experiment, request)
            study = build_study(experiment if trained else without_training(experiment), max_jobs)
        except ConfigError as error:
            raise type(error)([*problems, *error.problems]) from error
        for check in (
            partial(check_misleading_settings, experiment.arms, study.first_jobs),
            partial(check_matched_processors, study.experiment, study.jobs),
            partial(check_network_models, experiment, study.first_jobs),
            partial(check_idle_nodes, study.experiment, study.jobs),
            partial(check_departed_clients, study.jobs),
        ):
            collect_problems(problems, check)
    if problems:
        raise ConfigError(problems)
    if study.tuning is None:
        return study
    # The discarded candidates were built too, so that all jobs are evaluated as often as in a whole tuning.
    return study.keep_variants(study.experiment.variants.keys() - discarded)


def _plan_tuning(experiment: Experiment, request: TuningRequest) -> tuple[Experiment, set[str]]:
    """Return ``experiment`` with its candidates, and the names of those that an earlier run has beaten."""
    build_job = partial(_build_first_job, experiment, SharedCache())
    experiment = experiment.model_copy(update={"remarks": (*experiment.remarks, *request.remarks)})
    if experiment.tune is not None and experiment.tune.is_search:
        experiment = draw_candidates(experiment, request.draft, build_job)
    experiment = record_tuning(experiment, request.draft)
    if request.earlier is None:
        return experiment, set()
    return keep_earlier_values(experiment, request.earlier, build_job)


def _build_first_job(experiment: Experiment, cache: SharedCache, arm: Arm) -> JobSpec:
    """Return the job that ``arm`` would have with the first seed of ``experiment``.

    Raises:
        ConfigError: the arm is invalid.
    """
    alone = experiment.model_copy(update={"arms": (arm,), "seeds": experiment.seeds[:1]})
    (arm,) = choose_networks(alone, cache).arms
    jobs: list[JobSpec] = []
    if problems := _add_arm_jobs(arm, alone, cache, jobs) or [*find_bypassed_rule(jobs[0])]:
        raise ConfigError(problems)
    check_departed_clients(jobs)
    return jobs[0]


def _find_further_problems(
    error: ConfigError, arms: Sequence[Table], sweep: Iterable[str], trained: bool
) -> list[str]:
    """Look for more problems in an experiment that has failed to load with ``error``, and return them.

    Examples are a misspelled algorithm or a missing dataset. The caller adds these problems to the error, so
    that the user can fix them all at once.
    """
    swept = {key for line in sweep for key in split_sweep_keys(line)}
    return find_component_problems(error.problems, arms, swept, trained=trained)


def without_training(experiment: Experiment) -> Experiment:
    """Return a copy of ``experiment`` that runs in emulated time with training turned off.

    The copy has the same network traffic and needs no dataset.
    """

    def disable_training(arm: Arm) -> Arm:
        train = arm.train.model_copy(update={"mode": "none"})
        run_settings = arm.run.model_copy(update={"clock": "virtual"})
        return arm.model_copy(update={"train": train, "run": run_settings})

    arms = tuple(map(disable_training, experiment.arms))
    return without_stopping(experiment.model_copy(update={"arms": arms, "tune": None}))


def build_study(experiment: Experiment, max_jobs: int | None = None) -> Study:
    """Build and validate the jobs of ``experiment``.

    Above ``max_jobs``, only one arm with each partition gets all seeds, and the other arms get the first.

    Raises:
        ConfigError: an arm is invalid. The error lists the problems of all arms, each once. For an error in
            the user's code, it names the line.
        DataError: a dataset is missing.
    """
    cache, all_jobs = SharedCache(), list[JobSpec]()
    with translate_user_errors(experiment.arms):
        experiment = choose_networks(experiment, cache)
    tuning_study = None
    if experiment.tune is not None:
        tuning_study = build_study(tuning_experiment(experiment), max_jobs)
    is_sampled = max_jobs is not None and len(experiment.arms) * len(experiment.seeds) > max_jobs
    first_seed = experiment.model_copy(update={"seeds": experiment.seeds[:1]})
    first_arms = {identify_samples(arm): arm.name for arm in reversed(experiment.arms)} if is_sampled else {}

    def add_jobs(arm: Arm) -> list[str]:
        has_all_seeds = not is_sampled or first_arms[identify_samples(arm)] == arm.name
        return _add_arm_jobs(arm, experiment if has_all_seeds else first_seed, cache, all_jobs)

    with translate_user_errors(experiment.arms):
        check_arms(experiment.arms, add_jobs)
        jobs = align_evaluations(all_jobs, experiment.target, cache)
    arms = tuple({job.arm.name: job.arm for job in jobs}.values())
    # The target refers to the task's metric, so it has no meaning without training.
    target = experiment.target if any(arm.train.mode != "none" for arm in arms) else None
    return Study(experiment.model_copy(update={"arms": arms, "target": target}), tuple(jobs), tuning_study)


def identify_samples(arm: Arm) -> Hashable:
    """Return the settings, apart from the seed, that determine each node's training and test samples."""
    tables = arm.data, arm.evaluate, arm.adversaries, arm.privacy
    return arm.nodes, *(table and table.model_dump_json() for table in tables)


def _add_arm_jobs(arm: Arm, experiment: Experiment, cache: SharedCache, all_jobs: list[JobSpec]) -> list[str]:
    """Build the arm's job for every seed, append the jobs to ``all_jobs``, and return all problems."""
    jobs: list[JobSpec] = []

    def add_job(seed: int) -> None:
        jobs.append(with_stop_target(compose_job(arm, seed, cache), experiment.target))
        _check_graph(jobs[-1])
        check_matrices(jobs[-1])

    problems = collect_seed_problems({seed: partial(add_job, seed) for seed in experiment.seeds})
    problems += find_stop_problems(arm, experiment.target)
    if not jobs:
        return problems
    first = jobs[0]  # the remaining checks do not depend on the seed
    data_problems: list[str] = []
    collect_problems(data_problems, first.training.task.check)
    if not data_problems:  # The task may have refused a model that is too large to be split.
        collect_problems(data_problems, partial(check_model, first))
    problems += [registry.prefix_problem("data", text) for text in data_problems]
    collect_problems(problems, partial(check_duration, first))
    if not problems:
        collect_problems(problems, partial(check_messages, first))
    collect_problems(problems, partial(_check_training, first))
    if experiment.target is not None and not first.training.untrained:
        problems += _find_target_problems(experiment.target, first.world.outline.metric.name)
    collect_problems(problems, partial(read_input_files, arm))
    all_jobs += jobs
    return problems


_ADVANCED_TRAIN_KEYS = {"optimizer", "optimizer_state", "schedule", "clip_norm", "drop_last", "precision"}


def _check_training(job: JobSpec) -> None:
    """Raise ConfigError for optimizer settings that torch or the job's task does not support."""
    sgd, name, task = job.training.sgd, job.arm.data.name, job.training.task
    if job.training.untrained or (sgd.plain and not sgd.drop_last):
        return
    task = task.task if isinstance(task, StateExchangingTask) else task
    if isinstance(task, PartlyExchanged):
        check_optimizer(sgd, {len(shape) for _, shape in task.parameters()})
        return
    if registry.custom_module_name(name) is None:
        train = job.arm.train.model_dump(include=_ADVANCED_TRAIN_KEYS, exclude_defaults=True)
        key, value = next(iter(train.items()))
        expectation = f"task {format_toml_value(name)} supports only plain SGD"
        raise ConfigError(format_problem(f"train.{key}", value, expectation, "remove it"))
    check_optimizer(sgd)


def _check_graph(job: JobSpec) -> None:
    """Raise ConfigError if the job's topology cannot be generated, or does not suit its aggregation rule.

    A robust aggregation rule (the setting ``mix``) may need a minimum number of models, so each node needs
    enough neighbors. For an asynchronous algorithm, only the mean number of models that a node receives per
    round is checked.
    """
    arm, topology = job.arm, job.world.topology
    averages_asynchronously = not job.world.synchronous and not has_aggregating_server(arm)
    if arm.mix is not None and averages_asynchronously and (traffic := estimate_traffic(job)) is not None:
        counts = {1 + round(traffic.models)}
        run_isolated(arm, partial(check_model_counts, arm.mix, counts, needs_majority=True))
    if topology is None:
        return
    try:
        topology.targets(0, 0, 0)  # random graphs are drawn on first use
    except ConfigError as error:
        raise ConfigError([registry.prefix_problem("topology", text) for text in error.problems]) from error
    if arm.mix is not None and job.world.synchronous:
        nodes = range(0, arm.nodes, -(-arm.nodes // SAMPLED_NODES))
        fragments = range(min(SAMPLED_FRAGMENTS, arm.fragments.count))
        sources = (topology.sources(i, t, k) for t, i, k in product(range(SAMPLED_ROUNDS), nodes, fragments))
        run_isolated(arm, partial(check_model_counts, arm.mix, {1 + len(each) for each in sources if each}))


_POSITIVE_METRICS = frozenset(["rmse", "loss", "distance"])


def _find_target_problems(target: float, metric: str) -> Iterator[str]:
    """Yield a problem if ``target`` is outside the range of a built-in metric.

    Custom metrics are not checked, because they may have any range.
    """
    if metric == "acc" and not 0 < target <= 1:
        yield format_problem(
            "target", target, "an accuracy target must be above 0 and at most 1", "use for example 0.8"
        )
    if metric in _POSITIVE_METRICS and target <= 0:
        yield format_problem(
            "target", target, f"a target for {metric} must be above 0", "use for example 1.25"
        )
