"""Say why an arm may not win, and what else may make the comparison of a run's arms unfair."""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from decentral.errors import format_number, join_with_and
from decentral.files.old_settings import Change, list_changes
from decentral.results.analysis.advantages import read_conditions
from decentral.results.analysis.learning_gains import find_arms_without_learning
from decentral.results.analysis.offline_waits import measure_offline_waits
from decentral.results.analysis.quantities import format_metric_value
from decentral.results.analysis.servers import describe_server_links
from decentral.results.analysis.sweeps import find_sweep_run, find_tuning_run, list_grid_warnings
from decentral.results.analysis.target_times import find_crossings, find_target
from decentral.results.analysis.tuning import describe_edges
from decentral.results.reading.arm_conditions import Conditions, explain_advantages, find_other_differences
from decentral.results.reading.code_versions import describe_code_edits
from decentral.results.reading.run_data import JOB, Run

_MAX_NAMED_ARMS = 4
_MAX_WAITING_FRACTION = 0.5


def list_reasons(run: Run) -> list[str]:
    """Return the part of the verdict that says why an arm may not win, or what has helped or held it back."""
    differences = explain_advantages(_list_ranked_conditions(run), run.resolved)
    reasons = [each.describe() for each in differences]
    reasons += [describe_lack_of_learning(run), *describe_server_links(run), _describe_offline_waits(run)]
    return list(filter(None, reasons))


def _list_ranked_conditions(run: Run) -> list[Conditions]:
    if run.is_untrained:
        return []
    references = run.references
    return [conditions for arm, conditions in read_conditions(run).items() if arm not in references]


def describe_lack_of_learning(run: Run) -> str:
    """Return the sentences on the arms that have not noticeably improved their metric or loss, or ""."""
    arms = find_arms_without_learning(run)
    if not arms or not run.complete:
        return ""
    initial, final = (
        format_metric_value(run, float(format_number(end))) for end in next(iter(arms.values()))
    )
    change = f"{run.metric.title} went from {initial} to {final}"
    advice = "Try another train.lr or a longer run."
    if len(arms) == len(run.arms):
        return f"No arm learned much, so none wins: in the best arm, {change}. {advice}"
    if len(arms) > 1:
        change = f"in the best of them, {change}"
    return f"{_name_arms(arms)} learned almost nothing, and therefore cannot win: {change}. {advice}"


def _describe_offline_waits(run: Run) -> str:
    """Return a sentence on the arms that spent over half of their time waiting for offline nodes, or ""."""
    waits = {arm: part for arm, part in measure_offline_waits(run).items() if part > _MAX_WAITING_FRACTION}
    if not waits:
        return ""
    low, high = (f"{100 * extreme(waits.values()):.0f}" for extreme in (min, max))
    percent = low if low == high else f"{low} to {high}"
    sentence = f"{_name_arms(waits)} spent {percent} % of the time waiting for offline nodes."
    algorithms = [run.settings.get(arm, {}).get("algorithm", {}) for arm in waits]
    if any(each.get("name") == "fedavg" and not each["settings"].get("deadline_s") for each in algorithms):
        return f"{sentence} With algorithm.deadline_s, FedAvg continues without them."
    return sentence


def _name_arms(arms: Iterable[str]) -> str:
    names = [f'"{arm}"' for arm in dict.fromkeys(arms)]
    if len(names) > _MAX_NAMED_ARMS:
        return f"{len(names)} arms, such as {min(names)},"
    return join_with_and(names)


def list_warnings(run: Run, *, for_paper: bool = False) -> list[str]:
    """Return the sentences that say why the comparison may be unfair. They belong beside every ranking.

    With ``for_paper``, the sentences give no advice to the user.
    """
    sweep_run = find_tuning_run(run) or find_sweep_run(run)
    warnings = [*run.warnings, *describe_code_edits(run.manifest), *_describe_other_differences(run)]
    warnings += _describe_receipts(run, for_paper=for_paper)
    warnings += _describe_mixed_time_limits(run, for_paper=for_paper)
    warnings += _describe_link_knowledge(run)
    warnings += _describe_unscored_arms(run, for_paper=for_paper)
    warnings += _describe_absent_nodes(run, for_paper=for_paper)
    warnings += describe_edges(run, for_paper=for_paper)
    if sweep_run is None:
        return warnings
    if sweep_run is not run:
        warnings += [f"Tuning: {text}" for text in describe_code_edits(sweep_run.manifest)]
    return warnings + list_grid_warnings(sweep_run, for_paper=for_paper)


def _describe_unscored_arms(run: Run, *, for_paper: bool) -> list[str]:
    """Return a sentence if jobs have no metrics, because their evaluated server never changed its model."""
    arms = [job.arm for job in run.jobs if job.is_unscored]
    if not arms:
        return []
    sentence = f"Jobs of {_name_arms(arms)} have no score, because their server never changed its model."
    advice = (
        " To evaluate the nodes' models, add `evaluates_server: ClassVar[bool] = False` to the algorithm's "
        "class. To evaluate the server's model anyway, set it to True."
    )
    return [sentence if for_paper else sentence + advice]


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
    if not any(job.read_links for job in run.jobs):
        return []
    names = _name_arms(job.arm for job in run.jobs if job.read_links)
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


def _describe_other_differences(run: Run) -> list[str]:
    """Return a sentence for each difference between ranked arms that prevents no win.

    These include the advantages within the run's tuning, which bias the choice of hyperparameters.
    """
    arms = _list_ranked_conditions(run)
    sentences = {each.subject: each.describe() for each in find_other_differences(arms, run.resolved)}
    if (tuning := find_tuning_run(run)) is not None:
        stated = {each.subject for each in explain_advantages(arms, run.resolved)}
        for each in explain_advantages(_list_ranked_conditions(tuning), tuning.resolved):
            if each.subject not in stated:
                sentence = each._replace(consequence="").describe("The candidates of the tuning")
                sentences.setdefault(each.subject, sentence)
    return list(sentences.values())
