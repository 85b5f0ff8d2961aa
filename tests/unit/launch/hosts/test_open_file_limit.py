"""Connecting to hosts raises the limit on open files only if the limit is too low."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from decentral.launch.hosts.remote import connect_probes


@pytest.mark.linux
@pytest.mark.parametrize(("limit", "is_raised"), [(127, True), (256, False)])
def test_limit_is_raised_only_if_it_is_too_low(
    limit: int, is_raised: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    import resource

    changes = []
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (limit, 4096))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, limits: changes.append(limits))
    with connect_probes(Mock(), []):
        assert changes == ([(4096, 4096)] if is_raised else [])
