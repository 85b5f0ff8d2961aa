"""Select the links of a few nodes in an (n, n) matrix, so that a change need not visit the other links."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray

from decentral import AnyArray, IntArray

Mask: TypeAlias = NDArray[np.bool_]
_ALL = slice(None)


class Block(NamedTuple):
    """An index for some whole rows of a matrix, for some whole columns, or for the whole matrix."""

    senders: IntArray | slice
    receivers: IntArray | slice

    def select_between(self, nodes: Mask, to: Mask) -> Mask:
        """Return which links of this block connect two groups of nodes, in either direction."""
        forth = nodes[self.senders, None] & to[self.receivers]
        back = to[self.senders, None] & nodes[self.receivers]
        return forth | back

    def read_symmetric(self, read_rows: Callable[[IntArray | slice], AnyArray]) -> AnyArray:
        """Return this block of a symmetric matrix, whose rows the function ``read_rows`` computes."""
        if isinstance(self.receivers, slice):
            return read_rows(self.senders)
        return read_rows(self.receivers).T


def list_blocks(nodes: set[int], n: int) -> list[Block]:
    """Return blocks that contain all links from and to ``nodes``. The blocks may overlap."""
    if not nodes:
        return []
    if 2 * len(nodes) >= n:
        return [Block(_ALL, _ALL)]
    indices = np.array([*nodes])
    return [Block(indices, _ALL), Block(_ALL, indices)]
