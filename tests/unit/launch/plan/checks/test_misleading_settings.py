"""Settings whose results would mislead are refused, and the line that the error names gives right results."""

import json
import math
import sys
from dataclasses import dataclass
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.plan.study import load_study_file
from decentral.nodes.divshare import DivShare
from decentral.training.randomness.rng_state import RngScope
from tests.support.harness import list_note_texts

BASE = """
name = "misleading"
nodes = 4
train = { lr = 0.1, batch = 4, local_steps = 1, compile = false }
run.max_rounds = 3
run.test_after = 1
"""
QUADRATIC = 'data = "quadratic"\n'
MEDIAN = 'mix = "tests.support.random_experiments:median"\n'
ADVERSARY = 'adversaries = { count = 1, attack = "sign_flip" }\n'
RING = np.roll(np.eye(4), 1, axis=0) + np.roll(np.eye(4), -1, axis=0)


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("misleading_model", None)


def load(lines, *overrides):
    Path("e.toml").write_text(BASE + lines, encoding="utf-8")
    return load_study_file(Path("e.toml"), overrides)


def find_problem(lines, *overrides):
    with pytest.raises(ConfigError) as caught:
        load(lines, *overrides)
    (problem,) = caught.value.problems
    return problem


# The number of fragments


@dataclass(frozen=True, kw_only=True)
class OwnDivShare(DivShare):
    recipients: int = 2


@pytest.mark.parametrize(
    ("lines", "count"),
    [
        ('algorithm = "mosaic"', 16),
        ('algorithm = "shatter"', 16),
        ('algorithm = "divshare"', 10),
        (f'algorithm = "{__name__}:OwnDivShare"', 10),
        ('algorithm = "epidemic"', 1),
        ('algorithm = "mosaic"\nfragments.count = 1', 1),
        ('algorithm = "mosaic"\nfragments.map = "per_layer"', 2),
    ],
)
def test_a_fragmenting_algorithm_has_fragments_by_default(lines, count):
    (job,) = load('data = { name = "quadratic", d = 40 }\n' + lines).jobs
    assert job.arm.fragments.count == job.world.fragmenter.count == count


@pytest.mark.parametrize(("fragment_map", "count"), [("per_tensor", 3), ("global", 6), ("contiguous", 6)])
def test_a_tiny_model_gets_as_many_fragments_as_its_map_can_fill(fragment_map, count):
    """The model has two tensors with three parameters each."""
    lines = f'data = {{ name = "quadratic", d = 6 }}\nalgorithm = "mosaic"\nfragments.map = "{fragment_map}"'
    assert load(lines).jobs[0].arm.fragments.count == count


def test_the_layers_of_yoga_are_the_tensors_by_default():
    (job,) = load('data = "digits"\nalgorithm = "yoga"').jobs
    sizes = [math.prod(shape) for _, shape in job.world.outline.shapes]
    layers = job.world.fragmenter.split(sizes)
    assert len(sizes) > 1
    assert [layers.slice(k).stop - layers.slice(k).start for k in range(len(layers))] == sizes


def test_each_swept_algorithm_gets_its_own_number_of_fragments():
    jobs = load('data = "digits"\nsweep.algorithm = ["epidemic", "mosaic", "divshare"]').jobs
    assert [job.arm.fragments.count for job in jobs] == [1, 16, 10]


# Robust aggregation

REJOINING = 'timeline = [{ from_s = 1.0, until_s = 2.0, nodes = [1], away = true, returns_with = "MODEL" }]\n'


@pytest.mark.parametrize(
    ("line", "remedy", "expected"),
    [
        ("run.merge_at_end = true\n", "", "remove run.merge_at_end"),
        (REJOINING.replace("MODEL", "neighbor"), REJOINING.replace("MODEL", "fresh"), 'use "own" or "fresh"'),
    ],
    ids=["merge", "rejoin"],
)
def test_no_model_of_an_adversary_may_bypass_the_robust_rule(line, remedy, expected):
    arm = QUADRATIC + 'algorithm = "epidemic"\ntopology = "complete"\n'
    assert find_problem(arm + MEDIAN + ADVERSARY + line).endswith(expected)
    for lines in (MEDIAN + ADVERSARY + remedy, MEDIAN + line, ADVERSARY + line):
        assert len(load(arm + lines).jobs) == 1


# Graphs

GRAPH = QUADRATIC + 'algorithm = "dpsgd"\ntopology = { name = "edges", path = "graph" }\n'
WEIGHTS, DIRECTIONS = "graph has unequal weights,", "edges in only one direction"
CYCLE = nx.cycle_graph(4, nx.DiGraph)


def format_matrix(matrix):
    return "\n".join(" ".join(map(str, row)) for row in matrix)


@pytest.mark.parametrize(
    ("text", "finding"),
    [
        ("0 1 0.1\n1 2 0.2\n2 3 0.1\n3 0 0.2", WEIGHTS),
        ("0 1 5\n1 2\n2 3\n3 0", WEIGHTS),
        ("0 1 {'weight': 5}\n1 2 {}\n2 3 {}\n3 0 {}", WEIGHTS),
        (format_matrix(0.05 * RING + 0.9 * np.eye(4)), WEIGHTS),
        ("sender,receiver\n0,1\n1,2\n2,3\n3,0", f"4 {DIRECTIONS}"),
        ("0 1\n1 0\n1 2\n2 3\n3 0", f"3 {DIRECTIONS}"),
        ("\n".join(nx.generate_graphml(CYCLE)), f"4 {DIRECTIONS}"),
        (json.dumps(nx.node_link_data(CYCLE, edges="edges")), f"4 {DIRECTIONS}"),
    ],
    ids=["edges", "one weight", "braces", "diagonal", "header", "one reverse", "GraphML", "JSON"],
)
def test_the_user_decides_what_weights_and_directions_mean(text, finding):
    Path("graph").write_text(text, encoding="utf-8")
    problem = find_problem(GRAPH)
    assert finding in problem
    assert "use_weights = true" in problem
    assert "use_weights = false" in problem
    study = load(GRAPH, "topology.use_weights=false")
    assert [study.jobs[0].world.topology.targets(i, 0, 0) for i in range(4)] == [(1, 3), (0, 2)] * 2
    assert list_note_texts(study) == []


@pytest.mark.parametrize(
    "text",
    [
        "source,target\n0,1\n1,2\n2,3\n3,0",
        "0 1 7\n1 2 7\n2 3 7\n3 0 7",
        "4\n0 1\n0 3\n1 0\n1 2\n2 1\n2 3\n3 0\n3 2",
        "0 1 3\n1 2 0\n2 3 1\n3 0 2",
        format_matrix(RING + np.eye(4)),
        "\n".join(nx.generate_gml(nx.DiGraph(RING))),
    ],
    ids=["undirected", "equal weights", "both directions", "neighbor lists", "self-loops", "GML"],
)
def test_a_plain_graph_needs_no_decision(text):
    Path("graph").write_text(text, encoding="utf-8")
    assert list_note_texts(load(GRAPH)) == []


@pytest.mark.parametrize(
    ("override", "cause"),
    [("algorithm=epidemic", 'algorithm "epidemic" has its own weights'), (MEDIAN, "the rule in mix")],
    ids=["algorithm", "mix"],
)
def test_an_arm_cannot_ask_for_weights_that_it_ignores(override, cause):
    np.savetxt("graph", 0.05 * RING + 0.9 * np.eye(4))
    assert list_note_texts(load(GRAPH, "topology.use_weights=true")) == []
    problem = find_problem(GRAPH, "topology.use_weights=true", override)
    assert cause in problem
    assert problem.endswith("set topology.use_weights = false in this arm")


def test_a_directed_graph_suits_an_algorithm_with_its_own_weights():
    np.savetxt("graph", 0.1 * np.roll(np.eye(4), 1, axis=0) + 0.9 * np.eye(4))
    (job,) = load(GRAPH, "topology.use_weights=true", "algorithm=epidemic").jobs
    assert [job.world.topology.targets(i, 0, 0) for i in range(4)] == [(1,), (2,), (3,), (0,)]


def test_a_mixing_matrix_needs_a_weighted_graph():
    problem = find_problem(GRAPH, "topology=tests.support.weighted_graphs:Unrelated")
    assert "Unrelated.mixing_matrix would be ignored" in problem
    assert "derive the class from decentral.topology.weights.WeightedGraph" in problem


# The user's model and samples

MODEL = """import numpy as np
import torch
from torch import nn
from decentral import task


def make():
    with torch.random.fork_rng():
        torch.manual_seed(7)
        fixed = nn.Linear(64, 8)
    LINE
    return nn.Sequential(nn.Flatten(), fixed, nn.Linear(8, 10))


class Noisy(list):
    def __getitem__(self, index):
        return x[index] + np.random.rand(64), y[index]


x, y = np.eye(64), np.arange(64) % 10
TASK = task(model=make, train=(x, y), test=(x, y))
AUGMENTED = task(model=make, train=Noisy(y), test=(x, y))
BOTH = task(model=make, train=Noisy(y), test=(x, y), train_unaugmented=(x, y))
"""
OWN_TASK = 'algorithm = "dpsgd"\ntopology = "ring"\ndata = "misleading_model:TASK"\n'


def write_model(line="pass"):
    Path("misleading_model.py").write_text(MODEL.replace("LINE", line), encoding="utf-8")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "overrides"),
    [
        ("torch.manual_seed(0)", ['data={name="digits", model="misleading_model:make"}']),
        ("torch.manual_seed(0)", []),
        ("torch.seed()", []),
        ("torch.default_generator.manual_seed(42)", ["train.momentum=0.5", "train.optimizer_state=exchange"]),
    ],
)
def test_a_model_that_sets_the_seed_is_refused_with_the_line(line, overrides):
    write_model(line)
    problem = find_problem(OWN_TASK, *overrides)
    assert "(misleading_model.py, line 11)" in problem
    assert "torch.random.fork_rng" in problem


DRAWN_MODEL = """import random
import numpy as np
import torch
from decentral import task


def make():
    module = torch.nn.Linear(4, 2, bias=False)
    SEEDING
    module.weight.data = torch.tensor(WEIGHTS).float().view(2, 4)
    return module


data = np.eye(4), np.arange(4) % 2
TASK = task(model=make, train=data, test=data)
"""
FROM_NUMPY = "np.random.rand(8)"
FROM_PYTHON = "[random.random() for _ in range(8)]"


def write_drawn_model(seeding, weights):
    """Write the model, and return whether two seeds give it equal weights in plain PyTorch."""
    text = DRAWN_MODEL.replace("SEEDING", seeding).replace("WEIGHTS", weights)
    Path("misleading_model.py").write_text(text, encoding="utf-8")
    namespace = {}
    exec(text, namespace)
    models = []
    for seed in (1, 2):
        with RngScope(seed):
            models.append(namespace["make"]().weight.tolist())
    return models[0] == models[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seeding", "weights", "advice"),
    [
        ("np.random.seed(0)", FROM_NUMPY, "np.random.default_rng"),
        ("np.random.seed(0); random.seed(0)", FROM_PYTHON, "random.Random"),
        (f"np.random.seed(0); drawn = {FROM_NUMPY}", "drawn", "np.random.default_rng"),
        ("rng = np.random.default_rng(0)", "rng.random(8)", "np.random.randint"),
        ("rng = random.Random(0)", "rng.sample(range(99), 8)", "random.getrandbits"),
    ],
)
def test_another_seed_is_refused_if_it_makes_all_initial_models_equal(seeding, weights, advice):
    assert write_drawn_model(seeding, weights)
    problem = find_problem(OWN_TASK)
    assert (problem.key, problem.value) == ("data.name", '"misleading_model:TASK"')
    assert "(misleading_model.py, line 9)" in problem
    assert advice in problem.advice


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seeding", "weights", "are_equal"),
    [
        ("np.random.seed(0)", f"{FROM_NUMPY} + module.weight.detach().numpy().ravel()", False),
        ("random.seed(0)", FROM_NUMPY, False),
        ("rng = np.random.default_rng(np.random.randint(2**31))", "rng.random(8)", False),
        (f"np.random.seed(0); module.register_buffer('fixed', torch.tensor({FROM_NUMPY}))", "[0] * 8", True),
    ],
)
def test_another_seed_is_allowed_if_it_does_not_decide_all_weights(seeding, weights, are_equal):
    assert write_drawn_model(seeding, weights) == are_equal
    assert len(load(OWN_TASK).jobs) == 1


@pytest.mark.slow
def test_a_part_that_is_fixed_on_purpose_leaves_the_other_weights_to_the_seed():
    import torch

    write_model()
    load(OWN_TASK)
    changes = {"train.lr": 0.0, "algorithm": "alone", "topology": "none", "run.init": "independent"}
    run = dc.run("e.toml", set=changes, seeds=[1, 2], out="runs", executor="inline", report=False)
    modules = [run.module("alone", seed, node) for seed in (1, 2) for node in range(4)]
    with torch.random.fork_rng():
        torch.manual_seed(7)
        fixed = torch.nn.Linear(64, 8)
    assert all(torch.equal(module[1].weight, fixed.weight) for module in modules)
    assert len({module[2].weight.sum().item() for module in modules}) == 8


@pytest.mark.slow
def test_privacy_attacks_need_unaugmented_samples():
    write_model()
    augmented = "data=misleading_model:AUGMENTED"
    assert "as train_unaugmented" in find_problem(OWN_TASK, augmented, "privacy.every=1")
    assert len(load(OWN_TASK, augmented, "privacy.measures=[]").jobs) == 1
    assert list_note_texts(load(OWN_TASK, "data=misleading_model:BOTH", "privacy.every=1")) == []
