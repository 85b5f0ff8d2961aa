"""Max-min sharing gives the same finish times as SimGrid, an independent network simulator.

The tests read SimGrid's results from a file, which ``python -m tests.simgrid`` regenerates.
"""

from __future__ import annotations

import pytest

from decentral.network.bandwidth_sharing import NetworkWideSharing, SingleLinkSharing, create_flows
from tests.simgrid.cases import Case, build_model, emulate_finish_times, load_cases

CASES = load_cases()
ROUNDING_NS = 20
"""decentral rounds each finish time up to a nanosecond, which also delays later transfers a little."""


@pytest.mark.parametrize("case", CASES, ids=lambda case: case["name"])
def test_finish_times_agree_with_simgrid(case: Case) -> None:
    assert emulate_finish_times(case) == pytest.approx(case["simgrid_ns"], rel=0, abs=ROUNDING_NS)


def test_cases_cover_each_implementation_with_both_kinds_of_contention() -> None:
    covered = {(type(create_flows(build_model(case))), case["contention"]) for case in CASES}
    implementations = SingleLinkSharing, NetworkWideSharing
    assert covered == {(each, contention) for each in implementations for contention in ("uplink", "both")}
