"""Tables, panels and sentences of sweeps whose results are written out by hand."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from decentral.errors import RunFailed
from decentral.results.analysis import compare, sweeps, winners
from decentral.results.reading import scenarios
from decentral.results.reporting import headline, sweep_tables
from tests.support.hand_made_runs import (
    ARM_NAMES,
    INF,
    NAN,
    RMSE,
    list_texts,
    make_curve_run,
    make_job,
    make_run,
)

RATES = {"train.lr": [1, 2]}
SIZES = {"nodes": [4, 8]}


def around(mean):
    """Return the results of three seeds, whose confidence interval is 2.48 percentage points to each side."""
    return [mean - 0.01, mean, mean + 0.01]


def resolve(sweep, *variants):
    """Return resolved.json. A variant starts with its base arm and its values, which may be None."""
    resolved = {"sweep": sweep, "variants": {}, "arms": [], "seeds": [1, 2, 3], "target": 0.5}
    for name, (arm, values, *_) in zip(ARM_NAMES, variants, strict=False):
        applied = {key: value for key, value in zip(sweep, values, strict=True) if value is not None}
        resolved["variants"][name] = {"arm": arm, "values": applied}
        resolved["arms"].append({"name": name, "algorithm": {"name": arm}})
    return resolved


@pytest.fixture
def make_sweep(monkeypatch):
    """Return a function that builds a sweep with three seeds from (base arm, values, result of each seed).

    The results are times if the jobs were ``stopped``, and final metrics otherwise. The variant
    ``significant`` wins every comparison in which it takes part.
    """

    def make(sweep, *variants, stopped=False, significant="", nan_reason="diverged"):
        trials = []
        for name, (arm, values, results) in zip(ARM_NAMES, variants, strict=False):
            known = np.array(results, float)
            unknown = np.full(len(results), NAN)
            columns = (unknown, known) if stopped else (known, unknown)
            swept = dict(zip(sweep, values, strict=True))
            trials.append(sweeps.Trial(arm, name, swept, *columns, {}, 3, nan_reason))
        column = "time_to_target" if stopped else "node_avg"

        def find_winners(run, arms):
            return {column: significant} if significant in arms else {}

        for module in (sweeps, sweep_tables):
            monkeypatch.setattr(module, "list_trials", lambda run: trials)
        monkeypatch.setattr(sweeps, "find_winners", find_winners)
        stopped_s = 1.0 if stopped else None
        jobs = [make_job(trial.name, seed, stopped_s=stopped_s) for trial in trials for seed in (1, 2, 3)]
        return make_run(*jobs, resolved=resolve(sweep, *variants))

    return make


def list_bold_texts(table):
    return [cell.text.partition(" ")[0] for row in table.rows for cell in row if cell.look == "best"]


def test_trial_has_the_results_of_its_finished_seeds():
    """Lower is better, and seed 3 of the first variant has no final evaluation."""
    curves = {"a": [[0.9, 0.3, 0.4], [0.9, 0.8, 0.2], [0.9, 0.1, 0.1]], "b": [[0.9, 0.7, NAN]]}
    run = make_curve_run(curves, resolved=resolve(RATES, ("x", [1]), ("x", [2])), metric=RMSE)
    run = replace(run, evaluations=run.evaluations.query("seed < 3 or not final"))
    healthy, diverged = sweeps.list_trials(run)
    assert healthy.seeds == 3
    assert healthy.scores == pytest.approx([0.4, 0.2])
    assert healthy.time_bounds.tolist() == [[0, 1], [1, 2]]
    assert healthy.extra_metrics["avg_model_best"] == pytest.approx([0.35, 0.25])
    assert diverged.nan_reason == "diverged"


def test_each_arm_has_its_own_best_hyperparameters_in_each_scenario(make_sweep):
    run = make_sweep(
        SIZES | RATES,
        ("x", [4, 1], around(0.5)),
        ("x", [4, 2], around(0.6)),
        ("x", [8, 1], around(0.4)),
        ("x", [8, 2], around(0.3)),
        ("y", [4, 1], [0.9, 0.9, NAN]),
        ("y", [4, 2], [0.9]),
        ("y", [8, None], around(0.8)),
    )
    table = sweep_tables.build_sweep_table(run)
    assert table.headings == ["arm", "nodes", "train.lr = 1", "train.lr = 2", "without train.lr"]
    assert list_texts(table) == [
        ["x", "4", "50.00 ± 2.48", "60.00 ± 2.48", ""],
        ["x", "8", "40.00 ± 2.48", "30.00 ± 2.48", ""],
        ["y", "4", "diverged", "90.00 (2 of 3 seeds missing)", ""],
        ["y", "8", "", "", "80.00 ± 2.48"],
    ]
    assert list_bold_texts(table) == ["60.00", "40.00"]
    assert headline._describe_sweep(run) == (
        "At nodes = 4, the final accuracy is best with train.lr = 2 for x. "
        "At nodes = 8, the final accuracy is best with train.lr = 1 for x."
    )
    assert sweeps.describe_boundary_optima(run) == [
        "Extend the grid, because the largest train.lr (2) is best for x at nodes = 4, and the smallest "
        "train.lr (1) is best for x at nodes = 8"
    ]


def test_arms_with_the_same_best_values_share_a_phrase_and_one_warning(make_sweep):
    finals = {"x": (0.3, 0.6), "y": (0.6, 0.3), "z": (0.2, 0.5)}
    variants = [(arm, [rate], around(finals[arm][rate - 1])) for arm in finals for rate in (1, 2)]
    run = make_sweep(RATES, *variants)
    assert headline._describe_sweep(run) == (
        "The final accuracy is best with train.lr = 2 for x and z, and with train.lr = 1 for y."
    )
    assert sweeps.describe_boundary_optima(run) == [
        "Extend the grid, because the largest train.lr (2) is best for x and z, and the smallest train.lr "
        "(1) is best for y"
    ]


def test_equally_fast_values_are_all_bold_and_are_no_edge_of_the_grid(make_sweep):
    variants = [("x", [1], [2, 3, 4]), ("x", [2], [4, 3, 2]), ("x", [3], [1, 5, 6]), ("x", [4], [1, 1, INF])]
    run = make_sweep({"train.lr": [1, 2, 3, 4]}, *variants, stopped=True)
    assert list_bold_texts(sweep_tables.build_sweep_table(run)) == ["3.00", "3.00"]
    assert headline._describe_sweep(run).startswith("For x, several values are equally fast")
    assert sweeps.describe_boundary_optima(run) == []


@pytest.mark.parametrize(
    ("stopped", "best", "result"),
    [(False, "best", "final accuracy"), (True, "shortest", "time to the target")],
)
def test_without_hyperparameters_only_a_significant_winner_is_bold(make_sweep, stopped, best, result):
    variants = [(arm, [nodes], around(0.5)) for arm in "xy" for nodes in (4, 8)]
    run = make_sweep(SIZES, *variants, stopped=stopped, significant="c")
    looks = [[cell.look for cell in row[1:]] for row in sweep_tables.build_sweep_table(run).rows]
    assert looks == [["", ""], ["best", ""]]
    assert headline._describe_sweep(run) == (
        f"At nodes = 4, y has the {best} {result}, with a significant lead. "
        f"At nodes = 8, no arm has a significant lead in the {result}."
    )


def test_slowdown_is_relative_to_the_first_arm_with_the_same_values(make_sweep):
    baselines = [("x", [4], [1, 2, 4]), ("x", [8], [2, 4, 8])]
    others = [("y", [4], [3, 6, 12]), ("y", [8], [1, 2, 4]), ("z", [None], [4, 8, 16])]
    _, table = sweep_tables.build_sweep_section(make_sweep(SIZES, *baselines, *others, stopped=True)).slower
    assert list_texts(table) == [["y", "3.00", "0.50"], ["z", "4.00", "2.00"]]


@pytest.mark.parametrize(
    ("significant", "start", "doubted"),
    [
        ("b", "With these values, x has the best final accuracy, with a", "For y, the best values are not"),
        ("", "With these values, no arm has a significant lead", "For x and y, the best values are not"),
    ],
)
def test_explanation_names_the_arms_whose_best_values_may_be_due_to_chance(
    make_sweep, significant, start, doubted
):
    variants = [(arm, [rate], around(rate / 4)) for arm in "xy" for rate in (1, 2)]
    explanation = headline.explain_headline(make_sweep(RATES, *variants, significant=significant))
    assert explanation.startswith(start)
    assert doubted in explanation


def test_a_tied_value_with_an_advantage_is_not_marked(make_sweep, monkeypatch):
    monkeypatch.setattr(sweeps, "may_beat", lambda run, arm, rivals, column: arm != "b")
    run = make_sweep(RATES, ("x", [1], [2, 2, 2]), ("x", [2], [2, 2, 2]), stopped=True)
    _, (row,), text = headline.summarize_for_terminal(run)
    assert [cell.endswith(" *") for cell in row[1:]] == [True, False]
    assert "marks them all" not in text


def test_terminal_marks_the_best_value_and_warns_about_the_edge_of_the_grid(make_sweep):
    run = make_sweep(RATES, ("x", [1], around(0.3)), ("x", [2], around(0.6)), significant="b")
    _, rows, text = headline.summarize_for_terminal(run)
    assert rows[0] == ["x", "final accuracy", "30.00 ± 2.48", "60.00 ± 2.48 *"]
    assert text.startswith("* best result of its arm\n")
    assert "the largest train.lr (2) is best for x" in text
    assert "not significantly" not in text


@pytest.mark.parametrize(
    ("reason", "advice"), [("diverged", "smaller train.lr"), ("undefined", "another metric")]
)
def test_tuning_fails_if_an_arm_has_no_result_with_any_value(make_sweep, reason, advice):
    variants = [("x", [1], around(0.5)), ("x", [2], [NAN] * 3), ("y", [1], [0.9, 0.9, NAN])]
    with pytest.raises(RunFailed, match=f"^y: .*{advice}"):
        sweeps.select_hyperparameters(make_sweep(RATES, *variants, nan_reason=reason))


def test_tuning_by_time_prefers_fewer_missed_seeds_and_then_the_final_metric(make_sweep, monkeypatch):
    results = {  # the time and the final metric of each seed
        ("reaches", 1): [(9, NAN), (9, NAN), (9, NAN)],
        ("reaches", 2): [(1, NAN), (1, NAN), (np.inf, 0.4)],
        ("misses once", 1): [(np.inf, 0.4), (np.inf, 0.4), (1, NAN)],
        ("misses once", 2): [(np.inf, 0.1), (5, NAN), (5, NAN)],
        ("misses", 1): [(np.inf, NAN), (1, NAN), (1, NAN)],  # diverged
        ("misses", 2): [(np.inf, 0.2)] * 3,
        ("misses", 3): [(np.inf, 0.3)] * 3,
    }
    variants = [(arm, [lr], [time for time, _ in seeds]) for (arm, lr), seeds in results.items()]
    run = make_sweep({"train.lr": [1, 2, 3]}, *variants, stopped=True)
    pairs = zip(sweeps.list_trials(run), results.values(), strict=True)
    trials = [replace(trial, scores=np.array(seeds)[:, 1]) for trial, seeds in pairs]
    monkeypatch.setattr(sweeps, "list_trials", lambda run: trials)
    assert sweeps.select_hyperparameters(run).arms == {"reaches": "a", "misses once": "d", "misses": "g"}


def test_panels_compare_arms_or_else_the_first_swept_setting(make_sweep):
    run = make_sweep(SIZES, ("x", [4], []), ("x", [8], []), ("y", [None], []))
    assert sweeps.build_panels(run) == [
        ("nodes = 4", {"a": "x", "c": "y"}),
        ("nodes = 8", {"b": "x", "c": "y"}),
    ]
    run = make_sweep(RATES | SIZES, ("x", [1, 4], []), ("x", [1, 8], []), ("x", [2, 4], []))
    assert sweeps.build_panels(run) == [
        ("nodes = 4", {"a": "lr = 1", "c": "lr = 2"}),
        ("nodes = 8", {"b": "lr = 1"}),
    ]


def test_arm_in_several_scenarios_must_win_in_each_of_them(monkeypatch):
    resolved = resolve(SIZES, ("x", [4]), ("x", [8]), ("y", [None]))
    found = {("a", "c"): {"best": "c", "worst": "c"}, ("b", "c"): {"best": "c", "worst": "b"}}
    monkeypatch.setattr(winners, "find_winners", lambda run, arms: found[tuple(arms)])
    run = make_run(*map(make_job, "abc"), resolved=resolved)
    assert winners.find_winning_cells(run) == {("best", "c"), ("worst", "b")}


def test_baseline_is_the_fastest_arm_of_the_same_scenario():
    resolved = resolve(SIZES, ("x", [4]), ("x", [8]), ("y", [4]), ("y", [8]), ("z", [None]))
    times = {"a": 1, "b": 4, "c": 2, "d": 3, "e": 5}
    run = make_curve_run({arm: [[0.1] * time_s + [0.9]] for arm, time_s in times.items()}, resolved=resolved)
    assert compare.find_baselines(run, 0.5) == {"a": "a", "b": "d", "c": "a", "d": "d"}


def test_grids_ignore_scenarios_and_centralized_training():
    variants = [
        ("x", [4, 1]),
        ("x", [4, 2]),
        ("x", [8, 1]),
        ("y", [4, 1]),
        ("y", [4, 2]),
        ("centralized", [4, 1]),
    ]
    assert scenarios.describe_unequal_grids(resolve(SIZES | RATES, *variants)) == []


@pytest.mark.parametrize(
    ("entry", "expected"),
    [
        ("data.model", False),
        ("data.name", True),
        ("train.lr, mix.rule", False),
        ("train.lr, nodes", True),
        ("network.concurrency", True),
        ("network.concurrency, network.contention", True),
        ("network.concurrency, train.lr", False),
        ("algorithm.server_upload_mbps", True),
    ],
)
def test_entry_is_a_scenario_if_any_of_its_keys_changes_the_problem(entry, expected):
    assert scenarios.is_scenario(entry) is expected
