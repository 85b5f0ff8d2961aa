"""Each algorithm in ``examples/`` equals its NumPy reference, with both executors and after a resume."""

from __future__ import annotations

import json
import runpy
from collections.abc import Collection
from contextlib import chdir
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

import decentral
from tests.differential import plain_methods as plain
from tests.regression.runs import read_header, rewind
from tests.support.paths import ROOT
from tests.support.torch_examples import TORCH_EXAMPLES
from tests.support.user_programs import call_in_this_process

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TOLERANCE = 1e-5
"""The largest difference in any parameter that float32 rounding may cause."""
TASK = """
from pathlib import Path

import numpy as np
import torch
from torch import nn

from decentral import task

with np.load(Path(__file__).with_name("arrays.npz")) as arrays:
    samples, initial = (arrays["inputs"], arrays["labels"]), arrays["initial"]


def make_model():
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 3))
    nn.utils.vector_to_parameters(torch.tensor(initial), model.parameters())
    return model


TASK = task(model=make_model, train=samples, test=samples)
"""
PERSONAL = """
from dataclasses import dataclass
from typing import ClassVar

from decentral.mixing import weighted


@dataclass(frozen=True, kw_only=True)
class Personal:
    synchronous: ClassVar[bool] = True
    local_steps: int
    topology: object
    head_factor: float

    def run(self, node):
        assert node.tensor_slices == {"0.weight": slice(0, 20), "0.bias": slice(20, 25)}
        assert node.label_counts.shape == node.tensors(node.whole)["2.bias"].shape
        w = node.mixing_weights(self.topology)
        for t in node.rounds():
            node.record(labels=node.label_counts)
            for _ in range(self.local_steps):
                gradient = node.gradient(node.next_batch(), whole=self.head_factor != 1)
                gradient[node.d :] *= self.head_factor
                node.apply(-node.lr * gradient)
            outgoing = [(j, node.message(t, 0, node.fragments())) for j in w]
            node.update(weighted(w), node.exchange(t, outgoing, [(j, 0) for j in w]), node.fragments())
"""
GRAPH = {"topology": {"name": "edges", "path": "graph.edges"}}
SLOW_LINKS = {"name": "star", "fast_mbps": plain.BITS_PER_S / 1e6, "latency_ms": 500 * plain.LATENCY_S}
SLOW_LINKS["tcp"] = False  # The references simulate flows.


class Example(NamedTuple):
    """How to test one example.

    Attributes:
        algorithm: the name of the class.
        settings: the settings of the algorithm, which are also the arguments of the reference.
        tables: further settings of the arm.
        faults: pairs of a piece of the source and a replacement that removes one term of the method.
    """

    algorithm: str
    settings: dict[str, Any]
    tables: dict[str, Any]
    faults: list[tuple[str, str]]


EXAMPLES = {
    "quasi_global_momentum": Example(
        "QuasiGlobalMomentum",
        {"beta": 0.8, "mu": 0.6},
        GRAPH,
        [("self.beta * kept.m_hat + ", ""), ("(x_before - node.x)", "(x_before - model.values)")],
    ),
    "fedprox": Example("FedProx", {"mu": 0.5}, GRAPH, [(" + self.mu * (node.x - anchor)", "")]),
    "dfedsam": Example(
        "DFedSam",
        {"rho": 0.1, "gossip_steps": 2},
        GRAPH,
        [("node.x + delta", "node.x"), ("range(self.gossip_steps)", "range(1)")],
    ),
    "cross_gradient": Example(
        "CrossGradient",
        {"beta": 0.5},
        GRAPH | {"train.local_steps": 1},
        [("lr * project(g, cross)", "lr * g"), (", at=m.values", ""), ("self.beta * kept.v ", "")],
    ),
    "pens": Example(
        "Pens",
        {"selection_rounds": 5, "n_sampled": 4, "m": 2, "n_peers": 1},
        {},
        [(", at=model.values", ""), ("else (neighbors,", "else (node.peers,")],
    ),
    "deepsqueeze": Example("DeepSqueeze", {"eta": 0.7}, GRAPH, [("node.x + kept.delta", "node.x.copy()")]),
    "powergossip": Example("PowerGossip", {}, GRAPH, [("kept.v.get((j, name), 0)", "0")]),
    "d_cliques": Example(
        "CliqueAveraging",
        {},
        {"topology": {"name": "d_cliques:DCliques", "size": plain.CLIQUE_SIZE, "swaps": plain.SWAPS}},
        [("(own, *others)", "[own]"), ("< limit", "> limit")],
    ),
    "divshare_most_changed": Example(
        "MostChangedFirst",
        {"recipients": 2},
        {"fragments": {"count": plain.FRAGMENTS, "map": "global"}, "network": SLOW_LINKS},
        [("argsort(-change", "argsort(0 * change"), ("kept.previous = node.x.copy()", "pass")],
    ),
    "divshare_measured": Example(
        "MeasuredReceivers",
        {"recipients": 2, "preference": 2.0},
        {"fragments": {"count": plain.FRAGMENTS, "map": "global"}, "network": SLOW_LINKS},
        [("message.arrived_ns", "node.now_ns"), ("speeds**self.preference", "speeds")],
    ),
}
FAULTS = [(name, number) for name, example in EXAMPLES.items() for number in range(len(example.faults))]
for_two_or_all_examples = pytest.mark.parametrize(
    "names", [["pens", "divshare_measured"], EXAMPLES], ids=["two", "all"]
)


def describe_arm(name: str, module: str) -> dict[str, Any]:
    example = EXAMPLES[name]
    algorithm = {"name": f"{module}:{example.algorithm}", **example.settings}
    tables = json.loads(json.dumps(example.tables).replace(f"{name}:", f"{module}:"))
    return {"name": module, "algorithm": algorithm, **tables}


def write_task(folder: Path) -> None:
    """Write the task, its partition and the graph into ``folder``."""
    (folder / "small_task.py").write_text(TASK, encoding="utf-8")
    np.savez(folder / "arrays.npz", inputs=plain.INPUTS, labels=plain.LABELS, initial=plain.INITIAL)
    (folder / "shards.json").write_text(json.dumps([shard.tolist() for shard in plain.SHARDS]))
    (folder / "graph.edges").write_text("".join(f"{i} {j}\n" for i, j in plain.EDGES))


def run_arms(folder: Path, arms: list[dict[str, Any]], executor: Any, **tables: Any) -> Any:
    schedule = {"name": "ExponentialLR", "gamma": plain.LR_DECAY}
    experiment = {
        "name": "examples",
        "nodes": plain.NODES,
        "seeds": [plain.SEED],
        "data": {"name": "small_task:TASK", "partition": {"name": "file", "path": "shards.json"}},
        "train": {"lr": plain.LR, "batch": plain.BATCH, "local_steps": plain.STEPS, "schedule": schedule},
        "run": {"max_rounds": plain.ROUNDS, "test_after": 2},
        "compute": {"time_per_round": 1.0},
        "arm": arms,
        **tables,
    }
    with chdir(folder):
        return decentral.run(experiment, executor=executor, out=folder / "runs", report=False)


def resume_arms(run: Path, names: Collection[str]) -> Any:
    """Repeat the finished jobs of the arms ``names`` from their oldest checkpoints, and return the run."""
    jobs = [run / name / f"seed-{plain.SEED}" for name in names]
    headers = [*map(read_header, jobs)]
    rewind(run, names)
    call_in_this_process(run.parent, "resume", run, "--no-report")
    assert [*map(read_header, jobs)] == headers, "a job was restarted instead of resumed"
    return decentral.read(run)


def read_models(run: Any, arm: str) -> np.ndarray:
    models = run.models(arm, plain.SEED)
    return np.stack([models[node] for node in range(plain.NODES)])


def read_results(run: Any, names: Collection[str] = EXAMPLES) -> dict[str, tuple[bytes, list[Any]]]:
    """Return the final models and the learning curves of each example."""
    curves = run.scores.sort_values(["node", "time_s", "round"])
    columns = ["node", "round", "time_s", "loss", "sent_bytes"]
    return {
        name: (read_models(run, name).tobytes(), curves.loc[curves["arm"] == name, columns].values.tolist())
        for name in names
    }


def measure_error(run: Any, arm: str, name: str) -> float:
    expected = getattr(plain, name)(**EXAMPLES[name].settings)
    return float(np.abs(read_models(run, arm) - expected).max())


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the task, the input files, the examples and their faulty versions."""
    folder = tmp_path_factory.mktemp("examples")
    write_task(folder)
    for name, example in EXAMPLES.items():
        source = (ROOT / "examples" / name / f"{name}.py").read_text(encoding="utf-8")
        (folder / f"{name}.py").write_text(source, encoding="utf-8")
        for number, (term, replacement) in enumerate(example.faults):
            assert source.count(term) == 1, (name, term)
            (folder / f"{name}_{number}.py").write_text(source.replace(term, replacement), encoding="utf-8")
    return folder


@pytest.fixture(scope="module")
def inline(folder: Path) -> Any:
    arms = [describe_arm(name, name) for name in EXAMPLES]
    arms += [describe_arm(name, f"{name}_{number}") for name, number in FAULTS]
    return run_arms(folder, arms, "inline")


def test_every_example_is_tested() -> None:
    """The other tests are in test_servers.py, test_argus.py and test_coordinated_pulls.py."""
    names = {path.parent.name for path in ROOT.glob("examples/*/*.py")}
    assert names == {*EXAMPLES, *TORCH_EXAMPLES, "fedbuff", "argus", "coordinated_pulls"}


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_equals_its_reference(inline: Any, name: str) -> None:
    assert measure_error(inline, name, name) < TOLERANCE


@pytest.mark.parametrize(("name", "number"), FAULTS)
def test_example_without_one_of_its_terms_differs_from_the_reference(
    inline: Any, name: str, number: int
) -> None:
    assert measure_error(inline, f"{name}_{number}", name) > 100 * TOLERANCE


@pytest.mark.linux
@pytest.mark.exhaustive_repeats
@for_two_or_all_examples
def test_processes_give_the_same_bits(names: Collection[str], folder: Path, inline: Any) -> None:
    run = run_arms(folder, [describe_arm(name, name) for name in names], "processes")
    assert read_results(run, names) == read_results(inline, names)


@pytest.mark.exhaustive_repeats
@for_two_or_all_examples
def test_resumed_jobs_give_the_same_bits(names: Collection[str], folder: Path, inline: Any) -> None:
    """The jobs are inline, because on processes such short jobs can end before their first checkpoint."""
    run = run_arms(folder, [describe_arm(name, name) for name in names], "inline", checkpoint={"every": 2})
    assert read_results(run, names) == read_results(inline, names)
    assert read_results(resume_arms(run.folder, names), names) == read_results(inline, names)


def test_rounds_take_the_time_of_their_gradients_and_losses(inline: Any) -> None:
    """Three local steps take one second, except in the arm of CGA, where one step does."""
    rounds = inline.logs.rounds.sort_values("round")
    times = {
        name: rounds.loc[(rounds["arm"] == name) & (rounds["node"] == 0), "train_s"].tolist()
        for name in EXAMPLES
    }
    assert times.pop("dfedsam") == pytest.approx([2] * 8)
    assert times.pop("cross_gradient") == pytest.approx([1 + 4] * 8)  # Node 0 has four neighbors.
    assert times.pop("pens") == pytest.approx([1 + 4 / 3 / 3] * 5 + [1] * 3)
    assert [*times.values()] == [pytest.approx([1] * 8)] * 7


def test_quantized_models_have_one_byte_per_parameter_and_a_scale(inline: Any) -> None:
    rounds = inline.logs.rounds
    enqueued = rounds.loc[(rounds["arm"] == "deepsqueeze") & (rounds["node"] == 0), "made_bytes"].max()
    assert enqueued == plain.ROUNDS * 4 * (plain.INITIAL.size + 4)


def test_powergossip_sends_one_message_per_neighbor_and_round(inline: Any) -> None:
    rounds = inline.logs.rounds
    assert (
        rounds.loc[(rounds["arm"] == "powergossip") & (rounds["node"] == 0), "made"].max() == plain.ROUNDS * 4
    )


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("executor", ["inline", pytest.param("processes", marks=pytest.mark.linux)])
def test_algorithm_sees_its_labels_and_trains_layers_that_stay_on_the_node(folder, executor):
    (folder / "personal.py").write_text(PERSONAL, encoding="utf-8")
    factors = {"automatic": 1.0, "explicit": 0.5}
    tables = GRAPH | {"data.exchange": "0.*"}
    arms = [
        {"name": name, "algorithm": {"name": "personal:Personal", "head_factor": factor}, **tables}
        for name, factor in factors.items()
    ]
    run = run_arms(folder, arms, executor)
    for name, factor in factors.items():
        np.testing.assert_allclose(read_models(run, name), plain.personal_head(factor), atol=TOLERANCE)
    counts = run.logs.rounds.groupby("node")["labels"].first().map(list).tolist()
    assert counts == [[8, 0, 0], [12, 0, 0], [6, 7, 0], [0, 11, 0], [0, 8, 9], [0, 0, 17]]


def test_projection_solves_the_quadratic_program() -> None:
    project = runpy.run_path(str(ROOT / "examples/cross_gradient/cross_gradient.py"))["project"]
    rng = np.random.default_rng(0)
    for _ in range(50):
        g, *rows = rng.normal(size=(5, 6)).astype(np.float32)
        expected = plain.project_by_enumeration(g.astype(float), np.array(rows, dtype=float))
        np.testing.assert_allclose(project(g, np.array(rows)), expected, atol=1e-5)
    np.testing.assert_allclose(project(g, np.array([-g, -g, 0 * g])), 0, atol=1e-6)
    assert project(g, np.array([])) is g
    assert project(g, np.full((2, 6), np.nan)) is g
