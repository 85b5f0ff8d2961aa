"""Tell ``launch/cluster.sbatch`` how to resume its run after Slurm has requeued the script."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from decentral.errors import ConfigError
from decentral.files.atomic_write import write_atomically
from decentral.launch.progress.watch import read_status
from decentral.launch.run_folder.checkpoints import find_latest_checkpoint
from decentral.launch.run_folder.folder import TUNING, JobFolder


class SavedWork(NamedTuple):
    """The work that a resume of a run would keep. Of two values, the later one compares as greater."""

    is_past_tuning: bool = False
    finished_jobs: int = 0
    checkpointed_s: float = 0.0
    """The sum of the emulated times at the latest checkpoints of the unfinished jobs."""


def measure_saved_work(run: Path) -> SavedWork:
    """Return the saved work in the run folder ``run``."""
    try:
        status = read_status(run)
    except ConfigError:
        return SavedWork()
    jobs = status.manifest["jobs"]
    unfinished = [JobFolder(status.folder / job["folder"]) for job in jobs if job["state"] != "done"]
    checkpoints = [find_latest_checkpoint(folder)[0] for folder in unfinished]
    checkpointed_s = sum(checkpoint.time_s for checkpoint in checkpoints if checkpoint is not None)
    finished_jobs = len(jobs) - len(unfinished)
    is_past_tuning = status.folder.name != TUNING and (run / TUNING).is_dir()
    return SavedWork(is_past_tuning, finished_jobs, checkpointed_s)


class ResumeFile:
    """The file from which the batch script learns whether and how to resume its run.

    The file holds words that each end with a zero byte. The first word is ``progress`` if this launcher has
    saved new work, and otherwise empty. The other words are the arguments of ``decentral run``.

    Args:
        path: where the script expects the file.
        options: the command-line options that a resume needs.
        resumed: the run folder that this launcher resumes, or None for a new run.
    """

    def __init__(self, path: Path, options: Sequence[str], resumed: Path | None) -> None:
        self._path = path
        self._options = options
        self._earlier_work = SavedWork() if resumed is None else measure_saved_work(resumed)

    def record_start(self, run: Path) -> bool:
        """Name ``run`` in the file, because Slurm may requeue the script at any time. Return True."""
        self._write("", run)
        return True

    def record_stop(self, run: Path) -> None:
        """Record whether the interrupted ``run`` has made progress."""
        self._write("progress" if measure_saved_work(run) > self._earlier_work else "", run)

    def _write(self, verdict: str, run: Path) -> None:
        words = verdict, "--resume", str(run.absolute()), *self._options
        write_atomically(self._path, b"".join(os.fsencode(word) + b"\0" for word in words))
