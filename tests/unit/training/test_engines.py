"""Tests of which engine trains a model, how the choice is reported, and that the docs agree."""

import json
import re
import subprocess
import sys
from contextlib import nullcontext

import numpy as np
import pytest
import torch
from torch import nn
from typer.testing import CliRunner

import decentral
from decentral import task
from decentral.compiler.tensors import UnsupportedError
from decentral.errors import RunFailed
from decentral.launch.cli import app
from decentral.training.batches import DataSplit
from decentral.training.codegen import optimizer_step
from decentral.training.engines.augmented import augment_trial_samples
from decentral.training.engines.compiled import CompiledEngine
from decentral.training.interfaces import Sgd, TorchClass
from tests.support.paths import ROOT
from tests.support.user_programs import call_in_this_process

PAGE = (ROOT / "docs/explanations/engines.md").read_text(encoding="utf-8")
X = np.random.default_rng(0).normal(size=(66, 16)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)
SGD = Sgd(lr=0.1, batch=8)


def load(model, **changes):
    return task(**{"model": model, "train": (X, Y), "test": (X, Y), **changes})().load()


def image_model(*layers, features):
    first = nn.Unflatten(1, (1, 4, 4)), nn.Conv2d(1, 4, 3, padding=1)
    return nn.Sequential(*first, *layers, nn.Flatten(), nn.Linear(features, 2))


DOCUMENTED = {
    "images": {
        "model": lambda: image_model(
            *(nn.BatchNorm2d(4), nn.ReLU(), nn.Dropout2d(), nn.AvgPool2d(3, 1, 1), nn.GroupNorm(2, 4)),
            *(nn.MaxPool2d(2), nn.SiLU(), nn.AdaptiveAvgPool2d(1)),
            features=4,
        ),
        "loss": nn.CrossEntropyLoss(),
    },
    "tokens": {
        "model": lambda: nn.Sequential(
            *(nn.Embedding(2, 3), nn.LayerNorm(3), nn.Dropout(), nn.Flatten(), nn.Linear(48, 5), nn.Tanh()),
            *(nn.BatchNorm1d(5), nn.LeakyReLU(), nn.Linear(5, 2), nn.LogSoftmax(1)),
        ),
        "loss": nn.NLLLoss(),
        **dict.fromkeys(("train", "test"), ((X > 0).astype(int), Y)),
    },
    "sequences": {
        "model": lambda: nn.Sequential(
            *(nn.Unflatten(1, (2, 8)), nn.Conv1d(2, 4, 3, groups=2), nn.GELU(), nn.MaxPool1d(2), nn.ELU()),
            *(nn.AvgPool1d(2, 1), nn.Flatten(), nn.Softmax(1), nn.Linear(8, 3), nn.Hardswish()),
        ),
        "loss": nn.BCEWithLogitsLoss(),
        **dict.fromkeys(("train", "test"), (X, np.float32(X[:, :3] > 0))),
    },
    "probabilities": {
        "model": lambda: nn.Sequential(nn.Linear(16, 3), nn.SELU(), nn.Hardtanh(), nn.Hardsigmoid()),
        "loss": nn.BCELoss(),
        **dict.fromkeys(("train", "test"), (X, np.float32(X[:, :3] > 0))),
    },
    "squares": {
        "model": lambda: nn.Sequential(nn.Linear(16, 3), nn.ReLU6()),
        "loss": nn.MSELoss(),
        **dict.fromkeys(("train", "test"), (X, X[:, :3])),
    },
    "regression": {
        "model": lambda: nn.Sequential(nn.Linear(16, 3), nn.Sigmoid()),
        "loss": nn.L1Loss(),
        **dict.fromkeys(("train", "test"), (X, X[:, :3])),
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("name", DOCUMENTED)
def test_documented_layers_are_compiled(name):
    assert load(**DOCUMENTED[name]).engine(SGD, {8, 3}) == ("compiled", None)


def test_the_page_lists_exactly_the_tested_layers():
    section = PAGE.partition("## What is compiled")[2]
    layers = set(re.findall(r"`(\w+)`", section.partition("These uses")[0]))
    parts = [part for each in DOCUMENTED.values() for part in (*each["model"](), each["loss"])]
    assert layers == {type(part).__name__ for part in parts}


def small_model():
    return nn.Sequential(nn.Linear(16, 4), nn.BatchNorm1d(4), nn.Dropout(0.3), nn.Linear(4, 2))


@pytest.mark.parametrize(
    ("fault", "named"),
    [("parameter", "3.bias"), ("buffer", "1.running_mean"), ("state", "optimizer state"), ("loss", "loss")],
)
def test_a_fault_in_a_later_compiled_step_fails_the_trial(fault, named, monkeypatch):
    real = CompiledEngine.train

    def train(self, x, means, *others):
        losses = real(self, x, means, *others)
        _, (step,), _ = others  # a trial uses the number of a step as its seed
        if step == 3:
            values, place = {
                "parameter": (x, -2),
                "buffer": (x, 0),
                "state": (means[0], -2),
                "loss": (losses, 0),
            }[fault]
            values[place] += 0.01
        return losses

    monkeypatch.setattr(CompiledEngine, "train", train)
    engine = load(small_model).engine(Sgd(lr=0.1, batch=8, momentum=0.9), {8})
    assert engine.name == "eager"
    assert named in engine.reason


@pytest.mark.slow
def test_adam_on_a_bias_without_gradient_passes_the_trial():
    """The bias before BatchNorm has a gradient of rounding noise, which Adam scales up to full steps."""
    adam = Sgd(lr=0.01, batch=8, optimizer=TorchClass("Adam", {}))
    assert load(small_model).engine(adam, {8, 2}) == ("compiled", None)


@pytest.mark.parametrize(("base", "engine"), [(0.8, "compiled"), (0.0, "eager")])
def test_a_schedule_gives_sgd_its_momentum(base, engine):
    settings = {"base_lr": 0.01, "max_lr": 0.1, "step_size_up": 2, "base_momentum": base}
    sgd = Sgd(lr=0.1, batch=66, schedule=TorchClass("CyclicLR", settings))
    loaded = load(lambda: nn.Linear(16, 2))
    assert loaded.engine(sgd, {66}).name == engine
    assert optimizer_step.get_update_rule(sgd).moments == 1
    learner, module = loaded.learner(np.arange(66), sgd), loaded.module(loaded.initial(1))
    learner.x[:] = loaded.initial(1)
    learner.train(7, np.random.default_rng(0))
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.CyclicLR(optimizer, **settings)
    for _ in range(7):
        optimizer.zero_grad()
        nn.functional.cross_entropy(module(torch.tensor(X)), torch.tensor(Y)).backward()
        optimizer.step()
        scheduler.step()
    expected = nn.utils.parameters_to_vector(module.parameters()).detach()
    np.testing.assert_allclose(learner.x, expected, atol=1e-5)


GUARDED = """
import numpy as np
from torch import nn

from decentral import task

x = np.random.default_rng(0).normal(size=(66, 4))


class Guarded(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.head = nn.BatchNorm1d(4), nn.Linear(4, 2)

    def forward(self, inputs):
        return self.head(self.norm(inputs) if len(inputs) > 1 else inputs)


TASK = task(model=Guarded, train=(x, x[:, 0] > 0), test=(x, x[:, 0] > 0))
"""
EXPERIMENT = """
name = "engines"
nodes = 2
algorithm = "dpsgd"
topology = "complete"
data = { name = "users_file:TASK", partition = "iid" }
train = { lr = 0.1, batch = 11, local_steps = 3 }
run = { max_rounds = 4, test_after = 1 }
[[arm]]
name = "full batches"
[[arm]]
name = "one left"
train.batch = 8
"""


@pytest.mark.slow
def test_validate_and_the_manifest_name_the_engine_of_each_arm(tmp_path):
    """Each node has 33 samples, so only batches of 8 leave one sample over."""
    (tmp_path / "users_file.py").write_text(GUARDED)
    (path := tmp_path / "engines.toml").write_text(EXPERIMENT)
    output = CliRunner().invoke(app, ["validate", str(path)]).output
    assert "training engine of full batches: compiled" in output
    assert "training engine of one left: eager" in output
    assert re.search(r'NOTE: arm "one left": .* batches of 1', output)
    run = decentral.run(path, executor="inline", report=False, out=tmp_path)
    jobs = json.loads((run.folder / "manifest.json").read_text())["jobs"]
    assert [(job["engine"], job["compiled"]) for job in jobs] == [("compiled", True), ("eager", False)]


def test_state_that_changes_after_the_inspection_stops_training():
    class Late(nn.Linear):
        fitted = False

        def forward(self, inputs):
            if self.weight.norm() > 2:
                self.fitted = True
            return super().forward(inputs) * (0.5 if self.fitted else 1)

    loaded = load(lambda: Late(16, 2))
    learner = loaded.learner(np.arange(66), Sgd(lr=1.0, batch=8))
    learner.x[:] = loaded.initial(1)
    with pytest.raises(RunFailed, match=r"model\.fitted"):
        learner.train(50, np.random.default_rng(0))


def test_an_integer_buffer_that_float32_cannot_hold_stops_training():
    class Counting(nn.Linear):
        def __init__(self):
            super().__init__(16, 2)
            self.register_buffer("seen", torch.tensor(2**24 - 9))

        def forward(self, inputs):
            self.seen = self.seen + self.training
            return super().forward(inputs)

    loaded = load(Counting)
    learner = loaded.learner(np.arange(66), SGD)
    learner.x[:] = loaded.initial(1)
    with pytest.raises(RunFailed, match=r"model\.seen"):
        learner.train(10, np.random.default_rng(0))


def test_inspecting_a_model_leaves_the_users_variables_as_they_were():
    log, generator = [], np.random.default_rng(5)

    def augment(inputs):
        log.append(len(inputs))
        return inputs + generator.random()

    loaded = load(lambda: nn.Linear(16, 2), augment=augment)
    assert log == []
    loaded.learner(np.arange(66), SGD).train(2, np.random.default_rng(0))
    assert log == [8, 8]
    assert generator.random() == np.random.default_rng(5).random()


@pytest.mark.parametrize("probability", [0.0, 0.05, 0.5])
def test_an_augmentation_whose_batches_differ_in_shape_is_not_compiled(probability):
    def drop_a_point(points):
        return points[:, 1:] if torch.rand(()) < probability else points

    samples = DataSplit(np.zeros((40, 5, 3), np.float32), np.arange(40) % 2)
    refusal = pytest.raises(UnsupportedError, match="differ in shape") if probability else nullcontext()
    with refusal:
        assert augment_trial_samples(samples, drop_a_point).inputs.shape[1:] == (5, 3)


def test_an_augmentation_that_needs_several_samples_passes_the_trial():
    samples = DataSplit(np.zeros((40, 5), np.float32), np.arange(40) % 2)
    assert augment_trial_samples(samples, lambda batch: batch + batch[3]).inputs.shape[1:] == (5,)


def test_initial_weights_depend_on_the_seed_alone():
    generator, start = torch.Generator(), torch.ones(2)

    def model():
        layer = nn.Linear(16, 2)
        layer.weight, layer.bias = nn.Parameter(torch.randn(2, 16, generator=generator)), nn.Parameter(start)
        return layer

    loaded = load(model)
    first = loaded.initial(1)
    loaded.compiled = False
    loaded.learner(np.arange(66), Sgd(lr=0.1, batch=8, clip_norm=1.0)).train(2, np.random.default_rng(0))
    assert start.tolist() == [1, 1]
    assert loaded.initial(1).tolist() == first.tolist() != loaded.initial(2).tolist()


@pytest.mark.slow
def test_a_longer_sweep_reuses_the_runs_of_a_users_model(tmp_path):
    """The trials for the new batch size must not change what identifies the earlier runs."""
    (tmp_path / "users_file.py").write_text(USERS_FILE)
    (path := tmp_path / "sweep.toml").write_text(ONE_ARM + "[sweep]\n")
    reused = []
    for batches in ([11, 3], [11, 3, 33]):
        path.write_text(path.read_text().partition('"train.batch"')[0] + f'"train.batch" = {batches}\n')
        call_in_this_process(
            tmp_path, "run", path, "--executor=inline", "--no-report", "--out=runs", "--reuse"
        )
        manifest = max(tmp_path.glob("runs/*/manifest.json"), key=lambda each: each.stat().st_mtime_ns)
        reused.append([job["taken_from"] is not None for job in json.loads(manifest.read_text())["jobs"]])
    assert reused == [[False, False], [True, True, False]]


@pytest.mark.slow
def test_tasks_of_two_files_with_the_same_class_name_are_kept_apart(tmp_path):
    for name, rows in (("first_task", 100), ("second_task", 200)):
        (tmp_path / f"{name}.py").write_text(SUBSET.format(rows=rows))
    text = EXPERIMENT.partition("[[arm]]")[0].replace("users_file:TASK", "first_task:Subset")
    (path := tmp_path / "two.toml").write_text(
        f'{text}[sweep]\n"data.name" = ["first_task:Subset", "second_task:Subset"]\n'
    )
    run = decentral.run(path, executor="inline", report=False, out=tmp_path)
    headers = [
        json.loads(log.read_text().partition("\n")[0])
        for log in sorted(run.folder.glob("*/*/nodes/000.jsonl"))
    ]
    assert [header["shard"] for header in headers] == [50, 100]


SUBSET = """
from dataclasses import dataclass, replace

import numpy as np

from decentral.tasks.images import Digits


@dataclass(frozen=True, kw_only=True)
class Subset(Digits):
    def load(self):
        loaded = super().load()
        loaded._splits["train"] = replace(loaded._splits["train"], positions=np.arange({rows}))
        return loaded
"""


def test_a_regularizer_that_reaches_the_model_through_a_variable_follows_each_node():
    """The regularizer is too weak for a numerical trial to detect."""
    latest = []

    def model():
        latest[:] = [nn.Linear(16, 2)]
        return latest[0]

    def loss(outputs, targets):
        return 0 * outputs.sum() + 1e-9 * latest[0].weight.square().sum()

    loaded = load(model, loss=loss)
    assert loaded.engine(SGD, {8}).name == "eager"
    for seed in (1, 2):
        x = loaded.initial(seed)
        assert loaded.evaluate(x, "test")["loss"] == pytest.approx(
            1e-9 * np.square(x[:32]).sum(), rel=1e-5, abs=0
        )


def test_a_variable_that_the_user_changes_between_calls_takes_effect():
    settings = {"weight": 1.0}

    def loss(outputs, targets):
        return 0 * outputs.sum() + settings["weight"]

    loaded = load(lambda: nn.Linear(16, 2), loss=loss)
    loaded.compiled = False
    learner = loaded.learner(np.arange(66), Sgd(lr=0.1, batch=8, clip_norm=1.0))
    for weight in (1.0, 5.0):
        settings["weight"] = weight
        assert learner.train(1, np.random.default_rng(0)) == weight


USERS_FILE = """
import numpy as np
from torch import nn

import decentral

x = np.random.default_rng(0).normal(size=(66, 4))
PROBABILITY = 0


def flip(inputs):
    return -inputs if PROBABILITY and np.random.rand() < PROBABILITY else inputs


data = x, x[:, 0] > 0
TASK = decentral.task(model=lambda: nn.Linear(4, 2), train=data, test=data, augment=flip)
if __name__ == "__main__":
    for PROBABILITY in (0, 0.3):
        decentral.run("flips.toml", set={"data.name": TASK}, report=False, out=f"runs/{PROBABILITY}")
"""
ONE_ARM = EXPERIMENT.partition("[[arm]]")[0]


@pytest.mark.slow
def test_every_run_of_a_script_inspects_the_model_again(tmp_path):
    (tmp_path / "flips.toml").write_text(ONE_ARM)
    (tmp_path / "users_file.py").write_text(USERS_FILE)
    subprocess.run([sys.executable, "users_file.py"], cwd=tmp_path, check=True, capture_output=True)
    manifests = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("runs/*/*/manifest.json"))]
    assert [manifest["jobs"][0]["engine"] for manifest in manifests] == ["compiled", "eager"]
