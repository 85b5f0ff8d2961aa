"""Resume, repeat and run again what an earlier release has stored, where today's rules differ."""

import hashlib
import json
import re
import shutil

import numpy as np
import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.files.old_settings import Change
from decentral.launch.plan.study import load_study_file
from decentral.launch.runs.outdated_arms import find_corrections, select_restarts
from decentral.launch.user_code.imports import isolate_imports
from tests.regression.runs import rewind
from tests.support.released_runs import decline_graphs, unpack
from tests.support.user_programs import call_in_this_process

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

EXPERIMENT = """
name = "old"
nodes = 4
train = { lr = 0.1, batch = 4, local_steps = 1 }
run.max_rounds = 3
"""
TASK = """
import numpy as np
import pandas as pd
from torch import nn

import decentral as dc

x = pd.DataFrame(np.random.default_rng(0).normal(size=(48, 2)).astype("float32"), columns=["a", "b"])
y = (x["a"] > 0).astype(int).to_numpy()
few = [f"client_{i % 4}" for i in range(48)]
many = [f"client_{i % 12}" for i in range(48)]
arguments = dict(model=lambda: nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)), train=(x, y), test=(x, y))
TASK = dc.task(**arguments | dict(CHANGES))
"""
SERVER = """
from dataclasses import dataclass

from decentral.nodes.fedavg import FedAvg


@dataclass(frozen=True, kw_only=True)
class Own(FedAvg):
    handles_statistics = HANDLES

    def update_server(self, server, received, kept):
        super().update_server(server, received, kept)
        BODY
"""
PREDICTING = """
from dataclasses import dataclass

from decentral.mixing import average


def predict(model, inputs):
    return model(inputs)


@dataclass(frozen=True, kw_only=True)
class Own:
    synchronous = True
    uses_torch = True
    topology = None
    local_steps: int

    def run(self, node):
        whole = node.fragments()
        for t in node.rounds():
            node.train(self.local_steps)
            BEFORE
            model = node.message(t, 0, whole)
            received = node.exchange(t, [(j, model) for j in node.peers], [(j, 0) for j in node.peers])
            node.update(average, received, whole)
            AFTER
"""


def call(folder, *arguments, code=0):
    """Check the exit code of a command, and return its output with single spaces."""
    return " ".join(call_in_this_process(folder, *arguments, code=code).split())


def find_changes(folder, lines, files, changes):
    """Return which of ``changes`` affect the experiment with ``lines``, if its run had come before them."""
    for name, text in {**files, "e.toml": EXPERIMENT + lines}.items():
        (folder / name).write_text(text, encoding="utf-8")
    run = dc.run(folder / "e.toml", out=folder, executor="inline", report=False).folder
    resolved = json.loads((run / "resolved.json").read_text(encoding="utf-8"))
    (arm,) = resolved["arms"]
    arm["outdated"] = changes
    (run / "resolved.json").write_text(json.dumps(resolved), encoding="utf-8")
    with isolate_imports():
        return find_corrections(run, load_study_file(folder / "e.toml").jobs).get(arm["name"], [])


@pytest.mark.parametrize(
    ("changes", "is_affected"),
    [
        ("", False),
        ("owners=(few, few)", False),
        ("owners=(many, many)", True),
        ("test=(x[['b', 'a']], y)", True),
        ("metrics={'m': lambda y_true, y_pred: y_true.float().mean()}, higher_is_better=True", True),
    ],
)
def test_a_custom_task_restarts_only_if_it_was_read_differently(changes, is_affected, tmp_path):
    files = {"old_task.py": TASK.replace("CHANGES", changes)}
    found = find_changes(tmp_path, 'algorithm = "alone"\ndata = "old_task:TASK"', files, ["inputs"])
    assert found == ["inputs"] * is_affected


PUSHING = """
from dataclasses import dataclass
from typing import ClassVar


@dataclass(frozen=True, kw_only=True)
class A:
    synchronous: ClassVar[bool] = False
    local_steps: int

    def run(self, node):
        SETUP
        for _ in node.rounds():
            node.train(self.local_steps)
"""


@pytest.mark.parametrize(("setup", "is_affected"), [("pass", False), ("node.answer_pings(print)", True)])
def test_a_custom_algorithm_restarts_only_if_it_answers_pings(setup, is_affected, tmp_path):
    files = {"old_pulls.py": PUSHING.replace("SETUP", setup)}
    found = find_changes(tmp_path, 'algorithm = "old_pulls:A"\ndata = "quadratic"', files, ["pulls"])
    assert found == ["pulls"] * is_affected


@pytest.mark.parametrize(("header", "is_affected"), [("", False), ("receiver,sender\n", True)])
def test_a_graph_file_restarts_only_if_it_was_read_differently(header, is_affected, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    graph = '{ name = "edges", path = "graph.csv", use_weights = false }'
    lines = f'algorithm = "sgp"\ndata = "quadratic"\ntopology = {graph}'
    found = find_changes(tmp_path, lines, {"graph.csv": f"{header}0,1\n1,2\n2,3\n3,0\n"}, ["inputs"])
    assert found == ["inputs"] * is_affected


@pytest.mark.parametrize(
    ("handles", "body", "expected"),
    [(False, "pass", ["models"]), (False, "server.statistics", ["models", "statistics"]), (True, "pass", [])],
)
def test_a_server_restarts_only_if_its_statistics_are_now_averaged(handles, body, expected, tmp_path):
    server = SERVER.replace("HANDLES", str(handles)).replace("BODY", body)
    files = {"old_task.py": TASK.replace("CHANGES", ""), "old_server.py": server}
    lines = 'algorithm = "old_server:Own"\ndata = "old_task:TASK"'
    assert find_changes(tmp_path, lines, files, ["models", "statistics"]) == expected


@pytest.mark.parametrize(("place", "is_affected"), [("BEFORE", True), ("AFTER", False)])
def test_a_prediction_restarts_only_if_an_averaging_follows_it(place, is_affected, tmp_path):
    code = re.sub("BEFORE|AFTER", "", PREDICTING.replace(place, "node.predict_with(predict)"))
    lines = 'algorithm = "old_predicting:Own"\ndata = "digits"'
    found = find_changes(tmp_path, lines, {"old_predicting.py": code}, ["predictions"])
    assert found == ["predictions"] * is_affected


def test_a_correction_reaches_all_arms_or_none():
    corrections = {"A": [Change.RECEIPTS], "B": [Change.RECEIPTS, Change.MODELS], "C": [Change.MODELS]}
    corrections["D"] = [Change.INPUTS]
    assert select_restarts(corrections, {"other"}) == {}
    assert [*select_restarts(corrections, {"A"})] == ["A", "B", "C"]


def test_a_corrected_arm_starts_again_and_ends_like_a_new_run(tmp_path):
    run = unpack("a36ba498.convolution", tmp_path) / "convolution"
    (arm,) = dc.read(run).summary.index
    assert dc.read(run).module(arm, 1, 0) is not None
    output = call(tmp_path, "repeat", run, "--out", "again", "--executor", "inline", "--no-report", code=7)
    assert re.search(f'version 0.4.0 corrected the weights [a-z ]+, which concerns "{arm}"', output)

    earlier = (run / "resolved.json").read_bytes()
    rewind(run, [arm])
    output = call(tmp_path, "resume", run, "--no-report")
    assert f'arm "{arm}" starts again from round 0, because version 0.4.0 corrected' in output
    (repetition,) = tmp_path.glob("again/*")
    assert np.array_equal(dc.read(run).models(arm, 1)[0], dc.read(repetition).models(arm, 1)[0])
    assert [path.read_bytes() for path in run.glob("files/resolved-before-*")] == [earlier]
    checksum = json.loads((run / "manifest.json").read_text(encoding="utf-8"))["settings"]["resolved.json"]
    assert checksum == hashlib.sha256((run / "resolved.json").read_bytes()).hexdigest()

    rewind(run, [arm])
    assert "starts again" not in call(tmp_path, "resume", run, "--no-report")


def test_a_corrected_arm_trains_for_longer_from_round_0(tmp_path):
    run = unpack("a36ba498.convolution", tmp_path) / "convolution"
    output = call(tmp_path, "resume", run, "--set", "run.max_rounds=50", "--no-report")
    assert "starts again from round 0, because version 0.4.0 corrected" in output


def test_tcp_flows_are_reported_as_such_and_run_again_on_packets(tmp_path):
    def read_queue_s(run):
        (log,) = run.glob("TCP*/seed-1/network.jsonl")
        return json.loads(log.read_text(encoding="utf-8").splitlines()[0]).get("queue_s")

    run = unpack("46fdbcc7", tmp_path) / "networks"
    call(tmp_path, "report", run)
    call(tmp_path, "resume", run, "--no-report")
    assert read_queue_s(run) is None
    call(tmp_path, "repeat", run, "--out", "again", "--executor", "inline", "--no-report", code=7)
    call(tmp_path, "resume", run, "--set", "run.max_rounds=45", "--no-report")
    assert [read_queue_s(each) for each in (*tmp_path.glob("again/*"), *tmp_path.glob("networks-*"))] == [
        0.05
    ] * 2


def test_the_file_of_an_older_run_has_its_settings_or_is_refused(tmp_path):
    """In this release, the stragglers had another minimum."""
    run = unpack("4ed473b", tmp_path) / "all"
    path = run / "experiment.toml"
    with pytest.raises(ConfigError, match=r'arm "divshare": .* write topology = "none"'):
        dc.run(path, out=tmp_path, executor="inline")
    decline_graphs(path)
    with pytest.raises(ConfigError, match=r"write network\.min_mbps = 0\.1") as error:
        dc.run(path, out=tmp_path, executor="inline")
    assert "decentral repeat" in str(error.value)
    call(tmp_path, "validate", path, code=2)
    call(tmp_path, "validate", shutil.copy(path, tmp_path / "copy.toml"))


@pytest.mark.parametrize(
    "line",
    [
        'run.rules = "0.5.0"',
        "run.legacy_sending = false",
        "run.legacy_models = true",
        "data.legacy_inputs = true",
        "network.sharing_tolerance = 0.02",
    ],
)
def test_a_file_is_told_to_remove_a_retired_key(line, tmp_path):
    path = tmp_path / "e.toml"
    path.write_text(
        f'{EXPERIMENT}algorithm = "alone"\ndata.name = "digits"\nnetwork.name = "star"\n{line}',
        encoding="utf-8",
    )
    with pytest.raises(ConfigError, match=f"{line}: this key no longer exists; remove it"):
        load_study_file(path)
