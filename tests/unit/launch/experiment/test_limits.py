"""Tests that absurd sizes are rejected before any large allocation, and that realistic ones are accepted."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from decentral import memory_limit
from decentral.errors import ConfigError
from decentral.launch import cli
from decentral.launch.cli import plan_commands
from decentral.launch.experiment.document import read_experiment
from decentral.launch.experiment.sweep import expand_draft
from decentral.launch.plan.checks.size_checks import check_nodes
from decentral.launch.plan.study import load_study_file

SOURCE = """\
name = "sizes"
nodes = 4
algorithm = "dpsgd"
topology = { name = "regular", degree = 2 }
data = "quadratic"
train = { lr = 0.05, batch = 4, local_steps = 1 }
compute.time_per_round = 0.01
run = { max_rounds = 5 }
"""
PATH = Path("sizes.toml")
TEN_VALUES = list(range(1, 11))


@pytest.fixture(autouse=True)
def _four_gigabytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_limit, "available_bytes", lambda: 4 * 10**9)


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        ([f"sweep.train.{key}={TEN_VALUES}" for key in ("lr", "batch", "weight_decay")]
         + [f"sweep.data.{key}={TEN_VALUES}" for key in ("noise", "heterogeneity", "condition", "rows")],
         "sweep = .*10,000,000 jobs"),
        ([f"sweep.train.lr={[*range(400)]}", f"seeds={[*range(251)]}"], "sweep = .*100,400 jobs"),
        ([f"sweep.train.lr={[*range(400)]}", f"tune.seeds={[*range(2, 253)]}", "data.validation=0.1"],
         "sweep = .*100,400 jobs"),
        ([f"seeds=[{2**63}]"], rf"seeds\[0\] = {2**63}"),
        (["nodes=100000", "network=aws10"], 'nodes = 100000: .*320 GB.*"star"'),
        (["nodes=100000", "timeline=[{from_s=1, nodes=[0], away=true}]"], "320 GB.*no timeline"),
        (["nodes=100000", "topology=complete"], "nodes = 100000: .*320 GB.*sparse topology"),
        (["nodes=100000", "run.merge_at_end=true"], "320 GB.*merge_at_end"),
        (["nodes=100000", "algorithm=localsgd"], "320 GB.*few nodes"),
        (["nodes=5000", "algorithm=mosaic", "data.d=1000", "train.mode=none", "fragments.count=1000",
          "fragments.map=global", 'topology={name="regular", degree=8, per_fragment=false}'],
         "nodes = 5000: .*40,000,000 messages.*8 GB"),
        (["algorithm=mosaic", "fragments.count=1000000000"], "fragments.count = 1000000000"),
        (["algorithm=shatter", 'topology={name="vn_regular", degree=2}', "fragments.count=1000000000"],
         "fragments.count = 1000000000"),
        (["algorithm=mosaic", "data.d=1000000", "train.mode=none", "fragments.count=500000"],
         "fragments.count = 500000: .*GB"),
        (["data.d=1000000000"], "data.d = 1000000000"),
        (["data.d=20000"], "data.d = 20000: .*19.2 GB"),
        (["data.d=1000000000", "data.correlation=none"], "data.d = 1000000000: .*GB"),
        (["data.d=1000000000", "train.mode=none"], "data.name = .*16 GB"),
        ([f"data.rows={10**99}"], "data.rows = 1000"),
        (['adversaries={attack="noise", count=1000000000000}'], "adversaries = .*1000000000000"),
        (["train.local_steps=1000000000"], "train.local_steps = 1000000000"),
        (["train.full_epochs=1e300"], r"train.full_epochs = 1e\+300"),
        (['train.schedule={name="StepLR", every_s=1e300}'], r"train.schedule.every_s = 1e\+300"),
        ([f"run.max_rounds={10**12}"], f"run.max_rounds = {10**12}"),
        ([f"run.max_rounds={10**12}", "run.time_limit_s=1e9"], "run.time_limit_s = 1000000000"),
        (["compute.time_per_round=1e6", "run.max_rounds=10000"], r"run.max_rounds = 10000: .*1e\+10 s"),
        (["run.test_every_s=1e-9"], "run.test_every_s = 1e-09"),
        (['algorithm={name="gossip", period_s=1e-9}'], "algorithm.period_s = 1e-09"),
        (['algorithm={name="gossip", period_s=1e300}'], r"algorithm.period_s = 1e\+300"),
        (['algorithm={name="epidemic_timeout", timeout_s=1e8}'], "run.test_after = 10"),
        (['algorithm={name="adpsgd_pingpong", pings=1000000000}'], "algorithm.pings = 1000000000"),
        ([".".join("a" * 3000) + "=1"], "--set = .*32"),
        (["data.x=" + "[" * 3000 + "]" * 3000], "--set = .*32 levels"),
        (["nodes=" + "9" * 5000], "--set = .*100 digits"),
    ],
)  # fmt: skip
def test_absurd_settings_are_refused(overrides: list[str], expected: str) -> None:
    with pytest.raises(ConfigError, match=expected):
        load_study_file(PATH, overrides, source=SOURCE)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        pytest.param(".".join("a" * 100_000) + " = 1", "32 levels.* line 9", id="dotted key"),
        pytest.param("[" + " . ".join(['"a b"'] * 3000) + "]", "32 levels.* line 9", id="table header"),
        pytest.param('sweep."' + ".?" * 3000 + '" = [1, 2]', "32 levels", id="swept key"),
        pytest.param("x = " + "[" * 100 + "]" * 100, "32 levels", id="lists"),
        pytest.param("x = " + "{a = " * 3000 + "1" + "}" * 3000, "32 levels", id="tables"),
        pytest.param("checkpoint.every = 0x" + "f" * 400, "100 digits.*checkpoint.every", id="integer"),
        pytest.param(f"seeds = {[*range(100_001)]}", "line 9 .*100,000", id="seeds"),
        pytest.param(f"seeds = {[*range(1001)]}\n" + "[[arm]]\n" * 100, "100,100 jobs", id="arms"),
        pytest.param("#" * 10_000_000, "10 MB", id="file"),
    ],
)
def test_absurd_files_are_refused(tmp_path: Path, line: str, expected: str) -> None:
    path = tmp_path / PATH
    path.write_text(SOURCE + line)
    with pytest.raises(ConfigError, match=expected):
        read_experiment(path)


def test_seeds_from_python_are_counted_before_they_are_listed() -> None:
    with pytest.raises(ConfigError, match=r"seeds = .*1,000,000,000,000 jobs"):
        read_experiment(PATH, seeds=range(10**12), source=SOURCE)


def test_the_longest_list_of_seeds_is_accepted() -> None:
    seeds = ",".join(map(str, range(100_000)))
    assert len(read_experiment(PATH, source=f"{SOURCE}seeds = [{seeds},\n]").seeds) == 100_000


def test_swept_values_that_an_arm_ignores_do_not_count() -> None:
    arms = '[[arm]]\nname = "whole"\n[[arm]]\nname = "cut"\nalgorithm = "mosaic"\n'
    draft = read_experiment(PATH, [f"sweep.fragments.count={TEN_VALUES}"], range(9000), source=SOURCE + arms)
    assert len(expand_draft(draft).arms) == 11


@pytest.mark.parametrize(
    "overrides",
    [
        ["data.d=1000000", "train.mode=none"],
        ["data.d=1000000", "data.rows=16", "data.correlation=none"],
        [f"run.max_rounds={10**18}", "run.time_limit_s=10", f"train.batch={10**18}"],
        [f"run.max_rounds={10**8}", "run.test_after=1"],
        [f"seeds=[{2**63 - 1}]", f"data.data_seed={2**128}"],
    ],
)
def test_large_but_realistic_settings_are_accepted(overrides: list[str]) -> None:
    assert len(load_study_file(PATH, overrides, source=SOURCE).jobs) == 1


def test_ten_thousand_nodes_fit_in_four_gigabytes() -> None:
    (arm,) = read_experiment(PATH, ["nodes=10000", "network=aws10"], source=SOURCE).arms
    check_nodes(arm)
    with pytest.raises(ConfigError, match="nodes = 12000"):
        check_nodes(arm.model_copy(update={"nodes": 12_000}))


@pytest.mark.parametrize(("flag", "prefix"), [("--seeds", ""), ("--part", "1/")])
def test_huge_numbers_in_flags_are_refused(tmp_path: Path, flag: str, prefix: str) -> None:
    path = tmp_path / PATH
    path.write_text(SOURCE)
    result = CliRunner().invoke(cli.app, ["run", str(path), "--dry-run", flag, prefix + "9" * 5000])
    assert result.exit_code == 2
    assert flag in result.output


def test_running_out_of_memory_gives_a_message(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plan_commands, "load_study", lambda *_: bytes(2**62))
    result = CliRunner().invoke(cli.app, ["validate"])
    assert result.exit_code == 3
    assert "out of memory" in result.output
