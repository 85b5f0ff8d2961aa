"""An arm uses the top-level graph, declines it, or is refused."""

from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import pytest

from decentral.errors import ConfigError
from decentral.launch.experiment.document import read_experiment
from decentral.launch.plan.advice.fairness import describe_unequal_jobs
from decentral.launch.plan.study import build_study
from decentral.nodes.gossip import ALGORITHM as GOSSIP
from tests.support.gradient_algorithms import MODULE, Pattern
from tests.support.harness import expand_with_graphs

TOP = """
name = "graphs"
nodes = 4
topology = "ring"
data = "quadratic"
train = { lr = 0.01, batch = 4, local_steps = 2 }
run.time_limit_s = 4.0
"""
DPSGD = '[[arm]]\nname = "D-PSGD"\nalgorithm = "dpsgd"\n'
NONE = 'topology = "none"\n'


@dataclass(frozen=True, kw_only=True)
class WithoutGraph(Pattern):
    topology: ClassVar[None] = None


@dataclass(frozen=True, kw_only=True)
class OptionalGraph(GOSSIP):
    pass


def format_arm(algorithm):
    return f'[[arm]]\nname = "B"\nalgorithm = "{algorithm}"\n'


def load(text, *overrides):
    return expand_with_graphs(read_experiment(Path("e.toml"), overrides, source=text))


def list_graphs(text, *overrides):
    return [arm.topology and arm.topology.name for arm in load(text, *overrides).arms]


@pytest.mark.parametrize("top", [TOP + DPSGD, 'like = "churn"\n'], ids=["needed", "inherited"])
@pytest.mark.parametrize("algorithm", ["divshare", "adpsgd", "swarm", "gossip", f"{__name__}:OptionalGraph"])
def test_an_optional_graph_must_be_stated_in_the_arm(top, algorithm):
    text = top + format_arm(algorithm)
    with pytest.raises(ConfigError, match=r'^arm "B": .*write topology = "none".*write topology = "r'):
        load(text)
    assert list_graphs(text + NONE)[-1] is None
    assert list_graphs(text + 'topology = "ring"')[-1] == "ring"


def test_a_custom_algorithm_must_declare_that_it_has_no_graph():
    text = TOP + DPSGD + format_arm(f"{MODULE}:Pattern")
    with pytest.raises(ConfigError, match=r'^arm "B": .*write topology = "none".*a field named topology'):
        load(text)
    assert list_graphs(text + NONE) == ["ring", None]
    assert list_graphs(TOP + DPSGD + format_arm(f"{__name__}:WithoutGraph")) == ["ring", None]


def test_a_swept_arm_is_refused_once():
    with pytest.raises(ConfigError) as caught:
        load(TOP + 'sweep.topology = ["ring", "complete"]\n' + DPSGD + format_arm("gossip"))
    assert len(caught.value.problems) == 1


@pytest.mark.parametrize(
    ("text", "overrides", "graphs"),
    [
        (format_arm("gossip"), [], ["ring"]),
        (format_arm("gossip") + NONE, [], [None]),
        (DPSGD + format_arm("localsgd"), ["topology=complete"], ["complete", None]),
        (DPSGD + format_arm("gossip"), ["arm.B.topology=none"], ["ring", None]),
        (DPSGD + format_arm("gossip") + NONE, ["topology=complete"], ["complete", "complete"]),
        (DPSGD + format_arm("gossip") + NONE, ["arm.B.topology=complete"], ["ring", "complete"]),
        (
            'sweep.topology = ["ring", "complete"]\n' + DPSGD + format_arm("gossip") + NONE,
            [],
            ["ring", "complete", None],
        ),
    ],
)
def test_the_most_specific_graph_wins(text, overrides, graphs):
    assert list_graphs(TOP + text, *overrides) == graphs


PLAIN = TOP.replace('topology = "ring"\n', "").replace("nodes = 4", "nodes = 9")


@pytest.mark.parametrize(
    ("lines", "graph", "degree"),
    [
        ('algorithm = "swift"', "regular", 4),
        ('algorithm = "shatter"', "vn_regular", 4),
        ('algorithm = { name = "teleportation", active = 4 }', "regular", 2),
        ('algorithm = "epidemic"\ntopology = "epidemic"', "epidemic", 4),
        ('algorithm = "epidemic"\ntopology.degree = 2', "regular", 2),
    ],
)
def test_the_default_graph_and_degree(lines, graph, degree):
    (job,) = build_study(load(PLAIN + lines)).jobs
    assert (job.arm.topology.name, job.arm.topology.settings["degree"]) == (graph, degree)


def test_keys_without_a_name_affect_only_algorithms_that_need_a_graph():
    assert list_graphs(PLAIN + "topology.degree = 2\n" + DPSGD + format_arm("divshare")) == ["regular", None]
    with pytest.raises(ConfigError, match="no algorithm needs a graph"):
        load(PLAIN + "topology.degree = 2\n" + format_arm("divshare"))


def test_a_stored_run_that_ignored_its_graph_keeps_its_jobs_and_its_warning():
    experiment = load(TOP + DPSGD + format_arm("swarm") + NONE)
    study = build_study(experiment.model_copy(update={"ignored_topologies": {"B": "ring"}}))
    (warning,) = describe_unequal_jobs(study.jobs, study.experiment)
    assert 'any node in "B" despite topology = "ring"' in warning
