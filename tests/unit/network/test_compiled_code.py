"""numba's code gives the same bits as Python, is compiled once, and is loaded only where it is needed."""

import os
import subprocess
import sys

import pytest

from decentral import INFINITE_NS
from decentral.checkpoint.file_format import decode, encode
from decentral.network import bandwidth_sharing, packets
from decentral.network.links import Links
from decentral.network.presets import Star
from decentral.seeding import Seeds
from tests.support.bandwidth_cases import random_model, run_random_traffic
from tests.support.paths import ROOT
from tests.support.scripted_nodes import make_message_info

SHARED_LINKS = {"contention": "both", "concurrency": "all"}


def use_python(monkeypatch):
    monkeypatch.setattr(packets, "load_packet_code", lambda: None)
    monkeypatch.setattr(bandwidth_sharing, "load_sharing_code", lambda: None)


def finish(links):
    arrivals = []
    while links.next_event()[0] < INFINITE_NS:
        arrivals += links.step(until_ns=INFINITE_NS)
    return arrivals


@pytest.mark.parametrize(
    "settings", [{}, {"tcp": True}, {"tcp": True, "queue_ms": 1.0, "loss": 0.1, "jitter_ms": 3.0}], ids=str
)
def test_python_gives_the_same_bits(settings, monkeypatch):
    def play():
        models = [random_model(seed, **SHARED_LINKS, **settings) for seed in range(20)]
        return [run_random_traffic(Links(model), seed) for seed, model in enumerate(models)]

    assert packets.load_packet_code() is not None
    compiled = play()
    assert all(compiled)
    use_python(monkeypatch)
    assert play() == compiled


def start_traffic(tcp):
    links = Links(random_model(1, tcp=tcp, loss=0.05, **SHARED_LINKS))
    for sender in range(5):
        items = [make_message_info((sender + k) % 5, 30_000 * k, k) for k in range(1, 5)]
        links.put(0, sender, items, queue="backlog")
    return links


@pytest.mark.parametrize("tcp", [True, False])
def test_python_continues_a_checkpoint_of_the_compiled_code(tcp, monkeypatch):
    links = start_traffic(tcp)
    for _ in range(200 if tcp else 5):
        links.step()
    saved = b"".join(encode(links.state()))
    expected = finish(links)
    assert len(expected) > 10
    use_python(monkeypatch)
    resumed = Links(links.model)
    resumed.restore(decode(saved))
    assert finish(resumed) == expected


def test_running_ahead_gives_the_arrivals_of_single_steps():
    links = start_traffic(tcp=True)
    arrivals = []
    while links.next_event()[0] < INFINITE_NS:
        arrivals += links.step()
    assert len(arrivals) == 20
    assert finish(start_traffic(tcp=True)) == arrivals


def test_an_idle_connection_keeps_at_most_300_bytes():
    nodes = 100
    links = Links(Star(tcp=True, **SHARED_LINKS).build(nodes, Seeds(1)))
    growing = "connections", "parcels", "bursts", "events"

    def count_bytes():
        tables = links._packets._tables
        used = (tables.counters[0][name] * getattr(tables, name).itemsize for name in growing)
        return sum(used) + tables.slots.nbytes + tables.delivered.nbytes  # Unused rows take no memory.

    before = count_bytes()
    for offset in range(1, nodes):
        for sender in range(nodes):
            item = make_message_info((sender + offset) % nodes, 4000, offset)
            links.put(links.now_ns, sender, [item], queue="backlog")
        finish(links)
    assert count_bytes() - before <= 300 * nodes * (nodes - 1)


SEND = """
import sys
from decentral.messages import MessageInfo
from decentral.network.links import Links
from decentral.network.presets import Star
from decentral.seeding import Seeds

def send(**settings):
    links = Links(Star(**settings).build(2, Seeds(1)))
    links.put(0, 0, [MessageInfo(1, 9999, 0, 0, 0, 0)], queue="backlog")
    while not links.step():
        pass

from decentral.network import jit
compile_again = jit._compile
jit._compile = lambda *arguments: print("compiled") or compile_again(*arguments)
send()
assert "numba" not in sys.modules
send(contention="both", concurrency="all")
"""


def send_in_new_process(cache, **variables):
    environment = os.environ | {"PYTHONPATH": str(ROOT), "DECENTRAL_CACHE": str(cache)} | variables
    output = subprocess.check_output([sys.executable, "-c", SEND], env=environment, text=True)
    return output.strip() or "loaded"


@pytest.mark.slow
@pytest.mark.linux
def test_the_cache_is_used_only_while_it_is_intact_private_and_of_this_processor(tmp_path):
    assert send_in_new_process(tmp_path, NUMBA_CPU_NAME="generic") == "compiled"
    (foreign,) = (tmp_path / "compiled").iterdir()
    assert send_in_new_process(tmp_path) == "compiled"
    assert not [*(ROOT / "decentral").rglob("*.nbi")]
    (code,) = {*(tmp_path / "compiled").iterdir()} - {foreign}
    code.write_bytes(foreign.read_bytes())
    assert send_in_new_process(tmp_path) == "compiled"
    assert send_in_new_process(tmp_path) == "loaded"
    code.chmod(0o666)
    assert send_in_new_process(tmp_path) == "compiled"
