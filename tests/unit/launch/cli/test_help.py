"""Tests that ``decentral help`` explains the tables of an experiment file and the columns of results."""

from __future__ import annotations

import pytest
from typer.testing import CliRunner

from decentral.launch.cli import app
from decentral.results.analysis.columns import TARGET_COLUMNS


@pytest.mark.parametrize(
    ("topic", "expected"),
    [
        *((topic, "[[arm]]\n") for topic in ("arm", "arms", "[[arm]]")),
        ("arm.train.lr", "train.lr (required): "),
        ("sweep", "sweep: "),
        ("[tune]", "\n[tune]\n"),
        ("timeline", "\n[[timeline]]\n"),
    ],
)
def test_help_explains_the_top_level_tables(topic: str, expected: str) -> None:
    result = CliRunner().invoke(app, ["help", topic])
    assert result.exit_code == 0
    assert expected in result.stdout


@pytest.mark.parametrize("column", [*TARGET_COLUMNS, "chosen", "sent", "delivered", "enqueued"])
def test_help_explains_the_columns_of_a_table_for_a_paper(column: str) -> None:
    result = CliRunner().invoke(app, ["help", column])
    assert result.exit_code == 0
    assert result.stdout.startswith(f"{column} (a column of ")
