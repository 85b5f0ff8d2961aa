"""Tests that hosts receive the extra packages that an experiment needs, using tiny fake packages."""

from __future__ import annotations

import hashlib
import importlib
import json
import os
import subprocess
import sys
import zipfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from decentral.errors import PreflightError
from decentral.launch.hosts import probe
from decentral.launch.hosts.deploy import HostPaths, plan_host
from decentral.launch.hosts.hosts import Host, Slurm, Ssh
from decentral.launch.hosts.software import Software
from decentral.launch.user_code.user_modules import UserModules, find_user_modules, locate_module
from tests.support.folder_hosts import Lab, checkout, lab
from tests.support.harness import make_algorithm_arm

__all__ = ["checkout", "lab"]

PURE, COMPILED = "py3-none-any", "cp311-cp311-linux_x86_64"


def distribution(
    module: str, code: str = "", requires: Sequence[str] = (), tag: str = PURE
) -> dict[str, str]:
    """Return the files of a distribution whose name differs from that of its ``module``."""
    info = f"{module}_dist-1.0.dist-info"
    metadata = ["Metadata-Version: 2.1", f"Name: {module}-dist", "Version: 1.0"]
    files = {
        f"{module}/__init__.py": code,
        f"{info}/METADATA": "\n".join([*metadata, *(f"Requires-Dist: {each}" for each in requires)]),
        f"{info}/WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n",
    }
    record = [f"{name},sha256={hashlib.sha256(text.encode()).hexdigest()},\n" for name, text in files.items()]
    return files | {f"{info}/RECORD": "".join(record) + f"{info}/RECORD,,\n"}


def install(site: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (site / name).parent.mkdir(exist_ok=True)
        (site / name).write_text(text)
    importlib.invalidate_caches()


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Provide a site-packages folder that only the launcher has."""
    folder = tmp_path / "site-packages"
    folder.mkdir()
    monkeypatch.syspath_prepend(folder)
    yield folder
    for name in [name for name in sys.modules if name.startswith("fake_")]:
        del sys.modules[name]


def make_user_module(code: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> UserModules:
    """Write and import a user module, and describe it as if an experiment referred to it."""
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "fake_mine.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path / "mine")
    importlib.import_module("fake_mine")
    module = locate_module("fake_mine")
    assert module is not None
    return UserModules((module,), ("fake_mine",), sources=tuple(module.root / name for name in module.files))


def output_at(place: HostPaths, program: str) -> str:
    """Return what ``program`` prints with the Python and the environment of an agent."""
    command = [place.python, "-P", "-c", program]
    return subprocess.run(command, env=place.environment, capture_output=True, text=True, check=True).stdout


def modules_at(place: HostPaths) -> set[str]:
    return {name for name in os.listdir(str(place.extras)) if "." not in name}


@pytest.mark.parametrize("task", ["pretrained_text", "pretrained_images"])
def test_pretrained_tasks_need_transformers_and_peft_if_they_train(task: str) -> None:
    arm = make_algorithm_arm("dpsgd")
    arm = arm.model_copy(update={"data": arm.data.model_copy(update={"name": task})})
    assert find_user_modules([arm]).required == ("peft", "transformers")
    untrained = arm.model_copy(update={"train": arm.train.model_copy(update={"mode": "none"})})
    assert find_user_modules([untrained]).required == ()


@pytest.mark.slow
def test_task_and_rule_packages_are_copied_with_dependencies(lab: Lab, site: Path) -> None:
    requires = [
        "fake_core-dist[fast]",
        "msgpack",
        "decentral",
        "not-installed (>=1.9.*)",
        "fake_docs-dist; extra == 'docs'",
    ]
    install(site, distribution("fake_task", "from fake_core import VALUE", requires))
    install(
        site, distribution("fake_core", "from fake_fast import VALUE", ["fake_fast-dist; extra == 'fast'"])
    )
    install(site, distribution("fake_fast", "VALUE = 1"))
    install(site, distribution("fake_docs") | distribution("fake_rule"))
    host, user_modules = lab.host("h1"), UserModules(imports=("fake_rule",), required=("fake_task",))
    (plain,) = lab.deploy(host)
    (place,) = lab.deploy(host, user_modules=user_modules)
    assert (place.packages, plain.extras) == (plain.packages, None)  # The environment is not copied again.
    assert modules_at(place) == {"fake_task", "fake_core", "fake_fast", "fake_rule"}
    assert output_at(place, "import fake_task; print(fake_task.VALUE)") == "1\n"
    assert lab.deploy(host, user_modules=user_modules) == [place]
    assert lab.messages == []

    install(site, distribution("fake_fast", "VALUE = 2"))  # The code changes, but the version stays the same.
    (place,) = lab.deploy(host, user_modules=user_modules)
    assert output_at(place, "import fake_task; print(fake_task.VALUE)") == "2\n"


IMPORTS = """
import json, msgpack, fake_top
try:
    import fake_absent
except ImportError:
    pass
def later():
    from fake_late import VALUE
    return VALUE
def never():
    import fake_unlisted
"""


@pytest.mark.slow
def test_packages_imported_by_a_user_module_are_copied(
    lab: Lab, site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install(
        site, distribution("fake_top") | distribution("fake_late", "VALUE = 3") | {"fake_unlisted.py": ""}
    )
    user_modules = make_user_module(IMPORTS, tmp_path, monkeypatch)
    (place,) = lab.deploy(lab.host("h1"), user_modules=user_modules)
    assert modules_at(place) == {"fake_top", "fake_late"}
    assert output_at(place, "import fake_mine; print(fake_mine.later())") == "3\n"


@pytest.mark.parametrize(
    ("has_requirements", "modules", "copied"),
    [
        (False, [], {"fake-top-dist", "fake-late-dist"}),
        (True, [], {"fake-top-dist"}),
        (True, ["fake_top"], set()),
    ],
    ids=["bare", "lacks an import", "complete"],
)
def test_a_chosen_python_gets_the_packages_that_it_lacks(
    has_requirements: bool,
    modules: list[str],
    copied: set[str],
    *,
    site: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The host's versions differ from the launcher's, which is no reason to copy a package."""
    monkeypatch.setattr("importlib.metadata.requires", lambda name: ["msgpack>=1.0"])
    install(site, distribution("fake_top") | distribution("fake_late"))
    code = "import fake_top\ndef later():\n    import fake_late\n"
    software = Software(make_user_module(code, tmp_path, monkeypatch))
    host = Host(name="h1", python=sys.executable, folder=str(tmp_path / "folder"))
    facts = probe.look(software.look_request(Ssh(), host)) | {"unsafe": None, "modules": modules}
    facts["packages"] = {"msgpack": "99"} if has_requirements else {}
    plan = plan_host(Ssh(), host, facts, software)
    assert plan.problems == []
    assert (plan.paths.packages is None) == has_requirements
    assert set(plan.extras.copied if plan.extras else ()) == copied


@pytest.mark.slow
def test_host_with_the_launchers_python_gets_only_missing_packages(
    site: Path, tmp_path: Path, checkout: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab = Lab(tmp_path / "hosts", checkout, monkeypatch, hidden=False)
    (place,) = lab.deploy(lab.host("h1"), user_modules=UserModules(required=("pluggy",)))
    assert place.deployed_folders == []
    install(site, distribution("fake_task"))
    (place,) = lab.deploy(lab.host("h1"), user_modules=UserModules(required=("fake_task",)))
    assert (place.packages, modules_at(place)) == (None, {"fake_task"})


@pytest.mark.parametrize("cause", ["editable mode", "without a list of its files"])
@pytest.mark.parametrize("module", ["fake_task", "fake_core"])
def test_a_package_that_cannot_be_copied_is_refused_before_copying(
    module: str, cause: str, lab: Lab, site: Path
) -> None:
    install(site, distribution("fake_task", requires=["fake_core-dist"]) | distribution("fake_core"))
    info = site / f"{module}_dist-1.0.dist-info"
    if cause == "editable mode":
        (info / "direct_url.json").write_text(
            json.dumps({"url": "file:///x", "dir_info": {"editable": True}})
        )
    else:
        (info / "RECORD").unlink()
    with pytest.raises(PreflightError, match=f"^host h1: .* lacks fake_task, .*{cause}.*set python = "):
        lab.deploy(lab.host("h1"), user_modules=UserModules(required=("fake_task",)))
    assert os.listdir(lab.path / "h1") == []


def test_editable_package_imported_by_a_user_module_is_rejected_before_copying(
    lab: Lab, site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = tmp_path / "my project"
    install(tmp_path, {"my project/fake_library.py": ""})
    monkeypatch.syspath_prepend(project)
    origin = json.dumps({"url": project.as_uri(), "dir_info": {"editable": True}})
    install(site, distribution("fake_link") | {"fake_link_dist-1.0.dist-info/direct_url.json": origin})
    user_modules = make_user_module("import fake_library", tmp_path, monkeypatch)
    with pytest.raises(PreflightError, match=r"lacks fake_library, .*editable mode"):
        lab.deploy(lab.host("h1"), user_modules=user_modules)
    assert os.listdir(lab.path / "h1") == []


def test_slurm_names_a_package_that_its_python_lacks(site: Path) -> None:
    install(site, distribution("fake_task"))
    software, host = Software(UserModules(required=("fake_task",))), Host(name="n1")
    probe_result = probe.look(software.look_request(Slurm(), host)) | {"unsafe": None}
    assert plan_host(Slurm(), host, probe_result, software).problems == []
    plan = plan_host(Slurm(), host, probe_result | {"modules": []}, software)
    (problem,) = plan.problems
    assert "lacks fake_task" in problem
    assert plan.copies == {}


@pytest.mark.slow
def test_a_package_that_fails_on_the_host_is_refused(lab: Lab, site: Path) -> None:
    install(site, distribution("fake_task", "import fake_undeclared"))
    with pytest.raises(PreflightError, match=r"set python = .*(.*\n)*.*fake_undeclared"):
        lab.deploy(lab.host("h1"), user_modules=UserModules(required=("fake_task",)))


@pytest.mark.slow
def test_incompatible_python_gets_compiled_packages_from_pip(
    lab: Lab, site: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A folder serves as the package index. It has another build of fake_core but no dependencies."""
    monkeypatch.setattr(
        "decentral.launch.hosts.deploy.sysconfig.get_config_var", lambda name: "cpython-399-vax"
    )
    monkeypatch.setattr("importlib.metadata.requires", lambda name: [])
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    install(site, distribution("fake_task", "from fake_core import BUILD", ["fake_core-dist"]))
    install(site, distribution("fake_core", "BUILD = 'launcher'", tag=COMPILED))
    with zipfile.ZipFile(tmp_path / f"fake_core_dist-1.0-{PURE}.whl", "w") as wheel:
        for name, text in distribution("fake_core", "BUILD = 'index'", ["not-in-the-index"]).items():
            wheel.writestr(name, text)
    user_modules = UserModules(required=("fake_task",))
    (place,) = lab.deploy(lab.host("h1"), user_modules=user_modules)
    assert output_at(place, "import fake_task; print(fake_task.BUILD)") == "index\n"

    (site / "fake_core_dist-1.0.dist-info" / "direct_url.json").write_text(
        '{"url": "file:///x", "dir_info": {}}'
    )
    with pytest.raises(PreflightError, match=r"fake-core-dist is compiled .* not from a package index"):
        lab.deploy(lab.host("h2"), user_modules=user_modules)
