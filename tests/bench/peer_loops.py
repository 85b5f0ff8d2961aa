"""Other D-PSGD implementations for tests/bench/peers.py: ``peer_loops.py WHO PROBLEM.json ROUNDS
LOCAL_STEPS``.

WHO is ``plain`` for a straightforward loop over all nodes, or ``decent-bench`` for that package. The script
prints the mean final accuracy of the nodes' models. It also runs without the other dependencies of
``decentral``, because the digits task needs only numpy, scikit-learn and torch.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from itertools import chain, repeat
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import Module
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from decentral.tasks.images import Digits

TASK = Digits().load()


class Problem(NamedTuple):
    """The learning problem that all implementations solve.

    Attributes:
        rows: every node's shard, as indices into the training split.
        edges: the edges of the graph, each listed once.
        model: the seed of the initial model.
        lr: the learning rate.
        batch: the batch size.
    """

    rows: list[list[int]]
    edges: list[tuple[int, int]]
    model: int
    lr: float
    batch: int

    def network(self) -> Module:
        """Return a torch module that holds the initial model, in PyTorch's default memory layout."""
        return TASK.module(TASK.initial(self.model)).to(memory_format=torch.contiguous_format)


def load_split(split: str) -> tuple[Tensor, Tensor]:
    """Return the images of a split, with shape (N, 1, 8, 8), and their labels."""
    rows = TASK._splits[split]  # type: ignore[index]
    return torch.from_numpy(rows.inputs).permute(0, 3, 1, 2), torch.from_numpy(rows.labels)


def batches(inputs: Tensor, labels: Tensor, size: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Return an endless iterator of batches that reshuffles every epoch and drops the short last batch."""
    orders = (torch.randperm(len(labels)).split(size)[: len(labels) // size] for _ in repeat(None))
    return ((inputs[rows], labels[rows]) for rows in chain.from_iterable(orders))


def train_plain_loop(problem: Problem, rounds: int, local_steps: int) -> list[Tensor]:
    """Train every node in turn, then mix all models by Metropolis-Hastings weights."""
    n, (inputs, labels) = len(problem.rows), load_split("train")
    models = [problem.network() for _ in range(n)]
    optimizers = [torch.optim.SGD(model.parameters(), lr=problem.lr) for model in models]
    data = [batches(inputs[rows], labels[rows], problem.batch) for rows in problem.rows]
    weights = torch.zeros(n, n)
    for i, j in problem.edges:
        weights[i, j] = weights[j, i] = 1
    degrees = weights.sum(1)
    weights /= 1 + torch.maximum(degrees[:, None], degrees)
    weights += torch.diag(1 - weights.sum(1))
    for _ in range(rounds):
        for model, optimizer, node_batches in zip(models, optimizers, data, strict=True):
            for _ in range(local_steps):
                images, classes = next(node_batches)
                optimizer.zero_grad()
                cross_entropy(model(images), classes).backward()
                optimizer.step()
        with torch.no_grad():
            mixed = weights @ torch.stack([parameters_to_vector(model.parameters()) for model in models])
            for model, x in zip(models, mixed, strict=True):
                vector_to_parameters(x, model.parameters())
    return [parameters_to_vector(model.parameters()) for model in models]


def train_decent_bench(problem: Problem, rounds: int, local_steps: int) -> list[Tensor]:
    """Train with decent-bench's ATC, which is D-PSGD with one local step, and return the models."""
    import networkx as nx
    from decent_array import Array
    from decent_array.types import Devices, Frameworks
    from decent_bench.agents import Agent
    from decent_bench.algorithms.p2p import ATC
    from decent_bench.benchmark import BenchmarkProblem, benchmark, configure
    from decent_bench.costs import PyTorchCost
    from decent_bench.networks import P2PNetwork

    if local_steps != 1:
        sys.exit(f"local_steps = {local_steps}: decent-bench's ATC has one; use 1")
    configure(Frameworks.PYTORCH, Devices.CPU, seed=1)
    agents, (inputs, labels) = [], load_split("train")
    for rows in problem.rows:
        samples: Any = [(inputs[row], labels[row]) for row in rows]
        cost = PyTorchCost(samples, problem.network(), torch.nn.CrossEntropyLoss(), batch_size=problem.batch)
        agents.append(Agent(cost, state_snapshot_period=rounds))  # it advises against recording all models
    graph = nx.empty_graph(len(agents))
    graph.add_edges_from(problem.edges)
    benchmark_problem = BenchmarkProblem(P2PNetwork(graph, agents))
    initial_model = Array(parameters_to_vector(problem.network().parameters()).detach())
    result = benchmark([ATC(step_size=problem.lr, x0=initial_model)], benchmark_problem, rounds)
    ((end,),) = result.states.values()
    return [agent.x.value for agent in end.agents()]


def main() -> None:
    """Train, and print the accuracy."""
    implementation, file, rounds, local_steps = sys.argv[1:]
    torch.set_num_threads(1)
    torch.manual_seed(1)
    problem = Problem(**json.loads(Path(file).read_text(encoding="utf-8")))
    train = {"plain": train_plain_loop, "decent-bench": train_decent_bench}[implementation]
    models, network = train(problem, int(rounds), int(local_steps)), problem.network()
    images, classes = load_split("test")
    accuracies = []
    for x in models:
        vector_to_parameters(x.detach(), network.parameters())
        accuracies.append(float((network(images).argmax(1) == classes).double().mean()))
    print(json.dumps({"accuracy": sum(accuracies) / len(accuracies)}))


if __name__ == "__main__":
    main()
