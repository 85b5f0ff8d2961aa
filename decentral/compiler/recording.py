"""Trace tensor operations once, and replay them without the Python code that called them.

A step of a small model spends most of its time in the module's Python code, autograd and vmap, not in
arithmetic. torch's ``make_fx`` can trace too, but it imports torch's compiler, which takes more time than
most runs would save.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import getitem
from typing import Any, TypeAlias

import torch
from torch.fx import Graph, GraphModule, Node, map_arg
from torch.utils._pytree import tree_leaves, tree_map

from decentral.compiler.dispatch_mode import DispatchMode

Tensors: TypeAlias = Sequence[torch.Tensor]


def record(function: Callable[..., Tensors], *inputs: torch.Tensor) -> Callable[..., Tensors]:
    """Trace ``function`` and return a faster callable that gives bit-identical results.

    The callable accepts tensors with the same shapes as ``inputs``.

    Args:
        function: the function to trace. Its control flow may depend on the shapes of tensors, but not on
            their values. Tensors that it uses besides its arguments must not change.
        inputs: example arguments for ``function``.
    """
    constants, graph = trace_graph(function, *inputs)
    recorded = GraphModule(constants, graph)
    recorded.graph.eliminate_dead_code()
    _precompute_ranges(recorded)
    recorded.graph.eliminate_dead_code()
    recorded.recompile()
    return recorded


def _precompute_ranges(recorded: GraphModule) -> None:
    """Replace the results of ``arange`` and their views with constants, unless a replay may change them."""
    graph = recorded.graph
    operations = [node for node in graph.nodes if hasattr(node.target, "_schema")]
    changed_types = {node.meta.get("dtype") for node in operations if node.target._schema.is_mutable}
    if None in changed_types:  # An operation changes several tensors.
        return
    values: dict[Node, torch.Tensor] = {}
    for node in operations:
        if "dtype" not in node.meta or node.meta["dtype"] in changed_types:
            continue
        is_range = node.target.overloadpacket is torch.ops.aten.arange
        if (is_range or node.target.is_view) and all(each in values for each in node.all_input_nodes):
            args, kwargs = map_arg((node.args, node.kwargs), values.__getitem__)
            values[node] = node.target(*args, **kwargs)
    for node, value in values.items():
        name = f"constant_{node.name}"
        recorded.register_buffer(name, value)
        with graph.inserting_before(node):
            node.replace_all_uses_with(graph.get_attr(name))


def trace_graph(function: Callable[..., Tensors], *inputs: torch.Tensor) -> tuple[torch.nn.Module, Graph]:
    """Return a module with the constants of ``function``, and a graph of all its operations, used or not."""
    with _Recorder(inputs) as recorder:
        results = function(*inputs)
    graph = recorder.graph
    graph.output([recorder.node(result) for result in results])
    for node in graph.nodes:
        if node.target is torch.ops.aten.detach.default:  # the graph is never differentiated
            node.replace_all_uses_with(node.args[0])
    return recorder.constants, graph


class _Recorder(DispatchMode):  # type: ignore[no-untyped-call]
    """Intercepts torch's low-level tensor operations and adds each one to a ``torch.fx`` graph.

    It works below autograd and vmap, so it sees the plain operations into which they translate the code.
    """

    def __init__(self, inputs: Tensors) -> None:
        super().__init__()
        self.graph, self.constants = Graph(), torch.nn.Module()
        self._nodes: dict[int, Node] = {}
        self._alive: list[torch.Tensor] = []
        """Keeps all traced tensors alive, because a new tensor could reuse the ``id`` of a freed one."""
        for index, tensor in enumerate(inputs):
            self._register(tensor, self.graph.placeholder(f"given{index}"))

    def __torch_dispatch__(
        self, operation: Any, types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        operands = tree_map(self.node, (tuple(args), kwargs))
        results = operation(*args, **kwargs)
        node = self.graph.call_function(operation, *operands)  # A failed operation must not be replayed.
        tensors = [each for each in tree_leaves(results) if isinstance(each, torch.Tensor)]
        node.meta["values"] = 0 if operation.is_view else sum(each.numel() for each in tensors)
        if isinstance(results, torch.Tensor):
            self._register(results, node)
            node.meta.update(shape=tuple(results.shape), dtype=results.dtype)
        elif isinstance(results, int | float | complex):
            if operation is not torch.ops.aten.is_same_size.default:
                raise RuntimeError(f"its control flow depends on tensor values ({operation})")
        else:
            for index, result in enumerate(results or ()):
                self._register(result, self.graph.call_function(getitem, (node, index)))
        return results

    def node(self, value: Any) -> Any:
        """Return the graph node that produced a tensor. Return any other value unchanged.

        A tensor that no traced operation produced becomes a constant of the graph.
        """
        if not isinstance(value, torch.Tensor):
            return value
        if id(value) not in self._nodes:
            if isinstance(value, torch.nn.Parameter) and value.requires_grad:
                raise RuntimeError("it uses a parameter that is not an attribute of the module")
            name = f"constant{len(self._alive)}"
            setattr(self.constants, name, value)
            self._register(value, self.graph.get_attr(name))
        return self._nodes[id(value)]

    def _register(self, tensor: Any, node: Node) -> None:
        self._alive.append(tensor)
        self._nodes[id(tensor)] = node
