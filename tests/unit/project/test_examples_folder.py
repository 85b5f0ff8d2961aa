"""Tests that the examples are short, use only documented interfaces, and match the guide.

tests/differential/test_examples.py checks what the examples compute.
"""

from __future__ import annotations

import ast
import re
import tomllib
from pathlib import Path

import pytest
from typer.testing import CliRunner

import decentral
from decentral.errors import ConfigError
from decentral.fragments import Fragments
from decentral.launch.cli import app
from decentral.messages import Message
from decentral.node import Node
from decentral.node.queues import InQueue, OutQueue
from decentral.topology.graphs import Topology
from tests.support.paths import ROOT

NAMES = sorted(path.parent.name for path in ROOT.glob("examples/*/experiment.toml"))
GUIDE = (ROOT / "docs/guides/own-algorithm.md").read_text(encoding="utf-8")
RULES = (ROOT / "docs/reference/algorithm-rules.md").read_text(encoding="utf-8")
SERVERS = (ROOT / "docs/guides/servers.md").read_text(encoding="utf-8")
FUNCTIONS = (ROOT / "docs/guides/pytorch-functions.md").read_text(encoding="utf-8")
FRAGMENTS = (ROOT / "docs/guides/fragments.md").read_text(encoding="utf-8")
PROSE = re.sub(r"```.*?```", "", GUIDE + RULES + SERVERS + FUNCTIONS + FRAGMENTS, flags=re.DOTALL)
API = (ROOT / "docs/reference/api.md").read_text(encoding="utf-8")
API_ENTRIES = set(re.findall(r"^#+ `([\w.]+)`$", API, re.MULTILINE))
IMPORTS = tomllib.loads((ROOT / "tests" / "released" / "imports.toml").read_text(encoding="utf-8"))
ALLOWED_LIBRARIES = ("dataclasses", "functools", "itertools", "typing", "numpy", "scipy", "torch")
MAX_LINES = 40
LONGER_EXAMPLES = {"d_cliques": 55, "cmfd": 50, "dp_sgd": 50, "argus": 135, "two_architectures": 45}
"""These examples also define a graph, or functions in PyTorch."""


def read_source(name: str) -> str:
    return (ROOT / "examples" / name / f"{name}.py").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", NAMES)
def test_example_imports_only_documented_names(name: str) -> None:
    for node in ast.walk(ast.parse(read_source(name))):
        if isinstance(node, ast.Import | ast.ImportFrom):
            prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            for alias in node.names:
                imported = prefix + alias.name
                if imported.partition(".")[0] not in ALLOWED_LIBRARIES:
                    assert imported in IMPORTS["documented"]
                    in_guide = re.search(rf"`(\w+: )?{alias.name}\b", PROSE)
                    assert in_guide or imported in API_ENTRIES, f"the manual omits {imported}"


@pytest.mark.parametrize("name", NAMES)
def test_the_manual_explains_every_member_that_an_example_uses(name: str) -> None:
    members = {member for cls in (Fragments, Message, InQueue, OutQueue, Topology) for member in vars(cls)}
    for node in ast.walk(ast.parse(read_source(name))):
        if isinstance(node, ast.Attribute):
            assert not node.attr.startswith("_") or node.attr == "__init__"
            if ast.unparse(node.value) == "node":
                assert f"Node.{node.attr}" in API_ENTRIES or f"`node.{node.attr}`" in PROSE + API, node.attr
            elif node.attr in members - {"__init__"}:
                assert re.search(rf"[`.]{node.attr}[`(]", PROSE + API), node.attr
        elif isinstance(node, ast.AnnAssign) and "ClassVar" in ast.unparse(node.annotation):
            assert f"`{ast.unparse(node.target)} = " in PROSE


def test_the_reference_lists_every_method_that_the_guide_names() -> None:
    named = {*re.findall(r"`node\.(\w+)", PROSE)} & vars(Node).keys()
    assert {f"decentral.node.node.Node.{member}" for member in named} <= {*IMPORTS["documented"]}


@pytest.mark.parametrize("name", NAMES)
def test_example_is_short(name: str) -> None:
    """Count all lines after the imports, except for empty lines."""
    source = read_source(name)
    imports = [node for node in ast.parse(source).body if isinstance(node, ast.Import | ast.ImportFrom)]
    assert sum(map(bool, source.splitlines()[imports[-1].lineno :])) <= LONGER_EXAMPLES.get(name, MAX_LINES)


def test_the_guide_shows_the_example_as_it_is() -> None:
    assert f"```python\n# dfedsam.py\n{read_source('dfedsam')}```" in GUIDE


@pytest.mark.slow
def test_the_asynchronous_algorithms_of_the_guide_mix_their_models(tmp_path: Path) -> None:
    """Each node has two classes, so it can exceed 20 % only through the models of other nodes."""
    blocks = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
    (tmp_path / "guide_gossip.py").write_text("\n".join(blocks[:-1]), encoding="utf-8")
    settings = re.findall(r"```toml\n(.*?)\[\[arm]]", GUIDE, re.DOTALL)[0]
    names = ("Push", "Wait", "Pull", "Momentum")
    arms = "".join(f'[[arm]]\nname = "{name}"\nalgorithm = "guide_gossip:{name}"\n' for name in names)
    (tmp_path / "gossip.toml").write_text(settings + arms, encoding="utf-8")
    tmp_path.chmod(0o700)
    overrides = {"data.partition": {"name": "shards", "shards": 1}, "network.stragglers": 0}
    run = decentral.run(
        tmp_path / "gossip.toml", seeds=[1], set=overrides, executor="inline", out=tmp_path, report=False
    )
    assert (run.summary["node_avg"] > 0.4).all()
    rounds = run.summary["rounds"]
    assert rounds["Push"] == rounds["Momentum"] == 50  # 2 s, at 8 steps of 5 ms per round.
    assert rounds["Wait"] < 50
    assert rounds["Pull"] < 50


def test_the_guide_links_to_the_readme_which_lists_every_example() -> None:
    readme = (ROOT / "examples" / "README.md").read_text(encoding="utf-8")
    assert len(NAMES) == 17
    assert "](../../examples/README.md)" in GUIDE
    for name in NAMES:
        assert f"]({name}/{name}.py)" in readme
    for target in re.findall(r"\]\(([^)#\s]+)", readme):
        assert (ROOT / "examples" / target).exists(), target


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.exhaustive) if name == "argus" else name for name in NAMES]
)
def test_experiment_runs_beside_a_builtin_baseline(name: str, tmp_path: Path) -> None:
    path = ROOT / "examples" / name / "experiment.toml"
    run = decentral.run(
        path, seeds=[1], set={"run.max_rounds": 2}, executor="inline", out=tmp_path, report=False
    )
    arms = tomllib.loads(path.read_text(encoding="utf-8"))["arm"]
    assert {f"{name}:" in str(arm["algorithm"]) for arm in arms} == {True, False}
    assert run.logs.rounds.groupby("arm", observed=True)["round"].max().tolist() == [2] * len(arms)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "setting", "message"),
    [
        ("dfedsam", "topology=exponential", "DFedSAM needs an undirected graph"),
        ("cross_gradient", "train.local_steps=2", "train.local_steps = 2: CGA takes one step per round"),
    ],
)
def test_example_refuses_unsuitable_settings(name: str, setting: str, message: str) -> None:
    path = ROOT / "examples" / name / "experiment.toml"
    result = CliRunner().invoke(app, ["validate", str(path), "--set", setting])
    assert result.exit_code == ConfigError.exit_code
    assert message in " ".join(result.output.split())
