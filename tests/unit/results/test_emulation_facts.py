"""Tests for how the report describes the emulation settings and the fidelity of wall-clock runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from decentral.launch.cli import app
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import NOT_TRUSTWORTHY
from decentral.results.reporting.report import render_report
from decentral.results.reporting.setup_tables import (
    build_emulation_table,
    describe_compute_time,
    list_emulation_facts,
)
from decentral.results.reporting.tables import build_terminal_table
from tests.support.synthetic_run import SyntheticArm, SyntheticRun


def test_contention_concurrency_and_compute_are_stated(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="divshare", asynchronous=True), SyntheticArm(name="mosaic"))
    run = read_run(SyntheticRun(arms=arms, seeds=(1, 2), network=True, slow=2).write(tmp_path / "run"))
    facts = dict(list_emulation_facts(run))
    assert facts["contention"].startswith("uplink")
    assert facts["concurrency"] == "1 per sender"
    assert facts["compute"] == "0.25 s per local round"
    headings, rows = build_emulation_table(run)
    assert headings == ["setting", "all arms"]
    shown = dict(rows)
    assert shown["uplinks"] == "2 fast nodes at 60 Mbit/s; 2 slow nodes at 12 Mbit/s"
    assert shown["latency"] == "2 ms"
    assert shown["queue flush"] == "lets transfers in progress finish"
    assert shown["compute time per round"] == "0.25 s"


@pytest.mark.parametrize(
    ("compute", "expected"),
    [
        ({"time_per_round": 2}, "2 s per local round"),
        ({"time_per_round": "match_comm", "match_comm": "calibrated"}, "match_comm (calibrated)"),
        ({"time_per_round": "match_comm", "recipients": 6}, "match_comm (nominal, recipients = 6)"),
        (
            {"time_per_round": "measured", "slow_nodes": 3, "slow_factor": 5.0, "jitter": 0.1},
            "measured; 3 nodes 5.0 times slower; jitter ±10 %",
        ),
        ({}, ""),
    ],
)
def test_compute_settings_are_described(compute: dict[str, Any], expected: str) -> None:
    assert describe_compute_time({"compute": compute}) == expected


UNTRUSTWORTHY_FIDELITY: dict[str, Any] = {
    "verdict": NOT_TRUSTWORTHY,
    "reasons": ["CPU saturated"],
    "late_ms": 4.5,
    "late_ms_p99": 30.0,
    "waited_share": 0.21,
}


@pytest.mark.slow
def test_fidelity_is_read_and_warnings_appear_in_the_terminal(tmp_path: Path) -> None:
    fidelity = {("mosaic", 1): UNTRUSTWORTHY_FIDELITY, ("el", 1): {"verdict": "trustworthy", "reasons": []}}
    run = read_run(SyntheticRun(seeds=(1,), clock="wall", fidelity=fidelity).write(tmp_path / "run"))
    first, second = run.fidelity
    assert (first.arm, first.verdict, first.reasons) == ("mosaic", NOT_TRUSTWORTHY, ("CPU saturated",))
    assert (first.measured[0], first.measured[-1]) == (
        "messages late by 4.5 ms",
        "time spent waiting for a CPU core 21 %",
    )
    assert (second.verdict, second.measured) == ("trustworthy", ())
    _, rows = build_terminal_table(run)
    assert [row[-1] for row in rows] == ["yes; NOT TRUSTWORTHY", "yes"]
    assert dict(list_emulation_facts(run))["compute"] == "as measured (wall-clock time)"


def test_missing_fidelity_file_is_reported_if_other_jobs_have_one(tmp_path: Path) -> None:
    spec = SyntheticRun(seeds=(1,), clock="wall", fidelity={("mosaic", 1): UNTRUSTWORTHY_FIDELITY})
    problems = read_run(spec.write(tmp_path / "run")).problems
    assert [problem.where for problem in problems] == ["arm-1/seed-1/fidelity.json"]


def test_settings_that_differ_are_listed_per_arm(tmp_path: Path) -> None:
    slower = SyntheticArm(name="slower", settings={"compute": {"time_per_round": "match_comm"}})
    run = read_run(SyntheticRun(arms=(SyntheticArm(name="a"), slower), seeds=(1,)).write(tmp_path / "run"))
    assert dict(list_emulation_facts(run))["compute"] == "differs between arms"
    headings, rows = build_emulation_table(run)
    assert headings == ["setting", "a", "slower"]
    assert ["compute", "0.25 s per local round", "match_comm (nominal)"] in rows
    assert ["contention", *["uplink: transfers share only the sender's upload bandwidth"] * 2] in rows
    assert "TCP" not in {name for name, *_ in rows}


def test_links_over_tcp_are_stated(tmp_path: Path) -> None:
    links = {"name": "star", "settings": {"tcp": True}}
    arms = SyntheticArm(name="a"), SyntheticArm(name="b", settings={"network": links})
    _, rows = build_emulation_table(read_run(SyntheticRun(arms=arms, seeds=(1,)).write(tmp_path / "run")))
    assert ["TCP", "\N{EN DASH}", "headers, acknowledgments, slow start after an idle period"] in rows


BASE_EXPERIMENT = """
name = "links"
nodes = 3
algorithm = "dpsgd"
topology = "complete"
data = { name = "quadratic", d = 4 }
train = { lr = 0.05, batch = 1, local_steps = 1 }
run = { max_rounds = 2, test_after = 1 }
"""


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        (
            "network = { name = 'file', latency_ms = 'm.csv', pair_mbps = 20.0 }",
            {"latency": "5 to 20 ms", "link bandwidth": "20 Mbit/s"},
        ),
        (
            "network = { name = 'file', latency_ms = 3.0, pair_mbps = 'm.csv' }",
            {"latency": "3 ms", "link bandwidth": "5 to 20 Mbit/s"},
        ),
        ("network = { name = 'file', path = 'latency.csv' }", {"latency": "5 to 20 ms"}),
        ("network = { name = 'aws10', latency = 'file' }", {"latency": "1 ms"}),
        (
            "network = { name = 'star', stragglers = 1, sd_mbps = 0.0 }\n"
            "timeline = [{from_s = 1.0, rate_factor = 0.5}, {until_s = 0.5, nodes = [0, 1], away = true}]",
            {
                "uplinks": "2 fast nodes at 60 Mbit/s; 1 slow node at 12 Mbit/s",
                "latency": "2 ms",
                "conditions": "from 1 s on: bandwidth factor 0.5; 0 to 0.5 s, nodes 0-1: offline",
            },
        ),
    ],
)
def test_report_describes_links_however_they_were_configured(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, lines: str, expected: dict[str, str]
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("m.csv", "latency.csv"):
        Path(name).write_text("0,5,20\n5,0,10\n20,10,0\n")
    Path("links.toml").write_text(f"{BASE_EXPERIMENT}{lines}\n")
    result = CliRunner().invoke(app, ["run", "links.toml", "--executor=inline", "--out=runs", "--no-report"])
    assert result.exit_code == 0, result.output
    (folder,) = Path("runs").iterdir()
    run = read_run(folder)
    assert dict(list_emulation_facts(run)).items() >= expected.items()
    assert expected["latency"] in render_report(run, ())
    assert f"latency {expected['latency']}" in CliRunner().invoke(app, ["validate", "links.toml"]).output
    for log in folder.glob("*/*/network.jsonl"):  # Simulate a run that was killed.
        log.unlink()
    assert "Experiment setup" in render_report(read_run(folder), ())
