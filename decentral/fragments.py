"""Split a model into fragments, the subsets of its parameters that are sent as separate messages.

A fragment map C: [d] -> [K] assigns each of the d parameters to one of K fragments (algorithms.md 1.2;
DivShare Algorithm 2; Mosaic section 3). All nodes draw the map from the same random stream, so a message
carries only a fragment number and no indices. Every message also carries ``Fragments.map_hash``, which the
receiver checks. Otherwise, two nodes with different maps would silently corrupt each other's models.
"""

from __future__ import annotations

import hashlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import groupby, pairwise
from operator import attrgetter
from typing import ClassVar, Literal, NamedTuple, NoReturn, TypeAlias
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import ArrayLike

from decentral import FloatArray, IntArray
from decentral.buffers import CACHED_SIZE
from decentral.errors import ConfigError, RunFailed
from decentral.messages import Message
from decentral.seeding import Seeds


class Part(NamedTuple):
    """A fragment of another node's model that was received, together with its position in the model.

    ``where`` selects the parameters that ``values`` belongs to. It is a slice if the parameter vector is
    reordered so that each fragment is contiguous. In the order of ``node.x``, it can be an array of indices.
    """

    sender: int
    fragment: int
    where: slice | IntArray
    values: FloatArray


MapName: TypeAlias = Literal["per_tensor", "global", "contiguous", "per_layer"]
_MIN_PIECE_SIZE = 1024
"""Gathering fewer values at a time would cost more in calls than it saves in memory accesses."""
_CACHED_MAPS = 8
"""Messages of only a few rounds are in transit at a time, and each map takes 8 bytes per parameter."""


class Fragments:
    """An immutable fragment map, which divides the d parameters of a model into K non-empty fragments.

    ``gather`` reorders a model into *fragment order*, in which the parameters of each fragment are adjacent.
    Sending or aggregating a fragment then needs only a slice of that vector.

    Args:
        order: The parameter indices in fragment order, a permutation of 0 to d - 1.
        bounds: K + 1 ascending positions in ``order``. Fragment k is ``order[bounds[k]:bounds[k+1]]``.
    """

    def __init__(self, order: IntArray, bounds: Sequence[int]) -> None:
        self._d = int(order.size)
        self.keeps_order = bool((order[1:] > order[:-1]).all())
        """Whether fragment order is the model's own order."""
        self._order = None if self.keeps_order else order
        self._inverse_order: IntArray | None = None
        self._slices = tuple(slice(a, b) for a, b in pairwise(bounds))
        self.sizes = tuple(b - a for a, b in pairwise(bounds))
        """The number of parameters in each fragment."""
        self._pieces = _count_pieces(bounds)
        digest = hashlib.blake2b(digest_size=8, person=b"fragments")
        digest.update(np.asarray(bounds, dtype="<i8").tobytes())
        digest.update(np.ascontiguousarray(order, dtype="<i8").data)
        self.map_hash = digest.digest()
        """An 8-byte hash of the map. Two maps have the same hash only if they are equal, barring collisions.
        """

    @property
    def d(self) -> int:
        """The number of parameters."""
        return self._d

    def __len__(self) -> int:
        """Return K, the number of fragments."""
        return len(self._slices)

    def at(self, round: int) -> Fragments:
        """Return the map of the given round. Only a map from a function differs between rounds."""
        del round
        return self

    def slice(self, k: int) -> slice:
        """Return the slice of fragment ``k`` in a parameter vector that ``gather`` sorted by fragment."""
        return self._slices[k]

    def parts(self, received: Sequence[Message]) -> list[Part]:
        """Return the sender, fragment number, position and values of each received message, as a ``Part``.

        The position is the fragment's slice of a parameter vector that ``gather`` has sorted by fragment.
        """
        return [
            Part(message.sender, message.fragment, self._slices[message.fragment], message.values)
            for message in received
        ]

    def indices(self, k: int) -> IntArray:
        """Return the indices of the parameters in fragment ``k``, as a vector."""
        where = self._slices[k]
        return np.arange(where.start, where.stop) if self._order is None else self._order[where]

    def prepare(self) -> Fragments:
        """Precompute the permutation with which ``scatter`` restores the original parameter order.

        Return this object.
        """
        if self._inverse_order is None and self._order is not None:
            self._inverse_order = np.empty_like(self._order)
            self._inverse_order[self._order] = np.arange(self.d)
        return self

    def gather(self, x: FloatArray, out: FloatArray | None = None) -> FloatArray:
        """Return a copy of the model ``x``, shape (d,), reordered so that each fragment is contiguous.

        The copy is written to ``out``, if that vector is given.
        """
        if out is None:
            return x.copy() if self._order is None else x.take(self._order)
        if self._order is None:
            out[:] = x
        elif self._pieces == 1:
            _take(x, self._order, out)
        else:
            self.gather_separately(x, [out[where] for where in self._slices])
        return out

    def gather_separately(self, x: FloatArray, out: Sequence[FloatArray]) -> None:
        """Copy each fragment k of the model ``x`` to the vector ``out[k]``."""
        if self._order is None:
            for where, vector in zip(self._slices, out, strict=True):
                vector[:] = x[where]
            return
        for piece in range(self._pieces):
            for where, vector in zip(self._slices, out, strict=True):
                start = len(vector) * piece // self._pieces
                stop = len(vector) * (piece + 1) // self._pieces
                _take(x, self._order[where.start + start : where.start + stop], vector[start:stop])

    def scatter(self, ordered: FloatArray, x: FloatArray) -> None:
        """Copy the parameters from ``ordered`` into ``x``, and restore their original order.

        ``ordered`` is sorted by fragment, as ``gather`` returns it.
        """
        inverse_order = self.prepare()._inverse_order
        # Reading through the inverse permutation is twice as fast as an indexed write.
        if inverse_order is None:
            x[:] = ordered
        elif ordered.shape == x.shape == (self.d,) and ordered.dtype == x.dtype:
            _take(ordered, inverse_order, x)
        else:
            x[:] = ordered.take(inverse_order)


def _take(x: FloatArray, indices: IntArray, out: FloatArray) -> None:
    """Set ``out = x[indices]`` for valid indices. In its default mode, NumPy would first copy ``out``."""
    x.take(indices, out=out, mode="wrap")


def _count_pieces(bounds: Sequence[int]) -> int:
    """Return in how many pieces each fragment should be gathered.

    A shuffled fragment has parameters from all over the model. Pieces with the same number come from about
    the same part of the model, so gathering them together reads the model from memory only once.
    """
    d = bounds[-1]
    return max(1, min(2 * d // CACHED_SIZE, d // (len(bounds) * _MIN_PIECE_SIZE)))


@dataclass(frozen=True, kw_only=True)
class Fragmenter:
    """Describes how a model is split into K fragments. Pass it to ``node.fragments``.

    Args:
        count: K, the number of fragments.
        map: How parameters are assigned to fragments, as in the key ``fragments.map``
            (docs/reference/keys.md#fragments).
        seeds: The random streams of the job.
        follows: Keeps optimizer state in the same fragment as its parameters. For each of the last
            ``len(follows)`` tensors, it gives the index of another tensor whose split is copied.
    """

    count: int
    map: MapName = "per_tensor"
    seeds: Seeds
    follows: tuple[int, ...] = ()

    def split(self, sizes: Sequence[int], round: int | None = None) -> Fragments:
        """Assign each parameter of a model to a fragment, and return this assignment.

        Calls with the same arguments return the same object. So nodes share an assignment that was created
        before their processes were forked.

        Args:
            sizes: The number of parameters of each tensor, in state-dict order.
            round: The round, if the model is split anew in every round. None gives one split for the whole
                job.

        Raises:
            ConfigError: The number of fragments is not between 1 and the number of parameters, or a fragment
                would be empty.
        """
        return _split(self, tuple(sizes), () if round is None else (round,))


@lru_cache(maxsize=_CACHED_MAPS)
def _split(fragmenter: Fragmenter, sizes: tuple[int, ...], counters: tuple[int, ...]) -> Fragments:
    split_sizes = sizes[: len(sizes) - len(fragmenter.follows)]
    d = sum(split_sizes)
    if not 1 <= fragmenter.count <= d:
        raise ConfigError(
            f"fragments.count = {fragmenter.count}: the count must be between 1 and {d}, the number of "
            "model parameters; use fewer fragments or a larger model"
        )
    if fragmenter.count == 1:
        return whole_model(sum(sizes))
    parts = _MAPS[fragmenter.map](split_sizes, fragmenter.count, fragmenter.seeds.rng("fragments", *counters))
    empty = [k for k, part in enumerate(parts) if part.size == 0]
    if empty:
        raise ConfigError(
            f"fragments.count = {fragmenter.count}: map = {fragmenter.map} would leave {len(empty)} "
            f"fragments empty, because the largest tensor has only {max(split_sizes)} parameters; use fewer "
            'fragments or map = "global"'
        )
    if fragmenter.follows:
        parts = [_add_followers(part, np.cumsum([0, *sizes]), fragmenter.follows) for part in parts]
    bounds = np.cumsum([0, *(part.size for part in parts)]).tolist()
    return Fragments(np.concatenate(parts), bounds)


def _add_followers(part: IntArray, starts: IntArray, follows: Sequence[int]) -> IntArray:
    """Return the indices of a fragment's parameters, followed by the indices of their optimizer state.

    All indices refer to one vector, which holds the parameter tensors and then the tensors of optimizer
    state, such as momentum.

    Args:
        part: The ascending indices of the fragment's parameters. The result is ascending too.
        starts: The offset of each tensor in the vector, followed by the vector's length.
        follows: For each tensor of optimizer state, the index of the parameter tensor that it belongs to.
    """
    indices = [part]
    for follower, leader in enumerate(follows, len(starts) - 1 - len(follows)):
        inside = part[(part >= starts[leader]) & (part < starts[leader + 1])]
        indices.append(inside + (starts[follower] - starts[leader]))
    return np.concatenate(indices)


@lru_cache(maxsize=8)
def whole_model(d: int) -> Fragments:
    """Return the fragment map in which all ``d`` parameters form a single fragment."""
    return Fragments(np.arange(d), (0, d))


def _split_per_tensor(sizes: Sequence[int], count: int, rng: np.random.Generator) -> list[IntArray]:
    parts: list[list[IntArray]] = [[] for _ in range(count)]
    offset = 0
    for size in sizes:
        permuted = rng.permutation(size) + offset
        part_size = size // count
        for k in range(count - 1):
            parts[k].append(permuted[k * part_size : (k + 1) * part_size])
        parts[-1].append(permuted[(count - 1) * part_size :])
        offset += size
    # Sorting does not change the fragments, and lets ``gather`` read memory in order.
    return [np.sort(np.concatenate(part)) for part in parts]


def _split_global(sizes: Sequence[int], count: int, rng: np.random.Generator) -> list[IntArray]:
    return [np.sort(part) for part in np.array_split(rng.permutation(sum(sizes)), count)]


def _split_contiguous(sizes: Sequence[int], count: int, rng: np.random.Generator) -> list[IntArray]:
    del rng
    return np.array_split(np.arange(sum(sizes)), count)


def _split_per_layer(sizes: Sequence[int], count: int, rng: np.random.Generator) -> list[IntArray]:
    del rng
    if count > len(sizes):
        raise ConfigError(
            f"fragments.count = {count}: map = per_layer does not split tensors, and the model has only "
            f'{len(sizes)} tensors; use at most {len(sizes)} fragments or map = "per_tensor"'
        )
    ends = np.cumsum(sizes)
    groups = _linear_partition(sizes, count)
    cuts = [int(ends[last - 1]) for last in np.cumsum(groups)[:-1]]
    return np.split(np.arange(sum(sizes)), cuts)


def _linear_partition(sizes: Sequence[int], count: int) -> list[int]:
    """Split ``sizes`` into ``count`` non-empty consecutive groups, and return the length of each group.

    The split minimizes the largest sum of a group.
    """
    prefix_sums = np.cumsum([0, *sizes])
    tensor_count = len(sizes)
    best = np.full((count + 1, tensor_count + 1), np.inf)
    cut = np.zeros((count + 1, tensor_count + 1), dtype=np.int64)
    best[0, 0] = 0
    for k in range(1, count + 1):
        for j in range(k, tensor_count + 1):
            worst = np.maximum(best[k - 1, k - 1 : j], prefix_sums[j] - prefix_sums[k - 1 : j])
            cut[k, j] = k - 1 + int(np.argmin(worst))
            best[k, j] = worst[cut[k, j] - (k - 1)]
    lengths: list[int] = []
    j = tensor_count
    for k in range(count, 0, -1):
        lengths.append(j - int(cut[k, j]))
        j = int(cut[k, j])
    return lengths[::-1]


_MAPS = {
    "per_tensor": _split_per_tensor,
    "global": _split_global,
    "contiguous": _split_contiguous,
    "per_layer": _split_per_layer,
}


_custom_maps: WeakValueDictionary[bytes, Fragments] = WeakValueDictionary()
"""The custom maps that are in use, by a hash of their numbers. The nodes of a process share them."""


def build_fragments(assignment: Fragmenter | ArrayLike, sizes: Sequence[int]) -> Fragments:
    """Return the map that a ``Fragmenter`` describes, or an array with each parameter's fragment number.

    Raises:
        RunFailed: The array is not a valid map for a model whose tensors have these ``sizes``.
    """
    if isinstance(assignment, Fragmenter):
        return assignment.split(sizes)
    numbers = np.asarray(assignment)
    d = sum(sizes)
    if numbers.shape != (d,):
        raise RunFailed(
            f"the fragment map has the shape {numbers.shape}, but node.x has {d} values; give a Fragmenter, "
            "or one fragment number for each value of node.x"
        )
    if numbers.dtype.kind not in "biu":
        raise RunFailed(f"the fragment map has {numbers.dtype} values; convert them with astype(int)")
    numbers = np.ascontiguousarray(numbers, dtype=np.int64)
    key = hashlib.blake2b(numbers.data).digest()
    if (fragments := _custom_maps.get(key)) is not None:
        return fragments
    used, counts = np.unique(numbers, return_counts=True)
    if used[0] != 0 or used[-1] != used.size - 1:
        raise RunFailed(
            f"the fragment map has {used.size} different numbers from {used[0]} to {used[-1]}; number the "
            f"fragments from 0 to {used.size - 1}, so that none is empty"
        )
    fragments = Fragments(np.argsort(numbers, kind="stable"), [0, *np.cumsum(counts).tolist()])
    _custom_maps[key] = fragments
    return fragments


def check_sizes(parts: Sequence[Part]) -> None:
    """Raise ``RunFailed`` unless each part has one value for each parameter of its fragment."""
    for sender, fragment, where, values in parts:
        size = where.stop - where.start if isinstance(where, slice) else where.size
        if values.size != size:
            raise RunFailed(
                f"node.update got {values.size} values from node {sender} for fragment {fragment}, which has "
                f"{size} parameters; send one value for each of fragments.indices({fragment}), or decode the "
                "message first with message.with_values"
            )


def locate_parts(fragments: FragmentMap, received: Sequence[Message]) -> list[Part]:
    """Return a ``Part`` for each message, with positions in the model's own order."""
    if fragments.keeps_order:
        return fragments.parts(received)
    return [_locate_part(fragments.at(message.round), message) for message in received]


def _locate_part(fragments: Fragments, message: Message) -> Part:
    return Part(message.sender, message.fragment, fragments.indices(message.fragment), message.values)


class RoundFragments(ABC):
    """A split of the model into fragments that can change from round to round.

    Messages carry no parameter indices, because the receiver derives the split from ``message.round``. Unlike
    ``Fragments``, this class does not reorder the model, because no order suits all rounds.
    """

    keeps_order: ClassVar[bool] = True

    @abstractmethod
    def at(self, round: int) -> Fragments:
        """Return the assignment of parameters to fragments that applies in the given round."""

    def indices(self, k: int) -> NoReturn:
        """Raise ``RunFailed``, because only the map of a round has indices."""
        raise RunFailed(f"this fragment map depends on the round; use fragments.at(t).indices({k})")

    def parts(self, received: Sequence[Message]) -> list[Part]:
        """Return the sender, fragment number, parameter indices and values of each message, as a ``Part``.

        ``received`` must be sorted by sender. Two messages from one sender and different rounds can contain
        the same parameter. Only the value from the later round is then kept, as in DivShare.
        """
        parts = []
        for _, messages in groupby(received, key=attrgetter("sender")):
            newest_first = sorted(messages, key=attrgetter("round"), reverse=True)
            latest_rounds = np.zeros(self.at(newest_first[0].round).d, dtype=np.int64)
            for message in newest_first:
                part = _locate_part(self.at(message.round), message)
                check_sizes([part])
                is_latest = latest_rounds[part.where] <= message.round
                where = np.asarray(part.where)[is_latest]
                latest_rounds[where] = message.round
                parts.append(part._replace(where=where, values=part.values[is_latest]))
        return parts

    def gather(self, x: FloatArray, out: FloatArray | None = None) -> FloatArray:
        """Return a copy of the parameter vector ``x``, shape (d,), in ``out`` if that vector is given.

        ``Fragments.gather`` sorts the parameters by fragment. Here, the fragments change every round, so the
        order stays as it is.
        """
        return whole_model(len(x)).gather(x, out)

    def scatter(self, ordered: FloatArray, x: FloatArray) -> None:
        """Copy the vector ``ordered`` into the parameter vector ``x``.

        ``Fragments.scatter`` also restores the original parameter order. This class never changes that order.
        """
        x[:] = ordered


@dataclass(frozen=True)
class ResampledFragments(RoundFragments):
    """A random split that is drawn again in every round.

    Args:
        fragmenter: Draws the split of each round, which is the same on all nodes.
        sizes: The number of parameters of each tensor, in state-dict order.
    """

    fragmenter: Fragmenter
    sizes: tuple[int, ...]

    def at(self, round: int) -> Fragments:
        """Return the assignment of parameters to fragments that applies in the given round."""
        return self.fragmenter.split(self.sizes, round)


class ScheduledFragments(RoundFragments):
    """The split that an algorithm's function ``schedule(round)`` gives, in a form for ``build_fragments``."""

    def __init__(self, schedule: Callable[[int], Fragmenter | ArrayLike], sizes: Sequence[int]) -> None:
        self._build = lru_cache(_CACHED_MAPS)(lambda round_: build_fragments(schedule(round_), sizes))

    def at(self, round: int) -> Fragments:
        """Return the assignment of parameters to fragments that applies in the given round."""
        return self._build(round)

    def __len__(self) -> int:
        raise RunFailed("this fragment map depends on the round; use len(fragments.at(t))")


FragmentMap: TypeAlias = Fragments | RoundFragments
