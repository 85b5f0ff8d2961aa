"""An archive can be read and repeated anywhere, and an anonymous archive identifies nobody."""

from __future__ import annotations

import getpass
import gzip
import json
import os
import platform
import shutil
import sys
import zipfile
from contextlib import contextmanager
from pathlib import Path

import pytest

import decentral
from decentral.files.run_records import JobEntry, ManifestRecord
from decentral.launch.export.aliases import Aliases
from decentral.launch.export.anonymous_manifest import ManifestRules
from decentral.launch.export.contents import read_stages
from decentral.launch.export.names import Names
from decentral.results.reporting import report
from tests.lab.fixtures import provide_lab
from tests.lab.hosts_file import write_hosts
from tests.support.archives import HOSTS, METHOD, USER, search_archive, unpack_archive, write_tuned_study
from tests.support.folder_hosts import Lab
from tests.support.paths import ROOT
from tests.support.released_runs import unpack
from tests.support.user_programs import call_in_this_process as call

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
MACHINE = "wombat-laptop"
QUIET = ("--no-report", "--executor", "inline", "--out", "runs")
PLAIN = """
name = "study"
nodes = 3
data = "quadratic"
train = { lr = 0.05, batch = 2, local_steps = 1 }
run.max_rounds = 2
checkpoint.every = 1
"""
OWN = PLAIN + 'algorithm = "method:Method"\n'
RING = 'topology = "ring"\n'


@pytest.fixture
def no_report(monkeypatch):
    """Save the seconds that the figures take."""
    monkeypatch.setattr("decentral.launch.export.archive.write_report", lambda folder: None)


def run_study(project, files, *options, machine=MACHINE):
    for name, text in files.items():
        (project / name).parent.mkdir(parents=True, exist_ok=True)
        (project / name).write_text(text)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(platform, "node", lambda: machine)
        call(project, "run", "study.toml", *QUIET, *options)
    return max(project.glob("runs/study-*"))


def edit_manifest(run, edit):
    manifest = json.loads((run / "manifest.json").read_text())
    edit(manifest)
    (run / "manifest.json").write_text(json.dumps(manifest))


def read_files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def review(folder, archive="study-anonymous.zip", code=0):
    """Delete the author's files, unpack the archive, and return its run folder and what ``repeat`` says."""
    shutil.rmtree(folder / "home", ignore_errors=True)
    run = unpack_archive(folder / archive, folder / "reviewer")
    return run, call(run.parent, "repeat", run, *QUIET, code=code)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    project = tmp_path_factory.mktemp("export") / "home" / USER
    return run_study(project, {"study.toml": OWN + RING, "method.py": METHOD})


@pytest.fixture
def run(original, tmp_path, no_report):
    return shutil.copytree(original, tmp_path / "home" / "copy")


@pytest.fixture
def one_folder_host(tmp_path, monkeypatch):
    """Write hosts.toml, and return the names that a run on its hosts records."""
    lab = Lab(tmp_path / "home" / "hosts", ROOT, monkeypatch, hidden=False)
    monkeypatch.setattr(report, "plots", lambda run, plots=report.plots: plots(run)[:1])  # saves seconds
    host = lab.host(HOSTS[0])
    (tmp_path / "hosts.toml").write_text(f'[[host]]\nname = "{host.name}"\npython = "{sys.executable}"\n')
    return [host.name, f'"{platform.node()}"']


@pytest.fixture
def three_emulated_hosts(tmp_path):
    """Do the same for a job that is spread over machines with their own names and addresses."""
    keys = {number: {"name": name, "nodes": [number - 1]} for number, name in enumerate(HOSTS, 1)}
    with contextmanager(provide_lab)(3) as lab:
        write_hosts(lab, tmp_path / "hosts.toml", extra=keys, folder=f"/home/{USER}/cache")
        for number in keys:
            lab.exec(number, "hostname", f"capybara{number}.tapir.example")
        yield [*HOSTS, "capybara", "tapir", *map(lab.network.address, keys)]


@pytest.mark.linux
@pytest.mark.parametrize(
    ("hosts", "aliases"),
    [
        ("one_folder_host", ["host-1"]),
        pytest.param(
            "three_emulated_hosts",
            ["host-1", "host-2", "host-3"],
            marks=[pytest.mark.lab, pytest.mark.exhaustive],
        ),
    ],
)
def test_no_byte_of_a_tuning_on_hosts_has_a_name(tmp_path, request, hosts, aliases):
    project = write_tuned_study(tmp_path)
    names = [*request.getfixturevalue(hosts), USER, tmp_path, sys.prefix]
    call(project, "run", "study.toml", "--hosts", tmp_path / "hosts.toml", "--no-report", "--out", "runs")
    (run,) = project.glob("runs/study-*")
    before = read_files(run)
    assert all(any(str(name).encode() in content for content in before.values()) for name in names)

    output = call(tmp_path, "export", run, "--anonymous")
    assert len(output.splitlines()) == 2, "a new file or field needs a rule in launch/export/"
    assert read_files(run) == before
    names += [ROOT, tmp_path.name, "/home/", "/tmp/", ".ckpt", "/logs/"]
    assert not search_archive(tmp_path / "study-anonymous.zip", names)
    copy, verdict = review(tmp_path)
    assert "identical: 3 of 3 jobs" in verdict
    assert "WARNING: repeating" not in verdict
    assert "The run is complete" in (copy / "report.html").read_text(encoding="utf-8")
    assert '# a "triangle"' in (copy / "files" / "original.toml").read_text()
    (job,) = json.loads((copy / "manifest.json").read_text())["jobs"]
    assert list(job["placement"]) == aliases
    assert decentral.read(copy).logs.complete


def test_every_field_of_the_manifest_has_a_rule(run):
    stages = read_stages(run)
    rules = ManifestRules(stages[0], Aliases(stages, Names([])))
    assert rules.for_run().keys() == ManifestRecord.__annotations__.keys()
    assert rules.for_job().keys() == JobEntry.__annotations__.keys()


def test_unknown_fields_unknown_files_and_messages_do_not_leak(run, tmp_path):
    def add_names(manifest):
        session = {
            "hosts": [{"host": "okapi", "name": "narwhal", "cpu": "X", "address": "secret"}],
            "command": ["decentral", "resume"],
        }
        session["warnings"] = ["module method in /scratch/secret has changed since the run started"]
        manifest["resumed"] = [session]
        manifest["notes"] = [
            "the learning rate is high",
            "host secret is left out",
            "okapi has little memory",
            'topology.path = "/secret...": is large',
            "hosts okapi and localhost round differently, because their processors differ",
        ]
        manifest["git"] = {"commit": "abc", "dirty": False, "remote": "git@secret:me/fork"}
        manifest["repeats"] = {"run": "/secret/run", "warnings": ["/secret/x has changed"]}
        manifest["extends"] = manifest["later_field"] = manifest["hosts"][0]["kernel"] = "secret"
        restart = {"utc": "", "cause": "ssh: secret", "rounds": 1}
        manifest["jobs"][0] |= {
            "taken_from": "secret/a",
            "restarts": [restart],
            "stalls": [{"what": "secret"}],
        }

    edit_manifest(run, add_names)
    for name in ("later.bin", "launcher.log", "Method/seed-1/before-1/nodes/000.jsonl", "files/code/x.pyc"):
        (run / name).parent.mkdir(parents=True, exist_ok=True)
        (run / name).write_text("secret")
    output = call(tmp_path, "export", run, "--anonymous")
    assert "additions to the run: files/code/x.pyc, later.bin\n" in output
    assert "okapi has little memory" in output
    assert not search_archive(tmp_path / "study-anonymous.zip", ["secret", "okapi", "narwhal", MACHINE, USER])
    copy = unpack_archive(tmp_path / "study-anonymous.zip", tmp_path / "reviewer")
    notes = json.loads((copy / "manifest.json").read_text())["notes"]
    assert notes[0] == "the learning rate is high"
    assert notes[-1].startswith("hosts host-1 and localhost round differently")


def test_short_names_change_no_text_and_the_users_lines_are_listed(tmp_path, monkeypatch, no_report):
    monkeypatch.setattr(getpass, "getuser", lambda: "max")
    project = tmp_path / "home" / "max"
    project.mkdir(parents=True)
    (project / "table.gz").write_bytes(gzip.compress(b"1\nmeasured on vm\n"))
    method = "# by Max\nCLIMAX = 'svm'\nDATA = '/scratch/lab/x'\n" + METHOD.replace(
        "super().run(node)",
        "for _ in node.rounds():\n            node.train(1)\n            node.record(where=platform.node())",
    )
    files = {"study.toml": OWN + RING + 'files = ["table.gz"]', "method.py": method}
    output = call(tmp_path, "export", run_study(project, files, machine="vm"), "--anonymous")
    assert [line.strip() for line in output.splitlines() if line.startswith("  ")] == [
        *(f"Method/seed-1/nodes/00{node}.jsonl:3: vm" for node in range(3)),
        "files/code/method.py:1: # by Max",
        "files/code/method.py:3: DATA = '/scratch/lab/x'",
        "files/code/table.gz:2: measured on vm",
    ]
    assert "cannot judge" in output
    copy = unpack_archive(tmp_path / "study-anonymous.zip", tmp_path / "reviewer")
    assert (copy / "files/code/method.py").read_text() == method
    assert (copy / "experiment.toml").read_text() == files["study.toml"]


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("tuning", ["", 'sweep."train.lr" = [0.01, 0.05]\ntune.seeds = [101]'])
def test_arms_that_are_named_after_paths_get_new_names(tmp_path, no_report, tuning):
    project = tmp_path / "home" / USER
    paths = [f"~/../{USER}/{name}" for name in "ab"]
    text = PLAIN.replace('"quadratic"', '{ name = "quadratic", validation = 0.2 }')
    text += f'algorithm = "dpsgd"\ntopology = "edges"\nsweep."topology.path" = {paths}\n{tuning}'
    files = {"study.toml": text, "a": "3\n0 1\n1 2\n2 0\n", "b": "3\n0 1\n1 2\n"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", str(project))
        patch.setenv("USERPROFILE", str(project))
        run = run_study(project, files)
    call(tmp_path, "export", run, "--anonymous")
    assert not search_archive(tmp_path / "study-anonymous.zip", [USER, MACHINE, tmp_path.name])
    assert "The results are identical" in review(tmp_path)[1]


def test_code_that_is_stored_with_its_home_folder_still_finds_its_files(tmp_path, no_report):
    table = tmp_path / "shared" / "table.txt"
    method = """
from dataclasses import dataclass
from pathlib import Path
from decentral.nodes.dpsgd import ALGORITHM

@dataclass(frozen=True)
class Method(ALGORITHM):
    table: str = ""

    def run(self, node):
        super().run(node)
        node.apply(node.x * float(Path(self.table).read_text()) * float(Path("../near/x").read_text()))
"""
    text = f"{PLAIN}{RING}files = ['{table}', '../near']\nalgorithm.name = 'method:Method'"
    files = {"study.toml": text, "method.py": method, table: "0.5", "../near/x": "0.25"}
    run = run_study(tmp_path / "home" / USER / "project", files, "--set", f"algorithm.table={table}")
    assert (run / "files/code/home" / USER / "project/method.py").exists()
    call(tmp_path, "export", run, "--anonymous")
    table.unlink()
    assert not search_archive(tmp_path / "study-anonymous.zip", [USER, MACHINE, tmp_path.name])
    assert "identical: 1 of 1" in review(tmp_path)[1]


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("options", "is_old"), [([], False), ([], True), (["--anonymous"], False), (["--anonymous"], True)]
)
def test_no_archive_has_arguments_or_checkpoints(run, tmp_path, options, is_old):
    assert list(run.rglob("*.ckpt"))
    if is_old:
        edit_manifest(run, lambda manifest: manifest.pop("arguments_in"))
        edit_manifest(run, lambda manifest: manifest["code"].update(arguments=["--token=secret"]))
    else:
        (run / "files/arguments.json").write_text('["--token=secret"]')
        edit_manifest(run, lambda manifest: manifest.update(arguments_in="files/arguments.json"))
    assert "command-line arguments" in call(tmp_path, "export", run, *options)
    (archive,) = tmp_path.glob("*.zip")
    assert not search_archive(archive, ["secret", "arguments.json", "checkpoints/"])
    assert bool(search_archive(archive, [MACHINE])) == (archive.name == "study.zip") == (not options)
    verdict = review(tmp_path, archive.name)[1]
    assert "identical: 1 of 1" in verdict
    assert "WARNING" not in verdict


def test_copies_that_start_at_the_root_folder_spell_no_absolute_path(run):
    (stage,) = read_stages(run)
    stage.manifest["modules"]["method"]["folder"] = "/scratch/group/code"
    stage.manifest["code"] |= {"modules": {"method": "scratch/group/code"}, "named": {"/data/x": "data/x"}}
    aliases = Aliases([stage], Names([]))
    assert aliases.replace_place("scratch/group/code/parts/a.py") == "folder-2/folder-3/folder-4/parts/a.py"
    assert aliases.replace_path("/data/x") == "folder-1/x"


def test_an_existing_file_an_unfinished_run_and_a_damaged_run_are_refused(run, tmp_path):
    (tmp_path / "study.zip").write_text("mine")
    assert "exists already" in call(tmp_path, "export", run, code=2)
    assert (tmp_path / "study.zip").read_text() == "mine"
    log = run / "Method/seed-1/nodes/000.jsonl"
    log.write_text(log.read_text().replace(MACHINE, "other"))
    assert "is damaged" in call(tmp_path, "export", run, "--anonymous", code=2)
    edit_manifest(run, lambda manifest: manifest.update(state="interrupted"))
    assert "is unfinished" in call(tmp_path, "export", run, "--anonymous", code=2)
    assert sorted(os.listdir(tmp_path)) == ["home", "study.zip"]


def test_an_edit_of_the_settings_and_deleted_models_are_treated_as_in_the_original(run, tmp_path):
    shutil.rmtree(run / "Method/seed-1/models")
    with (run / "resolved.json").open("a") as file:
        file.write("\n")
    (run / "files/arguments.json").write_text('["run", "study.toml"]')  # as in an extended run
    edit_manifest(run, lambda manifest: manifest.update(arguments_in="files/arguments.json"))
    assert "WARNING" not in call(tmp_path, "export", run, "--anonymous")
    verdict = review(tmp_path)[1]
    assert "resolved.json was edited" in verdict
    assert "identical: 1 of 1" in verdict


@pytest.mark.parametrize(
    ("old", "new", "warning"),
    [
        ('"virtual"', '"wall"', 'cannot say "identical": a job in real time'),
        ('"method:Method"', '"__main__:Method"', 'cannot say "identical": the run needs classes'),
        ('"settings": {}', '"settings": {"folder": "/data/secret/mnist"}', 'under the new name "mnist"'),
    ],
)
def test_export_warns_if_a_repetition_cannot_be_identical(run, tmp_path, old, new, warning):
    text = (run / "resolved.json").read_text()
    (run / "resolved.json").write_text(text.replace(old, new))
    assert warning in call(tmp_path, "export", run, "--anonymous")
    assert not search_archive(tmp_path / "study-anonymous.zip", ["secret"])


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("release", ["4ed473b", "4cd385f7", "b7fd7f77", "46fdbcc7", "b2f0de59"])
def test_the_runs_of_earlier_releases_are_exported(tmp_path, no_report, release):
    manifests = sorted(unpack(release, tmp_path / "home").rglob("manifest.json"))
    path = next(each for each in manifests if json.loads(each.read_text())["state"] == "done")
    (host,) = json.loads(path.read_text())["hosts"]
    call(tmp_path, "export", path.parent, "--anonymous")
    (archive,) = tmp_path.glob("*.zip")
    assert not search_archive(archive, [f'"{host["name"]}"', Path(host["executable"]).parent, ': "/'])
    copy = decentral.read(unpack_archive(archive, tmp_path / "reviewer"))
    assert copy.logs.complete
    with zipfile.ZipFile(archive) as packed:
        assert {member.date_time for member in packed.infolist()} == {(1980, 1, 1, 0, 0, 0)}
