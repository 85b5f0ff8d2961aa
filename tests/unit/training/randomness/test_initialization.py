"""Initial weights have the same bits on every platform, namely those that torch draws on x86-64 Linux."""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from collections.abc import Callable
from fractions import Fraction
from pathlib import Path

import numpy as np
import pytest
import torch

from decentral.training.randomness import initialization
from decentral.training.randomness.initialization import (
    ReferenceRounding,
    is_reference_platform,
    reference_rounding,
)
from decentral.training.randomness.portable_random import fused_multiply_add, to_normal, to_uniform
from decentral.training.randomness.rng_state import RngScope
from tests.support.initial_weights import EXPECTED, build_model, hash_initial_weights

on_the_reference = pytest.mark.skipif(
    not is_reference_platform(), reason="only torch on x86-64 Linux with AVX2 computes the expected values"
)
uses_lazy_modules = pytest.mark.filterwarnings("ignore:Lazy modules are a new feature")  # in torch 2.3

DRAWS: dict[str, Callable[[], torch.Tensor]] = {
    "uniform": lambda: torch.empty(20_001).uniform_(-0.3, 0.7),
    "uniform with defaults": lambda: torch.empty(99).uniform_(),
    "uniform that reaches its bound": lambda: torch.empty(5000).uniform_(1000, 1000.01),
    "uniform scalar": lambda: torch.empty(()).uniform_(-0.3, 0.3),
    "uniform transposed": lambda: torch.empty(30, 7).T.uniform_(-0.3, 0.3),
    "uniform with gaps": lambda: torch.zeros(9, 30, 8).permute(2, 0, 1)[::2, 1:, ::3].uniform_(-0.3, 0.3),
    "uniform float16": lambda: torch.empty(20_000, dtype=torch.float16).uniform_(-0.3, 0.3),
    "uniform bfloat16": lambda: torch.empty(20_000, dtype=torch.bfloat16).uniform_(-0.3, 0.3),
    "uniform own generator": lambda: torch.empty(99).uniform_(
        -1, 2, generator=torch.Generator().manual_seed(4)
    ),
    "normal": lambda: torch.empty(20_001).normal_(0.1, 0.02),
    "normal one block": lambda: torch.empty(4, 4).normal_(std=3),
    "normal float16": lambda: torch.empty(1001, dtype=torch.float16).normal_(0.1, 0.02),
    "normal bfloat16": lambda: torch.empty(1001, dtype=torch.bfloat16).normal_(0.1, 0.02),
    "randn": lambda: torch.randn(5, 7),
    "randn own generator": lambda: torch.randn(99, generator=torch.Generator().manual_seed(4)),
    "randn out": lambda: torch.randn(99, out=torch.empty(99)),
    "randn_like": lambda: torch.randn_like(torch.empty(5, 7)),
    "normal of numbers": lambda: torch.normal(0.1, 0.3, (99,)),
    "normal of means": lambda: torch.normal(torch.arange(99.0), 0.3),
    "normal of deviations": lambda: torch.normal(0.1, torch.arange(99.0)),
    "normal of both": lambda: torch.normal(torch.arange(99.0), torch.arange(99.0)),
}
CHANGED_DRAWS = {
    "uniform that reaches its bound": "e82415c290ca5569",
    "uniform float16": "0a2a58cf3d8d7076",
    "uniform bfloat16": "888a1f2e31bd80e2",
    "normal float16": "431f4a7ad10a8f50",
    "normal bfloat16": "7091f52ad2f66335",
}
"""The draws whose algorithm differs in older versions of torch, with hashes of the results of torch 2.13.

torch 2.3, for example, draws 16-bit numbers without going through float32, and can return the upper bound.
"""
LEFT_TO_TORCH: dict[str, Callable[[], torch.Tensor]] = {
    "empty": lambda: torch.empty(0).uniform_(),
    "few values": lambda: torch.randn(15),
    "not contiguous": lambda: torch.empty(30, 7).T.normal_(0.1),
    "float64": lambda: torch.empty(99, dtype=torch.float64).uniform_(-0.3, 0.7),
    "complex": lambda: torch.randn(99, dtype=torch.complex64),
    "meta": lambda: torch.tensor(torch.randn(99, device="meta").shape),
}


def hash_tensor(tensor: torch.Tensor) -> str:
    return hashlib.sha256(tensor.float().numpy().tobytes()).hexdigest()[:16]


def draw_twice(draw: Callable[[], torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
    """Return the results of ``draw`` without and with the correction, and check that both use equal draws."""
    with RngScope(1):
        own, own_state = draw(), torch.get_rng_state()
    with RngScope(1), ReferenceRounding():
        corrected, state = draw(), torch.get_rng_state()
    assert torch.equal(own_state, state)
    return own, corrected


@on_the_reference
@pytest.mark.parametrize("name", DRAWS)
def test_the_recomputed_tensor_is_the_one_that_torch_draws(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    recomputed = []
    function = "_redraw_uniform" if name.startswith("uniform") else "_redraw_normal"
    redraw = getattr(initialization, function)

    def record(*arguments: object) -> torch.Tensor:
        recomputed.append(redraw(*arguments))
        return recomputed[-1]

    monkeypatch.setattr(initialization, function, record)
    own, corrected = draw_twice(DRAWS[name])
    assert len(recomputed) == 1
    if name in CHANGED_DRAWS:
        assert hash_tensor(recomputed[0]) == CHANGED_DRAWS[name]
    if name in CHANGED_DRAWS and torch.__version__ < "2.13":
        # The correction may change the rounding, but must not replace torch's numbers with unrelated ones.
        assert (corrected - own).abs().mean() <= 0.01 * own.abs().mean()
    else:
        assert torch.equal(recomputed[0], own)
        assert torch.equal(corrected, own)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("name", LEFT_TO_TORCH)
def test_other_draws_are_left_to_torch(name: str) -> None:
    assert torch.equal(*draw_twice(LEFT_TO_TORCH[name]))


def test_a_torch_with_another_algorithm_keeps_its_values(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(initialization, "to_normal", lambda *arguments: to_normal(*arguments)[::-1].copy())
    assert torch.equal(*draw_twice(DRAWS["normal"]))


def test_torch_still_refuses_invalid_arguments() -> None:
    with ReferenceRounding(), pytest.raises(RuntimeError, match="from=2 > to=1"):
        torch.empty(20).uniform_(2, 1)


@on_the_reference
def test_no_operation_is_intercepted_on_the_reference() -> None:
    assert not isinstance(reference_rounding(), ReferenceRounding)


def test_the_multiply_add_rounds_only_once() -> None:
    """The exact result is just above a tie of float32, and float64 would round it down to that tie."""
    x, factor, offset = np.float32(1 + 2**-12), np.float32(1 + 2**-12), np.float32(2**-80)
    below, above = 1 + 2**-11, 1 + 2**-11 + 2**-23
    assert Fraction(float(x)) * Fraction(float(factor)) == (Fraction(below) + Fraction(above)) / 2
    assert np.float32(float(x) * float(factor) + float(offset)) == below
    assert fused_multiply_add(np.array([x, -x]), factor, offset).tolist() == [above, -below]
    assert fused_multiply_add(np.array([x, -x]), factor, -offset).tolist() == [below, -above]


@uses_lazy_modules
def test_initial_weights_are_the_stored_ones() -> None:
    assert hash_initial_weights() == EXPECTED


@on_the_reference
@uses_lazy_modules
def test_the_stored_weights_are_those_of_plain_torch() -> None:
    with RngScope(0):
        frozen = build_model().get_parameter("frozen.weight")
    assert hash_tensor(frozen) == EXPECTED["frozen"]


@pytest.mark.slow
def test_initial_weights_are_the_same_without_avx2() -> None:
    """torch's plain kernels round like those of other platforms. The correction must not import dynamo."""
    code = (
        "import sys; from tests.support.initial_weights import hash_initial_weights as run; "
        "print(run(), 'torch._dynamo' in sys.modules)"
    )
    result = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "ATEN_CPU_CAPABILITY": "default"},
        cwd=Path(__file__).parents[3],
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout.strip() == f"{EXPECTED} False"


@on_the_reference
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("fraction", [0.1, pytest.param(1.0, marks=pytest.mark.exhaustive)])
def test_every_possible_radius_and_angle_is_rounded_as_in_torch(fraction: float) -> None:
    """Compare normal numbers until ``fraction`` of the 2^24 uniform numbers have been radii and angles."""
    seen, size = np.zeros((2, 1 << 24), bool), 1 << 14
    first, second = torch.Generator().manual_seed(0), torch.Generator().manual_seed(0)
    while np.count_nonzero(seen) < fraction * seen.size:
        for _ in range(500):
            unit, expected = torch.rand(size, generator=first).numpy(), torch.randn(size, generator=second)
            assert to_normal(unit, 0, 1).tobytes() == expected.numpy().tobytes()
            numbers = (unit * (1 << 24)).astype(np.int32).reshape(-1, 2, 8)
            seen[0, numbers[:, 0]] = seen[1, numbers[:, 1]] = True


@on_the_reference
@pytest.mark.parametrize("tensors", [30, pytest.param(15_000, marks=pytest.mark.exhaustive)])
def test_uniform_numbers_are_rounded_as_in_torch_for_any_bounds(tensors: int) -> None:
    rng, size = np.random.default_rng(0), 1 << 14
    first, second = torch.Generator().manual_seed(0), torch.Generator().manual_seed(0)
    for _ in range(tensors):
        low, high = sorted(rng.choice([-1, 1], 2) * 10 ** rng.uniform(-12, 2, 2))
        values = to_uniform(torch.rand(size, generator=first).numpy(), low, high)
        values[values == np.float32(high)] = low
        assert values.tobytes() == torch.empty(size).uniform_(low, high, generator=second).numpy().tobytes()
