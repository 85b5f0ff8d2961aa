"""Send queues on plain Linux TCP sockets. This module uses no code of decentral.

Each node has an unnamed network namespace without a route to the outside, which vanishes with this process.
The program ``wire.cpp`` carries the packets between the namespaces, with their delays and bandwidths.
"""

from __future__ import annotations

import ctypes
import fcntl
import json
import os
import select
import signal
import socket
import struct
import subprocess
import time
from collections import Counter, deque
from itertools import chain, permutations

from tests.bench.sockets.scenario import NODES

SUBNET = "10.47.213."
PORT = 7000
MAX_RUN_S = 300
CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TUN_WITHOUT_HEADER = 0x1001
libc = ctypes.CDLL(None, use_errno=True)


def check(result):
    if result:
        raise OSError(ctypes.get_errno(), "cannot use network namespaces; run this as root")


def run_batch(tool, *lines):
    subprocess.run([tool, "-batch", "-"], input="\n".join(lines) + "\n", text=True, check=True)


class LinuxNetwork:
    """One TCP connection for each sender and receiver. Use one instance per process.

    A sender goes on when its socket has sent the last byte of a message. It never waits for an answer.
    """

    def __init__(self, scenario, wire_program):
        signal.alarm(MAX_RUN_S)
        os.sched_setscheduler(0, os.SCHED_RR, os.sched_param(1))  # Other programs must not delay packets.
        self.scenario = scenario
        namespaces, devices, listeners = zip(*map(self.create_host, range(NODES)), strict=True)
        self.wire = self.start_wire(wire_program, devices)
        self.senders = {}
        for i, j in permutations(range(NODES), 2):
            check(libc.setns(namespaces[i], CLONE_NEWNET))
            self.senders[i, j] = self.create_socket()
            self.senders[i, j].setblocking(False)
            self.senders[i, j].connect_ex((f"{SUBNET}{j + 1}", PORT))
        self.ends = {sender.fileno(): (sender, pair) for pair, sender in self.senders.items()}
        for j in chain(*[range(NODES)] * (NODES - 1)):
            receiver, (address, _) = listeners[j].accept()
            self.ends[receiver.fileno()] = receiver, (int(address.removeprefix(SUBNET)) - 1, j)
        self.poll = select.epoll()
        for descriptor in self.ends:
            self.poll.register(descriptor, select.EPOLLIN)
        self.queues = [[] for _ in range(NODES)]
        self.busy = [set() for _ in range(NODES)]
        self.under_way = {pair: deque() for pair in self.senders}
        self.unwritten = Counter()
        self.received = Counter()
        self.buffer = memoryview(bytearray(1 << 22))
        self.start_s = time.monotonic()

    def create_host(self, node):
        """Enter a new namespace, and return it with its device and its listening socket."""
        check(libc.unshare(CLONE_NEWNET))
        device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wire", IFF_TUN_WITHOUT_HEADER))
        link = f"link set wire gso_max_segs {self.scenario.gso_segments} txqlen 5000 up"
        run_batch("ip", f"addr add {SUBNET}{node + 1}/24 dev wire", link)
        mbps = self.scenario.uplinks_mbps[node]
        if self.scenario.uplink_queue == "host":
            burst = self.scenario.burst_bytes
            limit = self.scenario.host_queue_bytes or int(mbps * 125 * self.scenario.queue_ms)
            run_batch(
                "tc",
                "qdisc add dev wire root handle 1: htb default 1",
                f"class add dev wire parent 1: classid 1:1 htb rate {mbps}mbit burst {burst} cburst {burst} "
                "quantum 1514",
                f"qdisc add dev wire parent 1:1 bfifo limit {limit}",
            )
        listener = self.create_socket()
        listener.bind((f"{SUBNET}{node + 1}", PORT))
        listener.listen(NODES)
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY), device, listener

    def create_socket(self):
        new = socket.socket()
        new.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, self.scenario.congestion_control.encode())
        new.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return new

    def start_wire(self, program, devices):
        scenario = self.scenario
        uplinks = [0] * NODES if scenario.uplink_queue == "host" else scenario.uplinks_mbps
        ports = chain(*zip(devices, uplinks, scenario.downlinks_mbps, strict=True))
        arguments = [
            program,
            scenario.queue,
            scenario.queue_ms,
            NODES,
            *ports,
            *chain(*scenario.latencies_ms),
        ]
        pipe = subprocess.PIPE
        return subprocess.Popen(list(map(str, arguments)), pass_fds=devices, stdin=pipe, stdout=pipe)

    def now_s(self):
        return time.monotonic() - self.start_s

    def put(self, node, items, rule):
        queue = self.queues[node]
        if rule == "flush":
            queue.clear()
        for item in items:
            receivers = [each.destination for each in queue]
            if rule == "newest" and item.destination in receivers:
                queue[receivers.index(item.destination)] = item
            else:
                queue.append(item)
        self.start_messages(node)

    def start_messages(self, node):
        for item in list(self.queues[node]):
            if self.busy[node] and not self.scenario.parallel:
                return
            if item.destination not in self.busy[node]:
                pair = node, item.destination
                self.queues[node].remove(item)
                self.busy[node].add(item.destination)
                self.under_way[pair].append(item)
                self.unwritten[pair] = item.nbytes
                self.senders[pair].setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 1 << 30)
                self.poll.modify(self.senders[pair], select.EPOLLOUT)

    def wait(self, until_s):
        """Wait for the next events, but at most until ``until_s``. Return the arrivals with their senders."""
        arrivals = []
        for descriptor, _ in self.poll.poll(max(0, until_s - self.now_s())):
            end, pair = self.ends[descriptor]
            if end is not self.senders[pair]:
                self.received[pair] += end.recv_into(self.buffer, 0, socket.MSG_TRUNC)
                under_way = self.under_way[pair]
                while under_way and self.received[pair] >= under_way[0].nbytes:
                    self.received[pair] -= under_way[0].nbytes
                    arrivals.append((pair[0], under_way.popleft()))
            elif self.unwritten[pair]:
                self.unwritten[pair] -= end.send(self.buffer[: self.unwritten[pair]])
                if not self.unwritten[pair]:  # The socket is writable again when it has sent everything.
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, 1)
            else:
                self.poll.modify(end, 0)
                self.busy[pair[0]].remove(pair[1])
                self.start_messages(pair[0])
        return arrivals

    def close(self):
        """Close the connections, and return how many milliseconds the wire was late on average."""
        for end, _ in self.ends.values():
            end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            end.close()
        return json.loads(self.wire.communicate()[0])["late_ms"]
