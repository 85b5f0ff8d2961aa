"""Updates the reference results of ``decentral doctor``: ``python -m tests.regression.doctor``."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from decentral.launch.hosts import reference_results
from decentral.launch.hosts.reference_run import run_reference
from decentral.training.randomness.initialization import is_reference_platform

_HEADER = '''\
"""The results that ``decentral doctor`` expects. ``python -m tests.regression.doctor`` writes this file."""

from typing import Any

'''


def format_module(results: Mapping[str, Any]) -> str:
    """Return the text of the module that stores ``results``."""
    entries = "".join(f"    {json.dumps(key)}: {json.dumps(value)},\n" for key, value in results.items())
    return f"{_HEADER}REFERENCE: dict[str, Any] = {{\n{entries}}}\n"


def main() -> None:
    """Run the reference experiment, store its results and print what changed."""
    if not is_reference_platform():
        sys.exit("Nothing was stored, because the reference must come from x86-64 Linux with AVX2.")
    results = run_reference().results
    changed = [key for key, value in results.items() if reference_results.REFERENCE.get(key) != value]
    Path(reference_results.__file__).write_text(format_module(results), encoding="utf-8")
    print(f"Stored the results in {reference_results.__file__}. Changed: {', '.join(changed) or 'nothing'}")


if __name__ == "__main__":
    main()
