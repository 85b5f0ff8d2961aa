"""Stored runs whose model is now trained differently: they restart or open, and never continue wrongly."""

import json

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import prune

import decentral
from decentral import task
from tests.regression.runs import rewind
from tests.support.user_programs import call_in_this_process

pytestmark = pytest.mark.timeout(400)
MODEL = """
import numpy as np
from torch import nn
from torch.nn.utils import prune

from decentral import task

x = np.random.default_rng(0).normal(size=(100, 8))
y = (x[:, 0] > 0).astype(int)


def model():
    layer = nn.Linear(8, 2)
    {line}
    return layer


TASK = task(model=model, train=(x, y), test=(x, y){more})
"""
EXPERIMENT = """
name = "changed"
nodes = 2
algorithm = "dpsgd"
topology = "complete"
data = { name = "changed_model:TASK", partition = "iid" }
train = { lr = 0.1, batch = 10, local_steps = 3, momentum = 0.9 }
run = { max_rounds = 10, test_after = 2 }
checkpoint.every = 4
"""
CHANGES = {
    "a different training engine": {"line": "layer.weight.register_hook(lambda gradient: gradient / 2)"},
    "18 values": {"line": "prune.l1_unstructured(layer, 'weight', 0.5)"},
    "evaluated with acc": {
        "more": ", metrics={'mean': lambda outputs, _: outputs.mean()}, higher_is_better=True"
    },
}


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("reason", CHANGES)
def test_a_job_restarts_if_its_checkpoint_does_not_fit(reason, tmp_path):
    """An edit of the model stands in for what an earlier release missed in it."""

    def write_model(line="", more=""):
        (tmp_path / "changed_model.py").write_text(MODEL.format(line=line, more=more))

    def run(out):
        call_in_this_process(
            tmp_path, "run", "changed.toml", "--executor=inline", "--no-report", f"--out={out}"
        )
        return next((tmp_path / out).iterdir())

    (tmp_path / "changed.toml").write_text(EXPERIMENT)
    write_model()
    stored = run("stored")
    rewind(stored, ["dpsgd"])
    write_model(**CHANGES[reason])
    assert reason in call_in_this_process(tmp_path, "resume", stored, "--current-code", "--no-report")
    resumed, fresh = (decentral.read(each).models("dpsgd", 1) for each in (stored, run("fresh")))
    np.testing.assert_array_equal([*resumed.values()], [*fresh.values()])
    assert len([*stored.glob("dpsgd/seed-1/before-*/nodes")]) == 1
    assert json.loads((stored / "manifest.json").read_text())["state"] == "done"


@pytest.mark.slow
def test_a_released_model_without_its_pruning_mask_opens_with_the_mask_of_seed_0():
    def model():
        return prune.l1_unstructured(nn.Linear(8, 2), "weight", 0.5)

    data = np.eye(8), np.arange(8) % 2
    module = task(model=model, train=data, test=data)().load().module(np.arange(18, dtype=np.float32))
    with torch.random.fork_rng():
        torch.manual_seed(0)
        assert torch.equal(module.weight_mask, model().weight_mask)
    assert nn.utils.parameters_to_vector(module.parameters()).tolist() == list(range(18))
