"""Experiments of DecentralizePy become the same ones here; what has no counterpart is told."""

from __future__ import annotations

import re
import tomllib
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from decentral.launch.cli import app
from tests.unit.test_repository import ROOT

INI = """; a comment
[DATASET]
dataset_package = decentralizepy.datasets.CIFAR10
dataset_class = CIFAR10
model_class = LeNet
random_seed = 5
partition_niid = kshard
shards = 3

[OPTIMIZER_PARAMS]
optimizer_package = torch.optim
optimizer_class = SGD
lr = 0.25

[TRAIN_PARAMS]
training_package = decentralizepy.training.Training
training_class = Training
rounds = 7
full_epochs = False
batch_size = 12
shuffle = True
loss_package = torch.nn
loss_class = CrossEntropyLoss

[COMMUNICATION]
comm_package = decentralizepy.communication.TCP
comm_class = TCP

[SHARING]
sharing_package = decentralizepy.sharing.Sharing
sharing_class = Sharing
"""
SQUARE = "4\n0 1\n1 2\n2 3\n3 0\n1 0\n2 1\n3 2\n0 3\n"


@pytest.fixture(autouse=True)
def _own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("square.edges").write_text(SQUARE)


def cli(*words: str) -> Result:
    return CliRunner().invoke(app, [*words])


def edited(**keys: str | None) -> str:
    """The file with other values, ``SECTION__key``; None: without that line."""
    text = INI
    for name, value in keys.items():
        section, key = name.split("__")
        text = re.sub(rf"^{key} = .*\n", "", text, flags=re.MULTILINE)
        if value is not None:
            head = f"[{section}]\n"
            text = text if head in text else f"{text}\n{head}"
            text = text.replace(head, f"{head}{key} = {value}\n")
    return text


def converted(text: str, *flags: str) -> tuple[dict[str, Any], list[str]]:
    """The experiment, and what is told; the file says the same."""
    Path("config.ini").write_text(text)
    Path("config.toml").unlink(missing_ok=True)
    done = cli("convert", "config.ini", *flags)
    assert done.exit_code == 0, done.output
    notes = re.findall(r"^NOTE: (.*)", done.output, re.MULTILINE)
    written = Path("config.toml").read_text()
    assert re.findall(r"^# \* (.*)", written, re.MULTILINE) == notes
    return tomllib.loads(written), notes


FLAGS = ("-gf", "square.edges", "-is", "30", "-ta", "10", "-mid", "0", "-ll", "INFO")


def test_an_experiment_becomes_the_same_and_is_valid() -> None:
    document, notes = converted(INI, *FLAGS)
    assert notes == []
    assert document == {
        "name": "config",
        "nodes": 4,
        "seeds": [5],
        "algorithm": "dpsgd",
        "topology": {"name": "edges", "path": "square.edges", "format": "edges"},
        "data": {"name": "cifar10", "partition": {"name": "shards", "shards": 3}},
        "train": {"lr": 0.25, "batch": 12, "local_steps": 7},
        "run": {"max_rounds": 30, "test_after": 10},
    }
    done = cli("validate", "config.toml", "--set", "data.name=digits")
    assert done.exit_code == 0, done.output


@pytest.mark.parametrize(
    ("keys", "partition"),
    [
        ({"partition_niid": "iid"}, "iid"),
        ({"partition_niid": "False"}, "iid"),
        ({"partition_niid": ""}, "iid"),
        ({"partition_niid": None}, "simple"),
        ({"partition_niid": "True"}, {"name": "shards", "shards": 3}),
        ({"shards": None}, {"name": "shards", "shards": 1}),
        ({"shards": None, "shard": "2"}, {"name": "shards", "shards": 2}),
        ({"partition_niid": "dirichlet", "alpha": "0.3"}, {"name": "dirichlet", "alpha": 0.3}),
        ({"partition_niid": "dirichlet"}, {"name": "dirichlet", "alpha": 100.0}),
    ],
)
def test_partitions(keys: dict[str, str | None], partition: object) -> None:
    document, _ = converted(edited(**{f"DATASET__{key}": value for key, value in keys.items()}), *FLAGS)
    assert document["data"]["partition"] == partition


ACCUMULATING = {"accumulation": "True", "accumulate_averaging_changes": "True", "wavelet": "sym2"}


@pytest.mark.parametrize(
    ("name", "keys", "algorithm"),
    [
        ("PlainAverageSharing", {}, "epidemic"),
        ("SubSampling", {"alpha": "0.2"}, {"name": "subsampling", "share": 0.2}),
        ("SubSampling", {"alpha": "0.6", "metadata_cap": "0.5"}, {"name": "subsampling", "share": 1.0}),
        ("PartialModel", {"alpha": "0.2"}, {"name": "topk", "share": 0.2, "accumulate": False}),
        (
            "PartialModel",
            {"alpha": "0.5", "metadata_cap": "0.5", "accumulation": "True"},
            {"name": "topk", "share": 1.0, "accumulate": True},
        ),
        ("Choco", {"alpha": "0.1", "step_size": "0.4"}, {"name": "choco", "share": 0.1, "gamma": 0.4}),
        (
            "JWINS",
            {"alpha_list": "[0.1, 0.25,0.5]", "metadata_cap": "0.5", **ACCUMULATING},
            {"name": "jwins", "shares": [0.1, 0.25, 1.0]},
        ),
        ("Wavelet", {"alpha": "0.3", **ACCUMULATING}, {"name": "jwins", "shares": [0.3]}),
    ],
)
def test_sharing(name: str, keys: dict[str, str], algorithm: object) -> None:
    text = edited(SHARING__sharing_class=name, **{f"SHARING__{key}": value for key, value in keys.items()})
    document, notes = converted(text, *FLAGS)
    assert document["algorithm"] == algorithm
    assert notes == []
    done = cli("validate", "config.toml", "--set", "data.name=digits")
    assert done.exit_code == 0, done.output


@pytest.mark.parametrize(
    ("keys", "flags", "train"),
    [
        ({"TRAIN_PARAMS__full_epochs": "True"}, (), {"full_epochs": 7}),
        ({"OPTIMIZER_PARAMS__momentum": "0.9"}, (), {"momentum": 0.9, "optimizer_state": "reset"}),
        ({"OPTIMIZER_PARAMS__momentum": "0.9"}, ("-ro", "0"), {"momentum": 0.9}),
        (
            {"OPTIMIZER_PARAMS__optimizer_class": "Adam", "OPTIMIZER_PARAMS__amsgrad": "True"},
            ("-ro", "0"),
            {"optimizer": {"name": "Adam", "amsgrad": True}},
        ),
    ],
)
def test_training(keys: dict[str, str | None], flags: tuple[str, ...], train: dict[str, Any]) -> None:
    document, _ = converted(edited(**keys), *FLAGS, *flags)
    steps = {} if "full_epochs" in train else {"local_steps": 7}
    assert document["train"] == {"lr": 0.25, "batch": 12, **steps, **train}


def test_ratings_and_plays() -> None:
    movies = {"DATASET__dataset_class": "MovieLens", "DATASET__model_class": "MatrixFactorization"}
    document, _ = converted(edited(**movies, TRAIN_PARAMS__loss_class="MSELoss"), *FLAGS)
    assert document["data"] == {"name": "movielens", "partition": "by_group"}
    assert document["evaluate"] == {"scope": "local"}
    plays = {"DATASET__dataset_class": "Shakespeare", "DATASET__model_class": "LSTM"}
    document, _ = converted(edited(**plays), *FLAGS)
    shuffled = {"name": "by_group", "shuffle": True}
    assert document["data"] == {"name": "shakespeare", "format": "leaf", "partition": shuffled}


def test_rows_are_set_aside_for_validation() -> None:
    keys = {"DATASET__validation_source": "Train", "DATASET__validation_size": "0.1"}
    document, notes = converted(edited(**keys), *FLAGS)
    assert document["data"]["validation"] == 0.1
    assert notes == []


def test_graphs_of_every_round() -> None:
    text = edited(NODE__graph_degree="3", SHARING__sharing_class="PlainAverageSharing")
    document, _ = converted(text, *FLAGS, "--script", "testingEL_Oracle.py")
    assert document["topology"] == {"name": "regular", "degree": 3}
    document, notes = converted(text, *FLAGS, "--script", "testingEL_Local.py")
    assert document["topology"] == {"name": "epidemic", "degree": 3}
    assert notes == ["--graph: nodes send to any random others here, not to random neighbors alone"]
    Path("config.toml").unlink()
    done = cli("convert", "config.ini", *FLAGS)
    assert done.exit_code == 2
    assert "--script testingEL_Local.py" in done.output


def test_machines_become_a_hosts_file() -> None:
    Path("ip.json").write_text('{"0": "10.0.0.1", "1": "10.0.0.2", "2": "10.0.0.3"}')
    text = edited(COMMUNICATION__addresses_filepath="ip.json")
    _, notes = converted(text, *FLAGS, "-ms", "2", "-ps", "2")
    assert notes == []
    done = cli("validate", "config.toml", "--set", "data.name=digits", "--hosts", "config.hosts")
    assert done.exit_code == 0, done.output
    assert "10.0.0.2" in done.output
    assert "10.0.0.3" not in done.output


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ({"DATASET__train_dir": "/data"}, "DATASET.train_dir = /data: let this be the folder that DECENTRAL"),
        ({"DATASET__sizes": "[0.7, 0.3]"}, "DATASET.sizes = [0.7, 0.3]: nodes have equal parts here"),
        (
            {"DATASET__validation_source": "Test", "DATASET__validation_size": "0.1"},
            "DATASET.validation_size = 0.1: models are scored on all test rows here",
        ),
        ({"DATASET__colour": "red"}, "DATASET.colour = red: has no counterpart that is known"),
        ({"PRIVACY__noise": "0.1"}, "PRIVACY.noise = 0.1: has no counterpart that is known"),
        ({"TRAIN_PARAMS__shuffle": None}, "TRAIN_PARAMS.shuffle = False: is always True here"),
        (
            {"DATASET__model_class": "CNN"},
            "decentral has no such task with CNN and CrossEntropyLoss; write it in",
        ),
        ({"SHARING__sharing_class": "FFT"}, "decentral has no such algorithm; write it in my_fft.py"),
        ({"SHARING__sharing_class": "JWINS"}, "SHARING.wavelet = haar: is always sym2 here"),
        ({"SHARING__compress": "True"}, "SHARING.compress = True (): values are not compressed here"),
    ],
)
def test_what_has_no_counterpart_is_told(keys: dict[str, str | None], told: str) -> None:
    _, notes = converted(edited(**keys), *FLAGS)
    assert any(told in note for note in notes), notes


def test_without_flags_it_is_told_what_stands_for_them() -> None:
    document, notes = converted(INI)
    assert (document["nodes"], document["run"]["max_rounds"]) == (16, 80)
    assert [note.split(" ")[0] for note in notes] == ["--graph", "--graph", "--iterations"]


@pytest.mark.parametrize(
    ("text", "flags", "told"),
    [
        ("lr = 3\n", (), "File contains no section headers"),
        ("[other]\nx = 1\n", (), "DATASET.dataset_class = (not set): is required"),
        (edited(OPTIMIZER_PARAMS__lr="0,25"), (), 'OPTIMIZER_PARAMS.lr = "0,25": must be a number'),
        (edited(TRAIN_PARAMS__rounds="many"), (), 'TRAIN_PARAMS.rounds = "many": must be a whole number'),
        (edited(DATASET__shards=""), (), 'DATASET.shards = "": must be a whole number'),
        (edited(DATASET__partition_niid="label"), (), "must be iid, simple, dirichlet or kshard"),
        (INI, ("-gf", "square.edges", "-ps", "5"), "has 4 nodes and the experiment 5"),
        (INI, ("-gf", "none.edges"), "cannot be read"),
    ],
)
def test_what_is_impossible_is_refused(text: str, flags: tuple[str, ...], told: str) -> None:
    Path("config.ini").write_text(text)
    done = cli("convert", "config.ini", *flags)
    assert done.exit_code == 2, done.output
    assert told in done.output
    assert not Path("config.toml").exists()


def test_the_page_shows_what_is_written() -> None:
    page = (ROOT / "docs" / "from-decentralizepy.md").read_text(encoding="utf-8")
    ini, toml = re.findall(r"```ini\n(.*?)```", page, re.DOTALL)
    (flags,) = re.findall(r"decentral convert config.ini (.*)", page)
    Path("config.ini").write_text(ini)
    Path("regular_16.txt").write_text("\n".join(["16", *(f"{i} {(i + 1) % 16}" for i in range(16))]))
    done = cli("convert", "config.ini", *flags.split())
    assert done.exit_code == 0, done.output
    assert Path("config.toml").read_text() == toml


def test_no_file_is_written_over() -> None:
    Path("config.ini").write_text(INI)
    Path("config.toml").write_text("mine")
    done = cli("convert", "config.ini", *FLAGS)
    assert done.exit_code == 2
    assert "is there already" in done.output
    assert Path("config.toml").read_text() == "mine"


@pytest.mark.parametrize(("flags", "nodes"), [((), 96), (("-gf", "square.edges"), 4)])
def test_older_files_count_the_nodes(flags: tuple[str, ...], nodes: int) -> None:
    experiment, notes = converted(INI.replace("[DATASET]", "[DATASET]\nn_procs = 96"), *flags)
    assert experiment["nodes"] == nodes
    assert any("n_procs = 96: there are 4 nodes" in note for note in notes) == (nodes == 4)
