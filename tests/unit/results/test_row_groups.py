"""Looking up the rows of an arm, a job or a node gives the same result as filtering the table."""

from __future__ import annotations

from itertools import product

import pandas as pd
import pytest

from decentral.results.reading.row_groups import RowGroups
from decentral.results.reading.run_data import JOB
from tests.support.hand_made_runs import make_table

ROWS = [("b", 2, 1.0), ("a", 1, 2.0), ("b", 1, 3.0), ("b", 2, 4.0)]


@pytest.mark.parametrize("rows", [ROWS, []])
def test_groups_equal_filters(rows):
    table = make_table("round", "arm seed time_s", *rows).iloc[::-1]
    arms = RowGroups(table, "arm")
    jobs = RowGroups(table, JOB)
    for arm, seed in product("abc", (1, 2)):
        is_arm = table["arm"] == arm
        pd.testing.assert_frame_equal(arms[arm], table[is_arm])
        pd.testing.assert_frame_equal(jobs[arm, seed], table[is_arm & (table["seed"] == seed)])
