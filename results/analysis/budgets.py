"""Say whether the arms of a comparison had equal rounds or equal time."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import isclose
from typing import Any

from decentral.results.analysis.metrics import select_last_counters
from decentral.results.reading.run_data import JOB, Job, Run
from decentral.results.reading.scenarios import group_arms

_TOLERANCE = 0.01
"""The relative difference up to which two jobs have had equal time."""


def describe_budgets(run: Run) -> str:
    """Return a sentence on the rounds and the time of the ranked arms, or "" if there is no comparison.

    Only jobs of the same scenario and seed are compared with each other.
    """
    groups = _group_jobs(run)
    jobs = [job for group in groups for job in group]
    if not run.complete or not jobs or not all(job.rounds for job in jobs):
        return ""
    if run.stopped_jobs:
        return _describe_limits(run, groups)
    durations_s = _find_durations(run, jobs)
    times_s = [[durations_s[job] for job in group] for group in groups]
    has_equal_time = all(isclose(min(each), max(each), rel_tol=_TOLERANCE) for each in times_s)
    has_equal_rounds = all(len({job.rounds for job in group}) == 1 for group in groups)
    rounds = f"equal rounds ({_format_range(count for job in jobs for count in job.rounds or ())})"
    time = f"equal time ({_format_range(float(f'{each:.3g}') for each in durations_s.values())} s)"
    return {
        (True, True): f"The arms had {rounds} and {time}.",
        (True, False): f"The arms had {rounds}, but not {time}.",
        (False, True): f"The arms had {time}, but not {rounds}.",
        (False, False): f"The arms had neither {rounds} nor {time}.",
    }[has_equal_rounds, has_equal_time]


def _group_jobs(run: Run) -> list[list[Job]]:
    """Return the ranked jobs of each scenario and seed that has several."""
    groups: dict[tuple[int, int], list[Job]] = {}
    for scenario, (_, arms) in enumerate(group_arms(run.resolved, run.arms)):
        ranked = set(arms) - set(run.references)
        for job in run.jobs:
            if job.arm in ranked:
                groups.setdefault((scenario, job.seed), []).append(job)
    return [group for group in groups.values() if len(group) > 1]


def _read_limits(run: Run, job: Job) -> tuple[int | None, float | None]:
    return job.asked_rounds, run.settings.get(job.arm, {}).get("run", {}).get("time_limit_s")


def _find_durations(run: Run, jobs: Iterable[Job]) -> dict[Job, float]:
    """Return the time of each job's last round, or its time limit if that has ended the job later."""
    ends_s: Any = select_last_counters(run).groupby(JOB, observed=True)["time_s"].max().to_dict()
    durations_s = {}
    for job in jobs:
        max_rounds, limit_s = _read_limits(run, job)
        has_all_rounds = job.rounds == (max_rounds, max_rounds)
        end_s = ends_s[job.arm, job.seed]
        durations_s[job] = end_s if has_all_rounds or limit_s is None else max(end_s, limit_s)
    return durations_s


def _describe_limits(run: Run, groups: Sequence[Sequence[Job]]) -> str:
    """Return a sentence on the limits of jobs that may have stopped earlier, at the target."""
    limits = [{_read_limits(run, job) for job in group} for group in groups]
    if any(len(each) > 1 for each in limits):
        return "The arms had different limits."
    rounds, times_s = ([*filter(None, values)] for values in zip(*set().union(*limits), strict=True))
    allowances = [f"equal rounds ({_format_range(rounds)})"] if rounds else []
    allowances += [f"equal time ({_format_range(times_s)} s)"] if times_s else []
    return f"The arms were allowed {' and '.join(allowances)}."


def _format_range(values: Iterable[float]) -> str:
    ordered = sorted(values)
    return " to ".join(dict.fromkeys(f"{value:.10g}" for value in (ordered[0], ordered[-1])))
