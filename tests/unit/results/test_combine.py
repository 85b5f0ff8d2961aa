"""Several runs are combined from their logs, and give the results of one run with the same jobs."""

from __future__ import annotations

import hashlib
import json
import shutil
from dataclasses import replace

import pandas as pd
import pytest
from typer.testing import CliRunner

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.cli import app
from decentral.launch.plan.study import load_study_file
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.runs.earlier_run import load_experiment
from decentral.results.analysis.compare import build_summary, compare_pairs
from decentral.results.analysis.fairness import list_warnings
from decentral.results.analysis.winners import find_winning_cells
from decentral.results.reading.combine import _group_versions, _list_versions, combine_runs
from decentral.results.reading.read import open_run
from decentral.results.reporting.headline import summarize_for_terminal
from decentral.results.reporting.report import render_report, save_report
from tests.support.released_runs import decline_graphs, unpack
from tests.support.synthetic_run import SyntheticArm, SyntheticRun

A = SyntheticArm(name="a", rounds=10, settings={"fragments": {"count": 1}})
B = replace(A, name="b <i>&", level=0.6, seed_shift=0.011, period_s=1.0)


def write(folder, *arms, seeds=(1,), manifest=None, resolved=None, **spec):
    SyntheticRun(arms=arms, seeds=seeds, nodes=2, **{"target": 0.4, **spec}).write(folder)
    for path, fields in ((folder / "manifest.json", manifest), (folder / "resolved.json", resolved)):
        path.write_text(json.dumps(json.loads(path.read_text()) | (fields or {})))
    return folder


def group(*folders):
    """Return the names of the combined arms and the explanations, without reading the logs."""
    arms, sentences = _group_versions(_list_versions([open_run(folder) for folder in folders]))
    return list(arms), " ".join(sentences)


def read_files(*folders):
    return {path: path.read_bytes() for folder in folders for path in folder.rglob("*") if path.is_file()}


SWEEP = {
    "sweep": {"train.lr": [0.1, 0.2]},
    "variants": {arm.name: {"arm": "x", "values": {"train.lr": lr}} for arm, lr in ((A, 0.1), (B, 0.2))},
}


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("parts", "resolved"),
    [
        ([((A,), (1, 2, 3)), ((B,), (1, 2, 3))], None),
        ([((A, B), (3,)), ((A, B), (1, 2)), ((B,), (2,))], None),
        ([((A, B), (3,)), ((A, B), (1, 2))], SWEEP),
    ],
)
def test_parts_give_the_results_of_one_run(tmp_path, parts, resolved):
    whole = dc.read(write(tmp_path / "whole", A, B, seeds=(1, 2, 3), resolved=resolved))
    folders = [
        write(tmp_path / str(n), *arms, seeds=seeds, resolved=resolved)
        for n, (arms, seeds) in enumerate(parts)
    ]
    combined = dc.read(folders)
    pd.testing.assert_frame_equal(build_summary(combined.logs), build_summary(whole.logs))
    assert combined.table() == whole.table()
    assert summarize_for_terminal(combined.logs) == summarize_for_terminal(whole.logs)
    assert ("node_avg", "a") in find_winning_cells(combined.logs)


@pytest.mark.slow
@pytest.mark.parametrize(("seeds", "shared"), [((2, 3, 4), [2, 3]), ((4, 5, 6), [])])
def test_only_equal_seeds_are_paired_and_conditions_are_checked(tmp_path, seeds, shared):
    slow = replace(B, settings={"network": {"name": "star", "settings": {"latency_ms": 9.0}}})
    run = combine_runs([write(tmp_path / "1", A, seeds=(1, 2, 3)), write(tmp_path / "2", slow, seeds=seeds)])
    expected = [A.score(0, 1, 10, seed) - B.score(0, 1, 10, seed) for seed in shared]
    assert compare_pairs(run)["differences"][0] == pytest.approx(expected)
    assert not find_winning_cells(run)
    page = render_report(run, ())
    assert "The seeds differ (1-3 in a and" in page
    assert "network.latency_ms is 1.0 in" in page
    assert "<i>&" not in page


@pytest.mark.slow
def test_a_second_report_of_combined_runs_replaces_the_first(tmp_path):
    run = combine_runs([write(tmp_path / "1", A), write(tmp_path / "2", B)])
    assert save_report(run) == save_report(run)


def test_a_finished_job_replaces_a_failed_one(tmp_path):
    failed = write(tmp_path / "1", A, state="failed", stop={("a", 1): 5})
    run = combine_runs([failed, write(tmp_path / "2", A, target=0.5)])
    assert run.complete
    assert [job.origin for job in run.jobs] == [(tmp_path / "2", "a")]
    assert run.warnings == (
        "The runs set different targets (0.4 in run 1 and 0.5 in run 2). The first one is the default.",
    )


@pytest.mark.parametrize(
    ("train", "difference"),
    [
        ({"precision": "float32", "threads": 1, "together": 4, "drop_last": False}, ""),
        ({"lr": 0.1}, "train.lr is 0.1 instead of 0.05"),
        ({"precision": "bfloat16"}, 'train.precision is "bfloat16" instead of "float32"'),
    ],
)
def test_different_settings_stay_apart(tmp_path, train, difference):
    other = replace(
        A, settings=A.settings | {"train": {"lr": 0.05, "batch": 8, **train}, "checkpoint": {"every": 3}}
    )
    names, text = group(write(tmp_path / "1", A), write(tmp_path / "2", other, seeds=(2,)))
    assert names == (["a (run 1)", "a (run 2)"] if difference else ["a"])
    assert difference in text


def test_a_seed_with_other_results_is_not_the_same_job(tmp_path):
    other = replace(A, period_s=0.5, settings=A.settings | {"compute": {"time_per_round": A.period_s}})
    assert "seed 1 gave other results" in group(write(tmp_path / "1", A), write(tmp_path / "2", other))[1]


@pytest.mark.parametrize(("path", "checksum", "count"), [("t.csv", "new", 2), ("moved.csv", "old", 1)])
def test_input_files_are_compared_by_their_contents(tmp_path, path, checksum, count):
    def store(seed, name, sha256):
        arm = replace(A, settings={"timeline": [{"path": name}]})
        return write(tmp_path / str(seed), arm, seeds=(seed,), manifest={"files": {name: {"sha256": sha256}}})

    assert len(group(store(1, "t.csv", "old"), store(2, path, checksum))[0]) == count


def write_with_code(folder, seed, names=("own", "base"), **changes):
    sources = {"method": "import util\nx = 1\n", "util": "y = 1\n", "task": "z = 1\n"} | changes
    task = {"data": {"name": "task:TASK"}}
    tables = {
        "own": task | {"algorithm": {"name": "method:Own"}},
        "base": task | {"algorithm": {"name": "dpsgd"}},
    }
    files = {f"{name}.py": hashlib.sha256(text.encode()).hexdigest() for name, text in sources.items()}
    code = {"files": files, "modules": dict.fromkeys(sources, "."), "script": None}
    arms = [replace(A, name=name, settings=tables[name]) for name in names]
    write(folder, *arms, seeds=(seed,), manifest={"code": code})
    (folder / "files/code").mkdir(parents=True)
    for name, text in sources.items():
        (folder / f"files/code/{name}.py").write_bytes(text.encode())
    return folder


@pytest.mark.parametrize(
    ("changes", "apart"),
    [
        ({"method": '"""Docs."""\nimport util\n\nx = (1)  # a comment\n'}, []),
        ({"method": "import util\nx = 2\n"}, ["own"]),
        ({"util": "y = 2\n"}, ["own", "base"]),
        ({"task": "z = 2\n"}, ["own", "base"]),
    ],
)
def test_edited_code_stays_apart_but_comments_do_not_count(tmp_path, changes, apart):
    names, text = group(write_with_code(tmp_path / "1", 1), write_with_code(tmp_path / "2", 2, **changes))
    assert [name.removesuffix(" (run 2)") for name in names if "run 2" in name] == apart
    assert text.count(f"{next(iter(changes))} has changed") == len(apart)


def test_arms_with_different_versions_of_a_task_cause_a_warning(tmp_path):
    folders = [
        write_with_code(tmp_path / "1", 1, ["own"]),
        write_with_code(tmp_path / "2", 1, ["base"], task="z = 2"),
    ]
    assert combine_runs(folders).warnings == ("The arms of runs 1 and 2 use different versions of task.",)


@pytest.mark.parametrize(
    ("arm", "spec", "message"),
    [
        (B, {"metric": "rmse", "higher_is_better": False}, "different metrics"),
        (B, {"higher_is_better": False}, "different metrics"),
        (replace(B, settings={"evaluate": {"split": "validation"}}), {}, "evaluate.split is test in"),
        (B, {"resolved": SWEEP}, "is a sweep"),
    ],
)
def test_incomparable_runs_are_refused(tmp_path, arm, spec, message):
    with pytest.raises(ConfigError, match=message):
        combine_runs([write(tmp_path / "1", A), write(tmp_path / "2", arm, **spec)])


def test_tuned_sweeps_combine_only_with_each_other(tmp_path):
    folders = [write(tmp_path / str(seed), A, B, seeds=(seed,), resolved=SWEEP) for seed in (1, 2)]
    write(folders[0] / "tuning", A, B, resolved=SWEEP)
    with pytest.raises(ConfigError, match=r"and use \[tune\]"):
        combine_runs(folders)
    write(folders[1] / "tuning", A, B, resolved=SWEEP)
    assert [job.seed for job in combine_runs(folders).jobs] == [1, 2, 1, 2]


def test_a_sweep_needs_the_same_seeds_in_all_arms(tmp_path):
    folders = [
        write(tmp_path / str(seed), arm, seeds=(seed,), resolved=SWEEP) for seed, arm in enumerate((A, B))
    ]
    with pytest.raises(ConfigError, match="The seeds differ"):
        combine_runs(folders)


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    "release", ["4ed473b", "4cd385f7", "a525c882", "b7fd7f77", "a36ba498", "6dd9d6b8", "31858793"]
)
def test_keys_that_a_release_lacks_are_no_difference(tmp_path, release):
    old = unpack(release, tmp_path) / "all"
    has_old_defaults = release in ("4ed473b", "4cd385f7", "a525c882")
    overrides = [
        "network.tcp=false",
        "arm.adpsgd.algorithm.exchanges=1",
        "arm.swarm.algorithm.steps_dist=fixed",
    ]
    overrides += (
        ["network.sd_mbps=0.5", "network.min_mbps=0.1"] if has_old_defaults else ["network.sd_mbps=0.01"]
    )
    resolved = load_study_file(decline_graphs(tmp_path / "all.toml"), overrides, [2]).experiment.resolved()
    new = write(tmp_path / "new", seeds=(2,), resolved=resolved)
    jobs = [{"arm": arm["name"], "seed": 2, "folder": "none", "state": "waiting"} for arm in resolved["arms"]]
    (new / "manifest.json").write_text(json.dumps({"v": 1, "jobs": jobs}))
    assert group(old, new) == ([arm["name"] for arm in resolved["arms"]], "")


@pytest.mark.parametrize(
    "release", ["4ed473b", "4cd385f7", "a525c882", "b7fd7f77", "a36ba498", "6dd9d6b8", "31858793"]
)
def test_a_released_run_has_the_settings_of_its_repeat(tmp_path, release):
    old = unpack(release, tmp_path) / "all"
    resolved = load_experiment(RunFolder(old)).resolved()
    new = write(tmp_path / "new", seeds=(2,), resolved=resolved)
    jobs = [{"arm": arm["name"], "seed": 2, "folder": "none", "state": "waiting"} for arm in resolved["arms"]]
    files = json.loads((old / "manifest.json").read_text()).get("files")
    (new / "manifest.json").write_text(json.dumps({"v": 1, "jobs": jobs, "files": files}))
    assert group(old, new) == ([arm["name"] for arm in resolved["arms"]], "")


@pytest.mark.exhaustive(reason="its smallest case needs about 13 s of CPU time")
def test_a_released_run_and_a_new_run_combine_without_code_and_models(tmp_path):
    old = unpack("a525c882", tmp_path) / "own"
    module = tmp_path / "my_file.py"
    module.write_text(module.read_text() + "# a comment\n")
    decline_graphs(tmp_path / "own.toml")
    new = dc.run(tmp_path / "own.toml", seeds=[2], out=tmp_path / "runs", executor="inline", report=False)
    assert (
        dc.read([old, new.folder]).module("Pairs", 2, 0)[0].weight.equal(new.module("Pairs", 2, 0)[0].weight)
    )
    module.unlink()
    for models in list(tmp_path.rglob("models")):
        shutil.rmtree(models)
    before = read_files(old, new.folder)
    result = CliRunner().invoke(app, ["report", str(old), str(new.folder), "--out", str(tmp_path / "out")])
    assert result.exit_code == 0, result.output
    assert read_files(old, new.folder) == before
    (folder,) = (tmp_path / "out").iterdir()
    table = pd.read_csv(folder / "summary.csv").query("row == 'arm'").set_index("arm")
    expected = (dc.read(old).summary["node_avg"] + new.summary["node_avg"]) / 2
    assert table["node_avg"].to_dict() == pytest.approx(expected.to_dict())
    (versions,) = list_warnings(combine_runs([old, new.folder]))
    assert versions.startswith("The versions of decentral differ (0.1.0")
    assert versions in (folder / "report.html").read_text(encoding="utf-8")
