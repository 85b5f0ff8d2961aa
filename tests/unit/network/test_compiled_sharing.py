"""The machine code for bandwidth sharing gives the same bits as NumPy, and only large jobs load it."""

from __future__ import annotations

import math
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import llvmlite.binding as llvm
import numpy as np
import pytest

from decentral import INFINITE_NS
from decentral.checkpoint.file_format import decode, encode
from decentral.compiler import machine_code
from decentral.launch.plan.compose import compose_job
from decentral.launch.worker.workload import Emulation, load_workload
from decentral.messages import MessageInfo
from decentral.network import bandwidth_sharing, compiled_sharing
from decentral.network.bandwidth_sharing import Flow, NetworkWideSharing
from decentral.network.compiled_sharing import CompiledSharing, load_code
from decentral.network.links import Links
from decentral.network.model import LinkSettings, NetworkModel
from decentral.network.sharing_code import RateUpdate
from decentral.seeding import Seeds
from tests.support.asynchronous_arms import make_network_arm, star
from tests.support.bandwidth_cases import random_model, run_random_traffic
from tests.support.paths import ROOT

both_kinds_of_sharing = pytest.mark.parametrize("tcp", [True, False])


def draw_network(rng: np.random.Generator, n: int, *, tcp: bool) -> NetworkModel:
    """Return a network with a random mix of equal, very different and infinite bandwidths."""
    equal, infinite = rng.choice([0.0, 0.3, 1.0]), rng.choice([0.0, 0.2, 0.9])

    def draw_rates(*shape: int) -> Any:
        rates = np.where(rng.random(shape) < equal, 6e7, 10 ** rng.uniform(0, 12, shape))
        return np.where(rng.random(shape) < infinite, np.inf, rates)

    host = rng.integers(n, size=n) if rng.random() < 0.3 else np.arange(n)
    return NetworkModel(
        n=n,
        uplink_bps=draw_rates(n)[host],
        downlink_bps=draw_rates(n)[host],
        pair_bps=draw_rates(n, n) if rng.random() < 0.5 else None,
        latency_ns=np.array(0),
        hosts=tuple(map(str, host)),
        settings=LinkSettings(tcp=tcp, contention="both" if rng.random() < 0.8 else "uplink"),
        seeds=Seeds(1),
    )


def record_states(seed: int, *, tcp: bool) -> Iterator[bytes]:
    """Start, end and abort random flows, change the network, and yield the state after each step."""
    rng = np.random.default_rng(seed)
    n = int(rng.choice([2, 5, 30]))
    sharing = NetworkWideSharing(draw_network(rng, n, tcp=tcp))
    now_ns, order = 0, 0
    for _ in range(12):
        for _ in range(rng.choice([0, 1, 4 * n])):
            sender, destination = rng.choice(n, 2, replace=False).tolist()
            order, bits = order + 1, int(rng.choice([0, 8000, 10 ** rng.uniform(0, 11)]))
            sharing.add(
                now_ns, Flow(sender, MessageInfo(destination, 0, order, 0, 0, 0), order, now_ns, bits)
            )
        while sharing.next_ns() == now_ns:
            sharing.pop()
        state = sharing.state()
        yield state["_whole"].tobytes() + state["_real"].tobytes()
        if sharing.next_ns() - now_ns < 10**15 and rng.random() < 0.6:
            now_ns = sharing.next_ns()
            sharing.pop()
        elif state["_flows"]:
            now_ns += int(rng.integers(min(sharing.next_ns() - now_ns, 10**15)))
            if rng.random() < 0.5:
                sharing.abort(now_ns, state["_flows"][0])
            else:
                sharing.update_limits(now_ns, draw_network(rng, n, tcp=tcp))


def compile_after(work: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CompiledSharing, "work_in_process", 0)
    monkeypatch.setattr(compiled_sharing, "WORK_BEFORE_COMPILING", work)


@pytest.mark.slow
@both_kinds_of_sharing
@pytest.mark.parametrize("seeds", [range(20), pytest.param(range(20, 150), marks=pytest.mark.exhaustive)])
def test_rates_and_end_times_are_bit_identical(
    seeds: range, tcp: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for seed in seeds:
        compile_after(math.inf, monkeypatch)
        expected = list(record_states(seed, tcp=tcp))
        with monkeypatch.context() as patch:
            compile_after(0, patch)
            patch.setattr("decentral.network.tcp.proportional_rates", None)
            patch.setattr("decentral.network.bandwidth_sharing.max_min_rates", None)
            assert list(record_states(seed, tcp=tcp)) == expected, seed


@both_kinds_of_sharing
def test_the_moment_of_the_switch_changes_nothing(tcp: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    model = random_model(1, tcp=tcp, contention="both", concurrency="all")
    results = []
    for work in (math.inf, 5000, 0):
        compile_after(work, monkeypatch)
        links = Links(model)
        results.append((run_random_traffic(links, 1), b"".join(encode(links.state()))))
        assert work == math.inf or work <= CompiledSharing.work_in_process < work + 1000
    assert results[0] == results[1] == results[2]


@both_kinds_of_sharing
def test_a_checkpoint_restores_into_links_that_have_used_machine_code(
    tcp: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def finish(links: Links) -> list[Any]:
        arrivals = []
        while links.next_event()[0] < INFINITE_NS:
            arrivals += links.step()
        return arrivals

    compile_after(0, monkeypatch)
    links = Links(random_model(1, tcp=tcp, contention="both", concurrency="all"))
    for sender in range(5):
        items = [MessageInfo((sender + k) % 5, 3000 * k, k, 0, 0, 0) for k in range(1, 5)]
        links.put(0, sender, items, queue="backlog")
    links.step()
    saved = b"".join(encode(links.state()))
    expected = finish(links)
    links.restore(decode(saved))
    assert len(expected) == 20
    assert finish(links) == expected


def test_numpy_continues_if_machine_code_cannot_run(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError("cannot allocate executable memory")

    compile_after(0, monkeypatch)
    expected = list(record_states(1, tcp=True))
    monkeypatch.setattr(llvm, "check_jit_execution", refuse)
    monkeypatch.setattr(compiled_sharing, "load_code", load_code.__wrapped__)
    assert compiled_sharing.load_code(proportional=True) is None
    assert list(record_states(1, tcp=True)) == expected


@pytest.mark.parametrize(
    ("clock", "settings", "expected"),
    [
        ("wall", {"tcp": True}, [True]),
        ("wall", {"contention": "both", "concurrency": "all"}, [False]),
        ("wall", {}, []),
        ("virtual", {"tcp": True}, []),
    ],
)
def test_a_job_in_real_time_loads_its_code_before_it_starts(
    clock: str, settings: dict[str, Any], expected: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    loaded: list[bool] = []
    monkeypatch.setattr(bandwidth_sharing, "load_code", lambda *, proportional: loaded.append(proportional))
    arm = make_network_arm("divshare", network=star(**settings), run={"clock": clock})
    Emulation(load_workload(compose_job(arm, 1), {}), bytes(8))
    assert loaded == expected


def test_the_code_is_compiled_once_per_machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path))
    assert load_code.__wrapped__(proportional=True) is not None
    assert len([*(tmp_path / "compiled").iterdir()]) == 1
    monkeypatch.setattr(machine_code, "_compile_ir", None)
    assert load_code.__wrapped__(proportional=True) is not None


@pytest.mark.slow
@both_kinds_of_sharing
@pytest.mark.parametrize(
    ("triple", "cpu"),
    [
        ("arm64-apple-darwin", "apple-m1"),
        ("x86_64-pc-windows-msvc-elf", "x86-64"),
        ("x86_64-linux", "haswell"),
    ],
)
def test_no_cpu_fuses_operations_or_calls_a_library(triple: str, cpu: str, tcp: bool) -> None:
    llvm.initialize_all_targets()
    llvm.initialize_all_asmprinters()
    try:
        machine = llvm.Target.from_triple(triple).create_target_machine(cpu=cpu, opt=3)
    except RuntimeError:
        pytest.skip(f"this build of LLVM cannot compile for {triple}")
    assembly = machine.emit_assembly(llvm.parse_assembly(str(RateUpdate(proportional=tcp).module)))
    instructions = {line.split()[0] for line in assembly.splitlines() if line.strip()}
    assert any("div" in name for name in instructions)
    assert not [name for name in instructions if re.match("v?fn?(madd|msub|mla|mls)", name)]
    assert not instructions & {"bl", "blr", "call", "callq"}


@pytest.mark.slow
def test_only_a_large_job_imports_llvm(tmp_path: Path) -> None:
    script = """
import sys
from decentral.messages import MessageInfo
from decentral.network.links import Links
from decentral.network.presets import Star
from decentral.seeding import Seeds

for n, tcp in (40, False), (4, True), (40, True):
    settings = Star(tcp=tcp, contention="both" if tcp else "uplink", concurrency="all", stragglers=n // 2)
    links, arrived = Links(settings.build(n, Seeds(1))), 0
    for i in range(n):
        items = [MessageInfo(j, 999 + i + n * j, j, 0, 0, 0) for j in range(n) if j != i]
        links.put(0, i, items, queue="backlog")
    while arrived < n * (n - 1):
        arrived += len(links.step())
    print("llvmlite" in sys.modules, "torch" in sys.modules)
"""
    environment = os.environ | {"PYTHONPATH": str(ROOT), "DECENTRAL_CACHE": str(tmp_path)}
    printed = subprocess.check_output([sys.executable, "-c", script], env=environment, text=True)
    assert printed.splitlines() == ["False False", "False False", "True False"]
