"""A report keeps its results, whatever happens to the run's files and whatever the user's settings are."""

import csv
import shutil
from pathlib import Path

import matplotlib as mpl
import pytest
from matplotlib import pyplot
from typer.testing import CliRunner

import decentral as dc
from decentral.launch.cli import app
from decentral.results.reporting import report

pytestmark = pytest.mark.slow
SEEDS = [1, 2**53 + 1, 2**63 - 1]
ARMS = ["Ours w/o aging", "../Ours w\\o aging"]
EXPERIMENT = f"""
name = "ablation"
nodes = 3
seeds = {SEEDS}
data = "quadratic"
algorithm = "dpsgd"
topology = "ring"
train = {{ lr = 0.05, batch = 8, local_steps = 1 }}
run = {{ max_rounds = 4, test_after = 1 }}
arm = [{{ name = '{ARMS[0]}' }}, {{ name = '{ARMS[1]}', train.lr = 0.01 }}]
"""
USER_SETTINGS = {
    "text.usetex": True,
    "text.latex.preamble": r"\usepackage{missing}",
    "savefig.bbox": "tight",
    "figure.facecolor": "black",
    "lines.linestyle": ":",
    "axes.autolimit_mode": "round_numbers",
}


def call(*arguments) -> str:
    result = CliRunner().invoke(app, list(map(str, arguments)))
    assert result.exit_code == 0, (result.output, result.exception)
    return result.output


def read_files(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def read_rows(folder: Path) -> list[dict[str, str]]:
    return list(csv.DictReader((folder / "summary.csv").read_text(encoding="utf-8").splitlines()))


@pytest.fixture(scope="module")
def original(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("original")
    (folder / "e.toml").write_text(EXPERIMENT)
    return dc.run(folder / "e.toml", out=folder / "runs", executor="inline", report=False).folder


@pytest.fixture
def run(original, tmp_path, monkeypatch) -> Path:
    """A copy of the run, with a report that has only the figures of the metric."""
    list_plots = report.plots
    monkeypatch.setattr(report, "plots", lambda run: list_plots(run)[:1])
    copy = shutil.copytree(original, tmp_path / "run")
    call("report", copy)
    return copy


def test_the_summary_has_the_exact_seeds_and_names(run):
    jobs = [(arm, str(seed)) for arm in ARMS for seed in SEEDS]
    assert [(row["arm"], row["seed"]) for row in read_rows(run)] == jobs + [(arm, "") for arm in ARMS]
    assert {path.parent.name for path in run.glob("*/seed-1")} == {"Ours-w-o-aging", "Ours-w-o-aging-2"}


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("name", ["manifest.json", "resolved.json", "Ours-w-o-aging/seed-1/nodes/000.jsonl"])
def test_a_damaged_file_is_named_and_the_earlier_report_stays(run, name):
    (run / name).write_bytes((run / name).read_bytes()[:300])
    before = read_files(run)
    output = call("report", run)
    assert Path(name).name in output
    assert f"report: {run / 'report-after-damage' / 'report.html'}" in output
    assert before.items() <= read_files(run).items()


def test_the_results_are_read_without_the_manifest(run):
    (run / "manifest.json").unlink()
    call("report", run)
    old, new = (
        [(row["arm"], row["seed"], row["node_avg"]) for row in read_rows(folder)]
        for folder in (run, run / "report-after-damage")
    )
    assert new == old
    assert len({value for _, _, value in old}) == len(old)


def test_the_report_stays_if_its_tuning_is_lost(run):
    (run / "tuning").mkdir()
    assert dc.read(run).report() == run / "report-after-damage" / "report.html"


def test_a_damaged_job_does_not_replace_its_export(run, tmp_path):
    call("report", run, "--decentralizepy", tmp_path / "export")
    before = read_files(tmp_path / "export")
    (run / "Ours-w-o-aging/seed-1/nodes/000.jsonl").unlink()
    assert "earlier export is kept" in call("report", run, "--decentralizepy", tmp_path / "export")
    assert read_files(tmp_path / "export") == before


def test_the_users_matplotlib_settings_change_no_file(run):
    arguments = ("report", run, "--figures", "pdf", "--width", "column")
    call(*arguments)
    before = read_files(run)
    with mpl.rc_context(USER_SETTINGS):
        call(*arguments)
        assert mpl.rcParams["text.usetex"]
    assert read_files(run) == before


@pytest.mark.parametrize("width", ["default", "column"])
def test_a_plot_needs_no_latex(original, width, tmp_path):
    with mpl.rc_context(USER_SETTINGS):
        figure = dc.read(original).plot(width=width).figure
        figure.savefig(tmp_path / "plot.pdf")
    pyplot.close(figure)
    assert (tmp_path / "plot.pdf").read_bytes().startswith(b"%PDF")
