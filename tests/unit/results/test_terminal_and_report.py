"""Tests for how the terminal and the report show traffic, graphs and confidence intervals."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from decentral.results.analysis.compare import compare_arms
from decentral.results.analysis.quantities import MB, SECONDS, build_difference_quantity, build_quantities
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Metric
from decentral.results.reporting.report import render_report
from decentral.results.reporting.setup_tables import describe_topologies
from decentral.results.reporting.tables import build_terminal_table, format_result_column
from tests.support.synthetic_run import SyntheticArm, SyntheticRun


@pytest.mark.slow
def test_the_terminal_and_the_report_show_sent_megabytes_under_one_name(tmp_path: Path) -> None:
    arms = (SyntheticArm(name="a", asynchronous=True),)
    run = read_run(SyntheticRun(arms=arms, seeds=(1,), network=True, slow=2).write(tmp_path / "run"))
    (sent,), (enqueued,) = (
        format_result_column(run, compare_arms(run), of) for of in ("bytes_per_node", "made_per_node")
    )
    assert sent != enqueued
    headings, (row,) = build_terminal_table(run)
    assert row[headings.index("sent (MB/node)")] == sent
    assert enqueued not in row
    first_table = render_report(run, ()).partition("</table>")[0]
    assert ">sent (MB/node)<" in first_table
    assert f">{sent}<" in first_table


@pytest.mark.parametrize(
    ("fragments", "per_fragment", "named"), [(1, True, False), (8, True, True), (8, False, False)]
)
def test_a_graph_is_per_fragment_only_with_several_fragments(
    tmp_path: Path, fragments: int, per_fragment: bool, named: bool
) -> None:
    topology = {"name": "regular", "settings": {"degree": 4, "per_fragment": per_fragment}}
    arm = SyntheticArm(name="a", settings={"topology": topology, "fragments": {"count": fragments}})
    text = describe_topologies(read_run(SyntheticRun(arms=(arm,), seeds=(1,)).write(tmp_path / "run")))
    assert text.startswith("regular: degree 4")
    assert ("per fragment" in text) is named


def test_intervals_of_nonnegative_quantities_end_at_zero() -> None:
    assert SECONDS.format_column([[0.1, 0.2, 0.3], [1.1, 1.2, 1.3]]) == [
        "0.200 (0 to 0.448)",
        "1.200 ± 0.248",
    ]
    assert SECONDS.format_column([np.array([[0.0, 0.2], [0.1, 0.3], [0.2, 0.4]])]) == ["0.200 (0 to 0.548)"]
    assert MB.format_column([[1e5, 2e5, 3e5]]) == ["0.200 (0 to 0.448)"]
    assert build_quantities(Metric("acc", True))["node_avg"].format_column([[0.1, 0.2, 0.3]]) == [
        "20.00 (0 to 44.84)"
    ]


def test_intervals_of_signed_quantities_may_include_negative_values() -> None:
    for quantity in (
        build_difference_quantity(Metric("acc", True), "node_avg"),
        build_quantities(Metric("r2", True))["node_avg"],
    ):
        assert "±" in quantity.format_column([[0.1, 0.2, 0.3]])[0]
