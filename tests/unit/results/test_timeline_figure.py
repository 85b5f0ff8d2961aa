"""Tests that the timeline and network figures match the logs and are omitted if uninformative."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st
from matplotlib.colors import to_hex
from matplotlib.figure import Figure

from decentral.results.plots import figures
from decentral.results.plots.figures import plots
from decentral.results.plots.timeline_figure import assign_lanes, merge_spans, plot_timeline, select_nodes
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from decentral.results.reporting.report import render_report
from tests.support.html_pages import Page
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

EMULATED = SyntheticRun(
    arms=(SyntheticArm(name="divshare", asynchronous=True), SyntheticArm(name="mosaic", level=0.6)),
    seeds=(1, 2),
    network=True,
    slow=2,
)
NETWORK_FIGURES = {"timeline", "fates", "utilisation", "deliveries", "staleness_rounds"}
SPANS = st.lists(st.tuples(st.integers(0, 50), st.integers(1, 20)), max_size=30)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return read_run(EMULATED.write(tmp_path_factory.mktemp("timeline") / "run"))


def as_spans(pairs: list[tuple[int, int]]) -> np.ndarray:
    ordered = sorted(pairs)
    return np.array([(begin, begin + width) for begin, width in ordered], dtype=float).reshape(-1, 2)


@given(SPANS)
def test_lanes_do_not_overlap_and_are_as_few_as_possible(pairs: list[tuple[int, int]]) -> None:
    spans = as_spans(pairs)
    assigned = assign_lanes(spans)
    for lane in set(assigned):
        lane_spans = spans[assigned == lane]
        assert (lane_spans[1:, 0] >= lane_spans[:-1, 1]).all()
    busiest = max((((spans[:, 0] <= t) & (t < spans[:, 1])).sum() for t in spans[:, 0]), default=0)
    assert len(set(assigned)) == busiest


@given(SPANS, st.integers(0, 3))
def test_merged_spans_cover_the_same_and_leave_gaps(pairs: list[tuple[int, int]], gap: int) -> None:
    spans = as_spans(pairs)
    joined = merge_spans(spans, gap)
    assert (joined[1:, 0] > joined[:-1, 1] + gap).all()
    for t in np.arange(0, 75, 0.5):
        inside = ((spans[:, 0] <= t) & (t < spans[:, 1])).any()
        covered = ((joined[:, 0] <= t) & (t < joined[:, 1])).any()
        assert covered or not inside
        if covered and not inside:
            # The point lies in a gap that was closed, which must be no wider than ``gap``.
            before, after = spans[spans[:, 1] <= t, 1].max(), spans[spans[:, 0] > t, 0].min()
            assert after - before <= gap


def test_nodes_with_the_fastest_and_slowest_uplinks_are_shown() -> None:
    rates = [12.0, 60.0, 11.0, 61.0, np.nan, 60.0]
    uplinks = pd.DataFrame({"node": range(6), "rate_bps": rates})
    assert list(select_nodes(uplinks, 4).index) == [4, 3, 0, 2]
    assert list(select_nodes(uplinks, 6).index) == [4, 3, 1, 5, 0, 2]
    assert list(select_nodes(uplinks.assign(rate_bps=60.0), 4).index) == [0, 1, 4, 5]


def bars(figure: Figure, panel: int, color: str) -> list[tuple[float, float]]:
    """Return the start and end of every bar of one color, in drawing order."""
    found = []
    for shape in figure.axes[panel].collections:
        if [to_hex(face) for face in np.atleast_2d(shape.get_facecolor())] == [color.lower()]:
            for path in shape.get_paths():
                xs = np.asarray(path.vertices)[:, 0]
                found.append((round(float(xs.min()), 6), round(float(xs.max()), 6)))
    return found


def test_the_timeline_shows_windows_transfers_and_drops(run: Run) -> None:
    figure = plot_timeline(run)
    assert figure is not None
    figure.draw_without_rendering()
    assert [axes.get_title(loc="left") for axes in figure.axes] == ["divshare", "mosaic"]
    labels = [label.get_text() for label in figure.axes[0].get_yticklabels()]
    assert labels[::-1] == [f"node {i}\n{60 if i > 1 else 12} Mbit/s" for i in (2, 3, 0, 1)]
    computed = bars(figure, 0, "#555555")
    assert computed[:4] == [(0.0, 0.25), (0.25, 0.5), (0.5, 0.75), (0.75, 1.0)]
    # Node 0 is slow: it sends without a pause, and each message takes 5 / 32 s.
    odd = bars(figure, 0, "#56B4E9")
    assert (0.25, 0.40625) in odd
    # At the end of its second compute window, node 0 has started two of six transfers and drops four.
    texts = {text.get_text() for text in figure.axes[0].texts}
    assert "4" in texts
    # The synchronous arm waits for its slowest uplink, and drops nothing.
    assert (0.25, 1.1875) in bars(figure, 1, "#E2E2E2")
    assert not figure.axes[1].texts
    assert figure.axes[0].get_xlim()[1] == pytest.approx(4 * 0.25)


def test_aborted_and_lost_transfers_have_distinct_colors(run: Run) -> None:
    transfers = run.network.transfers.copy()
    transfers.loc[transfers.index[0], "outcome"] = "aborted"
    transfers.loc[transfers.index[1], "outcome"] = "lost"
    figure = plot_timeline(replace(run, network=replace(run.network, transfers=transfers)))
    assert figure is not None
    assert len(bars(figure, 0, "#D55E00")) == len(bars(figure, 0, "#CC79A7")) == 1


def drawn_figures(run: Run) -> set[str]:
    return {plot.name for plot in plots(run) if plot.draw(run)}


@pytest.mark.slow
def test_uninformative_figures_are_omitted(tmp_path: Path, run: Run) -> None:
    assert drawn_figures(run) >= NETWORK_FIGURES
    plain = read_run(SyntheticRun(seeds=(1,)).write(tmp_path / "plain"))
    assert not drawn_figures(plain) & NETWORK_FIGURES
    # On an ideal network, bandwidth is unlimited and every message arrives at once, so none is stale.
    network = run.network
    transfers = network.transfers.assign(end_s=network.transfers["start_s"])
    links = network.links.assign(delivered_bytes=network.links["made_bytes"])
    uplinks = network.uplinks.assign(rate_bps=np.nan)
    ideal = replace(network, transfers=transfers, links=links, uplinks=uplinks)
    idle = replace(run, network=ideal, rounds=run.rounds.assign(staleness=0.0))
    assert drawn_figures(idle) & NETWORK_FIGURES == {"deliveries"}


@pytest.mark.slow
def test_target_is_drawn_and_unreached_target_is_labeled_never(run: Run) -> None:
    figure = figures.plot_time_to_target(replace(run, resolved={**run.resolved, "target": 0.62}))
    assert figure is not None
    texts = [text.get_text() for text in figure.axes[0].texts]
    assert texts == ["never", "2.50 to 3.75, 2.50 to 3.75"]
    assert "62 %" in figure.axes[0].get_xlabel()
    curves = figures.plot_metric_over_time(replace(run, resolved={**run.resolved, "target": 0.62}))
    assert curves is not None
    assert [text.get_text() for text in curves.axes[0].texts] == ["target 62 %"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("verdict", "phrase"),
    [
        ("not trustworthy", "NOT TRUSTWORTHY: 1 of 1 jobs did not keep"),
        ("trustworthy", "trustworthy: every job kept"),
        ("not checked", "1 of 1 jobs did not check"),
    ],
)
def test_report_states_the_fidelity_of_wall_clock_runs(tmp_path: Path, verdict: str, phrase: str) -> None:
    fidelity = {("mosaic", 1): {"verdict": verdict, "reasons": ["a <reason>"], "waited_share": 0.5}}
    run = read_run(SyntheticRun(seeds=(1,), clock="wall", fidelity=fidelity).write(tmp_path / "run"))
    page = Page(render_report(run, ()))
    assert page.contains(phrase)
    assert page.contains("a <reason>")
    assert page.contains("time spent waiting for a CPU core 50 %")
