"""Find the arms that have learned nothing, because neither their metric nor their loss has improved."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from decentral.results.analysis.metrics import select_curve_rows
from decentral.results.reading.run_data import NODE, Run

MIN_HEADROOM_GAIN, MIN_RELATIVE_GAIN = 0.05, 0.02
"""The fractions below which an improvement is negligible.

The first applies to a percentage metric and is relative to the largest possible improvement. The second
applies to other metrics and to the loss, and is relative to the initial value.
"""


@lru_cache(maxsize=2)  # a run and its tuning
def find_arms_without_learning(run: Run) -> Mapping[str, tuple[float, float]]:
    """Return the first and the last metric of each arm that has not noticeably improved, best arm first.

    A run without training has no such arms. An arm that was stopped at the target has learned enough.
    """
    higher_is_better = run.metric.higher_is_better
    rows = select_curve_rows(run.evaluations)
    if higher_is_better is None or rows.empty or run.is_untrained:
        return {}
    by_node = rows.sort_values("time_s", kind="stable").groupby(NODE, observed=True)
    first, last = (
        end.groupby("arm", observed=True)[["score", "test_loss", "time_s"]].mean()
        for end in (by_node.head(1), by_node.tail(1))
    )
    gain = (last["score"] - first["score"]) * (1 if higher_is_better else -1)
    threshold = MIN_RELATIVE_GAIN * first["score"].abs()
    if run.metric.percent:  # A pretrained model may have little room left to improve.
        threshold = MIN_HEADROOM_GAIN * (1 - first["score"] if higher_is_better else first["score"])
    has_lower_loss = first["test_loss"] - last["test_loss"] > MIN_RELATIVE_GAIN * first["test_loss"].abs()
    was_stopped = gain.index.isin([job.arm for job in run.stopped_jobs])
    has_no_start = (first["time_s"] > 0) & (first["time_s"] == last["time_s"])
    gain = gain[(gain <= threshold) & ~has_lower_loss & ~was_stopped & ~has_no_start]
    ordered = gain.sort_values(ascending=False, kind="stable").index
    return {arm: (first["score"][arm], last["score"][arm]) for arm in ordered}
