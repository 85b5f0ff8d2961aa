"""Compute the differential-privacy guarantee of ``privacy.noise``, before or after a run.

Every noisy update is a Gaussian mechanism, and none is subsampled. Their composition is again a Gaussian
mechanism (Dong, Roth and Su, Gaussian differential privacy), whose exact epsilon solves one equation (Balle
and Wang, 2018, Theorem 8). A numerical accountant could only approximate that value.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # `decentral validate` uses this module and should not have to import pandas.
    from decentral.results.reading.run_data import Run

_TAIL = 40.0
"""Beyond this many standard deviations, the normal distribution's mass is below the smallest float."""
_MAX_LISTED = 6
"""The most privacy guarantees that the terminal lists. For any others, it refers to the report."""


def epsilon(noise: float, updates: int, delta: float) -> float:
    """Return the smallest epsilon for which ``updates`` noisy updates are (epsilon, ``delta``)-private.

    The guarantee protects a node's whole dataset. Each update is clipped to a norm C and gets Gaussian noise
    with standard deviation ``noise`` * C. Replacing the node's dataset changes a clipped update by at most 2
    C.

    Epsilon solves ``delta = Phi(-t) - exp(epsilon) Phi(-t - mu)``. Here, Phi is the standard normal CDF, ``mu
    = 2 sqrt(updates) / noise`` and ``t = epsilon / mu - mu / 2``.
    """
    if not updates:
        return 0.0
    from scipy.optimize import brentq  # Most runs have no noise, and should not wait for these imports.
    from scipy.special import erfcx, log_ndtr

    mu = 2 * math.sqrt(updates) / noise

    def excess(t: float) -> float:
        # The ratio of the equation's two terms. In this form exp(epsilon) cannot overflow.
        ratio = erfcx((t + mu) / math.sqrt(2)) / erfcx(t / math.sqrt(2))
        return float(log_ndtr(-t)) + math.log1p(-ratio) - math.log(delta)

    lowest = max(-mu / 2, -_TAIL)
    if excess(lowest) <= 0:
        return 0.0
    return mu * (float(brentq(excess, lowest, _TAIL, xtol=1e-15)) + mu / 2)


def describe_guarantee(noise: float, updates: int, delta: float, bound: str = "") -> str:
    """Return a differential-privacy guarantee as text, such as ``epsilon 8.1 at delta 1e-05``.

    ``bound`` is an optional phrase, such as ``at least``, that is inserted before the value of epsilon.
    """
    value = f"{bound} {epsilon(noise, updates, delta):.3g}".lstrip()
    return f"epsilon {value} at delta {delta:g}"


def describe_guarantees(run: Run) -> dict[str, str]:
    """Return the differential-privacy guarantee as text for each arm that adds noise to its updates.

    The guarantee weakens with every update, so the text describes the node that made the most updates. A node
    logs this count only when it ends. If some node has not ended, epsilon is therefore only a lower bound.
    """
    counts = run.ends.groupby("arm", observed=True)["noisy_updates"].max().dropna()
    unfinished = {job.arm for job in run.jobs if job.ended < job.nodes}
    guarantee_by_arm = {}
    for arm, settings in run.settings.items():
        privacy = settings.get("privacy") or {}
        if privacy.get("noise") is None or settings["train"].get("mode") == "none":
            continue
        if arm in counts.index:
            bound = "at least" if arm in unfinished else ""
            guarantee_by_arm[arm] = describe_guarantee(
                privacy["noise"], int(counts[arm]), privacy["delta"], bound
            )
        else:
            guarantee_by_arm[arm] = "epsilon unknown (no node has ended)"
    return guarantee_by_arm


def summarize_guarantees(run: Run) -> str:
    """Return one sentence for the terminal that states the arms' differential-privacy guarantees.

    The result is "" if no arm adds noise for differential privacy.
    """
    guarantee_by_arm = describe_guarantees(run)
    arms: dict[str, list[str]] = {}
    for arm, guarantee in guarantee_by_arm.items():
        arms.setdefault(guarantee, []).append(arm)
    if not arms:
        return ""
    if len(arms) == 1 and len(guarantee_by_arm) == len(run.settings):
        return f"Differential privacy: {next(iter(arms))}."
    parts = [f"{guarantee} for {', '.join(names)}" for guarantee, names in arms.items()]
    if len(parts) > _MAX_LISTED:
        parts[_MAX_LISTED:] = ["the report lists the other arms"]
    return f"Differential privacy: {'; '.join(parts)}."
