"""The traffic until the target and the best evaluation are right if nodes finish at different times."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import pytest

from decentral.results.analysis.compare import summarize_curves
from decentral.results.analysis.target_times import traffic_to_target
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run
from tests.support.synthetic_run import LogEvent, SyntheticArm, SyntheticRun, write_lines


def make_run(
    folder: Path, ends_s: list[list[float]], scores: dict[int, float], *, instant: bool, higher: bool = True
) -> Run:
    """Return a job whose node i finishes its rounds at ``ends_s[i]`` and sends 100 bytes in each round.

    All nodes are evaluated after the rounds in ``scores``. A node's last round has the final evaluation. With
    ``instant``, the other evaluations are at the common time 1 s times the round.
    """
    arms = (SyntheticArm(name="a"),)
    SyntheticRun(arms=arms, seeds=(1,), nodes=len(ends_s), higher_is_better=higher).write(folder)
    (folder / "arm-0/seed-1/metrics.jsonl").unlink()
    for node, times in enumerate(ends_s):
        header = {"event": "header", "v": 1, "metric": "acc", "higher_is_better": higher}
        events: list[LogEvent] = []
        for t, time_s in enumerate([0.0, *times]):
            state = {"node": node, "round": t, "time_s": time_s, "total_bytes": 100 * t}
            events += [{"event": "round", **state}] * (t > 0)
            final = t == len(times)
            if t in scores:
                result = {"split": "test", "samples": 10, "test_acc": scores[t], "final": final}
                common = {"instant": True, "time_s": float(t)} if instant and not final else {}
                events.append({"event": "evaluation", **state, **result, **common})
        end = {"event": "end", **state, "reason": "done"}
        write_lines(folder / f"arm-0/seed-1/nodes/{node:03}.jsonl", [header, *events, end])
    return read_run(folder)


def find_costs(run: Run, target: float) -> list[float]:
    return list(traffic_to_target(run, target).loc[0, ["below_s", "time_s", "below_bytes", "bytes"]])


ENDS_S = [[0.9, 1.2, 1.4, 1.5], [0.9, 1.3, 1.6, 1.8]]


@pytest.mark.parametrize("instant", [True, False])
def test_nodes_that_finish_later_count_their_current_round(tmp_path: Path, instant: bool) -> None:
    run = make_run(tmp_path, ENDS_S, {0: 0.1, 1: 0.5, 4: 0.9}, instant=instant)
    below_s = 1.0 if instant else 0.9
    # At 1.5 s, the mean is (0.9 + 0.5) / 2. Node 0 has finished round 4, and node 1 is in round 3.
    assert find_costs(run, 0.7) == [below_s, 1.5, 100, (400 + 300) / 2]
    assert find_costs(run, 0.9) == [below_s, 1.8, 100, 400]
    assert find_costs(run, 0.5) == [0, below_s, 0, 100]
    assert find_costs(run, 1.0) == [1.8, math.inf, 400, math.inf]


def test_nodes_between_two_evaluations_count_their_current_round(tmp_path: Path) -> None:
    ends_s = [[1.0, 2.0, 3.0, 4.0], [1.5, 3.0, 4.5, 6.0]]
    run = make_run(tmp_path, ends_s, {0: 0.1, 2: 0.5, 4: 0.9}, instant=False)
    # At 2 s, the mean is (0.5 + 0.1) / 2. Node 1 is in round 2, and its latest evaluation is from 0 s.
    assert find_costs(run, 0.3) == [0, 2.0, 0, 200]


@pytest.mark.parametrize(
    ("higher", "final", "best"), [(True, 0.9, 0.9), (True, 0.2, 0.5), (False, 0.2, 0.2), (False, 0.9, 0.5)]
)
def test_the_best_evaluation_includes_the_final_result(
    tmp_path: Path, higher: bool, final: float, best: float
) -> None:
    run = make_run(tmp_path, ENDS_S, {0: 0.1, 1: 0.5, 4: final}, instant=True, higher=higher)
    assert summarize_curves(run)["node_avg_best"].tolist() == [best]
    # The final result of one node is not a result of the job.
    rows = run.evaluations
    unfinished = replace(run, evaluations=rows[~(rows["final"] & (rows["node"] == 1))])
    assert summarize_curves(unfinished)["node_avg_best"].tolist() == [0.5]
