"""Encrypted TCP sockets between hosts, which accept only the worker processes of the same job.

The sockets use CURVE, the public-key encryption of ZeroMQ. Each worker creates its own key pair, and its
secret key never leaves its process. The public keys and addresses are distributed over the ssh or srun
connections that started the job, which are already authenticated.

A silent connection is kept open for twenty minutes, because closing it would lose the messages in transit.
For the same reason, ZeroMQ's own heartbeats are off. A dead host is still noticed within seconds, through its
ssh or srun connection. A temporary network outage therefore only delays messages.

This module checks the keys itself, because pyzmq's authenticator cannot report peers that present no key.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
import sys
import threading
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple, TypeAlias

import zmq
from zmq.utils import z85

from decentral.errors import PreflightError

FRAME_BYTES = 1 << 21
"""The maximum size of a TCP frame. libzmq buffers one frame of any peer before its handshake fails."""
_EVENT = struct.Struct("=Hi")
MAX_PRINTED_REFUSALS = 10
"""How many refused connections are printed per reason. Further ones are only counted."""
HANDSHAKE_TIMEOUT_MS = 4000
"""The timeout of a handshake. A worker that connects before the address table has arrived tries again."""
AUTH_THREAD_PREFIX = "guard"
"""The name prefix of the thread that authenticates connections from other hosts."""
_CURVE_BYTES = 64
"""An upper bound on the bytes that encryption adds to a frame (33 bytes according to ZeroMQ RFC 26)."""
_ZAP_ADDRESS = "inproc://zeromq.zap.01"
_NO_SUCH_ADDRESS = (errno.EADDRNOTAVAIL, errno.ENODEV)
_KEEPALIVE = {
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: 60,
    zmq.TCP_KEEPALIVE_INTVL: 10,
    zmq.TCP_KEEPALIVE_CNT: 120,
}
"""TCP keepalive settings. The probes are frequent enough for firewalls that drop idle connections."""
_RECONNECT = {zmq.RECONNECT_IVL: 100, zmq.RECONNECT_IVL_MAX: 2000, zmq.CONNECT_TIMEOUT: 5000}
_HANDSHAKE_FAILED = zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
_HANDSHAKE_DONE = zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_AUTH
_WATCHED = _HANDSHAKE_FAILED | _HANDSHAKE_DONE | zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED


class Endpoint(NamedTuple):
    """The TCP address and the public key of one worker.

    Attributes:
        address: for example ``tcp://10.77.0.11:40123``. An IPv6 address is written in brackets.
        key: the worker's CURVE public key, as 40 bytes in Z85 encoding.
    """

    address: str
    key: bytes

    def __repr__(self) -> str:
        """Show only the address. The key is not secret, but it does not belong in logs."""
        return f"Endpoint({self.address!r})"


PeerAddresses: TypeAlias = Mapping[int, Endpoint]
"""The address table: the endpoint of each worker on another host. All other workers are reached by IPC."""


class ListenAddress(NamedTuple):
    """The address and ports on which a worker listens for workers on other hosts.

    Attributes:
        address: one IP address of this host.
        ports: the inclusive range from which the first free port is taken, or None for any free port.
    """

    address: str
    ports: tuple[int, int] | None = None


def split_frames(data: Any) -> list[Any]:
    """Split the byte buffer ``data`` into frames of at most ``FRAME_BYTES`` bytes."""
    return [data[start : start + FRAME_BYTES] for start in range(0, max(1, len(data)), FRAME_BYTES)]


def authenticated_worker(frame: zmq.Frame) -> int | None:
    """Return the number of the worker process that sent ``frame``, as proven by its encryption key.

    Return None if the frame came from this host, because local connections use no keys.
    """
    try:
        return int(frame.get("User-Id"))
    except zmq.ZMQError:
        return None


class TcpListener:
    """Lets a ZeroMQ socket accept encrypted TCP connections from the job's workers on other hosts.

    A background thread checks the public key of each client that connects (ZAP, ZeroMQ RFC 27). The thread
    also counts the refused connections. This count can be inexact while connections are still open.

    Args:
        context: the ZeroMQ context of ``socket``.
        socket: the receiving socket. It must already be bound to its local (IPC) address, so that the
            encryption applies only to TCP.
        listen: the address and ports to listen on.
        worker_name: the name of the worker that owns the socket, for log messages.
        max_queued: how many unread messages of one peer are buffered here. Further messages wait in the
            sender's memory.

    Raises:
        PreflightError: the socket cannot listen on ``listen``. The message names the address and the ports.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        socket: zmq.Socket[bytes],
        listen: ListenAddress,
        *,
        worker_name: str,
        max_queued: int,
    ) -> None:
        self._socket = socket
        self._worker_name = worker_name
        self._addresses: PeerAddresses | None = None
        self._worker_by_key: Mapping[bytes, int] = {}
        self._public_key, self._secret_key = zmq.curve_keypair()
        self._refused: Counter[str] = Counter()
        self._peers: dict[int, tuple[str, int]] = {}
        """For each connection's descriptor, the peer's address and the handshake count when it connected."""
        self._handshakes = 0
        self._open = 0
        """The number of open connections whose handshake has completed."""
        self._failing = self._stopping = False
        self._zap = context.socket(zmq.REP)
        self._zap.bind(_ZAP_ADDRESS)
        self._monitor = context.socket(zmq.PAIR)
        self._monitor.setsockopt(zmq.RCVHWM, 0)  # a full queue would block libzmq's I/O thread
        events = f"inproc://monitor-{id(socket)}"
        socket.monitor(events, _WATCHED)
        self._monitor.connect(events)
        self._wakeup_fd = os.eventfd(0, os.EFD_CLOEXEC)
        self._auth_thread = threading.Thread(
            target=self._run, name=f"{AUTH_THREAD_PREFIX} of {worker_name}", daemon=True
        )
        # Start the thread before binding. Without it, libzmq would not check the key of a handshake.
        self._auth_thread.start()
        options = {
            zmq.CURVE_SERVER: 1,
            zmq.CURVE_SECRETKEY: self._secret_key,
            zmq.ZAP_DOMAIN: b"decentral",
            zmq.ZAP_ENFORCE_DOMAIN: 1,
            zmq.MAXMSGSIZE: FRAME_BYTES + _CURVE_BYTES,
            zmq.RCVHWM: max_queued,
            zmq.HANDSHAKE_IVL: HANDSHAKE_TIMEOUT_MS,
            zmq.BACKLOG: 1024,
            zmq.IPV6: int(":" in listen.address),
        }
        _set_options(socket, options)
        _set_options(socket, _KEEPALIVE)
        try:
            self.endpoint = Endpoint(_bind(socket, listen), self._public_key)
        except PreflightError:
            self.close()
            raise

    @property
    def refused(self) -> Counter[str]:
        """The number of refused connections for each reason.

        The reason is ``"key"`` if the client's key was unknown, and ``"unauthenticated"`` if the client did
        not complete the handshake.
        """
        return Counter(self._refused)

    def connect(self, addresses: PeerAddresses) -> None:
        """Register the addresses and keys of the workers on other hosts.

        Afterwards, these workers may connect to this one, and ``dial`` can connect to them.

        Raises:
            RuntimeError: this method has already been called.
        """
        if self._addresses is not None:
            raise RuntimeError("a worker can be given its address table only once")
        self._worker_by_key = {z85.decode(endpoint.key): worker for worker, endpoint in addresses.items()}
        self._addresses = dict(addresses)
        os.eventfd_write(self._wakeup_fd, 1)

    def is_remote(self, worker: int) -> bool:
        """Return whether ``worker`` is on another host.

        Raises:
            RuntimeError: ``connect`` has not been called yet, so the workers' addresses are unknown.
        """
        if self._addresses is None:
            raise RuntimeError("a worker needs its address table before it can send")
        return worker in self._addresses

    def get_address(self, worker: int) -> str:
        """Return the address of process number ``worker`` of the job, on another host."""
        assert self._addresses is not None
        return self._addresses[worker][0]

    def dial(self, socket: zmq.Socket[bytes], worker: int) -> None:
        """Connect ``socket`` with encryption to process number ``worker`` of the job, on another host."""
        assert self._addresses is not None
        address, key = self._addresses[worker]
        keys = {
            zmq.CURVE_PUBLICKEY: self._public_key,
            zmq.CURVE_SECRETKEY: self._secret_key,
            zmq.CURVE_SERVERKEY: key,
            zmq.IPV6: int(address.startswith("tcp://[")),
        }
        _set_options(socket, keys)
        _set_options(socket, _KEEPALIVE | _RECONNECT)
        socket.connect(address)

    def close(self) -> None:
        """Close the socket and stop the authentication thread. This may be called more than once.

        The socket is closed first, so that no connection is accepted without authentication.
        """
        if not self._stopping:
            self._socket.disable_monitor()
            self._socket.close(linger=0)
            self._stopping = True
            os.eventfd_write(self._wakeup_fd, 1)
            self._auth_thread.join()
            os.close(self._wakeup_fd)

    def _run(self) -> None:
        poller = zmq.Poller()
        poller.register(self._wakeup_fd, zmq.POLLIN)
        poller.register(self._monitor, zmq.POLLIN)
        while True:
            ready = dict(poller.poll())
            if self._wakeup_fd in ready:
                os.eventfd_read(self._wakeup_fd)
                if self._stopping:
                    break
                # Requests that arrived before the address table have been waiting in this socket.
                poller.register(self._zap, zmq.POLLIN)
            if self._monitor in ready:
                self._handle_event(*self._monitor.recv_multipart())
            if self._zap in ready:
                self._authenticate(*self._zap.recv_multipart())
        self._monitor.close(linger=0)
        self._zap.close(linger=0)

    def _authenticate(
        self, version: bytes, request: bytes, _domain: bytes, address: bytes, *rest: bytes
    ) -> None:
        """Answer ZeroMQ's request to authenticate a client (ZAP, ZeroMQ RFC 27).

        The client is accepted if its public key belongs to a worker of this job. The arguments are the frames
        of the request, and the last frame is the key.
        """
        worker = self._worker_by_key.get(rest[-1])
        if worker is None:
            self._refuse("key", f"{address.decode()}, whose key does not belong to this job")
            self._zap.send_multipart([version, request, b"400", b"not of this run", b"", b""])
        else:
            self._zap.send_multipart([version, request, b"200", b"", str(worker).encode(), b""])

    def _handle_event(self, data: bytes, endpoint: bytes) -> None:
        """Handle one connection event from ZeroMQ's socket monitor, to count clients that fail the handshake.

        ZeroMQ does not say which connection a handshake belongs to, so this method has to guess. When a
        connection closes, it counts as refused in two cases: a handshake has just failed, or none of the
        successful handshakes can have been on this connection. The guess may blame the wrong connection, but
        the total is correct once all connections have closed.

        The event is parsed by hand, because pyzmq's parser would import asyncio.
        """
        event, descriptor = _EVENT.unpack(data)
        if not endpoint.startswith(b"tcp://"):
            return
        if event == zmq.EVENT_ACCEPTED:
            self._peers[descriptor] = _describe_peer(descriptor), self._handshakes
        elif event & _HANDSHAKE_DONE:
            self._handshakes += 1
            self._open += 1
        elif event & _HANDSHAKE_FAILED:
            self._failing = True
        else:
            peer, handshakes = self._peers.pop(descriptor, ("an unknown address", self._handshakes))
            failing, self._failing = self._failing, False
            if not failing and handshakes != self._handshakes and self._open:
                self._open -= 1
            elif self._addresses is not None:  # without the table, it may be an early worker that will retry
                self._refuse("unauthenticated", f"{peer}, which did not authenticate itself")

    def _refuse(self, reason: str, peer: str) -> None:
        self._refused[reason] += 1
        if self._refused[reason] <= MAX_PRINTED_REFUSALS:
            last = (
                "; further refusals are counted but not printed"
                if self._refused[reason] == MAX_PRINTED_REFUSALS
                else ""
            )
            with suppress(OSError):  # an unwritable log must not let a stranger crash this thread
                print(
                    f"{self._worker_name} refused a connection from {peer}{last}", file=sys.stderr, flush=True
                )


def _describe_peer(descriptor: int) -> str:
    """Return the remote address and port of the socket ``descriptor``, as text for a log message.

    Return "an unknown address" if the connection has already been closed.
    """
    with suppress(OSError), socket.socket(fileno=os.dup(descriptor)) as duplicate:
        address, port, *_ = duplicate.getpeername()
        return f"{address}, port {port}"
    return "an unknown address"


def _set_options(socket: zmq.Socket[bytes], options: Mapping[Any, Any]) -> None:
    for option, value in options.items():
        socket.setsockopt(option, value)


def _bind(socket: zmq.Socket[bytes], listen: ListenAddress) -> str:
    """Bind ``socket`` to the IP address in ``listen``, on the first free port that ``listen`` allows.

    Return the resulting address, such as ``tcp://10.77.0.11:40123``.
    """
    host = f"[{listen.address}]" if ":" in listen.address else listen.address
    for port in ["*"] if listen.ports is None else range(listen.ports[0], listen.ports[1] + 1):
        try:
            socket.bind(f"tcp://{host}:{port}")
        except zmq.ZMQError as error:
            if error.errno == errno.EADDRINUSE:
                continue
            if error.errno in _NO_SUCH_ADDRESS:
                raise PreflightError(
                    f"cannot listen on {listen.address}, because this host does not have that address; set "
                    "the host's bind key to an address that `ip address` lists"
                ) from None
            raise PreflightError(
                f"cannot listen on {listen.address}, port {port}: {error.strerror}; choose other ports or "
                f"another address"
            ) from None
        return bytes(socket.getsockopt(zmq.LAST_ENDPOINT)).rstrip(b"\0").decode()
    port_range = "" if listen.ports is None else f" from {listen.ports[0]} to {listen.ports[1]}"
    raise PreflightError(
        f"cannot listen on {listen.address}: all ports{port_range} are in use; "
        "free some ports or give a wider range"
    )
