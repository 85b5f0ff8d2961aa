"""Tests of how the nodes' time is divided, on logs that are small enough to check by hand."""

from __future__ import annotations

import pytest

from decentral.results.plots.figures import plots
from decentral.results.plots.time_use import divide_time, plot_time_use
from tests.support.hand_made_runs import NAN, list_arms, make_job, make_network, make_run, make_table

COLUMNS = "node round time_s train_s aggregated"


def make_timed_run(rounds, ends, *, limit_s=None, away=(), job=(), **network):
    """Return a run with two nodes. Node 1 computes four times as long as node 0."""
    return make_run(
        make_job(**dict(job)),
        rounds=make_table("round", COLUMNS, *rounds, staleness=1.5),
        ends=make_table("end", "node round time_s aggregated", *ends, total_bytes=0),
        away=make_table("away", "node from_s until_s", *away),
        network=make_network(**{"headers": {("a", 1): {"compute_s": [1, 4]}}, **network}),
        resolved=list_arms(a={"run": {"time_limit_s": limit_s}}),
    )


def list_fractions(run):
    return [pytest.approx(row) for row in divide_time(run).to_numpy().tolist()]


def test_a_node_that_has_finished_its_rounds_does_not_wait():
    run = make_timed_run(
        [(0, 1, 1, 1, 0), (1, 1, 4, 4, 0)], [(0, 1, 4, 0), (1, 1, 4, 0)], job={"asked_rounds": 1}
    )
    assert list_fractions(run) == [[1, 0, 0], [1, 0, 0]]


def test_an_endless_outage_counts_until_the_time_limit():
    """Node 1 leaves at 4 s. Node 0 trains once more, and then waits in a round that is never logged."""
    rounds = [(0, 1, 4, 1, 1), (1, 1, 4, 4, 1)]
    run = make_timed_run(rounds, [(0, 1, 20, 1), (1, 1, 4, 1)], limit_s=20, away=[(1, 4, NAN)])
    assert list_fractions(run) == [[0.1, 0.9, 0], [0.2, 0, 0.8]]


@pytest.mark.parametrize(("models", "training"), [(0, 0), (1, 0.8)])
def test_a_client_without_a_finished_round_trains_only_if_it_has_a_model(models, training):
    job = {"evaluates_server": True, "asked_rounds": 3}
    run = make_timed_run([(0, 3, 4, 1, 1)], [(0, 3, 5, 1), (1, 3, 5, models)], job=job)
    assert list_fractions(run) == [[0.2, 0.8, 0], [training, 1 - training, 0]]


def test_figure_shows_slow_uplinks_staleness_and_lost_messages():
    run = make_timed_run(
        [(0, 1, 4, 1, 1), (1, 1, 4, 3, 1)],
        [],
        headers={("a", 1): {}},
        uplinks=make_table("uplink", "node rate_bps", (0, 1e6), (1, 5e6)),
        links=make_table("links", "made dropped_flush dropped_loss dropped_end in_flight", (45, 4, 1, 3, 2)),
    )
    (axes,) = plot_time_use(run).axes
    texts = [text.get_text() for text in axes.texts if text.get_text()]
    assert texts[:7] == ["a", "1.5", "12.5", "75", "25", "25", "75"]
    assert [label.get_text() for label in axes.get_yticklabels()] == ["", "fast nodes", "slow nodes"]


def test_a_large_sweep_has_the_figure():
    arms = [f"lr {number}" for number in range(13)]
    variants = {arm: {"arm": "a", "values": {"train.lr": arm}} for arm in arms}
    resolved = {"sweep": {"train.lr": arms}, "variants": variants}
    resolved |= list_arms(**{arm: {"data": {"name": "digits"}} for arm in arms})
    names = [plot.name for plot in plots(make_run(*map(make_job, arms), resolved=resolved))]
    assert "time_use" in names
    assert "timeline" not in names


def test_each_job_has_its_own_limit_outages_and_lost_nodes():
    rounds = [(arm, node, 1, 4, 1) for arm in "ab" for node in (0, 1)]
    ends = [(arm, node, 1, 40) for arm in "ab" for node in (0, 1)]
    run = make_run(
        make_job("a"),
        make_job("b", lost=(1,)),
        rounds=make_table("round", "arm node round time_s train_s", *rounds),
        ends=make_table("end", "arm node round time_s", *ends, total_bytes=0),
        away=make_table("away", "arm node from_s until_s", ("b", 0, 10, NAN), ("b", 1, 0, NAN)),
        resolved=list_arms(a={"run": {"time_limit_s": 10}}, b={"run": {"time_limit_s": 20}}),
    )
    assert list_fractions(run) == [[0.2, 0.8, 0], [0.1, 0.4, 0.5]]
