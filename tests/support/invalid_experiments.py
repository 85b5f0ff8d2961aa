"""A valid base experiment, and a list of mistakes that each make it invalid."""

from __future__ import annotations

import re
from dataclasses import dataclass

COMPONENTS_MODULE = "tests.support.example_parts"
BASE = f"""
name = "base"
nodes = 16
seeds = [1, 2]
algorithm = "mosaic"
topology = {{ name = "regular", degree = 4 }}
fragments = {{ count = 2 }}
[data]
name = "{COMPONENTS_MODULE}:Line"
partition = {{ name = "dirichlet", alpha = 0.5 }}
[train]
lr = 0.05
batch = 8
local_steps = 8
[run]
max_rounds = 60
[[arm]]
name = "first"
[[arm]]
name = "second"
"""


@dataclass(frozen=True)
class Mistake:
    """One mistake in ``BASE``, and the text that the error message must contain.

    Args:
        id: a short description, used as the test ID.
        key: the key path that the message must name.
        value: the value that the message must show.
        overrides: ``--set`` flags that introduce the mistake.
        old: a regular expression for the text of ``BASE`` to replace with ``new``.
        new: the replacement. If ``old`` is empty, this text is appended to the file.
        step: text that the advice at the end of the message must contain.
        rates: content of the file ``rates.json`` next to the experiment.
    """

    id: str
    key: str
    value: str
    overrides: tuple[str, ...] = ()
    old: str = ""
    new: str = ""
    step: str = ""
    rates: str = ""

    def text(self) -> str:
        """Return the text of the experiment file with the mistake."""
        if not self.old:
            return BASE + self.new
        changed, count = re.subn(self.old, lambda _: self.new, BASE, count=1)
        assert count == 1
        return changed


def make_override_mistake(
    id: str, assignment: str, key: str = "", value: str = "", step: str = ""
) -> Mistake:
    """Return a mistake in a ``--set`` flag. ``key`` and ``value`` default to the sides of ``assignment``."""
    left, _, right = assignment.partition("=")
    return Mistake(id, key or left, value or right, (assignment,), step=step)


def make_star_mistake(id: str, setting: str, step: str = "") -> Mistake:
    """Return a mistake in a setting of the ``star`` network."""
    left, _, right = setting.partition("=")
    return Mistake(id, f"network.{left}", right, ("network=star", f"network.{setting}"), step=step)


def make_network_file_mistake(id: str, rates: str, value: str, step: str = "") -> Mistake:
    """Return a mistake in a bandwidth and latency file for 4 nodes. The message must contain ``value``."""
    overrides = ("nodes=4", "topology.degree=2", "network={name='file', path='rates.json'}")
    return Mistake(id, "network.path", value, overrides, step=step, rates=rates)


INVALID_SETTINGS = """
nodes=16.0 name=3 nodes=1 nodes=0 seeds=[] name="..." name=""
train.batch=true train.lr=true train.lr=nan train.lr=-0.1 train.batch=0 train.local_steps=0
train.momentum=1.0 train.weight_decay=-1
run.save_models=1 run.max_rounds=[1] run.liveness_timeout_s=-1 run.liveness_timeout_s=-inf run.max_rounds=0
run.test_after=0 run.init="commom" run.init="perturb()" run.init="perturb(0)" run.init="perturb(1.2.3)"
run.time_limit_s=0 run.time_limit_s=-800.0 run.time_limit_s=inf run.time_limit_s="800s"
data.rows=2024-01-01 data.partition.alpha=0 data.partition.alpha=nan data.validation=1.0
topology.dynamic=3 topology.degree=0
fragments.count=0
compute.time_per_round=0 compute.time_per_round=inf compute.time_per_round=-1.5 compute.time_per_round=true
compute.recipients=0 compute.slow_nodes=-1 compute.slow_factor=0.5 compute.jitter=-0.1
compute.jitter=1.0 compute.match_comm="calibrate" compute.slow_which="randon"
evaluate.scope=local evaluate.scope="node" evaluate.split="tset" evaluate.samples=0 run.clock="real"
run.failure_deadline_s=5.0 seeds=1 network=3 algorithm=3 fragments.k=1 target=0
"""
INVALID_STAR_SETTINGS = """
fast_mbps=-60.0 fast_mbps=inf fast_mbps=nan fast_mbps="60Mbps" latency_ms=inf jitter_ms=-0.5 stragglers=-1
stragglers=0.5 straggler_factor=0.2 sd_mbps=-0.5 concurrency="some" concurrency=1.5 overhead_bytes=-600
overhead_ms=-1 loss=-0.1 loss=1.0 message_loss=1.0 fast_mbps=0 latency_ms=-1 concurrency=0 abort_on_flush=1
which="frist" contention="uplnk" straglers=8
"""
"""Invalid settings of the ``star`` network. Each is tested alone; the message must name key and value."""

MISTAKES = [
    *(make_override_mistake(each, each) for each in INVALID_SETTINGS.split()),
    *(make_star_mistake(each, each) for each in INVALID_STAR_SETTINGS.split()),
    # unknown keys
    make_override_mistake("unknown key at the top", "topolgy=1", step="did you mean topology?"),
    make_override_mistake("key of another table", "lr=1", step="did you mean train.lr?"),
    make_override_mistake(
        "unknown key in train", "train.local_step=1", step="did you mean train.local_steps?"
    ),
    make_override_mistake(
        "unknown key of the topology", "topology.degre=1", step="did you mean topology.degree?"
    ),
    make_override_mistake(
        "unknown key of the partitioner", "data.partition.aplha=1", step="data.partition.alpha"
    ),
    make_override_mistake(
        "name of the paper",
        'algorithm={name="divshare", recipients=4, omega=0.1}',
        "algorithm.omega",
        "0.1",
        "fragments.count to ceil(1 / Omega)",
    ),
    Mistake("unknown key in an arm", "trian", "{lr = 1}", new="trian.lr = 1", step="did you mean train?"),
    Mistake("seeds of one arm", "arm.seeds", "[1]", new="seeds = [1]", step="top of the file"),
    Mistake("settings of another part", "topology.degree", "4", old='"regular"', new='"ring"', step="remove"),
    make_override_mistake("injected setting", "topology.n=4", step="set nodes"),
    # wrong types
    make_override_mistake("string for an integer", 'nodes="16"', step="remove the quotes"),
    make_override_mistake("table for a number", "nodes.count=3", "nodes", "{count = 3}"),
    make_override_mistake("number for a table", "train=3", step="lr = 0.05, batch"),
    make_override_mistake("string among seeds", 'seeds=[1, "2"]', "seeds[1]", '"2"'),
    Mistake(
        "arm is one table",
        "arm",
        "{name = ",
        old=r"(?s)\[\[arm\]\].*",
        new='[arm]\nname = "x"',
        step="[[arm]]",
    ),
    # impossible values
    Mistake(
        "odd sum of degrees", "topology: regular", "degree=3", ("nodes=15", "topology.degree=3"), step="use"
    ),
    make_override_mistake("degree beyond the nodes", "topology.degree=16", "topology: regular", "degree=16"),
    make_override_mistake("more fragments than parameters", "fragments.count=11", step="use fewer fragments"),
    make_override_mistake("a map that leaves fragments empty", "fragments.count=9", step='map = "global"'),
    make_override_mistake(
        "unknown fragment map", 'fragments.map="per_tenor"', step="did you mean per_tensor?"
    ),
    make_override_mistake(
        "fragments of whole models", "algorithm=epidemic", "fragments.count", "2", step="1 fragment"
    ),
    make_override_mistake("validation without rows", "evaluate.split=validation", step="data.validation"),
    make_override_mistake(
        "local steps and epochs", "train={local_steps = 1, full_epochs = 2}", "train.full_epochs", "2"
    ),
    make_override_mistake("repeated seeds", "seeds=[1, 2, 1]"),
    make_override_mistake("accuracy above one", "target=2", step="use for example 0.8"),
    Mistake(
        "distance of zero",
        "target",
        "0",
        ("target=0.0", "data={name='quadratic'}", "fragments.count=1"),
        step="1.25",
    ),
    # arm names
    Mistake("arm name with a line break", "arm.name", r'"a\nb"', old='"second"', new=r'"a\nb"'),
    Mistake("two arms of one name", "arm.name", '"first"', old='"second"', new='"first"'),
    # components
    make_override_mistake(
        "unknown algorithm", 'algorithm="mosiac"', "algorithm.name", step="did you mean mosaic?"
    ),
    make_override_mistake(
        "missing data", "data.present=false", "data: line", "points.csv", step="data folder"
    ),
    # the network
    make_override_mistake(
        "rates of the ideal network", "network={name='ideal', mode='pair'}", "network.mode", '"pair"'
    ),
    Mistake(
        "more stragglers than nodes",
        "network: star",
        "stragglers=17",
        ("network=star", "network.stragglers=17"),
        step="at most 16",
    ),
    make_star_mistake(
        "lost messages that would stop a synchronous algorithm", "message_loss=0.1", step="asynchronous"
    ),
    make_override_mistake(
        "absent file of rates", "network={name='file', path='no.json'}", "network.path", '"no.json"'
    ),
    make_network_file_mistake("a matrix for 2 of 4 nodes", "0,1\n1,0", "has 2 nodes", step="nodes = 2"),
    make_network_file_mistake("file of rates is a list", "[1]", "[1]", step="uplink_mbps"),
    make_network_file_mistake("file of no rates", "{}", "not a table of bandwidths"),
    make_network_file_mistake(
        "unknown key in a file of rates", '{"uplnk_mbps": 1}', '"uplnk_mbps"', "did you mean uplink_mbps"
    ),
    make_network_file_mistake(
        "a rate of zero in a file", '{"downlink_mbps": [1, 1, 0, 1]}', "downlink_mbps[2] = 0"
    ),
    make_network_file_mistake(
        "a string among rates", '{"uplink_mbps": [1, "1", 1, 1]}', 'uplink_mbps[1] = "1"'
    ),
    make_network_file_mistake(
        "matrix not square",
        f'{{"pair_mbps": [{", ".join(["[1, 1, 1]"] * 4)}]}}',
        "pair_mbps has 4 x 3 entries",
    ),
    make_network_file_mistake(
        "row that is no list",
        '{"latency_ms": [[0, 1, 1, 1], 1, 2, 3]}',
        "latency_ms has 4 entries instead of 4 x 4",
    ),
    # stop conditions and compute time
    make_override_mistake("time limit before the first round ends", "run.time_limit_s=0.5", step="longer"),
    make_override_mistake("unknown time per round", 'compute.time_per_round="match_com"', step="match_comm"),
    make_override_mistake(
        "time of an ideal network to match",
        "compute.time_per_round=match_comm",
        step="compute.time_per_round = 1.0",
    ),
    Mistake(
        "more recipients than others",
        "compute.recipients",
        "16",
        ("compute.recipients=16", "compute.time_per_round=match_comm"),
        step="at most 15",
    ),
    make_override_mistake("more slow nodes than nodes", "compute.slow_nodes=17", step="at most 16"),
    # algorithms and what they need
    make_override_mistake(
        "a graph that no arm can use",
        f"algorithm={COMPONENTS_MODULE}:Rumor",
        "topology",
        '"regular"',
        "remove the topology, or give your class a field",
    ),
    Mistake(
        "a graph that its own arm cannot use",
        "topology",
        '"regular"',
        (f"arm.second.algorithm={COMPONENTS_MODULE}:Rumor", "arm.second.topology.dynamic=true"),
        step="remove",
    ),
    Mistake(
        "more recipients than others in an algorithm",
        "algorithm.recipients",
        "16",
        (
            f'arm.second.algorithm={{name="{COMPONENTS_MODULE}:Rumor", recipients=16}}',
            "arm.second.topology=none",
        ),
        step="at most 15",
    ),
    Mistake(
        "odd number of nodes for two roles",
        "algorithm: rumor",
        "n=15",
        ("nodes=15", f"arm.second.algorithm={COMPONENTS_MODULE}:Rumor", "arm.second.topology=none"),
        step="n = 16",
    ),
    Mistake(
        "a volume that nobody knows",
        "compute.recipients",
        "(not set)",
        (
            f"algorithm={COMPONENTS_MODULE}:Whisper",
            "fragments.count=1",
            "network=star",
            "compute.time_per_round=match_comm",
        ),
        old=r"topology = \{.*?\}\n",
        step="recipients = 4",
    ),
    # the file and the flags
    Mistake("no TOML", "experiment", "line 3", old="nodes = 16", new="nodes 16", step="correct that line"),
    Mistake("a key twice", "experiment", "line 4", old="seeds", new="nodes = 2\nseeds", step="write it once"),
    Mistake("flag without =", "--set", '"train.lr"', overrides=("train.lr",), step="train.lr=0.05"),
    Mistake(
        "flag for no arm", "--set arm.third", "{nodes = 4}", overrides=("arm.third.nodes=4",), step="first"
    ),
    Mistake("flag for an arm alone", "--set", '"arm.first=3"', overrides=("arm.first=3",), step="train.lr"),
]
