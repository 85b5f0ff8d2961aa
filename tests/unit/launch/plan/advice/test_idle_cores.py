"""A note points to ``train.threads`` if a long job would leave most cores idle."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from decentral import system
from decentral.launch.cli import app
from decentral.launch.experiment.job_spec import Footprint, JobSpec
from decentral.launch.placement.balance import count_usable_cores
from decentral.launch.plan.advice.idle_cores import suggest_threads
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.estimates.memory_plan import measure_footprints
from tests.support.harness import make_algorithm_arm

LARGE = (("weight", (1024, 1024, 3, 3)),)
"""About as many weights as ResNet-18 has."""
SMALL = (("weight", (64, 32, 5, 5)),)
"""About as many weights as GN-LeNet has."""


def make_job(algorithm: str = "dpsgd", shapes: Any = LARGE, rounds: int = 1000, **train: Any) -> JobSpec:
    """Return a job in which 8 nodes train a torch model with 8 steps of 8 samples per round."""
    train = {"batch": 8, "local_steps": 8, **train}
    arm = make_algorithm_arm(algorithm, name=algorithm, nodes=8, train=train, run={"max_rounds": rounds})
    job = compose_job(arm, 1)
    world = replace(job.world, outline=job.world.outline._replace(shapes=shapes))
    footprint = Footprint(uses_torch=True, batch=job.training.central_batch or 8)
    return replace(job, world=world, footprint=footprint)


@pytest.mark.parametrize(
    ("settings", "seeds", "cores", "expected"),
    [
        ({}, 1, [64], "only 8 cores; to use idle cores, set it to about 8,"),
        ({}, 2, [32, 32], "about 4,"),
        ({}, 1, [None, None], "set it to the number of cores for each model"),
        ({"algorithm": "centralized"}, 1, [16] * 10, "only 1 core; to use idle cores, set it to about 16,"),
        ({}, 1, [8], None),
        ({}, 5, [64], None),
        ({"rounds": 10}, 1, [64], None),
        ({"threads": 2}, 1, [64], None),
        ({"device": "cuda"}, 1, [64], None),
        ({"shapes": SMALL, "rounds": 10**6}, 1, [64], None),
    ],
)
def test_only_a_long_job_with_large_steps_and_idle_cores_gets_a_note(
    settings: dict[str, Any], seeds: int, cores: list[int | None], expected: str | None
) -> None:
    notes = suggest_threads([make_job(**settings)] * seeds, cores, inline=False)
    if expected is None:
        assert not notes
    else:
        (note,) = notes
        assert expected in note.text


def test_an_inline_job_trains_one_model_at_a_time() -> None:
    (note,) = suggest_threads([make_job()], [8], inline=True)
    assert "only 1 core; to use idle cores, set it to about 8," in note.text


def test_the_baseline_gets_the_cores_that_the_other_arm_does_not_need() -> None:
    (note,) = suggest_threads([make_job(), make_job("centralized")], [16], inline=False)
    assert note.text.startswith('arm "centralized": train.threads = 1')
    assert "about 8," in note.text


@pytest.mark.slow
def test_validate_shows_the_note(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(system, "count_cores", lambda: 4)
    path = tmp_path / "long.toml"
    path.write_text(
        'name = "long"\nnodes = 2\nseeds = [1]\nalgorithm = "centralized"\n'
        'data = "tests.support.threaded_task:WIDE"\n'
        "train = { lr = 0.1, batch = 32, local_steps = 100, compile = false }\nrun.max_rounds = 10000\n"
    )
    result = CliRunner().invoke(app, ["validate", str(path)])
    assert "train.threads = 1: a job trains for a long time on only 1 core" in result.output


@pytest.mark.parametrize(
    ("algorithm", "on_failure", "stragglers", "cores"),
    [
        ("epidemic", "stop", 4, 8),
        ("epidemic", "continue", 4, 2),
        ("epidemic", "continue", 0, 8),
        ("divshare", "continue", 4, 8),
    ],
)
def test_stragglers_leave_cores_idle_only_if_nodes_train_before_they_announce(
    algorithm, on_failure, stragglers, cores
):
    """A fast node needs 1 s to train and 1 s to send. A straggler sends for 5 s."""
    links = {"fast_mbps": 3 * 64 * 8 / 1e6, "stragglers": stragglers, "straggler_factor": 5.0, "sd_mbps": 0.0}
    network = {"name": "star", "settings": links}
    arm = make_algorithm_arm(algorithm, network=network, run={"on_node_failure": on_failure})
    (job,) = measure_footprints([compose_job(arm, 1)], {})
    assert count_usable_cores(job) == cores


def test_the_note_counts_only_the_nodes_that_train_at_the_same_time():
    job = make_job()
    job = replace(job, footprint=job.footprint._replace(busy_fraction=0.25))
    (note,) = suggest_threads([job], [8], inline=False)
    assert "only 2 cores; to use idle cores, set it to about 4," in note.text
