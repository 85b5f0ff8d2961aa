"""The fields of ``node.record`` reach the data frames, the plots, the report and the exported files."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure

import decentral
from decentral.errors import ConfigError, RunFailed
from decentral.files.recorded_fields import ROUND_FIELDS, convert_recorded_fields
from decentral.node.node import Node
from decentral.results.analysis.recorded import average_by_round, average_by_time
from decentral.results.notebook import Results
from decentral.results.plots.figures import list_recorded_plots
from decentral.results.plots.style import encode_figure
from decentral.results.reading.run_data import FIELDS
from decentral.results.reporting.export import export_decentralizepy
from decentral.results.reporting.report import render_report, write_report
from tests.support import harness
from tests.support.html_pages import Page
from tests.support.synthetic_run import LogEvent, SyntheticArm, SyntheticRun, edit

ARMS = (SyntheticArm(name="a", rounds=4), SyntheticArm(name="b", rounds=4))


def record(folder: Path, fields: Callable[[int, int, int], dict[str, Any]], **spec: Any) -> Results:
    """Return a run of four nodes whose first arm recorded ``fields(seed, node, round)``."""
    SyntheticRun(**{"arms": ARMS, "seeds": (1,), "every": 2, **spec}).write(folder)
    for log in folder.glob("arm-0/*/nodes/*.jsonl"):
        seed = int(log.parent.parent.name.removeprefix("seed-"))

        def add(event: LogEvent, seed: int = seed) -> None:
            if event["event"] == "round":
                event.update(fields(seed, event["node"], event["round"]))

        edit(log, add)
    return Results(folder)


def plot(results: Results, name: str, over: Any = "rounds") -> list[list[float]]:
    """Return the x and the y values of the first curve in a plot."""
    line = results.plot(name, over, Figure().subplots()).lines[0]
    return np.asarray(line.get_xydata()).T.tolist()  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    ("value", "logged"),
    [
        (np.float32(0.5), "0.5"),
        (np.longdouble(0.5), "0.5"),
        (np.array(2.5), "2.5"),
        (np.int8(3), "3"),
        (np.True_, "true"),
        (np.array(np.inf), "null"),
        ([1, math.nan, np.float32(2)], "[1, null, 2.0]"),
        (np.eye(2, dtype=int), "[[1, 0], [0, 1]]"),
        ({np.int64(1): (2, "x")}, '{"1": [2, "x"]}'),
    ],
    ids=range(9),
)
def test_values_become_json(value: object, logged: str) -> None:
    assert json.dumps(convert_recorded_fields({"x": value})["x"], allow_nan=False) == logged


@pytest.mark.parametrize(
    "value", [1j, np.complex64(1), np.clongdouble(1), b"x", {1}, [Fraction(1)]], ids=range(6)
)
def test_other_values_are_refused(value: object) -> None:
    with pytest.raises(RunFailed, match=r'field = "x": a value of type \w+ cannot be logged'):
        convert_recorded_fields({"x": value})


@pytest.mark.parametrize("name", [*FIELDS["round"], "event", "self", "", "a\nb"])
def test_names_that_are_taken_or_unprintable_are_refused(name: str) -> None:
    with pytest.raises(RunFailed, match="choose another name"):
        convert_recorded_fields({name: 1})


@dataclass(frozen=True, kw_only=True)
class Recording:
    """Records a list that it changes afterwards, and an array without dimensions."""

    synchronous: ClassVar[bool] = True
    local_steps: int
    key: str = "value"

    def run(self, node: Node) -> None:
        for t in node.rounds():
            node.train(steps=self.local_steps)
            items = [t]
            node.record(items=items, **{self.key: np.array(10.0 * t + node.id)})
            items.clear()


def make_arm(**settings: str) -> Any:
    algorithm = {"name": f"{__name__}:Recording", "settings": settings}
    return harness.arm(algorithm=algorithm, topology=None, fragments={"count": 1})


def test_a_node_logs_the_values_at_the_time_of_the_call(tmp_path: Path) -> None:
    result = harness.run(make_arm(), tmp_path)
    assert result.column("round", "value")[3] == [3, 13, 23, 33, 43]
    assert result.column("round", "items")[3] == [[0], [1], [2], [3], [4]]
    logged = {key for event in result.nodes[0] if event["event"] == "round" for key in event}
    assert logged - {"value", "items"} == {name for name in ROUND_FIELDS if "wait_" not in name} | {"wait_s"}


def test_a_name_of_the_log_fails_the_job_with_the_cause(tmp_path: Path) -> None:
    outcome = harness.run_for_outcome(make_arm(key="sent"), tmp_path)
    assert outcome.state == "failed"
    assert 'field = "sent": decentral already uses this name' in str(outcome.cause)


def test_fields_are_columns_and_are_missing_where_they_were_not_recorded(tmp_path: Path) -> None:
    def fields(_: int, node: int, t: int) -> dict[str, Any]:
        return {
            "x": 10 * t + node,
            "flag": node == 0,
            "test_note": "hi",
            "list": [t, 1],
            "arm": 7,
            "big": 9**999,
        }

    results = record(tmp_path, fields)
    rounds = results.logs.rounds
    first, second = rounds[rounds["arm"] == "a"], rounds[rounds["arm"] == "b"]
    assert list(first["x"]) == list(10 * first["round"] + first["node"])
    assert list(first.iloc[1][["flag", "test_note", "list", "recorded.arm"]]) == [1.0, "hi", [2, 1], 7]
    assert second[list(results.logs.recorded)].isna().all(axis=None)
    assert plot(results, "flag")[1] == [0.25] * 4
    legend = results.plot("x", axes=Figure().subplots()).get_legend()
    assert legend is not None
    assert [text.get_text() for text in legend.texts] == ["a"]
    for name in ("test_note", "list", "big"):
        with pytest.raises(ConfigError, match="not numbers"):
            results.plot(name)
    with pytest.raises(ConfigError, match="did you mean flag"):
        results.plot("flags")


@pytest.mark.slow
def test_a_run_without_fields_has_no_further_columns(tmp_path: Path) -> None:
    run = record(tmp_path, lambda *_: {}).logs
    assert list(run.rounds) == ["arm", "seed", *FIELDS["round"]]
    assert "Recorded fields" not in render_report(run, [])


@pytest.mark.slow
def test_curves_are_means_over_nodes_and_seeds(tmp_path: Path) -> None:
    results = record(tmp_path, lambda seed, node, t: {"x": 100 * seed + node - 10 * t}, seeds=(1, 2, 3))
    means = [191.5, 181.5, 171.5, 161.5]
    assert plot(results, "x") == [[1, 2, 3, 4], means]
    assert plot(results, "x", "time") == [[0.25, 0.5, 0.75, 1], means]
    assert plot(results, "x", "bytes") == [[2, 4, 6, 8], means]


@pytest.mark.slow
def test_a_missing_value_is_skipped_but_a_value_that_is_not_finite_leaves_no_mean(tmp_path: Path) -> None:
    values = {(1, 1): 4, (2, 1): 8, (1, 3): 1, (2, 3): math.inf, (2, 4): 5}
    results = record(tmp_path, lambda _, node, t: {"x": values[node, t]} if (node, t) in values else {})
    np.testing.assert_equal(plot(results, "x"), [[1, 3, 4], [6, math.nan, 5]])
    np.testing.assert_equal(plot(results, "x", "bytes"), [[2, 6, 8], [6, math.nan, 5]])


def test_a_field_without_any_mean_is_refused_and_has_no_figure(tmp_path: Path) -> None:
    results = record(tmp_path, lambda *_: {"x": math.nan})
    with pytest.raises(ConfigError, match="never has a finite mean"):
        results.plot("x")
    assert list_recorded_plots(results.logs)["x"].draw(results.logs) is None


@pytest.mark.slow
def test_byzantine_nodes_are_left_out(tmp_path: Path) -> None:
    record(tmp_path, lambda _, node, t: {"x": node} | ({"attack": 1} if node == 3 else {}))
    edit(
        tmp_path / "arm-0/seed-1/nodes/003.jsonl",
        lambda event: event.update(adversary=True) if "v" in event else 0,
    )
    results = Results(tmp_path)
    assert plot(results, "x")[1] == plot(results, "x", "time")[1] == [1] * 4
    for over in ("time", "rounds"):
        with pytest.raises(ConfigError, match="neither Byzantine nor lost"):
            plot(results, "attack", over)


def test_fast_nodes_do_not_stand_for_all_nodes(tmp_path: Path) -> None:
    arm = SyntheticArm(name="a", rounds=4, period_s=1, asynchronous=True, stagger=1)
    record(tmp_path, lambda _, node, t: {"x": t}, arms=(arm,), nodes=2)
    edit(tmp_path / "arm-0/seed-1/nodes/001.jsonl", lambda event: event.get("round", 0) <= 2)
    run = Results(tmp_path).logs
    assert list(average_by_round(run, "x")["round"]) == [1, 2]
    # Node 0 needs one second per round, and node 1 needs two.
    table = average_by_time(run, "x")
    assert table[["time_s", "value", "total_bytes"]].to_numpy().tolist() == [
        [2, 1.5, 3e6],
        [3, 2, 4e6],
        [4, 3, 6e6],
    ]
    assert "x axis shows time" in list_recorded_plots(run)["x"].caption


@pytest.mark.slow
def test_a_metric_keeps_its_name_and_the_field_gets_a_prefix(tmp_path: Path) -> None:
    results = record(tmp_path, lambda *_: {"loss": 77, "test_loss": 78})
    assert max(plot(results, "loss")[1]) < 2
    assert plot(results, "recorded.loss")[1] == [77] * 4
    export_decentralizepy(tmp_path, tmp_path / "out")
    exported = json.loads((tmp_path / "out/arm-0/seed-1/machine0/0_results.json").read_text())
    assert exported["recorded.test_loss"]["4"] == 78
    assert exported["test_loss"]["4"] < 2


def test_the_export_has_the_rounds_in_which_each_node_recorded(tmp_path: Path) -> None:
    record(tmp_path / "run", lambda _, node, t: {"x": t / 2, "peers": [t]} if node == 1 and t % 2 else {})
    export_decentralizepy(tmp_path / "run", tmp_path)
    nodes = [json.loads((tmp_path / f"arm-0/seed-1/machine0/{i}_results.json").read_text()) for i in (0, 1)]
    assert "x" not in nodes[0]
    assert (nodes[1]["x"], nodes[1]["peers"]) == ({"1": 0.5, "3": 1.5}, {"1": [1], "3": [3]})


@pytest.mark.slow
def test_many_fields_with_odd_names_get_safe_files_and_a_note(tmp_path: Path) -> None:
    odd = "../<b>$x^$ \u03b2"
    names = [odd, "Norm", "norm", *(f"layer_{i}" for i in range(11))]
    run = record(tmp_path, lambda *_: {"text": "a"} | dict.fromkeys(names, 1)).logs
    plots = list_recorded_plots(run)
    assert [plot.name for plot in plots.values()][:3] == ["recorded-1", "recorded-2", "recorded_norm"]
    assert len(plots) == 12
    figure = plots[odd].draw(run)
    assert figure is not None
    svg = encode_figure(figure, "svg")
    html = render_report(run, [(plot, svg) for plot in plots.values()])
    assert "<b>$x" not in html
    assert Page(html).contains(odd)
    note = " ".join(html.partition("no figure here:")[2].partition("A figure needs")[0].split())
    assert note == "<code>text</code>, <code>layer_9</code>, <code>layer_10</code>."


@pytest.mark.slow
def test_the_fields_of_built_in_algorithms_are_in_the_report(tmp_path: Path) -> None:
    arms = [
        {"name": "sgp", "algorithm": "sgp", "topology": "ring"},
        {"name": "gossip", "algorithm": {"name": "gossip", "period_s": 0.1}},
    ]
    experiment = {"name": "x", "nodes": 4, "seeds": [1], "data": {"name": "quadratic"}, "arm": arms}
    experiment |= {"train": {"lr": 0.05, "batch": 2, "local_steps": 1}, "run": {"max_rounds": 5}}
    experiment |= {"compute": {"time_per_round": 0.1}}
    results = decentral.run(experiment, executor="inline", out=tmp_path, report=False)
    assert plot(results, "weight")[1] == pytest.approx([1] * 5), "push-sum conserves the total weight"
    low, high = results.plot("weight", axes=Figure().subplots()).get_ylim()
    assert high - low > 0.01
    write_report(results.folder)
    files = {path.name for path in results.folder.glob("figures/recorded*")}
    assert files == {"recorded_weight.svg", "recorded_age.svg"}
    assert 'alt="weight. Each point' in (results.folder / "report.html").read_text()
    table = pd.read_csv(results.folder / "recorded.csv")
    assert list(table) == ["arm", "seed", "node", "round", "time_s", "weight", "age"]
    assert table.groupby("arm")[["weight", "age"]].count().to_numpy().tolist() == [[0, 20], [20, 0]]
