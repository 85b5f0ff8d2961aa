"""Helpers for the speed benchmarks: synthetic CIFAR-10 data, arms, and a display that records times.

Speed does not depend on the content of the images, so the benchmarks need no real dataset. The test split is
tiny, so that a run consists almost entirely of training and messages.
"""

from __future__ import annotations

import json
import pickle
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np

from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.schema import Arm
from decentral.launch.plan.compose import compose_job
from decentral.launch.process.signals import Interruption
from decentral.launch.progress.display import Progress
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job, Outcome
from decentral.training.interfaces import Scores

TRAIN_SAMPLES_PER_FILE = 2_000
TEST_SAMPLES = 16


def write_synthetic_cifar(folder: Path) -> None:
    """Write CIFAR-10 files with random images: five training batches and a small test batch."""
    folder.mkdir(parents=True, exist_ok=True)
    rng = np.random.default_rng(0)
    for name in (*(f"data_batch_{i}" for i in range(1, 6)), "test_batch"):
        count = TEST_SAMPLES if name == "test_batch" else TRAIN_SAMPLES_PER_FILE
        batch = {
            b"data": rng.integers(0, 256, size=(count, 3072), dtype=np.uint8),
            b"labels": rng.integers(0, 10, size=count).tolist(),
        }
        (folder / name).write_bytes(pickle.dumps(batch, protocol=2))


def gn_lenet_arm(folder: Path, *, nodes: int, fragments: int, rounds: int, local_steps: int = 8) -> Arm:
    """Return a Mosaic arm that trains GN-LeNet with batch size 8.

    The topology is a 4-regular graph that is redrawn every round. The nodes are evaluated on 16 samples, only
    at the start and at the end.
    """
    table: dict[str, Any] = {
        "name": f"n={nodes} K={fragments}",
        "nodes": nodes,
        "algorithm": {"name": "mosaic"},
        "topology": {"name": "regular", "settings": {"degree": 4}},
        "fragments": {"count": fragments},
        "data": {"name": "cifar10", "settings": {"folder": str(folder), "verify": False}},
        "train": {"lr": 0.01, "batch": 8, "local_steps": local_steps},
        "run": {"max_rounds": rounds, "test_after": rounds, "save_models": False},
    }
    return Arm.model_validate_json(json.dumps(table))


class Stopwatch(Progress):
    """A progress display that records each node's round and the time at which its first round ended.

    Args:
        on_round: a function that is called on every progress message with the round of the slowest node.
    """

    def __init__(self, nodes: int, on_round: Callable[[int], None] | None = None) -> None:
        super().__init__()
        self.rounds = dict.fromkeys(range(nodes), 0)
        self.first_s: dict[int, float] = {}
        self.evaluated_s = 0.0
        self._on_round = on_round

    def progress(self, node: int, round_: int, train_loss: float | None) -> None:
        """Record the node's round, and the time if this is its first finished round."""
        self.rounds[node] = round_
        self.first_s.setdefault(node, time.time())
        if self._on_round is not None:
            self._on_round(min(self.rounds.values()))

    def evaluated(self, node: int, round_: int, scores: Scores, time_s: float, kind: str) -> None:
        """Record the time of the first evaluation, which directly follows the start barrier."""
        self.evaluated_s = self.evaluated_s or time.time()


def run_job(arm: Arm, folder: Path, display: Progress, executor: ClusterExecutor) -> Outcome:
    """Run ``arm`` in worker processes, and raise ``RuntimeError`` unless the job succeeds."""
    with Interruption().installed() as interruption:
        outcome = executor.run(Job(compose_job(arm, 1), JobFolder(folder)), display, interruption)
    if outcome.state != "done":
        raise RuntimeError(outcome.cause)
    return outcome


def round_events(folder: Path, node: int) -> list[dict[str, Any]]:
    """Return the ``round`` events in a node's log."""
    lines = JobFolder(folder).node_log(node).read_text(encoding="utf-8").splitlines()
    return [event for event in map(json.loads, lines) if event["event"] == "round"]
