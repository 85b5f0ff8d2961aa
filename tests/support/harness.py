"""Run one arm with a real executor, and return its models and logs to the test."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from decentral import FloatArray
from decentral.launch.executors.executor import Executor
from decentral.launch.executors.inline import InlineExecutor
from decentral.launch.experiment.document import read_experiment
from decentral.launch.experiment.registry import init_fields, requires_argument, resolve
from decentral.launch.experiment.schema import Arm, Draft, Experiment
from decentral.launch.experiment.sweep import expand_draft
from decentral.launch.plan.advice.notes import collect_notes
from decentral.launch.plan.compose import compose_job
from decentral.launch.plan.graph_choice import assign_graphs, check_graph_choice
from decentral.launch.plan.study import Study
from decentral.launch.process.signals import Interruption
from decentral.launch.progress.display import Progress
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job, Outcome
from decentral.topology.graphs import VirtualTopology
from decentral.training.interfaces import Scores

QUADRATIC: dict[str, Any] = {
    "name": "test",
    "nodes": 8,
    "algorithm": {"name": "mosaic"},
    "topology": {"name": "regular", "settings": {"degree": 3}},
    "fragments": {"count": 4, "map": "global"},
    "data": {"name": "quadratic", "partition": {"name": "iid"}},
    "train": {"lr": 0.05, "batch": 2, "local_steps": 2},
    "run": {"max_rounds": 5, "test_after": 2},
}
"""The default test arm: 8 nodes, 16 parameters and no torch, so a run takes milliseconds."""


def arm(**tables: Any) -> Arm:
    """Return the ``QUADRATIC`` arm with overrides.

    A table is merged into the default table, unless it has a ``name``. Any other value replaces the default.
    """
    merged = dict(QUADRATIC)
    for key, value in tables.items():
        base = merged.get(key)
        replace = not (isinstance(base, Mapping) and isinstance(value, Mapping)) or "name" in value
        merged[key] = value if replace else {**base, **value}  # type: ignore[dict-item]
    return Arm.model_validate_json(json.dumps(merged))


def make_algorithm_arm(
    algorithm: str, settings: Mapping[str, Any] | None = None, *, round_s: float = 1.0, **tables: Any
) -> Arm:
    """Return an arm for ``algorithm`` with the ``EXAMPLE`` settings, graph and fragments it needs."""
    cls = resolve("algorithm", algorithm)
    # The times in EXAMPLE assume rounds of one second.
    example = {
        key: value * round_s if key.endswith("_s") else value
        for key, value in getattr(sys.modules[cls.__module__], "EXAMPLE", {}).items()
    }
    virtual = cls.__annotations__.get("topology") == VirtualTopology.__name__
    dynamic = cls.synchronous and not getattr(cls, "static", False)
    graph = {"name": "vn_regular" if virtual else "regular", "settings": {"degree": 3, "dynamic": dynamic}}
    base: dict[str, Any] = {
        "algorithm": {"name": algorithm, "settings": {**example, **(settings or {})}},
        "topology": graph if requires_argument(cls, "topology") else None,
        "fragments": {"count": 4 if "fragmenter" in init_fields(cls) else 1, "map": "global"},
        "compute": {"time_per_round": round_s},
    }
    return arm(**{**base, **tables})


def list_note_texts(study: Study) -> list[str]:
    """Return the texts of the notes that a run of ``study`` shows at its start."""
    return [note.text for note in collect_notes(study, {})]


def write_and_load_experiment(folder: Path, text: str, *overrides: str) -> Experiment:
    """Write ``text`` as an experiment file in ``folder``, and return the experiment with expanded arms."""
    path = folder / "experiment.toml"
    path.write_text(text, encoding="utf-8")
    return expand_with_graphs(read_experiment(path, overrides))


def expand_with_graphs(draft: Draft) -> Experiment:
    """Return the experiment of ``draft``, with its sweeps expanded and a graph in each arm that uses one."""
    experiment = expand_draft(draft)
    check_graph_choice(experiment, draft)
    return assign_graphs(experiment, draft)


class SilentDisplay(Progress):
    """A progress display that prints nothing, but records notes and each node's latest round.

    Args:
        act: a callback that receives the node and the round whenever a node finishes a round.
    """

    def __init__(self, act: Callable[[int, int], None] = lambda node, round: None) -> None:
        super().__init__()
        self.rounds: dict[int, int] = {}
        self.notes: list[str] = []
        self._act = act

    def note(self, text: str) -> None:
        self.notes.append(text)

    def progress(self, node: int, round_: int, train_loss: float | None) -> None:
        self.rounds[node] = round_
        self._act(node, round_)

    def evaluated(self, node: int, round_: int, scores: Scores, time_s: float, kind: str) -> None:
        pass


@dataclass(frozen=True)
class Result:
    """The output of one job: its outcome, the final models of shape (n, d), and the logged events."""

    outcome: Outcome
    models: FloatArray
    nodes: list[list[dict[str, Any]]]
    metrics: list[dict[str, Any]]

    def column(self, event: str, key: str) -> list[list[Any]]:
        """Return, for each node, the values of field ``key`` in all its events of type ``event``."""
        return [[line[key] for line in lines if line["event"] == event] for lines in self.nodes]


def events(path: Path) -> list[dict[str, Any]]:
    """Return all events in a JSON Lines log."""
    return [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]


def header(path: Path) -> dict[str, Any]:
    """Return the header event of a log that may still be growing.

    The log's writer must have reached the start barrier.
    """
    with path.open(encoding="utf-8") as file:
        line = file.readline()
    assert line.endswith("\n"), f"{path} has no header yet"
    content: dict[str, Any] = json.loads(line)
    return content


def run_for_outcome(
    settings: Arm,
    folder: Path,
    *,
    seed: int = 1,
    executor: Executor | None = None,
    display: Progress | None = None,
) -> Outcome:
    """Run an arm and return its outcome, even if the job fails.

    The default is the inline executor. An ``executor`` that the caller passes is left open.
    """
    active_executor = executor or InlineExecutor()
    try:
        with Interruption().installed() as interruption:
            job = Job(compose_job(settings, seed), JobFolder(folder))
            return active_executor.run(job, display or SilentDisplay(), interruption)
    finally:
        if executor is None:
            active_executor.close()


def run(
    settings: Arm,
    folder: Path,
    *,
    seed: int = 1,
    executor: Executor | None = None,
    display: Progress | None = None,
) -> Result:
    """Run an arm, assert that it finishes, and return its models and logs."""
    outcome = run_for_outcome(settings, folder, seed=seed, executor=executor, display=display)
    assert outcome.state == "done", outcome.cause
    job = JobFolder(folder)
    return Result(
        outcome,
        np.stack([np.load(job.model(i)) for i in range(settings.nodes)]),
        [events(job.node_log(i)) for i in range(settings.nodes)],
        events(job.metrics),
    )
