"""The examples and the manual's algorithms learn with BatchNorm, and average its statistics plainly.

The model normalizes its inputs first, so these statistics do not depend on the weights. They must therefore
equal those of a built-in algorithm that averages the same batches, or approach those of the data.
"""

import re
import shutil
from contextlib import chdir

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError
from tests.support.easy_tasks import INPUTS
from tests.support.paths import ROOT
from tests.support.tiers import mark_exhaustive

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FEATURES = 16
RING = {"topology": "ring"}
CLIQUES = {"topology": {"name": "d_cliques:DCliques", "size": 2, "swaps": 5}}
ONE_STEP = {"train.local_steps": 1, "run.max_rounds": 120}
CASES = {
    "fedavgm": ({"name": "fedavgm:FedAvgM", "momentum": 0.5}, {}, "fedavg"),
    "server_fedprox": ("server_fedprox:FedProx", {}, "fedavg"),
    "scaffold": ("scaffold:Scaffold", {}, "fedavg"),
    "my_algorithm": ("my_algorithm:Push", {}, None),
    "push": ("push:Push", {}, None),
    "gossip": ("gossip:Push", {}, None),
    "my_muffliato": ({"name": "my_muffliato:Muffliato", "noise_std": 0.003, "gossip_steps": 3}, RING, None),
    "fedprox": ({"name": "fedprox:FedProx", "mu": 1.0}, RING, "dpsgd"),
    "dfedsam": ("dfedsam:DFedSam", RING, "dpsgd"),
    "quasi_global_momentum": ("quasi_global_momentum:QuasiGlobalMomentum", RING, "dpsgd"),
    "powergossip": ("powergossip:PowerGossip", RING, "dpsgd"),
    "deepsqueeze": ("deepsqueeze:DeepSqueeze", RING, "dpsgd"),
    "d_cliques": ("d_cliques:CliqueAveraging", CLIQUES, "dpsgd"),
    "cross_gradient": ({"name": "cross_gradient:CrossGradient", "beta": 0.5}, RING | ONE_STEP, None),
    "cmfd": ("cmfd:Cmfd", RING | {"data.public_samples": 32}, None),
    "teacher": ("teacher:Teacher", RING, None),
    "pens": ({"name": "pens:Pens", "selection_rounds": 5}, {}, None),
    "fedbuff": ({"name": "fedbuff:FedBuff", "concurrency": 4, "buffer": 2}, {"run.max_rounds": 60}, None),
    "coordinated_pulls": ("coordinated_pulls:CoordinatedPulls", {}, None),
    "loops": ("loops:Mosaic", RING | {"fragments.count": 3}, "mosaic"),
    "deadline": ({"name": "deadline:Mosaic", "deadline_s": 1000.0}, RING | {"fragments.count": 3}, None),
    "divshare_measured": (
        {"name": "divshare_measured:MeasuredReceivers", "recipients": 2},
        {"fragments.count": 3},
        None,
    ),
    "divshare_most_changed": (
        {"name": "divshare_most_changed:MostChangedFirst", "recipients": 2},
        {"fragments.count": 3},
        None,
    ),
}
"""For each module, the algorithm, its further settings, and a built-in algorithm with the same statistics."""
SERVER_STEP = "server.apply(self.momentum * kept.velocity)"


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder with the examples, and with each algorithm that the manual shows."""
    folder = tmp_path_factory.mktemp("statistics")
    for path in ROOT.glob("examples/*/*.py"):
        shutil.copy(path, folder)
    for page in ROOT.glob("docs/**/*.md"):
        for name, source in re.findall(
            r"```python\n# (\w+\.py)\n(.*?)```", page.read_text("utf-8"), re.DOTALL
        ):
            if ".rounds()" in source or "(FedAvg)" in source:
                (folder / name).write_text(source, encoding="utf-8")
    shutil.copy(ROOT / "launch/templates/my_algorithm.py.txt", folder / "my_algorithm.py")
    others = {"dp_sgd", "argus", "fedproto", "baselines", "two_architectures"}  # They need other models.
    assert {path.stem for path in folder.iterdir()} == {*CASES, *others}
    return folder


def run_arms(folder, arms, seeds=(1,)):
    experiment = {
        "name": "statistics",
        "nodes": 4,
        "seeds": [*seeds],
        "data": {"name": "tests.support.easy_tasks:NORMALIZED_INPUTS", "partition": "iid"},
        "train": {"lr": 0.05, "batch": 16, "local_steps": 4},
        "run": {"max_rounds": 30},
        "arm": arms,
    }
    with chdir(folder):
        return decentral.run(experiment, executor="inline", out=folder / "runs", report=False)


def read_statistics(run, arm):
    return np.stack([x[: 2 * FEATURES] for x in run.models(arm, 1).values()])


def assert_learns(run, arm):
    assert run.logs.evaluations.query("final and arm == @arm")["score"].min() > 0.95, arm
    variances = read_statistics(run, arm)[:, FEATURES:]
    np.testing.assert_allclose(variances.mean(axis=0), INPUTS.var(axis=0), rtol=0.25, atol=0.01)


@pytest.mark.parametrize("name", mark_exhaustive(CASES, except_for=["fedavgm"]))
def test_statistics_are_plain_averages(folder, name, capfd):
    algorithm, tables, reference = CASES[name]
    arms = [{"name": name, "algorithm": algorithm, **tables}]
    if reference is not None:
        arms.append({"name": "plain", "algorithm": reference, **tables})
    run = run_arms(folder, arms)
    assert_learns(run, name)
    if reference is not None:
        np.testing.assert_allclose(read_statistics(run, name), read_statistics(run, "plain"), atol=1e-6)
    if name != "my_muffliato":  # Its privacy noise must cover the statistics too.
        assert "running variance" not in "".join(capfd.readouterr())


def test_dp_sgd_refuses_statistics_that_would_reveal_the_samples(folder):
    with pytest.raises(ConfigError, match="running statistics would get no noise"):
        run_arms(folder, [{"name": "private", "algorithm": "dp_sgd:DpSgd", **RING}])


def test_momentum_on_the_statistics_learns_and_gets_one_warning(folder, capfd):
    source = (folder / "fedavgm.py").read_text(encoding="utf-8")
    assert SERVER_STEP in source
    source += "\nFedAvgM.handles_statistics = True\n"
    (folder / "overshooting.py").write_text(source, encoding="utf-8")
    algorithm = {"name": "overshooting:FedAvgM", "momentum": 0.5}
    run = run_arms(folder, [{"name": "overshooting", "algorithm": algorithm, "train.local_steps": 8}], (1, 2))
    assert_learns(run, "overshooting")
    assert "".join(capfd.readouterr()).count("made a running variance negative") == 1


CLIPPING = """
from dataclasses import dataclass
import numpy as np
from decentral.nodes.fedavg import FedAvg

@dataclass(frozen=True, kw_only=True)
class Clipping(FedAvg):
    def update_server(self, server, received, kept):
        changes = [message.values - server.x for message in received]
        server.apply(np.mean([each / max(100 * np.linalg.norm(each), 1) for each in changes], axis=0))
"""


def test_adversaries_cannot_bypass_a_server_rule_through_the_statistics(folder, capfd):
    """The rule moves the model by at most 0.01 in a round, and the running means start at zero."""
    (folder / "clipping.py").write_text(CLIPPING, encoding="utf-8")
    honest = {"name": "honest", "algorithm": "clipping:Clipping", "run.max_rounds": 3}
    attacked = honest | {"name": "attacked", "adversaries": {"count": 1, "attack": "sign_flip"}}
    run = run_arms(folder, [honest, attacked])
    lengths = {arm: np.linalg.norm(read_statistics(run, arm)[0, :FEATURES]) for arm in ("honest", "attacked")}
    assert lengths["attacked"] <= 0.03 < lengths["honest"]
    output = " ".join("".join(capfd.readouterr()).split())
    assert output.count("FedAvg replaces BatchNorm's running statistics") == 1
    assert output.count("with adversaries, update_server also sets") == 1
