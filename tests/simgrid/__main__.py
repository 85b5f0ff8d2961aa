"""Compute the finish times of random transfers with SimGrid, and compare them with decentral's.

    python -m tests.simgrid              # store the results for tests/unit/network/test_simgrid.py
    python -m tests.simgrid --seeds 20   # compare 20 times as many cases, and store nothing

This script needs g++ and SimGrid 3.32 (the Debian package libsimgrid-dev).
"""

from __future__ import annotations

import argparse
import json

from decentral import NS_PER_S
from tests.simgrid.cases import RESULTS, build_model, draw_cases, emulate_finish_times
from tests.simgrid.driver import Request, build_driver, simulate

PURE_MAX_MIN = (
    "network/model:CM02",  # no correction factors for bandwidth and latency
    "network/crosstraffic:0",  # no acknowledgments
    "maxmin/precision:1e-12",
    "surf/precision:1e-13",
)
"""SimGrid's settings for max-min sharing.

The networks have no latency. SimGrid therefore gives all flows the same weight, and applies no TCP window.
"""


def main() -> None:
    """Simulate all cases, and print the largest difference from decentral."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int)
    seeds = parser.parse_args().seeds
    cases = [case for seed in range(seeds or 1) for case in draw_cases(seed)]
    differences = []
    with build_driver() as program:
        for case in cases:
            requests = [Request(*transfer) for transfer in case["transfers"]]
            ends_s = simulate(program, build_model(case), requests, PURE_MAX_MIN).ends_s
            case["simgrid_ns"] = [round(end_s * NS_PER_S, 1) for end_s in ends_s]
            for ours, theirs in zip(emulate_finish_times(case), case["simgrid_ns"], strict=True):
                differences.append((round(abs(ours - theirs), 1), case["name"]))
    if seeds is None:
        lines = [json.dumps(case, separators=(",", ":")) + "\n" for case in cases]
        RESULTS.write_text("".join(lines), encoding="utf-8")
    largest_ns, name = max(differences)
    counts = {"cases": len(cases), "transfers": len(differences)}
    print(json.dumps({**counts, "largest_difference_ns": largest_ns, "in_case": name}))


if __name__ == "__main__":
    main()
