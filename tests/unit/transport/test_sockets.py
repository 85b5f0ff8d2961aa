"""Tests of the ZeroMQ transport between workers: delivery, invalid input, authentication and cleanup."""

from __future__ import annotations

import os
import resource
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from queue import SimpleQueue

import numpy as np
import pytest
import zmq

from decentral.errors import PreflightError, RunFailed
from decentral.launch.process.forking import fork
from decentral.launch.protocol import FROM_WORKER, TO_WORKER
from decentral.messages import MAX_HEADER_BYTES, Kind, Message, encode_header
from decentral.transport import encryption, sockets
from decentral.transport.encryption import (
    FRAME_BYTES,
    HANDSHAKE_TIMEOUT_MS,
    MAX_PRINTED_REFUSALS,
    Endpoint,
    ListenAddress,
)
from decentral.transport.sockets import NODE_KINDS, Switch, ZmqTransport, ipc_address

RUN = b"\x00runrunr"
MAP = b"mapmapma"
LOOPBACK = ListenAddress("127.0.0.1")
LONG_S = 30.0
SHORT_S = 0.05
NOWHERE = "tcp://127.0.0.1:9"

Make = Callable[..., ZmqTransport]
Push = Callable[..., zmq.Socket[bytes]]


@pytest.fixture
def make(sockets: Path) -> Iterator[Make]:
    """Yield a factory for transports, and close them afterwards.

    A folder stands for a host. Transports share one folder by default. With ``listen``, each gets its own
    folder unless ``host`` names one.
    """
    transports: list[ZmqTransport] = []

    def make(
        node: int,
        *,
        host: str | None = None,
        listen: ListenAddress | None = None,
        run: bytes = RUN,
        max_payload_bytes: int = 4096,
        timeout_s: float = LONG_S,
        workers: int | None = None,
    ) -> ZmqTransport:
        at = sockets / (host or (f"{len(transports)}" if listen else "here"))
        at.mkdir(exist_ok=True)
        transport = ZmqTransport(
            node=node,
            job_id=run,
            folder=at,
            max_payload_bytes=max_payload_bytes,
            timeout_s=timeout_s,
            listen=listen,
            kinds=NODE_KINDS,
            workers=workers,
        )
        transports.append(transport)
        return transport

    yield make
    for transport in transports:
        transport.close()
        transport.close()


@pytest.fixture
def push() -> Iterator[Push]:
    """Yield a factory for raw PUSH sockets that never reconnect. They use CURVE if given a key pair."""
    context = zmq.Context()
    opened: list[zmq.Socket[bytes]] = []

    def push(address: str, key: bytes = b"", pair: tuple[bytes, bytes] | None = None) -> zmq.Socket[bytes]:
        push_socket = context.socket(zmq.PUSH)
        opened.append(push_socket)
        push_socket.setsockopt(zmq.RECONNECT_IVL, -1)
        if pair is not None:
            push_socket.curve_publickey, push_socket.curve_secretkey = pair
            push_socket.curve_serverkey = key
        push_socket.connect(address)
        return push_socket

    yield push
    context.destroy(linger=0)


def message(sender: int, round_: int = 0, fragment: int = 0, size: int = 3, **changes: object) -> Message:
    values = np.arange(size, dtype=np.float32) + 100 * sender + 10 * round_ + fragment
    default = Message(sender, round_, fragment, values, MAP, 17, sequence=7 * round_ - fragment)
    return default._replace(**changes)  # type: ignore[arg-type]


def multipart(sender: int, batch: int = 1, **changes: object) -> list[bytes]:
    sent = message(sender, **changes)  # type: ignore[arg-type]
    return [encode_header(RUN, batch, [sent]), sent.values.tobytes()]


def try_send(push_socket: zmq.Socket[bytes], frames: list[bytes]) -> None:
    """Send without blocking, because the receiver may already have refused the connection."""
    with suppress(zmq.Again):
        push_socket.send_multipart(frames, zmq.DONTWAIT)


def receive_batch(transport: ZmqTransport) -> list[Message]:
    """Wait for the next batch of messages and return it."""
    while (messages := transport.receive_now()) is None:
        assert transport.inbox.poll(int(1000 * LONG_S))
    return messages


def content(messages: list[Message]) -> list[tuple[int, int, int, int, bytes]]:
    return [(m.sender, m.round, m.fragment, m.sequence, m.values.tobytes()) for m in messages]


def describe_wait() -> str:
    return "2 messages of round 3 from nodes 1, 2"


def endpoint_of(transport: ZmqTransport) -> Endpoint:
    assert transport.endpoint is not None
    return transport.endpoint


def port_of(transport: ZmqTransport) -> int:
    return int(endpoint_of(transport).address.rpartition(":")[2])


def connect_all(*workers: ZmqTransport) -> None:
    """Give every worker the address table of all workers, which are numbered from 0."""
    address_table = {number: endpoint_of(transport) for number, transport in enumerate(workers)}
    for transport in workers:
        transport.connect(address_table)


def make_pair(make: Make, *, far: bool, **settings: object) -> tuple[ZmqTransport, ZmqTransport]:
    """Return the transports of nodes 0 and 1, on two hosts if ``far`` is true and otherwise on one."""
    a, b = (make(node, listen=LOOPBACK if far else None, **settings) for node in range(2))
    if far:
        connect_all(a, b)
    return a, b


def await_refusals(transport: ZmqTransport, expected: Counter[str]) -> None:
    """Wait until the transport's refusal counts equal ``expected``.

    Another thread counts refused connections after a short delay. Invalid frames are counted when they are
    read.
    """
    deadline = time.monotonic() + LONG_S
    while transport.refused != expected and time.monotonic() < deadline:
        transport.inbox.poll(10)
    assert transport.refused == expected


def count_open_files() -> int:
    return len(os.listdir("/proc/self/fd"))


# Messages


@pytest.mark.parametrize("far", [False, True])
def test_messages_arrive_intact_and_in_order(make: Make, far: bool) -> None:
    a, b = make_pair(make, far=far)
    batches = [[message(0, t, k, size=1 + 7 * k) for k in range(1 + t % 3)] for t in range(50)]
    for batch in batches:
        a.send([(1, batch)])
        b.send([(0, [message(1, batch[0].round)])])
    assert [content(receive_batch(b)) for _ in batches] == [content(batch) for batch in batches]
    assert [receive_batch(a)[0].round for _ in batches] == list(range(50))
    assert not a.refused
    assert not b.refused


@pytest.mark.parametrize("far", [False, True])
def test_empty_and_largest_payloads_arrive(make: Make, far: bool) -> None:
    """Between hosts, the largest payload takes several frames. A larger payload is refused."""
    max_bytes = 3 * FRAME_BYTES
    a, b = make_pair(make, far=far, max_payload_bytes=max_bytes)
    for sent in (
        [message(0, size=0)],
        [message(0, size=max_bytes // 4)],
        [message(0, 0, k, max_bytes // 16) for k in range(4)],
    ):
        a.send([(1, sent)])
        assert content(receive_batch(b)) == content(sent)
    a.send([(1, [message(0, 1, k, size=max_bytes // 8 + 1) for k in range(2)]), (1, [message(0, 2)])])
    assert content(receive_batch(b)) == content([message(0, 2)])
    assert b.refused == Counter(oversized=1)


def test_fragments_of_any_sizes_reach_another_host(make: Make) -> None:
    """Small fragments are joined and long frames are split, so frames need not end where fragments end."""
    a, b = make_pair(make, far=True, max_payload_bytes=8 * FRAME_BYTES)
    small, frame = sockets.SHARED_BYTES // 4 - 1, FRAME_BYTES // 4
    rng = np.random.default_rng(1)
    mixed = [rng.choice([0, 1, small, small + 1, frame, frame + 1], rng.integers(1, 5)) for _ in range(20)]
    for sizes in ([small] * 20, [1, frame], *mixed):
        sent = [message(0, 0, k, int(size)) for k, size in enumerate(sizes)]
        a.send([(1, sent)])
        assert b.inbox.poll(int(1000 * LONG_S))
        received = b.receive_now()
        assert not b.refused, sizes
        assert content(received) == content(sent)


def test_sender_refuses_an_oversized_payload(make: Make) -> None:
    a, _ = make_pair(make, far=False, max_payload_bytes=400)
    with pytest.raises(RunFailed, match=r"node 0 sends 404 bytes at once, .* at most 400"):
        a.send([(1, [message(0, size=101)])])


def test_one_send_reaches_many_destinations(make: Make) -> None:
    sender = make(0)
    receivers = {node: make(node) for node in range(1, 9)}
    shared, extra = message(0, 1, 0, size=200), message(0, 1, 1)
    header_bytes = sender.send([(node, [shared, extra] if node % 2 else [shared]) for node in receivers])
    sent = shared.values.copy()
    shared.values[:] = -1  # the transport must have sent a copy
    shared = shared._replace(values=sent)
    for node, receiver in receivers.items():
        expected = [shared, extra] if node % 2 else [shared]
        assert content(receive_batch(receiver)) == content(expected)
    both, one = (len(encode_header(RUN, 1, batch)) for batch in ([shared, extra], [shared]))
    assert header_bytes == 4 * both + 4 * one


def test_a_node_may_be_sent_to_before_it_listens(make: Make) -> None:
    make(0).send([(1, [message(0)])])
    assert content(receive_batch(make(1))) == content([message(0)])


def test_foreign_frames_are_counted_and_harmless(make: Make, push: Push, sockets: Path) -> None:
    receiver = make(0, host="here", max_payload_bytes=4 * MAX_HEADER_BYTES)
    raw = push(ipc_address(sockets / "here", 0))
    good, body = multipart(1)
    raw.send_multipart([encode_header(b"another!", 1, [message(1)]), body])
    raw.send(b"GET / HTTP/1.1")
    raw.send(b"")
    raw.send_multipart([good])
    raw.send_multipart([good, body[:-1]])
    raw.send_multipart([good, body, body])
    raw.send_multipart([good, *[body] * 20_000])
    raw.send_multipart([b"\x92\x03\x00", body])
    raw.send_multipart([b"\x92\x02" * 10])
    raw.send_multipart([bytes(MAX_HEADER_BYTES), body])
    raw.send_multipart([bytes(MAX_HEADER_BYTES + 1), body])
    raw.send_multipart([good, body])
    raw.send_multipart([good, body])
    raw.send_multipart(multipart(1, 2, round_=1))
    # A refused batch does not use up its sequence number, so batch 1 is accepted once it arrives intact.
    assert [receive_batch(receiver)[0].round for _ in range(2)] == [0, 1]
    assert receiver.refused == Counter(foreign=1, malformed=8, version=1, oversized=1, replayed=1)


@pytest.mark.parametrize("far", [False, True])
def test_oversized_frame_closes_only_its_senders_connection(
    make: Make, push: Push, sockets: Path, far: bool
) -> None:
    pair = zmq.curve_keypair()
    receiver, honest = make(0, host="x", listen=LOOPBACK), make(1, listen=LOOPBACK)
    receiver.connect({1: endpoint_of(honest), 2: Endpoint(NOWHERE, pair[0])})
    honest.connect({0: endpoint_of(receiver)})
    raw = push(*endpoint_of(receiver), pair) if far else push(ipc_address(sockets / "x", 0))
    events = raw.get_monitor_socket(zmq.EVENT_DISCONNECTED)
    raw.send_multipart([multipart(2)[0], bytes(2 * MAX_HEADER_BYTES)])
    assert events.poll(int(1000 * LONG_S)), "the connection must be closed"
    raw.disable_monitor()
    events.close()
    honest.send([(0, [message(1)])])
    assert content(receive_batch(receiver)) == content([message(1)])
    assert receiver.receive_now() is None
    assert not receiver.refused


def test_the_cap_on_connections_loses_nothing(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "MAX_CONNECTIONS", 2)
    sender = make(0)
    receivers = {node: make(node) for node in range(1, 6)}
    for t in range(12):
        sender.send([(node, [message(0, t, node, size=500)]) for node in receivers])
    for receiver in receivers.values():
        # A reopened connection may overtake the one that is closing, so the rounds are sorted.
        assert sorted(receive_batch(receiver)[0].round for _ in range(12)) == list(range(12))
        assert not receiver.refused


def test_close_does_not_hang_on_peers_that_never_listened(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Open connections cause no wait. Those closed at the cap delay by at most the liveness timeout."""
    monkeypatch.setattr(sockets, "MAX_CONNECTIONS", 1)
    transport = make(0, timeout_s=SHORT_S)
    for destination in (1, 2, 3):
        transport.send([(destination, [message(0)])])
    closing = threading.Thread(target=transport.close, daemon=True)
    closing.start()
    closing.join(LONG_S)
    assert not closing.is_alive()


@pytest.mark.parametrize("letter", ["x", "é"])
def test_a_path_too_long_for_a_socket_is_refused_before_anything_is_opened(
    make: Make, sockets: Path, letter: str
) -> None:
    room = (107 - len(str(sockets)) - len("//0.sock")) // len(letter.encode())
    make(0, host=letter * room)
    before = count_open_files()
    with pytest.raises(PreflightError, match=r"Unix sockets allow only 107; set TMPDIR"):
        make(0, host=letter * (room + 1))
    assert count_open_files() == before


# Between hosts


def test_workers_on_one_host_use_ipc_and_need_no_key(make: Make, push: Push, sockets: Path) -> None:
    a, b, c = make(0, host="x", listen=LOOPBACK), make(1, host="x", listen=LOOPBACK), make(2, listen=LOOPBACK)
    for transport in (a, b):
        transport.connect({2: endpoint_of(c)})
    c.connect({0: endpoint_of(a), 1: endpoint_of(b)})
    for node, transport in enumerate((a, b, c)):
        transport.send([(other, [message(node)]) for other in range(3) if other != node])
    for node, transport in enumerate((a, b, c)):
        assert {receive_batch(transport)[0].sender for _ in range(2)} == {0, 1, 2} - {node}
    push(ipc_address(sockets / "x", 0)).send_multipart(multipart(5))
    assert content(receive_batch(a)) == content([message(5)])
    try_send(push(endpoint_of(a).address), multipart(6))
    await_refusals(a, Counter(unauthenticated=1))


def test_ipv6(make: Make) -> None:
    try:
        a, b = (make(node, listen=ListenAddress("::1")) for node in range(2))
    except PreflightError:
        pytest.skip("this machine has no IPv6 loopback address")
    connect_all(a, b)
    assert endpoint_of(a).address.startswith("tcp://[::1]:")
    a.send([(1, [message(0)])])
    assert content(receive_batch(b)) == content([message(0)])


@pytest.mark.slow
@pytest.mark.parametrize("early_ms", [300, HANDSHAKE_TIMEOUT_MS + 2000])
def test_peer_that_connects_before_the_address_table_loses_nothing(make: Make, early_ms: int) -> None:
    """This also holds if the peer's handshake times out in the meantime."""
    receiver, sender = make(0, listen=LOOPBACK), make(1, listen=LOOPBACK)
    sender.connect({0: endpoint_of(receiver)})
    for t in range(200):
        sender.send([(0, [message(1, t)])])
    assert receiver.inbox.poll(early_ms) == 0
    receiver.connect({1: endpoint_of(sender)})
    assert [receive_batch(receiver)[0].round for _ in range(200)] == list(range(200))
    assert receiver.receive_now() is None
    assert not receiver.refused


def test_only_keys_in_the_address_table_are_accepted(
    make: Make, push: Push, capfd: pytest.CaptureFixture[str]
) -> None:
    receiver, known = make(0, listen=LOOPBACK), zmq.curve_keypair()
    receiver.connect({1: Endpoint(NOWHERE, known[0])})
    for _ in range(3):
        try_send(push(*endpoint_of(receiver), zmq.curve_keypair()), multipart(1))
    await_refusals(receiver, Counter(key=3))
    push(*endpoint_of(receiver), known).send_multipart(multipart(1))
    assert content(receive_batch(receiver)) == content([message(1)])
    assert receiver.refused == Counter(key=3)
    stderr = capfd.readouterr().err
    assert (
        stderr.count("node 0 refused a connection from 127.0.0.1, whose key does not belong to this job") == 3
    )
    assert known[0].decode() not in stderr + repr(endpoint_of(receiver))


def test_unauthenticated_connections_are_counted_and_harmless(
    make: Make, push: Push, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only the first few refusals are printed."""
    described = SimpleQueue()
    describe_peer = encryption._describe_peer

    def describe_and_record(descriptor):
        description = describe_peer(descriptor)
        described.put(description)
        return description

    monkeypatch.setattr(encryption, "_describe_peer", describe_and_record)
    receiver, honest = make_pair(make, far=True)
    honest.send([(0, [message(1, 0)])])
    assert receive_batch(receiver)[0].round == 0
    # The greetings are HTTP, an old ZMTP without a signature, ZMTP 3 with the NULL mechanism, and no data.
    null = b"\xff" + bytes(8) + b"\x7f\x03\x01NULL" + bytes(48)
    curve = null.replace(b"NULL\0", b"CURVE")
    garbage = [b"GET / HTTP/1.1\r\n\r\n", b"\x01\x00" * 40, null, b"", b"\xff" * 100]
    garbage += [curve + b"\x04\xff" + bytes(255), curve + b"\x06" + b"\xff" * 8, curve + b"\x04\x05HELLO"]
    garbage += [b"hello"] * MAX_PRINTED_REFUSALS
    for count, data in enumerate(garbage, start=1):
        with socket.create_connection(("127.0.0.1", port_of(receiver))) as stranger, suppress(OSError):
            stranger.settimeout(1)
            # The receiver can look up the address only while the connection is open.
            peer = f"127.0.0.1, port {stranger.getsockname()[1]}"
            while described.get(timeout=LONG_S) != peer:
                pass
            stranger.sendall(data)
            if len(data) in (0, 5, 100):
                stranger.shutdown(socket.SHUT_WR)
            while stranger.recv(4096):
                pass
        await_refusals(receiver, Counter(unauthenticated=count))
    try_send(push(endpoint_of(receiver).address, zmq.curve_keypair()[0], zmq.curve_keypair()), multipart(1))
    await_refusals(receiver, Counter(unauthenticated=len(garbage) + 1))
    honest.send([(0, [message(1, 1)])])
    assert content(receive_batch(receiver)) == content([message(1, 1)])
    stderr = capfd.readouterr().err.splitlines()
    assert len(stderr) == MAX_PRINTED_REFUSALS
    assert all("node 0 refused a connection from 127.0.0.1, port " in line for line in stderr)
    assert stderr[-1].endswith("counted but not printed")


def test_a_sender_is_bound_to_its_key(make: Make, push: Push) -> None:
    receiver, pair = make(0, workers=5, listen=LOOPBACK), zmq.curve_keypair()
    receiver.connect({2: Endpoint(NOWHERE, pair[0])})
    raw = push(*endpoint_of(receiver), pair)
    for frames in (
        multipart(1),
        multipart(2),
        multipart(0),
        multipart(77),
        multipart(2, 2, kind=Kind.SNAPSHOT),
    ):
        raw.send_multipart(frames)
    raw.send_multipart(multipart(2, 2))
    assert [receive_batch(receiver)[0].sender for _ in range(2)] == [2, 2]
    assert receiver.refused == Counter(sender=3, kind=1)


def test_receive_buffer_is_bounded_and_the_rest_waits_at_the_sender(make: Make) -> None:
    receiver, sender = make_pair(make, far=True, max_payload_bytes=1 << 20)
    for t in range(80):
        sender.send([(0, [message(1, t, size=1 << 18)])])
    assert receive_batch(receiver)[0].round == 0
    while receiver.inbox.getsockopt(zmq.EVENTS) != zmq.POLLIN:
        receiver.inbox.poll(100)
    sender.close()  # discards the messages that are still queued at the sender
    rounds = []
    while receiver.inbox.poll(1000):
        rounds += [each.round for each in receiver.receive_now() or []]
    assert rounds == list(range(1, len(rounds) + 1))
    assert 0 < len(rounds) < 60


def find_free_ports(count: int) -> tuple[int, int]:
    """Return the first and the last port of a range of ``count`` free ports."""
    for first in range(23_000, 60_000, count):
        try:
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        return first, first + count - 1
    pytest.fail("no free ports")


def test_ports_in_use_are_skipped(make: Make) -> None:
    first, last = find_free_ports(4)
    with socket.create_server(("127.0.0.1", first)), socket.create_server(("127.0.0.1", first + 2)):
        listen = ListenAddress("127.0.0.1", (first, last))
        assert [port_of(make(node, listen=listen)) for node in range(2)] == [first + 1, first + 3]
        before = count_open_files()
        with pytest.raises(PreflightError, match=f"all ports from {first} to {last} are in use"):
            make(2, listen=listen)
        assert count_open_files() == before


def test_only_the_declared_address_is_bound(make: Make) -> None:
    before = (count_open_files(), threading.active_count())
    with pytest.raises(PreflightError, match=r"cannot listen on 192\.0\.2\.1, .* does not have that address"):
        make(0, listen=ListenAddress("192.0.2.1"))
    assert (count_open_files(), threading.active_count()) == before
    transport = make(0, listen=ListenAddress("127.0.0.2"))
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", port_of(transport)))
    socket.create_connection(("127.0.0.2", port_of(transport))).close()


def test_address_table_must_be_set_once_before_sending(make: Make) -> None:
    a, b = make(0, listen=LOOPBACK), make(1, listen=LOOPBACK)
    with pytest.raises(RuntimeError, match="address table before"):
        a.send([(1, [message(0)])])
    address_table = {1: endpoint_of(b)}
    a.connect(address_table)
    with pytest.raises(RuntimeError, match="once"):
        a.connect(address_table)
    with pytest.raises(RuntimeError, match="only local connections"):
        make(2).connect(address_table)
    make(3).connect({})


@pytest.mark.slow
def test_a_switch_has_a_socket_for_each_of_very_many_workers(sockets: Path) -> None:
    """By default, ZeroMQ allows only 1,023 sockets."""
    count = 1100
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    switch = fork(lambda _: Switch(sockets, count).serve(), TO_WORKER, FROM_WORKER)
    try:
        with zmq.Context() as context, context.socket(zmq.PULL) as inbox, context.socket(zmq.PUSH) as sender:
            for worker in range(count):
                inbox.bind(ipc_address(sockets, worker))
            sender.connect(ipc_address(sockets, "switch"))
            for worker in range(count):
                sender.send_multipart([worker.to_bytes(4, "little"), b"%d" % worker])
            received = set()
            while len(received) < count:
                assert inbox.poll(10_000), f"the last {count - len(received)} messages did not arrive"
                received.add(int(inbox.recv()))
            sender.close(linger=0)
    finally:
        switch.kill_and_wait()
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
