"""Build runs in memory from tables that are small enough to check by hand. Arms are named a, b, c, ..."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd

from decentral.results.reading.run_data import FIELDS, LINK_COUNTERS, Job, Metric, Network, Run

INF = math.inf
NAN = math.nan
ARM_NAMES = "abcdefghijkl"
RMSE = Metric("rmse", higher_is_better=False)

_ARMS = pd.CategoricalDtype(list(ARM_NAMES), ordered=True)
_DEFAULTS = {
    "arm": "a",
    "seed": 1,
    "split": "test",
    "reason": "done",
    "samples": 10.0,
    "instant": True,
    **dict.fromkeys(("node", "to", "round"), 0),
    **dict.fromkeys(("final", "undefined", "left_out"), False),
}


def make_table(kind, columns="", *rows, **constants):
    """Return a table of events. ``columns`` has the names of the values in a row, separated by spaces.

    The other fields of this ``kind`` of event come from ``constants``, or have a default.
    """
    names = ["arm", "seed", *FIELDS[kind]]
    if kind == "evaluation":
        names += ["undefined", "left_out"]
    defaults = {name: _DEFAULTS.get(name, NAN) for name in names}
    if kind == "links":
        defaults |= dict.fromkeys(LINK_COUNTERS, 0)
    values = {name: [value] * len(rows) for name, value in (defaults | constants).items()}
    for position, name in enumerate(columns.split()):
        values[name] = [row[position] for row in rows]
    table = {name: np.array(column, type(defaults.get(name, NAN))) for name, column in values.items()}
    table["arm"] = pd.Categorical(values["arm"], dtype=_ARMS)
    if kind == "evaluation":
        table["finished"] = table["round"]
    return pd.DataFrame(table)


def make_job(arm="a", seed=1, nodes=2, **fields):
    """Return a job that is complete, unless ``fields`` say otherwise."""
    return replace(Job(arm, seed, "job", "done", nodes=nodes, found=nodes, ended=nodes), **fields)


_EMPTY_NETWORK = Network({}, *map(make_table, ("uplink", "links", "transfer", "server_uplink")))
_EMPTY_RUN = Run(
    folder=Path("hand-made"),
    manifest={"state": "done"},
    resolved={},
    metric=Metric("acc", higher_is_better=True),
    jobs=(make_job(),),
    rounds=make_table("round"),
    evaluations=make_table("evaluation"),
    averages=make_table("average"),
    ends=make_table("end"),
    away=make_table("away"),
    leakage=make_table("leakage"),
    network=_EMPTY_NETWORK,
    fidelity=(),
    problems=(),
)


def make_network(**parts):
    """Return network logs that are empty, apart from ``parts``."""
    return replace(_EMPTY_NETWORK, **parts)


def make_run(*jobs, **parts):
    """Return a run that is empty, apart from ``parts``. By default, it has one job with two nodes."""
    return replace(_EMPTY_RUN, jobs=jobs or _EMPTY_RUN.jobs, **parts)


def list_arms(**settings):
    """Return the contents of resolved.json for arms with the given ``settings``."""
    return {"arms": [{"name": arm, **tables} for arm, tables in settings.items()]}


def make_curve_run(curves, *, target=0.5, megabytes=None, **parts):
    """Return a finished run from ``curves``, which has a list with one learning curve per seed for each arm.

    Every round takes one second and is evaluated. The two nodes of the k-th arm lie k / 64 below and above
    the curve, and the averaged model lies 0.05 above it. ``megabytes`` has an arm's mean traffic per node and
    round, which is 1 by default.
    """
    jobs = []
    node_rows = []
    average_rows = []
    for number, (arm, seeds) in enumerate(curves.items(), 1):
        size = 1e6 * (megabytes or {}).get(arm, 1)
        for seed, curve in enumerate(seeds, 1):
            jobs.append(make_job(arm, seed))
            points = [(t, False) for t in range(len(curve))] + [(len(curve) - 1, True)]
            for t, final in points:
                common = (arm, seed, t, t, final, not final)
                average_rows.append((*common, curve[t] + 0.05))
                node_rows.append((*common, curve[t] - number / 64, 0, 0.5 * size * t))
                node_rows.append((*common, curve[t] + number / 64, 1, 1.5 * size * t))
    columns = "arm seed round time_s final instant score"
    node_columns = f"{columns} node total_bytes"
    tables = {
        "evaluations": make_table("evaluation", node_columns, *node_rows),
        "averages": make_table("average", columns, *average_rows, models=2),
        "rounds": make_table("round", node_columns, *node_rows),
        "resolved": {"target": target},
    }
    return make_run(*jobs, **(tables | parts))


def list_texts(table):
    """Return the texts of a formatted table, row by row."""
    return [[cell.text for cell in row] for row in table.rows]


def assert_columns(table, **expected):
    """Check that the named columns of a data frame have the ``expected`` numbers, which may be NaN."""
    for name, values in expected.items():
        actual = table[name].to_numpy(dtype=np.float64)
        np.testing.assert_allclose(actual, np.array(values, np.float64), err_msg=name, strict=True)
