"""A week on shared hosts: the user's own dataset, a bug in one arm, a full disk, and an added seed."""

from __future__ import annotations

import os
import re
from pathlib import Path

import numpy as np
import pytest

from tests.lab.fixtures import provide_lab
from tests.lab.hosts_file import write_hosts
from tests.lab.launching import Run, run_cli
from tests.lab.test_unequal_lab import SWEEP, read_manifest, read_models, slow_down
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.lab, pytest.mark.timeout(900)]

OWN_TASK = """
import os
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from decentral.tasks.synthetic import Quadratic

HERE = Path(__file__).parent
assert np.load(HERE / "samples.npy").sum() == {total}
assert sorted(os.listdir(HERE / "images" / "cat")) == ["1.png", "2.png"]


@dataclass(frozen=True, kw_only=True)
class Own(Quadratic):
    def load(self):
        assert (HERE / "images" / "cat" / "1.png").read_text() == "cat"
        return super().load()
"""
BUG = """
import os
from dataclasses import dataclass

@dataclass(frozen=True, kw_only=True)
class Bug:
    synchronous = True
    local_steps: int

    def run(self, node):
        os.listdir(FOLDER)  # Only the launcher has this folder.
        for _ in node.rounds():
            node.train(self.local_steps)
"""


def write_own_task(folder, total, extra=""):
    folder.mkdir(exist_ok=True)
    np.save(folder / "samples.npy", np.r_[np.zeros(1_500_000), total])
    (folder / "images" / "cat").mkdir(parents=True, exist_ok=True)
    for name in ("1.png", "2.png"):  # The task opens only the first image when it is loaded.
        (folder / "images" / "cat" / name).write_text("cat")
    (folder / "own.py").write_text(OWN_TASK.format(total=total) + extra)
    (folder / "own.toml").write_text(
        'files = ["samples.npy", "images"]\n' + SWEEP.replace("quadratic", "own:Own")
    )
    return folder / "own.toml"


def test_doctor_names_the_files_that_the_hosts_would_lack(lab3, tmp_path):
    (tmp_path / "labels.csv").write_text("0")
    (tmp_path / "names.csv").write_text("0")
    paths = [str(tmp_path / "labels.csv"), os.path.relpath(tmp_path / "names.csv")]
    experiment = write_own_task(tmp_path / "project", 1, f"[open(path).close() for path in {paths}]")
    output = run_cli(
        "doctor", experiment, "--hosts", write_hosts(lab3, tmp_path / "hosts.toml", hosts=[1])
    ).stdout
    missing = re.findall(r"h1 will lack \S+/([\w.]+),", output)
    assert missing == ["names.csv", "labels.csv"]
    assert "names.csv, which your code opens relative to the working folder" in output
    assert "a run will copy ./samples.npy to h1" in output
    assert "all checks passed" not in output


@pytest.mark.exhaustive(reason="its smallest case needs about 25 s of CPU time")
def test_large_named_files_are_copied_once(lab3, tmp_path):
    experiment = write_own_task(tmp_path / "project", 1)
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", hosts=[1, 2])

    def run(*options, exit_code=0):
        options = "--hosts", hosts, "--seeds", "1,2", "--no-report", "--out", tmp_path / "out", *options
        done = run_cli("run", experiment, *options, DECENTRAL_DATA=str(tmp_path / "no data folder"))
        assert done.returncode == exit_code, done.stdout
        return done.stdout

    assert 'write files = ["images/cat", "samples.npy"]' in run("--set", "files=[]", exit_code=3)
    assert "copying ./samples.npy to h1, h2: 11 MiB each" in run()
    with experiment.with_suffix(".py").open("a") as module:
        module.write("# edited")
    edited = run()
    assert "copying the code" in edited
    assert not re.search(r"copying \./|WARNING", edited)
    write_own_task(experiment.parent, 2)
    assert "copying ./samples.npy" in run()


def test_the_traceback_of_a_bug_comes_before_the_job_is_tried_elsewhere(lab3, tmp_path):
    (tmp_path / "bug.py").write_text(BUG.replace("FOLDER", repr(str(tmp_path))))
    experiment = (
        re.sub(r"algorithm = .*\ntopology = .*\n", "", SWEEP) + '[[arm]]\nalgorithm = "bug:Bug"\nname = "B"'
    )
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    with Run(tmp_path, experiment, "--hosts", hosts, "--spread", "runs", "--seeds", "1") as run:
        assert run.wait_for_exit() == 4, run.output
    assert "Traceback" in run.output.split("the job will be restarted")[1]


def test_only_the_jobs_that_will_run_decide_how_the_hosts_are_used(lab3, tmp_path):
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    (tmp_path / "sweep.toml").write_text(SWEEP)
    command = "run", tmp_path / "sweep.toml", "--hosts", hosts, "--no-report", "--out", tmp_path / "out"
    assert "each of the 3 jobs runs entirely" in run_cli(*command, "--seeds", "1,2,3").stdout
    output = run_cli(*command, "--seeds", "1,2,3,4", "--reuse").stdout
    assert "3 of 4 jobs are reused" in output
    assert re.search("the job runs entirely|the nodes of each job are spread", output)


@pytest.fixture
def own_lab():
    yield from provide_lab(3)


@pytest.mark.exhaustive(reason="it needs its own hosts, and rounds that are long enough to be timed")
def test_without_timing_a_slow_host_gets_its_part_of_the_nodes(own_lab, tmp_path):
    slow_down(own_lab, 3)
    hosts = write_hosts(own_lab, tmp_path / "hosts.toml", share=None)
    experiment = SWEEP.replace("quadratic", "digits").replace("nodes = 2", "nodes = 6")
    experiment = experiment.replace("degree = 1", "degree = 2")
    options = "--spread", "nodes", "--seeds", "1", "--set", "train.local_steps=3000", "--no-host-timing"
    with Run(tmp_path, experiment, "--hosts", hosts, *options) as run:
        assert run.wait_for_exit(300) == 0, run.output
    assert "times slower" not in run.output
    assert read_manifest(tmp_path / "out")["jobs"][0]["placement"] == {"h1": "0-1", "h2": "2-3", "h3": "4-5"}


PRINTING = """
from dataclasses import dataclass
from pathlib import Path

@dataclass(frozen=True, kw_only=True)
class Printing:
    synchronous = True
    local_steps: int

    def run(self, node):
        for number, _ in enumerate(node.rounds()):
            node.train(self.local_steps)
            if number == 2 and Path("/srv/scratch/small").exists():
                print("x" * (80 << 20))
"""


@pytest.mark.exhaustive(reason="its smallest case needs about 12 s of CPU time")
@pytest.mark.parametrize("culprit", ["the job", "another program"])
def test_jobs_continue_elsewhere_if_the_disk_of_a_host_is_full(culprit, lab3, tmp_path):
    lab3.host(2).mount_small_disk("/srv/scratch", 64)
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", hosts=[1, 2], folder="/srv/scratch", cores=1)
    if culprit == "the job":
        lab3.exec(2, "touch", "/srv/scratch/small")
        (tmp_path / "printing.py").write_text(PRINTING)
        experiment = SWEEP.replace('"dpsgd"', '"printing:Printing"').replace(
            "max_rounds = 3", "max_rounds = 30"
        )
        experiment = re.sub("topology = .*", "", experiment)
    else:
        experiment = SWEEP.replace("max_rounds = 3, test_after = 1", "max_rounds = 300, test_after = 100")
    with Run(tmp_path, experiment, "--hosts", hosts, "--spread", "runs") as run:
        if culprit == "another program":
            wait_for("no log of the second job", lambda: any(run.folder.glob("out/*/*/seed-2/nodes/*")), 120)
            lab3.exec(2, "dd", "if=/dev/zero", "of=/srv/scratch/filler", "bs=64k", check=False)
        assert run.wait_for_exit(300) == 0, run.output
    assert (
        "host h2 is left out of the run, because its disk is full; free space in /srv/scratch" in run.output
    )
    assert len(re.findall(r"done after \S+ on h1", run.output)) == 8
    if culprit == "another program":
        assert "--out" not in run.output
        assert 1 <= run.output.count("will be restarted") <= 2
        with Run(tmp_path / "alone", experiment, "--executor", "inline") as alone:
            assert alone.wait_for_exit() == 0
        assert read_models(tmp_path / "out") == read_models(tmp_path / "alone" / "out")


def test_a_full_disk_of_the_launcher_is_named_and_no_host_is_blamed(lab3, tmp_path):
    hosts = write_hosts(lab3, tmp_path / "hosts.toml", hosts=[1, 2], cores=2)
    (tmp_path / "out").mkdir()
    mount = 'mount -t tmpfs -o size=64m small "$0" && exec "$@"'
    small_disk = ("unshare", "--mount", "sh", "-c", mount, str(tmp_path / "out"))
    experiment = SWEEP.replace("max_rounds = 3, test_after = 1", "max_rounds = 300, test_after = 100")
    with Run(tmp_path, experiment, "--hosts", hosts, "--spread", "runs", before=small_disk) as run:
        out = Path(f"/proc/{run.process.pid}/root{tmp_path}/out")
        wait_for("no log of the second job", lambda: any(out.glob("*/*/seed-2/nodes/*")), 120)
        with pytest.raises(OSError, match="No space left"):
            (out / "filler").write_bytes(bytes(64 << 20))
        assert run.wait_for_exit(300) == 3, run.output
    assert re.search(f"cannot write {tmp_path}/out/.*No space left on device", run.output)
    assert not re.search("hosts are lost|will be restarted|left out", run.output)
