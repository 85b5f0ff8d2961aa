"""Measure how well decentral uses many cores and hosts, on a machine that has few.

Training and evaluation sleep on imitated cores (sleeper.py). Everything else is the unchanged product. The
default experiment is five_algorithms with fewer rounds. The script prints one JSON line:

* work_s: the CPU seconds that training and evaluation would have taken.
* span_s: the time from the first training step to the last evaluation.
* busy_cores: work_s / span_s. efficiency: busy_cores / all cores.
* busy_by_tenth: the busy cores in each tenth of the span. Check it before you extrapolate a short run.
* spread: the run's line that says whether it has split the jobs.
* choice_s: the time of the measurements for that choice. It precedes the span, and is not stretched.
* hosts: each host's work, the time at which it ended, and the most processes that computed at once.

The other times are divided by --stretch. Several hosts need root and openssh (tests/lab/README.md).
On a busy machine, raise --stretch until the result stops changing.
"""

import argparse
import json
import os
import re
import shutil
import site
import subprocess
import sys
import sysconfig
import tempfile
import time
import venv
from contextlib import ExitStack
from itertools import accumulate
from pathlib import Path

from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.lab.view import python_folders
from tests.support.paths import ROOT

ROUND_S = 0.288
FULL_ROUNDS = 350
MODEL_BYTES = 360_000
STATIC = 'topology = {{ name = "regular", degree = {degree} }}'
DYNAMIC = 'topology = {{ name = "regular", degree = {degree}, dynamic = true }}'
ARMS = {
    "mosaic": f'algorithm = "mosaic"\nfragments.count = 16\n{DYNAMIC}',
    "el": f'algorithm = "epidemic"\n{DYNAMIC}',
    "divshare": 'algorithm = {{ name = "divshare", recipients = {degree} }}\nfragments.count = 10',
    "adpsgd": 'algorithm = {{ name = "adpsgd", exchanges = {exchanges} }}',
    "swift": f'algorithm = "swift"\n{STATIC}',
    "dpsgd": f'algorithm = "dpsgd"\n{STATIC}',
    "centralized": 'algorithm = "centralized"',
    "own_el": f'algorithm = "own:OwnEl"\n{DYNAMIC}',
    "own_divshare": 'algorithm = {{ name = "own:OwnDivShare", recipients = {degree} }}\nfragments.count = 10',
}
EXPERIMENT = """
name = "many-cores"
nodes = {nodes}
seeds = {seeds}
train = {{ lr = 0.05, batch = 8, local_steps = {steps} }}
network = {{ name = "star", fast_mbps = 60.0, stragglers = {stragglers}, latency_ms = 1.0 }}
compute = {{ time_per_round = {round_s} }}
run = {{ {length}, test_after = 10 }}
evaluate = {{ samples = 1000 }}
"""
OWN_ALGORITHMS = """
from dataclasses import dataclass
from decentral.nodes import divshare, epidemic

@dataclass(frozen=True, kw_only=True)
class OwnEl(epidemic.ALGORITHM): ...

@dataclass(frozen=True, kw_only=True)
class OwnDivShare(divshare.ALGORITHM): ...
"""
IMITATE_CORES = """
import os
os.sched_getaffinity = lambda pid: set(range({by_host}.get(os.uname().nodename, {default})))
os.sched_setaffinity = lambda pid, cores: None
"""


def parse_options():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    add = parser.add_argument
    add("--cores", type=int, nargs="+", default=[64], help="the cores of each host")
    add("--arms", nargs="+", choices=ARMS, default=[*ARMS][:5])
    add("--nodes", type=int, default=60)
    add("--jobs-per-arm", type=int, default=1)
    add("--degree", type=int, default=6)
    add("--exchanges", type=int, default=16, help="of AD-PSGD, per round")
    add("--steps", type=int, default=128, help="local steps per round")
    add("--rounds", type=int, default=12, help="of a node that never waits")
    add("--equal-rounds", action="store_true", help="stop after --rounds instead of at a time limit")
    add("--step-ms", type=float, default=9.0, help="CPU time of a step with 8 samples")
    add("--sample-ms", type=float, default=0.3, help="CPU time to evaluate a sample")
    add("--stretch", type=float, default=1.0, help="sleep this many times longer, for a busy machine")
    add("--trainers", action="store_true", help="train in the trainers instead of the nodes' processes")
    add("--full-payloads", action="store_true", help="really send 360 kB per model")
    add("--link-mbps", type=float, help="limit the link of each host")
    add("--slow-host", type=int, help="the number of a host whose cores are slower")
    add("--slowdown", type=float, default=2.0, help="of that host")
    add("--counted", action="store_true", help="simulate the wall clock of one job on one host; exact")
    add("--delay-ms", type=float, default=0.0, help="with --counted: one-way delay between processes")
    add("--checkout", type=Path, default=ROOT, help="the code to measure")
    options, options.run_arguments = parser.parse_known_args()  # such as --set and --spread
    if options.counted and len(options.cores) * len(options.arms) * options.jobs_per_arm > 1:
        parser.error("--counted needs one host and one job")
    return options


def make_python(folder, cores):
    """Create a Python that has this Python's packages, and reports ``cores``."""
    venv.create(folder, symlinks=True)
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": folder}))
    by_host = {f"h{i}": count for i, count in enumerate(cores, 1)}
    (packages / "imitate_cores.py").write_text(IMITATE_CORES.format(by_host=by_host, default=cores[0]))
    (packages / "rig.pth").write_text("\n".join([*site.getsitepackages(), "import imitate_cores", ""]))
    return str(folder / "bin" / "python")


def write_experiment(folder, options):
    shutil.copy(Path(__file__).with_name("sleeper.py"), folder)
    (folder / "own.py").write_text(OWN_ALGORITHMS)
    values = MODEL_BYTES // 4 if options.full_payloads else 1600
    data = {
        "name": "sleeper:Sleeper",
        "folder": str(folder / "state"),
        "train_sample_s": options.step_ms / 8000 * options.stretch,
        "test_sample_s": options.sample_ms / 1000 * options.stretch,
        "final_share": options.rounds / FULL_ROUNDS,
        "values": values,
        "value_bytes": MODEL_BYTES // values,
        "in_node": not options.trainers,
        "counted": options.counted,
        "slow_host": f"h{options.slow_host}" if options.slow_host else "",
        "slowdown": options.slowdown,
        "delay_s": options.delay_ms / 1000 * options.stretch,
    }
    limit = f"time_limit_s = {options.rounds * ROUND_S - 1e-6:.6f}"
    text = EXPERIMENT.format(
        **vars(options),
        seeds=[*range(1, options.jobs_per_arm + 1)],
        stragglers=options.nodes // 2,
        round_s=ROUND_S,
        length=f"max_rounds = {options.rounds}" if options.equal_rounds else limit,
    )
    text += "[data]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in data.items())
    text += "".join(f'[[arm]]\nname = "{arm}"\n{ARMS[arm].format(**vars(options))}\n' for arm in options.arms)
    (folder / "experiment.toml").write_text(text)
    return folder / "experiment.toml"


def read_lines(path):
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def count_peak(log):
    """Return the most pieces of work that were in progress at once."""
    changes = sorted(change for _, _, start, end, _ in log for change in ((start, 1), (end, -1)))
    return max(accumulate(step for _, step in changes), default=0)


def summarize(logs, options):
    pieces = [piece for log in logs for piece in log]
    start_s = min(piece[2] for piece in pieces)

    def describe(log):
        work_s = sum(each[4] for each in log)
        end_s = max((each[3] for each in log), default=start_s)
        return {
            "work_s": round(work_s / options.stretch, 2),
            "span_s": round((end_s - start_s) / options.stretch, 2),
            "peak": count_peak(log),
        }

    result = describe(pieces)
    busy = result["work_s"] / result["span_s"]
    result |= {"busy_cores": round(busy, 1), "efficiency": round(busy / sum(options.cores), 2)}
    tenth_s = result["span_s"] * options.stretch / 10
    tenths = [0.0] * 10
    for _, _, begin_s, end_s, work_s in pieces:
        for i in range(10):
            overlap_s = min(end_s, start_s + (i + 1) * tenth_s) - max(begin_s, start_s + i * tenth_s)
            if overlap_s > 0:
                tenths[i] += work_s * overlap_s / (end_s - begin_s) / tenth_s
    result["busy_by_tenth"] = [round(each) for each in tenths]
    return result | ({"hosts": [describe(log) for log in logs]} if len(logs) > 1 else {})


def main():
    options = parse_options()
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cores-")))
        python = make_python(folder / "python", options.cores)
        log = folder / "state" / "work.jsonl"
        command = [python, "-P", "-m", "decentral", "run", write_experiment(folder, options)]
        command += ["--out", folder / "runs", "--no-report", *options.run_arguments]
        command += ["--executor", "inline"] * options.counted
        logs = [log]
        lab = None
        if len(options.cores) > 1:
            lab = stack.enter_context(Lab(len(options.cores), shown=[*python_folders(), folder / "python"]))
            command += ["--hosts", write_hosts(lab, folder / "hosts.toml", python=python, share=None)]
            logs = [lab.disk(i, str(log)) for i in lab.hosts]
            for i in lab.hosts if options.link_mbps else ():
                lab.limit_bandwidth(i, options.link_mbps)
        start_s = time.monotonic()
        variables = os.environ | {"PYTHONPATH": str(options.checkout.resolve())}
        run = subprocess.run(
            command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )
        if run.returncode:
            sys.exit(run.stdout[-3000:] + run.stderr[-3000:])
        # The run folder is created after the trials by which the run chooses whether to split its jobs.
        created_s = 0 if options.counted else next(folder.glob("runs/*/resolved.json")).stat().st_mtime
        pieces = [read_lines(each) for each in logs]
        result = summarize([[piece for piece in log if piece[2] >= created_s] for log in pieces], options)
        trials_s = created_s - min(piece[2] for log in pieces for piece in log)
        result["choice_s"] = round(max(0.0, trials_s), 1)
        if not options.counted:
            ends = [read_lines(each)[-1] for each in sorted(folder.glob("runs/*/*/*/network.jsonl"))]
            result["timekeepers_cpu_s"] = round(sum(end["cpu_s"] for end in ends), 2)
            jobs = json.loads(next(folder.glob("runs/*/manifest.json")).read_text())["jobs"]
            result["job_s"] = {job["arm"]: round(job.get("wall_s", 0) / options.stretch) for job in jobs}
        if lab is not None:
            result["spread"] = re.search(r".*(runs entirely|are spread).*", run.stdout + run.stderr)[0]
            links = [
                json.loads(lab.exec(i, "ip", "-s", "-j", "link", "show", "eth0").stdout) for i in lab.hosts
            ]
            result["sent_mb"] = [round(link[0]["stats64"]["tx"]["bytes"] / 1e6) for link in links]
        result |= {"command_s": round(time.monotonic() - start_s, 1), "load": round(os.getloadavg()[0], 1)}
        print(json.dumps(result))


if __name__ == "__main__":
    main()
