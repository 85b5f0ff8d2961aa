"""Watch the nodes of a trial run for NaN, for shared variables and for obstacles to checkpoints."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np

from decentral.checkpoint.hidden_state import HiddenStateWatch
from decentral.checkpoint.replay_log import ReplayLog
from decentral.installed import locate_user_code
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.worker.checkpoint_guard import DISK_IS_SHORT, install_guard
from decentral.launch.worker.sending_watch import SendingWatch
from decentral.launch.worker.workload import Participant, Workload, build_participant
from decentral.node.communicator import TimekeeperClient
from decentral.node.node import Node
from decentral.node.parts import NodeParts

_INSPECTED_NODES = 4
"""Only this many nodes and the server are checked for hidden state, which is slow."""


class TrialWatch:
    """Builds the nodes of the trial ``job``, and collects what is wrong with their algorithm.

    Attributes:
        nodes: the parts of the nodes that have been built.
        nan_origin: where a model first became NaN or infinite, or None.
        algorithm: an instance of the algorithm that no node runs.
        shared_state: watches that instance. All nodes share whatever changes in its reach.
        sending: what the nodes have enqueued.
        copied_modules: see ``Workload.copied_modules``.
    """

    def __init__(self, job: JobSpec) -> None:
        self.nodes: list[NodeParts] = []
        self.nan_origin: str | None = None
        self.copied_modules: set[str] = set()
        self.sending = SendingWatch()
        self.algorithm = job.world.build_algorithm(min(job.arm.train.step_counts, default=1))
        roots = {"the algorithm": self.algorithm}
        self.shared_state = HiddenStateWatch(
            roots=lambda: roots, saved=tuple, kept=SimpleNamespace(), uses_torch=job.world.uses_torch
        )
        self._replay_logs: list[ReplayLog] = []

    def build(self, workload: Workload, number: int, client: TimekeeperClient, **options: Any) -> Participant:
        """Create a watched node. The arguments are those of ``build_participant``."""
        is_inspected = number < _INSPECTED_NODES or workload.is_server(number)
        replay_log = ReplayLog(number, client) if is_inspected else None
        participant = build_participant(workload, number, replay_log or client, **options)
        node = participant.node
        self.copied_modules = workload.copied_modules
        self.nodes.append(participant.parts)
        self.sending.watch(node)
        for name in ("apply", "update"):
            setattr(node, name, partial(self._check_finite, node, getattr(node, name)))
        if replay_log is not None:
            install_guard(replay_log, workload, participant, JobFolder(Path()))
            replay_log.is_automatic = True
            # Start when node 0 reaches its loop, so that the caches of its set-up do not count.
            replay_log.record(partial(self.shared_state.start, []) if number == 0 else lambda: None)
            self._replay_logs.append(replay_log)
        return participant

    def find_checkpoint_obstacle(self) -> str | None:
        """Return why a checkpoint could not have saved the nodes after their last rounds, or None."""
        return next(
            (log.obstacle for log in self._replay_logs if log.obstacle not in (None, DISK_IS_SHORT)), None
        )

    def _check_finite(self, node: Node, method: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        method(*args, **kwargs)
        if self.nan_origin is None and not np.isfinite(node.x).all():
            self.nan_origin = f"at node.{method.__name__} in round {node.finished} ({locate_user_code()})"
