"""Tests of ``decentral convert`` on the configs and command lines of the DivShare and Shatter forks."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from decentral.launch.plan.compose import compose_job
from tests.support.convert_configs import (
    assert_valid,
    convert_ini,
    convert_with_arguments,
    edit_config,
    find_note,
    get_convert_error,
    invoke_cli,
    load_gossip_only_arm,
    make_sharing_config,
    write_graphs,
)
from tests.support.harness import run
from tests.support.paths import ROOT


@pytest.fixture(autouse=True)
def _in_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_graphs()


# DivShare

DIVSHARE = edit_config(
    make_sharing_config("ChunkSharingRandom", "asyncNodes.sharing.DivShareSharing"),
    DATASET__dataset_package="asyncNodes.datasets.CIFAR10",
    DATASET__random_seed=None,
    TRAIN_PARAMS__training_package="asyncNodes.training.Training",
    TRAIN_PARAMS__device="cpu",
    COMMUNICATION__comm_package="asyncNodes.communication.TCP",
    NODE__graph_degree="5",
    NODE__timeout="20",
)
FLUSHING = edit_config(DIVSHARE, ASYNC_PARAMS__empty_sending_queue="True", ASYNC_PARAMS__linger="0")
SWIFT_PUSH = {"name": "swift_push", "recipients": 5, "queue": "backlog"}
PINGPONG = {"name": "adpsgd_pingpong", "pings": 2, "queue": "backlog"}


def divshare_settings(recipients: int = 5, *, flush: bool) -> dict[str, Any]:
    return {"name": "divshare", "recipients": recipients, "flush": flush}


def test_divshare_command_line_is_converted() -> None:
    line = (
        "/dir/example_testingDivShare.py -ro 0 -tea 10 -ld log -mid 2 -ps 1 -ms 6 -is 30 -ta 10 -ll INFO "
        "-gf complete.edges -cf config.ini -wsd log -dataset_seed 57 -chunk_fraction 0.1"
    )
    document, notes = convert_with_arguments(FLUSHING, *line.split())
    assert document == {
        "name": "config",
        "nodes": 6,
        "seeds": [57],
        "algorithm": divshare_settings(flush=True),
        "fragments": {"count": 10},
        "data": {"name": "cifar10", "partition": {"name": "shards", "shards": 3}},
        "train": {"lr": 0.25, "batch": 12, "local_steps": 7},
        "network": {"name": "ideal", "concurrency": "all", "abort_on_flush": True},
        "run": {"max_rounds": 30, "test_after": 10, "time_limit_s": 20},
    }
    assert [note.split()[0] for note in notes] == ["-dataset_seed", "network:", "NODE.timeout", "--machines"]
    assert_valid()


@pytest.mark.exhaustive_repeats
@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("script", "fraction", "algorithm", "count"),
    [
        ("example_testingDivShare.py", "0.3", divshare_settings(flush=True), 3),  # The fork rounds down.
        ("example_testingSwift.py", "1", SWIFT_PUSH, None),
        ("testingSwift.py", "0.5", divshare_settings(flush=False), 2),
        ("example_testingAdpsgd.py", "0.5", PINGPONG, None),
    ],
)
def test_the_script_decides_the_algorithm(
    script: str, fraction: str, algorithm: dict[str, Any], count: int | None
) -> None:
    document, _ = convert_ini(FLUSHING, script, "-gf", "complete.edges", "-chunk_fraction", fraction)
    assert (document["algorithm"], document.get("fragments", {}).get("count")) == (algorithm, count)
    assert_valid()


@pytest.mark.parametrize("script", [(), ("--script", "testingEL_Oracle.py")])
@pytest.mark.parametrize(
    ("text", "algorithm"),
    [
        (DIVSHARE, divshare_settings(flush=True)),
        (FLUSHING, divshare_settings(flush=True)),
        (edit_config(DIVSHARE, ASYNC_PARAMS__linger="0"), SWIFT_PUSH),
        (edit_config(DIVSHARE, ASYNC_PARAMS__store_model="False"), PINGPONG),
    ],
    ids=["no section", "divshare", "swift", "adpsgd"],
)
def test_config_keys_decide_the_algorithm_without_a_fork_script(
    text: str, algorithm: dict[str, Any], script: tuple[str, ...]
) -> None:
    document, notes = convert_ini(text, "-ps", "8", *script)
    assert document["algorithm"] == algorithm
    assert "example_testing" in find_note("--script", notes)


def test_the_config_overrides_the_flags() -> None:
    text = edit_config(FLUSHING, DATASET__random_seed="3", ASYNC_PARAMS__chunk_fraction="0.25")
    document, notes = convert_ini(text, "-ps", "8", "-dataset_seed", "57", "-chunk_fraction", "0.1")
    assert (document["seeds"], document["fragments"]) == ([3], {"count": 4})
    assert find_note("-dataset_seed 57", notes)
    assert find_note("ASYNC_PARAMS.chunk_fraction = 0.25", notes)


@pytest.mark.parametrize(
    ("empty", "linger", "flush"), [("False", "0", False), ("True", "-1", False), ("True", "500", True)]
)
def test_transfers_are_only_aborted_by_a_flush_without_linger(
    empty: str, linger: str, *, flush: bool
) -> None:
    text = edit_config(DIVSHARE, ASYNC_PARAMS__empty_sending_queue=empty, ASYNC_PARAMS__linger=linger)
    document, _ = convert_ini(text, "-ps", "8")
    assert document["algorithm"] == divshare_settings(flush=flush)
    assert "abort_on_flush" not in document["network"]


@pytest.mark.parametrize(("script", "flush"), [("testingDivShare.py", True), ("testingSwift.py", False)])
def test_recipients_are_neighbors_in_the_graph_file(script: str, *, flush: bool) -> None:
    document, _ = convert_ini(edit_config(FLUSHING, NODE__graph_degree="1"), script, "-gf", "square.edges")
    assert document["algorithm"] == divshare_settings(1, flush=flush)
    assert document["topology"] == {"name": "edges", "path": "square.edges", "format": "edges"}
    assert_valid()


# Shatter

SHATTER = edit_config(
    make_sharing_config("VNodeSharingAttackRandomLOSS", "virtualNodes.sharing.VNodeSharingAttackRandomLOSS"),
    SHARING__attack_after="5",
    NODE__vnodes_per_node="2",
    NODE__graph_degree="4",
    NODE__dynamic="True",
)
MUFFLIATO = edit_config(SHATTER, NODE__vnodes_per_node="1", NODE__noise_std="0.5", NODE__train_after="3")


def test_shatter_command_line_is_converted() -> None:
    text = edit_config(
        SHATTER, NODE__perturb_model="True", NODE__perturb_multiplier="4", NODE__threads_per_proc="2"
    )
    text = edit_config(text, TRAIN_PARAMS__full_epochs="True", OPTIMIZER_PARAMS__momentum="0.5")
    line = "/eval/run_helper.sh 8 51 config.ini /eval/testingSimulation.py 10 20 /data /data"
    document, notes = convert_with_arguments(text, *line.split())
    assert document == {
        "name": "config",
        "nodes": 8,
        "seeds": [90],  # run_helper.sh sets the seed, and passes -ro 0.
        "algorithm": "shatter",
        "topology": {"name": "vn_regular", "degree": 4, "dynamic": True},
        "fragments": {"count": 2, "map": "per_tensor"},
        "data": {"name": "cifar10", "partition": {"name": "shards", "shards": 3}},
        "train": {"lr": 0.25, "batch": 12, "full_epochs": 7, "momentum": 0.5},
        "run": {"max_rounds": 51, "test_after": 10, "init": "perturb(4)"},
        "privacy": {"measures": ["membership", "linkability"], "every": 5},
    }
    assert "mosaic" in find_note("algorithm:", notes)
    assert_valid()


@pytest.mark.parametrize("script", ["testing.py", "testingDropouts.py", "testingEL_Oracle.py"])
def test_the_sharing_class_identifies_the_fork(script: str) -> None:
    document, notes = convert_ini(SHATTER, script, "-ps", "8")
    assert document["algorithm"] == "shatter"
    assert any(note.startswith("--script") for note in notes) == (script == "testingEL_Oracle.py")


def test_one_virtual_node_is_epidemic_learning_and_graphs_are_static_by_default() -> None:
    text = edit_config(
        SHATTER, NODE__vnodes_per_node="1", NODE__dynamic=None, SHARING__perform_attack="False"
    )
    document, _ = convert_ini(text, "-ps", "8")
    assert document["algorithm"] == "epidemic"
    assert document["topology"] == {"name": "regular", "degree": 4, "dynamic": False}
    assert not {"privacy", "fragments"} & document.keys()
    assert_valid()


@pytest.mark.parametrize(
    ("module", "name", "fragment_map", "privacy"),
    [
        ("VNodeSharing", "VNodeSharing", "contiguous", None),
        ("VNodeSharingRandom", "VNodeSharing", "per_tensor", None),
        ("VNodeSharingAttack", "VNodeSharingAttack", "contiguous", {"measures": ["linkability"], "every": 8}),
        ("VNodeSharingLiRA", "VNodeSharingAttack", "contiguous", {"measures": ["membership"], "every": 20}),
    ],
)
def test_classes_with_the_same_name_are_distinguished_by_module(
    module: str, name: str, fragment_map: str, privacy: object
) -> None:
    text = edit_config(make_sharing_config(name, f"virtualNodes.sharing.{module}"), NODE__vnodes_per_node="2")
    document, _ = convert_ini(edit_config(text, NODE__graph_degree="4"), "-ps", "8")
    assert (document["fragments"]["map"], document.get("privacy")) == (fragment_map, privacy)


@pytest.mark.slow
def test_the_learning_rate_is_reduced_after_the_same_number_of_steps() -> None:
    text = edit_config(SHATTER, NODE__reduce_lr_after="10", NODE__reduce_by="0.5")
    document, _ = convert_ini(text, "-ps", "8", "-ro", "0")
    assert document["train"]["schedule"] == {"name": "StepLR", "step_size": 70, "gamma": 0.5}
    assert_valid()
    document, _ = convert_ini(edit_config(text, TRAIN_PARAMS__full_epochs="True"), "-ps", "8", "-ro", "0")
    assert document["train"]["schedule"] == {
        "name": "StepLR",
        "step_size": 10,
        "gamma": 0.5,
        "every_rounds": 1,
    }


@pytest.mark.parametrize(
    ("keys", "reset", "subject"),
    [
        ({"NODE__sparsity": "0.5"}, "0", "NODE.sparsity = 0.5"),
        ({"NODE__noise_std": "0.1"}, "0", "NODE.noise_std = 0.1"),
        ({"NODE__reduce_lr_after": "9"}, "1", "NODE.reduce_lr_after = 9"),
        ({"CRASH__crash_real": "True"}, "0", "CRASH.crash_real = True"),
        ({"SHARING__attack_random": "4"}, "0", "SHARING.attack_random = 4"),
    ],
)
def test_unconverted_settings_get_a_note(keys: dict[str, str], reset: str, subject: str) -> None:
    document, notes = convert_ini(
        edit_config(SHATTER, **keys), "testingSimulation.py", "-ps", "8", "-ro", reset
    )
    assert (document["algorithm"], document["train"].get("schedule")) == ("shatter", None)
    assert find_note(subject, notes)


@pytest.fixture
def _muffliato_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Save the algorithm from the migration page, as the note tells users to."""
    page = (ROOT / "docs/guides/from-decentralizepy.md").read_text(encoding="utf-8")
    (code,) = re.findall(r"```python\n(# my_muffliato.py\n.*?)```", page, re.DOTALL)
    Path("my_muffliato.py").write_text(code)
    tmp_path.chmod(0o700)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("my_muffliato", None)


@pytest.mark.slow
@pytest.mark.usefixtures("_muffliato_module")
def test_muffliato_runs_with_the_documented_class() -> None:
    document, _ = convert_ini(MUFFLIATO, "testingMuffliato.py", "-ps", "8", "-is", "6")
    assert document["algorithm"] == {"name": "my_muffliato:Muffliato", "noise_std": 0.5, "gossip_steps": 3}
    assert_valid()
    arm = load_gossip_only_arm("algorithm.noise_std=0")
    topology = compose_job(arm, 1).world.topology
    assert topology is not None
    initial = run(
        load_gossip_only_arm("algorithm.noise_std=0", "algorithm.gossip_steps=0"), Path("initial")
    ).models
    expected = initial.astype(np.float64)
    for step in range(6):  # Each iteration of the fork averages over a new graph.
        expected = np.stack([expected[[i, *topology.targets(i, step, 0)]].mean(axis=0) for i in range(8)])
    np.testing.assert_allclose(run(arm, Path("mixed")).models, expected, atol=1e-6)
    noise = run(load_gossip_only_arm("algorithm.gossip_steps=0"), Path("noisy")).models - initial
    assert noise.std() == pytest.approx(0.5 * np.sqrt(2), rel=0.2)  # 2 rounds


@pytest.mark.parametrize(
    ("text", "flags", "message"),
    [
        (FLUSHING, ("-chunk_fraction", "0"), "chunk_fraction = 0"),
        (FLUSHING, ("-chunk_fraction", "nan"), "chunk_fraction"),
        (FLUSHING, ("-ps", "4"), "recipients"),
        (edit_config(DIVSHARE, NODE__graph_degree="1"), ("testingAdpsgd.py",), "NODE.graph_degree = 1"),
        (edit_config(SHATTER, NODE__vnodes_per_node=None), (), "NODE.vnodes_per_node = (not set)"),
        (edit_config(MUFFLIATO, NODE__train_after="0"), (), "NODE.train_after = 0"),
    ],
    ids=["zero", "nan", "recipients", "pings", "virtual nodes", "gossip steps"],
)
def test_invalid_configs_are_rejected(text: str, flags: tuple[str, ...], message: str) -> None:
    assert message in get_convert_error(text, *flags)


def test_run_helper_needs_all_its_arguments() -> None:
    result = invoke_cli("convert", "run_helper.sh", "8", "51", "config.ini")
    assert result.exit_code == 2
    assert "NODES ITERATIONS CONFIG" in result.output
