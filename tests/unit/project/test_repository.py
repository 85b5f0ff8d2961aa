"""Repository-wide checks of the package list, dependencies, portability and leak detection."""

from __future__ import annotations

import ast
import configparser
import re
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import networkx as nx
import pytest
from packaging.requirements import Requirement

from decentral.installed import LINKED_PARENT
from tests.support.paths import ROOT

LINKED_FOLDERS = ("nodes", "topologies", "launch", "results")
"""Top-level folders that are symlinked into the ``decentral`` package."""
SOURCES = sorted(
    path
    for folder in ("decentral", *LINKED_FOLDERS)
    for path in (ROOT / folder).rglob("*.py")
    if not path.is_relative_to(ROOT / "results/runs")
)

DISTRIBUTION_NAMES = {
    "PIL": "pillow",
    "pywt": "pywavelets",
    "sklearn": "scikit-learn",
    "yaml": "pyyaml",
    "zmq": "pyzmq",
}


@cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


def relative_path(path: Path) -> str:
    return str(path.relative_to(ROOT))


def imports_of(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the line number and full module name of every import in a file, including nested imports."""
    for node in ast.walk(tree_of(path)):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, (
                f"{relative_path(path)}:{node.lineno}: relative import; write the full name"
            )
            yield node.lineno, node.module or ""


def configuration() -> configparser.ConfigParser:
    parser = configparser.ConfigParser()
    parser.read(ROOT / "setup.cfg", encoding="utf-8")
    return parser


def requirement_names(requirements: str) -> set[str]:
    return {
        re.split(r"[^\w.-]", line, maxsplit=1)[0].lower() for line in requirements.split("\n") if line.strip()
    }


def test_packages_are_listed() -> None:
    listed = set(configuration()["options"]["packages"].split())
    places = {path.parent.relative_to(ROOT).parts for path in SOURCES}
    assert {
        ".".join(place if place[0] == "decentral" else ("decentral", *place)) for place in places
    } == listed
    assert all((LINKED_PARENT / folder).samefile(ROOT / folder) for folder in LINKED_FOLDERS)


@pytest.mark.slow
def test_imports_are_declared() -> None:
    options = configuration()
    extras = options["options.extras_require"]
    optional = (extras[name] for name in ("finetune", "ray", "wandb"))
    declared = requirement_names("\n".join([options["options"]["install_requires"], *optional]))
    imported = {name.partition(".")[0] for path in SOURCES for _, name in imports_of(path)}
    standard = {*sys.stdlib_module_names, "annotationlib"}  # annotationlib is new in Python 3.14
    third_party = imported - standard - {"decentral"}
    assert {DISTRIBUTION_NAMES.get(name, name).lower().replace("_", "-") for name in third_party} <= declared


def test_there_is_no_import_cycle() -> None:
    """Imports for annotations and inside functions count too. Only the package's lazy names are exempt."""
    grimp = pytest.importorskip("grimp", reason="it comes with import-linter")
    imports = grimp.build_graph("decentral", cache_dir=None)
    modules = imports.modules - {"decentral"}
    graph = nx.DiGraph({module: imports.find_modules_directly_imported_by(module) for module in modules})
    assert graph.has_edge("decentral.launch.runs.resume", "decentral.launch.runs.session")
    assert [sorted(cycle) for cycle in nx.strongly_connected_components(graph) if len(cycle) > 1] == []


def test_all_dependencies_are_pinned() -> None:
    options = configuration()
    required = requirement_names(options["options"]["install_requires"]) | requirement_names(
        options["options.extras_require"]["dev"]
    )
    lines = (ROOT / "constraints.txt").read_text(encoding="utf-8").splitlines()
    pins = [line for line in lines if line and not line.startswith("#")]
    assert [pin for pin in pins if not re.fullmatch(r"[a-z0-9-]+==[0-9][0-9a-z.]*", pin)] == []
    assert required <= {pin.partition("==")[0] for pin in pins}


def test_extras_have_lower_bounds_that_the_pinned_versions_meet() -> None:
    extras = configuration()["options.extras_require"]
    assert {"finetune", "ray", "tensorboard", "wandb"} <= set(extras), "released extras must remain"
    pins = dict(re.findall(r"^([\w-]+)==(.+)$", (ROOT / "constraints.txt").read_text("utf-8"), re.MULTILINE))
    for requirement in (Requirement(line) for lines in extras.values() for line in lines.split()):
        assert {each.operator for each in requirement.specifier} == {">="}, requirement
        assert pins[requirement.name] in requirement.specifier, requirement


def test_lowest_versions_match_the_bounds_in_setup_cfg() -> None:
    """A pin in tests/lowest.txt may differ from the bound if its comment gives the reason."""
    requirements = configuration()["options"]["install_requires"]
    lowest = (ROOT / "tests" / "lowest.txt").read_text(encoding="utf-8")
    lines = re.findall(r"^([\w-]+)==([\d.]+)(  # not .+)?$", lowest, re.MULTILINE)
    pins = {name: (version, reason) for name, version, reason in lines}
    bounds = re.findall(r"^([\w-]+)>=([\d.]+)$", requirements, re.MULTILINE)
    assert {name for name, _ in bounds} == requirement_names(requirements)
    for name, bound in bounds:
        version, reason = pins[name]
        assert reason or re.fullmatch(rf"{re.escape(bound)}(\.0)*", version), f"{name}>={bound}: {version}"


MISSING_IN_CONDA = {
    "os": ("copy_file_range", "memfd_create", "pidfd_open", "preadv2", "pwritev2", "P_PIDFD"),
    "signal": ("pidfd_send_signal",),
}
"""Names that conda's Python lacks because it is built against the C library of CentOS 7."""


@pytest.mark.slow
def test_code_uses_nothing_that_conda_python_lacks() -> None:
    lacking = {f"{module}.{name}" for module, names in MISSING_IN_CONDA.items() for name in names}
    files = [*SOURCES, *(ROOT / "tests").rglob("*.py")]
    used = {
        f"{relative_path(path)}: {node.value.id}.{node.attr}"
        for path in files
        for node in ast.walk(tree_of(path))
        if isinstance(node, ast.Attribute)
        and isinstance(node.value, ast.Name)
        and f"{node.value.id}.{node.attr}" in lacking
    }
    assert used == set()


LEAKY_TESTS = """
import psutil, socket, subprocess, tempfile
kept = []

def test_clean(tmp_path):
    (tmp_path / "file").write_text("kept by pytest")
    with socket.socket(): pass
    subprocess.run(["true"], check=True)

def test_socket():
    kept.append(socket.socket())

def test_process():
    kept.append(subprocess.Popen(["cat"], stdin=subprocess.PIPE))

def test_temporary_file():
    kept.append(tempfile.mkstemp())

def test_orphan():
    words = "sleep 5 >/dev/null 2>&1 </dev/null & echo $!"
    orphan = subprocess.run(["sh", "-c", words], check=True, capture_output=True, text=True).stdout.strip()
    while psutil.Process(int(orphan)).cmdline()[:1] != ["sleep"]:
        pass  # in the middle of exec a process shows no environment, by which it is known
"""


@pytest.mark.slow
def test_leaks_fail_their_test(tmp_path: Path) -> None:
    """The fixture in conftest.py detects leaked sockets, children, orphans and temporary files."""
    conftest = (ROOT / "tests" / "conftest.py").read_text(encoding="utf-8")
    (tmp_path / "conftest.py").write_text(
        re.sub(r"LEAK_GRACE_S = [\d.]+", "LEAK_GRACE_S = 0.1", conftest), encoding="utf-8"
    )
    (tmp_path / "test_leaky.py").write_text(LEAKY_TESTS, encoding="utf-8")
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "-rA",
        # Otherwise, pytest would delete the folders of earlier test runs, which can take minutes.
        f"--basetemp={tmp_path / 'temporary'}",
        "--rootdir",
        str(tmp_path),
    ]
    result = subprocess.run(
        [*command, str(tmp_path)], capture_output=True, text=True, check=False, timeout=60
    )
    failed = set(re.findall(r"^ERROR .*::(\w+)", result.stdout, re.MULTILINE))
    assert failed == {"test_socket", "test_process", "test_temporary_file", "test_orphan"}, result.stdout
    for expected in ("-> socket:[", ": cat", "in TMPDIR: tmp", "sleep 5"):
        assert expected in result.stdout
