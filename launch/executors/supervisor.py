"""A state machine that tracks the processes (workers) of a job and decides how to react to events.

Workers 0 to n - 1 are the nodes. Worker n is the observer, which evaluates the averaged model. In emulated
time, worker n + 1 is the timekeeper, which advances the clock. If the job has a server, the server is worker
n, and the other two numbers are higher by 1.

The state machine does no I/O. Each event from a host is a method call, which returns the commands to send
back to the hosts.

When a worker fails, the whole job fails. Only the first cause is kept, because later failures are its
consequences. If the job is configured to continue without failed nodes, the other workers are only notified.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import TypeAlias

from decentral.errors import Interrupted, RunFailed
from decentral.launch.process.exit_diagnosis import describe_exit as describe
from decentral.launch.process.exit_diagnosis import was_killed
from decentral.launch.protocol import NodesLost, Proceed, Release, Stop
from decentral.launch.run_folder.lost_nodes import MIN_NODES, LostNode
from decentral.launch.run_folder.manifest import JobState

Order: TypeAlias = Proceed | NodesLost | Release | Stop

FAILURE_GRACE_MS = 1200
"""Milliseconds that workers get to finish their logs after a failure, so that the job ends within 2 s."""
INTERRUPT_GRACE_MS = 5000
"""Milliseconds that workers get to exit after Ctrl-C. A second Ctrl-C stops them immediately."""


class Phase(Enum):
    """A stage in the life cycle of a worker, which is one of a job's processes."""

    STARTING = auto()
    READY = auto()
    RUNNING = auto()
    DONE = auto()
    EXITED = auto()


@dataclass
class WorkerState:
    """The state of one process of a job: its host, its life-cycle phase and its last finished round."""

    host: str
    phase: Phase = Phase.STARTING
    round: int = 0


class Supervisor:
    """Tracks the processes (workers) of one job, and decides which commands to send them after each event.

    Args:
        hosts: the host of each worker, by worker number. If there is only one worker, it runs all nodes.
        max_rounds: the job's number of rounds, for error messages. None if only a time limit ends the job.
        rounds: the number of local rounds that every node has already finished, if the job is resumed.
        tolerate_losses: whether the job continues without nodes that fail after all workers have started.
        server: the worker number of the job's server, or None. A job never continues without its server.
    """

    def __init__(
        self,
        hosts: Mapping[int, str],
        *,
        max_rounds: int | None,
        rounds: int = 0,
        tolerate_losses: bool = False,
        server: int | None = None,
    ) -> None:
        self.workers = {number: WorkerState(host, round=rounds) for number, host in hosts.items()}
        self.state: JobState = "running"
        self.cause: str | None = None
        self.exit_code = 0
        self.restartable = False
        """Whether the cause of the failure lies outside the job, such as a lost host or a killed process."""
        *others, last = sorted(hosts)
        self._roles = {last: ("the process", "(it runs all nodes)")}
        if others:
            self._roles = {
                others[-1]: ("the observer", "(it evaluates the averaged model)"),
                last: ("the timekeeper", "(it keeps emulated time)"),
            }
        if server is not None:
            self._roles[server] = "the server", "(all nodes depend on it)"
        self.lost: dict[int, LostNode] = {}
        """The nodes that the job continued without, in the order in which they were lost."""
        self.stalls: dict[int | str, tuple[str, float]] = {}
        """A description and start time for each stalled worker (by number) or trainer (by name)."""
        self._tolerate_losses = tolerate_losses
        self._max_rounds = max_rounds
        self._started = False
        self._released = False

    @property
    def starting(self) -> bool:
        """Whether the job is still waiting for all its processes to report that they are ready to start."""
        return self.state == "running" and not self._started

    @property
    def over(self) -> bool:
        """Whether every worker has exited."""
        return all(worker.phase is Phase.EXITED for worker in self.workers.values())

    def ready(self, number: int) -> list[Order]:
        """Record that process ``number`` is ready. Once all are ready, return the command to start."""
        if not self._advance(number, Phase.STARTING, Phase.READY):
            return []
        if self.state != "running" or any(other.phase is not Phase.READY for other in self.workers.values()):
            return []
        for worker in self.workers.values():
            worker.phase = Phase.RUNNING
        self._started = True
        return [Proceed()]

    def progress(self, number: int, round_: int) -> None:
        """Record that node ``number`` has finished local round ``round_``."""
        if number in self.workers:
            self.workers[number].round = round_

    def done(self, number: int) -> list[Order]:
        """Record that process ``number`` has finished. Once all have finished, return the command to exit."""
        return self._release_end_barrier() if self._advance(number, Phase.RUNNING, Phase.DONE) else []

    def stalled(self, process: int | str, description: str | None, since_s: float = 0.0) -> None:
        """Record that a process hangs, or that it has recovered. This call never ends the job.

        Args:
            process: the number of one of the job's processes, or the name of a process that trains models for
                the nodes.
            description: how the process hangs, or None if it has recovered.
            since_s: the time at which the process began to hang.
        """
        self.stalls.pop(process, None)
        if description is not None:
            self.stalls[process] = description, since_s

    def failed(
        self,
        number: int,
        description: str,
        *,
        waited: bool = False,
        shared: bool = False,
        killed: bool = False,
    ) -> list[Order]:
        """Handle an exception in one of the job's processes (workers), and return the commands to send.

        Args:
            number: the worker's number.
            description: describes the exception.
            waited: whether the exception is a timeout while waiting for other workers. If another worker
                hangs, that worker is reported as the cause.
            shared: whether the failure involves other workers too, as in a deadlock, so that the job cannot
                continue.
            killed: whether a process on which the worker depends was killed from outside.
        """
        detail = f"failed {self._describe_position(number, self.workers[number].phase)}: {description}"
        failed = f"{self.name(number)} {detail}"
        stalled = [
            f"{process} {description}"
            if isinstance(process, str)
            else f"{self.name(process)} {description} "
            f"{self._describe_position(process, self.workers[process].phase)}"
            for process, (description, _) in self.stalls.items()
            if process != number
        ]
        if waited and stalled:
            failed = f"{'; '.join(stalled)}; other nodes timed out waiting for it: {failed}"
        if waited:  # If no process hangs, a connection between two hosts may have broken.
            has_several_hosts = len({worker.host for worker in self.workers.values()}) > 1
            return self._fail(failed, restartable=has_several_hosts and not stalled)
        if shared:
            return self._fail(failed)
        return self._handle_lost_workers([number], detail, failed, restartable=killed)

    def exited(self, number: int, status: int, diagnosis: str | None = None) -> list[Order]:
        """Handle the exit of a worker's process.

        Args:
            number: the worker's number.
            status: the exit code, which is negative for a signal.
            diagnosis: a description of the exit, if more is known than the exit code.
        """
        worker = self.workers[number]
        before = worker.phase
        worker.phase = Phase.EXITED
        orders: list[Order] = []
        if before is not Phase.DONE or status != 0 or not self._released:
            description = f"{diagnosis or describe(status)} {self._describe_position(number, before)}"
            cause = f"{self.name(number)} {description}"
            killed = was_killed(status) or status == Interrupted.exit_code  # A worker handles SIGTERM.
            orders = self._handle_lost_workers([number], description, cause, restartable=killed)
        self._finish_if_over()
        return orders

    def host_lost(self, host: str, description: str, *, unsent: bool = False) -> list[Order]:
        """Handle the failure of a host and of the job's processes on it, and return the commands to send.

        Args:
            host: the name of the host.
            description: what happened to the host's agent, the process that runs its nodes.
            unsent: whether some of the host's logs and models may not have reached the launcher. If so, and a
                process on the host had already finished, the job fails because its results may be incomplete.
        """
        on_host = [number for number, worker in self.workers.items() if worker.host == host]
        missing = [number for number in on_host if self.workers[number].phase is not Phase.EXITED]
        ended = [number for number in on_host if number not in missing and number not in self.lost]
        incomplete = unsent and bool(ended)
        cause = f"agent on host {host} {description}"
        detail = f"was lost: {cause}"
        if incomplete:
            cause += "; not all of its logs and models had arrived"
        orders = self._handle_lost_workers(missing, detail, cause, restartable=True)
        for number in on_host:
            self.workers[number].phase = Phase.EXITED
        self._finish_if_over()
        if incomplete:
            orders = self.incomplete(cause, restartable=True) or orders
        return orders

    def refused(
        self, cause: str, exit_code: int = RunFailed.exit_code, *, restartable: bool = False
    ) -> list[Order]:
        """Fail the job because a host cannot carry out a command, and return the command that stops the job.

        The job fails even if it is configured to continue without failed nodes.
        """
        return self._fail(cause, exit_code, restartable=restartable)

    def incomplete(
        self, cause: str, exit_code: int = RunFailed.exit_code, *, restartable: bool = False
    ) -> list[Order]:
        """Mark the job as failed because some of its logs or models will never reach the launcher.

        This applies even if all of the job's processes have finished successfully.
        """
        if self.state == "done":
            self.state = "running"
        return self._fail(cause, exit_code, restartable=restartable)

    def lost_at(self, number: int, time_s: float) -> None:
        """Record the time on the job's clock at which node ``number`` failed."""
        self.lost[number] = replace(self.lost[number], time_s=time_s)

    def interrupted(self, delay_s: float = 0.0) -> list[Order]:
        """Stop the job because the user has interrupted it. The workers may take ``delay_s`` seconds more."""
        if self.state != "running":
            return []
        self.state = "interrupted"
        self.cause, self.exit_code = "interrupted by the user", Interrupted.exit_code
        return [Stop(INTERRUPT_GRACE_MS + round(1000 * delay_s))]

    def abandoned(self, cause: str) -> list[Order]:
        """Interrupt the job because its hosts have lost contact with the launcher, as ``cause`` explains.

        This replaces any earlier outcome. A failure that was reported in the meantime is only a consequence,
        and the results of a finished job may not have arrived.
        """
        self.state, self.cause, self.exit_code = "interrupted", cause, Interrupted.exit_code
        return [Stop(INTERRUPT_GRACE_MS)]

    def _handle_lost_workers(
        self, numbers: Sequence[int], detail: str, cause: str, *, restartable: bool
    ) -> list[Order]:
        """Handle the failure of the processes ``numbers``: continue without them if allowed, or else fail the
        job.
        """
        if self.state != "running":
            return []
        new = [number for number in numbers if number not in self.lost]
        if not self._tolerate_losses or not self._started or not self._roles.keys().isdisjoint(new):
            return self._fail(cause, restartable=restartable) if new or not numbers else []
        for number in new:
            worker = self.workers[number]
            self.lost[number] = LostNode(number, worker.host, detail, worker.round)
        nodes = len(self.workers) - len(self._roles)
        if nodes - len(self.lost) < MIN_NODES:
            first = next(iter(self.lost.values()))
            return self._fail(
                f"{first.description}; {len(self.lost)} of {nodes} nodes are lost, and a job needs at least "
                f"{MIN_NODES}"
            )
        loss_orders: list[Order] = [NodesLost(tuple(new))] if new else []
        return loss_orders + self._release_end_barrier()

    def _release_end_barrier(self) -> list[Order]:
        """Return the command that lets the job's processes exit, once all surviving processes have finished.

        The command is returned only once, and only while the job is running. Otherwise the list is empty.
        """
        waiting = [
            worker
            for number, worker in self.workers.items()
            if number not in self.lost and worker.phase is not Phase.DONE
        ]
        if self.state != "running" or self._released or waiting:
            return []
        self._released = True
        return [Release()]

    def _finish_if_over(self) -> None:
        if self.over and self._released and self.state == "running":
            self.state = "done"

    def _fail(
        self, cause: str, exit_code: int = RunFailed.exit_code, *, restartable: bool = False
    ) -> list[Order]:
        if self.state != "running":
            return []
        self.state, self.cause, self.exit_code = "failed", cause, exit_code
        self.restartable = restartable
        return [Stop(FAILURE_GRACE_MS)]

    def _advance(self, number: int, before: Phase, after: Phase) -> bool:
        """Move process ``number`` from phase ``before`` to phase ``after``, and return True.

        If the process is in another phase, change nothing and return False. A repeated event therefore has no
        effect.
        """
        worker = self.workers[number]
        if worker.phase is not before:
            return False
        worker.phase = after
        return True

    def name(self, number: int) -> str:
        """Return a worker's name for messages, such as ``node 3 on host h2``."""
        role, _ = self._roles.get(number, (f"node {number}", ""))
        return f"{role} on host {self.workers[number].host}"

    def _describe_position(self, number: int, phase: Phase) -> str:
        """Return a phrase for an error message about process ``number``.

        For a node, the phrase says when it failed, such as ``after round 3 of 10``. For any other process, it
        says what the process does, such as ``(it keeps emulated time)``.
        """
        if number in self._roles:
            return self._roles[number][1]
        if phase in (Phase.STARTING, Phase.READY):
            return "before round 1"
        of_total = "" if self._max_rounds is None else f" of {self._max_rounds}"
        return f"after round {self.workers[number].round}{of_total}"
