"""Every engine rejects exactly the indices and labels that plain PyTorch rejects."""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache, partial
from typing import NamedTuple

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.nn import functional

import decentral as dc
from decentral.errors import OutOfRange, RunFailed
from decentral.tasks.movielens import LoadedMovieLens, Ratings
from decentral.training.batches import DataSplit
from decentral.training.inspection.findings import Findings
from decentral.training.inspection.steps import single_threaded
from decentral.training.interfaces import Sgd
from decentral.training.torch_task import LoadedTorchTask

ROWS = 7
CLASSES = 3
BATCH = 4
NODES = 3
SHARDS = np.arange(NODES * BATCH).reshape(NODES, BATCH)
ALL = "compiled", "batched", "eager"


@pytest.fixture(autouse=True)
def one_thread():
    with single_threaded():
        yield


class Lookup(nn.Module):
    """Classifies the rows that ``look_up`` takes from a table."""

    def __init__(self, look_up):
        super().__init__()
        self.look_up = look_up
        self.table = nn.Parameter(torch.randn(ROWS, CLASSES))

    def forward(self, x):
        return self.look_up(x, self.table)


def embed(x, table):
    return functional.embedding(x, table).reshape(len(x), -1, CLASSES).mean(1)


def embed_pixels(x, table):
    return functional.embedding(x, table).permute(0, 3, 1, 2)


def fill(x, table):
    return torch.stack([table.index_fill(0, indices, 0.0).sum(0) for indices in x])


class Case(NamedTuple):
    look_up: Callable
    input_shape: tuple[int, ...]
    engines: tuple[str, ...]
    label_shape: tuple[int, ...] = ()
    loss: Callable = functional.cross_entropy


CASES = {
    "one index": Case(embed, (), ALL),
    "one field of a series": Case(lambda x, table: embed(x[:, :, 1], table), (5, 2), ALL),
    "pixels": Case(
        embed_pixels,
        (2, 3),
        ("compiled", "eager"),
        (2, 3),
        partial(functional.cross_entropy, weight=torch.tensor([1.0, 2.0, 3.0]), ignore_index=255),
    ),
    "computed": Case(lambda x, table: embed(ROWS - 1 - x, table), (2,), ALL[1:]),
    "one hot": Case(lambda x, table: functional.one_hot(x, num_classes=ROWS).float() @ table, (), ALL[1:]),
    "tensor index": Case(lambda x, table: table[x].sum(1), (2,), ALL[1:]),
    "index_select": Case(lambda x, table: table.index_select(0, x), (), ALL[1:]),
    "probabilities": Case(
        lambda x, table: (embed(x, table) / 8 + 0.5).clamp(0.01, 0.99),
        (2,),
        ALL,
        (CLASSES,),
        lambda outputs, labels: functional.binary_cross_entropy(outputs, labels / 2),
    ),
}


def draw_samples(case):
    rng = np.random.default_rng(0)
    inputs = rng.integers(ROWS, size=(SHARDS.size, *case.input_shape))
    labels = rng.integers(CLASSES, size=(SHARDS.size, *case.label_shape))
    return DataSplit(inputs, labels.astype(np.float32) if case is CASES["probabilities"] else labels)


def load_task(case, engine, samples):
    """Return a task that trains with ``engine``. Its test set is a copy of ``samples``."""
    task = LoadedTorchTask(
        name="lookup",
        splits={"train": samples, "test": DataSplit(samples.inputs.copy(), samples.labels.copy())},
        module_factory=partial(Lookup, case.look_up),
        shapes=(("table", (ROWS, CLASSES)),),
        prepare=lambda inputs: inputs,
        batch=BATCH,
        loss=case.loss,
        metrics={},
        findings=Findings(),
    )
    task.compiled = engine == "compiled"
    sgd = Sgd(0.1, BATCH, eager=engine == "eager")
    chosen, reason = task._select_engine(sgd, {BATCH})
    if engine == "batched" and chosen.name != engine:
        pytest.skip("this processor rounds the model differently in each slot")
    assert chosen.name == engine, reason
    assert (task._compiled_module is not None) == task.compiled
    return task, [task.learner(shard, sgd) for shard in SHARDS]


@cache
def load_once(name, engine):
    return load_task(CASES[name], engine, draw_samples(CASES[name]))


def compute_plain_step(case, x, samples, rows):
    """Return plain PyTorch's loss and gradient, or None if it rejects the samples."""
    table = torch.tensor(x).view(ROWS, CLASSES).requires_grad_()
    try:
        outputs = case.look_up(torch.tensor(samples.inputs[rows]), table)
        loss = case.loss(outputs, torch.tensor(samples.labels[rows]))
    except (IndexError, RuntimeError):
        return None
    loss.backward()
    return loss.item(), table.grad.numpy().ravel()


def train(learners):
    rngs = [np.random.default_rng(0) for _ in learners]
    if hasattr(learners[0], "train_together"):
        return learners[0].train_together(learners, 1, rngs)
    return [learner.train(1, rng) for learner, rng in zip(learners, rngs, strict=True)]


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("name", "engine"), [(name, engine) for name, case in CASES.items() for engine in case.engines[::-1]]
)
@settings(max_examples=30, deadline=None, derandomize=True)
@given(
    field=st.sampled_from(["inputs", "labels"]),
    node=st.integers(0, NODES - 1),
    place=st.integers(0, 1000),
    value=st.sampled_from([ROWS, -1, CLASSES, -ROWS, -ROWS - 1, 255, 2**32, -(2**62)]) | st.integers(-9, 20),
)
def test_an_engine_fails_exactly_when_pytorch_does(name, engine, *, field, node, place, value):
    case = CASES[name]
    task, learners = load_once(name, engine)
    samples = draw_samples(case)
    values = getattr(samples, field).reshape(NODES, -1)
    values[node, place % values.shape[1]] = value
    for split in task.stored_splits:
        split.inputs[:] = samples.inputs
        split.labels[:] = samples.labels
    x = task.initial(0)
    for learner in learners:
        learner.x[:] = x
    expected = compute_plain_step(case, x, samples, SHARDS[node])
    batch = np.arange(BATCH)
    for compute_loss in (
        lambda: train(learners)[node],
        lambda: learners[node].gradient(x.copy(), batch, 0)[0],
        lambda: learners[node].loss(x.copy(), batch, 0),
        lambda: task.evaluate(x, "test", SHARDS[node])["loss"],
    ):
        with pytest.raises((IndexError, RuntimeError)) if expected is None else nullcontext():
            assert compute_loss() == pytest.approx(expected and expected[0], rel=1e-4)
    np.testing.assert_allclose(learners[node].x, x if expected is None else x - 0.1 * expected[1], atol=1e-5)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("engine", ALL[::-1])
@pytest.mark.parametrize(
    ("name", "field", "value", "pattern"),
    [
        ("one index", "inputs", 9, f"index 9 .* {ROWS} entries"),
        ("one index", "inputs", -1, f"index -1 .* {ROWS} entries"),
        ("one index", "labels", 5, f"label 5 .* {CLASSES} classes"),
        ("probabilities", "labels", -3, "label -1.5 .* 0 to 1"),
    ],
)
def test_the_error_names_the_value_and_the_limit(engine, name, field, value, pattern):
    task, learners = load_task(CASES[name], engine, draw_samples(CASES[name]))
    for split in task.stored_splits:
        getattr(split, field)[BATCH] = value
    with pytest.raises(OutOfRange, match=pattern):
        train(learners)
    with pytest.raises(OutOfRange, match=pattern):
        task.evaluate(task.initial(0), "test")


@pytest.mark.parametrize("index", [-1, ROWS])
def test_index_fill_stays_within_each_batched_model(index):
    case = Case(fill, (2,), ("batched",))
    samples = draw_samples(case)
    task, learners = load_task(case, "batched", samples)
    samples.inputs[SHARDS[1], 0] = index
    x = task.initial(0)
    for learner in learners:
        learner.x[:] = x
    expected = [compute_plain_step(case, x, samples, shard) for shard in SHARDS]
    with pytest.raises(IndexError) if None in expected else nullcontext():
        assert train(learners) == pytest.approx([loss for loss, _ in expected], rel=1e-4)


def test_an_ignored_label_adds_nothing_even_if_its_logit_is_minus_infinity():
    mask = torch.arange(CLASSES) == 0
    case = Case(
        lambda x, table: embed(x, table).masked_fill(mask, -float("inf")),
        (2,),
        ("compiled",),
        loss=nn.CrossEntropyLoss(ignore_index=0),
    )
    samples = draw_samples(case)
    samples.labels[:] = 1 + samples.labels % 2
    task, learners = load_task(case, "compiled", samples)
    samples.labels[1] = 0
    x = task.initial(0)
    expected_loss, expected_gradient = compute_plain_step(case, x, samples, SHARDS[0])
    loss, gradient = learners[0].gradient(x, np.arange(BATCH), 0)
    assert loss == pytest.approx(expected_loss, rel=1e-5)
    np.testing.assert_allclose(gradient, expected_gradient, atol=1e-6)


@pytest.mark.slow
def test_a_rare_ignored_token_has_the_effect_that_it_has_in_pytorch():
    """The batched engine would give the sample's other tokens too much weight."""
    case = Case(
        lambda x, table: functional.embedding(x, table).transpose(1, 2),
        (6,),
        ("eager",),
        loss=nn.CrossEntropyLoss(ignore_index=0),
    )
    inputs = np.random.default_rng(0).integers(ROWS, size=(3000, 6))
    samples = DataSplit(inputs, 1 + inputs % 2)
    samples.labels[613, -1] = 0
    data = samples.inputs, samples.labels
    task = dc.task(model=partial(Lookup, case.look_up), train=data, test=data, loss=case.loss)().load()
    task.compiled = False
    shard = np.arange(612, 612 + BATCH)
    x = task.initial(0)
    _, expected = compute_plain_step(case, x, samples, shard)
    _, gradient = task.learner(shard, Sgd(0.1, BATCH)).gradient(x, np.arange(BATCH), 0)
    np.testing.assert_allclose(gradient, expected, atol=1e-6)
    stored = task.engine(Sgd(0.1, BATCH, stored_engine="batched"), {BATCH})
    samples.labels[613, -1] = 1
    load_task(case, "batched", samples)  # This skips the rest if the processor cannot batch the model.
    assert stored.name == "batched"


@pytest.mark.slow
def test_a_model_with_rare_padding_is_not_batched():
    """Under vmap, the padding row of every model but the first would be trained."""

    def make_model():
        return nn.Sequential(nn.Embedding(ROWS, 2, padding_idx=3), nn.Flatten(), nn.Linear(12, 2))

    inputs = np.random.default_rng(0).choice([0, 1, 2, ROWS - 1], size=(3000, 6))
    inputs[613, 2] = 3
    data = inputs, inputs[:, 0] % 2
    task = dc.task(model=make_model, train=data, test=data)().load()
    task.compiled = False
    assert task.engine(Sgd(0.1, BATCH), {BATCH}).name == "eager"


@pytest.mark.parametrize("compiled", [False, True])
@pytest.mark.parametrize("value", [-1, 2, 3, 5])
@pytest.mark.parametrize("side", [0, 1])
def test_matrix_factorization_rejects_the_users_and_items_that_an_embedding_rejects(compiled, side, value):
    shapes = ("users.weight", (3, 2)), ("items.weight", (5, 2))
    ids = np.zeros((2, BATCH), dtype=np.int64)
    ids[side, 2] = value
    ratings = Ratings(*ids, np.ones(BATCH, dtype=np.float32))
    task = LoadedMovieLens({"train": ratings, "test": ratings}, shapes, (1, 5), compiled)
    rows, factors = shapes[side][1]
    outcome = nullcontext
    try:
        nn.Embedding(rows, factors)(torch.tensor(ids[side]))
    except IndexError:
        outcome = partial(pytest.raises, OutOfRange, match=f"index {value} .* {rows} entries")
    with outcome():
        train([task.learner(np.arange(BATCH), Sgd(0.1, BATCH))])
    with outcome():
        task.evaluate(task.initial(0), "test")


VISITS = """
import numpy as np, torch
from torch import nn
from decentral import task

x = np.random.default_rng(0).integers([500, 7], size=(4000, 3, 2))
x[2001, 1, 1] = 7
y = x[:, 0, 1] % 2


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.weekday = nn.Embedding(7, 2)

    def forward(self, x):
        return self.weekday(x[:, :, 1]).sum(1)


TASK = task(model=Net, train=(x, y), test=(x[:40], y[:40]))
"""
EXPERIMENT = """
name = "visits"
nodes = 2
algorithm = "dpsgd"
topology = "complete"
data = "rare_visits:TASK"
train = { lr = 0.1, batch = 4, local_steps = 500 }
run = { max_rounds = 1, test_after = 1 }
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("executor", "compiles"),
    [
        ("inline", True),
        pytest.param("processes", True, marks=[pytest.mark.exhaustive, pytest.mark.linux]),
        pytest.param("inline", False, marks=pytest.mark.exhaustive),
        pytest.param("processes", False, marks=pytest.mark.linux),
    ],
)
def test_a_run_fails_at_an_index_that_no_extreme_sample_has(tmp_path, monkeypatch, executor, compiles):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "rare_visits.py").write_text(VISITS, encoding="utf-8")
    (tmp_path / "e.toml").write_text(EXPERIMENT, encoding="utf-8")
    try:
        with pytest.raises(RunFailed, match=r"index 7 .* 7 entries"):
            dc.run("e.toml", set={"train.compile": compiles}, out="runs", executor=executor, report=False)
    finally:
        sys.modules.pop("rare_visits", None)
