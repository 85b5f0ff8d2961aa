"""The methods of ``examples/`` in plain NumPy. This is the reference, so it imports nothing from decentral.

Each function simulates all nodes at once in float64, and returns their final models as the rows of a matrix.
The model is a small network with one hidden layer, whose gradient is written out by hand.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations, count
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from tests.differential.streams import make_stream

Array: TypeAlias = NDArray[Any]

SEED, NODES, ROUNDS, STEPS, BATCH = 3, 6, 8, 3, 5
LR, LR_DECAY = 0.3, 0.97
EDGES = [(0, 1), (0, 2), (0, 3), (0, 4), (1, 2), (3, 4), (4, 5)]
"""The degrees differ, so the mixing weights are not uniform."""
SHARDS = np.split(np.arange(78), [8, 20, 33, 44, 61])
"""The samples are sorted by class, so the nodes have different classes. Some batches are incomplete."""

_rng = np.random.default_rng(0)
LABELS = np.repeat(np.arange(3), 26)
INPUTS = (_rng.normal(size=(3, 4))[LABELS] + _rng.normal(size=(78, 4))).astype(np.float32)
INITIAL = _rng.normal(scale=0.5, size=5 * 4 + 5 + 3 * 5 + 3).astype(np.float32)


def _forward(x: Array, batch: Array) -> tuple[Array, Array, Array]:
    """Return the hidden activations, the class probabilities and the weights of the output layer."""
    w1, b1, w2, b2 = np.split(x, [20, 25, 40])
    hidden = np.tanh(INPUTS[batch] @ w1.reshape(5, 4).T + b1)
    exp = np.exp(hidden @ w2.reshape(3, 5).T + b2)
    return hidden, exp / exp.sum(axis=1, keepdims=True), w2.reshape(3, 5)


def _loss(x: Array, batch: Array) -> float:
    return float(-np.log(_forward(x, batch)[1][np.arange(len(batch)), LABELS[batch]]).mean())


def _gradient(x: Array, batch: Array) -> Array:
    hidden, probabilities, w2 = _forward(x, batch)
    outer = (probabilities - np.eye(3)[LABELS[batch]]) / len(batch)
    inner = outer @ w2 * (1 - hidden**2)
    parts = (inner.T @ INPUTS[batch], inner.sum(axis=0), outer.T @ hidden, outer.sum(axis=0))
    return np.concatenate([part.ravel() for part in parts])


def _batches(i: int, t: int) -> Iterator[Array]:
    rng = make_stream("node/batch", SEED, i, t)
    for _ in count():
        order = rng.permutation(SHARDS[i])
        yield from np.split(order, range(BATCH, len(order), BATCH))


def _steps(i: int, t: int, steps: int = STEPS) -> list[tuple[float, Array]]:
    """Return the learning rate and the batch of each local step of node ``i`` in round ``t``."""
    batches = _batches(i, t)
    return [(LR * LR_DECAY ** (t * steps + step), next(batches)) for step in range(steps)]


def _start() -> Array:
    return np.tile(INITIAL.astype(np.float64), (NODES, 1))


def _train(x: Array, t: int) -> None:
    for i in range(NODES):
        for lr, batch in _steps(i, t):
            x[i] -= lr * _gradient(x[i], batch)


def _make_mixing_matrix() -> Array:
    degrees, w = np.bincount(np.ravel(EDGES)), np.zeros((NODES, NODES))
    for i, j in EDGES:
        w[i, j] = w[j, i] = 1 / (1 + max(degrees[i], degrees[j]))
    return w + np.diag(1 - w.sum(axis=1))


W = _make_mixing_matrix()


def quasi_global_momentum(beta: float, mu: float) -> Array:
    x = _start()
    buffer = np.zeros_like(x)
    for t in range(ROUNDS):
        y = x.copy()
        for i in range(NODES):
            for lr, batch in _steps(i, t):
                y[i] -= lr * (beta * buffer[i] + _gradient(y[i], batch))
        buffer = mu * buffer + (1 - mu) * (x - W @ y) / sum(lr for lr, _ in _steps(0, t))
        x = W @ y
    return x


def fedprox(mu: float) -> Array:
    x = _start()
    for t in range(ROUNDS):
        y = x.copy()
        for i in range(NODES):
            for lr, batch in _steps(i, t):
                y[i] = (1 - lr * mu) * y[i] + lr * mu * x[i] - lr * _gradient(y[i], batch)
        x = W @ y
    return x


def dfedsam(rho: float, gossip_steps: int) -> Array:
    x = _start()
    for t in range(ROUNDS):
        for i in range(NODES):
            for lr, batch in _steps(i, t):
                ascent = _gradient(x[i], batch)
                x[i] -= lr * _gradient(x[i] + rho * ascent / np.sqrt(ascent @ ascent), batch)
        x = np.linalg.matrix_power(W, gossip_steps) @ x
    return x


def project_by_enumeration(g: Array, cross: Array) -> Array:
    """Return the z closest to ``g`` with ``cross @ z >= 0``, by trying every set of active constraints."""
    subsets = (rows for size in range(1, len(cross) + 1) for rows in combinations(cross, size))
    candidates = [g, *(g - np.linalg.pinv(np.array(rows)) @ np.array(rows) @ g for rows in subsets)]
    return min((z for z in candidates if (cross @ z > -1e-10).all()), key=lambda z: ((z - g) ** 2).sum())


def cross_gradient(beta: float) -> Array:
    x = _start()
    velocity = np.zeros_like(x)
    for t in range(ROUNDS):
        steps = [_steps(i, t, 1)[0] for i in range(NODES)]
        for i, (lr, batch) in enumerate(steps):
            cross = np.array([_gradient(x[i], steps[j][1]) for j in range(NODES) if j != i and W[i, j]])
            velocity[i] = beta * velocity[i] - lr * project_by_enumeration(_gradient(x[i], batch), cross)
        x = W @ x + velocity
    return x


def pens(selection_rounds: int, n_sampled: int, m: int, n_peers: int) -> Array:
    x = _start()
    sampled, selected = np.zeros((2, NODES, NODES), dtype=int)
    for t in range(ROUNDS):
        _train(x, t)
        groups = []
        for i in range(NODES):
            rng = make_stream("node/wanted", SEED, i, t)
            if t < selection_rounds:
                peers = rng.permutation([j for j in range(NODES) if j != i])[:n_sampled]
                batch = _steps(i, t, STEPS + 1)[-1][1]
                sampled[i, peers] += 1
                peers = peers[np.argsort([_loss(x[j], batch) for j in peers])[:m]]
                selected[i, peers] += 1
            else:
                peers = rng.permutation(np.flatnonzero(selected[i] * n_sampled > sampled[i] * m))[:n_peers]
            groups.append([i, *peers])
        x = np.array([x[group].mean(axis=0) for group in groups])
    return x


def deepsqueeze(eta: float) -> Array:
    x = _start()
    error = np.zeros_like(x)
    for t in range(ROUNDS):
        _train(x, t)
        v = x + error
        spacing = np.abs(v).max(axis=1, keepdims=True) / 127
        sent = np.floor(v / spacing + 0.5) * spacing
        error = v - sent
        x += eta * (W - np.eye(NODES)) @ sent
    return x


FRAGMENTS, BITS_PER_S, LATENCY_S = 4, 1070, 0.05
"""A link carries about three of a round's eight messages, so the order of the queue matters."""


def divshare_most_changed(recipients: int) -> Array:
    """Simulate rounds of one second, and links that send one message at a time and finish each message."""
    x = _start()
    previous = x.copy()
    parts = np.array_split(make_stream("fragments", SEED).permutation(INITIAL.size), FRAGMENTS)
    busy_until = np.zeros(NODES)
    in_flight: list[tuple[float, int, int, int, Array]] = []
    for t in range(ROUNDS):
        _train(x, t)
        now = t + 1
        for i in range(NODES):
            busy_until[i] = max(busy_until[i], now)
            changes = [np.mean((x[i, part] - previous[i, part]) ** 2) for part in parts]
            for k in np.argsort(changes)[::-1].tolist():
                rng = make_stream("node/recipients", SEED, i, t, k)
                for j in rng.choice([j for j in range(NODES) if j != i], recipients, replace=False):
                    if busy_until[i] < now + 1:  # The next round drops the rest of the queue.
                        busy_until[i] += 32 * len(parts[k]) / BITS_PER_S
                        in_flight.append((busy_until[i] + LATENCY_S, j, i, k, x[i, parts[k]]))
        previous = x.copy()
        newest = {(j, i, k): values for arrival, j, i, k, values in in_flight if arrival <= now}
        in_flight = [message for message in in_flight if message[0] > now]
        copies = np.ones_like(x)
        for (j, _, k), values in newest.items():
            x[j, parts[k]] += values
            copies[j, parts[k]] += 1
        x /= copies
    return x


def powergossip() -> Array:
    x = _start()
    matrices = {"0.weight": (slice(0, 20), (5, 4)), "2.weight": (slice(25, 40), (3, 5))}
    vectors = {}
    for t in range(ROUNDS):
        _train(x, t)
        y = x.copy()
        for i, j in EDGES:
            gap = y[j] - y[i]
            for name, (where, shape) in matrices.items():
                first = make_stream(f"shared/{name}", SEED, 0, i, j).standard_normal(shape[1], np.float32)
                v = vectors.get((i, j, name), first.astype(float))
                projector = np.outer(v, v) / (v @ v)
                matrix = gap[where].reshape(shape)
                vectors[i, j, name] = v @ matrix if t % 2 else matrix @ v
                gap[where] = (projector @ matrix if t % 2 else matrix @ projector).ravel()
            x[i] += W[i, j] * gap
            x[j] -= W[i, j] * gap
    return x


CLIQUE_SIZE = 2
SWAPS = 20


def _assign_cliques() -> Array:
    """Return the number of each node's clique after Greedy Swap."""
    p = np.array([np.eye(3)[LABELS[shard]].mean(axis=0) for shard in SHARDS])
    clique_count = NODES // CLIQUE_SIZE

    def sum_skew(assignment: Array) -> float:
        return np.abs(np.eye(clique_count)[assignment].T @ p / CLIQUE_SIZE - p.mean(axis=0)).sum()

    rng = make_stream("cliques", SEED)
    assignment = np.argsort(rng.permutation(NODES)) // CLIQUE_SIZE
    for _ in range(SWAPS):
        a, b = rng.choice(clique_count, 2, replace=False)
        better = []
        for i, j in np.argwhere(np.outer(assignment == a, assignment == b)):
            swapped = assignment.copy()
            swapped[[i, j]] = b, a
            if sum_skew(swapped) < sum_skew(assignment) - 1e-9:
                better.append(swapped)
        if better:
            assignment = better[rng.integers(len(better))]
    return assignment


def d_cliques() -> Array:
    assignment = _assign_cliques()
    same_clique = assignment[:, None] == assignment
    edges = same_clique & ~np.eye(NODES, dtype=bool)
    for pair in combinations(range(NODES // CLIQUE_SIZE), 2):
        i, j = (np.where(assignment == c, edges.sum(axis=1), NODES).argmin() for c in pair)
        edges[i, j] = edges[j, i] = True
    w = edges / (1 + np.maximum.outer(edges.sum(axis=1), edges.sum(axis=1)))
    w += np.diag(1 - w.sum(axis=1))
    x = _start()
    for t in range(ROUNDS):
        for step in zip(*(_steps(i, t) for i in range(NODES)), strict=True):
            updates = np.array([lr * _gradient(x[i], batch) for i, (lr, batch) in enumerate(step)])
            x -= same_clique @ updates / CLIQUE_SIZE
        x = w @ x
    return x


def personal_head(head_factor: float) -> Array:
    """Run D-PSGD on the hidden layer. The output layer stays on its node, with a scaled learning rate."""
    x = _start()
    factors = np.repeat([1, head_factor], [25, 18])
    for t in range(ROUNDS):
        for i in range(NODES):
            for lr, batch in _steps(i, t):
                x[i] -= lr * factors * _gradient(x[i], batch)
        x[:, :25] = W @ x[:, :25]
    return x


def varied_mosaic(maps: str = "", growth: int = 0, dtype: str = "", importance: float = 0.0) -> Array:
    """Mosaic with the settings of ``tests.support.fragment_variations``, on its graph ``Shifts``."""
    x = _start()
    own_weights = importance * np.arange(INITIAL.size) / (INITIAL.size - 1)
    for t in range(ROUNDS):
        _train(x, t)
        parts = np.array_split(
            make_stream("fragments", SEED).permutation(INITIAL.size), FRAGMENTS + growth * t
        )
        if maps == "layers":
            parts = [np.arange(25), np.arange(25, 43)]
        sent = np.rint(16 * x) / 16 if dtype == "int8" else x
        mean = np.empty_like(x)
        for k, part in enumerate(parts):
            mean[:, part] = (x + np.roll(sent, 1 + (t + k) % (NODES - 1), axis=0))[:, part] / 2
        x = own_weights * x + (1 - own_weights) * mean
    return x


def mosaic_with_losses(arrived: set[tuple[int, int, int, int]]) -> Array:
    """Mosaic in which a node uses only the ``arrived`` messages, given as (round, fragment, sender, node)."""
    x = _start()
    parts = np.array_split(make_stream("fragments", SEED).permutation(INITIAL.size), FRAGMENTS)
    for t in range(ROUNDS):
        _train(x, t)
        sent = x.copy()
        for i in range(NODES):
            for k, part in enumerate(parts):
                senders = [j for j in range(NODES) if (t, k, j, i) in arrived]
                x[i, part] = sent[[i, *senders]][:, part].mean(axis=0)
    return x


def divshare_measured(recipients: int, preference: float) -> Array:
    """Simulate the links of ``divshare_most_changed``, and draw recipients by their measured speeds."""
    x = _start()
    parts = np.array_split(make_stream("fragments", SEED).permutation(INITIAL.size), FRAGMENTS)
    busy_until = np.zeros(NODES)
    speeds = np.zeros((NODES, NODES))
    in_flight: list[tuple[float, int, int, int, int, Array]] = []
    for t in range(ROUNDS):
        _train(x, t)
        now = t + 1
        for i in range(NODES):
            busy_until[i] = max(busy_until[i], now)
            peers = np.delete(np.arange(NODES), i)
            weights = np.array([speeds[i, j] or speeds[i].max() or 1 for j in peers]) ** preference
            # The largest keys u ** (1 / w) are a weighted sample (Efraimidis and Spirakis, 2006).
            uniform = 1 - make_stream("node/recipients", SEED, i, t).random((FRAGMENTS, NODES - 1))
            keys = uniform ** (weights.max() / weights)
            queue = [(k, j) for k in range(FRAGMENTS) for j in sorted(peers[keys[k].argsort()[-recipients:]])]
            for position in make_stream("node/shuffle", SEED, i, t).permutation(len(queue)):
                k, j = queue[position]
                if busy_until[i] < now + 1:
                    busy_until[i] += 32 * len(parts[k]) / BITS_PER_S
                    in_flight.append((busy_until[i] + LATENCY_S, j, i, k, now, x[i, parts[k]]))
        newest = {(j, i, k): (at - sent, values) for at, j, i, k, sent, values in in_flight if at <= now}
        in_flight = [message for message in in_flight if message[0] > now]
        copies = np.ones_like(x)
        for (j, i, k), (delay, values) in newest.items():
            speeds[j, i] = max(speeds[j, i], len(values) / delay)
            x[j, parts[k]] += values
            copies[j, parts[k]] += 1
        x /= copies
    return x
