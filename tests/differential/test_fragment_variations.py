"""Variations of DivShare and Mosaic equal the built-in algorithms, plain NumPy loops, and themselves."""

import re
from contextlib import closing
from textwrap import indent

import numpy as np
import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.run_folder.folder import JobFolder
from tests.differential import plain_methods as plain
from tests.differential.test_examples import TOLERANCE, read_models, run_arms, write_task
from tests.support import feature_parts, fragment_variations
from tests.support.fleets import make_loopback_hosts
from tests.support.harness import arm, run
from tests.support.paths import ROOT
from tests.support.resumed_runs import assert_resume_is_identical, read_reproducible_output

MODULE = fragment_variations.__name__
SLOW_LINKS = {"fast_mbps": 0.002, "stragglers": 2, "straggler_factor": 2.0, "sd_mbps": 0.0, "min_mbps": 0.001}
"""The fragments are late, and some are dropped."""
NEUTRAL = [{}, {"maps": "array"}, {"maps": "function"}, {"dtype": "float32"}, {"importance": 0.0}]
ACTIVE = [
    {"maps": "layers"},
    {"maps": "function", "growth": 1},
    {"dtype": "int8"},
    {"importance": 0.8},
    {"maps": "function", "growth": 1, "dtype": "int8", "importance": 0.8},
]


def make_arm(name, settings, *, is_mosaic, **tables):
    defaults = {
        "algorithm": {"name": name, "settings": settings | ({} if is_mosaic else {"recipients": 2})},
        "network": {"name": "star", "settings": SLOW_LINKS},
        "compute": {"time_per_round": 0.3, "jitter": 0.3},
    }
    return arm(**defaults | ({} if is_mosaic else {"topology": None}) | tables)


def read_results(result):
    keys = {
        "round": ("time_s", "total_bytes", "aggregated", "dropped"),
        "evaluation": ("test_loss", "total_bytes"),
    }
    return result.models.tobytes(), [result.column(event, key) for event in keys for key in keys[event]]


@pytest.mark.parametrize("settings", NEUTRAL, ids=str)
@pytest.mark.parametrize("name", ["DivShare", "Mosaic"])
def test_neutral_settings_give_the_built_in_algorithm(name, settings, tmp_path):
    varied = run(make_arm(f"{MODULE}:{name}", settings, is_mosaic=name == "Mosaic"), tmp_path / "varied")
    built_in = run(make_arm(name.lower(), {}, is_mosaic=name == "Mosaic"), tmp_path / "built in")
    assert read_results(varied) == read_results(built_in)
    assert name == "Mosaic" or any(map(any, varied.column("round", "dropped")))


@pytest.mark.parametrize("name", ["DivShare", "Mosaic"])
def test_the_loops_of_the_guide_are_the_built_in_algorithms(name, tmp_path, monkeypatch):
    guide = (ROOT / "docs/guides/fragments.md").read_text(encoding="utf-8")
    (tmp_path / f"loops_{name}.py").write_text(re.search(r"# loops.py\n(.*?)```", guide, re.DOTALL)[1])
    monkeypatch.syspath_prepend(tmp_path)
    shown = run(make_arm(f"loops_{name}:{name}", {}, is_mosaic=name == "Mosaic"), tmp_path / "shown")
    built_in = run(make_arm(name.lower(), {}, is_mosaic=name == "Mosaic"), tmp_path / "built in")
    assert read_results(shown) == read_results(built_in)


@pytest.mark.slow
def test_the_changes_that_the_guide_shows_work_in_its_loop(tmp_path, monkeypatch):
    guide = (ROOT / "docs/guides/fragments.md").read_text(encoding="utf-8")
    blocks = re.findall(r"```python\n(.*?)```", guide, re.DOTALL)
    loops, layers, growing, keep_head, encode, decode, _ = blocks
    choose = "        fragments = node.fragments(self.fragmenter)\n"
    update = "            node.update(average, node.inqueue.take_latest(), fragments)\n"
    receive = "            received = node.inqueue.take_latest()\n"
    quantized = loops.replace(update, receive + indent(decode, " " * 12))
    quantized = quantized.replace("(j, node.message(t, k, fragments))", "(j, encode(node, t, k, fragments))")
    quantized += f"def encode(node, t, k, fragments):\n{indent(encode, '    ')}    return message\n"
    sources = {
        "plain": loops,
        "layers": loops.replace(choose, indent(layers, " " * 8)),
        "growing": loops.replace(choose, indent(growing, " " * 8)),
        "head": loops.replace(update, receive + indent(keep_head, " " * 12)),
        "quantized": quantized,
    }
    tables = {"data": {"name": "digits"}, "network": {"name": "star"}, "run": {"max_rounds": 3}}
    models = {}
    for name, source in sources.items():
        (tmp_path / f"shown_{name}.py").write_text(f"import dataclasses\nimport numpy as np\n{source}")
    monkeypatch.syspath_prepend(tmp_path)
    for name in sources:
        settings = make_arm(f"shown_{name}:DivShare", {}, is_mosaic=False, **tables)
        models[name] = run(settings, tmp_path / name).models
    assert len({each.tobytes() for each in models.values()}) == len(sources)
    assert np.isfinite([*models.values()]).all()
    assert models["quantized"] == pytest.approx(models["plain"], abs=0.05)


@pytest.mark.slow
def test_active_settings_equal_a_numpy_loop(tmp_path):
    write_task(tmp_path)
    arms = [
        {"name": str(i), "algorithm": {"name": f"{MODULE}:Mosaic", **each}} for i, each in enumerate(ACTIVE)
    ]
    fragments = {"count": plain.FRAGMENTS, "map": "global"}
    result = run_arms(tmp_path, arms, "inline", topology=f"{MODULE}:Shifts", fragments=fragments)
    sent_bytes = result.logs.ends.groupby("arm", observed=True)["total_bytes"].mean()
    for i, settings in enumerate(ACTIVE):
        models = read_models(result, str(i))
        assert np.abs(models - plain.varied_mosaic(**settings)).max() < TOLERANCE
        assert np.abs(models - plain.varied_mosaic()).max() > 100 * TOLERANCE
        assert sent_bytes[str(i)] == plain.ROUNDS * plain.INITIAL.size * (1 if "dtype" in settings else 4)


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.linux
@pytest.mark.parametrize("queues", [{}, {"queue_ms": 50.0}], ids=str)
@pytest.mark.parametrize("way", ["resumed", "processes", "hosts"])
def test_the_same_bits_everywhere_with_torch_and_batch_norm(way, queues, tmp_path, monkeypatch):
    links = {"fast_mbps": 0.1, "stragglers": 2, "straggler_factor": 10.0, "sd_mbps": 0.0, "min_mbps": 0.001}
    links |= {"tcp": True, "contention": "both", **queues}
    settings = make_arm(
        f"{MODULE}:TorchDivShare",
        ACTIVE[-1] | {"preference": 1.0},
        is_mosaic=False,
        nodes=4,
        data={"name": f"{feature_parts.__name__}:NORM", "partition": {"name": "iid"}},
        network={"name": "star", "settings": links},
        timeline=[{"from_s": 0.5, "until_s": 1.0, "nodes": [0], "rate_factor": 0.1}],
    )
    run(settings, tmp_path / "inline")
    inline = read_reproducible_output(JobFolder(tmp_path / "inline"))
    assert any(line.get("arrivals") for line in inline)
    if way == "resumed":
        assert_resume_is_identical(settings, tmp_path / way, monkeypatch)
        return
    hosts = (make_loopback_hosts(2), LocalStarter()) if way == "hosts" else ()
    with closing(ClusterExecutor(*hosts)) as executor:
        run(settings, tmp_path / way, executor=executor)
    assert read_reproducible_output(JobFolder(tmp_path / way)) == inline
