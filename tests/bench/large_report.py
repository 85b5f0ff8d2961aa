"""Measure the report of a run with many nodes: ``python -m tests.bench.large_report --nodes 1000 10000``.

The script runs DivShare (J = 6, F = 10) with 40 nodes for 10 rounds, and copies the logs of these nodes until
the folder has the requested size. Every message gets a random destination, so 10,000 nodes use almost six
million links. For each size, a new process writes the report, and the script prints a JSON line with its CPU
time, its peak memory and the size of the page.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from itertools import islice
from pathlib import Path

import numpy as np

from decentral.network.links import MAX_RECORDED_TRANSFERS, MAX_TRACED_NODES
from decentral.network.network_log import MAX_NODES_WITH_ZEROS
from decentral.results.reading.run_data import LINK_COUNTERS
from tests.support.synthetic_run import LogEvent

SMALL = 40
EXPERIMENT = f"""
name = "large-report"
nodes = {SMALL}
seeds = [1]
data = {{ name = "digits", partition = {{ name = "dirichlet", alpha = 0.3 }} }}
train = {{ lr = 0.05, batch = 8, local_steps = 4 }}
network = {{ name = "star", fast_mbps = 60.0, stragglers = {SMALL // 2}, straggler_factor = 5.0 }}
compute = {{ time_per_round = "match_comm" }}
run = {{ max_rounds = 10, test_after = 1, save_models = false }}
[[arm]]
name = "DivShare"
algorithm = {{ name = "divshare", recipients = 6 }}
fragments.count = 10
"""


def format_lines(events: list[LogEvent]) -> str:
    """Return ``events`` as the text of a log."""
    return "".join(json.dumps(event, separators=(",", ":")) + "\n" for event in events)


def read_events(path: Path) -> list[LogEvent]:
    """Return all events of a log, including its header."""
    return [json.loads(line) for line in path.read_text().splitlines()]


def spread_links(event: LogEvent, nodes: int) -> LogEvent:
    """Return a ``links`` event in which each message of ``event`` has a random one of ``nodes`` receivers."""
    rng = np.random.default_rng(event["node"])
    outcomes = [name for name in LINK_COUNTERS if name != "made" and not name.endswith("_bytes")]
    receivers = {name: rng.integers(nodes, size=sum(event[name])) for name in outcomes}
    counts = {name: np.bincount(each, minlength=nodes) for name, each in receivers.items()}
    counts["made"] = np.sum(list(counts.values()), axis=0)
    used, size = np.flatnonzero(counts["made"]), sum(event["made_bytes"]) // sum(event["made"])
    spread = {**event, "to": used.tolist()}
    for name, messages in counts.items():
        spread |= {name: messages[used].tolist(), f"{name}_bytes": (size * messages[used]).tolist()}
    # The emulator omits the lists of zeros in very large jobs.
    return {
        key: value
        for key, value in spread.items()
        if nodes <= MAX_NODES_WITH_ZEROS or key not in LINK_COUNTERS or any(value)
    }


def enlarge(small: Path, large: Path, nodes: int) -> None:
    """Write a copy of the run folder ``small`` with ``nodes`` nodes, in which node i is node i % SMALL."""
    shutil.copytree(small, large)
    manifest, resolved = (
        json.loads((large / f"{name}.json").read_text()) for name in ("manifest", "resolved")
    )
    manifest["jobs"][0]["checksum"], resolved["arms"][0]["nodes"] = None, nodes
    for name, content in (("manifest", manifest), ("resolved", resolved)):
        (large / f"{name}.json").write_text(json.dumps(content))
    job = large / manifest["jobs"][0]["folder"]
    with np.load(job / "classes.npz") as archive:
        classes = archive["arr_0"][np.arange(nodes) % SMALL]
    np.savez(job / "classes.npz", classes)
    averages = [each | {"models": nodes} for each in read_events(job / "metrics.jsonl")]
    (job / "metrics.jsonl").write_text(format_lines(averages))
    logs = [format_lines(read_events(job / f"nodes/{node:03d}.jsonl")) for node in range(SMALL)]
    header, *events, end = read_events(job / "network.jsonl")
    header["compute_s"] = [header["compute_s"][node % SMALL] for node in range(nodes)]
    transfers = [event for event in events if event["event"] == "transfer"]
    events = [event for event in events if event["event"] != "transfer"]
    if nodes > MAX_TRACED_NODES:
        transfers = [event for event in transfers if event["node"] < 8]
    else:
        copies = (each | {"node": node} for each in transfers for node in range(each["node"], nodes, SMALL))
        transfers = list(islice(copies, MAX_RECORDED_TRANSFERS))
    by_node = [[event for event in events if event["node"] == node] for node in range(SMALL)]
    # All copies of a node have the same links, which makes the folder much quicker to write.
    traffic = [
        format_lines([spread_links(each, nodes) if each["event"] == "links" else each for each in own])
        for own in by_node
    ]
    with (job / "network.jsonl").open("w") as network:
        network.write(format_lines([header]))
        for node in range(nodes):
            old, new = f'"node":{node % SMALL},', f'"node":{node},'
            (job / f"nodes/{node:03d}.jsonl").write_text(logs[node % SMALL].replace(old, new))
            network.write(traffic[node % SMALL].replace(old, new))
        network.write(format_lines([*transfers, end]))


def measure_report(folder: Path, nodes: int) -> dict[str, float]:
    """Write the report of ``folder`` in a new process, and return what it cost."""
    start_s = time.monotonic()
    process = subprocess.Popen([sys.executable, "-m", "decentral", "report", str(folder)], stdout=sys.stderr)
    _, status, usage = os.wait4(process.pid, 0)
    process.returncode = os.waitstatus_to_exitcode(status)
    if process.returncode:
        sys.exit(f"the report failed with exit code {process.returncode}")
    cpu_s = usage.ru_utime + usage.ru_stime
    return {
        "nodes": nodes,
        "wall_s": round(time.monotonic() - start_s, 1),
        "cpu_s": round(cpu_s, 1),
        "cpu_ms_per_node": round(1e3 * cpu_s / nodes, 2),
        "peak_gb": round(usage.ru_maxrss * (1 if sys.platform == "darwin" else 1024) / 1e9, 2),
        "page_mb": round((folder / "report.html").stat().st_size / 1e6, 2),
    }


def main() -> None:
    """Run the benchmark and print its JSON lines."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[1000, 10000])
    parser.add_argument("--keep", type=Path, help="a folder in which to keep and reuse the run folders")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        out = options.keep or Path(scratch)
        if not (out / "small").exists():
            (file := Path(scratch) / "experiment.toml").write_text(EXPERIMENT)
            command = [sys.executable, "-m", "decentral", "run", str(file), "--executor", "inline"]
            subprocess.run([*command, "--out", str(out / "small")], stdout=sys.stderr, check=True)
        small = next((out / "small").glob("large-report-*"))
        for nodes in options.nodes:
            if not (large := out / str(nodes)).exists():
                enlarge(small, large, nodes)
            print(json.dumps(measure_report(large, nodes)), flush=True)


if __name__ == "__main__":
    main()
