"""``upgrade_arm`` gives the arms of older runs the settings that they had."""

from copy import deepcopy

import pytest

from decentral.files.old_settings import upgrade_arm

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
        ({"data": component("digits")}, "data.legacy_inputs", True),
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
        ({}, "run.rules", "0.4.0"),
        ({"run": {"rules": "0.5.0"}}, "run.rules", "0.5.0"),
        ({"algorithm": component("fedavg")}, "run.legacy_models", False),
        ({"algorithm": component("my:Own")}, "run.legacy_models", True),
        ({"algorithm": component("my:Own"), "run": {"legacy_models": False}}, "run.legacy_models", False),
        ({"network": component("star", **LINKS)}, "run.legacy_sending", False),
        ({"network": component("star", tcp=True)}, "run.legacy_sending", True),
        ({"network": component("star", contention="both", concurrency=1)}, "run.legacy_sending", True),
        ({"network": component("star", contention="both", concurrency="all")}, "run.legacy_sending", False),
        ({"network": component("real")}, "run.legacy_sending", True),
        ({"network": component("my:Network")}, "run.legacy_sending", True),
        (
            {"network": component("star", **LINKS)},
            "network.settings",
            LINKS
            | {"tcp": False, "tcp_window_bytes": None, "sharing_tolerance": None, "queue_ms": None}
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
    upgrade_arm(arm)
    for part in key.split("."):
        value = value[part]
    assert value == expected


def test_missing_tables_are_skipped():
    arm = {}
    upgrade_arm(arm)
    assert arm == {}
