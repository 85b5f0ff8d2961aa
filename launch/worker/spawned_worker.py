"""A worker that runs torch itself on a host with a visible GPU, where it cannot be forked from the agent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from decentral.launch.experiment.pickling import deserialize
from decentral.launch.process.failure import format_with_traceback
from decentral.launch.process.lifecycle import ProgressTable
from decentral.launch.protocol import Failed, FromWorker, JobLoaded, LoadJob, ToWorker
from decentral.launch.trainers.fingerprint import check_same_task
from decentral.launch.trainers.local import load_learning
from decentral.launch.worker.worker import WorkerProcess
from decentral.launch.worker.workload import Workload, build_workload
from decentral.transport.channels import Channel

_INHERITED = "workload", "progress_table", "memory"
"""The fields of a ``WorkerProcess`` that only a fork can inherit."""


@dataclass(frozen=True)
class JobRecipe:
    """What a new process needs to load a job as the agent has loaded it.

    Args:
        files: maps the launcher's path of each input file to its path on this host.
        loaded: the agent's device and fingerprint.
        progress_file: the descriptor of the job's ``ProgressTable``.
        nominal_ns: the time that a node of normal speed trains per round.
    """

    files: Mapping[str, str]
    loaded: JobLoaded
    progress_file: int
    nominal_ns: int = 0

    def load(self, command: LoadJob) -> Workload:
        """Load the job of ``command`` onto its device."""
        world = deserialize(command.world, self.files)
        learning = load_learning(deserialize(command.training, self.files), {}, device=self.loaded.devices[0])
        check_same_task(learning, self.loaded.fingerprint)
        return build_workload(world, learning.on_device({}), self.nominal_ns)


class SpawnedWorker:
    """A picklable main function that loads a job from ``recipe``, and then runs the worker ``process``."""

    def __init__(self, process: WorkerProcess, recipe: JobRecipe) -> None:
        self._fields: dict[str, Any] = {
            name: value for name, value in vars(process).items() if name not in _INHERITED
        }
        self._recipe = recipe

    def __call__(self, agent: Channel[ToWorker, FromWorker]) -> None:
        command = self._fields["load_command"]
        try:
            workload = self._recipe.load(command)
        except Exception as error:  # the user's code may raise anything
            agent.send(Failed(self._fields["number"], format_with_traceback(error)))
            return
        table = ProgressTable(max(command.workers) + 1, self._recipe.progress_file)
        WorkerProcess(workload=workload, progress_table=table, **self._fields).main(agent)
