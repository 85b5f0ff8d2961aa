"""An error in one job does not stop the other jobs, but a problem of the machine ends the run."""

from __future__ import annotations

import json
from io import StringIO
from pathlib import Path

import pytest

from decentral.errors import PreflightError, RunFailed
from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.plan.study import load_study_file
from decentral.launch.progress.display import PlainLines, Progress
from decentral.launch.run_folder.manifest import Outcome
from decentral.launch.runs.run_options import ExecutorName, RunOptions
from decentral.launch.runs.session import run_experiment
from tests.support.tiers import mark_exhaustive

pytestmark = pytest.mark.slow

EXPERIMENT = """
name = "work"
nodes = 4
seeds = [1, 2]
topology = "ring"
data = { name = "quadratic" }
train = { lr = 0.05, batch = 2, local_steps = 1 }
run = { max_rounds = 4, test_after = 2 }
[[arm]]
name = "sound"
algorithm = "dpsgd"
[[arm]]
name = "faulty"
algorithm = { name = "tests.support.faulty_parts:Faulty", how = "raise", round = 2 }
[[arm]]
name = "last"
algorithm = "epidemic"
"""


def run_failing_experiment(
    folder: Path, executor: ExecutorName
) -> tuple[RunFailed | PreflightError, dict[str, str], str]:
    """Run ``EXPERIMENT``, which must fail, and return the error, the job states and the report."""
    (folder / "work.toml").write_text(EXPERIMENT)
    output = StringIO()
    options = RunOptions(out=folder / "out", executor=executor, command=())
    with pytest.raises((RunFailed, PreflightError)) as raised:
        run_experiment(load_study_file(folder / "work.toml"), options, Progress(PlainLines(output)))
    assert output.getvalue().endswith("] writing the report\n"), "the slow report step must be announced"
    (run,) = (folder / "out").iterdir()
    manifest = json.loads((run / "manifest.json").read_text())
    assert manifest["exit_code"] == raised.value.exit_code
    states = {f"{job['arm']} {job['seed']}": job["state"] for job in manifest["jobs"]}
    return raised.value, states, (run / "report.html").read_text()


@pytest.mark.parametrize("executor", mark_exhaustive(["inline", "processes"], except_for=["inline"]))
def test_other_jobs_finish_when_one_arm_fails(tmp_path: Path, executor: ExecutorName) -> None:
    error, states, report = run_failing_experiment(tmp_path, executor)
    assert error.exit_code == 4
    assert "the learning rate is purple" in str(error)
    assert str(error).endswith("\n2 of 6 jobs failed: faulty seed 1, faulty seed 2")
    jobs_by_state = {state: [job for job in states if states[job] == state] for state in ("done", "failed")}
    assert jobs_by_state == {
        "done": ["sound 1", "sound 2", "last 1", "last 2"],
        "failed": ["faulty 1", "faulty 2"],
    }
    assert "4 of 6 jobs finished" in report
    assert "2 of 6 jobs failed: faulty seed 1, faulty seed 2" in report


def test_preflight_error_in_a_job_ends_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The two jobs that have already started fail, and no further job starts."""
    out_of_memory = Outcome("failed", "no memory", PreflightError.exit_code)
    monkeypatch.setattr(InlineExecutor, "_run", lambda *_, **__: out_of_memory)
    monkeypatch.setattr(InlineExecutor, "max_concurrent_jobs", lambda *_: 2)
    error, states, _ = run_failing_experiment(tmp_path, "inline")
    assert str(error) == "no memory\n2 of 2 jobs failed: sound seed 1, faulty seed 1"
    assert error.exit_code == PreflightError.exit_code
    assert [job for job, state in states.items() if state == "failed"] == ["sound 1", "faulty 1"]
    assert [*states.values()].count("waiting") == 4


def test_agent_crash_at_startup_is_reported_with_its_output(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error must reach every job that was about to start, not only the first."""
    crashing_agent = tmp_path / "dying.py"
    crashing_agent.write_text("raise AttributeError('this Python lacks something')")
    monkeypatch.setattr("decentral.launch.hosts.remote.AGENT", str(crashing_agent))
    error, _, _ = run_failing_experiment(tmp_path, "processes")
    assert "its agent exited with code 1; it printed: " in str(error)
    assert "AttributeError: this Python lacks something" in str(error)
    assert error.exit_code == PreflightError.exit_code
