"""Helpers to give synthetic runs evaluations at chosen times."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd

from decentral.results.reading.evaluations import mark_undefined
from decentral.results.reading.run_data import Run
from tests.support.synthetic_run import SyntheticRun, edit, write_lines

STEP_S, INSTANTS = 1.25, 5


def make_evaluations(times: dict[int, list[tuple[float, float]]]) -> pd.DataFrame:
    """Return the evaluation table of one job, given each node's (time, metric value) pairs."""
    rows = [
        {"node": node, "round": k, "finished": k, "time_s": time, "score": score, "total_bytes": 10 * time}
        for node, pairs in times.items()
        for k, (time, score) in enumerate(pairs)
    ]
    frame = pd.DataFrame(rows).assign(
        seed=1, split="test", final=False, samples=1.0, test_loss=0.0, trained_score=np.nan, made_bytes=np.nan
    )
    arms = pd.Categorical(["mosaic"] * len(rows), ["mosaic", "el"], ordered=True)
    return mark_undefined(frame.assign(arm=arms, instant=False))


def with_evaluations(run: Run, frame: pd.DataFrame, nodes: int) -> Run:
    jobs = tuple(replace(job, nodes=nodes) for job in run.jobs)
    return replace(run, evaluations=frame, jobs=jobs, averages=run.averages.iloc[:0])


def rewrite_with_common_instants(folder: Path, spec: SyntheticRun) -> Path:
    """Rewrite the logs in ``folder`` as if all nodes had been evaluated at the same times."""
    for index, arm in enumerate(spec.arms):
        for log in (folder / f"arm-{index}").glob("seed-*/nodes/*.jsonl"):
            lines = [json.loads(line) for line in log.read_text().splitlines()]
            node, seed = lines[0]["node"], lines[0]["seed"]
            evaluation = {**next(line for line in lines if line["event"] == "evaluation"), "instant": True}
            last = max(line.get("round", 0) for line in lines)
            lines = [line for line in lines if line["event"] != "evaluation" or line["final"]]
            before = -1
            for k in range(INSTANTS):
                finished = int(k * STEP_S / arm.period(node, spec) + 1e-9)
                if before < finished <= last:  # A node whose model is unchanged logs no evaluation.
                    score = arm.score(node, spec.nodes, finished, seed)
                    now = {"round": finished, "time_s": k * STEP_S, "test_acc": score}
                    lines.append({**evaluation, **now})
                before = finished
            write_lines(log, lines)
        for log in (folder / f"arm-{index}").glob("seed-*/metrics.jsonl"):
            # This log has the rounds 0, 5, 10, ...
            edit(
                log, lambda line: line.update(time_s=line["round"] / 5 * STEP_S) if "round" in line else None
            )
    return folder
