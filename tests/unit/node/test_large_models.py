"""Tests that models which are mixed in blocks and in reused memory get the bits of the plain formulas."""

from __future__ import annotations

import tracemalloc
from types import SimpleNamespace

import numpy as np
import pytest

from decentral.buffers import CACHED_SIZE, allocate_vector
from decentral.checkpoint.file_format import decode, encode
from decentral.fragments import Fragmenter
from decentral.mixing import average, weighted
from decentral.node.live_model import LiveModel
from decentral.node.observer import measure_consensus
from decentral.seeding import Seeds

SIZES = (2 * CACHED_SIZE, 7, 33_333)
D = sum(SIZES)
WEIGHTS = {1: 0.1, 2: 0.3, 3: 0.2}


@pytest.mark.parametrize(
    ("rule", "separates"),
    [("average", False), ("average", True), ("weighted", False), ("custom", False), ("custom", True)],
)
@pytest.mark.parametrize(
    ("count", "map_"),
    [(1, "per_tensor"), (7, "per_tensor"), (90, "global"), (5, "contiguous"), (3, "per_layer")],
)
def test_aggregation_equals_the_formula_for_each_fragment(rule, separates, count, map_):
    values = np.random.default_rng(0).normal(size=(4, D)).astype(np.float32)
    models = [
        LiveModel(i, SimpleNamespace(x=x.copy()), D, separates_fragments=separates)
        for i, x in enumerate(values)
    ]
    fragments = Fragmenter(count=count, map=map_, seeds=Seeds(1)).split(SIZES)
    senders = [[1, 2, 3][k % 4 :] for k in range(count)]
    expected = values[0].copy()
    for k in range(count):
        own, *others = values[[0, *senders[k]]][:, fragments.indices(k)]
        if rule == "weighted":
            weights = [WEIGHTS[j] for j in senders[k]]
            terms = [np.float32(weight) * x for weight, x in zip(weights, others, strict=True)]
            expected[fragments.indices(k)] = sum(terms, own * np.float32(1 - sum(weights)))
        else:
            expected[fragments.indices(k)] = sum(others, own) / np.float32(1 + len(others))

    def custom(x, received):
        assert len(x) == D
        assert not np.shares_memory(x, models[0].x)
        return average(x, received).astype(np.float64)

    keys = sorted((j, k) for k in range(count) for j in senders[k])
    received = [models[j].message(0, k, fragments, age=0, now_ns=0) for j, k in keys]
    sent = models[0].message(0, 0, fragments, age=0, now_ns=0)
    mix = {"average": average, "weighted": weighted(WEIGHTS), "custom": custom}[rule]
    models[0].aggregate(mix, received, fragments)
    assert models[0].x.tobytes() == expected.tobytes()
    assert sent.values.tobytes() == values[0, fragments.indices(0)].tobytes()


def test_a_delayed_fragment_keeps_only_its_own_values():
    model = LiveModel(0, SimpleNamespace(x=np.zeros(100_000, np.float32)), 100_000, separates_fragments=True)
    fragments = Fragmenter(count=10, map="global", seeds=Seeds(1)).split([100_000])
    tracemalloc.start()
    try:
        delayed = [model.message(0, 3, fragments, age=0, now_ns=0) for _recipient in range(6)]
        model.clear_cache()
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert delayed[0].nbytes == 40_000 <= held_bytes < 50_000


def test_memory_is_reused_only_after_the_last_view_is_gone():
    view = allocate_vector(D)[:6].reshape(2, 3)
    address = view.ctypes.data
    other = allocate_vector(D)
    assert other.ctypes.data != address
    del view
    assert allocate_vector(D).ctypes.data == address


@pytest.mark.parametrize("shape", [(300, 1), (300, 2), (9000, 3), (5, 20_000)])
def test_consensus_has_the_bits_of_the_matrix_formula(shape):
    rng = np.random.default_rng(0)
    models = (rng.normal(size=shape) * 10.0 ** rng.integers(-9, 9, shape)).astype(np.float32)
    mean = models.mean(axis=0, dtype=np.float64)
    consensus = measure_consensus(list(models))
    assert consensus.mean.tobytes() == mean.astype(np.float32).tobytes()
    assert consensus.squared == np.mean([np.square(x - mean).sum() for x in models])


def test_checkpoint_keeps_payloads_read_only():
    arrays = [np.ones(3), np.ones(3)]
    arrays[1].flags.writeable = False
    assert [array.flags.writeable for array in decode(b"".join(encode(arrays)))] == [True, False]


def test_message_may_carry_the_model_that_is_being_mixed():
    model = LiveModel(0, SimpleNamespace(x=np.array([3], np.float32)), 1)
    message = model.message(0, 0, model.fragment_map, age=0, now_ns=0)
    received = [message._replace(values=values) for values in (np.array([6], np.float32), model.x)]
    model.aggregate(average, received, model.fragment_map)
    assert model.x.tolist() == [4]
