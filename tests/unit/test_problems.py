"""A problem with a setting is a string that keeps its parts, so that no code depends on its wording."""

import json
import pickle

import pytest

from decentral.errors import ConfigError, format_problem, merge_arm_problems, suggest_choice


def list_parts(problem):
    return [problem.key, problem.value, problem.cause, problem.advice]


def test_separators_in_a_value_or_a_cause_do_not_shift_the_parts():
    problem = format_problem("data.name", "a: b; c = d", "one; two", "three")
    assert problem == 'data.name = "a: b; c = d": one; two; three'
    assert list_parts(problem) == ["data.name", '"a: b; c = d"', "one; two", "three"]
    assert problem.without_advice() == 'data.name = "a: b; c = d": one; two'


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("k = 3: is too large; use 2", ["k", "3", "is too large", "use 2"]),
        ("data: the file is empty", ["data", None, "the file is empty", ""]),
    ],
)
def test_a_plain_message_of_a_custom_component_gets_parts(text, parts):
    (problem,) = ConfigError(text).problems
    assert problem == text
    assert list_parts(problem) == parts


def test_problems_are_strings_with_parts_after_pickling():
    problem = format_problem("train.lrr", 1, "is not a known key", suggest_choice("lrr", ["lr"]))
    error = pickle.loads(pickle.dumps(ConfigError(merge_arm_problems({'arm "A"': [problem], "arm 2": []}))))
    text = 'arm "A": train.lrr = 1: is not a known key; did you mean lr?'
    assert str(error) == text
    assert error.problems == (text,)
    assert json.loads(json.dumps(error.problems)) == [text]
    assert error.problems[0].key == "train.lrr"
    assert error.problems[0].advice.name == "lr"
