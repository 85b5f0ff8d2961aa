"""Tests for which senders' transfers are recorded for the report's timeline figure."""

from __future__ import annotations

import pytest

from decentral.network import links
from tests.support.link_traffic import Put, messages_to, run_puts
from tests.support.scripted_nodes import network


@pytest.mark.parametrize(("limit", "expected"), [(12, [*range(12)]), (11, [0, 1, 2, 5, 7, 9, 10, 11])])
def test_large_jobs_record_only_the_fastest_and_slowest_senders(
    limit: int, expected: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(links, "MAX_TRACED_NODES", limit)
    model = network(12, up=[1, 4, 4, 4, 4, 8, 4, 8, 4, 4, 4, 2])
    ended, arrivals = run_puts(model, *(Put(0, node, messages_to((node + 1) % 12)) for node in range(12)))
    assert len(arrivals) == 12
    assert sorted(transfer.sender for transfer in ended.transfers) == expected
