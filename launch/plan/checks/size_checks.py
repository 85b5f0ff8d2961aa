"""Reject jobs that are too large, before anything large is built (docs/reference/limits.md)."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf, prod

from decentral import INFINITE_NS, NS_PER_S
from decentral.errors import ConfigError, format_problem
from decentral.launch.experiment.algorithm_traits import read_traits
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.limits import MAX_ROUNDS, MAX_TIMER_EVENTS
from decentral.launch.experiment.registry import custom_module_name
from decentral.launch.experiment.schema import Arm
from decentral.launch.experiment.tables import GRAPHS_WITH_DEGREE
from decentral.launch.experiment.traffic import has_irregular_traffic
from decentral.launch.plan.estimates.traffic import estimate_traffic
from decentral.memory_limit import check_memory
from decentral.mixing import Fragmenter
from decentral.topology.graphs import Topology
from decentral.training.interfaces import Outline

# Low estimates of the memory that planning takes.
_BYTES_PER_NODE_PAIR = 32
_BYTES_PER_GRAPH_EDGE = 16
_BYTES_PER_MESSAGE = 200
_BYTES_PER_PARAMETER = 16
_MIN_DRAWN_EDGES = 1024
"""Small dynamic graphs are drawn for many rounds at once."""
_UNIFORM_NETWORKS = ("ideal", "star", "real")
"""The networks that store no value for each pair of nodes."""
_ALL_TO_ALL_ALGORITHMS = ("diloco", "localsgd", "morph")


def check_nodes(arm: Arm) -> None:
    """Raise ConfigError if the arm needs data for all pairs of nodes, and that would not fit in memory."""
    if arm.network.name not in _UNIFORM_NETWORKS:
        alternative = 'the network "star"'
    elif arm.timeline or arm.mobility:
        alternative = "no timeline and no mobility"
    elif arm.algorithm.settings.get("server_latency_ms") is not None:
        alternative = "the default algorithm.server_latency_ms"
    elif arm.topology is not None and arm.topology.name in ("complete", "bipartite"):
        alternative = 'a sparse topology such as "regular"'
    elif arm.run.merge_at_end:
        alternative = "run.merge_at_end = false"
    elif arm.algorithm.name in _ALL_TO_ALL_ALGORITHMS or custom_module_name(arm.algorithm.name):
        alternative = "a built-in algorithm that sends to few nodes"
    else:
        return
    needed_bytes, advice = _BYTES_PER_NODE_PAIR * arm.nodes**2, f"use fewer nodes, or {alternative}"
    check_memory("nodes", arm.nodes, "the links between all pairs of nodes", needed_bytes, advice)


def check_graphs(arm: Arm, topology: Topology | None, fragmenter: Fragmenter, model: Outline) -> None:
    """Raise ConfigError if there are too many fragments, or a random topology would not fit in memory."""
    if fragmenter.count > model.entries:
        fragmenter.split([prod(shape) for _, shape in model.shapes])  # Raises before it builds the map.
    if arm.topology is None or arm.topology.name not in GRAPHS_WITH_DEGREE:
        return
    graphs = fragmenter.count if getattr(topology, "per_fragment", arm.topology.name == "vn_regular") else 1
    degree = arm.topology.settings["degree"]
    edges = max(arm.nodes * degree, _MIN_DRAWN_EDGES if getattr(topology, "dynamic", False) else 0)
    key, value = ("fragments.count", graphs) if graphs > degree else ("topology.degree", degree)
    advice = "use fewer fragments, a smaller degree or fewer nodes"
    check_memory(key, value, "the random graphs", _BYTES_PER_GRAPH_EDGE * graphs * edges, advice)


def check_messages(job: JobSpec) -> None:
    """Raise ConfigError if the messages of one round would not fit in memory.

    Traffic that would have to be measured is not checked, because the measurement needs that memory itself.
    """
    if has_irregular_traffic(job.arm) or (traffic := estimate_traffic(job)) is None:
        return
    count = round(job.arm.nodes * traffic.messages)
    description, advice = f"the {count:,} messages of a round", "use fewer nodes, recipients or fragments"
    check_memory("nodes", job.arm.nodes, description, _BYTES_PER_MESSAGE * count, advice)


def check_model(job: JobSpec) -> None:
    """Raise ConfigError if the job's model cannot be split into its fragments, or is too large to split."""
    model = job.world.outline
    needed_bytes, advice = _BYTES_PER_PARAMETER * model.entries, "use a smaller model"
    check_memory("data.name", job.arm.data.name, "an index of the model's parameters", needed_bytes, advice)
    fragmenter = job.world.fragmenter
    sizes = [prod(shape) for _, shape in model.shapes]
    # A split takes seconds for a large model. The default map cannot fail if one tensor fills all fragments.
    if fragmenter.map != "per_tensor" or fragmenter.count > max(sizes, default=0):
        fragmenter.split(sizes)


def check_duration(job: JobSpec) -> None:
    """Raise ConfigError if the job has so many rounds or periodic events that it would never end."""
    settings, compute = job.arm.run, job.world.compute
    if job.round_bound > MAX_ROUNDS:
        key = "max_rounds" if job.round_bound == settings.max_rounds else "time_limit_s"
        problem = f"a node would run more than {MAX_ROUNDS:,} rounds"
        raise ConfigError(format_problem(f"run.{key}", getattr(settings, key), problem, "use a shorter job"))
    if job.depends_on_machine_speed:
        return
    round_s, limit_s = compute.nominal_ns / NS_PER_S, settings.time_limit_s or inf
    slowest_s = round_s * float(compute.factors.max())
    if job.arm.algorithm.name == "epidemic_timeout":
        slowest_s += job.arm.algorithm.settings["timeout_s"]
    duration_s = min((settings.max_rounds or inf) * slowest_s, limit_s)
    if duration_s * NS_PER_S >= INFINITE_NS:
        problem = f"the job would last {duration_s:.3g} s, which is more than the emulated clock can count"
        advice = "use fewer or shorter rounds"
        raise ConfigError(format_problem("run.max_rounds", settings.max_rounds, problem, advice))
    rounds = min(settings.max_rounds or inf, limit_s / round_s)
    for key, value, interval_s in _timers(job):
        if duration_s > max(MAX_TIMER_EVENTS, rounds + 1) * interval_s:
            problem = (
                f"this interval repeats more than {MAX_TIMER_EVENTS:,} times in a job of {duration_s:.3g} s"
            )
            raise ConfigError(format_problem(key, value, problem, "use a longer interval or a shorter job"))


def _timers(job: JobSpec) -> Iterator[tuple[str, float, float]]:
    """Yield the key, the value and the interval in seconds of each setting that triggers periodic events."""
    settings, recipe = job.arm.run, job.world.recipe
    if settings.test_every_s is None:
        round_s = job.world.compute.nominal_ns / NS_PER_S
        yield "run.test_after", settings.test_after, settings.test_after * round_s
    else:
        yield "run.test_every_s", settings.test_every_s, settings.test_every_s
    field = read_traits(recipe.cls).volume_every
    if field and (interval_s := recipe.settings.get(field)):
        yield f"algorithm.{field}", interval_s, interval_s
