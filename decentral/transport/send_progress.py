"""Find out when a TCP connection has sent the last byte of a message, on the real network.

ZeroMQ and the kernel would accept megabytes at once, which an algorithm could then no longer drop from its
send queue. A small socket buffer would prevent that, but it would also limit the bandwidth of long paths. So
a node reads the kernel's counters, and passes on its next message when the previous one has left the socket.
"""

from __future__ import annotations

import os
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import zmq

from decentral.errors import RunFailed

_TCP_INFO = struct.Struct("=B143xI52xQQ")
"""The fields ``state``, ``notsent_bytes``, ``bytes_sent`` and ``bytes_retrans`` of Linux's ``tcp_info``."""
_ESTABLISHED = 1
_UNLIMITED = 1 << 30
_WRITE_WAIT_MS = 1
"""How long to wait for ZeroMQ's thread to write a message to its socket, which causes no event."""


@dataclass
class _Connection:
    """A duplicate of ZeroMQ's socket ``original``. Its message has left when it has sent ``target_bytes``."""

    tcp: socket.socket
    original: int
    target_bytes: int = 0

    def read_counters(self) -> tuple[bool, int, int]:
        """Return whether ZeroMQ still uses the connection, its sent bytes, and its waiting bytes."""
        info = self.tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        if len(info) < _TCP_INFO.size:
            raise RunFailed('network = "real" needs Linux 4.19 or newer on the hosts; use newer hosts')
        state, waiting_bytes, sent_bytes, resent_bytes = _TCP_INFO.unpack(info)
        is_open = False
        with suppress(OSError):  # ZeroMQ may have closed its descriptor.
            is_open = state == _ESTABLISHED and os.path.sameopenfile(self.original, self.tcp.fileno())
        return is_open, sent_bytes - resent_bytes, waiting_bytes


class SendProgress:
    """Watches the messages that a node is sending, at most one per receiver.

    Args:
        poller: wakes up when a watched message has left its socket.
        get_address: returns the ZeroMQ address of a receiver, or None if it is on this host.
    """

    def __init__(self, poller: zmq.Poller, get_address: Callable[[int], str | None]) -> None:
        self._poller = poller
        self._get_address = get_address
        self._connections: dict[int, _Connection] = {}
        self._sending: dict[int, tuple[int, int]] = {}
        """The sequence number and the payload bytes of the message to each receiver."""
        self._draining: set[int] = set()
        """The receivers whose messages are in the socket buffers, and for which the poller is waiting."""

    def watch(self, receiver: int, sequence: int, nbytes: int) -> None:
        """Watch a message with ``nbytes`` of payload. Call this just before ZeroMQ gets the message."""
        self._sending[receiver] = sequence, nbytes
        if (connection := self._connections.get(receiver) or self._find_connection(receiver)) is not None:
            _, sent_bytes, waiting_bytes = connection.read_counters()
            connection.target_bytes = sent_bytes + waiting_bytes + max(1, nbytes)

    def limit_wait_ms(self, wait_ms: int | None) -> int | None:
        """Return how much of ``wait_ms`` the caller may wait for the poller. None means no limit."""
        if len(self._sending) == len(self._draining):
            return wait_ms
        is_local = any(self._get_address(receiver) is None for receiver in self._sending)
        limit_ms = 0 if is_local else _WRITE_WAIT_MS
        return limit_ms if wait_ms is None else min(wait_ms, limit_ms)

    def take_sent(self) -> list[tuple[int, int]]:
        """Return the receiver and the sequence number of each message that has left since the last call."""
        receivers = [receiver for receiver in self._sending if self._has_left(receiver)]
        return [(receiver, self._sending.pop(receiver)[0]) for receiver in receivers]

    def forget(self, receiver: int) -> None:
        """Stop watching a receiver that has failed."""
        self._sending.pop(receiver, None)
        self._close_connection(receiver)

    def close(self) -> None:
        """Close the duplicated sockets."""
        for receiver in list(self._connections):
            self.forget(receiver)

    def _has_left(self, receiver: int) -> bool:
        if self._get_address(receiver) is None:
            return True
        if (connection := self._connections.get(receiver)) is None:
            if (connection := self._find_connection(receiver)) is None:
                return False
            connection.target_bytes = self._sending[receiver][1]  # The connection is new.
        is_open, sent_bytes, waiting_bytes = connection.read_counters()
        if not is_open:  # ZeroMQ opens a new connection when it needs one.
            self._close_connection(receiver)
            return True
        is_written = sent_bytes + waiting_bytes >= connection.target_bytes
        self._set_draining(receiver, is_written and waiting_bytes > 0)
        return is_written and not waiting_bytes

    def _set_draining(self, receiver: int, is_draining: bool) -> None:
        """Make the poller wake up as soon as the socket has no unsent bytes, or undo that."""
        if is_draining == (receiver in self._draining):
            return
        tcp = self._connections[receiver].tcp
        tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 1 if is_draining else _UNLIMITED)
        self._poller.register(tcp.fileno(), zmq.POLLOUT if is_draining else 0)
        self._draining ^= {receiver}

    def _close_connection(self, receiver: int) -> None:
        if receiver in self._connections:
            self._set_draining(receiver, False)
            self._connections.pop(receiver).tcp.close()

    def _find_connection(self, receiver: int) -> _Connection | None:
        """Look for ZeroMQ's open socket to ``receiver`` among the descriptors of this process."""
        if (address := self._get_address(receiver)) is None:
            return None
        host, _, port = address.removeprefix("tcp://").rpartition(":")
        peer = host.strip("[]"), int(port)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        for name in os.listdir("/proc/self/fd"):
            # Most descriptors are no connected sockets of this family.
            with suppress(OSError):
                if not os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                    continue
                # The method ``dup`` of a socket would make ZeroMQ's socket blocking.
                with socket.socket(fileno=os.dup(int(name))) as tcp:
                    is_peer = tcp.family == family and tcp.getpeername()[:2] == peer
                    if is_peer and _Connection(tcp, int(name)).read_counters()[0]:
                        self._connections[receiver] = _Connection(
                            socket.socket(fileno=tcp.detach()), int(name)
                        )
                        return self._connections[receiver]
        return None
