"""All models of the zoo by name. A model that is added to one of these modules is tested automatically."""

from __future__ import annotations

from tests.differential.zoo import (
    buffers,
    built_in,
    diverging,
    objectives,
    papers,
    python_code,
    random_models,
    refused,
    utilities,
    weights,
)

_MODULES = papers, buffers, weights, utilities, python_code, objectives, built_in

HANDWRITTEN = {name: case for module in _MODULES for name, case in module.CASES.items()}
RANDOM = random_models.CASES
COMPARED = HANDWRITTEN | RANDOM
"""The models whose results are compared with those of the plain loop."""
EVERY_CASE = COMPARED | diverging.CASES | {name: each.case for name, each in refused.REFUSED.items()}

assert len(HANDWRITTEN) == sum(len(module.CASES) for module in _MODULES), "two models have the same name"
