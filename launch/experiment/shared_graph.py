"""Find out what an algorithm does with a graph, and name the default graph of one that needs a graph."""

from __future__ import annotations

from typing import Literal

from decentral.errors import ConfigError
from decentral.launch.experiment import registry
from decentral.launch.experiment.algorithm_traits import read_class_traits
from decentral.launch.experiment.schema import UNNAMED_GRAPH, Arm, Component

GraphUse = Literal["required", "optional", "unused", "undeclared", "server"]
"""What an algorithm does with a graph. ``"undeclared"`` is for a custom class that does not say."""


def find_graph_use(algorithm: Component) -> GraphUse:
    """Return what ``algorithm`` does with a graph."""
    try:
        cls = registry.resolve("algorithm", algorithm.name)
    except ConfigError:  # Another check reports the name.
        return "required"
    if "topology" in registry.init_fields(cls):
        return "required" if registry.requires_argument(cls, "topology") else "optional"
    traits = read_class_traits(algorithm)
    if traits.run_server is not None:
        return "server"
    is_custom = registry.custom_module_name(algorithm.name) is not None
    return "undeclared" if is_custom and not traits.declines_topology else "unused"


def apply_default_graph(arm: Arm) -> Arm:
    """Return ``arm`` with the default graph if it needs a graph and has no named one.

    Settings without a graph's name, such as ``topology.degree``, apply only to the default graph.
    """
    graph = arm.topology or Component(name=UNNAMED_GRAPH)
    if graph.name != UNNAMED_GRAPH:
        return arm
    if find_graph_use(arm.algorithm) != "required":
        return remove_graph(arm)
    name = read_class_traits(arm.algorithm).default_graph
    return arm.model_copy(update={"topology": graph.model_copy(update={"name": name})})


def remove_graph(arm: Arm) -> Arm:
    """Return ``arm`` without a graph."""
    return arm.model_copy(update={"topology": None})
