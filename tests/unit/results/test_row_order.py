"""A figure with one row per arm lists the arms as the table does."""

import pytest

from decentral.results.plots.node_figures import plot_final_distribution
from decentral.results.plots.style import PALETTE, assign_row_styles
from decentral.results.plots.target_figures import plot_time_to_target
from decentral.results.reporting.tables import build_terminal_table
from tests.support.hand_made_runs import make_curve_run

CURVES = {"a": [[0.1, 0.2, 0.3, 0.6]], "b": [[0.1, 0.6, 0.7, 0.8]], "c": [[0.1, 0.2, 0.6, 0.7]]}


@pytest.mark.slow
@pytest.mark.parametrize("plot", [plot_time_to_target, plot_final_distribution])
@pytest.mark.parametrize(("keeps_order", "order"), [(False, ["b", "c", "a"]), (True, ["a", "b", "c"])])
def test_the_rows_have_the_order_of_the_table(plot, keeps_order, order):
    run = make_curve_run(CURVES, keeps_order=keeps_order)
    _, rows = build_terminal_table(run)
    from_bottom = [label.get_text() for label in plot(run).axes[0].get_yticklabels()]
    assert [row[0] for row in rows] == order
    assert from_bottom[::-1] == order


def test_an_arm_keeps_its_color_whatever_its_rank():
    styles = assign_row_styles(make_curve_run(CURVES))
    assert [styles[arm].color for arm in CURVES] == list(PALETTE[:3])
