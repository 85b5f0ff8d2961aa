"""Say how the conditions differ between the arms that a run ranks together."""

from __future__ import annotations

from collections import Counter
from math import inf

from decentral.errors import join_with_and
from decentral.files.old_settings import Change, list_changes
from decentral.results.analysis.sweeps import find_sweep_run, find_tuning_run, list_grid_warnings
from decentral.results.analysis.target_times import find_crossings, find_target
from decentral.results.reading.arm_conditions import Conditions, Difference, find_differences
from decentral.results.reading.code_versions import describe_code_edits
from decentral.results.reading.run_data import JOB, Run

_MAX_NAMED_ARMS = 4


def list_warnings(run: Run, *, for_paper: bool = False) -> list[str]:
    """Return the sentences that say why the comparison may be unfair. They belong beside every ranking.

    With ``for_paper``, the sentences give no advice to the user.
    """
    sweep_run = find_tuning_run(run) or find_sweep_run(run)
    warnings = [*run.warnings, *describe_code_edits(run.manifest), *describe_unequal_conditions(run)]
    warnings += _describe_receipts(run, for_paper=for_paper)
    warnings += _describe_mixed_time_limits(run, for_paper=for_paper)
    warnings += _describe_link_knowledge(run)
    warnings += _describe_absent_nodes(run, for_paper=for_paper)
    if sweep_run is None:
        return warnings
    if sweep_run is not run:
        warnings += [f"Tuning: {text}" for text in describe_code_edits(sweep_run.manifest)]
    return warnings + list_grid_warnings(sweep_run, for_paper=for_paper)


def _describe_absent_nodes(run: Run, *, for_paper: bool) -> list[str]:
    """Return a sentence if jobs count their nodes differently, or met the target before most had joined."""
    if not run.has_changing_members:
        return []
    advice = (
        "" if for_paper else ' To count all nodes, set evaluate.nodes = "all", or report with --nodes all.'
    )
    if any(job.presences != job.memberships for job in run.jobs):
        return [f"Some jobs count all nodes, and others only the nodes that are present.{advice}"]
    if (target := find_target(run)) is None:
        return []
    times_s = find_crossings(run, target.value).set_index(JOB)["time_s"]
    for job in run.jobs:
        time_s = times_s.get((job.arm, job.seed), inf)
        joined = job.scored - sum(membership.join_s > time_s for _, membership in job.memberships)
        if job.memberships and 2 * joined <= job.scored:
            fraction = f"only {joined} of {job.scored} nodes had joined"
            return [f'"{job.arm}" met the target with seed {job.seed} when {fraction}.{advice}']
    return []


def _describe_mixed_time_limits(run: Run, *, for_paper: bool) -> list[str]:
    """Return a sentence if the time limit has ended some jobs, while jobs of an older release ran past it."""
    for each, where in ((run, "this run"), (find_tuning_run(run), "the tuning")):
        jobs = () if each is None else each.jobs
        late = [job for job in jobs if job.overran]
        if late and any(job.cut_short for job in jobs):
            sentence = (
                f"The jobs of {where} follow two rules for the time limit. In {len(late)} of {len(jobs)} "
                f'jobs, such as "{late[0].arm}" with seed {late[0].seed}, nodes trained past the limit, as '
                "in decentral 0.6.0. The other jobs ended at the limit."
            )
            return [sentence if for_paper else f"{sentence} Start a new run to treat all jobs alike."]
    return []


def _describe_link_knowledge(run: Run) -> list[str]:
    """Return a sentence if an algorithm has read its configured links."""
    arms = dict.fromkeys(f'"{job.arm}"' for job in run.jobs if job.read_links)
    if not arms:
        return []
    names = (
        join_with_and([*arms]) if len(arms) <= _MAX_NAMED_ARMS else f"{len(arms)} arms, such as {min(arms)},"
    )
    return [f"{names} used node.link to read the configured network. Real nodes lack this knowledge."]


def _describe_receipts(run: Run, *, for_paper: bool) -> list[str]:
    """Return a sentence if senders have waited for a receipt after every message, as up to version 0.3.0."""
    arms = {
        arm
        for (arm, _), header in run.network.headers.items()
        if header.get("tcp") or header.get("contention") == "real"
        if Change.RECEIPTS in list_changes(run.settings.get(arm, {}))
    }
    if not arms:
        return []
    names = join_with_and([f'"{arm}"' for arm in run.settings if arm in arms])
    where = "this run" if len(arms) == len(run.settings) else names
    sentence = (
        f"In {where}, a sender waited for a receipt after every message, as in decentral 0.3.0. TCP does not "
        "do that, so the results overstate the cost of fragments."
    )
    return [sentence if for_paper else f"{sentence} Start a new run to correct them."]


def describe_unequal_conditions(run: Run) -> list[str]:
    """Return a sentence for each difference in speed, links, graph, data or budget between ranked arms.

    The result also covers the run's tuning, because unequal conditions bias the choice of hyperparameters.
    """
    sentences = {each.subject: each.describe() for each in _find_run_differences(run)}
    if (tuning := find_tuning_run(run)) is not None:
        for each in _find_run_differences(tuning):
            sentences.setdefault(each.subject, each.describe("The candidates of the tuning"))
    return list(sentences.values())


def _find_run_differences(run: Run) -> list[Difference]:
    """Compare one job of each arm, if possible of the lowest seed with which the most arms have started."""
    ranked = run.settings.keys() - set(run.references)
    started = [job for job in run.jobs if job.found and job.arm in ranked]
    counts = Counter(job.seed for job in started)
    seed = max(sorted(counts), key=counts.__getitem__, default=None)
    settings = run.settings
    conditions: dict[str, Conditions] = {}
    for job in started:
        if job.seed == seed or job.arm not in conditions:
            header = run.network.headers.get((job.arm, job.seed), {})
            conditions[job.arm] = Conditions(settings[job.arm], header.get("compute_s", ()), job.rows)
    return find_differences(list(conditions.values()), run.resolved)
