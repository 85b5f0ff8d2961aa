"""A message counts as sent when its last byte has left the socket, without a reply from the receiver."""

from __future__ import annotations

import os
import socket
from contextlib import closing, suppress

import pytest
import zmq

from decentral.transport.send_progress import SendProgress
from tests.support.waiting import wait_for

pytestmark = pytest.mark.linux
RECEIVER = 3


@pytest.fixture
def connection():
    """The two ends of a TCP connection whose receiver has a small buffer, and the watcher of the sender."""
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        server.bind(("127.0.0.1", 0))
        server.listen()
        addresses = {RECEIVER: "tcp://{}:{}".format(*server.getsockname())}
        poller = zmq.Poller()
        with (
            socket.create_connection(server.getsockname()) as sender,
            server.accept()[0] as receiver,
            closing(SendProgress(poller, addresses.get)) as progress,
        ):
            sender.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 17)
            yield sender, receiver, progress, poller


def test_a_message_has_not_left_before_it_was_written(connection):
    sender, _, progress, _ = connection
    for sequence in range(3):
        progress.watch(RECEIVER, sequence, 100)
        assert progress.take_sent() == []
        assert progress.limit_wait_ms(None) is not None
        sender.sendall(bytes(110))
        assert wait_for("the message", progress.take_sent, 30) == [(RECEIVER, sequence)]


def test_a_message_in_the_socket_buffer_has_not_left(connection):
    sender, receiver, progress, poller = connection
    progress.watch(RECEIVER, 7, 100_000)
    sender.sendall(bytes(100_000))
    assert progress.take_sent() == []
    assert poller.poll(0) == []
    assert progress.limit_wait_ms(None) is None, "the poller reports when the buffer is empty"
    receiver.recv(100_000, socket.MSG_WAITALL)
    assert poller.poll(30_000)
    assert progress.take_sent() == [(RECEIVER, 7)]
    assert poller.poll(0) == []


def test_a_watched_socket_stays_nonblocking(connection):
    """Otherwise, two nodes that send large messages to each other would both stop reading."""
    sender, _, progress, _ = connection
    sender.setblocking(False)
    progress.watch(RECEIVER, 7, 100)
    assert not os.get_blocking(sender.fileno())


def test_a_socket_that_zeromq_has_closed_holds_no_message(connection):
    sender, _, progress, _ = connection
    progress.watch(RECEIVER, 7, 100)
    sender.close()
    assert progress.take_sent() == [(RECEIVER, 7)]


def test_a_broken_connection_holds_no_message(connection):
    sender, receiver, progress, _ = connection
    progress.watch(RECEIVER, 7, 100_000)
    with suppress(ConnectionError):
        sender.sendall(bytes(100_000))
    receiver.close()
    assert wait_for("the end of the connection", progress.take_sent, 30) == [(RECEIVER, 7)]


def test_a_message_within_the_host_leaves_at_once(connection):
    *_, progress, _ = connection
    progress.watch(RECEIVER + 1, 7, 100_000)
    assert progress.limit_wait_ms(None) == 0
    assert progress.take_sent() == [(RECEIVER + 1, 7)]
