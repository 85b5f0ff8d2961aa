"""The code of a worker, which is one of a job's processes.

A worker runs a node, the observer (which evaluates the averaged model) or the timekeeper (which coordinates
the nodes' clocks). A single worker can also run all of them.

The parent process does the expensive setup before it forks the workers (``launch/agent/agent.py``). A worker
only binds its socket, waits until all workers are ready (the start barrier), runs, and waits until all
workers have finished (the end barrier). The end barrier keeps every socket open until the slowest node has
received its messages.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NoReturn

import msgpack

from decentral.buffers import allocate_vectors
from decentral.checkpoint.replay_log import Checkpointable, ReplayLog
from decentral.errors import Interrupted, PreflightError, RunFailed
from decentral.files.event_log import FileRecorder, refusal_fields
from decentral.launch.process.lifecycle import (
    ProgressTable,
    flush_output,
    prefer_long_slices,
    raise_on_sigterm,
    redirect_output,
    termination_socket,
)
from decentral.launch.process.signals import Interruption
from decentral.launch.protocol import CheckpointMessage, FromWorker, InlineNodeLost, LoadJob, ToWorker
from decentral.launch.run_folder.checkpoints import load_checkpoint
from decentral.launch.run_folder.folder import JobFolder, address_table_path
from decentral.launch.trainers.local import LocalLearning
from decentral.launch.user_code.late_files import ReadRecorder
from decentral.launch.worker.agent_channel import AgentChannel
from decentral.launch.worker.checkpoint_guard import install_guard
from decentral.launch.worker.checkpointing import CheckpointCommitter, WorkerSaver, save_model
from decentral.launch.worker.inline_job import create_inline_job
from decentral.launch.worker.timekeeper_server import TimekeeperServer
from decentral.launch.worker.workload import Emulation, Workload, build_observer, build_participant
from decentral.messages import OBSERVER_KINDS, payload_limit
from decentral.node.observer import Observer
from decentral.node.timekeeper_protocol import NodeFailed, NotSaved, Saved
from decentral.training.devices import determinism
from decentral.transport.channels import Channel
from decentral.transport.encryption import AUTH_THREAD_PREFIX, Endpoint, ListenAddress, PeerAddresses
from decentral.transport.real_network import RealNetworkClient
from decentral.transport.shared_memory import PayloadMemory
from decentral.transport.sockets import NODE_KINDS, ZmqClient, ZmqTransport


@dataclass(frozen=True)
class _GuardedFolder(JobFolder):
    """A job folder that calls ``check`` before it returns the path of a model or of the checkpoints."""

    check: Callable[[], None]

    def model(self, node: int) -> Path:
        self.check()
        return super().model(node)

    @property
    def checkpoints(self) -> Path:
        self.check()
        return super().checkpoints


@dataclass(frozen=True)
class WorkerProcess:
    """The settings and main function of one of a job's processes (a worker).

    Args:
        workload: the job's settings and data.
        number: selects what the process runs. In a job with n nodes, 0 to n - 1 select a node. The number n
            selects the observer, which evaluates the averaged model. The number n + 1 selects the timekeeper,
            or the whole job if the job runs in one process. A server counts as the last node here.
        load_command: the launcher's command that loaded the job.
        sockets: the folder of the job's IPC sockets.
        folder: the job folder, which receives the logs.
        host: this host's name in the run.
        progress_table: the shared table in which nodes record their progress.
        listen: the address and ports for workers on other hosts, or None if all workers are on this host.
        core: the core to which the process is pinned, or None for any core.
        use_switch: whether the workers on this host send their messages through one forwarding process.
        memory: the shared memory through which nodes pass message contents, or None if they use sockets.
        is_folder_shared: whether this is a remote host that writes directly into the launcher's job folder.
    """

    workload: Workload
    number: int
    load_command: LoadJob
    sockets: Path
    folder: JobFolder
    host: str
    progress_table: ProgressTable
    listen: ListenAddress | None = None
    core: int | None = None
    use_switch: bool = False
    memory: PayloadMemory | None = None
    is_folder_shared: bool = False

    def main(self, channel: Channel[ToWorker, FromWorker]) -> NoReturn:
        """Wait for the parent process's start command, run this worker, and exit the process."""
        if self.core is not None:
            os.sched_setaffinity(0, [self.core])
        # In real time, paced transfers cannot wait for a long time slice.
        if self.workload.run.clock == "virtual":
            prefer_long_slices()
        agent, exit_code = AgentChannel(channel, self.progress_table, self.number), 1
        agent.receive(wait=True)
        redirect_output(self.folder.log(self.host))
        try:
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            raise_on_sigterm()
            exit_on_authenticator_failure(agent)
            n = self.workload.n
            roles = {
                n: self._run_observer,
                n + 1: self._run_inline_job if self.load_command.inline else self._run_timekeeper,
            }
            try:
                with ReadRecorder().record([self.folder.path]):
                    roles.get(self.number, self._run_node)(agent)
            finally:  # the agent repeats SIGTERM, and the code below would not catch the exception
                signal.signal(signal.SIGTERM, signal.SIG_IGN)
            sys.stdout.flush()
            exit_code = 0
        except Interrupted:
            exit_code = Interrupted.exit_code
        except BaseException as error:
            agent.report_failure(error)
        finally:
            flush_output()
            os._exit(exit_code)

    def _run_node(self, agent: AgentChannel) -> None:
        """Run one node in this process. The node starts and exits together with the job's other processes."""
        workload, run = self.workload, self.workload.run
        log_path = workload.log_path(self.folder, self.number)
        recorder = self._open_log(log_path)
        if self.load_command.resume is None:
            recorder.write(
                "header", **workload.header(self.number), run=self.load_command.run.hex(), core=self.core
            )
        transport, client = self._open_transport(timeout_s=run.liveness_timeout_s)
        replay_log = save = None
        if workload.world.has_checkpoints:
            replay_log = ReplayLog(self.number, client)
            save = self._create_saver(log_path, client=client, memory=replay_log)
        allocate = allocate_vectors if self.memory is None else partial(self.memory.allocate, self.number)
        participant = build_participant(
            workload, self.number, replay_log or client, recorder=recorder, listener=agent, allocate=allocate
        )
        install_guard(replay_log, workload, participant, self.folder)
        agent.wait_for_start(transport.endpoint)
        client.connect(self._read_address_table())
        if save is not None:
            client.greet(save, replay_log)
        try:
            participant.run()
            self._check_not_replaced()
            if workload.saves_model(self.number):
                save_model(self.folder.model(self.number), participant.model)
        except BaseException as error:
            # Do not let a signal cut off the last line of the log.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            with suppress(PreflightError):  # a full disk must not hide the original error
                participant.life_cycle.finish("interrupted" if isinstance(error, Interrupted) else "failed")
            raise
        participant.life_cycle.finish("done")
        determinism.report(agent.warn_about_results)
        agent.wait_for_end()
        client.close()
        transport.close()
        recorder.close()

    def _run_inline_job(self, agent: AgentChannel) -> None:
        """Run the whole job, with all its nodes, in this process."""
        assert isinstance(self.workload.learning, LocalLearning)
        agent.inline = True
        self._check_not_replaced()
        resumed = (
            None
            if self.load_command.resume is None
            else load_checkpoint(self.folder, self.load_command.resume)
        )
        with Interruption(counts_once=True).installed() as interruption, ExitStack() as logs:
            job = create_inline_job(
                self.workload,
                self.workload.learning,
                self._guarded_folder,
                listener=agent,
                logs=logs,
                resumed=resumed,
                on_checkpoint=lambda: agent.send(CheckpointMessage(0)),
            )
            agent.wait_for_start(None)
            job.run(interruption)
        determinism.report(agent.warn_about_results)
        for loss in job.lost:
            agent.send(InlineNodeLost(loss.node, loss.cause, loss.round, loss.time_s))
        agent.wait_for_end()

    def _run_observer(self, agent: AgentChannel) -> None:
        """Run the observer, which evaluates the average of the nodes' models, until it has received all
        models.
        """
        recorder = self._open_log(self.folder.metrics)
        # No timeout: evaluations may be further apart than the liveness timeout. The agent detects dead
        # nodes.
        transport, client = self._open_transport(timeout_s=None)
        observer = build_observer(self.workload, recorder, resumed=self.load_command.resume is not None)
        save = self._create_saver(self.folder.metrics, client=client, observer=observer)
        agent.wait_for_start(transport.endpoint)
        client.connect(self._read_address_table())
        try:
            client.greet(save)
            while not observer.complete:
                _receive_snapshots(observer, client)
        except Interrupted:
            recorder.write("end", reason="interrupted", **refusal_fields(transport.refused))
            raise
        recorder.write("end", reason="done", **refusal_fields(transport.refused))
        agent.wait_for_end()
        transport.close()
        recorder.close()

    def _run_timekeeper(self, agent: AgentChannel) -> None:
        """Run the timekeeper, which coordinates the nodes' clocks and emulates the network.

        When the job ends, write the log of the network's traffic.
        """
        workload = self.workload
        recorder = self._open_log(self.folder.network)
        emulation = Emulation(workload, self.load_command.run, recorder)
        checkpoints = None
        if workload.world.has_checkpoints:
            checkpoints = CheckpointCommitter(
                self._guarded_folder, workload, emulation.timekeeper, self.load_command.resume
            )
        # Payloads for other hosts, and those that were enqueued before a resume, are not in shared memory.
        # An asynchronous node sends them only when the timekeeper asks for them.
        is_local = workload.world.synchronous or not self.load_command.multi_host
        if self.memory is not None and self.load_command.resume is None and is_local:
            emulation.timekeeper.stages_all = self.memory.stages_all
        server = TimekeeperServer(self.sockets, self.listen, workload.n)
        agent.wait_for_start(server.endpoint)
        server.connect(self._read_address_table())
        with termination_socket() as stop_socket:
            try:
                finished = server.serve(emulation.timekeeper, stop_socket, agent, checkpoints)
            except Exception:
                with suppress(PreflightError):  # a full disk must not hide why the run ended
                    emulation.write_log("failed", time.process_time(), server.refused)
                raise
            emulation.write_log("done" if finished else "interrupted", time.process_time(), server.refused)
        if not finished:
            raise Interrupted("stopped by the supervisor")
        agent.wait_for_end(lambda command: server.handle_command(command, emulation.timekeeper, agent))
        server.close()
        recorder.close()

    def _open_log(self, path: Path) -> FileRecorder:
        """Open this worker's event log at ``path``. A resumed job appends to the existing log."""
        self._check_not_replaced()
        return FileRecorder(path, resumed=self.load_command.resume is not None)

    def _check_not_replaced(self) -> None:
        """Raise ``RunFailed`` if the launcher has given this host up, and may have restarted the job.

        Call this before opening a file in the job folder. A restart replaces the files that are already open.
        """
        if self.is_folder_shared and not self.folder.belongs_to(self.load_command.run):
            raise RunFailed(f"{self.folder.path} no longer belongs to the processes on host {self.host}")

    @property
    def _guarded_folder(self) -> JobFolder:
        """The job folder, with the check of ``_check_not_replaced`` for its models and checkpoints."""
        return _GuardedFolder(self.folder.path, self._check_not_replaced)

    def _create_saver(self, log: Path, **parts: Checkpointable) -> Callable[[int], Saved | NotSaved]:
        """Return a function that writes this process's state to the checkpoint with a given number.

        The keyword arguments are the objects whose state is saved. In a resumed job, these objects are first
        restored from the checkpoint.
        """
        saver = WorkerSaver(self.folder, self.number, log, self.load_command.resume, **parts)

        def save(number: int) -> Saved | NotSaved:
            self._check_not_replaced()
            return (
                saver.save_if_possible(number)
                if self.workload.world.checkpoint.is_automatic
                else saver(number)
            )

        return save

    def _open_transport(self, timeout_s: float | None) -> tuple[ZmqTransport, ZmqClient]:
        """Create this process's two communication objects, and return them.

        The transport carries message contents, such as models, between processes. The client uses the
        transport, and also talks to the timekeeper.

        Args:
            timeout_s: how long a closed connection may continue to send its queued data, or None for no
                limit.

        Raises:
            PreflightError: the socket cannot be bound.
        """
        n, batch_bytes = self.workload.n, self.workload.batch_bytes
        transport = ZmqTransport(
            node=self.number,
            job_id=self.load_command.run,
            folder=self.sockets,
            max_payload_bytes=payload_limit(batch_bytes),
            batch_bytes=batch_bytes,
            timeout_s=timeout_s,
            listen=self.listen,
            kinds=OBSERVER_KINDS if self.number == n else NODE_KINDS,
            workers=n + 2,
            switched=self.use_switch,
            memory=self.memory,
        )
        client_class: Callable[..., ZmqClient] = ZmqClient
        if self.workload.world.network.real and self.number < n:
            network = self.workload.world.network_with_server
            traced_ns, limits = self.workload.traced_ns, self.workload.limits
            client_class = partial(
                RealNetworkClient,
                network=network,
                host=self.host,
                traced_ns=traced_ns,
                limits=limits,
                count_bytes=self.workload.payload_bytes,
                measures_links=self.workload.world.measures_links,
            )
        is_emulated = self.workload.run.clock == "virtual"
        # The observer ends with the evaluated nodes, so time must never pause for the models of other nodes.
        reports_backlog = is_emulated and (self.number == n or self.number in self.workload.world.evaluated)
        client = client_class(
            node=self.number,
            observer=n,
            transport=transport,
            folder=self.sockets,
            batch_bytes=batch_bytes,
            timeout_s=self.workload.run.liveness_timeout_s,
            reports_backlog=reports_backlog,
            keeps_times=is_emulated or self.workload.world.measures_links,
            **({"idle_s": self.progress_table.idle_s} if is_emulated else {}),
        )
        return transport, client

    def _read_address_table(self) -> PeerAddresses:
        """Return the addresses of the job's processes on other hosts.

        Call this only after all processes of the job have reported that they are ready.
        """
        if self.listen is None:
            return {}
        addresses = msgpack.unpackb(address_table_path(self.sockets).read_bytes(), strict_map_key=False)
        return {worker: Endpoint(*endpoint) for worker, endpoint in addresses.items()}


def exit_on_authenticator_failure(agent: AgentChannel) -> None:
    """Install a hook that reports the error and exits this process if its authentication thread crashes.

    That thread checks incoming connections from other hosts. Without it, those hosts would wait until they
    time out.
    """

    def on_thread_error(args: threading.ExceptHookArgs) -> None:
        if (
            args.thread is None
            or args.exc_value is None
            or not args.thread.name.startswith(AUTH_THREAD_PREFIX)
        ):
            threading.__excepthook__(args)
            return
        agent.report_failure(args.exc_value)
        os._exit(1)

    threading.excepthook = on_thread_error


def _receive_snapshots(observer: Observer, client: ZmqClient) -> None:
    """Wait for input from the nodes, and pass it to ``observer``, which evaluates the averaged model.

    The input is copies of the nodes' models, or notices that a node has failed. Models that have already
    arrived are passed on before the notices, so that a failed node's last models are still evaluated.
    """
    lost: list[NodeFailed] = []
    waiting_for = "snapshots of the nodes' models"
    received = client.receive(True, lambda: waiting_for, patient=True)
    while received is not None:
        if isinstance(received, NodeFailed):
            lost.append(received)
        else:
            assert isinstance(received, list), "the observer receives no time grants"
            client.report_backlog(received, -1)
            for snapshot in received:
                observer.add(snapshot)
        received = client.receive(False, lambda: waiting_for) if lost else None
    for failure in lost:
        observer.lose(failure.peer, failure.at_ns)
