"""Runs with more than 128 arms. After grouping an empty table, pandas 3.1 numbers the arms with one byte."""

from dataclasses import replace

import pandas as pd
import pytest

from decentral.results.analysis.compare import summarize_jobs
from decentral.results.reporting.setup_tables import _describe_uplinks
from decentral.results.reporting.tables import build_privacy_table
from tests.support import hand_made_runs

NAMES = [f"arm {number}" for number in range(130)]
ARMS = pd.CategoricalDtype(NAMES, ordered=True)
LAST_VALUES = [0.6 + number / 1000 for number in range(len(NAMES))]


def set_arms(record):
    tables = {name: value for name, value in vars(record).items() if "arm" in getattr(value, "columns", ())}
    return replace(record, **{name: table.astype({"arm": ARMS}) for name, table in tables.items()})


@pytest.fixture
def run(monkeypatch):
    monkeypatch.setattr(hand_made_runs, "_ARMS", ARMS)
    curves = {name: [[0.1, 0.2, last]] for name, last in zip(NAMES, LAST_VALUES, strict=True)}
    run = hand_made_runs.make_curve_run(curves)
    return replace(set_arms(run), network=set_arms(run.network))


def test_jobs_without_final_evaluations_keep_their_results(run):
    """A sweep has no final evaluations if all its jobs stop at the target."""
    jobs = summarize_jobs(replace(run, evaluations=run.evaluations[~run.evaluations["final"]]))
    assert list(jobs["arm"]) == NAMES
    assert list(jobs["node_avg_best"]) == pytest.approx(LAST_VALUES)
    assert set(jobs["time_to_target"]) == {2}


def test_the_report_needs_neither_privacy_attacks_nor_network_logs(run):
    assert build_privacy_table(run) is None
    assert _describe_uplinks(run, NAMES[-1]) == _describe_uplinks(run, NAMES[0])
