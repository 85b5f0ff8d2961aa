"""Give an arm with a server the same compute time as the arms that it is compared with.

With ``compute.time_per_round = "match_comm"``, an arm's compute time follows from its traffic. A node of
``fedavg`` sends only one model per round, so it would seem to train several times as fast as other nodes.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from decentral import NS_PER_S
from decentral.errors import ConfigError, format_problem, format_toml_value
from decentral.launch.experiment.schema import Arm, Experiment
from decentral.launch.plan.compose import SharedCache, compose_job
from decentral.launch.plan.estimates.traffic import estimate_matched_traffic
from decentral.launch.plan.servers import has_server, is_centralized

_ADVICE = "set compute.recipients for all arms, or use a number of seconds"


def share_compute_times(experiment: Experiment, cache: SharedCache) -> Experiment:
    """Return ``experiment`` with the compute time of another arm filled into each arm that has a server.

    Only arms with ``match_comm`` and without ``compute.recipients`` change. The time comes from the first arm
    without a server that has the same nodes, data, network and compute settings. The result is written into
    the arm's settings, so that it also holds when the job is resumed or reused.

    Raises:
        ConfigError: no setting gives the arm the same compute time as the other arm with every seed, or
            the experiment has ``[tune]`` and the other arms differ in their compute times.
    """
    sources = [arm for arm in experiment.arms if not is_centralized(arm)]
    sources.sort(key=has_server)
    seeds = [*experiment.seeds, *(experiment.tune.seeds if experiment.tune else ())]
    checked: set[str] = set()

    def share(arm: Arm) -> Arm:
        if arm.compute.time_per_round != "match_comm" or arm.compute.recipients or not has_server(arm):
            return arm
        source, *others = [other for other in sources if _scenario(other) == _scenario(arm)] or [arm]
        if source is arm:
            return arm
        if experiment.tune is not None and source.name not in checked:
            checked.add(source.name)
            peers = [other for other in others if has_server(other) == has_server(source)]
            _check_equal_times(arm, [source, *peers], seeds, cache)
        return _copy_compute_time(source, arm, seeds, cache)

    return experiment.model_copy(update={"arms": tuple(map(share, experiment.arms))})


def _scenario(arm: Arm) -> tuple[object, ...]:
    """Return the settings, apart from the traffic, that determine the compute time with ``match_comm``."""
    environment = arm.nodes, arm.data.name, arm.data.settings, arm.train.optimizer_state, arm.network
    return *environment, arm.compute.time_per_round, arm.compute.match_comm


def _check_equal_times(arm: Arm, sources: Sequence[Arm], seeds: Sequence[int], cache: SharedCache) -> None:
    """Raise ConfigError if the ``sources``, whose compute time ``arm`` should get, differ in that time.

    Otherwise, ``arm`` could keep the compute time of a variant that the tuning discards.
    """
    names_by_times: dict[tuple[int, ...], str] = {}
    for source in sources:
        with suppress(ConfigError):  # the caller reports the problems of each arm
            times_ns = tuple(compose_job(source, seed, cache).world.compute.nominal_ns for seed in seeds)
            names_by_times.setdefault(times_ns, format_toml_value(source.name))
    if len(names_by_times) > 1:
        first, second, *_ = names_by_times.values()
        expectation = (
            f"arm {format_toml_value(arm.name)} should have the compute time of the other arms, but that "
            f"time differs between {first} and {second}"
        )
        raise ConfigError(format_problem("compute.time_per_round", "match_comm", expectation, _ADVICE))


def _copy_compute_time(source: Arm, arm: Arm, seeds: Sequence[int], cache: SharedCache) -> Arm:
    """Return ``arm`` with settings that give it the nominal compute time of ``source`` with all ``seeds``."""

    def with_compute(**changes: object) -> Arm:
        return arm.model_copy(update={"compute": arm.compute.model_copy(update=changes)})

    def compute_times_ns(each: Arm) -> list[int]:
        return [compose_job(each, seed, cache).world.compute.nominal_ns for seed in seeds]

    try:
        times_ns = compute_times_ns(source)
        if len(set(times_ns)) == 1:
            return with_compute(time_per_round=times_ns[0] / NS_PER_S) if times_ns[0] else arm
        traffic = estimate_matched_traffic(compose_job(source, seeds[0], cache))
        volume = source.compute.recipients or (1 if traffic is None else max(1, round(traffic.models)))
        if compute_times_ns(matched := with_compute(recipients=volume)) == times_ns:
            return matched
    except ConfigError:  # the caller reports the problems of both arms
        return with_compute(recipients=1)
    expectation = (
        f"arm {format_toml_value(arm.name)} should have the compute time of arm "
        f"{format_toml_value(source.name)}, but that time differs between seeds"
    )
    raise ConfigError(format_problem("compute.time_per_round", "match_comm", expectation, _ADVICE))
