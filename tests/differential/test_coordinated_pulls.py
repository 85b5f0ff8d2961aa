"""The example with a coordinator equals a NumPy loop over the ends of the nodes' rounds."""

import shutil

import numpy as np
import pytest

from tests.differential import plain_methods as plain
from tests.differential.test_examples import (
    TOLERANCE,
    read_models,
    read_results,
    resume_arms,
    run_arms,
    write_task,
)
from tests.support.paths import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

DURATIONS_S = [1.0, 1.013, 1.029, 1.047, 1.061, 1.083]
"""No two rounds end at the same time, and the fastest node ends during the slowest node's last round."""
ARM = {
    "name": "pulls",
    "algorithm": "coordinated_pulls:CoordinatedPulls",
    "timeline": [{"from_s": 0, "nodes": [i], "compute_factor": s} for i, s in enumerate(DURATIONS_S) if i],
}


def pull_in_order():
    """A source is always training when it is pulled, so it answers with the model of its last round."""
    x = plain._start()
    order, running = list(range(plain.NODES)), set(range(plain.NODES))
    ends = sorted(((t + 1) * s, i, t) for i, s in enumerate(DURATIONS_S) for t in range(plain.ROUNDS))
    for _, i, t in ends:
        for lr, batch in plain._steps(i, t):
            x[i] -= lr * plain._gradient(x[i], batch)
        sources = [j for j in order if j in running - {i}][:2]
        order = [j for j in order if j not in sources] + sources
        x[i] = x[[i, *sources]].mean(axis=0)
        if t == plain.ROUNDS - 1:
            running.remove(i)
    return x


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pulls")
    write_task(folder)
    shutil.copy(ROOT / "examples/coordinated_pulls/coordinated_pulls.py", folder)
    return folder


@pytest.fixture(scope="module")
def inline(folder):
    return run_arms(folder, [ARM], "inline", checkpoint={"every": 2})


def test_the_example_equals_its_reference(inline):
    np.testing.assert_allclose(read_models(inline, "pulls"), pull_in_order(), atol=TOLERANCE)


@pytest.mark.linux
def test_processes_and_a_resumed_job_give_the_same_bits(folder, inline):
    expected = read_results(inline, ["pulls"])
    assert read_results(run_arms(folder, [ARM], "processes"), ["pulls"]) == expected
    assert read_results(resume_arms(inline.folder, ["pulls"]), ["pulls"]) == expected
