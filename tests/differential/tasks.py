"""Turns the models of the zoo into tasks of decentral."""

from __future__ import annotations

from functools import cache

from decentral import task
from tests.differential.zoo.catalog import EVERY_CASE


@cache
def make_task(name: str) -> type:
    """Return the task of a model. As the ``__getattr__`` of a module, this raises ``AttributeError``."""
    if name not in EVERY_CASE:
        raise AttributeError(name)
    case = EVERY_CASE[name]
    train, test = case.data()
    return task(model=case.model, train=train, test=test, loss=case.loss, augment=case.augment)
