"""Tests for comparing arms: the final result, the seeds that count and the choice of the best arm."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from scipy import stats

from decentral.results.analysis.compare import (
    FINAL,
    LAST_ROUND,
    NO_EVALUATION,
    build_summary,
    collect_final_metrics,
    compare_arms,
    compare_pairs,
    summarize_jobs,
)
from decentral.results.analysis.quantities import DASH, Quantity
from decentral.results.analysis.winners import find_winners
from decentral.results.notebook import Results
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from decentral.results.reporting.report import build_paired_table, render_report
from decentral.results.reporting.tables import Cell, build_terminal_table
from tests.support import evaluation_times
from tests.support.hand_made_runs import make_curve_run
from tests.support.synthetic_run import LogEvent, SyntheticArm, SyntheticRun, edit


def make_run(tmp_path: Path, spec: SyntheticRun) -> Run:
    return read_run(spec.write(tmp_path / "run"))


def test_arms_are_means_over_seeds_with_scipys_interval(tmp_path: Path) -> None:
    run = make_run(tmp_path, SyntheticRun())
    seeds = summarize_jobs(run)
    values = seeds.loc[seeds["arm"] == "mosaic", "node_avg"].to_numpy()
    row = compare_arms(run).iloc[0]
    _, high = stats.t.interval(0.95, 2, loc=values.mean(), scale=stats.sem(values))
    assert row["node_avg"] == pytest.approx(values.mean())
    assert row["node_avg_ci"] == pytest.approx(high - values.mean())
    assert (row["n"], row["counted"], row["seeds"], row["complete"]) == (3, "1, 2, 3", 3, True)
    assert (row["basis"], row["rounds"], row["wall_s"]) == (FINAL, 20, 12.5)
    assert row["bytes_per_node"] == 40_000_000
    winners = find_winners(run, run.arms)
    assert winners["node_avg"] == winners["avg_model"] == "mosaic"


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("spec", "best"),
    [
        (SyntheticRun(metric="rmse", higher_is_better=False), {"el"}),
        (SyntheticRun(arms=(SyntheticArm(name="a"), SyntheticArm(name="b"))), set()),
        (  # All jobs stopped at the same round.
            SyntheticRun(
                stop={(arm, seed): 8 for arm in ("mosaic", "el") for seed in (1, 2, 3)}, state="interrupted"
            ),
            {"mosaic"},
        ),
    ],
    ids=["lower is better", "equal", "stopped"],
)
def test_which_arm_is_called_best(tmp_path: Path, spec: SyntheticRun, best: set[str]) -> None:
    run = make_run(tmp_path, spec)
    winners = find_winners(run, run.arms)
    assert {winners[name] for name in winners.keys() & {"node_avg", "avg_model"}} == best
    assert set(compare_pairs(run)["n"]) == {3}


def test_seeds_with_a_final_evaluation_are_not_mixed_with_others(tmp_path: Path) -> None:
    run = make_run(tmp_path, SyntheticRun(stop={("el", 3): 12}, state="failed"))
    el = compare_arms(run).set_index("arm").loc["el"]
    assert (el["basis"], el["n"], el["counted"], el["seeds"], el["complete"]) == (FINAL, 2, "1, 2", 3, False)
    seeds = summarize_jobs(run).set_index(["arm", "seed"])
    assert seeds.loc[("el", 3), ["basis", "round"]].tolist() == [LAST_ROUND, 10]
    assert find_winners(run, run.arms) == {}
    assert set(compare_pairs(run)["n"]) == {2}


def test_without_any_final_evaluation_the_last_common_round_counts(tmp_path: Path) -> None:
    stop = {("el", 1): 12, ("el", 2): 7, ("el", 3): 19}
    run = make_run(tmp_path, SyntheticRun(stop=stop, state="interrupted"))
    el = compare_arms(run).set_index("arm").loc["el"]
    assert (el["basis"], el["round"], el["n"]) == (LAST_ROUND, 5, 3)
    arm = SyntheticArm(name="el", level=0.65)
    expected = np.mean([arm.score(node, 4, 5, seed) or 0.0 for node in range(4) for seed in (1, 2, 3)])
    assert el["node_avg"] == pytest.approx(expected)
    assert el["bytes_per_node"] == 10_000_000
    assert np.isnan(el["wall_s"])
    assert compare_pairs(run).empty
    assert len(collect_final_metrics(run)) == 2 * 3 * 4
    _, rows = build_terminal_table(run)
    assert rows[1][-1] == "no; round 5, not the end"


def test_costs_are_known_without_evaluations(tmp_path: Path) -> None:
    run = make_run(tmp_path, SyntheticRun(evaluations=False))
    table = compare_arms(run)
    assert table["basis"].tolist() == [NO_EVALUATION, NO_EVALUATION]
    assert table["node_avg"].isna().all()
    assert table["bytes_per_node"].tolist() == [40_000_000, 40_000_000]
    assert compare_pairs(run).empty
    assert collect_final_metrics(run).empty


def test_summary_lists_seed_rows_before_arm_rows(tmp_path: Path) -> None:
    table = build_summary(make_run(tmp_path, SyntheticRun()))
    assert table["row"].tolist() == ["seed"] * 6 + ["arm"] * 2
    assert table["arm"].tolist() == ["mosaic"] * 3 + ["el"] * 3 + ["mosaic", "el"]
    assert table.loc[table["row"] == "arm", "n"].tolist() == [3, 3]
    assert "node_avg_ci" in table


def test_paired_differences_use_the_seeds_both_arms_share(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="a", seed_shift=0.05), SyntheticArm(name="b", level=0.6, seed_shift=0.052))
    run = make_run(tmp_path, SyntheticRun(arms=arms))
    seeds = summarize_jobs(run).pivot_table(index="seed", columns="arm", values="node_avg", observed=True)
    expected = stats.ttest_rel(seeds["a"], seeds["b"]).confidence_interval(0.95)
    row = compare_pairs(run).set_index("statistic").loc["node_avg"]
    assert row["difference"] - row["ci"] == pytest.approx(expected.low)
    assert row["difference"] + row["ci"] == pytest.approx(expected.high)
    assert row["separated"]
    # Without pairing, the intervals overlap. Pairing removes the seed effect that both arms share.
    table = compare_arms(run).set_index("arm")
    assert table.loc["a", "node_avg"] - table.loc["a", "node_avg_ci"] < table.loc["b", "node_avg"]


@pytest.mark.slow
def test_rounding_differences_are_not_significant(tmp_path: Path) -> None:
    run = make_run(tmp_path, SyntheticRun(arms=(SyntheticArm(name="a"), SyntheticArm(name="b", level=0.6))))
    row = compare_pairs(run).set_index("statistic").loc["node_std"]
    assert (row["difference"], row["separated"]) == (0.0, False)
    # Single-precision models can differ this much because of the summation order alone.
    run = make_run(
        tmp_path / "b", SyntheticRun(arms=(SyntheticArm(name="a"), SyntheticArm(name="b", level=0.7 + 1e-8)))
    )
    assert find_winners(run, run.arms) == {}
    assert not compare_pairs(run)["separated"].any()


def test_asynchronous_nodes_may_end_at_different_rounds(tmp_path: Path) -> None:
    run = make_run(tmp_path, SyntheticRun(seeds=(1,)))
    frame = run.evaluations
    shifted = frame.assign(round=frame["round"].mask(frame["final"], frame["round"] + frame["node"]))
    run = replace(run, evaluations=shifted)
    row = compare_arms(run).iloc[0]
    assert (row["basis"], row["round"]) == (FINAL, 23)
    assert row["node_avg"] == pytest.approx(0.7 * (1 - np.exp(-3)))


@pytest.mark.parametrize(
    ("seeds", "text"),
    [
        ([0.6, 0.7, 0.8], "70.00 ± 24.84"),
        ([0.7, 0.7, 0.7 + 1e-9], "70.00 ± <0.01"),
        ([0.7, 0.7, 0.7], "70.00 ± 0.00"),
        ([0.7, 0.7, np.nan], "\u2013"),
        # Two values are shown directly, however close they are, because an interval would say less.
        ([0.8703, 0.8989], "87.03, 89.89"),
        ([0.7, 0.7], "70.00, 70.00"),
        ([0.6751], "67.51"),
        ([], "\u2013"),
        ([np.nan], "\u2013"),
        ([-1e-18], "0.00"),
        ([-0.05], "\u22125.00"),
        ([123.456], "12\u202f345.60"),
        ([8.48e28], "8.48e+30"),
    ],
)
def test_seed_values_are_formatted_without_false_precision(seeds: list[float], text: str) -> None:
    assert Quantity("score (%)", 100.0, 2).format_column([seeds]) == [text]


@pytest.mark.parametrize(
    ("quantity", "arms", "cells"),
    [
        (Quantity("time (s)", digits=3), [[0.011], [0.031]], ["0.0110", "0.0310"]),
        (Quantity("time (s)", digits=3), [[70.2], [0.5]], ["70.200", "0.500"]),
        (Quantity("traffic (MB)", 1e-6, digits=3), [[49_488], [49_488]], ["0.0495", "0.0495"]),
        (Quantity("traffic (MB)", 1e-6, digits=3), [[49_488], [49_492]], ["0.049488", "0.049492"]),
        (Quantity("score (%)", 100.0, 2), [[0.95234], [0.95231]], ["95.234", "95.231"]),
        (Quantity("score (%)", 100.0, 2), [[0.95234], [0.95234 + 1e-15]], ["95.23", "95.23"]),
        (Quantity("distance", 1.0, 4), [[2.36336503], [2.36336502]], ["2.3634", "2.3634"]),
        # Digits are added to distinguish arms, but not the seeds of one arm.
        (Quantity("score (%)", 100.0, 2), [[0.95234, 0.95231], [0.9, 0.9]], ["95.23, 95.23", "90.00, 90.00"]),
        (
            Quantity("difference", 100.0, 2, digits=1, signed=True),
            [[0.00001, -0.2]],
            ["+0.001, \u221220.000"],
        ),
        (Quantity("difference", 100.0, 2, digits=1, signed=True), [[0.00003]], ["+0.003"]),
        (Quantity("rounds"), [[1234.0], [12.0], []], ["1\u202f234", "12", "\u2013"]),
    ],
)
def test_column_has_enough_digits_to_distinguish_arms(
    quantity: Quantity, arms: list[list[float]], cells: list[str]
) -> None:
    assert quantity.format_column(arms) == cells


@pytest.mark.slow
def test_two_seeds_are_listed_without_intervals_or_significance(tmp_path: Path) -> None:
    run = make_run(tmp_path, SyntheticRun(seeds=(1, 2)))
    arms = build_summary(run).query("row == 'arm'")
    assert arms.filter(like="_ci").isna().all(axis=None)
    assert arms["node_avg"].notna().all()
    # Both seeds have the same difference, so an interval would have zero width and suggest certainty.
    pairs = compare_pairs(run).set_index("statistic")
    assert pairs.loc["node_avg", "differences"] == pytest.approx((0.0475, 0.0475), abs=1e-4)
    assert pairs["separated"].tolist() == [None] * 3
    shown, _ = build_paired_table(run)
    assert shown is not None
    assert shown.rows[0][2] == Cell("+4.75, +4.75")
    assert find_winners(run, run.arms) == {}
    headings, rows = build_terminal_table(run)
    assert rows[0][headings.index("node_avg (%)")] == "66.51, 67.51"
    assert not {"±", "*"} & set("".join(map("".join, rows)))
    assert "±" not in render_report(run, ()).partition("<table>")[2].partition("Message outcomes")[0]


@pytest.mark.slow
def test_report_shows_the_metric_after_local_steps_and_after_averaging(tmp_path: Path) -> None:
    folder = SyntheticRun().write(tmp_path / "run")

    def train(line: LogEvent) -> None:
        if line["event"] == "evaluation":
            line |= {"trained_acc": line["test_acc"] - 0.2, "trained_loss": 3.0}

    for log in (folder / "arm-1").glob("seed-*/nodes/001.jsonl"):
        edit(log, train)
    run = read_run(folder)
    assert run.problems == ()
    assert run.evaluations.query("node == 1 and arm == 'el'")["trained_loss"].eq(3.0).all()
    values = summarize_jobs(run)
    assert values["trained_avg"].isna().tolist() == [True] * 3 + [False] * 3
    # One of four nodes has trained since its last averaging, which costs that node 20 points.
    assert (values["node_avg"] - values["trained_avg"])[3:].tolist() == pytest.approx([0.05] * 3)
    html = " ".join(render_report(run, ()).split())
    assert "after local steps (%)" in html
    assert "any training since its latest aggregation" in html
    assert build_summary(run)["trained_avg"].iloc[-1] == pytest.approx(values["trained_avg"][3:].mean())


@pytest.mark.slow
def test_report_shows_the_backdoor_success_rate(tmp_path: Path) -> None:
    folder = SyntheticRun().write(tmp_path / "run")
    assert "ackdoor" not in render_report(read_run(folder), ())

    def measure(line: LogEvent) -> None:
        if line["event"] == "evaluation":
            line["test_backdoor"] = 0.5 if line["node"] == 1 else 0.1

    for log in (folder / "arm-1").glob("seed-*/nodes/*.jsonl"):
        edit(log, measure)
    run = read_run(folder)
    values = summarize_jobs(run)["backdoor"]
    assert values.isna().tolist() == [True] * 3 + [False] * 3
    assert values[3:].tolist() == pytest.approx([0.2] * 3)  # The mean over four nodes.
    html = " ".join(render_report(run, ()).split())
    assert "backdoor success (%)" in html
    assert "when the attacker's trigger is added" in html
    assert build_summary(run)[["backdoor", "backdoor_ci"]].iloc[-1].tolist() == pytest.approx([0.2, 0])


def test_terminal_rows_match_their_headings_and_mark_the_best(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="good"), SyntheticArm(name="lost", diverged=(1,)))
    headings, rows = build_terminal_table(make_run(tmp_path, SyntheticRun(arms=arms)))
    assert all(len(row) == len(headings) for row in rows)
    assert rows[0][headings.index("node_avg (%)")] == "67.51 ± 2.48 *"
    assert rows[1][-1] == "yes; 3 of 12 nodes diverged"
    assert pd.Series(headings).is_unique


class Peak(SyntheticArm):
    """A synthetic arm whose metric peaks in the middle of the run."""

    def score(self, node: int, nodes: int, round_: int, seed: int) -> float:
        return super().score(node, nodes, round_, seed) * (1 - abs(round_ - 8) / 40) + 0.001 * round_ * node


def curve_of(folder: Path, step_s: float, until_s: float) -> list[float]:
    """Return the mean accuracy of a job's nodes at every multiple of ``step_s``.

    Each node contributes its last evaluation at or before that time.
    """
    means = []
    for k in range(1, round(until_s / step_s) + 1):
        last = []
        for log in folder.glob("nodes/*.jsonl"):
            lines = [json.loads(line) for line in log.read_text().splitlines()]
            lines = [line for line in lines if line["event"] == "evaluation" and not line["final"]]
            last.append([line["test_acc"] for line in lines if line["time_s"] <= k * step_s + 1e-9][-1])
        means.append(sum(last) / len(last))
    return means


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("higher", [True, False])
@pytest.mark.parametrize("asynchronous", [True, False])
def test_summary_has_the_best_evaluation_and_the_mean_of_the_last_ten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, asynchronous: bool, higher: bool
) -> None:
    arm = Peak(name="a", asynchronous=asynchronous, stagger=0.4)
    spec = SyntheticRun(arms=(arm,), every=1, higher_is_better=higher)
    folder = spec.write(tmp_path / "run")
    if asynchronous:  # All nodes are evaluated at the same times but in different rounds.
        monkeypatch.setattr(evaluation_times, "STEP_S", 0.375)
        monkeypatch.setattr(evaluation_times, "INSTANTS", 14)
        evaluation_times.rewrite_with_common_instants(folder, spec)
    step_s, until_s = (0.375, 4.875) if asynchronous else (0.25, 5.0)
    curves = [curve_of(folder / f"arm-0/seed-{seed}", step_s, until_s) for seed in (1, 2, 3)]
    best = [max(curve) if higher else min(curve) for curve in curves]
    last = [sum(curve[-10:]) / 10 for curve in curves]
    run = read_run(folder)
    table = build_summary(run)
    for name, values in (("node_avg_best", best), ("node_avg_last10", last)):
        assert table[name].tolist() == pytest.approx([*values, np.mean(values)])
        interval = stats.t.interval(0.95, 2, loc=np.mean(values), scale=stats.sem(values))
        assert table[f"{name}_ci"].iloc[-1] == pytest.approx(interval[1] - np.mean(values))
        assert Results(folder).summary.loc["a", name] == pytest.approx(np.mean(values))
    # A user gets the same values from the evaluations.
    scores = Results(folder).scores
    curve = scores[scores["time_s"] > 0].groupby(["arm", "seed", "time_s"], observed=True)["accuracy"].mean()
    each = curve.groupby(["arm", "seed"], observed=True)
    assert (each.max() if higher else each.min()).tolist() == pytest.approx(best)
    assert each.apply(lambda means: means.tail(10).mean()).tolist() == pytest.approx(last)


@pytest.mark.slow
def test_mean_of_the_last_ten_needs_ten_evaluations(tmp_path: Path) -> None:
    table = build_summary(make_run(tmp_path, SyntheticRun(every=2)))  # Ten evaluations after the initial one.
    assert table["node_avg_last10"].notna().all()
    table = build_summary(make_run(tmp_path / "b", SyntheticRun(every=4)))
    assert table["node_avg_last10"].isna().all()
    assert table["node_avg_best"].notna().all()
    diverged = SyntheticRun(arms=(SyntheticArm(name="a", diverged=(1,)),), every=2)
    assert (
        build_summary(make_run(tmp_path / "c", diverged))[["node_avg_best", "node_avg_last10"]]
        .isna()
        .all(axis=None)
    )


@pytest.mark.slow
def test_privacy_attack_metrics_appear_only_if_they_were_logged(tmp_path: Path) -> None:
    before = build_summary(make_run(tmp_path, SyntheticRun()))
    attack_metrics = {"membership": 0.6, "membership_sure": 0.02, "linked": 0.5}
    for log in (tmp_path / "run/arm-0").glob("*/metrics.jsonl"):
        trials = [{**attack_metrics, "linked": linked} for linked in (0.25, 0.75)]
        lines = [
            {"event": "leakage", "node": 0, "owner": 1, "round": 2, "time_s": 2.0, **trial}
            for trial in trials
        ]
        with log.open("a") as file:
            file.writelines(f"{json.dumps(line)}\n" for line in lines)
    run = read_run(tmp_path / "run")
    table = build_summary(run)
    added = [f"{name}{suffix}" for name in attack_metrics for suffix in ("", "_ci")]
    end = [*before].index("never") + 1
    assert [*table] == [*before.columns[:end], *added, *before.columns[end:]]
    (mosaic,) = table.query("row == 'arm' and arm == 'mosaic'")[[*attack_metrics]].to_dict("records")
    assert mosaic == pytest.approx(attack_metrics)
    assert table.query("arm == 'el'")[added].isna().all(axis=None)
    headings, (first, second) = build_terminal_table(run)
    assert [first[headings.index(name)] for name in ("membership (AUC)", "linkability (%)")] == [
        "0.600 ± 0.000",
        "50.0 ± 0.0",
    ]
    assert second[headings.index("linkability (%)")] == DASH


def test_pairs_of_the_first_arm_equal_its_rows_among_all_pairs() -> None:
    run = make_curve_run({arm: [[0.1, 0.5 + seed * ord(arm) / 1000] for seed in range(3)] for arm in "abc"})
    pairs = compare_pairs(run)
    pd.testing.assert_frame_equal(compare_pairs(run, only_first=True), pairs[pairs["arm_a"] == "a"])
