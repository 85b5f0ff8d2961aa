"""The study in docs/results/winners.md: its design is fair, and its text follows from the stored jobs."""

import csv
import re
from collections import Counter, defaultdict
from functools import cache
from itertools import permutations, product
from pathlib import Path
from statistics import fmean, geometric_mean

import numpy as np
import pytest
from scipy.stats import ttest_rel

from decentral.launch.experiment.document import read_experiment
from decentral.launch.experiment.sweep import expand_draft
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/results/winners.md").read_text(encoding="utf-8")
ARMS = ("DivShare", "AD-PSGD", "SWIFT", "EL", "Mosaic")
DATASETS = ("digits", "iid", "movielens")
SCENARIOS = {(1, 1): "Equal nodes", (1, 10): "Slow links", (4, 1): "Slow processors", (4, 10): "Both slow"}
EXPERIMENTS = {
    "digits": "winners/digits",
    "digits-limited": "winners/limited",
    "iid": "winners/iid",
    "iid-limited": "winners/iid_limited",
    "movielens": "winners/movielens",
    "movielens-limited": "winners/movielens_limited",
}
BOUNDS = ("below_target_s", "time_to_target")


@cache
def read_jobs(name):
    """Return the stored jobs by scenario and arm."""
    jobs = defaultdict(list)
    lines = (ROOT / f"docs/curves/winners/{name}.csv").read_text(encoding="utf-8").splitlines()
    for row in csv.DictReader(lines):
        arm = row.pop("arm")
        job = {key: float(text) for key, text in row.items() if text}
        jobs[(job["compute.slow_factor"], job["network.straggler_factor"]), arm].append(job)
    return dict(jobs)


def read_values(name, scenario, arm, *columns):
    return [job[column] for job in read_jobs(name)[scenario, arm] for column in columns]


def read_times(name, scenario):
    return {arm: geometric_mean(read_values(name, scenario, arm, *BOUNDS)) for arm in ARMS}


def is_faster(name, scenario, arm, rival):
    latest = np.log(read_values(name, scenario, arm, "time_to_target"))
    earliest = np.log(read_values(name, scenario, rival, "below_target_s"))
    return ttest_rel(earliest, latest, alternative="greater").pvalue < 0.025


def format_time(time_s):
    return f"{time_s:.2f}" if time_s < 10 else f"{time_s:.1f}"


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_every_algorithm_tunes_its_steps_with_the_same_budget(name):
    experiment = expand_draft(read_experiment(Path(EXPERIMENTS[name])))
    variants = experiment.variants.values()
    ways = 2 if "limited" in name else 6
    assert Counter(each.arm for each in variants) == dict.fromkeys(ARMS, len(SCENARIOS) * 3 * ways)
    assert len({arm.compute.time_per_step for arm in experiment.arms} - {None}) == 1
    for (_, arm), jobs in read_jobs(name).items():
        grid = [each.values for each in variants if each.arm == arm]
        assert len({values["train.local_steps"] for values in grid}) > 1
        assert [job["seed"] for job in jobs] == list(experiment.seeds) == list(range(1, 11))
        assert any(values.items() <= jobs[0].items() for values in grid)
    if "limited" in name:
        for each in variants:
            *_, steps, models = each.values.values()
            assert steps / models >= (400 if "movielens" in name else 8)


@pytest.mark.parametrize("name", EXPERIMENTS)
def test_the_tables_follow_from_the_stored_jobs(name):
    for scenario, title in SCENARIOS.items():
        times = read_times(name, scenario)
        leader = min(times, key=times.get)
        cells = [title]
        for arm in ARMS:
            mark = "" if arm != leader and is_faster(name, scenario, leader, arm) else "**"
            megabytes = fmean(read_values(name, scenario, arm, "below_bytes", "bytes")) / 1e6
            cells.append(f"{mark}{format_time(times[arm])}{mark} ({megabytes:.1f})")
        assert f"| {' | '.join(cells)} |" in PAGE


def test_the_figure_follows_from_the_stored_jobs():
    """The SVG file has every drawn line of text in a comment."""
    drawn = re.findall(r"<!-- ([\d.]+) -->", (ROOT / "docs/curves/winners.svg").read_text(encoding="utf-8"))
    expected = []
    for name, scenario, suffix in product(DATASETS, SCENARIOS, ("", "-limited")):
        expected += map(format_time, read_times(name + suffix, scenario).values())
    assert drawn == expected


@pytest.mark.parametrize("check", ["digits-ns3", "movielens-ns3", "movielens-60-nodes"])
def test_the_checks_keep_as_many_orders_as_the_page_says(check):
    checked = {}
    original = {}
    for cell, jobs in read_jobs(check).items():
        checked[cell] = geometric_mean(job.get("time_to_target", np.inf) for job in jobs)
        same_seeds = read_jobs(check.partition("-")[0])[cell][: len(jobs)]
        original[cell] = geometric_mean(job["time_to_target"] for job in same_seeds)
    assert len(checked) == len(ARMS) * (2 if "ns3" in check else 4)
    pairs = [(a, b) for a, b in permutations(checked, 2) if a[0] == b[0] and 1.2 * original[a] < original[b]]
    kept = sum(checked[a] < checked[b] for a, b in pairs)
    (row,) = (line for line in PAGE.splitlines() if f"/{check}.csv" in line)
    assert f"| {kept} of {len(pairs)} |" in row


@pytest.mark.parametrize(
    "own", ['[[arm]]\nname = "a"\nalgorithm = "alone"', '[sweep]\n"network.straggler_factor" = [1, 5]']
)
def test_a_file_like_the_study_may_replace_its_arms_or_its_sweep(own, tmp_path):
    (tmp_path / "own.toml").write_text(f'like = "winners/digits"\n{own}\n', encoding="utf-8")
    assert expand_draft(read_experiment(tmp_path / "own.toml")).arms


@pytest.mark.slow
def test_a_file_like_the_released_winner_map_keeps_its_meaning(tmp_path):
    (tmp_path / "own.toml").write_text('like = "winner_map"\ntrain.local_steps = 4\n', encoding="utf-8")
    experiment = expand_draft(read_experiment(tmp_path / "own.toml"))
    assert len(experiment.arms) == 12 * 5 * 6
    assert {(arm.train.local_steps, arm.train.lr) for arm in experiment.arms} == {(4, 0.1)}


@pytest.mark.parametrize(
    ("one", "other"),
    [
        pytest.param(("digits", (4, 1)), ("movielens", (4, 1)), id="data"),
        pytest.param(("movielens", (1, 10)), ("movielens", (4, 1)), id="slow nodes"),
        pytest.param(("movielens", (4, 10)), ("movielens-limited", (4, 10)), id="traffic"),
    ],
)
def test_the_winner_depends_on_the_setting(one, other):
    assert min(ARMS, key=read_times(*one).get) == "DivShare"
    assert min(ARMS, key=read_times(*other).get) == "AD-PSGD"
    assert is_faster(*one, "DivShare", "AD-PSGD")
    assert is_faster(*other, "AD-PSGD", "DivShare")


@pytest.mark.parametrize(("name", "winner"), [("slower-links", "Mosaic"), ("packet-loss", "EL")])
def test_the_counterexamples_have_their_stated_winners(name, winner):
    file = ROOT / f"docs/curves/winners/{name}.csv"
    times = defaultdict(list)
    for row in csv.DictReader(file.read_text(encoding="utf-8").splitlines()):
        times[row["arm"]].append(float(row["time_to_target"]))
    assert list(times) == [arm.name for arm in read_experiment(file.with_suffix(".toml")).arms]
    assert min(times, key=lambda arm: fmean(times[arm])).startswith(winner)


@pytest.mark.parametrize("name", DATASETS)
def test_divshare_is_usually_the_fastest_and_sends_more(name):
    wins = 0
    sends_more = 0
    for scenario in SCENARIOS:
        wins += min(ARMS, key=read_times(name, scenario).get) == "DivShare"
        sent = {arm: fmean(read_values(name, scenario, arm, "bytes")) for arm in ARMS}
        sends_more += sent["DivShare"] > max(sent["AD-PSGD"], sent["EL"], sent["Mosaic"])
    assert wins >= 3
    assert sends_more >= 3
