"""Turn uniform random numbers into initial weights, rounded exactly as torch rounds them on x86-64 Linux.

torch's generator gives the same multiples of 2^-24 in [0, 1) on every platform. The platforms differ in the
arithmetic that follows. The functions here use only operations whose results IEEE 754 prescribes, so they
give the same bits everywhere. All arrays are float32.

With AVX2, torch computes normal numbers with the single-precision approximations of the Cephes library, and
its compiler fuses most multiplications with the addition that follows. The coefficients and the places where
a result is rounded must therefore stay as they are.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from decentral import AnyArray

NORMAL_BLOCK = 16
"""The number of values that torch's Box-Muller transform converts at once."""

_LOG = (
    7.0376836292e-2, -1.1514610310e-1, 1.1676998740e-1, -1.2420140846e-1, 1.4249322787e-1,
    -1.6668057665e-1, 2.0000714765e-1, -2.4999993993e-1, 3.3333331174e-1,
)  # fmt: skip
_SINE = -1.9515295891e-4, 8.3321608736e-3, -1.6666654611e-1
_COSINE = 2.443315711809948e-5, -1.388731625493765e-3, 4.166664568298827e-2
# Each of these constants is a sum of several float32 numbers, which is more precise than a single one.
_LOG_2_PARTS = 0.693359375, -2.12194440e-4
_QUARTER_PI_PARTS = 0.78515625, 2.4187564849853515625e-4, 3.77489497744594108e-8


def to_uniform(unit: AnyArray, low: float, high: float) -> AnyArray:
    """Map the numbers ``unit`` from [0, 1) to the range from ``low`` to ``high``."""
    return fused_multiply_add(unit, np.float32(high) - np.float32(low), np.float32(low))


def to_normal(unit: AnyArray, mean: float, std: float) -> AnyArray:
    """Map the numbers ``unit`` from [0, 1) to a normal distribution with the Box-Muller transform.

    The length of ``unit`` must be a multiple of ``NORMAL_BLOCK``. The first half of each block determines the
    radii, and the second half determines the angles.
    """
    blocks = unit.reshape(-1, 2, NORMAL_BLOCK // 2)
    radius = np.sqrt(-2 * _log(1 - blocks[:, 0]))
    sine, cosine = _sine_and_cosine(np.float32(2 * np.pi) * blocks[:, 1])
    standard = np.stack([radius * cosine, radius * sine], axis=1).reshape(-1)
    return fused_multiply_add(standard, np.float32(std), np.float32(mean))


def fused_multiply_add(x: AnyArray, factor: np.float32, offset: np.float32) -> AnyArray:
    """Return ``x * factor + offset`` with a single rounding, as a processor's FMA instruction does.

    The product is exact in float64, but the sum may not be. Rounding the sum to float64 and then to float32
    is wrong if the first rounding ends on a tie of the second. An inexact sum is therefore moved to the
    neighbor with an odd last bit, which is never such a tie ("rounding to odd").
    """
    product, addend = x.astype(np.float64) * float(factor), float(offset)
    total: AnyArray = product + addend
    added = total - product
    error = (product - (total - added)) + (addend - added)  # Knuth's TwoSum: exactly what the sum has lost.
    move = (error != 0) & (total.view(np.int64) & 1 == 0)
    total[move] = np.nextafter(total[move], np.copysign(np.inf, error[move]))
    return total.astype(np.float32)


def _multiply_add(x: AnyArray, factor: AnyArray | float, offset: AnyArray | float) -> AnyArray:
    """Return ``x * factor + offset``, computed in float64 and rounded to float32.

    This is faster than ``fused_multiply_add``. The logarithm and the sine have only 2^24 possible arguments
    each, and a test shows that the second rounding changes none of their results.
    """
    total: AnyArray = x.astype(np.float64)
    total *= np.asarray(factor, np.float32)
    total += np.asarray(offset, np.float32)
    return total.astype(np.float32)


def _polynomial(coefficients: Sequence[float], x: AnyArray) -> AnyArray:
    """Evaluate a polynomial by Horner's rule. The coefficient of the highest power comes first."""
    result = _multiply_add(x, coefficients[0], coefficients[1])
    for coefficient in coefficients[2:]:
        result = _multiply_add(result, x, coefficient)
    return result


def _log(x: AnyArray) -> AnyArray:
    """Return the natural logarithm of positive numbers."""
    # Write x as (1 + t) * 2^exponent, where 1 + t lies between sqrt(1/2) and sqrt(2).
    mantissa, power = np.frexp(x)
    small = (mantissa < np.float32(0.5**0.5)).astype(np.float32)
    t, exponent = (mantissa - 1) + mantissa * small, power.astype(np.float32) - small
    square = t * t
    rest = _multiply_add(_polynomial(_LOG, t) * t, square, exponent * np.float32(_LOG_2_PARTS[1]))
    return _multiply_add(exponent, _LOG_2_PARTS[0], t + (rest - square / 2))


def _sine_and_cosine(angle: AnyArray) -> tuple[AnyArray, AnyArray]:
    """Return the sine and the cosine of angles from 0 to 2 pi."""
    # Write the angle as t + quarter_turns * pi / 2, where t lies between -pi / 4 and pi / 4.
    quarter_turns = ((angle * np.float32(4 / np.pi)).astype(np.int32) + 1) >> 1
    t = angle
    for part in _QUARTER_PI_PARTS:
        t = _multiply_add(quarter_turns, -2 * part, t)
    square = t * t
    sine = _multiply_add(_polynomial(_SINE, square) * square, t, t)
    cosine = _multiply_add(_polynomial(_COSINE, square) * square, square, -square / 2) + 1
    odd = quarter_turns & 1 == 1
    sine, cosine = np.where(odd, cosine, sine), np.where(odd, -sine, cosine)
    sign = (1 - (quarter_turns & 2)).astype(np.float32)
    return sine * sign, cosine * sign
