"""Updates the stored results of the regression test: ``python -m tests.regression [CASE ...]``."""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from pathlib import Path

from tests.regression.cases import CASES, Match
from tests.regression.platforms import describe_platform, match_platform
from tests.regression.runs import CHECKOUT, RESULTS, Workspace
from tests.regression.summaries import compare, format_summary, summarize


def main() -> None:
    """Run the cases, store their summaries and print what changed."""
    parser = argparse.ArgumentParser(prog="python -m tests.regression", description="Update stored results.")
    parser.add_argument("cases", nargs="*", metavar="CASE", help="the cases to update (default: all)")
    names = [*dict.fromkeys(parser.parse_args().cases)] or [*CASES]
    if unknown := [name for name in names if name not in CASES]:
        parser.error(f"unknown cases: {', '.join(unknown)}; choose from {', '.join(CASES)}")
    print(f"Running {len(names)} cases with the code in {CHECKOUT}", flush=True)
    platform = describe_platform()
    with tempfile.TemporaryDirectory(prefix="regression-") as scratch:
        workspace = Workspace(Path(scratch, "work"), Path(scratch, "cache"))
        if errors := workspace.run([CASES[name] for name in names], "--executor", "inline"):
            sys.exit(f"Nothing was stored, because {', '.join(errors)} failed: {next(iter(errors.values()))}")
        summaries = {name: summarize(workspace.job_folder(CASES[name]), platform) for name in names}
    RESULTS.mkdir(parents=True, exist_ok=True)
    for name, summary in summaries.items():
        path = RESULTS / f"{name}.json"
        if path.exists():
            stored = json.loads(path.read_text(encoding="utf-8"))
            match = match_platform(stored["platform"], platform)
            for line in compare(CASES[name], stored, summary, match):
                print(f"{name}: {line}")
            if match < Match.CPU:
                print(f"{name}: was stored on another platform")
        path.write_text(format_summary(summary), encoding="utf-8")
    print(f"Stored {len(names)} results in {RESULTS}")


if __name__ == "__main__":
    main()
