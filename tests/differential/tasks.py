"""One ``decentral.task`` for every model of the zoo, which experiments name as ``tasks:NAME``."""

from __future__ import annotations

from decentral import task
from tests.differential.zoo.catalog import EVERY_CASE

for _name, _case in EVERY_CASE.items():
    if _case.built_in is None:
        _train, _test = _case.data()
        globals()[_name] = task(
            model=_case.model, train=_train, test=_test, loss=_case.loss, augment=_case.augment
        )
