"""Tests of how the timekeeper pauses all workers and has them save their state at the same moment."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from socket import AF_UNIX, SOCK_SEQPACKET, socketpair
from typing import Any

import pytest
import zmq

from decentral.codec import encode
from decentral.launch.process.lifecycle import ProgressTable
from decentral.launch.protocol import FROM_WORKER, TO_WORKER, CheckpointMessage, NodesLost, ToWorker
from decentral.launch.worker.agent_channel import AgentChannel
from decentral.launch.worker.timekeeper_server import TimekeeperServer
from decentral.messages import Totals
from decentral.node.timekeeper_protocol import (
    FromNode,
    Pause,
    Paused,
    Resume,
    Save,
    Saved,
    Stop,
    WorkerReady,
    decode_from_timekeeper,
)
from decentral.transport.channels import Channel
from decentral.transport.sockets import TIMEKEEPER, ipc_address

WORKERS = range(3)
"""The IDs of two nodes and the observer."""
LONG_S = 30.0


class Timekeeper:
    """A fake timekeeper whose two nodes have reported their next action. The job ends if one leaves."""

    all_requested = staying = True
    over = complete = False

    def leave(self, node: int, at_ns: int, *, drop: bool) -> None:
        self.over = self.complete = True

    def lose(self, node: int) -> int:
        return 7

    def wait_ms(self) -> None:
        """Return ``None``, which means waiting for the workers without a timeout."""

    def advance(self) -> list[Stop]:
        return [Stop(0, 9, [], [], Totals(0, 0, 0, 0))]  # emulated time advances


class Checkpoints:
    """A fake checkpoint store that records the completed checkpoints."""

    number = 4
    is_possible = True
    is_automatic = False

    def __init__(self) -> None:
        self.made: list[tuple[list[Saved], int]] = []

    def complete(self, others: list[Saved], rounds: int, **cost: float) -> None:
        self.made.append((others, rounds))


class ServerHarness:
    """A timekeeper server in a thread, with the sockets of the launcher and workers that connect to it."""

    def __init__(self, folder: Path) -> None:
        self.checkpoints = Checkpoints()
        self.launcher, channel_socket = socketpair(AF_UNIX, SOCK_SEQPACKET)
        self._stop_socket, ended = socketpair()
        self._sockets = self.launcher, channel_socket, self._stop_socket, ended
        self._socket = TimekeeperServer(folder, None, 2)
        arguments: tuple[Any, ...] = (
            Timekeeper(),
            ended,
            AgentChannel(Channel(channel_socket, TO_WORKER), ProgressTable(1), 3),
            self.checkpoints,
        )
        self._thread = threading.Thread(target=self._socket.serve, args=arguments)
        self._thread.start()
        self._context = zmq.Context()
        self._workers = []
        for number in WORKERS:
            worker = self._context.socket(zmq.DEALER)
            worker.setsockopt(zmq.ROUTING_ID, number.to_bytes(4, "little"))
            worker.connect(ipc_address(folder, TIMEKEEPER))
            self._workers.append(worker)

    def send_from_launcher(self, order: ToWorker) -> None:
        self.launcher.send(encode(order))

    def send_from_worker(self, message: FromNode) -> None:
        self._workers[message[0]].send(encode(message))

    def receive_all(self) -> list[Any]:
        """Return the next message that each worker receives, skipping the ``Stop`` messages that advance
        time.
        """
        messages = []
        for worker in self._workers:
            while True:
                assert worker.poll(int(1000 * LONG_S))
                if not isinstance(message := decode_from_timekeeper(worker.recv()), Stop):
                    break
            messages.append(message)
        return messages

    def close(self) -> None:
        self._stop_socket.send(b"!")
        self._thread.join(LONG_S)
        assert not self._thread.is_alive()
        self._socket.close()
        self._context.destroy(linger=0)
        for end in self._sockets:
            end.close()


@pytest.fixture
def harness(sockets: Path) -> Iterator[ServerHarness]:
    new_harness = ServerHarness(sockets)
    yield new_harness
    new_harness.close()


def test_checkpoint_pauses_saves_and_resumes_all_workers(harness: ServerHarness) -> None:
    harness.send_from_launcher(CheckpointMessage(12))
    harness.send_from_worker(WorkerReady(0))
    harness.send_from_worker(WorkerReady(1))
    assert not harness._workers[0].poll(200), "no message is sent until all workers are ready"
    harness.send_from_worker(WorkerReady(2))
    assert harness.receive_all() == [Pause()] * 3
    harness.send_from_worker(Paused(1, [(0, 3), (2, 1)]))
    harness.send_from_worker(Paused(0, [(1, 2)]))
    harness.send_from_worker(Paused(2, []))
    assert harness.receive_all() == [Save(4, [(1, 3)]), Save(4, [(0, 2)]), Save(4, [(1, 1)])]
    for worker in (2, 0, 1):
        harness.send_from_worker(Saved(worker, "00", 5))
    assert harness.receive_all() == [Resume()] * 3
    [(saved, rounds)] = harness.checkpoints.made
    assert (sorted(saved), rounds) == ([Saved(worker, "00", 5) for worker in WORKERS], 12)
    report = FROM_WORKER.decode(harness.launcher.recv(99))
    assert report == CheckpointMessage(12, cost_s=pytest.approx(0, abs=LONG_S))


@pytest.mark.parametrize("paused", [False, True])
def test_lost_node_aborts_the_checkpoint(harness: ServerHarness, paused: bool) -> None:
    for worker in WORKERS:
        harness.send_from_worker(WorkerReady(worker))
    harness.send_from_launcher(CheckpointMessage(12))
    assert harness.receive_all() == [Pause()] * 3
    if paused:
        for worker in WORKERS:
            harness.send_from_worker(Paused(worker, []))
        assert harness.receive_all() == [Save(4, [])] * 3
    harness.send_from_launcher(NodesLost([1]))
    assert harness.receive_all() == [Resume()] * 3
    assert harness.checkpoints.made == []
