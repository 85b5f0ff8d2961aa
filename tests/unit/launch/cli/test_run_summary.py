"""Tests of the first and last lines that ``decentral run`` prints."""

from __future__ import annotations

from pathlib import Path

import pytest
from typer.testing import CliRunner

from decentral.launch.cli import app

SLOW_OVER_TCP = """
name = "first-lines"
nodes = 4
algorithm = "dpsgd"
topology = "ring"
network = { name = "star", fast_mbps = 60, latency_ms = 50 }
data = "digits"
train = { mode = "none", lr = 0.1, batch = 8, local_steps = 1 }
compute = { time_per_round = 0.01 }
run = { max_rounds = 2, test_after = 1 }
"""


def run_cli(folder: Path, text: str) -> list[str]:
    (folder / "e.toml").write_text(text)
    options = "--executor", "inline", "--no-report", "--out", str(folder / "runs")
    result = CliRunner().invoke(app, ["run", str(folder / "e.toml"), *options])
    assert result.exit_code == 0, result.output
    return result.output.splitlines()


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    ("arms", "expected"),
    [
        (
            ["tcp = false"],
            "download bandwidth is unlimited, and messages travel without the overhead of TCP.",
        ),
        ([""], "both limited, and messages travel as TCP packets through queues of 50 ms."),
        (["", "tcp = false"], "differ in their network model, or in whether they limit downloads."),
    ],
)
def test_the_result_states_the_assumptions_of_the_network(tmp_path, arms, expected):
    tables = [f'[[arm]]\nname = "arm {index}"\nnetwork = {{ {keys} }}\n' for index, keys in enumerate(arms)]
    lines = run_cli(tmp_path, SLOW_OVER_TCP + "".join(tables))
    (line,) = [line for line in lines if expected in line]
    # The model has 6,186 parameters of 32 bits, and a link carries 60 Mbit/s. The latency is 100 ms.
    assert line.endswith("A round's training takes 10 ms, and sending one whole model takes 103 ms.")


@pytest.mark.slow
def test_the_first_line_gives_the_range_of_sizes_if_arms_differ(tmp_path: Path) -> None:
    arms = '[[arm]]\nname = "large"\nnodes = 6\n[[arm]]\nname = "small"\n'
    assert " 4 to 6 nodes" in run_cli(tmp_path, SLOW_OVER_TCP + arms)[0]
