"""Check a job's mixing matrices before the run, and tell the user about them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import product

import numpy as np

from decentral.errors import ConfigError, format_toml_value
from decentral.launch.experiment.algorithm_traits import read_class_traits
from decentral.launch.experiment.registry import custom_module_name
from decentral.launch.experiment.run import JobSpec
from decentral.node.mixing_weights import find_mixing_weights
from decentral.topology.graphs import Topology
from decentral.topology.weights import FLOAT_ERROR, MatrixKind, WeightedGraph, find_matrix

MAX_GAP_NODES = 500
"""The spectral gap needs the eigenvalues of a dense matrix, so it is left out for more nodes than this."""
_MAX_GAP_MATRICES = 16
_CHECKED_ROUNDS = 3
_CHECKED_FRAGMENTS = 16


def _find_needed_kind(job: JobSpec) -> MatrixKind | None:
    """Return the kind of matrix that a built-in algorithm mixes with, or None for all other jobs."""
    if job.arm.mix is not None or custom_module_name(job.arm.algorithm.name):
        return None
    return read_class_traits(job.arm.algorithm).needs_matrix


def check_matrices(job: JobSpec) -> None:
    """Raise ConfigError if the graph's first matrices do not suit the algorithm. Nodes check the others."""
    graph = job.world.topology
    kind = _find_needed_kind(job)
    for t, k in product(range(_CHECKED_ROUNDS), range(min(job.arm.fragments.count, _CHECKED_FRAGMENTS))):
        matrix = find_matrix(graph, t, k)
        if matrix is not None and kind is not None:
            matrix.check(kind)
    if isinstance(graph, WeightedGraph):
        first = np.array(graph.mixing_matrix(0, 0))
        if not np.array_equal(first, graph.mixing_matrix(0, 0)):
            raise ConfigError(
                f"topology: {type(graph).__name__}.mixing_matrix gives different results for the same round, "
                'so the nodes would disagree; draw random numbers from self.seeds.rng("topology", t, k)'
            )


def describe_weights(job: JobSpec, find_calls: Callable[[], frozenset[str] | None]) -> list[str]:
    """Return a note if the job ignores its graph's weights, or if these weights are rounded.

    ``find_calls`` returns the methods of ``Node`` that a custom algorithm uses, or None if they are unknown.
    """
    graph = job.world.topology
    matrix = find_matrix(graph)
    if matrix is None:
        note = (
            f"topology: decentral ignores {type(graph).__name__}.mixing_matrix; to average with this matrix, "
            "derive the class from decentral.topology.weights.WeightedGraph"
        )
        return [note] if hasattr(graph, "mixing_matrix") else []
    ignored = "topology: the graph's weights are ignored"
    algorithm = f"algorithm {format_toml_value(job.arm.algorithm.name)}"
    kind = _find_needed_kind(job)
    if job.arm.mix is not None:
        return [f"{ignored}, because the rule in mix replaces the weighted mean; remove mix to use them"]
    if custom_module_name(job.arm.algorithm.name):
        if "mixing_weights" not in (find_calls() or ()):
            return [f"{ignored} unless {algorithm} calls node.mixing_weights(), which no trial run has shown"]
    elif kind is None:
        return [f"{ignored}, because {algorithm} has its own weights; to use them, choose for example dpsgd"]
    elif (rounding := matrix.measure_rounding(kind)) > FLOAT_ERROR:
        line = "column" if kind == "column-stochastic" else "row"
        return [
            f"topology: the sums of {matrix.name} differ from 1 by up to {rounding:.2g}, so the diagonal is "
            f"adjusted to make each {line} sum to 1; write more digits to avoid this"
        ]
    return []


def describe_spectral_gaps(jobs: Sequence[JobSpec]) -> str:
    """Return the spectral gaps of the static matrices of ``jobs`` (one per arm), or "" if none is known."""
    groups: dict[tuple[str, MatrixKind, int], list[JobSpec]] = {}
    for job in jobs:
        if job.arm.nodes <= MAX_GAP_NODES and (kind := _find_static_kind(job)):
            fragments = job.arm.fragments.count if isinstance(job.world.topology, WeightedGraph) else 1
            graph_key = job.arm.model_dump_json(include={"nodes", "topology"})
            groups.setdefault((graph_key, kind, fragments), []).append(job)
    cost = sum(fragments * group[0].arm.nodes ** 2 for (_, _, fragments), group in groups.items())
    if not groups or cost > _MAX_GAP_MATRICES * MAX_GAP_NODES**2:
        return ""
    arms: dict[str, list[str]] = {}
    for (_, kind, fragments), group in groups.items():
        graph = group[0].world.topology
        assert graph is not None
        gaps = [_compute_spectral_gap(graph, k, kind) for k in range(fragments)]
        span = " to ".join(dict.fromkeys(f"{gap:.3g}" for gap in (min(gaps), max(gaps))))
        arms.setdefault(span, []).extend(job.arm.name for job in group)
    texts = [
        span if len(names) == len(jobs) else f"{span} ({', '.join(names)})" for span, names in arms.items()
    ]
    return f"{'; '.join(texts)} with seed {jobs[0].seed}"


def _find_static_kind(job: JobSpec) -> MatrixKind | None:
    """Return the kind of the job's matrices, if they are known and the same in every round."""
    graph = job.world.topology
    if job.arm.topology is None or getattr(graph, "dynamic", False):
        return None
    kind = _find_needed_kind(job)
    if find_matrix(graph) is not None:
        is_custom = custom_module_name(job.arm.algorithm.name) is not None
        return _detect_kind(job) if is_custom and job.arm.mix is None else kind
    uses_metropolis_hastings = kind in ("doubly stochastic", "symmetric")
    may_change = custom_module_name(job.arm.topology.name) is not None
    return kind if uses_metropolis_hastings and not may_change else None


def _detect_kind(job: JobSpec) -> MatrixKind | None:
    """Return whether the rows or the columns of the graph's own matrices sum to 1, or None if neither do."""
    kinds: tuple[MatrixKind, ...] = ("row-stochastic", "column-stochastic")
    for kind in kinds:
        with suppress(ConfigError):
            for k in range(job.arm.fragments.count):
                if matrix := find_matrix(job.world.topology, 0, k):
                    matrix.check(kind)
            return kind
    return None


def _compute_spectral_gap(graph: Topology, k: int, kind: MatrixKind) -> float:
    """Return 1 minus the second largest absolute eigenvalue of the matrix that mixes fragment ``k``."""
    matrix = np.zeros((graph.n, graph.n))
    for i in range(graph.n):
        row = find_mixing_weights(graph, i, 0, k, kind)
        matrix[i, list(row)] = list(row.values())
    np.fill_diagonal(matrix, 1 - matrix.sum(axis=0 if kind == "column-stochastic" else 1))
    values = np.linalg.eigvalsh(matrix) if np.array_equal(matrix, matrix.T) else np.linalg.eigvals(matrix)
    second = np.sort(np.abs(values))[:-1].max(initial=0)
    return max(0.0, round(1 - float(second), 12))
