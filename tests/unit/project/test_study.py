"""What the manual says about the experiments of docs/curves/study.py follows from their stored results.

Each function ``quote_...`` yields the table rows and phrases that a page must contain.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Sequence
from statistics import fmean, stdev

import pytest
from scipy.stats import t

from tests.support.curves import CURVES, read_jobs, read_rows
from tests.support.paths import ROOT

PUBLISHED_ARMS = ("DivShare", "AD-PSGD", "SWIFT")


def read_cells(name: str, arm: str, column: str, where: dict[str, str] | None = None) -> list[str]:
    """Return ``column`` for each seed of ``arm``, in the jobs that have the swept values ``where``."""
    wanted = {"arm": arm} | (where or {})
    rows = [row for row in read_rows(CURVES / f"study/{name}.csv") if wanted.items() <= row.items()]
    rows.sort(key=lambda row: int(row["seed"]))  # The seeds may have finished in any order.
    assert len(rows) >= 3
    assert [int(row["seed"]) for row in rows] == list(range(1, len(rows) + 1))
    return [row[column] for row in rows]


def read_values(name: str, arm: str, column: str, where: dict[str, str] | None = None) -> list[float]:
    return [float(cell.removesuffix(" %")) for cell in read_cells(name, arm, column, where)]


def read_percent(name: str, arm: str, column: str, where: dict[str, str] | None = None) -> list[float]:
    return [100 * value for value in read_values(name, arm, column, where)]


def format_mean(values: Sequence[float], digits: int = 1) -> str:
    """Return the mean with the half-width of its 95 % confidence interval."""
    margin = t.ppf(0.975, len(values) - 1) * stdev(values) / math.sqrt(len(values))
    return f"{fmean(values):.{digits}f} ± {margin:.{digits}f}"


def format_row(*cells: str) -> str:
    return f"| {' | '.join(cells)} |"


def subtract(first: Sequence[float], second: Sequence[float]) -> list[float]:
    return [one - other for one, other in zip(first, second, strict=True)]


def quote_receivers() -> Iterator[str]:
    networks = {
        ("Both", "In parallel (the default)"): "contention=both concurrency=all incoming=all",
        ("Both", "Four at a time"): "contention=both concurrency=4 incoming=all",
        ("Both", "One at a time"): "contention=both concurrency=1 incoming=all",
        ("Both", "One at a time, to an idle receiver"): "contention=both concurrency=1 incoming=1",
        ("Only uploads", "One at a time"): "contention=uplink concurrency=1 incoming=all",
    }
    for labels, values in networks.items():
        seeds = [
            re.findall(r"[\d.]+", cell) for cell in read_cells("receivers", f"DivShare {values}", "arrived")
        ]
        fast, slow = (fmean(map(float, group)) for group in zip(*seeds, strict=True))
        left = [read_values("receivers", f"{arm} {values}", "consensus left") for arm in PUBLISHED_ARMS]
        yield format_row(*labels, f"{fast:.0f} / {slow:.0f}", *map(format_mean, left))


def quote_aws_regions() -> Iterator[str]:
    for name in ("fig7", "fig7-one-message"):
        left = [read_values(name, arm, "consensus left") for arm in PUBLISHED_ARMS]
        yield format_row(*(format_mean(seeds, 2 if max(seeds) < 2 else 1) for seeds in left))


def quote_timeline() -> Iterator[str]:
    fragments, whole = (float(row["bytes_per_node"]) / 1e6 for row in read_rows(CURVES / "study/fig3.csv"))
    yield f"{fragments:.2f} MB with fragments, and {whole:.2f} MB with whole models"


def quote_fragment_sizes() -> Iterator[str]:
    def read_accuracies(arm: str, count: int) -> list[float]:
        return read_percent("fig6b-digits", arm, "node_avg", {"fragments.count": str(count)})

    arms = ("8 stragglers", "8 stragglers, messages cost")
    for count in (1, 3, 10, 30, 100):
        yield format_row(f"{1 / count:.2g}", *(format_mean(read_accuracies(arm, count)) for arm in arms))
    for count in (10, 1):
        gains = subtract(read_accuracies(arms[1], 100), read_accuracies(arms[1], count))
        yield f"{format_mean(gains)} points better than Omega = {1 / count:.2g}"


def quote_heterogeneity() -> Iterator[str]:
    for shards in ("2", "10"):
        where = {"data.partition.shards": shards}
        arms = ("Omega = 0.1", "Omega = 1")
        fragments, whole = (read_percent("fig6a-digits", arm, "node_avg", where) for arm in arms)
        times_s = [read_values("fig6a-digits", arm, "time_to_target", where) for arm in arms]
        times = [
            "Not reached" if min(seeds) == math.inf else format_mean([1000 * time_s for time_s in seeds], 0)
            for seeds in times_s
        ]
        yield format_row(shards, *map(format_mean, (fragments, whole, subtract(fragments, whole))), *times)


def quote_send_queue() -> Iterator[str]:
    divshare = read_percent("queue-digits", "DivShare", "node_avg")
    yield format_row("DivShare", format_mean(divshare), "")
    for arm in ("SWIFT", "SWIFT (authors' code)", "SWIFT (authors' code, flushed queue)"):
        accuracies = read_percent("queue-digits", arm, "node_avg")
        gains = [100 * (ours / theirs - 1) for ours, theirs in zip(divshare, accuracies, strict=True)]
        yield format_row(arm, format_mean(accuracies), format_mean(gains))


def quote_churn() -> Iterator[str]:
    def format_hours(arm: str) -> str:
        times_s = read_values("churn", arm, "time_to_target")
        return ", ".join("never" if time_s == math.inf else f"{time_s / 3600:.1f}" for time_s in times_s)

    for arm in ("AD-PSGD", "EL (timeout)", "DivShare", "SWIFT", "EL", "Mosaic"):
        without_churn = "not run" if arm == "EL (timeout)" else format_hours(f"{arm}, always there")
        finals = [f"{fmean(read_percent('churn', arm, column)):.0f}" for column in ("node_avg", "avg_model")]
        yield format_row(
            arm.replace("(timeout)", "with a timeout"), without_churn, format_hours(arm), *finals
        )


def format_leakage(name: str, arm: str, where: dict[str, str] | None = None) -> list[str]:
    """Return the cells with the accuracy, the membership-inference AUC and the linked models."""
    return [
        format_mean(read_percent(name, arm, "node_avg", where)),
        format_mean(read_values(name, arm, "membership", where), 3),
        format_mean(read_percent(name, arm, "linked", where)),
    ]


def quote_privacy() -> Iterator[str]:
    whole_models = ("D-PSGD", "Epidemic Learning")
    arms = (*whole_models, "DivShare", "Mosaic", "Shatter")
    for arm in arms:
        yield format_row(
            arm if arm in whole_models else f"{arm}, 8 fragments", *format_leakage("privacy", arm)
        )
    shatter, mosaic = (fmean(read_values("privacy", arm, "bytes_per_node")) for arm in ("Shatter", "Mosaic"))
    yield f"{shatter / mosaic:.1f} times as much traffic as Mosaic"
    found = [fmean(read_percent("privacy", arm, "membership_sure")) for arm in arms]
    yield f"it finds {min(found):.1f} to {max(found):.1f} % of the training samples"
    for noise in ("0.01", "0.1", "1"):
        cells = format_leakage("privacy-noise", "D-PSGD", {"privacy.noise": noise})
        yield format_row(str(float(noise)), *cells)


def quote_aws_movielens() -> Iterator[str]:
    for arm in PUBLISHED_ARMS:
        (start_s,) = set(read_values("fig7-movielens", arm, "below_target_s"))
        (end_s,) = set(read_values("fig7-movielens", arm, "time_to_target"))
        time = "Not reached" if end_s == math.inf else f"{start_s:.0f} to {end_s:.0f}"
        yield format_row(arm, time, format_mean(read_values("fig7-movielens", arm, "node_avg"), 2))


MOVIELENS = ("fig4-movielens-no-stragglers", "fig4-movielens-stragglers")
AUTHORS_ARMS = ("AD-PSGD (authors' code)", "SWIFT (authors' code)")


def read_seeds(name: str, arm: str) -> list[tuple[dict, list[dict[str, str]]]]:
    """Return the source and the evaluations of each seed of ``arm``."""
    return [read_jobs(f"study/{name}/seed-{seed}")[arm] for seed in (1, 2, 3)]


def read_rmse(name: str, arm: str, rounds: int) -> list[float]:
    """Return the RMSE of each seed after ``rounds``, or no values if the arm did not run for so long."""
    rows = [row for _, curve in read_seeds(name, arm) for row in curve if row["final"] == "False"]
    return [float(row["node_avg"]) for row in rows if row["round"] == str(rounds)]


def quote_movielens() -> Iterator[str]:
    for arm in (*PUBLISHED_ARMS, "AD-PSGD (once a round)", *AUTHORS_ARMS):
        cells = [read_rmse(name, arm, rounds) for rounds in (150, 650) for name in MOVIELENS]
        yield format_row(arm, *(format_mean(seeds, 3) if seeds else "Not run" for seeds in cells))
    without, slow = ({arm: read_rmse(name, arm, 650) for arm in PUBLISHED_ARMS} for name in MOVIELENS)
    lead = {arm: 100 * (1 - fmean(slow["DivShare"]) / fmean(slow[arm])) for arm in PUBLISHED_ARMS}
    yield f"{lead['AD-PSGD']:.1f} % below AD-PSGD and {lead['SWIFT']:.0f} % below SWIFT"
    rises = [100 * (fmean(slow[arm]) / fmean(without[arm]) - 1) for arm in PUBLISHED_ARMS]
    yield "by {:.0f} % for DivShare, {:.0f} % for AD-PSGD and {:.0f} % for SWIFT".format(*rises)
    sent = [fmean(read_values(MOVIELENS[1], arm, "bytes_per_node")) for arm in ("DivShare", "AD-PSGD")]
    yield f"sends {sent[0] / sent[1]:.1f} times as much"
    ages = [
        fmean(source["staleness"] for source, _ in read_seeds(name, AUTHORS_ARMS[1])) for name in MOVIELENS
    ]
    yield "{:.0f} rounds old without stragglers, and {:.0f} rounds old with them".format(*ages)


def format_seeds_time(times_s: Sequence[float]) -> str:
    """Return the mean time to the target, or the number of seeds that reach it if some do not."""
    reached = sum(map(math.isfinite, times_s))
    if reached == len(times_s):
        return f"{fmean(times_s):.0f}"
    return f"reached by {reached} of {len(times_s)} seeds"


def quote_straggler_grid() -> Iterator[str]:
    def read_arms(column: str, stragglers: int, factor: int) -> list[list[float]]:
        where = {"network.stragglers": str(stragglers), "network.straggler_factor": str(factor)}
        return [read_values("fig8", arm, column, where) for arm in ("AD-PSGD", "DivShare")]

    for factor in range(1, 6):
        leads = []
        times = []
        for stragglers in (7, 15, 30):
            leads.append(format_mean(subtract(*read_arms("node_avg", stragglers, factor)), 3))
            adpsgd_s, divshare_s = read_arms("time_to_target", stragglers, factor)
            times.append(f"{format_seeds_time(divshare_s)} / {format_seeds_time(adpsgd_s)}")
        yield format_row(str(factor), *leads, *times)


def quote_mosaic_movielens() -> Iterator[str]:
    whole, split = (read_values("mosaic-fig4-movielens", arm, "node_avg") for arm in ("K = 1 (EL)", "K = 16"))
    yield f"the RMSE of {fmean(whole):.2f} changes by only {format_mean(subtract(split, whole), 3)}"
    for degree in ("2", "8", "16"):
        where = {"topology.degree": degree}
        errors, distances = (
            [read_values("mosaic-fig6-movielens", arm, column, where) for arm in ("K = 16", "K = 1 (EL)")]
            for column in ("node_avg", "consensus")
        )
        rises = [100 * (ours / theirs - 1) for ours, theirs in zip(*distances, strict=True)]
        yield format_row(
            degree, format_mean(errors[1], 3), format_mean(subtract(*errors), 3), format_mean(rises)
        )


def quote_argus() -> Iterator[str]:
    name = "example-argus"
    for label, arm in {"none": "No defense", "Multi-Krum": "Multi-Krum", "Argus": "Argus"}.items():
        rates = [format_mean(read_percent(name, arm, column)) for column in ("node_avg", "backdoor")]
        time_s, sent = (fmean(read_values(name, arm, column)) for column in ("time_s", "bytes_per_node"))
        yield format_row(label, *rates, f"{time_s:.1f}", f"{sent / 1e6:.2f}")
    neighbors = 3
    suspects = fmean(read_percent(name, "Argus", "recorded.suspects")) / neighbors
    rejected = fmean(read_percent(name, "Argus", "recorded.rejected")) / neighbors
    yield f"suspects {suspects:.0f} % of the received models, but rejects only {rejected:.0f} %"


def quote_examples() -> Iterator[str]:
    examples = (
        "dfedsam",
        "cross_gradient",
        "powergossip",
        "pens",
        "deepsqueeze",
        "divshare_most_changed",
        "fedbuff",
    )
    for name in (f"example-{example}" for example in examples):
        for arm in dict.fromkeys(row["arm"] for row in read_rows(CURVES / f"study/{name}.csv")):
            rounds = fmean(read_values(name, arm, "rounds"))
            yield format_row(arm, f"{rounds:.0f}", format_mean(read_percent(name, arm, "node_avg")))
    orders = ("DivShare", "Most changed first")
    loss = subtract(*(read_percent("example-divshare_most_changed", arm, "node_avg") for arm in orders))
    yield f"The sorted queue costs {format_mean(loss)} points"
    sent = [fmean(read_values("example-fedbuff", arm, "bytes_per_node")) for arm in ("DivShare", "FedBuff")]
    yield f"{sent[0] / sent[1]:.0f} times as much as FedBuff"


def quote_measured_receivers() -> Iterator[str]:
    name, arms = "example-divshare_measured", ("DivShare", "Measured receivers")
    for arm in arms:
        chosen = [read_cells(name, arm, key)[0] for key in ("algorithm.recipients", "train.lr")]
        sent = fmean(read_values(name, arm, "bytes_per_node"))
        yield format_row(
            arm, *chosen, format_mean(read_values(name, arm, "time_to_target"), 2), f"{sent / 1e6:.1f}"
        )
    gain = subtract(*(read_values(name, arm, "time_to_target") for arm in arms))
    yield f"they save {format_mean(gain, 2)} s"


PAGES = {
    quote_receivers: "docs/results/divshare.md",
    quote_aws_regions: "docs/results/divshare.md",
    quote_timeline: "docs/results/divshare.md",
    quote_fragment_sizes: "docs/results/divshare.md",
    quote_heterogeneity: "docs/results/divshare.md",
    quote_send_queue: "docs/results/divshare.md",
    quote_aws_movielens: "docs/results/divshare.md",
    quote_movielens: "docs/results/divshare.md",
    quote_straggler_grid: "docs/results/divshare.md",
    quote_mosaic_movielens: "docs/results/mosaic.md",
    quote_argus: "docs/results/attacks.md",
    quote_examples: "examples/README.md",
    quote_measured_receivers: "examples/README.md",
    quote_churn: "docs/results/churn.md",
    quote_privacy: "docs/results/privacy.md",
}


@pytest.mark.parametrize("quote", PAGES, ids=lambda quote: quote.__name__)
def test_the_manual_has_the_stored_results(quote: Callable[[], Iterator[str]]) -> None:
    page = (ROOT / PAGES[quote]).read_text(encoding="utf-8").replace("**", "")
    quotes = list(quote())
    assert quotes
    assert [text for text in quotes if text not in page] == []
