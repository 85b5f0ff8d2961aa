"""Tests of the cores that runs with ``--cores`` choose on a shared host."""

from __future__ import annotations

import os
import socket
from collections import Counter
from contextlib import ExitStack
from secrets import token_hex

import pytest

from decentral.launch.hosts import limits
from decentral.launch.process.forking import fork
from decentral.launch.protocol import FROM_TRAINER, REQUESTS, TrainerReply

pytestmark = pytest.mark.linux


class Host:
    """A host with eight logical cores. The cores ``i`` and ``i + 4`` share a physical core."""

    def __init__(self, runs):
        self.runs = runs
        self.loads = [0.0] * 8

    def start(self, *counts):
        """Start runs at the same time, and return their cores. The runs last until ``runs`` is closed."""
        children = []
        for count in counts:

            def confine(channel, count=count):
                os.sched_setaffinity = lambda pid, cores: channel.send(TrainerReply(tuple(cores)))
                limits.confine_to_cores(count)
                channel.receive()

            children.append(fork(confine, REQUESTS, FROM_TRAINER))
            self.runs.callback(children[-1].kill_and_wait)
        return [sorted(map(int, child.channel.receive().losses)) for child in children]


@pytest.fixture
def host(tmp_path, monkeypatch):
    for core in range(8):
        folder = tmp_path / f"cpu{core}" / "topology"
        folder.mkdir(parents=True)
        (folder / "thread_siblings_list").write_text(f"{core % 4},{core % 4 + 4}\n")
    monkeypatch.setattr(limits, "_CPU_FOLDER", tmp_path)
    monkeypatch.setattr(limits, "_SLOT_NAME", f"\0decentral-test-{token_hex(8)}-{{}}-{{}}")
    monkeypatch.setattr(limits, "usable_cores", lambda: [*range(8)])
    with ExitStack() as runs:
        created = Host(runs)
        monkeypatch.setattr("psutil.cpu_percent", lambda *_, **__: created.loads)
        yield created


@pytest.mark.parametrize("counts", [(4, 4), (2, 2, 2, 2), (1, 7)])
def test_runs_that_start_together_have_no_core_in_common(host, counts):
    chosen = host.start(*counts)
    assert tuple(map(len, chosen)) == counts
    assert sorted(core for cores in chosen for core in cores) == [*range(8)]


def test_runs_share_a_physical_core_only_if_none_is_free(host):
    first, second = host.start(2, 2)
    assert sorted(core % 4 for core in first + second) == [0, 1, 2, 3]


def test_a_run_avoids_busy_cores_and_their_hyperthreads(host):
    host.loads[0] = host.loads[5] = 100.0
    assert host.start(2) == [[2, 3]]
    assert host.start(4) == [[1, 4, 6, 7]]


def test_runs_share_the_cores_of_a_full_host_evenly(host):
    chosen = host.start(6, 6, 6)
    assert [len(set(cores)) for cores in chosen] == [6, 6, 6]
    assert sorted(Counter(core for cores in chosen for core in cores).values()) == [2] * 6 + [3] * 2


def test_the_cores_of_a_killed_run_are_free_again(host):
    first = host.start(4)
    host.runs.close()
    assert host.start(4) == first


def test_a_host_may_hide_its_topology_and_some_of_its_cores(host, tmp_path, monkeypatch):
    monkeypatch.setattr(limits, "_CPU_FOLDER", tmp_path / "hidden")
    monkeypatch.setattr(limits, "usable_cores", lambda: [1, 2, 3, 4])
    host.loads[0] = host.loads[1] = host.loads[3] = 90.0
    assert host.start(2) == [[2, 4]]


def test_a_failed_reservation_is_reported(host, monkeypatch):
    def refuse(self, name):
        raise PermissionError

    monkeypatch.setattr(socket.socket, "bind", refuse)
    with pytest.raises(PermissionError):
        limits.confine_to_cores(1)
