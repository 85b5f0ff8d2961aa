"""Read-only copies of a model in fragment order. All receivers of a fragment share its values."""

from __future__ import annotations

from functools import partial

import numpy as np

from decentral import FloatArray
from decentral.buffers import Allocator
from decentral.fragments import FragmentMap, Fragments
from decentral.node.postponed import PostponedWork


class JoinedCopy:
    """One vector, whose slices are the fragments. A single fragment keeps the whole vector alive."""

    def __init__(
        self, x: FloatArray, fragments: FragmentMap, allocate: Allocator, postponed: PostponedWork
    ) -> None:
        self.fragments = fragments
        (self._vector,) = allocate([len(x)])
        postponed.fill(self._vector, partial(fragments.gather, x))

    def get_fragment(self, k: int) -> FloatArray:
        assert isinstance(self.fragments, Fragments), "only the map of a round has fragments"
        return self._vector[self.fragments.slice(k)]

    def join(self, scratch: FloatArray) -> FloatArray:
        """Return all fragments as one vector. It is ``scratch`` if they have to be copied for this."""
        return self._vector


class SeparateCopies:
    """A vector for each fragment, so that a delayed message keeps only its own fragment alive."""

    def __init__(self, x: FloatArray, fragments: Fragments, allocate: Allocator) -> None:
        self.fragments = fragments
        self._vectors = allocate(fragments.sizes)
        fragments.gather_separately(x, out=self._vectors)
        for vector in self._vectors:
            vector.flags.writeable = False

    def get_fragment(self, k: int) -> FloatArray:
        return self._vectors[k]

    def join(self, scratch: FloatArray) -> FloatArray:
        """Copy all fragments into ``scratch``, and return it."""
        return np.concatenate(self._vectors, out=scratch)
