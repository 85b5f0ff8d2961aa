"""Choose the defaults that depend on the size of a job: its models per round, fragments and stragglers.

With these defaults, every algorithm may send the same number of models per round. The chosen values are
written into the arm, so that ``resolved.json`` stores them.
"""

from __future__ import annotations

from contextlib import suppress
from math import prod

from decentral.errors import ConfigError
from decentral.launch.experiment import registry
from decentral.launch.experiment.algorithm_traits import read_class_traits
from decentral.launch.experiment.schema import Arm, Component, Kind
from decentral.network.presets import Star
from decentral.topology.graphs import Topology, count_peers
from decentral.topology.models_per_round import choose_models_per_round
from decentral.training.interfaces import Outline


def choose_fragment_count(arm: Arm, model: Outline) -> Arm:
    """Return ``arm`` with its algorithm's number of fragments, unless the user has set one."""
    count = read_class_traits(arm.algorithm).default_fragments
    if count == 1 or "count" in arm.fragments.model_fields_set:
        return arm
    tensors = model.shapes[: len(model.shapes) - len(model.follows)]  # Optimizer state is not split.
    sizes = [prod(shape) for _, shape in tensors]
    if count == "layers":
        count = len(sizes)
        if "map" not in arm.fragments.model_fields_set:
            fragments = arm.fragments.model_copy(update={"map": "per_layer"})
            arm = arm.model_copy(update={"fragments": fragments})
    limits = {"per_layer": len(sizes), "per_tensor": max(sizes, default=1)}
    limit = limits.get(arm.fragments.map, sum(sizes))  # With more fragments, some would be empty.
    fragments = arm.fragments.model_copy(update={"count": min(count, limit)})
    return arm.model_copy(update={"fragments": fragments})


def choose_degree(arm: Arm) -> Arm:
    """Return ``arm`` with the degree J for its graph, unless the graph has a degree or needs none."""
    if arm.topology is None or (key := _find_open_setting("topology", arm.topology)) is None:
        return arm
    degree = choose_models_per_round(count_vertices(arm))
    if arm.topology.name == "small_world":
        degree += degree % 2  # Its lattice has equally many neighbors on both sides.
    return arm.with_settings({"topology": arm.topology.settings | {key: degree}})


def count_vertices(arm: Arm) -> int:
    """Return the size of the arm's graph. If only some nodes are active at a time, it has only these."""
    active = read_class_traits(arm.algorithm).active
    return arm.nodes if active is None else active


def choose_recipients(arm: Arm, topology: Topology | None) -> Arm:
    """Return ``arm`` with J for its algorithm's recipients or exchanges, unless the user has set them."""
    if (key := _find_open_setting("algorithm", arm.algorithm)) is None:
        return arm
    limits = [choose_models_per_round(arm.nodes)]
    if key == "exchanges":  # A node exchanges at most once per step, and may meet a peer several times.
        limits += arm.train.step_counts
    elif topology is not None:
        # The nominal degree of a random graph is the same for all seeds, as the arm's settings must be.
        limits.append(getattr(topology, "degree", None) or max(count_peers(arm.nodes, topology)))
    return arm.with_settings({"algorithm": arm.algorithm.settings | {key: min(limits)}})


def choose_straggler_spread(arm: Arm, preset: object) -> Arm:
    """Return ``arm`` with the standard deviation that its network ``preset`` gives the stragglers."""
    if not isinstance(preset, Star) or not preset.stragglers:
        return arm
    return arm.with_settings({"network": arm.network.settings | {"sd_mbps": preset.straggler_sd_mbps}})


def _find_open_setting(kind: Kind, component: Component) -> str | None:
    """Return the component's setting for the models per round, if the user has left it out."""
    with suppress(ConfigError):  # The caller reports an invalid component.
        key = registry.find_chosen_setting(kind, registry.resolve(kind, component.name))
        if key not in component.settings:
            return key
    return None


def list_chosen_values(written: Arm, chosen: Arm) -> dict[str, float]:
    """Return the values that the functions above have added to the arm ``written``, by their dotted keys."""
    values: dict[str, float] = {}
    for kind, component in chosen.components.items():
        for key in component.settings.keys() - written.components[kind].settings.keys():
            values[f"{kind}.{key}"] = component.settings[key]
    if chosen.fragments.count != written.fragments.count:
        values["fragments.count"] = chosen.fragments.count
    return values
