"""Comparisons that would mislead get a warning, from real runs and from ``validate``."""

import numpy as np
import pytest
from typer.testing import CliRunner

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.cli import app, plan_commands
from decentral.results.analysis.servers import describe_server_traffic
from decentral.results.reporting.headline import summarize_for_terminal

pytestmark = pytest.mark.slow

DIGITS = """
name = "unfair"
nodes = 4
data = { name = "digits", validation = 0.15 }
"""


def run(folder, text, **options):
    (folder / "e.toml").write_text(text)
    return dc.run(folder / "e.toml", out=folder, executor="inline", report=False, **options)


def summarize(results):
    return summarize_for_terminal(results.logs)[2]


def test_an_arm_that_misses_the_target_in_the_tuning_gets_both_warnings(tmp_path, capfd):
    text = f"""{DIGITS}
    target = 0.5
    algorithm = "dpsgd"
    topology = "ring"
    train = {{ batch = 8, local_steps = 8 }}
    run = {{ time_limit_s = 8, test_every_s = 1 }}
    tune = {{ seeds = [101], criterion = "time_to_target" }}
    [[arm]]
    name = "Ours"
    sweep."train.lr" = [0.05, 0.1]
    [[arm]]
    name = "Base"
    sweep."train.lr" = [0.001, 0.003]
    """
    summary = summarize(run(tmp_path, text))
    assert "WARNING: Base never reached the target in the tuning" in summary
    assert "WARNING: Extend the grid, because the largest train.lr (0.003) is best for Base" in summary
    assert "Ours never" not in summary
    progress = capfd.readouterr().err
    assert progress.index("tuning on the validation split") < progress.index(
        "reading the results of the tuning"
    )


@pytest.mark.parametrize(("keys", "mbps"), [("", 1000), (", server_download_mbps = 5", 5)])
def test_the_report_names_both_links_of_a_server(keys, mbps, tmp_path):
    text = f"""{DIGITS}
    algorithm = {{ name = "fedavg", server_upload_mbps = 1000{keys} }}
    train = {{ mode = "none", lr = 0.1, batch = 8, local_steps = 1 }}
    run.max_rounds = 2
    network = {{ name = "star", fast_mbps = 5.0, queue_ms = 50 }}
    """
    (note,) = describe_server_traffic(run(tmp_path, text).logs)
    assert "Its uplink has 1000 Mbit/s" in note
    assert f"Its downlink has {mbps} Mbit/s" in note


@pytest.mark.parametrize("compute", ["", "compute.time_per_round = 1.0"])
def test_more_nodes_with_whole_epochs_get_other_processors_only_with_a_fixed_round(compute, tmp_path, capfd):
    text = f"""{DIGITS}{compute}
    algorithm = "fedavg"
    train = {{ lr = 0.05, batch = 32, full_epochs = 1 }}
    run.max_rounds = 1
    sweep.nodes = [2, 8]
    """
    results = run(tmp_path, text)
    for shown in (capfd.readouterr().err, summarize(results), results.table("markdown").replace("\\", "")):
        assert ("differ in processor speed" in shown and "compute.time_per_sample" in shown) == bool(compute)


def test_validate_checks_each_partition_with_every_seed(tmp_path, monkeypatch):
    monkeypatch.setattr(plan_commands, "_MAX_CHECKED_JOBS", 3)
    (tmp_path / "e.toml").write_text("""
    name = "big"
    nodes = 32
    seeds = [4, 5]
    algorithm = "alone"
    data = { name = "digits", partition = { name = "dirichlet", alpha = 0.08 } }
    train = { batch = 16, local_steps = 1 }
    run.max_rounds = 20
    sweep."train.lr" = [0.01, 0.02]
    """)
    result = CliRunner().invoke(app, ["validate", str(tmp_path / "e.toml")])
    assert result.exit_code == 2
    assert "this happens with seed 5" in result.output


def test_seeds_may_be_an_array_but_not_a_number(tmp_path):
    text = f"""{DIGITS}
    algorithm = "alone"
    train = {{ mode = "none", lr = 0.1, batch = 8, local_steps = 1 }}
    run.max_rounds = 1
    """
    assert [job.seed for job in run(tmp_path, text, seeds=np.arange(2)).logs.jobs] == [0, 1]
    with pytest.raises(ConfigError, match=r"seeds = 3: must be a list of seeds.*seeds=\[3\]"):
        run(tmp_path, text, seeds=3)


@pytest.mark.exhaustive(reason="its smallest case needs about 10 s of CPU time")
def test_the_verdict_names_the_values_behind_its_ratios_if_the_table_stars_others(tmp_path):
    """A large rate reaches the target first, but leaves more noise in the end."""
    text = """
    name = "verdict"
    nodes = 4
    topology = "ring"
    data = "quadratic"
    train = { batch = 1, local_steps = 2 }
    network.name = "star"
    run = { max_rounds = 150, test_after = 1 }
    sweep = { "train.lr" = [0.1, 0.6], "network.fast_mbps" = [10.0, 100.0] }
    arm = [{ name = "D", algorithm = "dpsgd" }, { name = "SW", algorithm = "swift" }]
    """
    results = run(tmp_path, text)
    finals = results.summary["node_avg"]
    assert finals["D lr=0.1 fast_mbps=10.0"] < finals["D lr=0.6 fast_mbps=10.0"]
    target = (results.scores.query("time_s == 0")[results.logs.metric.name].mean() + finals.max()) / 2
    summary = summarize(results.view(target=target))
    assert "The ratios use other values than the table stars: " in summary
    assert "D with train.lr = 0.6" in summary
