"""Decide which arms use the top-level graph of an experiment file, and which use the default graph."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from decentral.errors import ConfigError, Problem, format_problem, format_toml_value
from decentral.launch.experiment.schema import (
    UNNAMED_GRAPH,
    Arm,
    Component,
    Draft,
    Experiment,
    split_sweep_keys,
)
from decentral.launch.experiment.shared_graph import (
    GraphUse,
    apply_default_graph,
    find_graph_use,
    remove_graph,
)
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.problems import collect_problems

_NO_GRAPH = Component(name="none")


def assign_graphs(experiment: Experiment, draft: Draft) -> Experiment:
    """Return ``experiment`` with the graph that each arm uses. ``check_graph_choice`` refuses unclear cases.

    An arm keeps its own graph, and loses the top-level graph if its algorithm cannot use it. If no arm can
    use the file's graph, the arms without a server keep it, so that ``compose_job`` reports the mistake.
    """
    uses = _list_uses(experiment)
    is_usable = not uses.isdisjoint(["required", "optional"])

    def assign(arm: Arm) -> Arm:
        origin = draft.graph_origins[experiment.find_base_name(arm)]
        if origin == "none" or arm.topology == _NO_GRAPH:
            return remove_graph(arm)
        if not _has_named_graph(arm):
            return apply_default_graph(arm)
        use = find_graph_use(arm.algorithm)
        if origin == "arm" or use == "required":
            return arm
        if _is_unclear(use, origin, uses):
            return remove_graph(arm)
        is_mistake = not is_usable and use != "server" and _has_all_arms(draft)
        return arm if use == "optional" or is_mistake else remove_graph(arm)

    return experiment.model_copy(update={"arms": tuple(map(assign, experiment.arms))})


def check_graph_choice(experiment: Experiment, draft: Draft) -> None:
    """Raise ConfigError if it is unclear whether an arm is meant to use a graph.

    ``experiment`` has the arms of ``draft`` before ``assign_graphs``.
    """
    uses = _list_uses(experiment)
    problems: dict[tuple[str, str], str] = {}
    for arm in experiment.arms:
        base = experiment.find_base_name(arm)
        use, origin = find_graph_use(arm.algorithm), draft.graph_origins[base]
        key = base, arm.algorithm.name
        if key not in problems and _has_named_graph(arm) and _is_unclear(use, origin, uses):
            problems[key] = _describe_ambiguity(arm, base, use, draft).in_arm(f'arm "{base}"')
    if messages := [*problems.values(), *dict.fromkeys(_find_unused_settings(experiment, draft))]:
        raise ConfigError(messages)


def _has_all_arms(draft: Draft) -> bool:
    """Return whether ``draft`` has all the arms for which its top-level graph may be meant."""
    return draft.like is None and not draft.is_partial


def _list_uses(experiment: Experiment) -> set[GraphUse]:
    return {find_graph_use(arm.algorithm) for arm in experiment.arms}


def _has_named_graph(arm: Arm) -> bool:
    return arm.topology is not None and arm.topology != _NO_GRAPH and arm.topology.name != UNNAMED_GRAPH


def _is_unclear(use: GraphUse, origin: str, uses: set[GraphUse]) -> bool:
    """Return whether an algorithm may or may not be meant to use a graph that the layer ``origin`` names.

    ``uses`` says what the algorithms of all arms do with a graph.
    """
    if use == "optional":
        return origin == "like" or (origin == "file" and "required" in uses)
    return use == "undeclared" and origin != "arm" and not uses.isdisjoint(["required", "optional"])


def _describe_ambiguity(arm: Arm, base: str, use: GraphUse, draft: Draft) -> Problem:
    """Return the problem that ``arm``, named ``base`` in the file, may be meant to use the shared graph."""
    assert arm.topology is not None
    name = format_toml_value(arm.algorithm.name)

    def describe_line(graph: str) -> str:
        if draft.inherits_arms:
            return f"pass --set 'arm.{format_toml_value(base)}.topology={graph}'"
        return f"write topology = {format_toml_value(graph)} in this arm"

    advice = f"to let nodes send to any node, {describe_line('none')}"
    if use == "undeclared":
        problem = f"algorithm {name} would ignore this top-level graph, which other arms can use"
        advice += (
            ". To use the graph, give the class a field named topology, and choose from "
            "node.partners(self.topology)"
        )
    elif obstacles := _list_graph_problems(arm, draft.seeds[0]):
        problem = f"algorithm {name} cannot use this top-level graph ({obstacles[0].cause})"
    else:
        problem = f"algorithm {name} can run with or without this top-level graph"
        advice += f". To use the graph, {describe_line(arm.topology.name)}"
    if any(key in ("algorithm", "algorithm.name") for line in draft.sweep for key in split_sweep_keys(line)):
        advice = f"move the algorithm from the sweep to its own [[arm]]. Then, {advice}"
    return format_problem("topology", arm.topology.name, problem, advice)


def _list_graph_problems(arm: Arm, seed: int) -> list[Problem]:
    """Return the problems that ``arm`` has only because of its graph."""
    with_graph: list[str] = []
    without_graph: list[str] = []
    collect_problems(with_graph, partial(compose_job, arm, seed))
    collect_problems(without_graph, partial(compose_job, remove_graph(arm), seed))
    return [Problem.of(text) for text in with_graph if text not in without_graph]


def _find_unused_settings(experiment: Experiment, draft: Draft) -> Iterator[str]:
    """Yield a problem for settings without a graph's name that are meant for no arm with a default graph."""
    is_needed = "required" in _list_uses(experiment)
    for arm in experiment.arms:
        if arm.topology is None or arm.topology.name != UNNAMED_GRAPH:
            continue
        base = experiment.find_base_name(arm)
        advice = 'remove these keys, or name a graph, as in topology.name = "ring"'
        if draft.graph_origins[base] == "arm" and find_graph_use(arm.algorithm) != "required":
            problem = f"algorithm {format_toml_value(arm.algorithm.name)} has no default graph for these keys"
            yield format_problem("topology", arm.topology.settings, problem, advice).in_arm(f'arm "{base}"')
        elif not is_needed and _has_all_arms(draft):
            problem = "these keys change the default graph, but no algorithm needs a graph"
            yield format_problem("topology", arm.topology.settings, problem, advice)
