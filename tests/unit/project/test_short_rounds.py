"""What the manual says about the runs with the DivShare paper's round time follows from their stored data."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import fmean

import pytest
from scipy.stats import sem

from tests.support.curves import CURVES, read_jobs
from tests.support.paths import ROOT

Rows = list[dict[str, str]]
FIRST_SEED = "study/appendix-b/seed-1"
SECOND_SEED = "study/appendix-b/seed-2"


def read_page(name: str) -> str:
    return (ROOT / "docs/results" / name).read_text(encoding="utf-8")


def find_evaluation_after_43_s(rows: Rows) -> dict[str, str]:
    """Return the evaluation on 1,000 images at the time of 150 rounds."""
    (row,) = (row for row in rows if row["time_s"] == "43.1203" and row["samples"] == "1000")
    return row


SETTING_NAMES = {
    "appendix-b": "30 stragglers",
    "authors-code": "30 stragglers",
    "no-stragglers": "No stragglers",
    "one-fragment": "30 stragglers, 1 fragment",
    "message-cost-10-fragments": "No stragglers, costly messages, 10 fragments",
    "message-cost-100-fragments": "No stragglers, costly messages, 100 fragments",
    "ten-shards-one-fragment": "30 stragglers, 10 shards, 1 fragment",
    "ten-shards-10-fragments": "30 stragglers, 10 shards, 10 fragments",
    "15-stragglers": "15 stragglers",
    "aws-regions": "AWS regions",
}
"""The manual's name for each experiment of docs/curves/study.py on CIFAR-10."""


def read_seeds(experiment: str) -> dict[str, list[Rows]]:
    """Return the evaluations of each stored seed, by arm."""
    curves: dict[str, list[Rows]] = {}
    for folder in sorted((CURVES / "study" / experiment).glob("seed-*")):
        for arm, (_, rows) in read_jobs(f"study/{experiment}/{folder.name}").items():
            curves.setdefault(arm, []).append(rows)
    return curves


def format_time(rows: Rows, accuracy: float) -> str:
    times_s = [float(row["time_s"]) for row in rows[:-1] if float(row["node_avg"]) >= accuracy]
    return f"{times_s[0]:.0f}" if times_s else "never"


def list_table_rows() -> Iterator[str]:
    """Yield a row for each stored arm. A cell has one value per seed."""
    for experiment, setting in SETTING_NAMES.items():
        for arm, seeds in read_seeds(experiment).items():
            finals = [rows[-1] for rows in seeds]
            assert {(row["time_s"], row["samples"]) for row in finals} == {("100.7", "10000")}
            columns = [
                *([f"{100 * float(row[name]):.1f}" for row in finals] for name in ("node_avg", "avg_model")),
                *([format_time(rows, accuracy) for rows in seeds] for accuracy in (0.5, 0.55, 0.6)),
                [f"{fmean(float(row['total_bytes']) for row in finals) / 1e6:.0f}"],
            ]
            yield f"| {' | '.join([setting, arm, *map(', '.join, columns)])} |"


def test_the_table_of_short_rounds_has_every_stored_job() -> None:
    page = read_page("full-length.md")
    rows = list(list_table_rows())
    assert len(rows) >= 5
    assert [row for row in rows if row not in page] == []
    jobs = read_jobs(FIRST_SEED)
    mosaic_rounds, divshare_rounds = (
        jobs[arm][1][-1]["round"] for arm in ("Mosaic K=16, degree 2", "DivShare")
    )
    assert f"after {mosaic_rounds} rounds, against {divshare_rounds}" in page
    swift = float(find_evaluation_after_43_s(jobs["SWIFT"][1])["node_avg"])
    assert f"SWIFT's nodes reach {100 * swift:.1f} % on packets" in page
    assert f"are {jobs['DivShare'][0]['staleness']:.1f} rounds old" in page


def read_final_accuracies() -> dict[str, list[float]]:
    """Return the accuracy of each seed of appendix_b in percent, by arm."""
    curves = read_seeds("appendix-b")
    return {arm: [100 * float(rows[-1]["node_avg"]) for rows in seeds] for arm, seeds in curves.items()}


def test_the_lead_of_mosaic_exceeds_the_differences_between_seeds() -> None:
    page = read_page("full-length.md")
    finals = read_final_accuracies()
    lead = min(finals["Mosaic K=16, degree 2"]) - max(finals["DivShare"])
    spread = max(max(seeds) - min(seeds) for seeds in finals.values())
    assert lead > spread
    assert f"ends {lead:.1f} points above DivShare's best" in page
    assert f"differ by at most {spread:.1f} points" in page


def test_swift_differs_less_from_divshare_than_the_seeds_of_divshare_differ() -> None:
    finals = read_final_accuracies()
    spread = max(finals["DivShare"]) - min(finals["DivShare"])
    assert len(finals["SWIFT"]) >= 2
    for divshare, swift in zip(finals["DivShare"], finals["SWIFT"], strict=False):
        assert abs(divshare - swift) < spread
    assert "SWIFT is level with DivShare" in (ROOT / "README.md").read_text(encoding="utf-8")


def test_divshare_reaches_60_percent_only_with_the_first_seed() -> None:
    seeds = read_seeds("appendix-b")["DivShare"]
    counts = [sum(float(row["node_avg"]) >= 0.6 for row in rows) for rows in seeds]
    assert counts == [2, 0, 0]
    assert "only with seed 1, and only in two evaluations" in read_page("full-length.md")


def test_the_gain_over_the_authors_code_matches_the_curves() -> None:
    page = read_page("divshare.md")
    divshare = float(read_jobs(FIRST_SEED)["DivShare"][1][-1]["node_avg"])
    for arm, (source, rows) in read_jobs("study/authors-code/seed-1").items():
        gain = 100 * (divshare / float(rows[-1]["node_avg"]) - 1)
        assert f"{gain:.0f} % over the authors' {arm.split()[0]}" in page
        assert f"{source['staleness']:.0f} rounds old" in page


def find_time(rows: Rows, accuracy: float) -> float:
    return next(float(row["time_s"]) for row in rows[:-1] if float(row["node_avg"]) >= accuracy)


def measure_lead(experiment: str) -> list[float]:
    """Return DivShare's gains over both baselines in percent, and its two speedups over AD-PSGD."""
    jobs = read_jobs(experiment)
    divshare, adpsgd, swift = (jobs[arm][1] for arm in ("DivShare", "AD-PSGD", "SWIFT"))
    final = float(divshare[-1]["node_avg"])
    gains = [100 * (final / float(rows[-1]["node_avg"]) - 1) for rows in (adpsgd, swift)]
    best = max(float(row["node_avg"]) for row in adpsgd[:-1])
    return gains + [find_time(adpsgd, target) / find_time(divshare, target) for target in (0.45, best)]


def format_mean(values: tuple[float, ...]) -> str:
    if len(values) == 1:
        return f"{values[0]:.1f}"
    return f"{fmean(values):.1f} ± {4.3027 * sem(values):.1f}"


SETTINGS = {
    "350 rounds of 0.2875 s, seed 1": [FIRST_SEED],
    "350 rounds of 0.2875 s, seed 2": [SECOND_SEED],
    "150 rounds of 1 s, three seeds": [f"five-algorithms-queues/seed-{n}" for n in (1, 2, 3)],
}


@pytest.mark.parametrize("setting", SETTINGS)
def test_the_lead_of_divshare_matches_the_curves(setting: str) -> None:
    columns = zip(*map(measure_lead, SETTINGS[setting]), strict=True)
    assert f"| {setting} | {' | '.join(map(format_mean, columns))} |" in read_page("divshare.md")


def format_range(values: tuple[float, ...]) -> str:
    return f"{min(values):.1f} to {max(values):.1f}"


def test_the_table_of_claims_has_the_results_with_queues() -> None:
    page = read_page("divshare.md")
    leads = [measure_lead(FIRST_SEED), measure_lead(SECOND_SEED)]
    over_adpsgd, over_swift, early_speedups, late_speedups = zip(*leads, strict=True)
    assert f"{format_range(over_adpsgd)} % over AD-PSGD and {format_range(over_swift)} % over SWIFT" in page
    assert f"{format_range(early_speedups + late_speedups)} times" in page


def test_the_cost_of_the_slowest_job_is_the_measured_one() -> None:
    source, _ = read_jobs(SECOND_SEED)["SWIFT"]
    assert f"took {source['cpu_s'] / 3600:.1f} hours" in read_page("full-length.md")


def test_the_cost_of_appendix_b_is_the_measured_one() -> None:
    recipe = (ROOT / "launch/experiments/divshare/appendix_b.toml").read_text(encoding="utf-8")
    hours = sum(source["cpu_s"] for source, _ in read_jobs(FIRST_SEED).values()) / 3600
    assert f"About {hours:.0f} hours of CPU time for 4 jobs" in recipe
