"""The fields of ``server.record`` appear in the results as ``server.NAME``."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib.figure import Figure

from decentral.errors import ConfigError
from decentral.results.analysis.recorded import average_by_round, tabulate_fields
from decentral.results.notebook import Results
from decentral.results.plots.figures import list_recorded_plots
from decentral.results.reporting.export import export_decentralizepy
from tests.support.synthetic_run import SyntheticArm, SyntheticRun, edit, write_lines


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Results:
    """Return a run in which the server of arm a records 10 * round + seed, and its nodes record too."""
    arms = (SyntheticArm(name="a", rounds=2), SyntheticArm(name="b", rounds=2))
    folder = SyntheticRun(arms=arms, seeds=(1, 3), every=1).write(tmp_path_factory.mktemp("server"))
    fields = {"norm": 1, "server.norm": 2, "loss": 3}
    for seed in (1, 3):
        job = folder / f"arm-0/seed-{seed}"
        rounds = [
            {"event": "round", "node": 4, "round": t, "time_s": 0.25 * t - 0.125, "norm": 10 * t + seed}
            for t in (1, 2)
        ]
        write_lines(job / "server.jsonl", [{"event": "header", "v": 1}, *rounds, {"event": "end"}])
        for log in job.glob("nodes/*.jsonl"):
            edit(log, lambda event: event.update(fields) if event["event"] == "round" else None)
    return Results(folder)


@pytest.mark.parametrize(("over", "x"), [("rounds", [1, 2]), ("time", [0.125, 0.375]), ("bytes", [2, 4])])
def test_a_curve_is_the_mean_over_seeds(results: Results, over: Any, x: list[float]) -> None:
    line = results.plot("server.norm", over, Figure().subplots()).lines[0]
    assert np.asarray(line.get_xydata()).T.tolist() == [x, [12, 22]]


def test_the_server_is_not_a_node(results: Results) -> None:
    run = results.logs
    assert set(run.rounds["node"]) == {0, 1, 2, 3}
    assert run.server_rounds["server.norm"].tolist() == [11, 21, 13, 23]
    assert set(average_by_round(run, "norm")["value"]) == {1}
    assert set(average_by_round(run, "recorded.server.norm")["value"]) == {2}


@pytest.mark.slow
def test_the_field_is_in_the_report_and_the_exported_files(results: Results, tmp_path: Path) -> None:
    assert "the server recorded" in list_recorded_plots(results.logs)["server.norm"].caption
    rows = tabulate_fields(results.logs).query("node == 4 and seed == 3")
    assert rows[["round", "server.norm"]].to_numpy().tolist() == [[1, 13], [2, 23]]
    export_decentralizepy(results.folder, tmp_path)
    series = json.loads((tmp_path / "arm-0/seed-3/machine0/2_results.json").read_text())
    assert series["server.norm"] == {"1": 13, "2": 23}
    assert "server.norm" not in (tmp_path / "arm-1/seed-3/machine0/2_results.json").read_text()


@pytest.mark.parametrize(("name", "guess"), [("xyz", ""), ("nrom", "did you mean norm? Otherwise, ")])
def test_an_unknown_name_lists_what_can_be_plotted(results: Results, name: str, guess: str) -> None:
    with pytest.raises(ConfigError) as error:
        results.plot(name)
    start, names = str(error.value).split("use one of ")
    assert start == f'score = "{name}": was not measured; {guess}'
    expected = {"accuracy", "loss", "norm", "recorded.loss", "recorded.server.norm", "server.norm"}
    assert expected | {"consensus", "train_loss"} <= set(names.split(", "))
