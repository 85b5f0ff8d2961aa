"""``upgrade_settings`` gives the arms of older runs the settings that they had."""

from copy import deepcopy

import pytest

from decentral.files.old_settings import RULES, list_changes, upgrade_settings

LINKS = {"overhead_ms": 0.0, "contention": "uplink", "concurrency": 1}
FILE = {"name": "file", "settings": {}}


def component(name, **settings):
    return {"name": name, "settings": settings}


@pytest.mark.parametrize(
    ("tables", "key", "expected"),
    [
        ({"train": {}}, "train", {"compile": False, "precision": "float32", "threads": 1}),
        ({"train": {"compile": True}}, "train.compile", True),
        ({"evaluate": {}}, "evaluate.after", "averaging"),
        ({"data": component("digits")}, "data.settings", {}),
        ({"data": component("cifar10")}, "data.settings.model", "gn_lenet"),
        ({"data": component("cifar100")}, "data.settings.model", "gn_lenet"),
        ({"data": component("cifar10", model="resnet20")}, "data.settings.model", "resnet20"),
        ({"data": {"partition": FILE}}, "data.partition.settings.numbering", "dataset"),
        (
            {"data": {"partition": FILE, "validation": 0.1}},
            "data.partition.settings.numbering",
            "without_validation",
        ),
        ({"algorithm": component("topk")}, "algorithm.settings.accumulate", True),
        ({"algorithm": component("localsgd")}, "algorithm.settings.weights", "equal"),
        (
            {"network": component("star", **LINKS)},
            "network.settings",
            LINKS
            | {"tcp": False, "tcp_window_bytes": None, "queue_ms": None}
            | {"tcp_slow_start_after_idle": True},
        ),
        ({"network": component("ideal")}, "network.settings", {}),
        ({"network": component("star", fast_mbps=9.0)}, "network.settings.min_mbps", None),
        ({"network": component("star", fast_mbps=9.0, stragglers=1)}, "network.settings.min_mbps", 1.0),
        ({"network": component("star", fast_mbps=0.5, stragglers=1)}, "network.settings.min_mbps", 0.5),
    ],
)
def test_an_old_arm_gets_the_value_that_it_had(tables, key, expected):
    value = arm = deepcopy({"run": {}} | tables)
    upgrade_settings({"arms": [arm]})
    for part in key.split("."):
        value = value[part]
    assert value == expected


@pytest.mark.parametrize(
    ("fast_mbps", "stored", "expected"), [(60, None, 0.5), (2, None, 0.2), (2, 0.0, 0.0)]
)
def test_stragglers_keep_the_spread_that_they_had(fast_mbps, stored, expected):
    links = {"fast_mbps": fast_mbps, "stragglers": 2, "straggler_factor": 5.0, "sd_mbps": stored}
    arm = {"network": component("star", **links)}
    upgrade_settings({"rules": 6, "arms": [arm]})
    assert arm["network"]["settings"]["sd_mbps"] == expected


NEWEST = {"rules": "0.5.0", "legacy_sending": False, "legacy_models": False}
READ_AS_TODAY = {"data": component("digits") | {"legacy_inputs": False}}
OWN = {"algorithm": component("my:Own")}


@pytest.mark.parametrize(
    ("tables", "expected"),
    [
        ({}, "inputs"),
        (READ_AS_TODAY, ""),
        ({"data": component("my:TASK")}, "inputs evaluation_batch labels"),
        ({"data": component("digits", model="my:make")}, "inputs evaluation_batch labels"),
        ({"data": component("my:TASK"), "evaluate": {"batch": 64}}, "inputs labels"),
        (READ_AS_TODAY | {"train": {"compile": True}}, "rounding"),
        (READ_AS_TODAY | OWN, "models predictions statistics custom_code pulls coordinators"),
        (
            READ_AS_TODAY | OWN | {"run": {"legacy_models": False}},
            "predictions statistics custom_code pulls coordinators",
        ),
        (
            READ_AS_TODAY | OWN | {"run": NEWEST, "train": {"compile": True}},
            "statistics custom_code pulls coordinators",
        ),
        (READ_AS_TODAY | {"run": NEWEST | {"rules": "0.4.0"}, "train": {"compile": True}}, "rounding"),
        (READ_AS_TODAY | {"network": component("star", contention="both", concurrency=1)}, "receipts"),
        (READ_AS_TODAY | {"network": component("star", contention="both", concurrency="all")}, ""),
        (READ_AS_TODAY | {"network": component("real")}, "receipts"),
        (READ_AS_TODAY | {"network": component("my:Network")}, "receipts"),
    ],
)
def test_an_old_arm_lists_the_later_changes_instead_of_its_retired_keys(tables, expected):
    arm = deepcopy({"run": {}} | tables)
    upgrade_settings({"arms": [arm]})
    assert list_changes(arm) == expected.split()
    assert arm["run"] == {}
    assert "legacy_inputs" not in arm.get("data", {})


def test_a_run_with_todays_rules_stays_as_it_is():
    stored = {"rules": RULES, "arms": [{"run": {}, "train": {}, "evaluate": {}, **OWN}]}
    converted = deepcopy(stored)
    upgrade_settings(converted)
    assert converted == stored


def test_a_second_conversion_changes_nothing():
    stored = {"arms": [{"run": {}, "train": {}, **OWN}]}
    upgrade_settings(stored)
    converted = deepcopy(stored)
    upgrade_settings(converted)
    assert converted == stored
