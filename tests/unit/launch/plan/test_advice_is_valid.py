"""A user who follows the advice of a common refusal gets a valid experiment."""

from __future__ import annotations

import re
import tomllib

import pytest

from decentral.errors import ConfigError, Problem
from decentral.launch.plan.advice.notes import collect_notes
from decentral.launch.plan.study import load_study_file

TASK = """
nodes = 8
data = "quadratic"
train.lr = 0.05
train.batch = 8
"""
TIMED = TASK + "run.time_limit_s = 60.0\n"
PLAIN = TIMED + "train.local_steps = 8\n"
ASSIGNMENT = re.compile(r"\b([a-z_.]+) = (\{.*\}|\"\w+\"|true|false|\d[\d.e-]*\d|\d)")


def list_arms(*algorithms):
    return "".join(f'[[arm]]\nalgorithm = "{algorithm}"\n' for algorithm in algorithms)


FIRST_ARMS = list_arms("divshare", "adpsgd", "swift", "epidemic", "mosaic")
DEPARTURE = "timeline = [{ from_s = 1.5, nodes = [0], away = true }]\n"
LATENCY = 'network.name = "ideal"\nnetwork.latency_ms = 50.0\n'
LATER_LATENCY = "timeline = [{ from_s = 5.0, latency_ms = 50.0 }]\n"
SLOW_SERVER = '[[arm]]\nalgorithm = { name = "fedavg", server_upload_mbps = 10.0 }\n'
MATCHED = 'network = "star"\ncompute.time_per_round = "match_comm"\n'
UNEQUAL_NODES = (
    "train.local_steps = 8\nrun.max_rounds = 20\ncompute.slow_nodes = 4\ncompute.slow_factor = 5.0\n"
)
REFUSALS = {
    "open amount of training": (
        TIMED + 'sweep."train.local_steps" = [1, 8]\n' + FIRST_ARMS,
        "compute.time_per_sample",
    ),
    "packets and flows": (PLAIN + LATENCY + SLOW_SERVER + list_arms("swift"), "network.tcp"),
    "packets and flows without a network": (
        PLAIN + LATER_LATENCY + SLOW_SERVER + list_arms("swift"),
        "network.tcp",
    ),
    "packets and flows on two networks": (
        PLAIN + list_arms("swift") + 'network = "star"\n' + list_arms("epidemic") + LATENCY,
        "network.tcp",
    ),
    "unequal matched times": (PLAIN + MATCHED + list_arms("swift", "swarm"), "compute.recipients"),
    "departed client": (PLAIN + DEPARTURE + list_arms("swift", "fedavg"), "algorithm"),
    "idle nodes": (TASK + UNEQUAL_NODES + FIRST_ARMS, "run.time_limit_s"),
    "graph that is not bipartite": (
        PLAIN + 'topology = "regular"\n' + list_arms("swift", "adpsgd"),
        "topology",
    ),
    "optional graph": (PLAIN + 'topology = "ring"\n' + list_arms("swift", "adpsgd"), "topology"),
}


def load(folder, text):
    file = folder / "first.toml"
    file.write_text(text, encoding="utf-8")
    return load_study_file(file)


def read_problems(folder, text):
    with pytest.raises(ConfigError) as refusal:
        load(folder, text)
    return [Problem.of(problem) for problem in refusal.value.problems]


@pytest.mark.parametrize(("text", "key"), REFUSALS.values(), ids=REFUSALS)
def test_each_line_that_a_refusal_prints_makes_the_file_valid(text, key, tmp_path):
    (problem,) = read_problems(tmp_path, text)
    lines = ASSIGNMENT.findall(problem.advice)
    assert lines[0][0] == key

    for name, value in lines:
        line = f"{name} = {value}\n"
        kept = re.sub("run.max_rounds.*\n", "", text) if "replace run.max_rounds" in problem.advice else text
        if "this arm" in problem.advice:  # Each file has that arm last.
            kept = re.sub(f"{name} = .*\n$", "", kept)
            assert load(tmp_path, kept + line).jobs
        else:
            assert load(tmp_path, line + kept).jobs


@pytest.mark.parametrize("start", ["", "nodes = 7\n", 'data = "quadratic"\ntrain.lr = 0.1\n'])
@pytest.mark.parametrize("scenario", ["", "compute.slow_nodes = 4\n"])
def test_one_refusal_lists_all_missing_keys_as_lines_to_paste(start, scenario, tmp_path):
    text = start + scenario + FIRST_ARMS
    (problem,) = read_problems(tmp_path, text)
    lines = problem.advice.partition("\n")[2] + "\n"

    assert "time_limit_s" in tomllib.loads(lines)["run"]
    assert len(load(tmp_path, lines + text).jobs) == 5


def test_a_missing_key_of_an_existing_table_is_advised_for_that_table(tmp_path):
    text = 'nodes = 8\ndata = "quadratic"\nalgorithm = "swift"\nrun.max_rounds = 5\n[train]\nlr = 0.1\n'
    (problem,) = read_problems(tmp_path, text)
    place, _, lines = problem.advice.partition("\n")

    assert place.endswith("to the table train:")
    assert load(tmp_path, text + lines).jobs


def test_independent_problems_are_reported_together(tmp_path):
    top = TIMED + DEPARTURE + 'topology = "ring"\nsweep."train.local_steps" = [1, 8]\n'
    problems = read_problems(tmp_path, top + list_arms("swift", "divshare", "fedavg"))

    assert {problem.key for problem in problems} == {
        "topology",
        "compute.time_per_sample",
        "algorithm.deadline_s",
    }


@pytest.mark.parametrize("nodes", [7, 16])
def test_a_first_file_needs_no_names_and_gets_no_note(nodes, tmp_path):
    top = PLAIN.replace("nodes = 8", f"nodes = {nodes}").replace("quadratic", "digits")
    study = load(tmp_path, top + 'network = { name = "star", stragglers = 2 }\n' + FIRST_ARMS)

    assert study.experiment.name == "first"
    assert [job.arm.name for job in study.jobs] == ["divshare", "adpsgd", "swift", "epidemic", "mosaic"]
    assert collect_notes(study, {}) == []


def test_a_client_that_returns_needs_no_deadline(tmp_path):
    outage = DEPARTURE.replace("from_s = 1.5", "from_s = 1.5, until_s = 59.0")
    assert load(tmp_path, PLAIN + outage + list_arms("fedavg")).jobs


def test_a_sweep_of_one_arm_may_limit_the_rounds_of_unequal_nodes(tmp_path):
    text = TASK + UNEQUAL_NODES + 'sweep."train.lr" = [0.05, 0.1]\n' + list_arms("adpsgd")
    assert len(load(tmp_path, text).jobs) == 2
