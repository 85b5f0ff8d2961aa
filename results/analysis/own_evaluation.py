"""Say which arms predict with a function of their algorithm (``Node.predict_with``)."""

from __future__ import annotations

from decentral.errors import join_with_and
from decentral.results.reading.run_data import Run


def describe_own_evaluation(run: Run) -> str:
    """Return a sentence that names the arms with their own evaluation, or "" if there are none."""
    rows = run.evaluations.reindex(columns=["arm", "own_evaluation"])  # A program may build a run without it.
    found = set(rows.loc[rows["own_evaluation"].eq(True), "arm"])
    if not (arms := [arm for arm in run.arms if arm in found]):
        return ""
    subject = f"{arms[0]} has its" if len(arms) == 1 else f"{join_with_and(arms)} have their"
    return (
        f"{subject} own evaluation: the nodes predict with a function of the algorithm. The averaged model "
        "still predicts as the task defines."
    )
