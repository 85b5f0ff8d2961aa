"""Declare what an algorithm may define besides ``run``, and what it does to the model vector."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, Literal

from decentral.errors import ConfigError
from decentral.launch.experiment import registry

if TYPE_CHECKING:
    from decentral.launch.experiment.schema import Component
    from decentral.messages import Message
    from decentral.node import Node
    from decentral.topology.weights import MatrixKind


@dataclass(frozen=True, kw_only=True)
class AlgorithmTraits:
    """The optional members of an algorithm. Each default applies if the algorithm lacks that member.

    Like any component, an algorithm may also define ``hints``, the advice for keys that it does not have.

    Attributes:
        synchronous: whether a node waits for all messages of its round.
        check: raises ``ConfigError`` if the algorithm cannot run on n nodes.
        needs_equal_training: why all nodes need the same learning rate and number of local steps.
        default_fragments: the default of ``fragments.count``. With ``"layers"``, each tensor is a fragment.
        request_timeout_s: how long a node waits for a reply. None means that it waits forever.
        run_server: runs the algorithm's server.
        centralized: whether the server trains on the samples of all nodes.
        evaluates_server: whether the server's model is evaluated instead of the nodes' models. This is the
            default if the server is asynchronous. Otherwise, an algorithm whose clients sit out rounds must
            state it.
        default_graph: the graph that an algorithm which needs one gets by default.
        static: whether the graph is drawn only once by default.
        active: the number of nodes in the graph, if only some nodes take part in a round.
        declines_topology: whether ``topology`` is None, so that nodes are meant to use no graph.
        needs_matrix: the kind of mixing matrix that a built-in algorithm takes from its graph, if any.
        volume: returns the number of models that a node enqueues per round, given n.
        volume_every: the setting that holds the period of ``volume``, if the algorithm sends on a timer.
        models_per_round_key: the key that sets how many models a node sends per round, such as
            ``"topology.degree"`` or ``"algorithm.recipients"``. ``--tune`` searches its values.
        irregular_traffic: whether ``volume`` is None, so that the traffic does not follow from the graph.
        kept_models: the memory that a node needs beyond plain averaging, in models.
        only_reads_messages: whether the algorithm never writes to a message, and so needs no copies. All
            built-in algorithms only read. A subclass does not inherit this trait, because it adds code.
        uses_torch: whether the algorithm passes PyTorch functions to ``node.compute`` or ``node.train``.
        measures_links: whether the algorithm reads ``Message.arrived_ns`` or ``node.traffic_to``.
        keeps_rounds: whether an asynchronous algorithm reads messages with ``InQueue.take_round``.
        overshoots: whether the algorithm steps beyond the average of the models, as with outer momentum.
        overlaps_exchanges: whether a node averages with several partners at once and adds up the changes.
        sparsifies: whether the algorithm chooses single values to send, instead of whole fragments.
        resample: whether the fragments change in every round.
        weights: how the models are weighted. With ``"samples"``, nodes reveal their numbers of samples.
        no_mix: why a robust aggregation rule cannot replace the algorithm's mean.
        models_in: returns the models in received messages. None means that messages are not models.
        anonymous: whether the sender of a message is hidden from its receiver.
    """

    synchronous: bool = False
    check: Callable[[int], None] | None = None
    needs_equal_training: str | None = None
    default_fragments: int | Literal["layers"] = 1
    request_timeout_s: float | None = 0.0

    run_server: Callable[[Node], None] | None = None
    centralized: bool = False
    evaluates_server: bool = False

    default_graph: str = "regular"
    static: bool = False
    active: int | None = None
    declines_topology: bool = False
    needs_matrix: MatrixKind | None = None

    volume: Callable[[int], float] | None = None
    volume_every: str | None = None
    models_per_round_key: str | None = None
    irregular_traffic: bool = False
    kept_models: int = 0
    only_reads_messages: bool = False
    uses_torch: bool = False
    measures_links: bool = False
    keeps_rounds: bool = False

    overshoots: bool = False
    overlaps_exchanges: bool = False
    sparsifies: bool = False
    resample: bool = False
    weights: object = None
    no_mix: str = "does not have the field `mix: Mixer = average`"

    models_in: Callable[[Sequence[Message]], Sequence[Message]] | None = tuple
    anonymous: bool = False


def is_built_in(cls: type) -> bool:
    """Return whether the algorithm ``cls`` is part of decentral. A user's subclass is not."""
    return cls.__module__.startswith("decentral.nodes.")


def read_traits(algorithm: object, **settings: Any) -> AlgorithmTraits:
    """Return the traits of an algorithm. ``settings`` replace its members of the same names."""
    names = [field.name for field in fields(AlgorithmTraits)]
    members = {name: getattr(algorithm, name) for name in names if hasattr(algorithm, name)}
    members["declines_topology"] = getattr(algorithm, "topology", ...) is None
    members["irregular_traffic"] = getattr(algorithm, "volume", ...) is None
    cls = algorithm if isinstance(algorithm, type) else type(algorithm)
    if "only_reads_messages" not in vars(cls):
        members["only_reads_messages"] = is_built_in(cls)
    if members.get("run_server") is not None and not members.get("synchronous"):
        members.setdefault("evaluates_server", True)
    return AlgorithmTraits(**members | settings)


def read_class_traits(component: Component) -> AlgorithmTraits:
    """Return the traits that are known before the algorithm is built: its class variables and ``active``.

    An invalid name gives the defaults, because another check reports it.
    """
    try:
        cls = registry.resolve("algorithm", component.name)
    except ConfigError:
        return AlgorithmTraits()
    active = component.settings.get("active")
    if type(active) is not int or "active" not in registry.init_fields(cls):
        active = None
    return read_traits(cls, active=active)
