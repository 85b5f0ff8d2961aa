"""The objects of a script or notebook reach other processes as a pickle, or are refused by name."""

import pickle
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

import decentral as dc
from decentral.errors import ConfigError
from decentral.launch.experiment.pickling import serialize
from decentral.launch.hosts import probe
from decentral.launch.hosts.deploy import plan_host
from decentral.launch.hosts.hosts import Host, Hosts, Ssh
from decentral.launch.hosts.software import Software
from decentral.launch.runs import script_jobs
from decentral.launch.runs.run_options import RunOptions
from decentral.launch.user_code.script_objects import dump_script_objects
from decentral.launch.user_code.user_modules import UserModules
from tests.support.user_programs import ENVIRONMENT

OPTIONS = RunOptions(Path(), (), executor="processes")
HELPERS = """
import enum
Mode = enum.Enum("Mode", "SOFT HARD", module=__name__)
factor = 1
"""
LOCK = "import threading\nLOCK = threading.Lock()\n"
USES_LOCK = LOCK + "class Mine:\n    def run(self): return LOCK"


@pytest.fixture
def script(tmp_path, monkeypatch):
    """A function that executes code as the script, and returns an arm with its ``Mine`` and its ``TASK``."""
    main = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    (tmp_path / "script_helpers.py").write_text(HELPERS)
    monkeypatch.syspath_prepend(tmp_path)

    def execute(code):
        exec(code, vars(main))
        kinds = {kind: name for kind, name in [("task", "TASK"), ("algorithm", "Mine")] if name in vars(main)}
        components = {kind: SimpleNamespace(name=f"__main__:{name}") for kind, name in kinds.items()}
        names = [component.name for component in components.values()]
        return [SimpleNamespace(components=components, class_names=names, adversaries=None)]

    yield execute
    sys.modules.pop("script_helpers", None)


SCRIPT = """
from __future__ import annotations
import dataclasses, functools, psutil, script_helpers
from script_helpers import Mode

script_helpers.factor = 3
shared = []
Steps = int

@functools.cache
def fibonacci(n):
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)

class Base:
    version = "first"

@dataclasses.dataclass
class Mine(Base):
    mode: Mode
    steps: Steps

    @functools.cached_property
    def values(self):
        import msgpack
        return self.version, self.mode is Mode.HARD, script_helpers.factor * fibonacci(10), shared

class Base:
    version = "second"

class Loud:
    def __reduce__(self):
        return print, ("the task is loaded",)

TASK = shared, Loud(), psutil.Process
"""
RECEIVER = """
import pickle, sys
from decentral.launch.experiment.pickling import deserialize
from decentral.launch.experiment.registry import resolve_annotation
from decentral.launch.user_code.script_module import install_script_objects

objects, mode = pickle.load(sys.stdin.buffer)
install_script_objects(objects)
script = sys.modules["__main__"]
values = script.Mine(deserialize(mode), 1).values
print(values, resolve_annotation(script.Mine, "steps").__name__)
print(script.TASK[0] is values[-1], "script_helpers" in sys.modules)
"""


def run_receiver(code, message):
    command = [sys.executable, "-c", code]
    result = subprocess.run(
        command, input=pickle.dumps(message), env=ENVIRONMENT, capture_output=True, check=False
    )
    return (result.stdout + result.stderr).decode().splitlines()


@pytest.mark.slow
def test_another_process_gets_the_objects_as_they_are_and_the_task_only_on_demand(script):
    objects = dump_script_objects(script(SCRIPT))
    assert {"psutil", "msgpack"} <= set(objects.imports)
    assert not {"script_helpers", "decentral", "__main__"} & set(objects.imports)
    mode = serialize(sys.modules["script_helpers"].Mode.HARD)
    assert run_receiver(RECEIVER, (objects, mode)) == [
        "('first', True, 165, []) int",
        "the task is loaded",
        "True False",
    ]


@pytest.mark.slow
def test_an_object_that_cannot_be_unpickled_is_named(script):
    code = "class Mine:\n    def __reduce__(self): return int, ('x',)\nMine = Mine()"
    receiver = (
        "import pickle, sys; from decentral.launch.user_code import script_module as module; "
        "module.install_script_objects(pickle.load(sys.stdin.buffer)); module.load_script_objects()"
    )
    error = run_receiver(receiver, dump_script_objects(script(code)))[-1]
    assert re.search(r"PreflightError: Mine from your notebook .* \(ValueError: invalid literal", error)


def test_the_pickle_is_never_printed(script):
    objects = dump_script_objects(script("class Mine:\n    token = 'hf_secret'"))
    assert b"hf_secret" in objects.data
    assert "hf_secret" not in f"{objects} {objects!r}"


@pytest.mark.parametrize(
    ("code", "message"),
    [
        (USES_LOCK, "Mine uses the variable LOCK, which cannot be pickled (cannot pickle '_thread.lock'"),
        (LOCK + "class Mine:\n    guards = {'a': [LOCK]}", "Mine uses Mine.guards, which"),
        (LOCK + "def Mine(lock=LOCK): pass", "Mine uses a default argument of Mine, which"),
        (
            "import types\nsettings = types.SimpleNamespace(rows=(i for i in ()))\n"
            "def read(): return [settings for _ in ()]\nclass Mine: pass\nTASK = lambda: read()",
            "TASK uses the variable settings, which",
        ),
        (
            LOCK + "import script_helpers as h\nh.lock = LOCK\ndef Mine(): return h.factor",
            "Mine uses script_helpers.lock, which",
        ),
        (
            "import script_helpers\ndef Mine(): import script_helpers",
            "Mine cannot be pickled (Mine imports one of your modules inside the function)",
        ),
        ("def Mine(): import script_helpers", "need your module script_helpers, which other processes"),
    ],
)
def test_a_refusal_names_the_object_and_the_variable(code, message, script):
    with pytest.raises(ConfigError, match=re.escape(message)):
        script_jobs.pickle_script_objects(script(code), OPTIONS)


@pytest.mark.parametrize(
    ("options", "has_threads", "is_refused"),
    [
        ({"executor": "processes"}, False, True),
        ({"hosts": Hosts(hosts=(Host(name="h1"),), source="hosts")}, False, True),
        ({"cores": 2}, True, True),
        ({"cores": 2}, False, False),
        ({"cores": 1}, True, False),
        ({}, True, False),
    ],
)
def test_only_calls_that_ask_for_other_processes_need_a_pickle(
    options, has_threads, is_refused, script, monkeypatch
):
    monkeypatch.setattr(script_jobs, "has_threads", lambda: has_threads)
    monkeypatch.setattr(script_jobs, "find_breakpoint", lambda: None)
    arms = script(USES_LOCK)
    options = replace(OPTIONS, **{"executor": "inline", **options})
    if is_refused:
        with pytest.raises(ConfigError, match="LOCK"):
            script_jobs.pickle_script_objects(arms, options)
    else:
        assert script_jobs.pickle_script_objects(arms, options) is None


@pytest.mark.slow
def test_two_definitions_of_one_class_are_refused(script, tmp_path):
    script("arms = []\nfor name in 'ab':\n    class Mine: pass\n    arms.append({'algorithm': Mine})")
    with pytest.raises(ConfigError, match="two different definitions of Mine"):
        dc.run({"arm": sys.modules["__main__"].arms}, out=tmp_path)


@pytest.mark.slow
@pytest.mark.linux
def test_a_host_needs_the_same_minor_python_only_for_the_classes_of_a_script(tmp_path):
    host = Host(name="h1", folder=str(tmp_path))
    facts = probe.look(Software().look_request(Ssh(), host))

    def list_problems(module, version):
        markers = facts["markers"] | {"python_full_version": version}
        software = Software(UserModules(imports=(module,)))
        return plan_host(Ssh(), host, facts | {"markers": markers}, software).problems

    minor = sys.version_info.minor
    (problem,) = list_problems("__main__", f"3.{minor + 1}.0")
    assert problem.startswith(f"it has Python 3.{minor + 1}.0, but the classes of your notebook or script")
    assert not list_problems("__main__", f"3.{minor}.99")
    assert not list_problems("json", f"3.{minor + 1}.0")
