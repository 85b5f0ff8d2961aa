"""The mean over all nodes, by an all-reduce of ordinary messages."""

from __future__ import annotations

import numpy as np

from decentral import AnyArray
from decentral.messages import Message
from decentral.node.node import Node


def mean_of_all(node: Node, t: int, values: AnyArray) -> Message:
    """The mean of all nodes' ``values`` of round ``t``, as a message for ``node.update``.

    Every node averages one of n parts of the vector and sends the mean to all others. So a node sends
    2 (n - 1) / n vectors, in two steps, and all get the same bits. The messages are those of rounds 2t and
    2t + 1.

    A part whose node is lost stays as it is here. Who averages what changes with ``t``, so the next round
    makes up for it. An adversary falsifies the mean that it sends, too.

    Args:
        node: any node of a synchronous algorithm; all must call this in round ``t``.
        t: the round.
        values: shape (d,). The mean has their dtype, or float32 if they are integers or booleans.
    """
    parts = np.array_split(values, node.n)
    others = np.roll(node.peers, -node.id).tolist()  # not all to the same node at first
    of = [(j + t) % node.n for j in range(node.n)]
    """Which part each node averages."""
    node.send([(j, node.model_message(2 * t, parts[of[j]])._replace(fragment=of[j])) for j in others])
    received = node.receive(2 * t, [(j, of[node.id]) for j in others], then_steps=0)
    own = np.stack([parts[of[node.id]], *(each.values for each in received)])
    dtype = own.dtype if np.issubdtype(own.dtype, np.inexact) else np.dtype(np.float32)
    mean = node.model_message(
        2 * t + 1, own.mean(axis=0, dtype=np.result_type(dtype, np.float64)).astype(dtype)
    )
    for each in (mean, *node.exchange(2 * t + 1, [(j, mean) for j in others], [(j, 0) for j in others])):
        parts[of[each.sender]] = each.values
    return node.model_message(t, np.concatenate(parts))
