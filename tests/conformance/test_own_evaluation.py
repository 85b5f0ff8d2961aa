"""``node.predict_with`` against counts of labels and a plain PyTorch loop."""

import shutil
from copy import deepcopy

import numpy as np
import pytest
import torch
from torch.nn.functional import cross_entropy, mse_loss

import decentral
from decentral.launch.plan.checks.algorithm_trial import try_algorithm
from decentral.launch.plan.compose import compose_job
from decentral.launch.trainers.local import load_learning
from decentral.tasks.images import Digits
from tests.support import image_models
from tests.support.harness import arm, run
from tests.support.paths import ROOT
from tests.support.resumed_runs import assert_resume_is_identical

MODULE = image_models.__name__
DATA = {"name": "digits", "settings": {"model": f"{MODULE}:make_small"}, "partition": {"name": "iid"}}
FREQUENCIES = np.bincount(Digits().load().classes("test")) / 359


def make_arm(how="vote", **tables):
    defaults = {
        "nodes": 2,
        "topology": None,
        "fragments": {"count": 1},
        "algorithm": {"name": f"{MODULE}:Voting", "settings": {"how": how}},
        "data": DATA,
        "train": {"lr": 0.1, "batch": 16, "local_steps": 2, "compile": False},
        "network": {"name": "ideal", "settings": {"latency_ms": 100.0}},
        "compute": {"time_per_round": 1.0},
        "run": {"max_rounds": 4, "test_after": 1, "test_every_s": 1.2},
    }
    return arm(**(defaults | tables))


@pytest.mark.parametrize("after", ["averaging", "training"])
def test_each_point_has_the_predictions_of_its_time(tmp_path, after):
    """Round t ends at 1.1 (t + 1) s, and the evaluations are 1.2 s apart."""
    result = run(make_arm(evaluate={"after": after}), tmp_path)
    assert result.column("evaluation", "test_acc")[0][1:] == pytest.approx(FREQUENCIES[[0, 1, 2, 3, 3]])


def test_the_evaluation_changes_neither_the_models_nor_the_times(tmp_path):
    own, once, plain = (run(make_arm(how), tmp_path / how) for how in ("vote", "once", "never"))
    assert own.models.tobytes() == plain.models.tobytes()
    assert own.column("round", "time_s") == plain.column("round", "time_s")
    assert once.column("evaluation", "test_loss") == plain.column("evaluation", "test_loss")


def test_a_round_that_the_time_limit_interrupts_does_not_count(tmp_path):
    result = run(make_arm("early", run={"max_rounds": 9, "time_limit_s": 3.25}), tmp_path)
    assert FREQUENCIES[1] != FREQUENCIES[2]
    assert result.column("evaluation", "test_acc")[0][-1] == pytest.approx(FREQUENCIES[1])


def test_a_resume_keeps_the_predictions(tmp_path, monkeypatch):
    assert_resume_is_identical(make_arm(evaluate={"after": "training"}), tmp_path, monkeypatch)


@pytest.mark.slow
def test_processes_give_the_same_metrics(tmp_path, processes):
    results = run(make_arm(), tmp_path / "a"), run(make_arm(), tmp_path / "b", executor=processes)
    assert results[0].column("evaluation", "test_loss") == results[1].column("evaluation", "test_loss")


def test_the_trial_refuses_classes_in_place_of_scores():
    assert "returned shape (2,)" in try_algorithm(compose_job(make_arm("classes"), 1), 2).problem


@pytest.mark.slow
def test_tables_and_targets_use_the_evaluation_and_the_recorded_fields(tmp_path):
    experiment = {
        "name": "own",
        "nodes": 2,
        "data": "digits",
        "train": {"lr": 0.1, "batch": 16, "local_steps": 2, "compile": False},
        "run": {"max_rounds": 3, "test_after": 1},
        "target": 0.3,
        "arm": [{"name": "Vote", "algorithm": f"{MODULE}:Voting"}, {"name": "Alone", "algorithm": "alone"}],
    }
    result = decentral.run(experiment, out=tmp_path, executor="inline")
    assert result.summary["node_avg"]["Vote"] == pytest.approx(FREQUENCIES[2])
    assert result.summary["time_to_target"]["Vote"] == np.inf
    assert result.summary["recorded.tenfold"]["Vote"] == 20.5
    table = result.table("markdown", columns=["node_avg", "tenfold"])
    assert [line.split("|")[3].strip() for line in table.splitlines()[2:4]] == ["20.5", "\N{EN DASH}"]
    for text in (table, (result.folder / "report.html").read_text(encoding="utf-8")):
        assert "Vote has its own evaluation" in text


def embed(module, images):
    return module.body(images).flatten(1)


@pytest.mark.slow
def test_fedproto_equals_a_plain_loop(tmp_path, monkeypatch):
    shutil.copy(ROOT / "examples/fedproto/fedproto.py", tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    train = {"lr": 0.1, "batch": 2000, "local_steps": 3, "compile": False}  # A batch has all samples.
    data = DATA | {"partition": {"name": "dirichlet", "settings": {"alpha": 0.3}}}
    plain = load_learning(compose_job(make_arm(algorithm={"name": "alone"}, data=data), 1).training, {})
    shards = [plain.loaded.prepare_samples("train", shard) for shard in plain.shards]
    shards = [(images, torch.from_numpy(labels)) for images, labels in shards]
    modules = [deepcopy(plain.loaded.module(plain.common)) for _ in shards]
    prototypes = None
    for _ in range(3):
        features = []
        for module, (images, labels) in zip(modules, shards, strict=True):
            optimizer = torch.optim.SGD(module.train().parameters(), lr=0.1)
            for _ in range(3):
                optimizer.zero_grad()
                hidden = embed(module, images)
                loss = cross_entropy(module.head(hidden), labels)
                (loss if prototypes is None else loss + mse_loss(hidden, prototypes[labels])).backward()
                optimizer.step()
            features.append(embed(module.eval(), images).detach())
        all_labels = torch.cat([labels for _, labels in shards])
        prototypes = torch.stack([torch.cat(features)[all_labels == c].mean(dim=0) for c in range(10)])
    images, labels = plain.loaded.prepare_samples("test", np.arange(359))
    distances = [(embed(module, images)[:, None] - prototypes).norm(dim=2) for module in modules]
    expected = [(each.argmin(dim=1).numpy() == labels).mean() for each in distances]
    settings = make_arm(
        algorithm={"name": "fedproto:FedProto"}, data=data, train=train, run={"max_rounds": 3}
    )
    accuracies = run(settings, tmp_path / "job").column("evaluation", "test_acc")
    assert [each[-1] for each in accuracies] == pytest.approx(expected)
    assert min(expected) > 0.5
