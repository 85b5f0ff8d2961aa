"""Tests for the time to target, the default target and the headline that names the fastest arm."""

from __future__ import annotations

import math
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats

from decentral.results.analysis.compare import build_summary, compare_arms, summarize_jobs
from decentral.results.analysis.metrics import aggregate_on_grid
from decentral.results.analysis.quantities import format_target_times
from decentral.results.analysis.target_levels import tabulate_level_times
from decentral.results.analysis.target_times import (
    collect_seed_times,
    compute_time_ratios,
    find_target,
    summarize_time_to_target,
    time_to_target,
)
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Metric, Run
from decentral.results.reporting.headline import (
    build_headline,
    describe_final_results,
    explain_headline,
    summarize_for_terminal,
)
from decentral.results.reporting.paper_table import format_paper_table
from decentral.results.reporting.report import render_report
from decentral.results.reporting.tables import build_target_table, build_terminal_table
from tests.support.evaluation_times import make_evaluations, with_evaluations
from tests.support.synthetic_run import SyntheticArm, SyntheticRun, edit


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return read_run(SyntheticRun(target=0.64).write(tmp_path_factory.mktemp("target") / "run"))


# There is no deadline, so that a slow machine does not fail the test.
@pytest.mark.slow
@settings(deadline=None, max_examples=15)
@given(
    pairs=st.lists(
        st.lists(st.tuples(st.integers(0, 20), st.integers(0, 10)), min_size=1), min_size=1, max_size=4
    )
)
def test_time_to_target_matches_a_grid_of_all_evaluation_times(
    run: Run, pairs: list[list[tuple[int, int]]]
) -> None:
    by_node = {
        node: [(float(time), score / 10) for time, score in dict(sorted(values)).items()]
        for node, values in enumerate(pairs)
    }
    frame = make_evaluations(by_node)
    small_run = with_evaluations(run, frame, len(by_node))
    small_run = replace(small_run, jobs=tuple(replace(job, ended=job.nodes) for job in small_run.jobs))
    table = aggregate_on_grid(small_run, np.unique(frame["time_s"].to_numpy()))
    for target in (0.0, 0.35, 0.5, 2.0):
        reached = table.loc[table["node_avg"] >= target - 1e-9, "time_s"]
        expected = reached.min() if len(reached) else math.inf
        assert time_to_target(small_run, target)["time_s"].tolist() == [expected]


def test_time_to_target_handles_unaligned_and_simultaneous_evaluations(run: Run) -> None:
    # The mean is 0 from 1 s, 0.5 from 2 s and 1.5 from 3 s.
    two = with_evaluations(run, make_evaluations({0: [(0, 0.0), (2, 1.0)], 1: [(1, 0.0), (3, 2.0)]}), 2)
    reached = [time_to_target(two, target)["time_s"].item() for target in (0.0, 0.5, 0.5 + 1e-6, 1.5)]
    assert reached == [1.0, 2.0, 3.0, 3.0]
    # Both nodes are evaluated at the same time, so no mean may mix a new value with an old one.
    tied = with_evaluations(run, make_evaluations({0: [(0, 0.0), (2, 4.0)], 1: [(0, 0.0), (2, -4.0)]}), 2)
    tied = replace(tied, jobs=tuple(replace(job, ended=2) for job in tied.jobs))
    assert time_to_target(tied, 1.0)["time_s"].tolist() == [math.inf]


def test_lower_can_be_better(run: Run) -> None:
    falling = with_evaluations(run, make_evaluations({0: [(0, 2.0), (3, 1.2), (5, 1.0)]}), 1)
    falling = replace(falling, metric=replace(run.metric, name="rmse", higher_is_better=False))
    assert time_to_target(falling, 1.25)["time_s"].tolist() == [3.0]


def test_arms_are_compared_with_the_fastest_seed_by_seed() -> None:
    arms = pd.Categorical(["a"] * 3 + ["b"] * 3, ["a", "b"], ordered=True)
    seconds = [10.0, 20.0, math.inf, 5.0, 4.0, 1.0]
    times = pd.DataFrame({"arm": arms, "seed": [1, 2, 3] * 2, "time_s": seconds, "below_s": 0.5})
    table = summarize_time_to_target(times).set_index("arm")
    assert table["fastest"].tolist() == ["b", "b"]
    # A mean over only the two seeds that reached the target would favor arm a.
    assert table.loc["a", "slower"] == math.inf
    assert math.isnan(float(table.loc["a", "slower_ci"]))
    assert table.loc["b", ["slower", "least", "most"]].tolist() == [1.0, 1.0, 1.0]
    assert compute_time_ratios(collect_seed_times(times), "a", "b").slower.tolist() == [2.0, 5.0, math.inf]


def test_interrupted_job_does_not_count_as_never_reaching_the_target(tmp_path: Path) -> None:
    spec = SyntheticRun(stop={("mosaic", 1): 12, ("mosaic", 3): 16}, state="failed", target=0.64)
    run = read_run(spec.write(tmp_path / "run"))
    times = time_to_target(run, 0.64)
    np.testing.assert_array_equal(times["time_s"].iloc[:3], [np.nan, 5.0, 3.75])
    row = summarize_time_to_target(times).iloc[0]
    assert (row["n"], row["reached"], row["never"], row["unfinished"]) == (2, 2, 0, 1)


def test_a_target_needs_a_direction(run: Run) -> None:
    unknown = replace(run, metric=replace(run.metric, higher_is_better=None))
    with pytest.raises(ValueError, match="higher_is_better"):
        time_to_target(unknown, 0.5)
    assert find_target(unknown) is None


@pytest.mark.slow_repeats
@pytest.mark.parametrize("invalid_target", [None, "soon", True, [0.6], 10**400])
def test_default_target_is_90_percent_of_the_best_improvement(tmp_path: Path, invalid_target: object) -> None:
    run = read_run(SyntheticRun(seeds=(1,)).write(tmp_path / "run"))
    run = replace(run, resolved={**run.resolved, "target": invalid_target})
    target = find_target(run)
    assert target is not None
    # The metric rises from 0 (the mean of the nodes' offsets) to 0.7 * (1 - exp(-3)). The target has three
    # significant digits.
    assert target.value == float(f"{0.9 * 0.7 * (1 - math.exp(-3)):.3g}")
    assert "90 %" in target.origin
    # The target depends on neither the order nor the speed of the arms.
    swapped = replace(run, jobs=run.jobs[::-1])
    faster = replace(run, evaluations=run.evaluations.assign(time_s=run.evaluations["time_s"] / 7))
    assert find_target(swapped) == find_target(faster) == target


def test_default_target_ignores_centralized_training(run: Run) -> None:
    """The better arm, which has the level 0.7, is declared centralized. The other arm has the level 0.65."""
    network = replace(run.network, headers={("mosaic", 1): {"server": "centralized"}})
    first_seed = run.evaluations[run.evaluations["seed"] == 1]
    target = find_target(replace(run, network=network, evaluations=first_seed, resolved={}))
    assert target is not None
    assert target.value == pytest.approx(0.9 * 0.65 * (1 - math.exp(-3)), abs=1e-3)


def test_wall_clock_evaluation_just_after_the_start_counts_as_initial(tmp_path: Path) -> None:
    folder = SyntheticRun(seeds=(1,), clock="wall").write(tmp_path / "run")
    expected = find_target(read_run(folder))
    for log in folder.rglob("*.jsonl"):  # The initial models are evaluated just after the start.
        edit(log, lambda line: line.update(time_s=0.0003) if line.get("time_s") == 0 else None)
    assert expected is not None
    assert find_target(read_run(folder)) == expected


def test_default_target_is_reachable_after_a_small_improvement(tmp_path: Path) -> None:
    run = read_run(SyntheticRun(seeds=(1,)).write(tmp_path / "run"))
    run = replace(run, evaluations=run.evaluations.assign(score=0.9561 + 0.001 * run.evaluations["score"]))
    target = find_target(run)
    assert target is not None
    # Rounding to three digits would give 0.957, which no arm reaches.
    assert target.value == 0.9567
    assert np.isfinite(time_to_target(run, target.value)["time_s"]).all()


def test_without_improvement_or_initial_score_there_is_no_default(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="a", level=-0.2),)
    run = read_run(SyntheticRun(arms=arms, seeds=(1,)).write(tmp_path / "run"))
    assert find_target(run) is None
    later = run.evaluations[run.evaluations["round"] > 0]
    assert find_target(replace(run, evaluations=later)) is None


def test_tables_and_summary_show_never_for_an_unreached_target(run: Run) -> None:
    seeds = summarize_jobs(run).set_index(["arm", "seed"])["time_to_target"]
    assert seeds.tolist() == [5.0, 5.0, 3.75, math.inf, math.inf, math.inf]
    arms = compare_arms(run).set_index("arm")
    assert arms.loc["el", ["target", "reached", "never"]].tolist() == [0.64, 0, 3]
    table = build_summary(run)
    assert table.loc[table["row"] == "arm", "time_to_target"].tolist() == [pytest.approx(13.75 / 3), math.inf]
    headings, rows = build_terminal_table(run)
    column = headings.index("time to 64 % (s)")
    assert [row[column] for row in rows] == ["3.96 ± 2.42", "never"]
    shown, origin = build_target_table(run)
    assert shown is not None
    assert [cell.text for cell in shown.rows[1][:3]] == ["el", "never", "0 of 3"]
    assert shown.rows[1][-1].text == "1: never; 2: never; 3: never"
    rows = (
        "The curves and the time to target are measured on 500 of the 10,000 samples. The final "
        "evaluation uses all samples."
    )
    assert origin == f"The target is set in the experiment. {rows}"


def make_times(by_arm: dict[str, list[tuple[float, float]]]) -> pd.DataFrame:
    """Return a time-to-target table, given each arm's (below_s, time_s) pair for every seed."""
    rows = [(arm, seed, *ends) for arm, seeds in by_arm.items() for seed, ends in enumerate(seeds, start=1)]
    table = pd.DataFrame(rows, columns=["arm", "seed", "below_s", "time_s"])
    return table.assign(arm=pd.Categorical(table["arm"], list(by_arm), ordered=True))


@pytest.mark.parametrize(
    ("times", "text"),
    [
        ([11.0, 12.0, 13.0], "11.5 ± 3.0"),
        ([11.0, 12.0, math.inf], "missed by 1 of 3 seeds"),
        ([11.0, 12.0, math.nan], "10.0 to 11.0, 11.0 to 12.0"),
        ([11.0, math.inf], "10.0 to 11.0, never"),
        ([1.0, 12.0], "up to 1.00, 11.00 to 12.00"),
        ([math.inf] * 3, "never"),
        ([math.inf] * 2, "never"),
        ([math.nan], "\u2013"),
    ],
)
def test_time_to_target_is_formatted(times: list[float], text: str) -> None:
    assert format_target_times(make_times({"a": [(time - 1, time) for time in times]})) == {"a": text}


def test_time_is_shown_as_a_range_from_the_previous_evaluation() -> None:
    alike, later = [(0.4, 0.73)] * 2, [(0.73, 1.1)] * 2
    assert format_target_times(make_times({"a": alike, "b": alike, "c": later})) == {
        "a": "0.400 to 0.730, 0.400 to 0.730",
        "b": "0.400 to 0.730, 0.400 to 0.730",
        "c": "0.730 to 1.100, 0.730 to 1.100",
    }
    # Three seeds are normally shown as a mean. If they all reach the target between the same two evaluations,
    # that range is shown instead of an interval of width 0.
    rare = format_target_times(
        make_times({"rare": [(0.0, 2.0)] * 3, "often": [(0.9, 1.0), (1.0, 1.1), (1.1, 1.2)]})
    )
    assert rare == {"rare": "up to 2.00", "often": "1.05 ± 0.30"}


def test_lower_bound_is_the_previous_evaluation(run: Run) -> None:
    times = time_to_target(run, 0.64)
    assert times["below_s"].tolist() == [3.75, 3.75, 2.5, 5.0, 5.0, 5.0]
    # All nodes are evaluated at the same times. Node 1 is unchanged at 2 s and logs nothing then.
    common = {0: [(0, 0.0), (1, 0.2), (2, 0.4), (3, 0.9)], 1: [(0, 0.0), (1, 0.2), (3, 0.9)]}
    table = time_to_target(with_evaluations(run, make_evaluations(common), 2), 0.5)
    assert table[["below_s", "time_s"]].to_numpy().tolist() == [[2.0, 3.0]]
    # The nodes are evaluated at different times. Node 0 may have improved at any time after 1 s.
    ragged = {0: [(0, 0.0), (1, 0.2), (3, 0.9)], 1: [(0, 0.0), (2.9, 0.2), (4, 0.9)]}
    table = time_to_target(with_evaluations(run, make_evaluations(ragged), 2), 0.5)
    assert table[["below_s", "time_s"]].to_numpy().tolist() == [[1.0, 3.0]]


def test_no_speedup_is_claimed_within_one_evaluation_interval(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="a"), SyntheticArm(name="b", level=0.69), SyntheticArm(name="c", period_s=1.0))
    run = read_run(SyntheticRun(arms=arms, seeds=(1, 2), target=0.5).write(tmp_path / "run"))
    shown, _ = build_target_table(run)
    assert shown is not None
    assert [[cell.text for cell in row] for row in shown.rows] == [
        ["a", "1.25 to 2.50, 1.25 to 2.50", "2 of 2", "1.00", "1: 1.25 to 2.50; 2: 1.25 to 2.50"],
        ["b", "1.25 to 2.50, 1.25 to 2.50", "2 of 2", "0.50 to 2.00", "1: 1.25 to 2.50; 2: 1.25 to 2.50"],
        [
            "c",
            "5.00 to 10.00, 5.00 to 10.00",
            "2 of 2",
            "2.00 to 8.00",
            "1: 5.00 to 10.00; 2: 5.00 to 10.00",
        ],
    ]


FAST, SLOW = SyntheticArm(name="fast"), SyntheticArm(name="slow", period_s=1.0)
HEADLINE_CASES: dict[str, tuple[SyntheticRun, str]] = {
    "five seeds": (
        SyntheticRun(arms=(SLOW, FAST), seeds=(1, 2, 3, 4, 5), target=0.5),
        "fast reached 50 % accuracy first, after 1.25 to 2.50 s; slow needed 2.00 to 8.00 times as long.",
    ),
    "one seed": (
        SyntheticRun(arms=(FAST, SLOW, SyntheticArm(name="third", period_s=3.0)), seeds=(1,), target=0.5),
        "With a single seed, fast reached 50 % accuracy first, after 1.25 to 2.50 s; the next arm, slow, "
        "needed 2.00 to 8.00 times as long.",
    ),
    "one arm": (
        SyntheticRun(arms=(FAST,), seeds=(1, 2), target=0.5),
        "fast reached 50 % accuracy after 1.25 to 2.50 s.",
    ),
    "one alone": (
        SyntheticRun(arms=(FAST, SyntheticArm(name="weak", level=0.4)), target=0.5),
        "fast reached 50 % accuracy first, after 1.25 to 2.50 s; weak did not reach it within 5 s.",
    ),
    "one alone of three": (
        SyntheticRun(
            arms=(FAST, SyntheticArm(name="weakest", level=0.2), SyntheticArm(name="weak", level=0.4)),
            target=0.5,
        ),
        "fast reached 50 % accuracy first, after 1.25 to 2.50 s; no other arm reached it.",
    ),
    "nobody": (
        SyntheticRun(arms=(FAST, SLOW), target=0.99),
        "No arm reached 99 % accuracy within 5 s.",
    ),
    "not with every seed": (
        SyntheticRun(arms=(FAST,), target=0.68),
        "No arm reached 68 % accuracy with every seed. It was reached by fast with 1 of 3 seeds.",
    ),
    "no order": (
        SyntheticRun(arms=(FAST, replace(FAST, name="alike"), SLOW), target=0.5),
        "fast reached 50 % accuracy after 1.25 to 2.50 s, and alike needed 0.50 to 2.00 times as long. "
        "The test compares only the times to the target, and finds no significant difference.",
    ),
    "no order, as one diverged": (
        SyntheticRun(arms=(FAST, replace(FAST, name="unstable", seed_shift=-0.3)), target=0.5),
        "fast reached 50 % accuracy after 1.25 to 2.50 s, and unstable missed it with 2 of 3 seeds. "
        "The test compares only the times to the target, and finds no significant difference.",
    ),
    "no order, as a seed that was cut short speaks against it": (
        SyntheticRun(
            arms=(replace(FAST, seed_shift=-0.3), replace(SLOW, period_s=0.4)),
            seeds=(1, 2),
            every=1,
            target=0.5,
            stop={("fast", 2): 19},
            state="interrupted",
        ),
        "So far: fast reached 50 % accuracy after 2.00 to 2.25 s, and slow needed 1.42 to 1.80 times as "
        "long. The times are not ranked, because the results of some jobs are missing.",
    ),
    "no seed in common": (
        SyntheticRun(
            arms=(FAST, SLOW),
            seeds=(1, 2),
            target=0.5,
            absent=(("fast", 1), ("slow", 2)),
            state="interrupted",
        ),
        "So far: fast reached 50 % accuracy after 1.25 to 2.50 s, and slow needed 5.00 to 10.00 s. The "
        "times are not ranked, because the results of some jobs are missing.",
    ),
    "diverged": (
        SyntheticRun(arms=(SLOW, replace(FAST, diverged=(0,))), target=0.5),
        "slow reached 50 % accuracy first, after 5.0 to 10.0 s; fast diverged.",
    ),
    "from the start": (
        SyntheticRun(arms=(FAST, SLOW), seeds=(1, 2), target=0.0),
        "The initial models already reach 0 % accuracy. Set a target that requires training.",
    ),
    "no target": (
        SyntheticRun(arms=(SyntheticArm(name="a", level=-0.2),), seeds=(1,)),
        "No arm improved on its initial model.",
    ),
    "not scored": (SyntheticRun(evaluations=False), "No model was evaluated."),
    "not trained": (
        SyntheticRun(arms=(replace(FAST, settings={"train": {"mode": "none"}}),)),
        "No model was trained: this run measures only the network.",
    ),
    "not whole": (
        SyntheticRun(arms=(FAST, SLOW), target=0.5, state="interrupted"),
        "So far: fast reached 50 % accuracy first, after 1.25 to 2.50 s; slow needed 2.00 to 8.00 times as "
        "long.",
    ),
    "not as promised": (
        SyntheticRun(clock="wall", fidelity={("mosaic", 1): {"verdict": "not trustworthy", "reasons": []}}),
        "These arms cannot be compared: the emulation did not keep up with wall-clock time.",
    ),
}


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("spec", "sentence"), HEADLINE_CASES.values(), ids=HEADLINE_CASES)
def test_headline_claims_no_more_than_was_measured(tmp_path: Path, spec: SyntheticRun, sentence: str) -> None:
    assert build_headline(read_run(spec.write(tmp_path / "run"))) == sentence


@pytest.mark.slow
@pytest.mark.parametrize(("levels", "warned"), [((0.0, 0.01), True), ((0.0, 0.7), False)])
def test_warning_appears_if_no_arm_learned(tmp_path: Path, levels: tuple[float, ...], warned: bool) -> None:
    arms = tuple(SyntheticArm(name=f"{level}", level=level, spread=0.0) for level in levels)
    run = read_run(SyntheticRun(arms=arms, seeds=(1,), target=0.5).write(tmp_path / "run"))
    warning = "No arm learned much, so none wins: in the best arm, accuracy went from 0 % to 0.95 %. Try"
    assert (warning in summarize_for_terminal(run)[2], warning in render_report(run, ())) == (warned, warned)


@pytest.mark.slow
def test_note_appears_if_the_fastest_arm_ends_below_the_target(tmp_path: Path) -> None:
    folder = SyntheticRun(arms=(FAST, SLOW), target=0.5).write(tmp_path / "run")
    assert describe_final_results(read_run(folder)) == ""
    for log in folder.glob("arm-0/*/nodes/*.jsonl"):
        edit(log, lambda line: line.update(test_acc=0.4) if line.get("final") else None)
    note = describe_final_results(read_run(folder))
    # The other arm has the better final result, but it ran four times as long.
    assert note == "However, the final result of fast (40 %) is worse than the target."
    assert note in render_report(read_run(folder), ())


def test_headline_names_a_winner_only_if_the_difference_is_significant(run: Run) -> None:
    """That an arm is first with all three seeds is not enough: it happens to equal arms in 1 of 4 runs."""
    close = with_target_times(run, {"mosaic": (1.0, 2.0, 3.0), "el": (1.5, 2.1, 3.1)})
    assert build_headline(close).endswith("finds no significant difference.")
    assert explain_headline(close).startswith("If there is a difference, more seeds (--seeds) would help to")
    assert "*" not in str(build_terminal_table(close))


@pytest.mark.slow
def test_every_output_shows_the_same_time_and_ratio(run: Run) -> None:
    fast = np.array([1.9, 2.0, 2.2])
    slow = np.array([4.0, 4.1, 5.1])
    run = with_target_times(run, {"mosaic": tuple(fast), "el": tuple(slow)})
    least = np.log((slow - 0.01) / fast)
    most = np.log(slow / (fast - 0.01))
    low = math.exp(stats.ttest_1samp(least, 0).confidence_interval().low)
    high = math.exp(stats.ttest_1samp(most, 0).confidence_interval().high)
    ratio = math.exp(np.mean([least, most]))
    mean = fast.mean() - 0.005
    margin = stats.t.ppf(0.975, 2) * stats.sem(fast) + 0.005
    time = f"{mean:.2f} ± {margin:.2f}"
    interval = f"{low:.2f} to {high:.2f}"
    assert build_headline(run) == (
        f"mosaic reached 64 % accuracy first, after {time} s; el needed {ratio:.2f} times as long "
        f"(95 % confidence interval: {interval})."
    )
    assert f"{time} *" in build_terminal_table(run)[1][0]
    for text in (
        format_paper_table(run, "markdown", "time_to_target,time_ratio"),
        str(build_target_table(run)),
    ):
        assert time in text
        assert f"{ratio:.2f} ({interval})" in text
    arms = build_summary(run).query("row == 'arm'").set_index("arm")
    assert list(arms.loc["el"].filter(like="time_ratio")) == pytest.approx([ratio, low, high])
    expected = pytest.approx([mean, mean - margin, mean + margin])
    assert [arms.loc["mosaic", f"time_to_target_{part}"] for part in ("mid", "low", "high")] == expected
    point = tabulate_level_times(run).query("arm == 'mosaic' and level == 0.64")
    assert list(point[["mid", "low", "high"]].iloc[0]) == expected


@pytest.mark.slow_repeats
@pytest.mark.parametrize("sign", [1, -1])
def test_the_verdict_says_that_mosaic_leads_at_a_harder_target_on_cifar10(run: Run, sign: int) -> None:
    """One arm rises early and levels off, and the other arm overtakes it."""
    times_s = (0, 11.5, 23.0, 34.5, 46.0, 57.5, 69.0, 80.5, 92.0, 97.7)
    accuracies = {
        "el": (0.108, 0.523, 0.601, 0.621, 0.629, 0.633, 0.635, 0.636, 0.640, 0.641),
        "mosaic": (0.108, 0.398, 0.501, 0.545, 0.584, 0.606, 0.629, 0.646, 0.659, 0.663),
    }
    curves = {
        arm: [[(time_s, sign * value) for time_s, value in zip(times_s, values, strict=True)]]
        for arm, values in accuracies.items()
    }
    run = replace(run, metric=Metric("score", sign > 0), resolved={**run.resolved, "target": sign * 0.6})
    run = with_curves(run, dict(reversed(curves.items())))
    assert build_headline(run).startswith("With a single seed, el reached")
    level = float(re.search(r"depends on the target: mosaic leads at score (\S+)", explain_headline(run))[1])
    assert abs(level) == pytest.approx(0.64, abs=0.005)
    first_s = {
        arm: min((time for time, score in points if abs(score) >= abs(level)), default=math.inf)
        for arm, (points,) in curves.items()
    }
    assert first_s["mosaic"] < first_s["el"]


@pytest.mark.slow
def test_the_report_states_the_sampling_error_of_the_curves(run: Run) -> None:
    error = 100 * 1.96 * stats.hypergeom(10_000, 6_400, 500).std() / 500
    assert f"At 64 %, their sampling error is up to {error:.1f} percentage points" in render_report(run, ())


Curves = dict[str, list[list[tuple[float, float]]]]
"""For each arm and seed, the (time, metric value) pairs of its only node."""


INTERVAL_CASES: dict[str, tuple[Curves, str]] = {
    "scores at 0, 10 and 12 s": (
        {"mosaic": [[(0, 0), (10, 0.7), (12, 0.8)]], "el": [[(0, 0), (10, 0.5), (12, 0.7)]]},
        "With a single seed, mosaic reached 64 % accuracy first, within 10.0 s; el needed 10.0 to 12.0 s.",
    ),
    "adjacent evaluations, three seeds alike": (
        {
            "mosaic": [[(0, 0), (2, 0.1), (3, 0.7), (4, 0.8)]] * 3,
            "el": [[(0, 0), (2, 0.1), (3, 0.5), (4, 0.7)]] * 3,
        },
        "mosaic reached 64 % accuracy after 2.00 to 3.00 s, and el needed 1.00 to 2.00 times as long. "
        "The test compares only the times to the target, and finds no significant difference.",
    ),
    "rare evaluations are no advantage": (
        {"mosaic": [[(0, 0), (4, 0.7)]] * 3, "el": [[(0, 0), (2, 0.1), (3, 0.7)]] * 3},
        "el reached 64 % accuracy after 2.00 to 3.00 s, and mosaic needed up to 4.00 s. The test compares "
        "only the times to the target, and finds no significant difference.",
    ),
    "at the first evaluation": (
        {"mosaic": [[(0, 0), (1, 0.7)]] * 3, "el": [[(0, 0), (1, 0.1), (3, 0.1), (4, 0.7)]] * 3},
        "mosaic reached 64 % accuracy first, within 1.00 s; el needed 3.00 to 4.00 s.",
    ),
    "evaluations leave one seed open": (
        {
            "mosaic": [[(0, 0), (1, 0.7)], [(0, 0), (1, 0.7)]],
            "el": [[(0, 0), (0.5, 0.1), (1.2, 0.7)], [(0, 0), (5, 0.1), (9, 0.7)]],
        },
        "mosaic reached 64 % accuracy within 1.00 s, and el needed 0.50 to 9.00 s. The results do not show "
        "which arm is faster.",
    ),
    "seeds differ in who came next": (
        {
            "mosaic": [[(0, 0), (1, 0.1), (2, 0.7)]] * 2,
            "el": [[(0, 0), (8, 0.1), (10, 0.7)], [(0, 0), (4, 0.1), (5, 0.7)]],
            "third": [[(0, 0), (6, 0.1), (8, 0.7)], [(0, 0), (8, 0.1), (10, 0.7)]],
        },
        "With both seeds, mosaic reached 64 % accuracy first, after 1.00 to 2.00 s; the next arm, el, "
        "needed 2.00 to 10.00 times as long.",
    ),
    "one seed, and the other arm ended before": (
        {"mosaic": [[(0, 0), (4, 0.1), (6, 0.7)]], "el": [[(0, 0), (4, 0.1), (5, 0.2)]]},
        "mosaic reached 64 % accuracy after 4.00 to 6.00 s, and el did not reach it within 5 s. The results"
        " do not show which arm is faster.",
    ),
}


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("scores", "sentence"), INTERVAL_CASES.values(), ids=INTERVAL_CASES)
def test_headline_gives_the_interval_between_evaluations(run: Run, scores: Curves, sentence: str) -> None:
    assert build_headline(with_curves(run, scores)) == sentence


@pytest.mark.exhaustive(reason="its smallest case needs about 15 s of CPU time")
@settings(deadline=None)
@given(
    true=st.lists(st.tuples(st.integers(1, 40), st.integers(1, 40)), min_size=1, max_size=2),
    every=st.tuples(st.integers(1, 9), st.integers(1, 9)),
)
def test_headline_bounds_contain_the_true_times_and_ratios(
    run: Run, true: list[tuple[int, int]], every: tuple[int, int]
) -> None:
    """The arms reach the target at known times, halfway between two possible evaluation times."""
    arms = {"mosaic": 0, "el": 1}
    scores: Curves = {
        arm: [[(t, float(t > when[i] - 0.5)) for t in range(0, 60, every[i])] for when in true]
        for arm, i in arms.items()
    }
    headline_match = re.match(
        r"(?:With .* seeds?, )?(\w+) reached .* first, (?:within|after)(.*) s; (.*)\.",
        build_headline(with_curves(run, scores)),
    )
    if headline_match is None:
        return
    first = arms[headline_match[1]]
    assert all(when[first] <= when[1 - first] for when in true)
    bounds = [0.0, *map(float, headline_match[2].split(" to "))][-2:]
    assert all(bounds[0] <= when[first] - 0.5 <= bounds[1] for when in true)
    multiples = [(when[1 - first] - 0.5) / (when[first] - 0.5) for when in true]
    if "times as long" not in headline_match[3]:
        return
    least, most = map(float, re.findall(r"[\d.]+", headline_match[3]))
    assert 0.99 * least <= min(multiples)
    assert max(multiples) <= 1.01 * most


def with_target_times(run: Run, seconds: dict[str, tuple[float, ...]]) -> Run:
    """Return ``run`` with curves that pass the target at ``seconds``, with an evaluation just before."""
    return with_curves(
        run,
        {
            arm: [[(0, 0.0), (time - 0.01, 0.1), (time, 0.9)] for time in times]
            for arm, times in seconds.items()
        },
    )


def with_curves(run: Run, scores: Curves) -> Run:
    """Return ``run`` with one node per job and the evaluations in ``scores``."""
    frames = [
        make_evaluations({0: points}).assign(arm=arm, seed=seed)
        for arm, seeds in scores.items()
        for seed, points in enumerate(seeds, start=1)
    ]
    frame = pd.concat(frames, ignore_index=True)
    frame["arm"] = pd.Categorical(frame["arm"], list(scores), ordered=True)
    job = replace(run.jobs[0], nodes=1, ended=1, found=1)
    jobs = [replace(job, arm=arm, seed=seed) for arm in scores for seed in frame["seed"].unique()]
    rounds = (
        run.rounds[run.rounds["arm"].isin(scores)].astype({"arm": str}).astype({"arm": frame["arm"].dtype})
    )
    return replace(run, evaluations=frame, rounds=rounds, jobs=tuple(jobs))


@pytest.mark.slow
@pytest.mark.parametrize(("every", "noted"), [(10, "only 3 times"), (20, "only 2 times"), (5, "")])
def test_a_curve_of_few_points_is_pointed_out(tmp_path: Path, every: int, noted: str) -> None:
    run = read_run(SyntheticRun(seeds=(1,), every=every).write(tmp_path / "run"))
    html = render_report(run, ())
    assert ("The nodes were evaluated" in html) == bool(noted)
    assert noted in html
