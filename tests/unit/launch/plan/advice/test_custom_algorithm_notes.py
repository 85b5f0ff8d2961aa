"""What decentral says before a run about the topology and the rounds of a custom algorithm."""

from __future__ import annotations

from pathlib import Path

import pytest

import decentral
from decentral.errors import ConfigError
from decentral.launch.plan.study import Study, build_study
from decentral.launch.progress.display import Progress, format_round_range
from tests.support.gradient_algorithms import MODULE
from tests.support.harness import write_and_load_experiment

EXPERIMENT = """
name = "notes"
nodes = 3
data = "quadratic"
train = { lr = 0.05, batch = 2, local_steps = 4 }
run = { time_limit_s = 2.1 }
"""


def format_arms(*algorithms: str) -> str:
    return "".join(f'[[arm]]\nname = "a{i}"\nalgorithm = {text}\n' for i, text in enumerate(algorithms))


def format_pattern(steps: str, name: str = f"{MODULE}:Pattern") -> str:
    return f'{{ name = "{name}", steps = "{steps}" }}'


def load(folder: Path, arms: str, *overrides: str) -> Study:
    return build_study(write_and_load_experiment(folder, EXPERIMENT + arms, *overrides))


def test_arms_with_a_server_ignore_only_the_top_level_topology(tmp_path: Path) -> None:
    arms = format_arms('"fedavg"', '"centralized"')
    assert [job.arm.topology for job in load(tmp_path, 'topology = "ring"\n' + arms).first_jobs] == [None] * 2
    with pytest.raises(ConfigError, match="chooses recipients without a graph"):
        load(tmp_path, arms + 'topology = "ring"\n')


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("max_rounds", [None, 5])
def test_only_a_true_round_limit_is_announced(
    max_rounds: int | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With one of four steps per round, 8 rounds fit into the time of 2.1 nominal rounds."""
    messages: list[str] = []
    monkeypatch.setattr(Progress, "_notify", lambda self, text="", *_, **__: messages.append(text))
    path = tmp_path / "experiment.toml"
    path.write_text(EXPERIMENT + format_arms(format_pattern("g")), encoding="utf-8")
    changes = {} if max_rounds is None else {"run.max_rounds": max_rounds}
    run = decentral.run(path, seeds=[1], set=changes, executor="inline", out=tmp_path, report=False)
    assert run.logs.rounds["round"].max() == (max_rounds or 8)
    assert f"1 job with 3 nodes{' and up to 5 rounds each' if max_rounds else ''}" in messages
    assert sum("up to" in str(text) for text in messages) == (2 if max_rounds else 0)


def test_an_estimated_total_is_not_shown_once_it_is_exceeded() -> None:
    assert [format_round_range([79, high], 80) for high in (80, 81)] == ["79..80 of 80", "79..81"]
