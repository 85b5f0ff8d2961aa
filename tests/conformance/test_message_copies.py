"""A write to a message changes nothing for other nodes, with either executor and after a resume."""

import numpy as np
import pytest

from decentral.launch.experiment.algorithm_traits import read_traits
from decentral.nodes.dpsgd import DPsgd
from tests.support import writing_algorithms
from tests.support.harness import arm, run
from tests.support.resumed_runs import assert_resume_is_identical

NAMES = ["Writer", "Keeper", "AsynchronousWriter", "WritingClient", "WritingMixer"]
RING = {"name": "ring"}


def make_arm(name, topology=None, **settings):
    algorithm = {"name": f"{writing_algorithms.__name__}:{name}", "settings": settings}
    return arm(
        nodes=4,
        algorithm=algorithm,
        topology=RING if name == "WritingMixer" else topology,
        fragments={"count": 1},
        compute={"time_per_round": 1.0},
    )


@pytest.mark.parametrize("name", NAMES)
def test_writes_do_not_change_the_results(name, tmp_path):
    expected = run(make_arm(name, writes=False), tmp_path / "reads").models
    assert run(make_arm(name, writes=True), tmp_path / "writes").models.tobytes() == expected.tobytes()


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("name", NAMES)
def test_writes_do_not_change_the_results_of_processes(name, processes, tmp_path):
    expected = run(make_arm(name, writes=False), tmp_path / "reads").models
    models = run(make_arm(name, writes=True), tmp_path / "writes", executor=processes).models
    assert models.tobytes() == expected.tobytes()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Writer", "Keeper", "AsynchronousWriter"])
def test_writes_do_not_reach_a_checkpoint(name, tmp_path, monkeypatch):
    assert_resume_is_identical(make_arm(name, writes=True), tmp_path, monkeypatch)


def test_summing_in_place_equals_dpsgd(tmp_path):
    summing = make_arm("Summing", RING)
    dpsgd = summing.model_copy(update={"algorithm": arm(algorithm={"name": "dpsgd"}).algorithm})
    np.testing.assert_allclose(
        run(summing, tmp_path / "a").models, run(dpsgd, tmp_path / "b").models, atol=1e-5
    )


def test_a_subclass_does_not_inherit_that_it_only_reads():
    classes = (
        DPsgd,
        writing_algorithms.WritingMixer,
        writing_algorithms.Reader,
        writing_algorithms.ChildOfReader,
    )
    assert [read_traits(cls).only_reads_messages for cls in classes] == [True, False, True, False]
