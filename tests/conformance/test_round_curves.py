"""Curves over rounds and the tables for a paper, against shorter runs and against the raw logs."""

import json
import re
from statistics import fmean, stdev

import numpy as np
import pytest
from matplotlib import pyplot
from matplotlib.text import Text
from typer.testing import CliRunner

import decentral as dc
from decentral.launch.cli import app
from decentral.results.analysis.link_statistics import average_staleness
from decentral.results.analysis.metrics import select_aligned_rows
from decentral.results.plots.time_use import plot_time_use
from decentral.results.reporting.headline import summarize_for_terminal
from tests.support.tiers import mark_exhaustive

pytestmark = pytest.mark.slow

ROUNDS = 11
SEEDS = [1, 2, 3]
ALGORITHMS = {
    "FedAvg": {"algorithm": "fedavg"},
    "Local": {"algorithm": "localsgd"},
    "Mosaic": {"algorithm": "mosaic", "topology": {"name": "regular", "degree": 2}, "fragments.count": 2},
}
ASYNCHRONOUS = {"name": "Async", "algorithm": {"name": "divshare", "recipients": 3}, "fragments.count": 1}
NETWORKS = {"ideal": "ideal", "slow": {"name": "star", "fast_mbps": 0.02, "stragglers": 1, "min_mbps": 0.001}}
EXPERIMENT = {
    "name": "rounds",
    "nodes": 4,
    "seeds": SEEDS,
    "data": "quadratic",
    "train": {"lr": 0.02, "batch": 4, "local_steps": [1, 2, 2, 5]},
    "compute": {"jitter": 0.3},
    "run": {"max_rounds": ROUNDS, "test_every_s": 0.25},
}


def run(out, **tables):
    return dc.run(EXPERIMENT | tables, out=out, executor="inline", report=False)


def test_the_traffic_of_a_curve_includes_the_rounds_without_averaging(tmp_path):
    """On slow links, a node of AD-PSGD often finishes several rounds before its model changes again."""
    arm = {"name": "A", "algorithm": "adpsgd", "network": NETWORKS["slow"], "run.max_rounds": 30}
    result = run(tmp_path, seeds=[1], arm=[arm])
    repeated_with_new_traffic = 0
    for node, rows in result.logs.evaluations.query("instant").groupby("node"):
        lines = (result.folder / f"A/seed-1/nodes/{node:03}.jsonl").read_text(encoding="utf-8").splitlines()
        events = [json.loads(line) for line in lines]
        rounds = [event for event in events if event["event"] == "round"]
        logged_times = {event["time_s"] for event in events if event["event"] == "evaluation"}
        earlier_bytes = 0
        for row in rows[rows["time_s"] < rounds[-1]["time_s"]].sort_values("time_s").itertuples():
            sent = max([event["total_bytes"] for event in rounds if event["time_s"] <= row.time_s], default=0)
            assert row.total_bytes == sent, (node, row.time_s)
            repeated_with_new_traffic += row.time_s not in logged_times and sent > earlier_bytes
            earlier_bytes = sent
    assert repeated_with_new_traffic > 0


def list_arms(*networks):
    return [
        {"name": f"{name} {network}", "network": NETWORKS[network], **keys}
        for name, keys in ALGORITHMS.items()
        for network in networks
    ]


@pytest.fixture(autouse=True)
def close_figures():
    yield
    pyplot.close("all")


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return run(tmp_path_factory.mktemp("runs"), arm=list_arms(*NETWORKS))


def read_curves(results, **options):
    lines = results.plot(**options).lines
    return {line.get_label(): line.get_xydata() for line in lines if not line.get_label().startswith("_")}


def read_logs(results, arm, seed):
    """Return the events of each node, straight from its log."""
    (job,) = (
        job
        for job in json.loads((results.folder / "manifest.json").read_text())["jobs"]
        if (job["arm"], job["seed"]) == (arm, seed)
    )
    paths = sorted((results.folder / job["folder"] / "nodes").glob("*.jsonl"))
    return [[*map(json.loads, path.read_text().splitlines())] for path in paths]


def read_value(event):
    return next(value for key, value in event.items() if key.startswith("test_") and key != "test_loss")


@pytest.mark.parametrize("rounds", mark_exhaustive([1, 4, ROUNDS], except_for=[1, ROUNDS]))
def test_a_point_equals_the_final_result_of_runs_that_stop_at_its_round(rounds, results, tmp_path):
    stopped = run(tmp_path, arm=list_arms("ideal"), run={"max_rounds": rounds})
    curves = read_curves(results, over="rounds")
    for name in ALGORITHMS:
        logs = [log for seed in SEEDS for log in read_logs(stopped, f"{name} ideal", seed)]
        expected = fmean(read_value(event) for log in logs for event in log if event.get("final"))
        for network in NETWORKS:
            assert curves[f"{name} {network}"][rounds].tolist() == pytest.approx([rounds, expected], rel=1e-6)


def test_the_last_ten_and_the_values_over_traffic_do_not_depend_on_the_network(results):
    by_round = read_curves(results, over="rounds")
    by_traffic = read_curves(results, over="bytes")
    for arm, curve in by_round.items():
        assert results.summary.loc[arm, "node_avg_last10"] == pytest.approx(curve[-10:, 1].mean())
        assert by_traffic[arm][:, 1] == pytest.approx(curve[:, 1])


def test_an_asynchronous_curve_interpolates_within_each_node_and_ends_with_the_slowest(tmp_path):
    results = run(tmp_path, arm=[ASYNCHRONOUS], run={"time_limit_s": 20.0, "test_every_s": 3.0})
    evaluated = []
    for log in (log for seed in SEEDS for log in read_logs(results, "Async", seed)):
        values = {}
        for event in log:
            if event["event"] == "evaluation":
                values.setdefault(event["round"], read_value(event))
        evaluated.append(values)
    rounds, values = read_curves(results, over="rounds")["Async"].T
    assert rounds[-1] == min(map(max, evaluated)) < max(map(max, evaluated)) / 2
    expected = np.mean([np.interp(rounds, list(each), list(each.values())) for each in evaluated], axis=0)
    assert values == pytest.approx(expected)


@pytest.mark.parametrize("offline", [[0], [0, 1, 2, 3]])
def test_a_node_that_is_mostly_offline_does_not_end_the_curve(offline, tmp_path):
    timeline = [{"from_s": 2.5, "until_s": 3.5, "nodes": offline, "away": True}]
    timeline.append({"from_s": 4.5, "until_s": 19.5, "nodes": [0], "away": True})
    results = run(
        tmp_path,
        arm=[ASYNCHRONOUS],
        seeds=[1],
        timeline=timeline,
        train={"lr": 0.02, "batch": 4, "local_steps": 1},
        compute={"time_per_round": 1.0},
        run={"time_limit_s": 20.0, "test_every_s": 1.0},
    )
    assert read_curves(results, over="rounds")["Async"][-1, 0] >= 18
    assert average_staleness(results.logs)["round"].max() >= 18


def test_the_last_ten_include_the_times_at_which_no_model_changed(tmp_path):
    """A round takes 1 s, so the evaluations from 3.75 to 6 s see the rounds 3, 4, 4, 4, 4, 5, 5, 5, 5, 6."""
    limits = {"time_limit_s": 6.0, "test_every_s": 0.25}
    tables = {"train": EXPERIMENT["train"] | {"local_steps": 2}, "compute": {}, "run": limits}
    results = run(tmp_path, arm=list_arms("ideal")[2:], seeds=[1], **tables)
    events = [
        each for log in read_logs(results, "Mosaic ideal", 1) for each in log if each["event"] == "evaluation"
    ]
    values = {t: fmean(read_value(each) for each in events if each["round"] == t) for t in (3, 4, 5, 6)}
    expected = (values[3] + 4 * values[4] + 4 * values[5] + values[6]) / 10
    assert results.summary.loc["Mosaic ideal", "node_avg_last10"] == pytest.approx(expected)


@pytest.mark.parametrize(
    ("limit", "others"),
    [
        ({"time_limit_s": 30.0}, []),
        ({"max_rounds": 15}, [{"name": "Async", "algorithm": "adpsgd", "train.local_steps": 2}]),
    ],
    ids=["with a time limit", "beside an asynchronous arm"],
)
def test_the_last_ten_are_times_unless_all_arms_have_common_rounds(limit, others, tmp_path):
    arms = [*list_arms("slow")[2:], *others]
    results = run(tmp_path, arm=arms, seeds=[1], run=limit | {"test_every_s": 0.25})
    logs = read_logs(results, "Mosaic slow", 1)
    # The nodes end at different times, so their final evaluations are no point of the curve.
    logs = [[each for each in log if each["event"] == "evaluation" and not each["final"]] for log in logs]
    end_s = select_aligned_rows(results.logs).query("arm == 'Mosaic slow'")["point"].max()
    times_s = [end_s - 0.25 * k for k in range(10)]
    latest = [[each for each in log if each["time_s"] <= time_s][-1] for log in logs for time_s in times_s]
    assert len({each["round"] for each in latest}) < 8
    expected = fmean(map(read_value, latest))
    assert results.summary.loc["Mosaic slow", "node_avg_last10"] == pytest.approx(expected)


def test_the_averaged_model_has_its_last_round_on_every_network(results):
    curves = read_curves(results, score="avg_model", over="rounds")
    assert {curve[-1, 0] for curve in curves.values()} == {ROUNDS}


def read_cells(table, arm):
    (row,) = (line for line in table.splitlines() if line.startswith(f"| {arm} "))
    return [[*map(float, re.findall(r"[\d.]+", cell))] for cell in row.split("|")[2:-1]]


def test_the_rounds_until_the_target_and_the_deviations_follow_from_the_logs(results):
    target = read_curves(results, over="rounds")["Mosaic slow"][3, 1]
    finals = []
    rounds = []
    for seed in SEEDS:
        logs = read_logs(results, "Mosaic slow", seed)

        def find_latest(kind, time_s, logs=logs):
            return [
                [
                    each
                    for each in log
                    if each["event"] == kind and each["time_s"] <= time_s and not each.get("final")
                ][-1:]
                for log in logs
            ]

        times_s = sorted({each["time_s"] for log in logs for each in log if each["event"] == "evaluation"})
        reached_s = next(
            s
            for s in times_s
            if fmean(read_value(each) for (each,) in find_latest("evaluation", s)) <= target
        )
        counts = [
            [sum(each["round"] for each in last) for last in find_latest("round", s)]
            for s in (reached_s - 0.25, reached_s)
        ]
        rounds.append(fmean(map(fmean, counts)))
        finals.append(fmean(read_value(each) for log in logs for each in log if each.get("final")))
    view = results.view(target=target)
    table = view.table("markdown", ["node_avg", "rounds_to_target"], error="sd")
    metric, until_target = read_cells(table, "Mosaic slow")
    assert metric == pytest.approx([fmean(finals), stdev(finals)], abs=1e-4)
    assert until_target == pytest.approx([fmean(rounds), stdev(rounds)], abs=0.051)
    assert view.summary.loc["Mosaic slow", "rounds_to_target_mid"] == pytest.approx(fmean(rounds))
    assert "one standard deviation" in table
    assert "confidence interval" not in table


def test_a_table_shows_the_chosen_values_also_of_a_held_arm(tmp_path):
    arms = [{"name": "Tuned"}, {"name": "Held", "sweep": {"train.lr": [0.005]}}]
    tables = {"data": {"name": "quadratic", "validation": 0.2}, "tune": {"seeds": [101]}, "seeds": [1]}
    results = run(tmp_path, algorithm="localsgd", arm=arms, sweep={"train.lr": [1e-5, 0.03]}, **tables)
    table = results.table("markdown", "chosen,node_avg")
    assert "| Chosen train.lr |" in table
    assert [read_cells(table, arm)[0] for arm in ("Tuned", "Held")] == [[0.03], [0.005]]


def test_a_figure_for_one_column_has_large_text_and_only_the_means(results):
    axes = results.plot(over="rounds", width="column", seed_lines=False)
    figure = axes.figure
    figure.draw_without_rendering()
    assert figure.get_figwidth() == 3.15
    assert min(text.get_fontsize() for text in figure.findobj(Text) if text.get_text()) >= 8
    assert figure.get_tightbbox().width <= 3.15
    assert len(axes.lines) == len(results.summary)


def test_a_figure_for_one_column_grows_with_its_legend(tmp_path):
    sweep = {"train.lr": [0.001 * (1 + each) for each in range(12)]}
    arms = [{"name": "A method with a long name", "algorithm": "localsgd"}]
    axes = run(tmp_path, arm=arms, sweep=sweep, seeds=[1], run={"max_rounds": 2}).plot(width="column")
    axes.figure.draw_without_rendering()
    assert axes.bbox.height / axes.figure.dpi > 1.3
    assert axes.figure.legends[0].get_window_extent().y0 >= axes.bbox.y1


@pytest.mark.exhaustive(reason="its smallest case needs about 12 s of CPU time")
def test_the_command_reads_a_combined_folder_and_saves_figures_for_a_column(tmp_path):
    def report(*arguments):
        result = CliRunner().invoke(app, ["report", *map(str, arguments), "--out", str(tmp_path)])
        assert result.exit_code == 0, result.output
        return result.stdout

    folders = [run(tmp_path, arm=[arm], seeds=[1]).folder for arm in list_arms("ideal")[:2]]
    view = "--rename", "Local ideal=Mine", "--target", "0.5"
    report(*folders, *view, "--figures", "pdf", "--width", "column")
    (combined,) = tmp_path.glob("combined-report-*")
    assert b"MediaBox [ 0 0 226.8 " in (combined / "paper" / "score_rounds.pdf").read_bytes()
    assert report(combined, "--table", "latex") == report(*folders, *view, "--table", "latex")
    assert list(dc.read(combined).summary.index) == ["FedAvg ideal", "Mine"]


def test_a_run_without_training_shows_the_network(tmp_path):
    arm = ASYNCHRONOUS | {"network": NETWORKS["slow"]}
    results = run(tmp_path, arm=[arm], seeds=[1], train={"mode": "none", "local_steps": 1})
    headings, (row,), text = summarize_for_terminal(results.logs)
    cells = dict(zip(headings, row, strict=True))
    dropped = fmean(log[-1]["dropped"] for log in read_logs(results, "Async", 1))
    assert float(cells["dropped messages/node"]) == pytest.approx(dropped, abs=0.051)
    assert dropped > 0
    assert cells["rounds"] == str(ROUNDS)
    assert not re.search("node_avg|time to|evaluations", " ".join([*headings, text]))


def test_a_sweep_with_one_seed_says_that_it_cannot_test(tmp_path):
    results = run(
        tmp_path,
        arm=list_arms("ideal")[1:],
        seeds=[1],
        sweep={"nodes": [4, 5]},
        train={"lr": 0.02, "batch": 4, "local_steps": 1},
    )
    text = summarize_for_terminal(results.logs)[2]
    assert "needs at least three seeds" in text
    assert "significantly better" not in text


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("count", [3, 150])
def test_the_use_of_time_is_drawn_for_variants_without_messages(count, tmp_path):
    sweep = {"train.lr": [0.0001 * (1 + each) for each in range(count)]}
    tables = {"nodes": 2, "seeds": [1], "train": {"batch": 1, "local_steps": 1}, "run": {"max_rounds": 1}}
    assert plot_time_use(run(tmp_path, algorithm="centralized", sweep=sweep, **tables).logs) is not None
