"""The results that ``decentral doctor`` expects. ``python -m tests.regression.doctor`` writes this file."""

from typing import Any

REFERENCE: dict[str, Any] = {
    "versions": {"numpy": "2.4.6", "torch": "2.13.0"},
    "data": "6eb8c35a2e853780",
    "initial weights": "ef3697b7179ea18f",
    "timing": "2e9239616159206b",
    "training": "bf08c720c70a5bb7",
    "evaluation": [1.6684390306472778, 1.4627251625061035, 1.81915283203125, 1.982147455215454],
}
