"""Tests that a run's final models, loaded as torch modules, match the models that were evaluated."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch

import decentral
from decentral.errors import ConfigError
from decentral.launch.python_api import FinishedRun

MODULE = """
import numpy as np
from torch import nn

from decentral import task

draw = np.random.default_rng(0)
x = (draw.normal(size=(300, 6)) * 3 + 8).astype("float32")  # far from mean 0, variance 1
y = (x[:, 0] > 8).astype(int)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm, self.wide, self.head = nn.BatchNorm1d(6), nn.Linear(6, 6), nn.Linear(6, 2)

    def forward(self, rows):
        return self.head(self.wide(self.norm(rows)).relu())


TASK = task(model=Net, train=(x[:200], y[:200]), test=(x[200:], y[200:]))
"""
DATA: dict[str, dict[str, Any]] = {
    "average": {},
    "local": {"buffers": "local"},
    "recompute": {"buffers": "recompute"},
    "parts": {"exchange": "!wide.*"},
    "means": {"buffers": "recompute"},
}


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FinishedRun]:
    folder = tmp_path_factory.mktemp("own")
    folder.chmod(0o700)
    (folder / "module_of_run.py").write_text(MODULE)
    path = [*sys.path]
    sys.path.append(str(folder))
    experiment = {
        "name": "modules",
        "nodes": 3,
        "topology": "ring",
        "algorithm": "dpsgd",
        "data": {"name": "module_of_run:TASK"},
        "train": {"lr": 0.2, "batch": 8, "local_steps": 4},
        "run": {"max_rounds": 6, "test_after": 6},
        "arm": [{"name": name, "data": data} for name, data in DATA.items()],
    }
    experiment["arm"][-1]["train"] = {"momentum": 0.5, "optimizer_state": "exchange"}
    server = {"name": "fedavg", "clients": 2}
    experiment["arm"].append({"name": "server", "algorithm": server, "data": DATA["recompute"]})
    yield decentral.run(experiment, out=folder, executor="inline", report=False)
    sys.path[:] = path
    del sys.modules["module_of_run"]


@pytest.mark.exhaustive_repeats
@pytest.mark.slow
@pytest.mark.parametrize("arm", [*DATA, "server"])
def test_loaded_module_reproduces_the_logged_metrics(run: FinishedRun, arm: str) -> None:
    from module_of_run import x, y  # type: ignore[import-not-found]

    evaluations = run.logs.evaluations.query("final and arm == @arm").set_index("node")
    assert list(evaluations.index) == ([3] if arm == "server" else [0, 1, 2])
    for node in evaluations.index:
        with torch.no_grad():
            outputs = run.module(arm, seed=1, node=node)(torch.from_numpy(x[200:]))
            loss = torch.nn.functional.cross_entropy(outputs, torch.from_numpy(y[200:]))
        assert float(loss) == pytest.approx(evaluations["test_loss"][node], rel=1e-4)
        assert (outputs.argmax(1).numpy() == y[200:]).mean() == pytest.approx(evaluations["test_acc"][node])


@pytest.mark.slow
def test_task_with_different_settings_refuses_to_load_the_models(run: FinishedRun) -> None:
    from module_of_run import TASK

    def module(arm: str, **settings: Any) -> torch.nn.Module:
        loaded: torch.nn.Module = TASK(**settings).load().module(run.models(arm, 1)[0])
        return loaded

    for arm in ("average", "local", "parts"):
        same = module(arm, **DATA[arm]).state_dict()
        assert all(
            torch.equal(value, same[name]) for name, value in run.module(arm, 1, 0).state_dict().items()
        )
    for arm, settings in [
        ("local", {}),
        ("parts", {}),
        ("average", DATA["local"]),
        ("recompute", {}),
        ("recompute", DATA["recompute"]),
    ]:
        with pytest.raises(ConfigError, match=r"use run\.module\(arm, seed, node\)"):
            module(arm, **settings)
    with pytest.raises(ConfigError, match="node = 3: has no model; use one of 0-2"):
        run.module("average", 1, 3)


def test_warning_names_a_user_module_that_changed_since_the_run(run: FinishedRun) -> None:
    path = run.folder.parent / "module_of_run.py"
    path.write_text(MODULE + "# as it is now\n")
    with pytest.warns(UserWarning, match="module module_of_run in .* has changed since the run started"):
        model = decentral.read(run.folder).module("average", 1, 0)
    path.write_text(MODULE)
    assert np.isfinite(model.norm.running_mean.numpy()).all()
