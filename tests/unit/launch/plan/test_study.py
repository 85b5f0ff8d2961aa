"""Tests that each job is composed once, can be sent to other processes, and can be run with ``--part``."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from typer.testing import CliRunner

from decentral.files.event_log import read_json
from decentral.launch.cli import app
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.pickling import deserialize, serialize
from decentral.launch.experiment.schema import Arm
from decentral.launch.plan import study
from decentral.launch.plan.compose import SharedCache, compose_job
from decentral.launch.plan.study import load_study_file
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.run_folder.manifest import clear_launcher
from decentral.launch.runs.resume import resume_run
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.runs.session import run_experiment
from tests.support.harness import SilentDisplay

RESUME = RunOptions(out=Path(), command=("decentral", "resume"), report=False)
GRID = """
name = "grid"
nodes = 4
seeds = [1, 2]
data = "quadratic"
train = { lr = 0.1, batch = 2, local_steps = 1 }
run = { max_rounds = 2, test_after = 1 }
compute = { time_per_round = "match_comm", recipients = 2 }
network = "star"
sweep."train.lr" = [0.01, 0.1]
[[arm]]
name = "EL"
algorithm = "epidemic"
topology = "ring"
[[arm]]
name = "CHOCO"
algorithm = "choco"
topology = "ring"
"""


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("executor", ["inline", "processes"])
def test_every_job_is_composed_once(executor: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Worker processes cannot compose a job again, because they do not import the module that does so."""
    compose_counts = Counter[tuple[str, int]]()

    def counting_compose(arm: Arm, seed: int, once: SharedCache) -> JobSpec:
        compose_counts[arm.name, seed] += 1
        return compose_job(arm, seed, once)

    monkeypatch.setattr(study, "compose_job", counting_compose)
    (tmp_path / "grid.toml").write_text(GRID, encoding="utf-8")
    options = RunOptions(out=tmp_path / "runs", executor=executor, command=(), report=False)  # type: ignore[arg-type]
    run_experiment(load_study_file(tmp_path / "grid.toml"), options, SilentDisplay())
    assert set(compose_counts.values()) == {1}
    assert compose_counts.total() == 8


@pytest.mark.slow
def test_parts_of_a_run_are_combined_by_reuse(tmp_path: Path) -> None:
    """The tasks of a job array split a run in this way. Each part can also be resumed."""
    (tmp_path / "grid.toml").write_text(GRID, encoding="utf-8")
    common = ["run", str(tmp_path / "grid.toml"), "--out", str(tmp_path / "runs"), "--executor", "inline"]
    for part in ("1/3", "2/3", "3/3"):
        result = CliRunner().invoke(app, [*common, "--no-report", "--part", part])
        assert result.exit_code == 0, result.output
    parts = [read_json(path)["jobs"] for path in sorted(tmp_path.glob("runs/*/manifest.json"))]
    assert sorted(map(len, parts)) == [2, 3, 3]
    first = next((tmp_path / "runs").iterdir())
    clear_launcher(RunFolder(first))  # this process was the launcher and is still running
    assert resume_run(first, RESUME, SilentDisplay())
    full = CliRunner().invoke(app, [*common, "--no-report", "--reuse"])
    assert "8 of 8 jobs are reused from" in full.stderr


@pytest.mark.parametrize(
    ("part", "advice"),
    [("0/4", "$((INDEX + 1))/4"), ("5/4", "1/4 to 4/4"), ("1/9", "8 jobs"), ("1/0", "1/8"), ("2", "1/8")],
)
def test_an_impossible_part_is_refused_with_advice(tmp_path: Path, part: str, advice: str) -> None:
    (tmp_path / "grid.toml").write_text(GRID, encoding="utf-8")
    result = CliRunner().invoke(app, ["run", str(tmp_path / "grid.toml"), "--dry-run", "--part", part])
    assert result.exit_code == 2
    assert advice in " ".join(result.stderr.replace("│", " ").split())


def test_plan_of_a_part_counts_only_its_jobs(tmp_path: Path) -> None:
    (tmp_path / "grid.toml").write_text(re.sub("sweep.*", "", GRID), encoding="utf-8")
    common = ["run", str(tmp_path / "grid.toml"), "--dry-run", "--seeds", "1,2"]
    part = CliRunner().invoke(app, [*common, "--part", "2/2"])
    assert part.exit_code == 0, part.output
    assert "2 jobs (2 arms, seed 2)" in part.output
    full = CliRunner().invoke(app, common)
    assert part.output.splitlines()[:5] == full.output.splitlines()[:5]  # the tables


CUSTOM_TOPOLOGY = """
from dataclasses import dataclass

from decentral.topologies.ring import Ring


@dataclass(frozen=True, kw_only=True)
class Hooked(Ring):
    weight: float = 50.0

    def __post_init__(self):
        object.__setattr__(self, "weight", self.weight / 100)  # not to be done twice
        object.__setattr__(self, "hook", lambda i: i)
"""


def test_custom_component_with_a_lambda_survives_pickling(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "hooked_ring.py").write_text(CUSTOM_TOPOLOGY, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    jobs = load_study_file(Path("default"), ['arm.SWIFT.topology="hooked_ring:Hooked"']).jobs
    job = next(job for job in jobs if job.arm.topology is not None)
    restored = deserialize(serialize(job.world)).topology
    assert (restored.weight, restored.hook(3)) == (0.5, 3)
    assert restored.targets(3, 0, 0) == job.world.topology.targets(3, 0, 0)


def test_pickled_world_is_small_and_round_trips(tmp_path: Path) -> None:
    """A value that is equal for all pairs of nodes is serialized only once."""
    (job,) = load_study_file(Path("default"), ["nodes=400", "arm.SWIFT.topology.degree=6"], [1]).jobs[2:3]
    pickled = serialize(job.world)
    assert len(pickled) < 20_000 < job.world.network.latency_ns.size
    world = deserialize(pickled)
    np.testing.assert_array_equal(world.network.latency_ns, job.world.network.latency_ns)
    np.testing.assert_array_equal(world.network.uplink_bps, job.world.network.uplink_bps)
    assert world.build_algorithm(3).topology.targets(7, 0, 0) == job.world.build_algorithm(
        3
    ).topology.targets(7, 0, 0)
    assert world.compute.duration_ns(3, 2) == job.world.compute.duration_ns(3, 2)
