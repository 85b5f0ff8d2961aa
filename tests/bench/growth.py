"""Measure how the CPU time of a run grows with its size: ``python -m tests.bench.growth [CASE ...]``.

Each case runs the command ``decentral run`` at three sizes: the least possible, a small one, and ten times
the small one. The first time is the start, which is subtracted from the other two. Their ratio should be at
most 13. The times are user plus system time, including child processes.

The commands run in this process after a warm-up, so that the noise of imports does not hide the growth. The
two short times are medians of three. The large run should take at least 10 s, so raise ``--scale`` on a
faster machine.
"""

from __future__ import annotations

import argparse
import os
import random
import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import NamedTuple

from tests.support.user_programs import call_in_this_process

MAX_RATIO = 13
MIN_LARGE_S = 10
COMMON = """
name = "growth"
seeds = [1]
data = { name = "quadratic", d = 2000, rows = 32, correlation = "none" }
train.lr = 0.01
train.batch = 1
train.local_steps = 1
run.save_models = false
"""


def describe_rounds(rounds: int) -> str:
    return f"""
    nodes = 12
    algorithm = "dpsgd"
    network = "star"
    run.max_rounds = {rounds}
    run.test_after = 10
    """


def describe_backlog(rounds: int) -> str:
    """Return an experiment whose stragglers enqueue more messages than their links can send."""
    return f"""
    nodes = 12
    algorithm = {{ name = "adpsgd_pingpong", pings = 3, queue = "backlog" }}
    network = {{ name = "star", fast_mbps = 20, latency_ms = 1, stragglers = 6 }}
    compute.time_per_round = 0.02
    run.time_limit_s = {0.02 * rounds}
    run.test_after = 1000
    """


def describe_nodes(nodes: int) -> str:
    return f"""
    nodes = {nodes}
    train.mode = "none"
    algorithm = {{ name = "gossip", period_s = 1.0 }}
    network = {{ name = "star", fast_mbps = 1.0 }}
    run.time_limit_s = 3.0
    """


def describe_churn(nodes: int) -> str:
    """Return an experiment in which each node goes offline once."""
    rng = random.Random(1)
    periods = [format_period(node, rng.uniform(0, 2.5), 0.4, "away") for node in range(nodes)]
    return describe_nodes(nodes) + "".join(periods)


def describe_fragments(fragments: int) -> str:
    return f"""
    nodes = 12
    algorithm = "mosaic"
    fragments.count = {fragments}
    network = "star"
    run.max_rounds = 6
    """


def describe_outages(outages: int) -> str:
    """Return an experiment with 100 nodes, which take turns to lose their links or to go offline."""
    step_s = 3.0 / outages
    keys = "cut", "away", "away"
    periods = [format_period(k % 100, k * step_s, 5 * step_s, keys[k % 3]) for k in range(outages)]
    return describe_nodes(100) + "".join(periods)


def describe_arms(arms: int) -> str:
    tables = [f'[[arm]]\nname = "arm {k}"\ntrain.lr = {0.01 / (k + 1)}\n' for k in range(arms)]
    return describe_rounds(3) + "".join(tables)


def format_period(node: int, from_s: float, duration_s: float, key: str) -> str:
    times = f"from_s = {from_s}\nuntil_s = {from_s + duration_s}"
    return f"[[timeline]]\nnodes = [{node}]\n{times}\n{key} = true\n"


class Case(NamedTuple):
    """A function that returns the experiment of a given size, the least size and the small size."""

    describe: Callable[[int], str]
    least: int
    small: int


CASES = {
    "rounds": Case(describe_rounds, 1, 160),
    "backlog": Case(describe_backlog, 2, 130),
    "nodes": Case(describe_nodes, 4, 320),
    "churn": Case(describe_churn, 4, 185),
    "fragments": Case(describe_fragments, 1, 99),
    "outages": Case(describe_outages, 1, 1500),
    "arms": Case(describe_arms, 1, 6),
}


def measure_cpu_s(experiment: str) -> float:
    """Return the CPU time of a run of ``experiment``, without its report."""
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "experiment.toml")
        path.write_text(COMMON + experiment)
        options = "--executor", "inline", "--cores", "1", "--no-report", "--out", folder
        before_s = sum(os.times()[:4])
        call_in_this_process(Path(folder), "run", path, *options)
        return sum(os.times()[:4]) - before_s


def measure_case(case: Case, scale: float) -> str:
    """Return a line with the times of ``case`` and their ratio."""
    small = round(scale * case.small)
    start_s = median(measure_cpu_s(case.describe(case.least)) for _ in range(3))
    # The start includes the least size, so the other two runs add it to their sizes.
    small_s = median(measure_cpu_s(case.describe(case.least + small)) for _ in range(3)) - start_s
    large_s = measure_cpu_s(case.describe(case.least + 10 * small)) - start_s
    ratio = large_s / small_s
    line = f"start {start_s:.2f} s, {small} add {small_s:.2f} s, {10 * small} add {large_s:.2f} s"
    line += f"; ratio {ratio:.1f}"
    if ratio > MAX_RATIO:
        line += f", above {MAX_RATIO}"
    if large_s < MIN_LARGE_S:
        line += "; too short, raise --scale"
    return line


def main() -> None:
    """Print a line for each case."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cases", nargs="*", default=[*CASES], help=f"any of {', '.join(CASES)}")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the sizes")
    options = parser.parse_args()
    if unknown := set(options.cases) - set(CASES):
        parser.error(f"there is no case {min(unknown)}; choose from {', '.join(CASES)}")
    measure_cpu_s(describe_rounds(1))
    for name in options.cases:
        print(f"{name}: {measure_case(CASES[name], options.scale)}", flush=True)


if __name__ == "__main__":
    main()
