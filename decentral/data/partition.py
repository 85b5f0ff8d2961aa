"""The built-in partitions, which assign training samples to nodes (algorithms.md 9.5).

A partitioner is a frozen keyword-only dataclass of its settings. Its ``split`` method returns disjoint,
non-empty arrays of sample indices. The result depends only on the examples, the number of nodes and the
random generator.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Annotated, Literal

import numpy as np
from annotated_types import Ge, Gt, Le

from decentral import AnyArray, IntArray
from decentral.data.examples import Examples
from decentral.data.partition_files import read_partition
from decentral.errors import ConfigError, prefix_config_errors
from decentral.files.text import FileName


def _check_enough(name: str, n: int, count: int, *, per_node: int = 1, unit: str = "samples") -> None:
    """Raise ``ConfigError`` unless there are enough samples to give ``per_node`` to each of ``n`` nodes.

    ``count`` is the number available, and ``unit`` says what is counted, such as samples or clients. ``name``
    is the partition's name for the error message.
    """
    if count < n * per_node:
        available = f"{count} {unit.removesuffix('s') if count == 1 else unit}"
        advice = (
            f"use at most {count // per_node} nodes"
            if count // per_node > 1
            else f"use data with more {unit}"
        )
        raise ConfigError(
            f"{name}(n={n}): the training set has only {available}, but every node needs at least "
            f"{per_node}; {advice}"
        )


def _require_labels(name: str, examples: Examples) -> IntArray:
    """Return the class of every sample, or raise ``ConfigError`` if the task has no labels."""
    if examples.labels is None:
        by_group_hint = "" if examples.groups is None else ", by_group"
        raise ConfigError(
            f"{name}: this partition needs class labels, which this task does not have; use the partition "
            f"iid, sizes, simple{by_group_hint} or file"
        )
    return examples.labels


@dataclass(frozen=True, kw_only=True)
class Seeded:
    """Base class of partitions that can have their own seed.

    Args:
        seed: a separate random seed for the partition. By default, the partition uses the job's seed.
    """

    seed: Annotated[int, Ge(0)] | None = None


def _sort_by_class(labels: IntArray, rng: np.random.Generator) -> IntArray:
    """Return all sample indices sorted by class, in random order within each class."""
    shuffled = rng.permutation(len(labels))
    return shuffled[np.argsort(labels[shuffled], kind="stable")]


@dataclass(frozen=True, kw_only=True)
class Iid(Seeded):
    """IID: shuffle all samples and split them into equal parts, one per node.

    All samples are used. Sizes differ by at most one sample, and the first nodes get the larger parts.
    """

    def split(self, examples: Examples, n: int, rng: np.random.Generator) -> list[IntArray]:
        """Return the sample indices of each node, in random order.

        Raises:
            ConfigError: there are fewer samples than nodes.
        """
        _check_enough("iid", n, examples.count)
        return list(np.array_split(rng.permutation(examples.count), n))


@dataclass(frozen=True, kw_only=True)
class Sizes(Seeded):
    """Quantity skew: nodes get random samples, in amounts drawn from a Dirichlet distribution.

    The proportions are drawn from Dir(alpha * 1_n). This partition needs neither class labels nor client IDs.
    All samples are used, and every node gets at least one.

    Args:
        alpha: the concentration parameter of the Dirichlet distribution that determines how many samples each
            node gets. Small values give most samples to a few nodes. Large values give all nodes about the
            same number of samples.
    """

    alpha: Annotated[float, Gt(0)] = 0.5

    def split(self, examples: Examples, n: int, rng: np.random.Generator) -> list[IntArray]:
        """Return the sample indices of each node, in random order.

        Raises:
            ConfigError: there are fewer samples than nodes.
        """
        _check_enough("sizes", n, examples.count)
        cumulative_fractions = np.cumsum(rng.dirichlet(np.full(n, self.alpha)))[:-1]
        # Every node gets one sample, and the remaining samples are divided by the drawn proportions.
        cuts = np.arange(1, n) + (cumulative_fractions * (examples.count - n)).round().astype(np.int64)
        return np.split(rng.permutation(examples.count), cuts)


@dataclass(frozen=True, kw_only=True)
class Simple:
    """Split the samples into equal, contiguous parts without shuffling them.

    All samples are used, and nothing is random. Sizes differ by at most one sample, and the first nodes get
    the larger parts.
    """

    def split(self, examples: Examples, n: int, rng: np.random.Generator) -> list[IntArray]:
        """Return a contiguous range of sample indices for each node. ``rng`` is not used.

        Raises:
            ConfigError: there are fewer samples than nodes.
        """
        _check_enough("simple", n, examples.count)
        return list(np.array_split(np.arange(examples.count), n))


@dataclass(frozen=True, kw_only=True)
class Shards(Seeded):
    """Non-IID as in DivShare: each node draws a few shards from the samples sorted by class.

    This is the "5 shards per node" of DivShare (WWW 2025, Section 5.1; algorithms.md 9.5). For McMahan's
    scheme, use ``shards_dealt``.

    The N samples are sorted by class and arranged in a circle. The n nodes take turns. For each of its
    shards, a node picks a uniformly random position among the remaining samples and takes the next
    floor(quota / shards) samples. A shard may span two classes, or a gap left by an earlier shard. The quota
    is floor(N / n), except that the last node's quota is N minus all other quotas.

    Samples that do not fill a whole shard are unused. For example, with CIFAR-10's 50,000 samples, 60 nodes
    and 5 shards, the last node gets 850 samples, the others get 830 each, and 180 samples are unused.

    Args:
        shards: the number of shards per node. A shard is a block of consecutive samples after the dataset is
            sorted by class. More shards per node make the data less non-IID.
    """

    shards: Annotated[int, Ge(1)] = 5

    def split(self, examples: Examples, n: int, rng: np.random.Generator) -> list[IntArray]:
        """Return the sample indices of each node: a few random blocks (shards) of the class-sorted samples.

        Raises:
            ConfigError: the task has no labels, or there are fewer samples than shards in total.
        """
        labels = _require_labels("shards", examples)
        _check_enough("shards", n, examples.count, per_node=self.shards)
        quota = examples.count // n
        circle = np.argsort(labels, kind="stable")
        parts = []
        for node in range(n):
            size = (quota if node < n - 1 else examples.count - (n - 1) * quota) // self.shards
            taken = []
            for _ in range(self.shards):
                # A circle has no first sample, so rotating it does not change the distribution of later
                # draws.
                circle = np.roll(circle, -int(rng.integers(len(circle))))
                taken.append(circle[:size])
                circle = circle[size:]
            parts.append(np.concatenate(taken))
        return parts


@dataclass(frozen=True, kw_only=True)
class ShardsDealt(Seeded):
    """Non-IID as in McMahan et al.: sort by class, cut into equal shards, and assign them at random.

    This is the "pathological non-IID" partition of McMahan et al. (AISTATS 2017, Section 3), with n * shards
    shards in total. In the paper, this number divides the number of samples. If it does not, shard sizes
    differ by one sample, so that all samples are used.

    Args:
        shards: the number of shards per node.
    """

    shards: Annotated[int, Ge(1)] = 2

    def split(self, examples: Examples, n: int, rng: np.random.Generator) -> list[IntArray]:
        """Return the sample indices of each node, ordered by shard.

        Raises:
            ConfigError: the task has no labels, or there are more shards than samples.
        """
        labels = _require_labels("shards_dealt", examples)
        _check_enough("shards_dealt", n, examples.count, per_node=self.shards)
        shards = np.array_split(np.argsort(labels, kind="stable"), n * self.shards)
        assignments = rng.permutation(n * self.shards).reshape(n, self.shards)
        return [np.concatenate([shards[shard] for shard in assignment]) for assignment in assignments]


@dataclass(frozen=True, kw_only=True)
class Dirichlet(Seeded):
    """Non-IID: split each class among the nodes in proportions drawn from a Dirichlet distribution.

    The proportions are drawn from Dir(alpha * 1_n) (algorithms.md 9.5). With N samples and n nodes, a node
    that already has at least N / n samples gets nothing from the remaining classes. Every node must end up
    with at least as many samples as there are classes. Otherwise, all proportions are drawn again, up to
    ``max_retries`` times (other implementations retry forever). All samples are used. The smaller alpha is,
    the more the nodes differ in their number of samples.

    Args:
        alpha: the concentration parameter of the Dirichlet distribution that splits each class among the
            nodes. 0.1 is strongly non-IID, and 1 is mildly non-IID. Large values give almost IID data.
        max_retries: how many times to redraw the partition if a node gets too few samples.
    """

    alpha: Annotated[float, Gt(0)] = 0.1
    max_retries: Annotated[int, Ge(0)] = 1000

    def split(self, examples: Examples, n: int, rng: np.random.Generator) -> list[IntArray]:
        """Return the sample indices of each node, in random order.

        Raises:
            ConfigError: the task has no labels, or no draw gave every node enough samples.
        """
        labels = _require_labels("dirichlet", examples)
        _, class_sizes = np.unique(labels, return_counts=True)
        min_samples = len(class_sizes)
        _check_enough("dirichlet", n, examples.count, per_node=min_samples)
        for _ in range(1 + self.max_retries):
            cuts = self._draw_cuts(class_sizes, n, rng)
            if cuts is not None and np.diff(cuts, axis=1).sum(axis=0).min() >= min_samples:
                return self._assign_samples(_sort_by_class(labels, rng), class_sizes, cuts, rng)
        raise ConfigError(
            f"dirichlet(n={n}, alpha={self.alpha}): after {self.max_retries} retries, some node still had "
            f"fewer samples than there are classes ({min_samples}); raise alpha or max_retries, or use fewer "
            "nodes"
        )

    def _draw_cuts(self, class_sizes: IntArray, n: int, rng: np.random.Generator) -> IntArray | None:
        """Draw how each class is divided among the nodes, and return the boundaries, shape (classes, n + 1).

        Of class c, node i gets the samples from position ``cuts[c, i]`` up to ``cuts[c, i + 1]``. A node is
        full once it has 1 / n of all samples, and gets nothing from the remaining classes. Return None if the
        draw assigns a whole class to full nodes.
        """
        node_sizes = np.zeros(n, dtype=np.int64)
        capacity = class_sizes.sum() / n
        cuts = np.empty((len(class_sizes), n + 1), dtype=np.int64)
        for size, cut in zip(class_sizes, cuts, strict=True):
            proportions = rng.dirichlet(np.full(n, self.alpha)) * (node_sizes < capacity)
            # A small alpha puts all weight on a few nodes. If those are full, nothing is left to normalize.
            if not (total := proportions.sum()) > 0:
                return None
            cut[0] = 0
            cut[1:] = np.minimum(np.cumsum(proportions / total) * size, size)
            cut[-1] = size
            node_sizes += np.diff(cut)
        return cuts

    def _assign_samples(
        self, by_class: IntArray, class_sizes: IntArray, cuts: IntArray, rng: np.random.Generator
    ) -> list[IntArray]:
        """Return the sample indices of each node, in random order.

        ``by_class`` holds all sample indices, sorted by class. Of class c, node i gets the samples from
        position ``cuts[c, i]`` up to ``cuts[c, i + 1]``.
        """
        bounds = (np.cumsum(class_sizes) - class_sizes)[:, None] + cuts
        return [
            rng.permutation(
                np.concatenate([by_class[first:last] for first, last in bounds[:, node : node + 2]])
            )
            for node in range(cuts.shape[1] - 1)
        ]


@dataclass(frozen=True, kw_only=True)
class DegreeNonIid(Seeded):
    """Non-IID as in SWIFT: a fraction p of each node's samples is assigned by class, the rest at random.

    This is ``degree_noniid`` in the code of Bornstein et al. (ICLR 2023; algorithms.md 9.5). With N samples
    and n nodes, every node gets N / n samples, and all samples are used.

    A fraction ``p`` of every class is reserved and assigned class by class. The first node takes the fraction
    ``p`` of its samples from the first class, and continues with the next class if that one runs out. Each
    further node starts with the class after the last one used. If there are no more nodes than classes, nodes
    therefore have few classes in common. The remaining samples are shuffled and split among the nodes.

    Deviation: if p * N / n is not an integer, the reserved amounts are rounded in proportion to the class
    sizes. SWIFT's code rounds the amounts of classes and nodes separately and then corrects the difference.

    Args:
        p: how non-IID the partition is, from 0 to 1. A fraction ``p`` of each node's samples is assigned by
            class, and the rest is assigned at random. The value 0 is the same as the ``iid`` partition.
    """

    p: Annotated[float, Ge(0), Le(1)] = 0.7

    def split(self, examples: Examples, n: int, rng: np.random.Generator) -> list[IntArray]:
        """Return the sample indices of each node: first those chosen by class, then those chosen at random.

        Raises:
            ConfigError: the task has no labels, or there are fewer samples than nodes.
        """
        labels = _require_labels("degree_noniid", examples)
        _check_enough("degree_noniid", n, examples.count)
        sizes = examples.count // n + (np.arange(n) < examples.count % n)
        # The margin keeps a floating-point error from rounding an integer product up to the next integer.
        reserved_counts = np.minimum(np.ceil(self.p * sizes - 1e-9).astype(np.int64), sizes)
        reserved, rest = _reserve_by_class(labels, int(reserved_counts.sum()), rng)
        others = np.split(rest, np.cumsum(sizes - reserved_counts)[:-1])
        return [
            np.concatenate([_take_reserved(reserved, int(count)), other])
            for count, other in zip(reserved_counts, others, strict=True)
        ]


def _reserve_by_class(
    labels: IntArray, total: int, rng: np.random.Generator
) -> tuple[deque[IntArray], IntArray]:
    """Pick random samples from each class in proportion to its size. ``total`` is the number to pick.

    Returns:
        The picked indices of each class, and all other indices in random order.
    """
    by_class = _sort_by_class(labels, rng)
    _, class_sizes = np.unique(labels, return_counts=True)
    counts = class_sizes * total // len(labels)
    counts[: total - counts.sum()] += 1
    classes = np.split(by_class, np.cumsum(class_sizes)[:-1])
    reserved = deque(indices[:count] for indices, count in zip(classes, counts, strict=True))
    rest = np.concatenate([indices[count:] for indices, count in zip(classes, counts, strict=True)])
    return reserved, rng.permutation(rest)


def _take_reserved(reserved: deque[IntArray], count: int) -> IntArray:
    """Remove ``count`` sample indices from ``reserved``, and return them.

    ``reserved`` is a queue with one array of sample indices per class. Samples are taken from the class at
    the front, which then moves to the back. This repeats until there are enough samples.
    """
    taken = [np.empty(0, dtype=np.int64)]
    while count > 0:
        indices = reserved.popleft()
        taken.append(indices[:count])
        reserved.append(indices[count:])
        count -= len(taken[-1])
    return np.concatenate(taken)


@dataclass(frozen=True, kw_only=True)
class ByGroup(Seeded):
    """Partition by client: each node gets all samples of some clients, such as users or writers.

    Each node gets a contiguous block of clients (algorithms.md 9.4). The numbers of clients per node differ
    by at most one, and the first nodes get the larger blocks. For example, with 610 users and 60 nodes, nodes
    0 to 9 get eleven users and the others get ten. The number of samples per node depends on the sizes of its
    clients.

    Args:
        shuffle: whether to assign the clients (such as users or writers) to the nodes in random order. If
            false, each node gets clients with consecutive IDs. Shuffling is useful for ``shakespeare``, where
            consecutive clients are roles from the same play.
    """

    shuffle: bool = False

    def split(self, examples: Examples, n: int, rng: np.random.Generator) -> list[IntArray]:
        """Return the sample indices of each node, ordered by client and ascending within a client.

        Raises:
            ConfigError: the task has no client IDs, or there are fewer clients than nodes.
        """
        if examples.groups is None:
            class_hint = "" if examples.labels is None else ", shards, dirichlet"
            raise ConfigError(
                "by_group: this partition needs client IDs, which this task does not have; use the "
                f"partition iid, sizes{class_hint} or file"
            )
        order = np.argsort(examples.groups, kind="stable")
        boundaries = np.flatnonzero(np.diff(examples.groups[order])) + 1
        groups = np.split(order, boundaries)
        _check_enough("by_group", n, len(groups), unit="clients")
        ranks = rng.permutation(len(groups)) if self.shuffle else np.arange(len(groups))
        return [np.concatenate([groups[rank] for rank in block]) for block in np.array_split(ranks, n)]


# Partitions that are read from a file

FORMATS: Mapping[str, tuple[str, str]] = {
    "JSON": (
        "one list of sample indices per node, in node order or keyed by node ID",
        "json.dump([rows.tolist() for rows in lists], file)",
    ),
    "npz": ("one array of sample indices per node", "numpy.savez(path, *lists)"),
    "CSV, npy": ("the node ID of every sample", 'numpy.savetxt(path, nodes, fmt="%d")'),
}
"""For each format of partition files, a description of the content and a line of code that writes it."""


@dataclass(frozen=True, kw_only=True)
class File(Seeded):
    """Read the assignment of samples to nodes from a file (docs/reference/files.md).

    The file can list the sample indices of each node in one of these forms:

    * a JSON list of lists, or a JSON object with one list per node, such as ``{"0": [...]}``;
    * an npz file with one array per node, as written by ``numpy.savez(path, *lists)``;
    * a text file with one line per node.

    Alternatively, the file can give the node of each sample, as one array in an npy or npz file or as a
    column of a table. A column named ``sample`` may hold the sample indices. Nodes are ordered by their
    IDs. Samples that belong to no node are unused. Pickled objects are rejected.

    Every job saves its partition in such a file, ``rows.npz`` in the job's folder. An index is a position
    in the whole training set. The validation and public samples are removed from the nodes' lists afterwards.

    Args:
        path: the path of the partition file. Its format is detected from its content.
        shared: whether a sample may appear more than once, on the same node or on several nodes.
        numbering: which samples the file's indices count. ``dataset`` counts all training samples.
            ``without_validation`` skips the validation samples.
    """

    path: FileName
    shared: bool = False
    numbering: Literal["dataset", "without_validation"] = "dataset"

    def split(self, examples: Examples, n: int, rng: np.random.Generator) -> list[IntArray]:
        """Return the sample indices of each node as the file lists them. ``rng`` is not used.

        Raises:
            DataError: the file is missing or unreadable.
            ConfigError: the file does not hold ``n`` disjoint, non-empty lists of valid sample indices.
        """
        with prefix_config_errors("data.partition.path", self.path):
            lists = read_partition(self.path, examples.count, n)
            if problem := find_partition_problem(lists, n, examples.count, shared=self.shared):
                advice = "correct the file"
                if sum(indices.ndim == 1 and indices.size > 0 for indices in lists) not in {0, n}:
                    advice += ", or set nodes to the number of nodes in the file"
                raise ConfigError(f"{problem}; {advice}")
        return [indices.astype(np.int64) for indices in lists]

    def check_labels(self, classes: IntArray, n: int) -> None:
        """Raise ``DataError`` if the file has labels that contradict the ``classes`` of the samples."""
        with prefix_config_errors("data.partition.path", self.path):
            read_partition(self.path, len(classes), n, classes)


def find_partition_problem(
    lists: Sequence[AnyArray], n: int, count: int, *, shared: bool = False
) -> str | None:
    """Return why ``lists`` is not a valid partition of ``count`` samples among ``n`` nodes, or None.

    Unless ``shared`` is true, each sample may be assigned at most once.
    """
    for node, indices in enumerate(map(np.asarray, lists)):
        if indices.size and (indices.ndim != 1 or indices.dtype.kind not in "iu"):
            return f"the sample indices of node {node} are not a flat list of integers"
    if len(lists) != n:
        return f"the partition has {len(lists)} nodes, but the experiment has {n}"
    for node, indices in enumerate(map(np.asarray, lists)):
        if not indices.size:
            return f"the partition gives node {node} no samples"
    all_indices = np.sort(np.concatenate(lists))
    if all_indices[0] < 0 or all_indices[-1] >= count:
        return (
            f"the partition uses the sample indices {all_indices[0]}..{all_indices[-1]}, "
            f"but only 0..{count - 1} exist"
        )
    if not shared and (duplicates := all_indices[1:][all_indices[1:] == all_indices[:-1]].tolist()):
        return f"the partition assigns sample {duplicates[0]} twice, which requires shared = true"
    return None


PARTITIONERS = {
    "iid": Iid,
    "sizes": Sizes,
    "simple": Simple,
    "shards": Shards,
    "shards_dealt": ShardsDealt,
    "dirichlet": Dirichlet,
    "degree_noniid": DegreeNonIid,
    "by_group": ByGroup,
    "file": File,
}
