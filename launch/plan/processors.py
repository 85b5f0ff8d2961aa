"""Give the arms of a user's experiment equally fast processors, which need the same time per sample."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from fractions import Fraction
from math import floor, isclose

from decentral import NS_PER_S
from decentral.errors import ConfigError, format_problem, format_toml_value
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import COMPUTE_TIME_KEYS, Arm, DataSettings, Experiment, TrainSettings
from decentral.launch.experiment.tables import Table, look_up
from decentral.launch.experiment.validation import validate_table
from decentral.launch.plan.compose import SharedCache, count_round_samples
from decentral.launch.plan.servers import is_centralized
from decentral.results.reading.scenarios import group_arms
from decentral.topology.models_per_round import choose_models_per_round

_TOLERANCE = 0.01
"""The relative difference up to which two amounts of training, or two speeds, count as equal."""


def fill_in_compute_times(experiment: Experiment, top_level: Table) -> Experiment:
    """Return ``experiment`` with a time per round in each arm for which the user has set no compute time.

    A round with the settings of ``top_level`` takes 1 s, and all arms share its time per sample. An arm's
    time therefore does not depend on the other arms. The times are written into the arms, so they stay the
    same after a resume.

    Raises:
        ConfigError: only some arms have a compute time, or ``top_level`` does not say how much a node trains
            and the arms differ in that amount.
    """
    emulated = [arm for arm in experiment.arms if has_emulated_processors(arm)]
    timed = [arm for arm in emulated if _has_compute_time(arm)]
    untimed = [arm for arm in emulated if not _has_compute_time(arm)]
    if timed and untimed:
        raise ConfigError(_describe_missing_time(experiment, timed[0], untimed[0]))
    untimed += filter(_is_untimed_reference, experiment.arms)
    if not untimed:
        return experiment
    times_s = _choose_round_times_s(untimed, top_level, experiment.seeds[0])

    def fill_in(arm: Arm) -> Arm:
        if arm.name not in times_s:
            return arm
        compute = arm.compute.model_copy(update={"time_per_round": times_s[arm.name]})
        return arm.model_copy(update={"compute": compute})

    return experiment.model_copy(update={"arms": tuple(map(fill_in, experiment.arms))})


def has_emulated_processors(arm: Arm) -> bool:
    """Return whether the arm's nodes train, and ``[compute]`` says how long that takes."""
    with suppress(ConfigError):  # The caller reports an unknown algorithm with the arm's other problems.
        if is_centralized(arm):
            return False
    return arm.run.clock == "virtual" or arm.network.name == "real"


def _is_untimed_reference(arm: Arm) -> bool:
    return arm.run.clock == "virtual" and not has_emulated_processors(arm) and not _has_compute_time(arm)


def _has_compute_time(arm: Arm) -> bool:
    return not arm.compute.model_fields_set.isdisjoint(COMPUTE_TIME_KEYS)


def _describe_missing_time(experiment: Experiment, timed: Arm, untimed: Arm) -> str:
    first, second = experiment.find_base_name(timed), experiment.find_base_name(untimed)
    key = timed.compute.time_key
    problem = (
        f"arm {format_toml_value(first)} has this compute time, but arm {format_toml_value(second)} has none"
    )
    advice = (
        "for equal processors, remove this key; for different processors, give every arm a compute time, "
        "such as compute.time_per_round = 1.0"
    )
    return format_problem(f"compute.{key}", getattr(timed.compute, key), problem, advice)


def _choose_round_times_s(arms: Sequence[Arm], top_level: Table, seed: int) -> dict[str, float]:
    """Return the time per round of each of the ``arms``, by its name."""
    cache = SharedCache()
    reference = _apply_top_level(arms[0], top_level)
    ratios = None
    if reference is not None:
        with suppress(ConfigError):  # Only a sweep or the arms may complete the top-level data.
            ratios = [_compare_samples(arm, reference, seed, cache) for arm in arms]
    if ratios is None:
        _check_equal_samples(arms, seed, cache)
        return {arm.name: 1.0 for arm in arms}
    # Rounding down lets a round that should end exactly at the time limit count.
    times_ns = [max(1, floor(ratio * NS_PER_S)) for ratio in ratios]
    return {arm.name: time_ns / NS_PER_S for arm, time_ns in zip(arms, times_ns, strict=True)}


def _apply_top_level(arm: Arm, top_level: Table) -> Arm | None:
    """Return ``arm`` with the amount of training of ``top_level``, or None if that leaves the amount open."""
    amount = {key: look_up(top_level, f"train.{key}") for key in ("local_steps", "full_epochs", "batch")}
    if amount["batch"] is None and (amount["full_epochs"] or look_up(top_level, "train.mode") == "none"):
        amount["batch"] = 1
    train, _ = validate_table(TrainSettings, {"lr": 0.0, **amount})
    if train is None:
        return None
    if train.full_epochs is None:
        return arm.model_copy(update={"train": train})
    nodes = top_level.get("nodes")
    data, _ = validate_table(DataSettings, top_level.get("data", {}))
    if data is None or not isinstance(nodes, int):
        return None
    return arm.model_copy(update={"train": train, "nodes": nodes, "data": data})


def _compare_samples(arm: Arm, other: Arm, seed: int, cache: SharedCache) -> Fraction:
    """Return how many times as many samples a node trains on per round in ``arm`` as in ``other``.

    The data is read only if the arms cannot be compared without it.
    """
    epochs, other_epochs = arm.train.full_epochs, other.train.full_epochs
    if epochs and other_epochs and (arm.nodes, arm.data) == (other.nodes, other.data):
        return Fraction(str(epochs)) / Fraction(str(other_epochs))
    return count_round_samples(arm, seed, cache) / count_round_samples(other, seed, cache)


def _check_equal_samples(arms: Sequence[Arm], seed: int, cache: SharedCache) -> None:
    """Raise ConfigError unless all ``arms`` train on equally many samples per node and round."""
    ratios = [_compare_samples(arm, arms[0], seed, cache) for arm in arms]
    if isclose(min(ratios), max(ratios), rel_tol=_TOLERANCE):
        return
    idlest = arms[ratios.index(min(ratios))]
    busiest = arms[ratios.index(max(ratios))]
    problem = (
        f"arm {format_toml_value(busiest.name)} trains on {float(max(ratios) / min(ratios)):.3g} times as "
        f"many samples per round as arm {format_toml_value(idlest.name)}, and the top level of the file does "
        "not say which amount takes 1 s"
    )
    sample_s = float(1 / count_round_samples(busiest, seed, cache))
    advice = f"add for example compute.time_per_sample = {sample_s:.3g}"
    raise ConfigError(format_problem("compute.time_per_sample", None, problem, advice))


def check_matched_processors(experiment: Experiment, jobs: Sequence[JobSpec]) -> None:
    """Raise ConfigError if ``match_comm`` without ``recipients`` gives compared arms different processors."""
    matched = {job.arm.name: job for job in jobs if job.seed == experiment.seeds[0] and _is_matched(job)}
    if len(matched) < 2 or all(job.arm.compute.recipients for job in matched.values()):
        return
    cache = SharedCache()
    for _, names in group_arms(experiment.resolved(), list(matched)):
        rivals = [matched[name] for name in names]
        if not all(job.arm.compute.recipients for job in rivals):
            _check_equal_speeds(rivals, cache)


def _is_matched(job: JobSpec) -> bool:
    is_emulated = job.arm.run.clock == "virtual" and not job.world.centralized
    return is_emulated and job.arm.compute.time_per_round == "match_comm"


def _check_equal_speeds(jobs: Sequence[JobSpec], cache: SharedCache) -> None:
    samples = {job: _compare_samples(job.arm, jobs[0].arm, job.seed, cache) for job in jobs}
    costs = {job: float(job.world.compute.nominal_ns / samples[job]) for job in jobs}
    fast = min(jobs, key=costs.__getitem__)
    slow = max(jobs, key=costs.__getitem__)
    if isclose(costs[fast], costs[slow], rel_tol=_TOLERANCE):
        return
    problem = (
        f"the processors of arm {format_toml_value(fast.arm.name)} would be {costs[slow] / costs[fast]:.3g} "
        f"times as fast as those of arm {format_toml_value(slow.arm.name)}"
    )
    recipients = choose_models_per_round(slow.arm.nodes)
    advice = f"for the same time per round in all arms, add compute.recipients = {recipients}"
    if not isclose(samples[fast], samples[slow], rel_tol=_TOLERANCE):
        round_s = slow.world.compute.nominal_ns / NS_PER_S
        sample_s = round_s / count_round_samples(slow.arm, slow.seed, cache)
        advice += f"; for equal processors, replace this key with compute.time_per_sample = {sample_s:.3g}"
    raise ConfigError(format_problem("compute.time_per_round", "match_comm", problem, advice))
