"""An algorithm's PyTorch functions: against plain PyTorch, on both executors and after a resume."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy

from decentral.errors import ConfigError
from decentral.launch.experiment.schema import Component
from decentral.launch.plan.checks.algorithm_trial import try_algorithm
from decentral.launch.plan.compose import compose_job
from decentral.launch.trainers.local import load_learning
from tests.support import function_algorithms
from tests.support.function_algorithms import IMAGES, LABELS, distill
from tests.support.harness import arm, events, run
from tests.support.resumed_runs import assert_resume_is_identical

MODULE = function_algorithms.__name__


def make_arm(name, task="TASK", public=8, settings=None, **tables):
    defaults = {
        "nodes": 2,
        "topology": None,
        "fragments": {"count": 1},
        "algorithm": {"name": f"{MODULE}:{name}", "settings": settings or {}},
        "data": {"name": f"{MODULE}:{task}", "partition": {"name": "iid"}, "public_samples": public},
        "train": {"lr": 0.1, "batch": 36, "local_steps": 3, "momentum": 0.9},  # A batch has all samples.
        "compute": {"time_per_round": 3.0},
        "run": {"max_rounds": 3},
    }
    return arm(**(defaults | tables))


def load(settings):
    return load_learning(compose_job(settings, 1).training, {})


def load_plainly(settings):
    """Return the same data with an initial model in the order of saved models."""
    return load(settings.model_copy(update={"algorithm": Component(name="alone")}))


def halve(module):
    module = deepcopy(module).eval()
    for value in module.state_dict().values():
        if value.is_floating_point():
            value.mul_(0.5)
    return module


def test_a_custom_loss_equals_a_plain_loop(tmp_path):
    schedule = {"name": "StepLR", "settings": {"step_size": 2, "gamma": 0.5}}
    train = {"lr": 0.1, "batch": 36, "local_steps": 3, "momentum": 0.9, "schedule": schedule}
    settings = make_arm("Distilling", train=train)
    learning = load_plainly(settings)
    modules = [learning.loaded.module(learning.common) for _ in range(2)]
    optimizers = [torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9) for module in modules]
    schedulers = [torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5) for optimizer in optimizers]
    for _ in range(3):
        for module, optimizer, scheduler, shard in zip(
            modules, optimizers, schedulers, learning.shards, strict=True
        ):
            teacher = halve(module)
            batch = torch.from_numpy(IMAGES[shard]), torch.from_numpy(LABELS[shard])
            for _ in range(3):
                optimizer.zero_grad()
                distill(module, *batch, teacher, torch.tensor([1.0, 2.0, 3.0])).backward()
                optimizer.step()
                scheduler.step()
        first, second = (module.state_dict() for module in modules)
        mean = {name: (first[name] + second[name]) / 2 for name in first}
        for module in modules:
            module.load_state_dict(mean)
    result = run(settings, tmp_path)
    actual = learning.loaded.module(result.models[0]).state_dict()
    torch.testing.assert_close(actual, modules[0].state_dict(), atol=1e-5, rtol=1e-4)
    assert result.column("round", "train_s")[0] == [4.5] * 3


def test_a_function_gets_the_given_weights_and_the_right_samples(tmp_path):
    settings = make_arm("Inspecting")
    learning = load_plainly(settings)
    first = next(line for line in run(settings, tmp_path).nodes[1] if line["event"] == "round")
    shard = learning.shards[1]
    inputs = torch.from_numpy(IMAGES[shard]).requires_grad_()
    loss = cross_entropy(
        halve(learning.loaded.module(learning.common))(inputs), torch.from_numpy(LABELS[shard])
    )
    loss.backward()
    assert first["loss"] == pytest.approx([loss.item()])
    np.testing.assert_allclose(first["saliency"], inputs.grad.ravel(), atol=1e-7)
    unassigned = np.setdiff1d(np.arange(80), np.concatenate(learning.shards))
    np.testing.assert_allclose(sorted(first["public"]), np.sort(IMAGES[unassigned].ravel()), atol=1e-6)
    assert first["train_s"] == 2


def test_changes_to_a_module_do_not_outlast_the_call(tmp_path):
    expected = run(make_arm("Base"), tmp_path / "plain")
    actual = run(make_arm("Vandal"), tmp_path / "vandal")
    assert actual.models.tobytes() == expected.models.tobytes()
    assert (
        actual.column("evaluation", "test_loss")[0][-1] == expected.column("evaluation", "test_loss")[0][-1]
    )


def test_random_numbers_differ_between_calls_but_not_between_runs(tmp_path):
    first, second = (run(make_arm("Everything"), tmp_path / name).column("round", "drawn") for name in "ab")
    assert first == second
    assert len(np.unique(np.round(first, 3))) == 12


def test_a_node_knows_whether_it_is_an_adversary(tmp_path):
    settings = make_arm("Everything", adversaries={"nodes": [1], "attack": {"name": "wrong_labels"}})
    assert run(settings, tmp_path).column("round", "is_adversary") == [[False] * 3, [True] * 3]


def test_a_server_computes_on_the_public_samples(tmp_path):
    run(make_arm("Server"), tmp_path)
    assert [line["count"] for line in events(tmp_path / "server.jsonl") if line["event"] == "round"] == [
        8
    ] * 3


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("name", ["Everything", "Distilling", "Server"])
def test_the_executors_agree(name, processes, tmp_path):
    settings = make_arm(name, "RANDOM")
    expected = run(settings, tmp_path / "inline").models
    assert run(settings, tmp_path / "processes", executor=processes).models.tobytes() == expected.tobytes()


@pytest.mark.slow
def test_a_resumed_job_gives_the_same_results(tmp_path, monkeypatch):
    assert_resume_is_identical(make_arm("Everything", "RANDOM"), tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["Everything", "Distilling", "Server"])
def test_the_trial_accepts_correct_algorithms(name):
    trial = try_algorithm(compose_job(make_arm(name), 1), 2)
    assert (trial.problem, trial.warnings, trial.checkpoint_obstacle) == (None, (), None)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("compute", "no attribute 'missing' (function_algorithms.py, line"),
        ("loss", "no attribute 'missing' (function_algorithms.py, line"),
        ("vector", "return a scalar tensor"),
        ("node", "it uses the variable node"),
        ("module", "returned an object of type Sequential"),
        ("public", "data.public_samples = 200"),
        ("cost", "cost = -1"),
        ("argument", "got the argument teacher, but no loss"),
    ],
)
def test_the_trial_names_a_fault(fault, message):
    job = compose_job(make_arm("Faulty", public=0, settings={"fault": fault}), 1)
    assert message in try_algorithm(job, 2).problem


def test_the_trial_names_torch_random_numbers_outside_the_functions():
    trial = try_algorithm(compose_job(make_arm("Unseeded"), 1), 2)
    assert "the global random number generator" in trial.checkpoint_obstacle


def test_an_algorithm_must_declare_that_it_uses_torch():
    assert "uses_torch" in try_algorithm(compose_job(make_arm("Undeclared"), 1), 2).problem


@pytest.mark.parametrize(
    ("tables", "message"),
    [
        ({"privacy": {"measures": [], "noise": 1.0, "clip_norm": 1.0, "delta": 1e-5}}, "would not protect"),
        ({"train": {"momentum": 0.9, "optimizer_state": "exchange"}}, "exactly the module's tensors"),
        ({"data": {"name": "quadratic"}}, "needs a torch module"),
    ],
)
def test_unsupported_settings_are_refused(tables, message):
    with pytest.raises(ConfigError, match=message):
        load(make_arm("Base", **tables))
