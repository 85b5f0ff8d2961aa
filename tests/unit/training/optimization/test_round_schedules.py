"""A learning rate schedule with ``every_rounds`` gives the models of a plain PyTorch loop."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler as schedulers

from decentral.launch.experiment.schema import TrainSettings
from decentral.launch.experiment.validation import validate_table
from decentral.seeding import Seeds
from tests.support import custom_training as own
from tests.support.gradient_algorithms import MODULE
from tests.support.harness import arm, run
from tests.support.resumed_runs import assert_resume_is_identical

ROUNDS = 5
HALVING = {"name": "ExponentialLR", "gamma": 0.5, "every_rounds": 1}
PARTS = [{"name": "LinearLR", "total_iters": 2}, {"name": "ExponentialLR", "gamma": 0.5}]


def make_parts(optimizer):
    return [schedulers.LinearLR(optimizer, total_iters=2), schedulers.ExponentialLR(optimizer, 0.5)]


SCHEDULES = {
    "halving": (HALVING, lambda optimizer: schedulers.ExponentialLR(optimizer, 0.5)),
    "sequence": (
        {"name": "SequentialLR", "milestones": [2], "schedulers": PARTS, "every_rounds": 1},
        lambda optimizer: schedulers.SequentialLR(optimizer, make_parts(optimizer), [2]),
    ),
    "chain": (
        {"name": "ChainedScheduler", "schedulers": PARTS, "every_rounds": 2},
        lambda optimizer: schedulers.ChainedScheduler(make_parts(optimizer)),
    ),
    "custom": (
        {"name": f"{own.MODULE}:halving", "every": 2, "every_rounds": 1},
        lambda optimizer: own.halving(optimizer, 2),
    ),
}


def make_arm(algorithm, schedule, **train):
    return arm(
        nodes=own.NODES,
        algorithm=algorithm,
        topology=None,
        fragments={"count": 1},
        data={"name": f"{own.MODULE}:TASK", "partition": "simple"},
        train={"lr": 0.5, "batch": own.SAMPLES_PER_NODE, "schedule": schedule, **train},
        run={"max_rounds": ROUNDS},
    )


def run_torch_fedavg(name, steps, clients=own.NODES):
    """Return the model of FedAvg with one optimizer, whose scheduler steps between the rounds."""
    settings, make_scheduler = SCHEDULES[name]
    module = own.make_model()
    model = torch.from_numpy(own.TASK().load().initial(Seeds(1).integer("model")))
    optimizer = torch.optim.SGD(module.parameters(), lr=0.5)
    scheduler = make_scheduler(optimizer)
    inputs, labels = (torch.from_numpy(each).split(own.SAMPLES_PER_NODE) for each in (own.X, own.Y))
    for t in range(ROUNDS):
        models = []
        for node in range(own.NODES) if clients == own.NODES else clients[t]:
            nn.utils.vector_to_parameters(model.clone(), module.parameters())
            for _ in range(steps[node]):
                optimizer.zero_grad()
                nn.functional.cross_entropy(module(inputs[node]), labels[node]).backward()
                optimizer.step()
            models.append(nn.utils.parameters_to_vector(module.parameters()).detach())
        model = torch.stack(models).mean(dim=0)
        if (t + 1) % settings["every_rounds"] == 0:
            scheduler.step()
    return model.numpy()


@pytest.mark.slow
@pytest.mark.parametrize("compiled", [True, False])
@pytest.mark.parametrize("name", SCHEDULES)
def test_nodes_with_different_steps_share_the_rate_of_a_round(name, compiled, tmp_path):
    steps = [1, 2, 3, 5]
    result = run(make_arm("fedavg", SCHEDULES[name][0], local_steps=steps, compile=compiled), tmp_path)
    np.testing.assert_allclose(result.models[0], run_torch_fedavg(name, steps), atol=1e-5)


@pytest.mark.slow
def test_own_steps_follow_the_rounds(tmp_path):
    result = run(make_arm({"name": f"{MODULE}:Pattern", "steps": "gtgr"}, HALVING), tmp_path)
    assert result.column("round", "rate")[0] == [0.5, 0.25, 0.125, 0.0625, 0.03125]
    np.testing.assert_allclose(result.models[0], run_torch_fedavg("halving", [3] * 4), atol=1e-5)


@pytest.mark.slow
@pytest.mark.linux
def test_node_processes_follow_the_rounds(tmp_path, processes):
    result = run(
        make_arm({"name": f"{MODULE}:Pattern", "steps": "gtgr"}, HALVING), tmp_path, executor=processes
    )
    np.testing.assert_allclose(result.models[0], run_torch_fedavg("halving", [3] * 4), atol=1e-5)


@pytest.mark.slow
def test_sampled_clients_follow_the_server_also_after_a_resume(tmp_path, monkeypatch):
    sampling = make_arm({"name": "fedavg", "clients": 2}, HALVING)
    run(sampling, tmp_path / "job")
    chosen = [Seeds(1).rng("node/clients", own.NODES, t).permutation(4)[:2] for t in range(ROUNDS)]
    expected = run_torch_fedavg("halving", [2] * 4, chosen)
    np.testing.assert_allclose(np.load(tmp_path / "job/models/004.npy"), expected, atol=1e-5)
    assert_resume_is_identical(sampling, tmp_path, monkeypatch)


@pytest.mark.parametrize("settings", [{"every_rounds": 0}, {"every_rounds": 0.5}, {"every_s": 1.0}])
def test_invalid_intervals_are_refused(settings):
    train = {"lr": 0.1, "batch": 1, "local_steps": 1, "schedule": HALVING | settings}
    _, (problem,) = validate_table(TrainSettings, train)
    assert "every_rounds" in problem
    assert "must be a positive integer" in problem
