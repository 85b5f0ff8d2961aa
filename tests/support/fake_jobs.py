"""Jobs, checkpoints and a clock for tests that schedule jobs without running them."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from decentral.checkpoint.file_format import write_checkpoint_file
from decentral.launch.plan.compose import compose_job
from decentral.launch.run_folder.checkpoints import Checkpoint, checkpoint_file, commit_checkpoint
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from decentral.node.timekeeper_protocol import Saved
from tests.support.harness import arm

NODES = 2
LOG_LINE = b'{"wall_s": 7.0}\n'
"""The content of every log at the time of a stored checkpoint."""


@dataclass
class FakeClock:
    """Replaces the module ``time``. Time passes only when the test changes ``now_s``."""

    now_s: float = 1000.0

    def monotonic(self) -> float:
        return self.now_s

    def process_time(self) -> float:
        return self.now_s


def make_interruption(count: int = 0) -> Any:
    """Return a replacement for an ``Interruption`` that has received ``count`` signals."""
    return SimpleNamespace(count=count, is_by_sigterm=False, drain=lambda: None, on_signal=nullcontext)


def make_job(folder: Path, seed: int = 1, **tables: Any) -> Job:
    """Return a job with ``NODES`` nodes whose number is its seed. ``tables`` override its settings."""
    settings = arm(**{"nodes": NODES, "topology": {"name": "ring"}, **tables})
    return Job(compose_job(settings, seed), JobFolder(folder), number=seed)


@patch("os.fsync", lambda _: None)  # Waiting for the disk would take most of a test's time.
def store_checkpoint(folder: JobFolder, number: int, **fields: Any) -> Checkpoint:
    """Write a valid checkpoint from round ``10 * number`` and second ``number``, with other ``fields``."""
    workers = tuple(
        Saved(worker, write_checkpoint_file(checkpoint_file(folder, number, worker), worker), len(LOG_LINE))
        for worker in range(NODES + 2)
    )
    checkpoint = replace(Checkpoint(folder, number, float(number), 10 * number, 1, workers), **fields)
    for worker in range(NODES + 2):
        checkpoint.log(worker).parent.mkdir(parents=True, exist_ok=True)
        checkpoint.log(worker).write_bytes(LOG_LINE)
    commit_checkpoint(checkpoint, {})
    return checkpoint
