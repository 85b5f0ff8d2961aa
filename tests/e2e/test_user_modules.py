"""Each experiment imports the current modules next to its file, even within one process.

Installed packages are left alone.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.timeout(400)
EXPERIMENT = """
name = "own"
nodes = 2
algorithm = "method:Method"
topology = "ring"
data = "quadratic"
train = { lr = 0.05, batch = 2, local_steps = 1 }
run = { max_rounds = 1, test_after = 1 }
"""
METHOD = """
import os
from decentral.nodes.dpsgd import ALGORITHM
{imports}

class Method(ALGORITHM):
    value = VALUE

    def run(self, node):
        with open(os.environ["SEEN"], "w") as file:
            file.write(str(VALUE))
        super().run(node)
"""
TASK = """
import numpy as np
from torch import FloatTensor, nn
from decentral import task

x = FloatTensor(np.random.default_rng(0).normal(size=(40, 4)))
y = np.arange(40) % 2
TASK = task(model=lambda: nn.Linear(4, {outputs}), train=(x[:30], y[:30]), test=(x[30:], y[30:]))
"""
PRELUDE = """
import json, os, pickle, sys
from pathlib import Path
import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.experiment.registry import resolve
from decentral.launch.plan.study import load_study_file

def run(folder, executor="inline", **settings):
    return dc.run(f"{folder}/exp.toml", executor=executor, report=False, out="runs", **settings)

def seen(folder, executor="inline"):
    run(folder, executor)
    return Path("seen").read_text()

def loaded(folder):
    load_study_file(Path(folder, "exp.toml"))
    return resolve("algorithm", "method:Method").value

def refusal(function, *arguments, **settings):
    try:
        function(*arguments, **settings)
    except ConfigError as error:
        return str(error)
    raise AssertionError("not refused")

def reused(result):
    return all(job["taken_from"] for job in result.logs.manifest["jobs"])

def edit(file, text):
    before = os.stat(file)
    Path(file).write_text(text)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))  # as if in the same second
"""


def write_files(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def write_project(folder: Path, imports: str, files: dict[str, str]) -> None:
    write_files(folder, {"exp.toml": EXPERIMENT, "method.py": METHOD.format(imports=imports), **files})


def run_script(folder: Path, code: str, path: str = "", python: str = sys.executable) -> str:
    """Run ``code`` as a script in ``folder``, and return what it wrote to standard error."""
    write_files(folder, {"script.py": PRELUDE + code})
    variables = {"PYTHONPATH": f"{ROOT}:{folder / 'library'}{path}", "SEEN": str(folder / "seen")}
    variables["PYTHONDONTWRITEBYTECODE"] = ""
    result = subprocess.run(
        [python, "script.py"],
        cwd=folder,
        env=os.environ | variables,
        check=False,
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stderr
    return result.stderr


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("executor", ["inline", "processes"])
def test_each_run_uses_the_modules_beside_its_experiment(tmp_path: Path, executor: str) -> None:
    for name in "ab":
        write_project(tmp_path / name, "from utils import VALUE", {"utils.py": f"VALUE = {name!r}"})
    write_files(tmp_path, {"library/utils.py": "VALUE = 'library'", "method.py": "VALUE = 'script'"})
    code = f"""
assert seen("a", "{executor}") == "a"
import method, utils
assert (method.VALUE, utils.VALUE) == ("script", "library")
assert [seen(folder, "{executor}") for folder in "ba"] == ["b", "a"]
assert sys.modules["method"] is method and sys.modules["utils"] is utils
"""
    run_script(tmp_path, code)


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize(
    ("imports", "helper", "others"),
    [
        ("from parts.inner import VALUE", "parts/inner.py", {"parts/__init__.py": ""}),
        ("from parts.inner import VALUE", "parts/inner.py", {}),
        ("import importlib; VALUE = importlib.import_module('utils').VALUE", "utils.py", {}),
    ],
    ids=["package", "namespace package", "import_module"],
)
def test_helper_modules_are_reloaded_per_folder_and_after_edits(
    tmp_path: Path, imports: str, helper: str, others: dict[str, str]
) -> None:
    for name in "ab":
        write_project(tmp_path / name, imports, {helper: f"VALUE = {name!r}", **others})
    write_project(tmp_path / "without", imports, {})
    code = f"""
assert [loaded(folder) for folder in "aba"] == ["a", "b", "a"]
edit("a/{helper}", "VALUE = 'c'")
assert loaded("a") == "c"
assert "cannot be imported" in refusal(loaded, "without")
"""
    run_script(tmp_path, code)


@pytest.mark.slow
def test_runs_in_one_script_keep_their_modules_apart(tmp_path: Path) -> None:
    extend = "import sys; sys.path.append(os.path.dirname(__file__) + '/../lib'); from extra import VALUE"
    for name, outputs in (("a", 2), ("b", 3)):
        write_project(tmp_path / name / "exp", extend, {"rows.py": TASK.format(outputs=outputs)})
        write_files(tmp_path / name, {"lib/extra.py": f"VALUE = {name!r}"})
    write_project(tmp_path / "c", "from shared import VALUE", {})
    write_files(tmp_path / "library", {"shared.py": "from inner import VALUE", "inner.py": "VALUE = 1"})
    code = """
# Modules that extend sys.path themselves.
assert [seen(f"{folder}/exp") for folder in "aba"] == ["a", "b", "a"]

# The model of an earlier run comes from that run's folder.
first, second = (run(f"{folder}/exp", set={"data.name": "rows:TASK"}) for folder in "ab")
arm = next(iter(first.settings))
assert [each.module(arm, 1, 0).out_features for each in (first, second, first)] == [2, 3, 2]
pickle.dumps(sys.modules["method"].Method)

# A library of the user's is imported again only after an edit.
import shared
assert seen("c") == "1" and sys.modules["shared"] is shared
edit("library/inner.py", "VALUE = 2")
assert seen("c") == "2"

# A class is never exchanged for its namesake.
assert "rename one" in refusal(run, "a/exp", set={"algorithm": sys.modules["method"].Method})
"""
    run_script(tmp_path, code)


@pytest.mark.slow
@pytest.mark.linux
def test_agents_search_pythonpath_in_the_order_of_the_launcher(tmp_path: Path) -> None:
    write_project(tmp_path / "later", "from utils import VALUE", {"utils.py": "VALUE = 'later'"})
    write_files(tmp_path, {"library/utils.py": "VALUE = 'library'", "a/exp.toml": EXPERIMENT})
    run_script(tmp_path, 'assert seen("a", "processes") == "library"', f":{tmp_path / 'later'}")


@pytest.mark.slow
def test_a_sweep_reuses_runs_only_if_nothing_has_changed(tmp_path: Path) -> None:
    write_project(tmp_path / "a", "VALUE = 1", {})
    write_project(tmp_path / "b", "VALUE = 1; lines = (line for line in 'ab')", {})
    code = f"""
def sweep(folder, task="quadratic"):
    return reused(run(folder, reuse=True, set={{"data.name": task, "sweep.train.lr": [0.1, 0.2]}}))

{TASK.format(outputs="width")}
width = 2
assert [sweep("a", TASK), sweep("a", TASK)] == [False, True]
TASK = task(model=lambda: nn.Linear(4, 2), train=(x[:30], y[:30]), test=(x[30:], y[30:]), augment=abs)
assert [sweep("a", TASK), sweep("a", TASK)] == [False, True]
TASK = task(model=lambda: nn.Linear(4, 2), train=(x[:30], y[:30]), test=(x[30:], y[30:]), augment=lambda x: x)
assert not sweep("a", TASK)
assert [sweep("b"), sweep("b")] == [False, False]
"""
    assert "would go unnoticed: method.lines holds a generator" in run_script(tmp_path, code)


@pytest.mark.slow
def test_torch_may_be_installed_outside_the_environment(tmp_path: Path) -> None:
    venv.create(tmp_path / "bare", symlinks=True)
    write_project(tmp_path / "a", "VALUE = 1", {"rows.py": TASK.format(outputs=2)})
    code = 'run("a", set={"data.name": "rows:TASK"})'
    run_script(tmp_path, code, f":{sysconfig.get_path('platlib')}", str(tmp_path / "bare/bin/python"))
    (manifest,) = tmp_path.glob("runs/*/manifest.json")
    assert json.loads(manifest.read_text())["modules"].keys() == {"method", "rows"}
