"""Tests of the command line: its output, its imports and its exit codes."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from decentral.errors import DataError, Interrupted, PreflightError, RunFailed
from decentral.launch.cli import app
from decentral.launch.cli.output import print_table
from decentral.launch.experiment import registry
from decentral.launch.experiment.document import built_in_experiments
from decentral.launch.experiment.reference import component_docs, table_docs
from decentral.launch.experiment.schema import COMPONENT_KEYS, Kind
from decentral.launch.experiment.traffic import RoundTraffic
from decentral.launch.hosts.memory import format_bytes
from decentral.launch.plan import plan_text as plan
from decentral.launch.plan.estimates.traffic import estimate_traffic
from decentral.launch.plan.study import load_study_file
from tests.support.paths import ROOT

HEAVY_MODULES = ("torch", "matplotlib", "pandas", "zmq", "scipy", "sklearn")

TINY = """
name = "tiny"
description = "a tiny comparison"
nodes = 4
seeds = [1, 2]
topology = { name = "ring" }
data = { name = "digits" }
train = { lr = 0.1, batch = 8, local_steps = 1 }
run = { max_rounds = 5, test_after = 5 }

[[arm]]
name = "D-PSGD"
algorithm = "dpsgd"

[[arm]]
name = "Mosaic"
algorithm = "mosaic"
topology = { name = "regular", degree = 2 }
fragments = { count = 4 }
"""


def cli(*arguments: str) -> Result:
    return CliRunner().invoke(app, list(arguments))


@pytest.fixture
def tiny(tmp_path: Path) -> Path:
    path = tmp_path / "tiny.toml"
    path.write_text(TINY)
    return path


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("walk", "No such command"),
        ("run --seed 1", "No such option"),
        ("run --seeds 1,two", "is not a list of seeds; write for example 1,2,3"),
        ("run --seeds -1", "is not a list of seeds"),
        ("run --executor threads", "is not one of"),
        ("run --predict", "without --dry-run; add it"),
        ("run --dry-run --predict-rounds 3", "without --predict; add it"),
        ("run --dry-run --predict --predict-rounds 1", "Invalid value for '--predict-rounds'"),
        ("run --strict", "run.clock=wall"),
        ("run --send-data", "without --hosts or --slurm or --ray; add it"),
        ("run a.toml b.toml", "unexpected extra argument"),
        ("run --set run.clock=wall --executor inline", 'run.clock = "wall": inline nodes take turns'),
        ("validate --set topology.degre=3 --set train.lr=-1", "train.lr = -1"),
        ("report", "Missing argument"),
        ("report .", "manifest.json"),
        ("help train.lrr", "did you mean train.lr?"),
        ("help xyzzy", "use decentral list"),
        ("download digits", "nothing to download"),
        ("download cifar11", "cifar10"),
        ("download movielens --set versoin=100k", "version"),
    ],
)
def test_usage_errors_print_a_message_and_exit_with_2(arguments: str, expected: str) -> None:
    result = cli(*arguments.split())
    assert (result.exit_code, result.stdout) == (2, "")
    assert expected in result.stderr
    assert "Traceback" not in result.stderr


@pytest.mark.parametrize(
    ("error", "code", "expected"),
    [
        (PreflightError("the disk is full"), 3, "the disk is full"),
        (RunFailed("node 3 died of SIGKILL"), 4, "node 3 died of SIGKILL"),
        (Interrupted("by the user"), 5, "by the user"),
        (KeyboardInterrupt(), 5, "interrupted"),
    ],
)
def test_failures_print_one_message_and_set_the_exit_code(
    error: BaseException, code: int, expected: str, tiny: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_experiment(*_: Any) -> Path:
        raise error

    monkeypatch.setattr("decentral.launch.runs.session.run_experiment", run_experiment)
    result = cli("run", str(tiny))
    assert (result.exit_code, result.stdout, result.stderr) == (code, "", f"decentral: {expected}\n")


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        *(["--help"], ["help", "train.lr"], ["list"], ["run", "absent"]),
        *(["validate", "--set", "train.mode=none"], ["run", "--dry-run", "--set", "train.mode=none"]),
    ],
)
def test_nothing_heavy_is_imported_before_it_is_needed(arguments: list[str]) -> None:
    """With ``train.mode=none``, validation does not try the model and so does not need torch."""
    program = (
        "import atexit, sys, pywt\n"  # older versions of pywt import scipy
        f"heavy = {{*{HEAVY_MODULES}}} - {{*sys.modules}}\n"
        "atexit.register(lambda: print('IMPORTED', *sorted({*sys.modules} & heavy)))\n"
        "from decentral.launch.cli import app\n"
        f"app({arguments})\n"
    )
    command = [sys.executable, "-c", program]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False, timeout=60)
    assert result.stdout.splitlines()[-1] == "IMPORTED", result.stderr
    assert result.returncode == (2 if "absent" in arguments else 0), result.stderr


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("topic", "expected"),
    [
        (
            "train.lr",
            "train.lr (required): learning rate. A list gives each node its own learning rate.\n"
            "  number ≥ 0 or list of: number ≥ 0\n",
        ),
        ("partition.alpha", "data.partition.alpha: the concentration"),
        ("checkpoint", "\n[checkpoint]\n"),
        ("adversaries.attack", "they learn class C - 1 - c"),
        ("divshare", "\nrecipients: J, the number of nodes"),
        ("topology", "topology is one of bipartite, complete"),
        ("K", "fragments.count: K or F"),
        ("H", "train.local_steps: H"),
        ("J", "algorithm.recipients: J"),
        ("node_avg", "node_avg (a column"),
        ("node_avg_best", "node_avg_best (a column"),
        ("resume", "decentral resume --help"),
        ("", "Usage:"),
    ],
)
def test_help_explains_keys_tables_and_components(topic: str, expected: str) -> None:
    result = cli("help", *topic.split())
    assert result.exit_code == 0
    assert expected in result.stdout


def test_every_key_has_a_description() -> None:
    kinds: list[Kind] = [kind for kind in COMPONENT_KEYS if kind != "mix"]
    all_tables = [*table_docs(), *(table for kind in kinds for table in component_docs(kind))]
    assert {"adversaries", "privacy", "timeline", "tune"} <= {table.path for table in all_tables}
    assert [(table.path, key.name) for table in all_tables for key in table.keys if not key.meaning] == []


@pytest.mark.slow
def test_list_describes_every_built_in_component_and_experiment() -> None:
    command = [sys.executable, "-m", "decentral", "list"]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=60)
    sections = {block.partition("\n")[0]: block.splitlines()[1:] for block in result.stdout.split("\n\n")}
    expected = {title: [*registry.built_in_components(kind)] for title, kind in plan.KINDS}
    expected["experiments"] = [*built_in_experiments()]
    for title, names in expected.items():
        assert [line.split()[0] for line in sections[title]] == names
        assert all(len(line.split()) > 2 for line in sections[title])


class TestPlan:
    def test_traffic_depends_on_the_topology_and_not_on_fragments(self, tiny: Path) -> None:
        dpsgd, mosaic = load_study_file(tiny).first_jobs
        assert dpsgd.world.outline.parameters == mosaic.world.outline.parameters > 0
        # On the ring, a node has 2 neighbors. In Mosaic, each of the 4 fragments goes to 2 nodes.
        assert (estimate_traffic(dpsgd), estimate_traffic(mosaic)) == (RoundTraffic(2, 2), RoundTraffic(8, 2))
        star = estimate_traffic(load_study_file(tiny, ['arm.D-PSGD.topology={name="star"}']).jobs[0])
        assert star is not None
        assert star.messages == 2 * (4 - 1) / 4, "expected the mean over nodes"

    def test_byte_counts_are_formatted_with_units(self) -> None:
        counts = {0: "0 B", 999: "999 B", 999.7: "1 kB", 98976: "99 kB", 2.5e9: "2.5 GB", 3.21e15: "3210 TB"}
        assert {count: format_bytes(count) for count in counts} == counts

    @pytest.mark.parametrize("command", [("validate",), ("run", "--dry-run")])
    @pytest.mark.linux
    def test_shows_every_arm_and_starts_nothing(
        self, command: tuple[str, ...], tiny: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.chdir(tmp_path)
        result = cli(*command, str(tiny), "--seeds", "1,2,3", "--set", "nodes=6", "--set", "run.test_after=1")
        assert (result.exit_code, result.stderr) == (0, "")
        lines = result.stdout.splitlines()
        assert lines[0] == "tiny: a tiny comparison"
        d = load_study_file(tiny).jobs[0].world.outline.parameters
        header, dpsgd = (
            re.split(r" {2,}", line.strip()) for line in lines if line.startswith((" arm", " D-PSGD"))
        )
        assert dict(zip(header[:9], dpsgd[:9], strict=True)) == {
            **{"arm": "D-PSGD", "algorithm": "dpsgd", "topology": "ring", "n": "6"},
            **{"ends after": "5 rounds", "compute": "1 s", "K": "1", "d": str(d), "models": "2"},
        }
        assert any(line.startswith("peak memory of a job") for line in lines)
        assert next(line for line in lines if line.startswith("6 jobs")) == (
            "6 jobs (2 arms, seeds 1, 2, 3), in parallel if there are enough cores; "
            "each job has 8 processes (6 nodes, an observer, a timekeeper); nodes are trained on the CPU"
        )
        assert os.listdir(tmp_path) == ["tiny.toml"]

    def test_inline_needs_one_process(self, tiny: Path) -> None:
        assert plan.describe_processes(load_study_file(tiny, ["train.device=cuda:1"]), "inline") == (
            "4 jobs (2 arms, seeds 1, 2), one per core at a time; all nodes of a job run in one process; "
            "nodes are trained on cuda:1"
        )

    @pytest.mark.parametrize(
        ("overrides", "text"),
        [
            (["compute.time_per_round=0.0125"], "0.0125 s"),
            (["compute.slow_nodes=1", "compute.slow_factor=2.5"], "1 to 2.5 s"),
            (["compute.time_per_round=measured"], "measured"),
            (["run.clock=wall"], "real"),
        ],
    )
    def test_compute_time_of_a_round(self, overrides: list[str], text: str, tiny: Path) -> None:
        rows = plan.plan_rows(load_study_file(tiny, overrides).first_jobs)
        assert [row[plan.PLAN_HEADER.index("compute")] for row in rows] == [text, text]

    @pytest.mark.slow
    def test_the_plan_of_a_large_sweep_is_short_and_counts_all_jobs(self) -> None:
        result = cli("validate", "winners/digits")
        assert result.exit_code == 0
        assert sum(len(line) // 120 + 1 for line in result.output.splitlines()) <= 80
        assert f"{5 * 4 * 3 * 6 * 2} jobs" in result.output
        assert "only the first seed was checked" in result.output

    @pytest.mark.exhaustive_repeats
    @pytest.mark.parametrize("name", built_in_experiments())
    def test_built_in_experiments_are_valid(
        self, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.chdir(tmp_path)
        Path("phones.txt").write_text("of/churn 1 1402358400000 2 40000000 20000000\n")
        try:
            study = load_study_file(
                Path(name), seeds=[1], trained=False
            )  # the datasets need not be downloaded
        except DataError as error:  # the size of a pretrained model is read from its files
            if name.startswith("finetune/"):
                pytest.skip(str(error))
            raise
        experiment = study.experiment
        assert experiment.description
        assert len(plan.plan_rows(study.first_jobs)) == len(experiment.arms) > 1
        networks = [arm.network for arm in experiment.arms]
        assert all("overhead_bytes" in each.settings for each in networks if each.name == "star")
        if name in (rounds := {"default": 150, "stragglers_cifar10": 100}):  # time limit / compute time
            round_limits = {run.round_bound for run in study.first_jobs}
            assert round_limits == {rounds[name]}

    def test_the_default_comparison_can_be_run(self) -> None:
        result = cli("validate")
        assert (result.exit_code, result.stderr) == (0, "")
        assert "NOTE" not in result.stdout
        assert "with TCP, sending would take" not in result.stdout, "TCP adds less than a tenth here"


class TestPredict:
    def test_tables_cover_the_requested_seeds_and_rounds(self, tiny: Path, tmp_path: Path) -> None:
        command = ("run", str(tiny), "--dry-run", "--predict", "--out", str(tmp_path / "runs"))
        complete = cli(*command)
        assert complete.exit_code == 0, complete.stderr
        lines = complete.stdout.splitlines()
        assert lines[0] == "tiny: a tiny comparison"
        assert [line.split()[:2] for line in lines if line.startswith(" D-PSGD")] == [["D-PSGD", "1"]] * 2
        assert re.fullmatch(r"predicted in \d+\.\d s", lines[-1])
        assert "linearly" not in complete.stdout
        options = ("--seeds", "4,5", "--predict-rounds", "2", "--set", "arm.Mosaic.run.max_rounds=50")
        extrapolated = cli(*command, *options).stdout
        rows = [line.split() for line in extrapolated.splitlines() if line.startswith(" Mosaic")]
        assert [row[:2] for row in rows] == [["Mosaic", "4"], ["Mosaic", "5"]] * 2
        assert rows[0][-3:] == ["the", "first", "2"]
        assert "linearly" in extrapolated
        assert not (tmp_path / "runs").exists()

    def test_prediction_needs_no_dataset(self, tiny: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.delenv("DECENTRAL_DATA", raising=False)
        absent = ("run", str(tiny), "--dry-run", "--set", 'data={name = "cifar10", folder = "/absent"}')
        assert cli(*absent).exit_code != 0
        result = cli(*absent, "--predict", "--predict-rounds", "2")
        assert result.exit_code == 0, result.stderr


@pytest.mark.parametrize(("columns", "transposed"), [(100, False), (40, True)])
def test_tables_are_transposed_if_the_terminal_is_too_narrow(
    columns: int, transposed: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": str(columns)}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("NO_COLOR", raising=False)
    print_table(
        ["arm", "a long heading", "another long heading"], [["Mosaic [K]", "1.25", "2"], ["EL", "3", "4"]]
    )
    text = re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out)
    lines = [line.split("  ") for line in text.splitlines() if line.strip()]
    cells = [[cell.strip() for cell in line if cell.strip()] for line in lines]
    rows = [row for row in cells if not row[0].startswith("─")]
    expected = [
        ["arm", "a long heading", "another long heading"],
        ["Mosaic [K]", "1.25", "2"],
        ["EL", "3", "4"],
    ]
    assert rows == ([list(row) for row in zip(*expected, strict=True)] if transposed else expected)


def test_download_fetches_the_requested_dataset_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry.resolve("task", "movielens"), "fetch", lambda self: tmp_path / self.version)
    for arguments, version in (((), "latest-small"), (("--set", "version=100k"), "100k")):
        result = cli("download", "movielens", *arguments)
        assert (result.exit_code, result.stdout) == (0, f"movielens: {tmp_path / version}\n")


def test_a_table_that_fits_in_no_direction_is_printed_as_records(monkeypatch, capsys):
    for name, value in {"FORCE_COLOR": "1", "TERM": "xterm", "COLUMNS": "10"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("NO_COLOR", raising=False)
    print_table(
        ["arm", "a long heading", "another long heading"], [["Mosaic", "1.25", "2"], ["EL", "3", "4"]]
    )
    text = re.sub(r"\x1b\[[\d;]*m", "", capsys.readouterr().out)
    assert " ".join(text.split()) == (
        "Mosaic a long heading: 1.25; another long heading: 2 EL a long heading: 3; another long heading: 4"
    )
