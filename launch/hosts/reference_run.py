"""Run a tiny experiment on this machine, and compare each of its stages with the stored reference results.

``decentral doctor`` uses this module. The reference results come from x86-64 Linux with the package versions
of constraints.txt.
"""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from decentral.errors import PreflightError
from decentral.files.names import list_files
from decentral.files.run_records import (
    read_manifest,
)
from decentral.launch.hosts.reference_results import REFERENCE
from decentral.notes import Note

EXPERIMENT = """\
name = "reference"
nodes = 4
seeds = [1]
data = { name = "digits", partition = { name = "dirichlet", alpha = 0.5 } }
train = { lr = 0.05, batch = 8, local_steps = 4 }
network = { name = "star", fast_mbps = 60.0, stragglers = 2, latency_ms = 0.1 }
compute = { time_per_round = 0.005, jitter = 0.2 }
run = { max_rounds = 8, time_limit_s = 1.0, test_every_s = 0.02 }

[[arm]]
name = "DivShare"
algorithm = { name = "divshare", recipients = 2 }
fragments.count = 4
"""
STAGES_HEADER = "stage", "compared with the reference"
TIME_LIMIT_S = 900
"""The time after which the experiment counts as stuck. It needs a few seconds, but emulators need minutes."""

_STOP_LIMIT_S = 10
_SHOWN_LINES = 15
_TIMING_FIELDS = "round", "time_s", "total_bytes", "sent", "received", "aggregated", "dropped"
_LOSS_TOLERANCE = 1e-5
_CONSEQUENCES = {
    "data": (
        "The samples or their partition among the nodes differ, so a seed selects another experiment here "
        "than on other machines. Compare only averages over several seeds with results from elsewhere."
    ),
    "initial weights": (
        "torch draws other initial weights here. Your results are valid, but they may differ from results "
        "from elsewhere as much as the results of two seeds do."
    ),
    "timing": (
        "The emulated times or the messages differ, so all results will differ from results from elsewhere."
    ),
    "training": (
        "Training rounds differently here. Your results are valid, but the differences to results from "
        "elsewhere start in the last digits and may grow during a long run."
    ),
    "evaluation": (
        "Equal models get different test losses, by more than rounding explains. Do not rely on the metrics "
        "from this machine."
    ),
}
"""What it means if a stage differs, for each stage in the order in which they are shown."""
_INPUTS = {"training": ("data", "initial weights", "timing"), "evaluation": ("data", "training")}
"""The earlier stages whose results a stage uses."""


@dataclass(frozen=True)
class ReferenceRun:
    """The outcome of the reference experiment on this machine.

    Attributes:
        executor: the executor that ran the experiment, which is this machine's default.
        compiled: whether the training steps were compiled.
        results: a hash for each stage, the test losses of the final models as ``evaluation``, and the
            ``versions`` of the packages that the results depend on.
    """

    executor: str
    compiled: bool
    results: Mapping[str, Any]


def run_reference() -> ReferenceRun:
    """Run the reference experiment with ``decentral run``, in a temporary folder that also holds its cache.

    Raises:
        PreflightError: the experiment fails or does not finish.
    """
    try:
        scratch = TemporaryDirectory(prefix="decentral-doctor-", ignore_cleanup_errors=True)
    except OSError as error:
        raise PreflightError(
            f"the reference experiment needs a temporary folder ({error}); set TMPDIR to a writable folder"
        ) from error
    with scratch as name:
        _run_experiment(Path(name))
        (manifest,) = Path(name).glob("runs/*/manifest.json")
        return _read_run(manifest)


def _run_experiment(folder: Path) -> None:
    """Run the experiment in a child process, which writes its run folder into ``folder / "runs"``."""
    (folder / "reference.toml").write_bytes(EXPERIMENT.encode())
    arguments = "run", str(folder / "reference.toml"), "--out", str(folder / "runs"), "--no-report"
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "decentral", *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env=os.environ | {"DECENTRAL_CACHE": str(folder / "cache"), "PYTHONIOENCODING": "utf-8"},
    )
    try:
        with suppress(ImportError, OSError):  # The child reports a broken installation.
            import_module("torch")  # This process needs it next, and would otherwise only wait.
        output, _ = process.communicate(timeout=TIME_LIMIT_S)
        problem = f"fails with exit code {process.returncode}" if process.returncode else None
    except subprocess.TimeoutExpired:
        output, problem = _stop(process), f"has not finished after {TIME_LIMIT_S} s"
    except BaseException:
        _stop(process)
        raise
    if problem is not None:
        lines = output.decode(errors="replace").splitlines()[-_SHOWN_LINES:]
        heading = f"a tiny experiment {problem} on this machine, so yours would too; its last messages were:"
        raise PreflightError("\n".join([heading, *(f"  {line}" for line in lines)]))


def _stop(process: subprocess.Popen[bytes]) -> bytes:
    """End the child process, and return its output."""
    process.terminate()
    try:
        return process.communicate(timeout=_STOP_LIMIT_S)[0]
    except subprocess.TimeoutExpired as error:
        process.kill()
        process.wait()
        return error.output or b""


def _read_run(manifest_file: Path) -> ReferenceRun:
    """Summarize the finished run whose manifest is ``manifest_file``."""
    manifest = read_manifest(manifest_file.parent)
    (entry,) = manifest["jobs"]
    job = manifest_file.parent / entry["folder"]
    logs = list_files(job / "nodes", "*.jsonl")
    events = [json.loads(line) for log in logs for line in log.read_bytes().splitlines()]
    rounds = [event for event in events if event["event"] == "round"]
    with np.load(job / "rows.npz") as partition:
        shards = [partition[name].tolist() for name in partition.files]
    results = {
        "versions": {name: manifest["versions"][name].partition("+")[0] for name in ("numpy", "torch")},
        "data": _hash([manifest["data"], shards]),
        "initial weights": _hash(_draw_initial_weights()),
        "timing": _hash([event[field] for field in _TIMING_FIELDS] for event in rounds),
        "training": _hash(np.load(path).tolist() for path in list_files(job / "models", "*.npy")),
        "evaluation": [event["test_loss"] for event in events if event.get("final")],
    }
    return ReferenceRun(manifest["executor"], entry["compiled"], results)


def _draw_initial_weights() -> Iterator[list[float]]:
    """Yield weights of the experiment's model, which are uniform, and of an embedding, which are normal."""
    from torch import nn

    from decentral.tasks.images import Digits
    from decentral.training.flat_model import draw_initial_model

    yield Digits().load().initial(0).tolist()
    yield draw_initial_model(lambda: nn.Embedding(100, 33), (("weight", (100, 33)),), 0).tolist()


def _hash(values: Iterable[object]) -> str:
    return hashlib.sha256(json.dumps([*values]).encode()).hexdigest()[:16]


def compare_stages(results: Mapping[str, Any]) -> dict[str, str]:
    """Return for each stage whether ``results`` are ``identical`` to the reference or ``different``.

    The evaluation can also be ``equal up to rounding``, because torch computes the test losses.
    """
    verdicts = {
        stage: "identical" if results[stage] == REFERENCE[stage] else "different" for stage in _CONSEQUENCES
    }
    losses, expected = np.array(results["evaluation"], dtype=float), np.array(REFERENCE["evaluation"])
    comparable = verdicts["evaluation"] == "different" and losses.shape == expected.shape
    if comparable and np.allclose(losses, expected, rtol=_LOSS_TOLERANCE, atol=0):
        verdicts["evaluation"] = "equal up to rounding"
    return verdicts


def explain_results(run: ReferenceRun) -> Iterator[str]:
    """Yield lines that say whether this machine reproduces the reference, and what any difference means."""
    different = [stage for stage, verdict in compare_stages(run.results).items() if verdict == "different"]
    if not different:
        yield "This machine reproduces the reference results."
        return
    # Leave out the stages that differ only because their inputs differ.
    causes = [stage for stage in different if set(_INPUTS.get(stage, ())).isdisjoint(different)]
    yield str(
        Note.warning(f"this machine does not reproduce the reference results. Cause: {', '.join(causes)}.")
    )
    yield from (_CONSEQUENCES[stage] for stage in causes)
    expected = REFERENCE["versions"]
    others = {name: version for name, version in run.results["versions"].items() if version != expected[name]}
    if not run.compiled:
        yield "This is expected without compiled training steps, because torch's rounding depends on the CPU."
    elif others:
        installed = " and ".join(f"{name} {version}" for name, version in others.items())
        pins = " ".join(f"{name}=={expected[name]}" for name in others)
        yield f"This machine has {installed}. To use the reference's versions, run: pip install {pins}"
    else:
        yield "The versions of torch and numpy are those of the reference, so please report this output."
