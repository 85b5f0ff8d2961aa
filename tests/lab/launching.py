"""Start ``decentral run`` from this checkout as a subprocess, and inspect the run from a test."""

from __future__ import annotations

import csv
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Any, TypeAlias, TypeVar

import psutil

from decentral.launch.run_folder.checkpoints import find_latest_checkpoint
from decentral.launch.run_folder.folder import JobFolder
from tests.lab.host import Process
from tests.lab.lab import Lab
from tests.lab.view import ROOT
from tests.support.resumed_runs import read_reproducible_output
from tests.support.waiting import REMOTE_AGENT, wait_for

T = TypeVar("T")
Results: TypeAlias = dict[str, tuple[list[str], list[dict[str, Any]]]]
STOPPING = re.compile(r": stopping$|, lost$|: (failed|interrupted) after", re.MULTILINE)
START_TIMEOUT_S = 100.0
"""Timeout for a run to start.

Probing the hosts and importing torch once per host takes seconds even on an idle machine.
"""


def run_cli(
    *arguments: str | Path, cwd: Path | None = None, timeout_s: float = 300, **variables: str
) -> subprocess.CompletedProcess[str]:
    """Run a ``decentral`` command from this checkout, with standard error merged into ``stdout``."""
    return subprocess.run(
        [sys.executable, "-P", "-m", "decentral", *map(str, arguments)],
        check=False,
        cwd=cwd,
        timeout=timeout_s,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT), **variables},
    )


class Run:
    """A ``decentral run`` subprocess, which is killed if it outlives the ``with`` block.

    Args:
        folder: an empty folder for the experiment file, the launcher's output and the run folder.
        experiment: the experiment as TOML text.
        *arguments: additional arguments for ``decentral run``.
        before: a command that wraps the launcher, such as ``salloc -N3``.
        variables: additional environment variables.
        report: whether to write the report, which takes longer than most test runs.
    """

    def __init__(
        self,
        folder: Path,
        experiment: str,
        *arguments: str | Path,
        before: tuple[str, ...] = (),
        variables: Mapping[str, str] | None = None,
        report: bool = False,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        toml = folder / "experiment.toml"
        toml.write_text(experiment, encoding="utf-8")
        launch = [sys.executable, "-P", "-m", "decentral", "run", str(toml), "--out", str(folder / "out")]
        if not report:
            launch.append("--no-report")
        with (folder / "output").open("wb") as output:
            self.process = subprocess.Popen(
                [*before, *launch, *map(str, arguments)],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                env={**os.environ, "PYTHONPATH": str(ROOT), **(variables or {})},
                start_new_session=True,
            )

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    def resume(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Resume this run, which must have ended, and wait for it to end again."""
        return run_cli("resume", self.run_folder, *arguments)

    @property
    def launcher(self) -> psutil.Process:
        """The launcher process, even if a wrapper such as ``salloc`` started it."""
        first = psutil.Process(self.process.pid)
        family = [first, *first.children(recursive=True)]
        return next(
            candidate for candidate in family if candidate.cmdline()[1:5] == ["-P", "-m", "decentral", "run"]
        )

    @property
    def output(self) -> str:
        """The text that the launcher has printed so far."""
        return (self.folder / "output").read_text(encoding="utf-8", errors="replace")

    @cached_property
    def run_folder(self) -> Path:
        """The run folder. The first access waits until the folder exists."""
        (manifest,) = self._await("no run folder", lambda: list(self.folder.glob("out/*/manifest.json")))
        return manifest.parent

    @property
    def manifest(self) -> dict[str, Any]:
        """The current contents of the run's manifest."""
        content: dict[str, Any] = json.loads((self.run_folder / "manifest.json").read_text(encoding="utf-8"))
        return content

    @property
    def restarts(self) -> list[dict[str, Any]]:
        """The restarts of all jobs, as the manifest lists them."""
        return [restart for job in self.manifest["jobs"] for restart in job.get("restarts", ())]

    @property
    def job_folders(self) -> list[JobFolder]:
        """The folder of each job, in the order of the manifest."""
        return [JobFolder(self.run_folder / job["folder"]) for job in self.manifest["jobs"]]

    def wait_for(self, failure_message: str, condition: Callable[[], T | None]) -> T:
        """Wait until ``condition`` returns a truthy value, and return it. Fail if the launcher ends first."""
        return self._await(failure_message, condition)

    def wait_for_output(self, text: str) -> None:
        """Wait until the launcher has printed ``text``."""
        self._await(f"{text!r} was not printed", lambda: text in self.output)

    def wait_for_checkpoints(self) -> None:
        """Wait until every job has a complete checkpoint in the run folder."""
        folders = self.job_folders
        self._await("no checkpoint", lambda: all(find_latest_checkpoint(job)[0] for job in folders))

    def wait_for_exit(self, timeout_s: float = 120.0) -> int:
        """Wait for the launcher to exit, which includes writing the report, and return its exit code."""
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"still running after {timeout_s} s:\n{self.output}") from None

    def wait_until_ended(self, timeout_s: float) -> dict[str, Any]:
        """Wait until the run has ended and return its manifest. The report may not exist yet."""

        def final_manifest() -> dict[str, Any] | None:
            manifest = self.manifest
            return manifest if manifest["state"] != "running" else None

        return self._await("the run goes on", final_manifest, timeout_s)

    def wait_until_stopping(self, timeout_s: float = 60.0) -> None:
        """Wait until the launcher prints that it is stopping the hosts or that a job has ended."""
        self._await("nothing is being stopped", lambda: bool(STOPPING.search(self.output)), timeout_s)

    def wait_for_first_round(self, nodes: int = 12, arm: str = "*") -> None:
        """Wait until the launcher's copy of every node's log shows a finished round."""
        self.wait_for_rounds(1, nodes, arm)

    def wait_for_rounds(
        self, rounds: int, nodes: int = 12, arm: str = "*", timeout_s: float = START_TIMEOUT_S
    ) -> None:
        """Wait until the launcher's copy of every node's log shows this many finished rounds."""

        def all_finished() -> bool:
            logs = self.run_folder.glob(f"{arm}/seed-*/nodes/*.jsonl")
            counts = [log.read_text().count('"event":"round"') for log in logs]
            return len(counts) == nodes and min(counts) >= rounds

        self._await(f"not all nodes have finished round {rounds}", all_finished, timeout_s)

    def node_events(self, arm: str = "*") -> dict[int, list[dict[str, Any]]]:
        """Return the events in the node logs of ``arm``, by node ID."""
        return {
            int(log.stem): read_json_lines(log)
            for log in sorted(self.run_folder.glob(f"{arm}/seed-*/nodes/*.jsonl"))
            if not log.name.endswith("links.json")
        }

    def digests(self, arm: str) -> list[str]:
        """Return the SHA-256 digest of each node's final model in ``arm``."""
        return [lines[-1]["model_sha256"] for _, lines in sorted(self.node_events(arm).items())]

    def metrics(self, arm: str) -> list[dict[str, Any]]:
        """Return the evaluation events that the observer logged for ``arm``."""
        (path,) = self.run_folder.glob(f"{arm}/seed-*/metrics.jsonl")
        return [line for line in read_json_lines(path) if line["event"] == "evaluation"]

    @property
    def results(self) -> Results:
        """The model digests and metrics of each arm, which must not depend on node placement."""
        folders = {job["arm"]: Path(job["folder"]).parts[0] for job in self.manifest["jobs"]}
        return {arm: (self.digests(folder), self.metrics(folder)) for arm, folder in folders.items()}

    def nodes_on(self, host: str, arm: str = "*") -> dict[int, int]:
        """Return a mapping from each node on ``host`` to its process ID within that host."""
        headers = {node: lines[0] for node, lines in self.node_events(arm).items() if lines}
        return {node: line["pid"] for node, line in headers.items() if line["host"] == host}

    def ssh_clients(self, host: str) -> list[psutil.Process]:
        """Return the ssh client processes that the launcher has started for ``host``."""
        children = psutil.Process(self.process.pid).children(recursive=True)
        return [child for child in children if child.name() == "ssh" and host in child.cmdline()]

    def _await(
        self, failure_message: str, condition: Callable[[], T | None], timeout_s: float = START_TIMEOUT_S
    ) -> T:
        def poll_condition() -> T | None:
            result = condition()
            if not result and self.process.poll() is not None:
                raise AssertionError(f"{failure_message}, and the launcher has ended:\n{self.output}")
            return result

        try:
            return wait_for(failure_message, poll_condition, timeout_s)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.output}") from None


def inline_results(folder: Path, experiment: str) -> Results:
    """Run ``experiment`` with the inline executor, and return its model digests and metrics."""
    with Run(folder, experiment, "--executor", "inline") as run:
        assert run.wait_for_exit(300) == 0, run.output
        return run.results


def summarize_run(run: Run) -> dict[str, Any]:
    """Return a run's logs, models, status and report summary in a form that can be compared.

    The list of restarts, and details that depend on placement or on wall-clock time, are left out.
    """
    folder = run.run_folder
    jobs = {f"{job['arm']} {job['seed']}": job for job in run.manifest["jobs"]}
    status = run_cli("status", folder).stdout.replace(str(folder), "").replace(folder.name, "")
    found: dict[str, Any] = {
        name: read_reproducible_output(JobFolder(folder / job["folder"])) for name, job in jobs.items()
    }
    found["states"] = {name: job["state"] for name, job in jobs.items()}
    status = re.sub(r"(?m)^  restart .*\n", "", status)
    found["status"] = re.sub(r" at \S+", "", status)
    if (folder / "report.html").exists():
        rows = csv.DictReader((folder / "summary.csv").read_text(encoding="utf-8").splitlines())
        found["summary"] = [{key: row[key] for key in row if not key.startswith("wall_s")} for row in rows]
        found["headline"] = "The run is complete" in (folder / "report.html").read_text(encoding="utf-8")
    return found


def has_active_job(run: Run, host: str) -> bool:
    """Return whether a job on ``host`` has a node that is past its first round but not finished."""
    for job in run.run_folder.glob("*/seed-*"):
        if JobFolder(job).log(host).exists():
            logs = [read_json_lines(log) for log in job.glob("nodes/*.jsonl")]
            if any(len(lines) > 2 and lines[-1]["event"] != "end" for lines in logs):
                return True
    return False


def read_json_lines(path: Path) -> list[dict[str, Any]]:
    """Parse a JSON Lines log that may still be growing, ignoring an incomplete last line."""
    text = path.read_text(encoding="utf-8")
    return [json.loads(line) for line in text[: text.rfind("\n") + 1].splitlines()]


def find_agent(lab: Lab, i: int) -> Process:
    """Return the agent process on host ``i``, the ancestor of all node processes there."""
    agents = [
        candidate
        for candidate in lab.processes(i)
        if _is_python(candidate) and REMOTE_AGENT in candidate.command
    ]
    pids = {candidate.pid for candidate in agents}
    (root_agent,) = [candidate for candidate in agents if psutil.Process(candidate.pid).ppid() not in pids]
    return root_agent


def _is_python(process: Process) -> bool:
    """Return whether ``process`` is a Python interpreter, not a shell or ssh that starts one."""
    return Path(process.command.split()[0]).name.startswith("python")


def find_node_process(lab: Lab, run: Run, host: int, node: int, arm: str = "*") -> Process:
    """Return the process of ``node`` on ``host``. Pass ``arm`` if the run has several arms."""
    inner_pid = run.nodes_on(f"h{host}", arm)[node]
    (found,) = [process for process in lab.processes(host) if process.inner_pid == inner_pid]
    return found


@contextmanager
def pause_node(lab: Lab, run: Run, host: int, arm: str = "*") -> Iterator[None]:
    """Pause one node on ``host`` for the duration of the ``with`` block.

    In emulated time the other nodes cannot advance past the paused node, so the job cannot finish.
    """
    process = find_node_process(lab, run, host, min(run.nodes_on(f"h{host}", arm)), arm)
    os.kill(process.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGCONT)
