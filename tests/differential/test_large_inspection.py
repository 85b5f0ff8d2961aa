"""The short inspection of large models finds the same as the inspection with all its steps."""

from __future__ import annotations

import pytest

from decentral.errors import ConfigError
from decentral.training.inspection import steps
from decentral.training.inspection.buffers import Observation
from tests.differential.tasks import make_task
from tests.differential.zoo.catalog import EVERY_CASE
from tests.differential.zoo.refused import REFUSED
from tests.support.tiers import mark_exhaustive

NAMES = [name for name, case in EVERY_CASE.items() if case.built_in is None]


def inspect(name: str) -> dict | str:
    """Return the findings about a model, or the message with which it is refused."""
    try:
        findings = make_task.__wrapped__(name)().load()._findings
    except ConfigError as error:
        return str(error)
    return vars(findings) | {"user_code": findings.user_code._replace(roots={})}


@pytest.mark.slow
@pytest.mark.parametrize("name", mark_exhaustive(NAMES, except_for=[*REFUSED, "one_sample_guard"], one_in=4))
def test_skipped_steps_would_find_nothing_new(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "SMALL_MODEL_SIZE", 0)
    inspect(name)  # Some models use global objects, which their first inspection changes.
    short = inspect(name)
    monkeypatch.setattr(Observation, "_note_changes", lambda self, _: setattr(self, "needs_replay", True))
    assert short == inspect(name)
