"""Write the sentences that summarize a run: which arm reached the target first, and by how much."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TypeAlias

import numpy as np
import pandas as pd

from decentral.errors import format_number, join_with_and
from decentral.notes import Note
from decentral.results.analysis.advantages import may_beat
from decentral.results.analysis.assumptions import describe_network_assumptions
from decentral.results.analysis.budgets import describe_budgets
from decentral.results.analysis.compare import compare_arms, drop_references, find_fastest_arm, is_comparable
from decentral.results.analysis.fairness import list_reasons, list_warnings
from decentral.results.analysis.local_evaluation import describe_local_evaluation
from decentral.results.analysis.metrics import select_curve_rows
from decentral.results.analysis.own_evaluation import describe_own_evaluation
from decentral.results.analysis.privacy_accountant import summarize_guarantees
from decentral.results.analysis.quantities import (
    DASH,
    MB,
    SECONDS,
    Quantity,
    format_metric_value,
    format_ratio,
)
from decentral.results.analysis.rankings import describe_ranking
from decentral.results.analysis.servers import describe_server_model
from decentral.results.analysis.statistics import MIN_SEEDS_FOR_CI, Floats
from decentral.results.analysis.sweeps import (
    Trial,
    find_best_trials,
    find_leading_trials,
    find_significant_winner,
    find_sweep_run,
    find_ties,
    format_choice,
    group_by_scenario,
    has_hyperparameters,
    is_search,
    list_trials,
    may_be_best,
    name_criterion,
)
from decentral.results.analysis.target_levels import collect_level_times, find_later_leader
from decentral.results.analysis.target_times import (
    SeedTimes,
    Target,
    bound_time_ratios,
    collect_bounds,
    collect_seed_times,
    find_target,
    has_too_few_evaluations,
    is_significantly_slower,
    is_slower_with_few_seeds,
    list_cut_off_arms,
    summarize_time_to_target,
    time_to_target,
    traffic_to_target,
)
from decentral.results.analysis.tuning import describe_sources, find_criterion
from decentral.results.analysis.winners import (
    MORE_SEEDS,
    advise_on_costs,
    collect_costs,
    count_diverged_seeds,
    find_winners,
    format_advice,
    is_leader_barred,
    is_trustworthy,
    name_rivals,
)
from decentral.results.reading.run_data import DAMAGED, Run
from decentral.results.reporting.sweep_tables import add_time_rows, build_sweep_table
from decentral.results.reporting.tables import build_terminal_table, describe_stopped_jobs
from decentral.results.reporting.tuning_tables import describe_choices

MAX_LISTED_SCENARIOS = 3
"""The most scenarios that the headline describes one by one."""
_MAX_LISTED_ARMS = 4
_NO_WINNER = "No arm is named the winner."
_TUNED_FOR_FINAL_METRIC = "The arms were tuned for the final result, and not for the following times."

TerminalSummary: TypeAlias = tuple[Sequence[str], Sequence[Sequence[str]], str]
"""A summary for the terminal: the headings and rows of a table, and the text below the table."""


def summarize_for_terminal(run: Run) -> TerminalSummary:
    """Return the terminal's summary of a run: a table of the arms or the sweep, and a short conclusion."""
    sweep_run = find_sweep_run(run)
    sentences = [build_headline(run), explain_headline(run)]
    if sweep_run is not run or run.is_untrained:
        headings, rows = build_terminal_table(run)
        if is_search(run) or describe_sources(run):
            sentences.append(describe_choices(run))
        elif sweep_run is not None and not run.is_untrained:
            sentences.append(_describe_sweep(sweep_run, "in the tuning"))
    else:
        sweep_table = build_sweep_table(run)
        shown = "time to the target in seconds" if run.stopped_jobs else f"final {run.metric.title}"
        if run.target is not None and find_target(run) and not run.stopped_jobs:
            sweep_table = add_time_rows(run, sweep_table)
        else:
            sentences.append(f"The table shows the {shown}.")
        headings = list(sweep_table.headings)
        rows = [[cell.text + " *" * (cell.look == "best") for cell in row] for row in sweep_table.rows]
    sentences += [describe_sources(run), describe_local_evaluation(run), describe_server_model(run)]
    sentences.append(describe_own_evaluation(run))
    star_meaning = (
        "best result of its arm"
        if sweep_run is run and has_hyperparameters(run)
        else f"significantly better than {name_rivals(run)}"
    )
    legend = f"* {star_meaning}\n" if any(cell.endswith(" *") for row in rows for cell in row[1:]) else ""
    damaged = [
        f"{job.arm} seed {job.seed} is damaged: {job.cause}." for job in run.jobs if job.state == DAMAGED
    ]
    sentences += [f"{name} is missing or damaged." for name in run.damaged_records]
    sentences += [describe_stopped_jobs(run), summarize_guarantees(run), *damaged[:3]]
    warnings = [str(Note.warning(text)) for text in list_warnings(run)]
    lines = [" ".join(filter(None, sentences)), describe_network_assumptions(run), *warnings]
    return headings, rows, legend + "\n".join(filter(None, lines))


def build_headline(run: Run) -> str:
    """Return the report's headline: which arm reached the target metric first, when, and by what margin.

    With three or more seeds, an arm is called the first only if it is the significant winner. With fewer
    seeds, the headline says on how many seeds it rests. For a sweep, it ranks the arms of the map, or
    names the best swept values. If the arms were tuned for the final metric, that result comes first.
    """
    if not is_trustworthy(run):
        return "These arms cannot be compared: the emulation did not keep up with wall-clock time."
    if run.is_untrained:
        return "No model was trained: this run measures only the network."
    if select_curve_rows(run.evaluations).empty:
        return "No model was evaluated."
    if run.metric.higher_is_better is None:
        return (
            f"The arms cannot be ranked, because it is unknown whether a higher {run.metric.title} is better."
        )
    target = find_target(run)
    if target and (arms := [arm for arm in list_cut_off_arms(run) if arm not in run.references]):
        sentence = (
            f"The time to {_describe_goal(run, target.value)} is unknown for {_list_arms(arms)}, because "
            "run.stop_at_target ended jobs before they reached it."
        )
    elif find_sweep_run(run) is run:
        ranking = "" if _leads_with_final_metric(run) else _describe_ranking(run)
        sentence = ranking or _describe_sweep(run)
    elif target and (has_too_few_evaluations(run) or _leads_with_final_metric(run)):
        sentence = _describe_final_leader(run)
    elif target:
        sentence = _describe_time_to_target(run, target)
    else:
        sentence = "No arm improved on its initial model."
    if run.references:
        sentence += " Centralized training is a reference, so it is left out of this comparison."
    return sentence if run.complete else f"So far: {sentence}"


def _leads_with_final_metric(run: Run) -> bool:
    """Return whether the arms were tuned for their final metric, and all have one."""
    return find_criterion(run) == "final_metric" and not run.stopped_jobs


def explain_headline(run: Run) -> str:
    """Return the sentences that follow the headline: the details, and why an arm may not win."""
    return " ".join(filter(None, [*_list_details(run), *list_reasons(run)]))


def _list_details(run: Run) -> list[str]:
    """Return the sentences on the test, the traffic, final results and budgets. Some may be empty."""
    is_unknown = set(list_cut_off_arms(run)) - set(run.references)
    if not is_trustworthy(run) or run.metric.higher_is_better is None or is_unknown or run.is_untrained:
        return []
    target = find_target(run)
    if find_sweep_run(run) is run:
        sentences = [describe_final_results(run), _describe_sweep_uncertainty(run)]
        can_name_winners = not run.stopped_jobs and _count_seeds(run) >= MIN_SEEDS_FOR_CI
        ranking = _describe_ranking(run)
        if ranking and _leads_with_final_metric(run):
            sentences += [_TUNED_FOR_FINAL_METRIC, ranking]
        elif ranking and (has_hyperparameters(run) or can_name_winners):
            sentences.insert(0, _describe_sweep(run))
    elif target and has_too_few_evaluations(run):
        sentences = ["The jobs have too few evaluations to compare times. To compare them, set a target."]
        if len(run.arms) - len(run.references) < 2:
            return []
    elif target and _leads_with_final_metric(run):
        sentences = [
            _TUNED_FOR_FINAL_METRIC,
            _describe_time_to_target(run, target),
            _describe_uncertainty(run),
            describe_traffic(run),
        ]
    else:
        sentences = [
            _describe_uncertainty(run),
            describe_traffic(run),
            describe_final_results(run),
            _describe_harder_targets(run),
        ]
    return [*sentences, describe_budgets(run)]


def _describe_final_leader(run: Run) -> str:
    """Return the headline that compares only the final results."""
    table = drop_references(run, compare_arms(run))
    results = table.set_index("arm")["node_avg"].dropna()
    results = results.sort_values(ascending=not run.metric.higher_is_better, kind="stable")
    values = {arm: _format_rounded_metric(run, value) for arm, value in results.items()}
    if not values:
        return "No arm has a final result with all seeds."
    result = f"final {run.metric.title}"
    if winner := find_winners(run, run.arms).get("node_avg"):
        return f"{winner} has the best {result} ({values[winner]}), with a significant lead."
    clauses = [f"{value} for {arm}" for arm, value in values.items()]
    if len(clauses) > _MAX_LISTED_ARMS:
        clauses[_MAX_LISTED_ARMS - 1 :] = [f"no better for {len(clauses) - _MAX_LISTED_ARMS + 1} other arms"]
    facts = f"The {result} is {join_with_and(clauses)}."
    if len(table) < 2:
        return facts
    if not is_comparable(table) or is_leader_barred(run, run.arms, "node_avg"):
        return f"{facts} {_NO_WINNER}"
    if _count_seeds(run) < MIN_SEEDS_FOR_CI:
        return f"{facts} A test of significance needs at least three seeds."
    return f"{facts} No arm has a significant lead."


def _describe_uncertainty(run: Run) -> str:
    """Return that the times to the target have a significant winner, or else what would help to find one."""
    if "time_to_target" in find_winners(run, run.arms):
        return "The lead in the time to the target is significant."
    if is_leader_barred(run, run.arms, "time_to_target"):
        return ""
    costs = collect_costs(run, run.arms)
    if not all(bounds[:, 1].all() for bounds in costs.values()):  # The initial models meet the target.
        return ""
    advice = advise_on_costs([costs])
    if advice and _count_seeds(run) < MIN_SEEDS_FOR_CI:
        return f"A test of significance needs at least three seeds. {advice}"
    return advice


def _count_seeds(run: Run) -> int:
    return len({job.seed for job in run.jobs})


def describe_traffic(run: Run) -> str:
    """Return the sentences on how much data the arms sent until they reached the target metric.

    They give the traffic of the arm that was first, and name the arm that needed significantly less traffic
    than all others. The result is "" if there is neither, or if nothing was sent.
    """
    target = find_target(run)
    if target is None or find_sweep_run(run) is run:
        return ""
    traffic = collect_bounds(traffic_to_target(run, target.value), "bytes_to_target")
    first = _find_first_arm(run, target)
    cheapest = find_winners(run, run.arms).get("bytes_to_target")
    sentences = []
    if first is not None and first != cheapest and traffic[first].any():
        sentences.append(f"{first} sent {_format_cost(traffic, first, MB)} MB per node until the target.")
    if cheapest is not None and not traffic[cheapest].any():
        sentences.append(f"{cheapest} reached the target without sending anything.")
    elif cheapest is not None:
        amount = _format_cost(traffic, cheapest, MB)
        sentences.append(f"{cheapest} needed the least traffic, {amount} MB per node.")
    elif sentences and _count_seeds(run) >= MIN_SEEDS_FOR_CI:
        if is_leader_barred(run, run.arms, "bytes_to_target"):
            return sentences[0]
        sentences.append("No arm needed significantly less traffic than all the others.")
    return " ".join(sentences)


def _describe_harder_targets(run: Run) -> str:
    """Return a caveat if another arm than the fastest one leads at a harder target, or else "".

    Curves of equal arms cross by chance. The caveat therefore appears only if the headline calls an arm the
    first, or if the other arm has the best final result with statistical significance.
    """
    target = find_target(run)
    if target is None or not run.complete or (fastest := find_fastest_arm(run, target.value)) is None:
        return ""
    sign = 1 if run.metric.higher_is_better else -1
    harder = {
        level: {arm: bounds for arm, bounds in times.items() if arm not in run.references}
        for level, times in collect_level_times(run).items()
        if sign * level > sign * target.value
    }
    if run.stopped_jobs or (found := find_later_leader(harder, fastest)) is None:
        return ""
    arm, level = found
    if not may_beat(run, arm, harder[level], "time_to_target"):
        return ""
    if _find_first_arm(run, target) is None and find_winners(run, run.arms).get("node_avg") != arm:
        return ""
    return (
        f"The order depends on the target: {arm} leads at {_describe_goal(run, level)} (not tested for "
        "significance)."
    )


def describe_final_results(run: Run) -> str:
    """Return what the final results add to the times to the target, or "" if they add nothing.

    The fastest arm may end up worse than the target, or an arm may have significantly better final results
    without being significantly faster. An example is "However, B has the best final result (...), ...".

    For a sweep, the result instead compares the arms, each with its best hyperparameters.
    """
    if not run.complete or run.metric.higher_is_better is None or len(run.arms) < 2:
        return ""
    if find_sweep_run(run) is run:
        return _compare_best_trials(run)
    table, target = compare_arms(run).set_index("arm", drop=False), find_target(run)
    if target is None or (fastest := find_fastest_arm(run, target.value)) is None:
        return ""
    final_metrics, sign = table["node_avg"], 1 if run.metric.higher_is_better else -1
    clauses = []
    if is_below_target := bool(sign * final_metrics[fastest] < sign * target.value):
        clauses.append(
            f"the final result of {fastest} ({_format_rounded_metric(run, final_metrics[fastest])}) is worse "
            "than the target"
        )
    winners = find_winners(run, run.arms)
    if (winner := winners.get("node_avg")) not in (None, winners.get("time_to_target")):
        value = _format_rounded_metric(run, final_metrics[winner])
        clauses.append(f"{winner} has the best final result ({value}), with a significant lead")
    is_contrary = is_below_target or winner != fastest
    return f"{'However, ' * is_contrary}{', and '.join(clauses)}." if clauses else ""


def _compare_best_trials(run: Run) -> str:
    """Return a sentence that says whether one arm beats the others if each has its best hyperparameters."""
    groups = group_by_scenario(run)
    if len(groups) != 1 or not has_hyperparameters(run):
        return ""
    (trials,) = groups.values()
    arms = {trial.arm for trial in trials if trial.name not in run.references}
    if len(arms) < 2 or _count_seeds(run) < MIN_SEEDS_FOR_CI or not find_leading_trials(run, trials):
        return ""
    winner = find_significant_winner(run, trials)
    opening = "With these values" if arms <= find_best_trials(run, trials).keys() else "Over all values"
    sentence = f"{opening}, {_describe_winner(run, trials)}."
    bias = " Its hyperparameters were selected on the same results, so use [tune] for an unbiased comparison."
    return sentence + bias if winner is not None and winner.hyperparameters else sentence


def _describe_sweep_uncertainty(run: Run) -> str:
    """Return which of a sweep's best values may be due to chance, and what would decide open comparisons."""
    if not run.complete:
        return ""
    undecided = []
    uncertain_arms = []
    for trials in group_by_scenario(run).values():
        ranked = [trial for trial in trials if trial.name not in run.references]
        best_trials = find_best_trials(run, ranked)
        if len(best_trials) > 1 and _is_undecided(run, ranked):
            undecided.append(ranked)
        for arm in best_trials:
            variants = [trial for trial in ranked if trial.arm == arm]
            if len(variants) > 1 and _is_undecided(run, variants):
                undecided.append(variants)
                uncertain_arms.append(arm)
    if not undecided:
        return ""
    advice = format_advice([MORE_SEEDS])
    if run.stopped_jobs:
        advice = advise_on_costs(collect_costs(run, [trial.name for trial in each]) for each in undecided)
    if not uncertain_arms:
        return advice
    if _count_seeds(run) < MIN_SEEDS_FOR_CI:
        return f"With fewer than three seeds, the best values cannot be tested for significance. {advice}"
    names = join_with_and(list(dict.fromkeys(uncertain_arms)))
    return f"For {names}, the best values are not significantly better than all other values. {advice}"


def _is_undecided(run: Run, trials: Sequence[Trial]) -> bool:
    """Return whether only the test of significance keeps the best of ``trials`` from winning."""
    return find_significant_winner(run, trials) is None and not _is_barred(run, trials)


def _is_barred(run: Run, trials: Sequence[Trial]) -> bool:
    return is_leader_barred(run, [trial.name for trial in trials], name_criterion(run))


def _format_rounded_metric(run: Run, value: float) -> str:
    return format_metric_value(run, float(format_number(value)))


def _describe_ranking(run: Run) -> str:
    target = find_target(run)
    if target is None or has_too_few_evaluations(run):
        return ""
    goal = _describe_goal(run, target.value)
    return describe_ranking(run, goal) or _describe_fastest_by_scenario(run, goal)


def _describe_fastest_by_scenario(run: Run, goal: str) -> str:
    """Count the scenarios that each arm wins in the time to ``goal``, if the arms were tuned for that time.

    The result is empty for other runs, and for stopped jobs, which ``_describe_sweep`` ranks by their time.
    """
    if find_criterion(run) != "time_to_target" or run.stopped_jobs or _count_seeds(run) < MIN_SEEDS_FOR_CI:
        return ""
    groups = group_by_scenario(run).values()
    if has_hyperparameters(run) or max(map(len, groups)) < 2:
        return ""
    wins = Counter[str]()
    for trials in groups:
        arms = {trial.name: trial.arm for trial in trials}
        winner = find_winners(run, arms).get("time_to_target")
        if winner is not None:
            wins[arms[winner]] += 1
    if not wins:
        return f"No arm is named the fastest to {goal} in any of the {len(groups)} scenarios."
    (first, count), *others = wins.most_common()
    clauses = [f"{first} is the fastest to {goal} in {count} of the {len(groups)} scenarios"]
    clauses += [f"{arm} in {count}" for arm, count in others]
    return f"{join_with_and(clauses)}, with a significant lead."


def _describe_sweep(run: Run, place: str = "") -> str:
    """Return a sentence that names a sweep's best hyperparameters, such as the best learning rate.

    If the sweep also varies the conditions, such as the bandwidth, the best values are found for each
    condition. If the sweep varies no hyperparameters, the sentence names the best arm instead. ``place``
    is a phrase that says where the values were found.
    """
    groups = group_by_scenario(run)
    if not any(find_leading_trials(run, candidates) for candidates in groups.values()):
        outcome = "reached the target with" if run.stopped_jobs else "has a final result for"
        return f"No combination of values {outcome} all seeds."
    counts = [sum(trial.name not in run.references for trial in trials) for trials in groups.values()]
    if not has_hyperparameters(run) and max(counts) == 1:
        return f"One arm was run in {len(groups)} scenarios. The table shows its results."
    if not has_hyperparameters(run) and _count_seeds(run) < MIN_SEEDS_FOR_CI:
        return "The arms are not ranked, because a test of significance needs at least three seeds."
    return _describe_best_choices(run, groups, place)


def _describe_best_choices(run: Run, groups: Mapping[str, Sequence[Trial]], place: str) -> str:
    """Return the sentence of ``_describe_sweep`` for scenarios whose ``groups`` of trials can be ranked."""
    tied_arms = {
        arm: None
        for candidates in groups.values()
        for arm, trial in find_best_trials(run, candidates).items()
        for tie in find_ties(run, candidates, trial)
        if may_be_best(run, tie, candidates, name_criterion(run))
    }
    if tied_arms:
        return (
            f"For {join_with_and(list(tied_arms))}, several values are equally fast to the target, and "
            "the table marks them all."
        )
    clauses = {
        scenario: _describe_hyperparameters(run, candidates)
        if has_hyperparameters(run)
        else _describe_winner(run, candidates)
        for scenario, candidates in groups.items()
    }
    if len({*clauses.values()}) == 1:
        scope = f"in each of the {len(groups)} scenarios" if len(groups) > 1 else ""
        return _build_sentence([place, scope], next(iter(clauses.values())))
    if len(groups) > MAX_LISTED_SCENARIOS:
        return _summarize_scenarios(run, list(groups.values()))
    return " ".join(_build_sentence([place, f"at {name}"], clause) for name, clause in clauses.items())


def _build_sentence(scopes: Sequence[str], clause: str) -> str:
    """Return ``clause`` as a sentence, after the phrases in ``scopes``. An arm's name keeps its case."""
    opening = ", ".join(filter(None, scopes))
    sentence = f"{opening}, {clause}." if opening else f"{clause}."
    return sentence[0].upper() + sentence[1:] if opening or clause.startswith(("the ", "no ")) else sentence


def _summarize_scenarios(run: Run, groups: Sequence[Sequence[Trial]]) -> str:
    """Return the headline for many scenarios with different results, which counts the wins of each arm."""
    if has_hyperparameters(run):
        return (
            f"The values with the {_name_best_result(run)} differ between the {len(groups)} scenarios. The "
            "table marks them for each scenario."
        )
    winners = [find_significant_winner(run, trials) for trials in groups]
    wins = Counter(winner.arm for winner in winners if winner is not None)
    if not wins:
        return f"No arm is named the winner in any of the {len(groups)} scenarios."
    (first, count), *others = wins.most_common()
    clauses = [f"{first} has the {_name_best_result(run)} in {count} of the {len(groups)} scenarios"]
    clauses += [f"{arm} in {count}" for arm, count in others]
    sentence = f"{join_with_and(clauses)}, with a significant lead."
    if undecided := len(groups) - wins.total():
        is_barred = any(_is_barred(run, trials) for trials in groups)
        outcome = "is named the winner" if is_barred else "has a significant lead"
        sentence += f" No arm {outcome} in the remaining {undecided}."
    return sentence


def _name_best_result(run: Run) -> str:
    """Return what the best trial of a sweep has, such as ``best final accuracy``."""
    return "shortest time to the target" if run.stopped_jobs else f"best final {run.metric.title}"


def _describe_hyperparameters(run: Run, candidates: Sequence[Trial]) -> str:
    """Return a clause such as ``the final accuracy is best with train.lr = 0.1 for every arm``."""
    arms_by_choice: dict[str, list[str]] = {}
    for arm, trial in find_best_trials(run, candidates).items():
        if values := [
            format_choice(run, trial, {key: value}) for key, value in trial.hyperparameters.items()
        ]:
            arms_by_choice.setdefault(join_with_and(values), []).append(arm)
    if not arms_by_choice:
        if any(trial.hyperparameters for trial in find_leading_trials(run, candidates).values()):
            return "no swept value is named the best"
        return "no swept value has a result for all seeds"
    every_arm = {trial.arm for trial in list_trials(run)}
    phrases = [
        f"with {choice} for {'every arm' if 1 < len(arms) == len(every_arm) else join_with_and(arms)}"
        for choice, arms in arms_by_choice.items()
    ]
    phrases[1:] = [*phrases[1:-1], f"and {phrases[-1]}"] if phrases[1:] else []
    best = "time to the target is shortest" if run.stopped_jobs else f"final {run.metric.title} is best"
    return f"the {best} {', '.join(phrases)}"


def _describe_winner(run: Run, trials: Sequence[Trial]) -> str:
    """Return the clause that names the significant winner of one scenario of a sweep."""
    if (trial := find_significant_winner(run, trials)) is not None:
        return f"{trial.arm} has the {_name_best_result(run)}, with a significant lead"
    result = "time to the target" if run.stopped_jobs else f"final {run.metric.title}"
    if _is_barred(run, trials):
        return f"no arm is named the winner in the {result}"
    return f"no arm has a significant lead in the {result}"


def _describe_time_to_target(run: Run, target: Target) -> str:
    """Return the headline that compares the arms by their time to ``target``."""
    times = drop_references(run, time_to_target(run, target.value))
    table = summarize_time_to_target(times).set_index("arm", drop=False)
    goal = _describe_goal(run, target.value)
    if (times["time_s"] == 0).any():
        return f"The initial models already reach {goal}. Set a target that requires training."
    if not table["reached"].any():
        subject = f"{table.index[0]} did not reach" if len(table) == 1 else "No arm reached"
        return f"{subject} {goal} within {format_number(times['below_s'].min())} s."
    if (fastest := find_fastest_arm(run, target.value)) is None:
        clauses = [
            f"{arm} with {row['reached']} of {row['n']} seeds"
            for arm, row in table.iterrows()
            if row["reached"]
        ]
        return f"No arm reached {goal} with every seed. It was reached by {join_with_and(clauses)}."
    return _describe_fastest_arm(run, target, fastest)


def _describe_goal(run: Run, level: float) -> str:
    """Return a value of the metric with the metric's name, such as ``70 % accuracy`` or ``RMSE 0.9``."""
    value = format_metric_value(run, level)
    return f"{value} {run.metric.title}" if run.metric.percent else f"{run.metric.title} {value}"


def _find_first_arm(run: Run, target: Target) -> str | None:
    """Return the arm that the headline calls the first to reach the target, or None.

    With too few seeds for a test, this is the arm that was first with every seed.
    """
    if _count_seeds(run) >= MIN_SEEDS_FOR_CI:
        return find_winners(run, run.arms).get("time_to_target")
    fastest = find_fastest_arm(run, target.value)
    others = collect_costs(run, run.arms).keys() - {fastest}
    if fastest is None or not others or not may_beat(run, fastest, others, "time_to_target"):
        return None
    times = collect_seed_times(time_to_target(run, target.value))
    return fastest if all(is_slower_with_few_seeds(times, arm, fastest) for arm in others) else None


def _describe_fastest_arm(run: Run, target: Target, fastest: str) -> str:
    """Return the headline for a run in which the arm ``fastest`` has the shortest mean time to the target."""
    times = time_to_target(run, target.value)
    bounds = collect_bounds(times)
    reached = f"{fastest} reached {_describe_goal(run, target.value)}"
    duration = f"after {_format_cost(bounds, fastest, SECONDS)} s".replace("after up to", "within")
    others = [arm for arm in bounds if arm not in (fastest, *run.references) and len(bounds[arm])]
    if not others:
        return f"{reached} {duration}."
    ends_s, times_s = np.concatenate([bounds[arm] for arm in others]).T
    had_time = ends_s.min() >= bounds[fastest].max()
    is_alone = len(others) > 1 and np.isinf(times_s).all() and had_time
    if _find_first_arm(run, target) is not None:
        support = {1: "With a single seed, ", 2: "With both seeds, "}.get(_count_seeds(run), "")
        label = "the next arm" if others[1:] else ""
        comparison = (
            "no other arm reached it" if is_alone else _describe_next(run, times, others, fastest, label)
        )
        return f"{support}{reached} first, {duration}; {comparison}."
    seed_times = collect_seed_times(times)
    unbeaten = [
        arm
        for arm in others
        if not is_significantly_slower(seed_times, arm, fastest)
        and not is_slower_with_few_seeds(seed_times, arm, fastest)
    ]
    comparison = (
        "no other arm reached it" if is_alone else _describe_next(run, times, unbeaten or others, fastest)
    )
    facts = f"{reached} {duration}, and {comparison}."
    if not collect_costs(run, run.arms):
        return f"{facts} The times are not ranked, because the results of some jobs are missing."
    if not may_beat(run, fastest, others, "time_to_target"):
        return f"{facts} {_NO_WINNER}"
    if _count_seeds(run) < MIN_SEEDS_FOR_CI:
        return f"{facts} The results do not show which arm is faster."
    return f"{facts} The test compares only the times to the target, and finds no significant difference."


def _describe_next(run: Run, times: pd.DataFrame, arms: Sequence[str], fastest: str, label: str = "") -> str:
    """Return a clause that compares ``fastest`` with the closest of ``arms``, or with all that are as close.

    The closest arm has missed the target with the fewest seeds, and then has the shortest mean time. A missed
    target counts at the end of the job. A ``label`` such as "the next arm" precedes the name of a single arm.
    """
    bounds = collect_bounds(times)
    ranks = {}
    for arm in arms:
        below_s, times_s = bounds[arm].T
        ranks[arm] = np.isinf(times_s).sum(), round(np.where(np.isinf(times_s), below_s, times_s).mean(), 9)
    best_rank = min(ranks.values())
    closest = [arm for arm in arms if ranks[arm] == best_rank]
    seed_times = collect_seed_times(times)
    results = {arm: _describe_rival(run, bounds, seed_times, arm, fastest) for arm in closest}
    if label and len(closest) == 1:
        return f"{label}, {closest[0]}, {results[closest[0]]}"
    arms_by_result: dict[str, list[str]] = {}
    for arm, result in results.items():
        arms_by_result.setdefault(result, []).append(arm)
    return join_with_and([f"{_list_arms(names)} {result}" for result, names in arms_by_result.items()])


def _list_arms(arms: Sequence[str]) -> str:
    return join_with_and(arms) if len(arms) <= _MAX_LISTED_ARMS else f"{len(arms)} arms"


def _describe_rival(
    run: Run, bounds: Mapping[str, Floats], times: SeedTimes, rival: str, fastest: str
) -> str:
    """Return the predicate that says how the time of ``rival`` compares with the time of ``fastest``."""
    missed = np.isinf(bounds[rival][:, 1])
    if missed.any() and (diverged := count_diverged_seeds(run, rival)):
        return "diverged" if diverged == len(missed) else f"diverged with {diverged} of {len(missed)} seeds"
    if missed.all():
        return f"did not reach it within {format_number(bounds[rival].min())} s"
    if missed.any():
        return f"missed it with {missed.sum()} of {len(missed)} seeds"
    ratio = format_ratio(bound_time_ratios(times, rival, fastest))
    if ratio == DASH or not (bounds[fastest].all() and bounds[rival].all()):  # The ratio is unbounded.
        return f"needed {_format_cost(bounds, rival, SECONDS)} s"
    mean, _, interval = ratio.partition(" (")
    return f"needed {mean} times as long" + (f" (95 % confidence interval: {interval}" if interval else "")


def _format_cost(bounds: Mapping[str, Floats], arm: str, unit: Quantity) -> str:
    """Format the cost of ``arm`` as the tables do, but join the bounds of two seeds into one range."""
    rows = dict(bounds)
    if len(rows[arm]) < MIN_SEEDS_FOR_CI:
        rows[arm] = np.array([[rows[arm].min(), rows[arm].max()]])
    return unit.format_column(rows.values())[list(rows).index(arm)]
