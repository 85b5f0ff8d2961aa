"""Tests of how long a paused worker waits for the other workers to finish a checkpoint."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq

from decentral.codec import encode
from decentral.errors import StalledError
from decentral.node.timekeeper_protocol import (
    CheckpointCommand,
    NodeFailed,
    Pause,
    Paused,
    Resume,
    Save,
    Saved,
    WorkerReady,
    decode_from_node,
)
from decentral.transport.sockets import TIMEKEEPER, ZmqClient, ZmqTransport, ipc_address

LONG_S = 30.0
TIMEOUT_S = 0.3


class Worker:
    """A worker's client, connected to a fake timekeeper socket that the test controls."""

    def __init__(self, folder: Path) -> None:
        self.context = zmq.Context()
        self.timekeeper = self.context.socket(zmq.ROUTER)
        self.timekeeper.bind(ipc_address(folder, TIMEKEEPER))
        self.transport = ZmqTransport(
            node=0, job_id=bytes(8), folder=folder, max_payload_bytes=64, timeout_s=TIMEOUT_S
        )
        self.client = ZmqClient(
            node=0,
            observer=2,
            transport=self.transport,
            folder=folder,
            batch_bytes=64,
            timeout_s=TIMEOUT_S,
        )
        self.client.connect({})
        self.client.greet(lambda number: Saved(0, "00", 0))
        assert self.receive() == WorkerReady(0)

    def send_orders(self, *orders: CheckpointCommand) -> None:
        for order in orders:
            self.timekeeper.send_multipart([bytes(4), encode(order)])

    def receive(self) -> object:
        """Return the next message that the worker sent to the timekeeper."""
        assert self.timekeeper.poll(int(1000 * LONG_S))
        return decode_from_node(self.timekeeper.recv_multipart()[1], 2)

    def close(self) -> None:
        self.transport.close()
        self.context.destroy(linger=0)


@pytest.fixture
def worker(sockets: Path) -> Iterator[Worker]:
    new_worker = Worker(sockets)
    yield new_worker
    new_worker.close()


def test_worker_times_out_if_the_others_never_pause(worker: Worker) -> None:
    worker.send_orders(Pause())
    with pytest.raises(
        StalledError, match=r"node 0 received nothing for 0\.3 s while it waited for all other nodes"
    ):
        worker.client.receive(True, lambda: "an answer")
    assert worker.receive() == Paused(0, [])


@pytest.mark.parametrize("patient", [False, True])
def test_worker_times_out_if_the_others_never_finish_saving(worker: Worker, patient: bool) -> None:
    """A patient worker waits without a timeout for training, but not for checkpoint files to be written."""
    worker.send_orders(Pause(), Save(1, []))
    with pytest.raises(StalledError, match="while it waited for the other nodes to write"):
        worker.client.receive(True, lambda: "the end of the other nodes", patient=patient)
    assert [type(worker.receive()) for _ in range(2)] == [Paused, Saved]


def test_patient_worker_waits_for_training_without_a_timeout(worker: Worker) -> None:
    trained = threading.Event()

    def coordinate() -> None:
        assert worker.receive() == Paused(0, [])
        trained.wait(4 * TIMEOUT_S)
        worker.send_orders(Save(1, []), Resume())  # The worker would wait only TIMEOUT_S for a later Resume.
        assert isinstance(worker.receive(), Saved)
        worker.timekeeper.send_multipart([bytes(4), encode(NodeFailed(0, 1, 7))])

    worker.send_orders(Pause())
    coordinator = threading.Thread(target=coordinate)
    coordinator.start()
    assert worker.client.receive(True, lambda: "the end of the other nodes", patient=True) == NodeFailed(
        0, 1, 7
    )
    coordinator.join()
