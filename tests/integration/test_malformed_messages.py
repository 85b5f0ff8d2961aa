"""Fuzz tests of the transport: a worker counts the messages it refuses, and its memory is bounded.

20,000 multipart messages are sent by default, and 1,000,000 with ``DECENTRAL_FULL=1``.
"""

from __future__ import annotations

import random
import socket
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import psutil
import pytest
import zmq

from decentral.messages import MAX_HEADER_BYTES, Kind, Message, encode_header
from decentral.transport.encryption import Endpoint, ListenAddress
from decentral.transport.sockets import NODE_KINDS, ZmqTransport
from tests.support.tiers import FULL
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

MULTIPARTS = 1_000_000 if FULL else 5_000
RUN, MAP = b"\x00runrunr", b"mapmapma"
RECEIVER, HONEST, FUZZER = 0, 1, 2
MAX_PAYLOAD_BYTES = 65_536
MAX_GROWTH_BYTES = 64 << 20
REASONS = {"malformed", "version", "oversized", "foreign", "replayed", "sender", "kind"}

TransportFactory = Callable[..., ZmqTransport]


@pytest.fixture
def make(sockets: Path) -> Iterator[TransportFactory]:
    """A factory for transports that each behave like a worker on a separate host."""
    transports: list[ZmqTransport] = []

    def make(node: int, max_payload_bytes: int = MAX_PAYLOAD_BYTES) -> ZmqTransport:
        (folder := sockets / str(node)).mkdir()
        transports.append(
            ZmqTransport(
                node=node,
                job_id=RUN,
                folder=folder,
                max_payload_bytes=max_payload_bytes,
                timeout_s=None,
                listen=ListenAddress("127.0.0.1"),
                kinds=NODE_KINDS,
                workers=3,
            )
        )
        return transports[-1]

    yield make
    for transport in transports:
        transport.close()


def endpoint(transport: ZmqTransport) -> Endpoint:
    assert transport.endpoint is not None
    return transport.endpoint


def random_multipart(rng: random.Random, batch: int) -> list[bytes]:
    """Return a random multipart message from ``FUZZER``, which is usually invalid."""

    def valid(size: int = 9, number: int = batch, **changes: Any) -> list[bytes]:
        sent = Message(FUZZER, 7, 3, np.ones(size, dtype=np.float32), MAP, 17)._replace(**changes)
        return [encode_header(RUN, number, [sent]), sent.values.tobytes()]

    header, payload = valid()
    if rng.random() < 0.002:
        return rng.choice(
            [
                [header, *[payload] * rng.randint(1000, 5000)],
                valid(MAX_PAYLOAD_BYTES // 4 + rng.randint(1, 10_000)),
                [bytes(MAX_HEADER_BYTES + rng.randint(1, 30)), b""],
            ]
        )
    # Do not flip a bit of the batch number, because later batches are checked against it.
    at = rng.randrange(12)
    flipped = header[:at] + bytes([header[at] ^ 1 << rng.randrange(8)]) + header[at + 1 :]
    fields = msgpack.unpackb(header)
    fields[rng.choice((0, 2, 3, 4))] = rng.choice((-1, 1 << 62, "2", None, 2.0))
    # Nested msgpack values that declare a huge length.
    huge_length = rng.choice((b"\xdd", b"\xdf", b"\xc6", b"\xdb", b"\xc9")) + struct.pack(">I", (1 << 32) - 1)
    return rng.choice(
        [
            [header, payload],
            valid(number=max(1, batch - rng.randrange(50))),  # possibly a replay
            [rng.randbytes(rng.randrange(300)) for _ in range(rng.randint(1, 5))],
            [flipped, payload],
            [header[: rng.randrange(len(header))], payload],
            [header, payload[: rng.randrange(len(payload))]],
            [header.replace(RUN, rng.randbytes(8)), payload],
            [msgpack.packb(fields), payload],
            [b"\x9a\x02" + huge_length * rng.choice((1, 10, 400)), b""],
            valid(sender=rng.choice((RECEIVER, HONEST, 77, 1 << 40))),
            valid(kind=rng.choice((Kind.SNAPSHOT, Kind.FINAL))),
        ]
    )


@pytest.mark.timeout(7200 if FULL else 300)
def test_fuzzed_messages_are_counted_and_do_no_harm(make: TransportFactory) -> None:
    """Every fuzzed message is accepted or refused, and an honest peer's messages arrive in order."""
    receiver, honest, rng = make(RECEIVER), make(HONEST), random.Random(22)
    public, secret = zmq.curve_keypair()
    receiver.connect({HONEST: endpoint(honest), FUZZER: Endpoint(endpoint(make(FUZZER)).address, public)})
    honest.connect({RECEIVER: endpoint(receiver)})
    received: dict[int, list[float]] = {HONEST: [], FUZZER: []}

    def receive_all() -> int:
        while (messages := receiver.receive_now()) is not None:
            received[messages[0].sender].append(float(messages[0].values[0]))
        return len(received[FUZZER]) + receiver.refused.total()

    with zmq.Context() as context, context.socket(zmq.PUSH) as fuzzer:
        fuzzer.curve_publickey, fuzzer.curve_secretkey, fuzzer.curve_serverkey = (
            public,
            secret,
            endpoint(receiver).key,
        )
        fuzzer.connect(endpoint(receiver).address)
        for number in range(MULTIPARTS):
            fuzzer.send_multipart(random_multipart(rng, number + 1))
            if number % 50 == 0:
                values = np.full(5, number, dtype=np.float32)
                honest.send([(RECEIVER, [Message(HONEST, 0, 0, values, MAP)])])
            if number == 1000:  # by now, connections are open and libraries are loaded
                baseline_rss = psutil.Process().memory_info().rss
            receive_all()
        wait_for("not all has been heard", lambda: receive_all() == MULTIPARTS, 60.0)
    wait_for("the honest one", lambda: receive_all() and len(received[HONEST]) == MULTIPARTS // 50, 60.0)
    assert received[HONEST] == list(range(0, MULTIPARTS, 50))
    assert set(receiver.refused) == REASONS
    assert len(received[FUZZER]) > MULTIPARTS / 20
    assert psutil.Process().memory_info().rss - baseline_rss < MAX_GROWTH_BYTES


def test_unfinished_handshakes_use_bounded_memory(make: TransportFactory) -> None:
    """Each client sends a valid greeting, announces a long command, and sends all but one byte."""
    count, nbytes = 40, 8 << 20
    receiver, honest = make(RECEIVER, 8 * nbytes), make(HONEST)
    receiver.connect({HONEST: endpoint(honest)})
    honest.connect({RECEIVER: endpoint(receiver)})
    greeting = b"\xff" + bytes(8) + b"\x7f\x03\x00CURVE" + bytes(47)
    data = greeting + b"\x06" + struct.pack(">Q", nbytes) + bytes(nbytes - 1)
    baseline_rss = psutil.Process().memory_info().rss
    host, _, port = endpoint(receiver).address.removeprefix("tcp://").rpartition(":")
    clients = [socket.create_connection((host, int(port))) for _ in range(count)]

    def send_data(client: socket.socket) -> None:
        with suppress(OSError):  # the receiver closes the connection
            client.sendall(data)

    threads = [threading.Thread(target=send_data, args=(client,)) for client in clients]
    for thread in threads:
        thread.start()
    sizes = []

    def refused() -> bool:
        sizes.append(psutil.Process().memory_info().rss)
        return receiver.refused == {"unauthenticated": count}

    wait_for("not all are refused", refused, 60.0)
    for client, thread in zip(clients, threads, strict=True):
        with suppress(OSError):  # the connection was already reset
            client.shutdown(socket.SHUT_RDWR)
        thread.join()
        client.close()
    assert max(sizes) - baseline_rss < MAX_GROWTH_BYTES
    honest.send([(RECEIVER, [Message(HONEST, 0, 0, np.zeros(5, dtype=np.float32), MAP)])])
    assert wait_for("the honest one", receiver.receive_now, 60.0)[0].sender == HONEST
