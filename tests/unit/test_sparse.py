"""Tests of sparse payloads (values with their positions): encoding, size and top-k selection."""

from __future__ import annotations

from math import log2
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from decentral import FloatArray, IntArray
from decentral.errors import WireError
from decentral.messages import Message
from decentral.sparse import completed, encode, largest_nonzero_positions, largest_positions, position_words


def message(values: FloatArray) -> Message:
    return Message(0, 0, 0, values, b"")


@st.composite
def sparse_vectors(draw: st.DrawFn) -> tuple[FloatArray, IntArray]:
    """Generate a vector and a set of positions that can be encoded as a sparse payload."""
    n = draw(st.integers(3, 300))
    count = draw(st.integers(0, n))
    count = count if count + position_words(count, n) < n else n
    rng = np.random.default_rng(draw(st.integers(0, 1000)))
    vector = rng.standard_normal(n).astype(np.float32)
    return vector, np.sort(rng.choice(n, count, replace=False))


@given(sparse_vectors())
def test_decoding_fills_unsent_positions_with_the_receivers_values(part: tuple[FloatArray, IntArray]) -> None:
    vector, where = part
    payload = encode(vector, where)
    assert payload.dtype == np.float32
    assert payload.size == where.size + position_words(where.size, vector.size) <= vector.size
    expected = np.full(vector.size, 7, dtype=np.float32)
    own = expected.copy()
    expected[where] = vector[where]
    assert completed(message(payload), own).values.tobytes() == expected.tobytes()
    assert completed(message(vector[where]), own, where).values.tobytes() == expected.tobytes()
    assert (own == 7).all()


@pytest.mark.slow
@given(sparse_vectors(), st.data())
def test_corrupted_payload_is_rejected_or_is_a_valid_encoding(
    part: tuple[FloatArray, IntArray], data: Any
) -> None:
    """If a truncated, extended or bit-flipped payload is accepted, encoding the result reproduces it."""
    vector, where = part
    raw = bytearray(encode(vector, where).tobytes())
    for _ in range(data.draw(st.integers(0, 3 if raw else 0))):
        raw[data.draw(st.integers(0, len(raw) - 1))] ^= 1 << data.draw(st.integers(0, 7))
    length = data.draw(st.one_of(st.just(len(raw)), st.integers(0, 4 * vector.size + 8)))
    payload = np.frombuffer(bytes(raw[:length].ljust(length, b"\xa5"))[: length // 4 * 4], dtype=np.float32)
    zeros = np.zeros(vector.size, dtype=np.float32)
    try:
        found, other = (completed(message(payload), own).values for own in (zeros, zeros + 1))
    except WireError:
        return
    sent = np.flatnonzero(found.view(np.int32) == other.view(np.int32))
    assert encode(found, sent).tobytes() == payload.tobytes()


def test_value_count_must_match_known_positions() -> None:
    own = np.zeros(9, dtype=np.float32)
    for size in (1, 4):
        with pytest.raises(WireError, match=f"{size} values instead of 3"):
            completed(message(own[:size]), own, np.arange(3))


@pytest.mark.parametrize(("share", "bits"), [(0.01, 8.6), (0.1, 5.3), (0.5, 3.0)])
def test_position_encoding_is_close_to_the_entropy_bound(share: float, bits: float) -> None:
    n = 89_834
    count = round(share * n)
    least = -(share * log2(share) + (1 - share) * log2(1 - share)) / share
    assert 32 * position_words(count, n) / count == pytest.approx(bits, abs=0.05)
    assert least < bits < least + 1.1


def test_16_bit_parameters_do_not_shrink_the_positions() -> None:
    part = message(np.zeros(13, dtype=np.float32))._replace(control_words=3)
    assert (part.nbytes, part.weight(4), part.weight(2)) == (52, 52, 32)


def test_top_k_selects_the_largest_magnitudes() -> None:
    scores = np.array([1, -5, 2, np.nan, 2, -2, 0, 0, 0, 0, 0, 0], dtype=np.float32)
    for share, expected in ((0.01, [3]), (0.2, [1, 3]), (0.33, [1, 2, 3, 4]), (0.4, [1, 2, 3, 4, 5])):
        assert largest_positions(scores, share).tolist() == expected
    assert largest_positions(scores, 0.95).tolist() == list(range(12)), (
        "a sparse message would be larger than the dense one"
    )
    with pytest.raises(ValueError, match="11 of 12"):
        encode(scores, np.arange(11))
    for wrong in ([2, 1], [1, 1], [-1, 2], [3, 12]):
        with pytest.raises(ValueError, match=r"ascending .* 0 and 11"):
            encode(scores, np.array(wrong, dtype=np.int64))


@given(st.lists(st.integers(-3, 3), min_size=1, max_size=200), st.floats(0.001, 0.5))
def test_top_k_skips_zeros_and_breaks_ties_by_index(values: list[int], share: float) -> None:
    scores = np.array([*values, 0, 0, 0], dtype=np.float32)
    ranked = sorted((i for i, value in enumerate(values) if value), key=lambda i: -abs(values[i]))
    assert largest_nonzero_positions(scores, share).tolist() == sorted(
        ranked[: max(1, round(share * scores.size))]
    )


def test_zeros_are_selected_only_when_the_whole_vector_is_sent() -> None:
    scores = np.zeros(100, dtype=np.float32)
    scores[[7, 50]] = np.nan, 1e-40
    assert largest_nonzero_positions(scores, 0.99).tolist() == [7, 50]
    assert largest_nonzero_positions(scores, 1.0).size == 100
    scores[3:] = 1  # 97 values with their positions are larger than the vector
    assert largest_nonzero_positions(scores, 0.99).size == 100
    assert largest_positions(np.zeros(100, dtype=np.float32), 0.03).tolist() == [0, 1, 2], (
        "top-k always selects k positions"
    )
