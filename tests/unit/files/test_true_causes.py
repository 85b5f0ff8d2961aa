"""The refusal of an input file names the true cause, in the file's own terms."""

import json
import os
from pathlib import Path

import numpy as np
import pytest

from decentral.data import partition
from decentral.data.examples import Examples
from decentral.errors import ConfigError
from decentral.files.text import read_file_bytes
from decentral.launch.experiment.document import parse_value
from decentral.launch.experiment.named_files import locate_named_files
from decentral.network.formats import network_files
from decentral.seeding import Seeds
from decentral.tasks._model_files import read_model_type


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def catch(function, *arguments):
    with pytest.raises(ConfigError) as refusal:
        function(*arguments)
    (problem,) = refusal.value.problems
    return problem


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (str({0: [0, 2], 1: [1, 3]}), "unquoted key 0"),
        (str({"a": [0, 2], "b": [1, 3]}), "single quotes"),
        (str([np.arange(2), np.arange(2, 4)]), "`array(`"),
        (str([(0, 2), (1, 3)]), "`(`"),
        ("defaultdict(<class 'list'>, {0: [0], 1: [1]})", "`defaultdict(`"),
        (str(np.arange(4) % 2), "NumPy"),
        ("[[0, 2], [1,", "ends before"),
        (json.dumps({"users": [0, 1], "num_samples": [1, 1], "user_data": {"0": {}, "1": {}}}), "LEAF"),
        (json.dumps({"alpha": 0.5, "0": [0, 2], "1": [1, 3]}), '"alpha"'),
        (json.dumps({"train": {"0": [0], "1": [1]}}), '"train"'),
        (json.dumps({"oslo": [], "kobe": [1]}), '"oslo"'),
        (json.dumps({"sample": [0, 1, 2, 3], "node": [0, 1, 0, 1]}), "column of a table"),
        (json.dumps([{"sample": sample, "node": sample % 2} for sample in range(4)]), "not a flat list"),
        ("[[0], [9]]", "0..9"),
    ],
)
def test_partition(text, cause):
    Path("split").write_text(text, encoding="utf-8")
    problem = catch(partition.File(path="split").split, Examples(count=4), 2, np.random.default_rng(0))
    assert (problem.key, problem.value) == ("data.partition.path", '"split"')
    assert cause in problem.cause
    assert "set nodes" not in problem.advice


@pytest.mark.parametrize(
    ("key", "name", "text", "causes"),
    [
        (
            "path",
            "latency.csv",
            "site,Oslo,Lima,Kobe\nOslo,,1,\nLima,2,,3\nKobe,4,5,\n",
            ["line 2", "Oslo to Kobe", "empty"],
        ),
        ("latency_ms", "a.csv", "to/from,c,b,a\nc,0,1,2\nb,-3,0,4\na,5,6,0\n", ["line 3", "c to b", "`-3`"]),
        ("pair_mbps", "a.csv", "# measured\n0,1,2\n3,0,4\n5,0,0\n", ["line 4", "node 2 to node 1", "`0`"]),
        ("path", "links.csv", "from,to,latency_ms\n0,1,5\n0,2,6\n1,2,7\n", ["per pair"]),
        ("path", "latency.csv", "from,to,latency_ms\na,b,5\na,c,6\nb,c,7\n", ["per pair"]),
        ("path", "links.csv", "Oslo,Lima,5\nOslo,Kobe,6\nLima,Kobe,7\n", ["per pair"]),
        ("latency_ms", "a.csv", "0 1 5\n0 2 6\n1 0 5\n1 2 7\n2 0 6\n2 1 7\n", ["per pair"]),
        ("path", "links.json", str({"latency_ms": 5}), ["single quotes"]),
    ],
)
def test_network(key, name, text, causes):
    Path(name).write_text(text, encoding="utf-8")
    problem = catch(network_files.File(**{key: name}).build, 3, Seeds(1))
    assert (problem.key, problem.value) == (f"network.{key}", f'"{name}"')
    assert [cause for cause in causes if cause not in problem.cause] == []


@pytest.mark.parametrize("name", ["data\new.txt", *[r"data\new.txt"] * (os.sep == "/")])
def test_backslash(name):
    problem = catch(locate_named_files, (name,), Path(), {})
    assert (problem.key, problem.value) == ("files", json.dumps(name))
    assert "backslash" in problem.advice
    assert "backslash" in catch(read_file_bytes, name).advice


def test_backslash_on_the_command_line():
    problem = catch(parse_value, r'["data\samples.txt"]')
    assert problem.key == "--set"
    assert "backslash" in problem.advice


@pytest.mark.parametrize(
    ("config", "cause"),
    [
        ({"architecture": "resnet18", "pretrained_cfg": {}}, "timm"),
        ({"_class_name": "UNet"}, "no model_type"),
    ],
)
def test_model_of_another_library(config, cause):
    assert cause in catch(read_model_type, config)
