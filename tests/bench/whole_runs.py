"""What several hosts gain that get whole runs: ``python -m tests.bench.whole_runs``, on emulated hosts.

Prints a JSON line per measurement.

* ``waits``: wall time of 90 runs that wait 2 s each in place of computing, as all emulated hosts share the
  processors of this machine. Each host has one at a time. Ten hosts first get the code, and are then measured
  before and after the one host; the mean counts. ``wall_s`` is from the command to its end, ``ended_s`` to
  the end of the last run, before the report, and ``runs_s`` from the beginning of the first run to there.
* ``sweep``: CPU time of all processes, here and on hosts, of the 45 runs of tests/bench/sweep.py on one host
  and on three, and whether all models are the same to the bit.

What others do on the machine lengthens wall times, those on ten hosts most: ``load`` says how many processes
wanted a processor meanwhile.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from tests.bench.sweep import GRID
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.launching import lines_of
from tests.lab.view import ROOT

WAIT_S = 2.0
WAITING = f"""
import time
from dataclasses import dataclass
from typing import ClassVar

from decentral.node import Node


@dataclass(frozen=True, kw_only=True)
class Wait:
    synchronous: ClassVar[bool] = False

    def run(self, node: Node) -> None:
        for k in node.rounds():
            time.sleep({WAIT_S} if node.id == 0 else 0.0)
            node.train(steps=1)
"""
WAITS = """
name = "waits"
nodes = 2
seeds = {seeds}
data = {{ name = "quadratic", d = 16 }}
train = {{ lr = 0.05, batch = 1, local_steps = 1 }}
run = {{ max_rounds = 1, test_after = 1 }}
[[arm]]
name = "Wait"
algorithm = "waiting:Wait"
"""


@contextmanager
def measured(lab: Lab, what: str, **about: Any) -> Iterator[dict[str, Any]]:
    """Add to what is yielded the wall time of the block and the CPU time of all that ran in it; print it."""
    began_s, began_cpu_s = time.monotonic(), _cpu_s(lab)
    yield about
    about |= {"wall_s": time.monotonic() - began_s, "cpu_s": _cpu_s(lab) - began_cpu_s}
    about["load"] = os.getloadavg()[0]
    tell(what, **about)


def _cpu_s(lab: Lab) -> float:
    """CPU time of all that this process has waited for, and of all on hosts; no run is left there."""
    _, left = lab.quiet(10.0)
    assert not left, left
    mine = os.times()
    there = [
        psutil.Process(process.pid).cpu_times() for host in lab.hosts.values() for process in host.processes()
    ]
    return mine.children_user + mine.children_system + sum(sum(times[:4]) for times in there)


def tell(what: str, **about: Any) -> None:
    """One line."""
    rounded = {name: round(value, 3) if isinstance(value, float) else value for name, value in about.items()}
    print(json.dumps({"what": what, **rounded}), flush=True)


def run(experiment: Path, out: Path, *words: str | Path) -> tuple[Path, dict[str, float]]:
    """``decentral run`` to its end, report included; its folder, and ``ended_s`` and ``runs_s``."""
    command = [sys.executable, "-P", "-m", "decentral", "run", experiment, "--out", out, *words]
    said, at_s, began_s = list[str](), list[float](), time.monotonic()
    with subprocess.Popen(
        [*map(str, command)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        text=True,
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            said.append(line)
            if ": started, " in line or ": done after " in line:
                at_s.append(time.monotonic())
    if process.returncode:
        sys.exit(f"exit code {process.returncode}\n{''.join(said)[-4000:]}")
    (folder,) = out.iterdir()
    return folder, {"ended_s": at_s[-1] - began_s, "runs_s": at_s[-1] - at_s[0]}


def waits(lab: Lab, folder: Path, runs: int) -> None:
    """See the module."""
    (folder / "waiting.py").write_text(WAITING, encoding="utf-8")
    file = folder / "waits.toml"
    file.write_text(WAITS.format(seeds=[*range(1, runs + 1)]), encoding="utf-8")
    found: dict[str, dict[str, Any]] = {}
    for use, count in {"first": 10, "before": 10, "one": 1, "after": 10}.items():
        hosts = write_hosts(lab, folder / "hosts.toml", hosts=range(1, count + 1), cores=1)
        with measured(lab, "waits", runs=runs, hosts=count, first_use=use == "first") as about:
            about.update(run(file, folder / use, "--hosts", hosts, "--executor", "inline")[1])
        found[use] = about
    ratios = {
        name: 2 * found["one"][f"{name}_s"] / (found["before"][f"{name}_s"] + found["after"][f"{name}_s"])
        for name in ("wall", "ended", "runs")
    }
    tell("waits", **ratios, first_use=found["one"]["wall_s"] / found["first"]["wall_s"])


def models(run: Path) -> dict[str, list[str]]:
    """``model_sha256`` of all nodes, by job."""
    jobs = json.loads((run / "manifest.json").read_text(encoding="utf-8"))["jobs"]
    return {
        f"{job['arm']} {job['seed']}": [
            lines_of(log)[-1]["model_sha256"] for log in sorted((run / job["folder"]).glob("nodes/*.jsonl"))
        ]
        for job in jobs
    }


def sweep(lab: Lab, folder: Path, executor: str) -> None:
    """See the module."""
    file = folder / "grid.toml"
    file.write_text(GRID, encoding="utf-8")
    cpu_s, found = [], []
    for count in (0, 1, 3):  # the first brings the code
        hosts = write_hosts(lab, folder / "hosts.toml", hosts=range(1, (count or 3) + 1), cores=1)
        if not count:
            run(_short(folder), folder / "code", "--hosts", hosts, "--executor", "inline", "--no-report")
            continue
        with measured(lab, "sweep", hosts=count, executor=executor) as about:
            done, _ = run(file, folder / f"{executor}-{count}", "--hosts", hosts, "--executor", executor)
        cpu_s.append(about["cpu_s"])
        found.append(models(done))
    tell("sweep", executor=executor, runs=len(found[0]), ratio=cpu_s[1] / cpu_s[0], same=found[0] == found[1])


def _short(folder: Path) -> Path:
    file = folder / "short.toml"
    file.write_text(
        GRID.replace("max_rounds = 60", "max_rounds = 1").replace("[1, 2, 3]", "[1]"), encoding="utf-8"
    )
    return file


def main() -> None:
    """See the module."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", nargs="*", default=["waits", "sweep"], help="waits, sweep")
    parser.add_argument("--runs", type=int, default=90, help="that wait")
    parser.add_argument("--executor", default="inline", help="of the sweep")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, Lab(10 if "waits" in options.what else 3) as lab:
        if "waits" in options.what:
            waits(lab, Path(folder), options.runs)
        if "sweep" in options.what:
            sweep(lab, Path(folder), options.executor)


if __name__ == "__main__":
    main()
