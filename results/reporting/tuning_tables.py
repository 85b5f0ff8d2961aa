"""Build the table and the sentences on the values that a tuning has chosen."""

from __future__ import annotations

from decentral.results.analysis.quantities import DASH, format_metric_value
from decentral.results.analysis.setting_words import format_setting
from decentral.results.analysis.sweeps import is_search
from decentral.results.analysis.tuning import find_criterion, find_sample_s, read_chosen_values, read_record
from decentral.results.reading.run_data import Run
from decentral.results.reading.scenarios import is_sweep
from decentral.results.reporting.tables import Cell, Table


def describe_choices(run: Run) -> str:
    """Return a sentence with the chosen values of each arm of ``run``, or "" if it has several scenarios."""
    if is_sweep(run.resolved):
        return ""
    choices = [
        f"{arm} with {format_chosen_values(run, arm)}" for arm in run.arms if read_chosen_values(run, arm)
    ]
    return f"The chosen values are: {'; '.join(choices)}." if choices else ""


def describe_recorded_criterion(run: Run) -> str:
    """Return the result by which the values of ``run`` were chosen, if its folder has no tuning jobs."""
    seeds = ", ".join(map(str, run.resolved["tuned"]["seeds"]))
    if find_criterion(run) == "final_metric":
        return f"final metric, averaged over the nodes and over seeds {seeds}"
    target = "" if run.target is None or run.view else f" of {format_metric_value(run, run.target)}"
    return f"time to the target{target}, averaged over seeds {seeds}"


def describe_budget(run: Run) -> str:
    """Return a sentence with the number of candidates of a search, or "" for a whole grid."""
    if not is_search(run):
        return ""
    budget = run.resolved["tuned"]["candidates"]
    counts = {read_record(run, arm).get("candidates", budget) for arm in run.arms}
    exception = "" if counts == {budget} else ", or all its valid ones if it had fewer"
    return f"Each arm tried {budget} candidates{exception}."


def shares_values(run: Run, tuning: Run | None) -> bool:
    """Return whether each arm of ``run`` has one set of values for several scenarios."""
    if tuning is not None and tuning.resolved.get("by_mean_rank"):
        return True
    return is_sweep(run.resolved) and run.resolved.get("tuned", {}).get("per_scenario") is False


def format_chosen_values(run: Run, arm: str) -> str:
    """Format the swept hyperparameters of ``arm``, as in ``train.lr = 0.1, topology.degree = 2``."""
    values = read_chosen_values(run, arm)
    return ", ".join(f"{key} = {format_setting(value)}" for key, value in values.items())


def build_chosen_table(run: Run) -> Table:
    """Return a row for each arm with the settings that repeat its jobs on the same processors."""
    rows = []
    for arm in run.arms:
        sample_s = find_sample_s(run, arm)
        # With this many digits, a round takes the same number of nanoseconds again.
        time_text = DASH if sample_s is None else f"{sample_s:.13g}"
        rows.append([Cell(arm), Cell(format_chosen_values(run, arm) or DASH), Cell(time_text)])
    return Table(["arm", "chosen values", "compute.time_per_sample"], rows, 2)
