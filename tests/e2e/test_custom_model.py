"""Custom models and data in a user's folder: the examples of docs/guides/own-model.md and further cases."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import numpy as np
import pytest

from tests.lab.launching import Run
from tests.support.paths import ROOT
from tests.support.user_programs import run_script
from tests.support.waiting import wait_for

PAGE = (ROOT / "docs/guides/own-model.md").read_text(encoding="utf-8")
PERSONALIZATION_PAGE = (ROOT / "docs/guides/personalization.md").read_text(encoding="utf-8")
PRETRAINED_PAGE = (ROOT / "docs/guides/pretrained.md").read_text(encoding="utf-8")
MODULE = (
    "\n".join(re.findall(r"```python\n(.*?)```", PERSONALIZATION_PAGE + PAGE, re.DOTALL))
    + '''
import os
from pathlib import Path

import torch

Path(__file__).with_name(f"{os.getpid()}.imported").touch()

REGRESSION = task(
    model=lambda: nn.Linear(8, 1), train=(x[:1000], x[:1000, 0] * 3), test=(x[1000:], x[1000:, 0] * 3)
)
LOGISTIC = task(model=lambda: nn.Linear(8, 2), train=(x[:1000], y[:1000]), test=(x[1000:], y[1000:]))


class Block(nn.Module):
    """Two convolutions and the way around them."""

    def __init__(self):
        super().__init__()
        self.one, self.two = (nn.Conv2d(4, 4, 3, padding=1, bias=False) for _ in range(2))
        self.norm, self.last = nn.BatchNorm2d(4), nn.BatchNorm2d(4)

    def forward(self, rows):
        return (rows + self.last(self.two(self.norm(self.one(rows)).relu()))).relu()


RESIDUAL = task(
    model=lambda: nn.Sequential(nn.Conv2d(3, 4, 3), Block(), nn.Flatten(), nn.Linear(144, 2)),
    train=(images[:500], bright[:500]),
    test=(images[500:], bright[500:]),
    prepare=lambda batch: batch.permute(0, 3, 1, 2).float() / 255,
)


class Noisy(torch.utils.data.Dataset):
    """Rows that are never the same twice."""

    def __len__(self):
        return 1000

    def __getitem__(self, row):
        return torch.tensor(x[row]).float() + 0.1 * torch.randn(8), int(y[row])


AUGMENTED = task(model=make_model, train=Noisy(), test=(x[1000:], y[1000:]))


class Factors(nn.Module):
    """A rating is the product of a user's and a film's factors."""

    def __init__(self):
        super().__init__()
        self.users, self.films = nn.Embedding(20, 2), nn.Embedding(30, 2)

    def forward(self, pairs):
        return (self.users(pairs[:, 0]) * self.films(pairs[:, 1])).sum(1, keepdim=True)


pairs = np.stack([rng.integers(0, 20, size=1200), rng.integers(0, 30, size=1200)], axis=1)
stars = np.sin(pairs[:, 0]) * np.cos(pairs[:, 1])
RATINGS = task(
    model=Factors,
    train=(pairs[:1000], stars[:1000]),
    test=(pairs[1000:], stars[1000:]),
    owners=(pairs[:1000, 0], pairs[1000:, 0]),
)


def adapted():
    from peft import LoraConfig, get_peft_model

    class Small(nn.Module):
        def __init__(self):
            super().__init__()
            self.embed, self.head = nn.Linear(1, 8), nn.Linear(8, 2)
            self.encoder = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)

        def forward(self, rows):
            return self.head(self.encoder(self.embed(rows[..., None])).flatten(1)[:, :8])

    layers = LoraConfig(r=2, target_modules=["embed", "linear1", "linear2"], modules_to_save=["head"])
    return get_peft_model(Small(), layers)


ADAPTERS = task(model=adapted, train=(x[:1000], y[:1000]), test=(x[1000:], y[1000:]))
'''
)
ADAMW = (
    """train = { lr = 0.01, optimizer = "AdamW", schedule = { name = "CosineAnnealingLR", T_max = 96 } }"""
)
EXCHANGE = 'train.momentum = 0.5\ntrain.optimizer_state = "exchange"'
BY_GROUP = 'partition = "by_group"'
ARMS = {
    # The metric that the averaged model must exceed (accuracy or negative RMSE), and extra settings.
    "TASK": (0.8, ADAMW),
    "LOGISTIC": (0.8, ""),
    "RESIDUAL": (0.8, 'data.partition = "iid"'),
    "RESNET": (0.8, f'data.exchange = "!head.*"\ntrain.drop_last = true\n{EXCHANGE}'),
    "AUGMENTED": (0.8, ""),
    "RATINGS": (-0.9, f'data.exchange = "films.*"\ndata.{BY_GROUP}\ntrain.lr = 1.0'),
    "ADAPTERS": (0.6, 'train = { lr = 0.01, optimizer = "Adam", clip_norm = 1.0 }'),
    "REGRESSION": (-0.5, 'data.partition = "iid"'),
}
SMALL = ("nodes=4", "algorithm.recipients=2", "run.max_rounds=12", "run.test_after=6", "checkpoint.every=4")


def test_first_example_takes_at_most_25_lines() -> None:
    first = [re.findall(rf"```{kind}\n(.*?)```", PAGE, re.DOTALL)[0] for kind in ("python", "toml")]
    lines = [line for line in "".join(first).splitlines() if line and not line.startswith("#")]
    assert len(lines) + len(["decentral run my.toml"]) <= 25


@pytest.mark.exhaustive(reason="it trains each model of the manual twice, including one with peft")
@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore")  # peft's warnings are not under test
@pytest.mark.linux
def test_custom_models_match_inline_on_processes_and_after_a_kill(tmp_path: Path) -> None:
    pytest.importorskip("peft")
    experiment = next(iter(re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)))
    experiment += "".join(
        f'[[arm]]\nname = "{name}"\ndata.name = "my_file:{name}"\n{settings}\n'
        for name, (_, settings) in ARMS.items()
    )
    results = {}
    for executor in ("inline", "processes"):
        folder = tmp_path / executor
        folder.mkdir(mode=0o700)
        (folder / "my_file.py").write_text(MODULE, encoding="utf-8")
        arguments = [argument for setting in SMALL for argument in ("--set", setting)]
        with Run(folder, experiment, "--executor", executor, *arguments) as run:
            if executor == "processes":
                wait_for("a checkpoint", lambda: list(run.run_folder.glob("*/seed-1/checkpoints/*")), 300)
                os.kill(run.launcher.pid, signal.SIGKILL)
                run.process.wait()
                resumed = run.resume("--no-report")
                assert resumed.returncode == 0, resumed.stdout
            assert run.wait_for_exit(400) in {0, -signal.SIGKILL}, run.output
            results[executor] = run.results
    assert results["inline"] == results["processes"]
    for arm, (threshold, _) in ARMS.items():
        last = results["inline"][arm][1][-1]
        assert last.get("test_acc", -last.get("test_rmse", 0)) > threshold, arm
    heads = np.stack([np.load(path) for path in sorted(run.run_folder.glob("RESNET/*/models/*.npy"))])[
        :, -19:
    ]
    assert len(np.unique(heads[:, :18], axis=0)) == 4


FINE_TUNING = """
import decentral as dc

settings = {"nodes": 2, "algorithm": {"name": "divshare", "recipients": 1}, "data": {"name": "adapted:TASK"}}
rounds = {"evaluate": {"samples": 20}, "run": {"max_rounds": 3, "test_after": 3}}
experiment = {"name": "adapted", **settings, "fragments.count": 1, "train": dict(TRAIN), **rounds}
run = dc.run(experiment, executor="inline", report=False, out="runs")
assert run.summary["node_avg"].min() > 0.2, run
vector = run.models("divshare", seed=1)[0]
assert len(vector) == 155_146
run.module("divshare", seed=1, node=0).model.save_pretrained("adapter")
"""


@pytest.mark.exhaustive(reason="it downloads a pretrained model and fine-tunes it")
@pytest.mark.timeout(900)
def test_the_pretrained_example_learns(tmp_path: Path) -> None:
    """Only this example's code block is marked ``py``, because the others need no download."""
    for package in ("transformers", "peft"):
        pytest.importorskip(package, reason=f"{package} is not installed")
    from huggingface_hub import close_session, snapshot_download

    (example,) = re.findall(r"```py\n(.*?)```", PRETRAINED_PAGE, re.DOTALL)
    (model,) = re.findall(r'from_pretrained\("(.*?)"', example)
    try:
        snapshot_download(model, allow_patterns=["config.json", "model.safetensors"])
    except OSError as error:
        pytest.skip(f"{model} cannot be downloaded: {error}")
    finally:
        close_session()
    (tmp_path / "adapted.py").write_text(example, encoding="utf-8")
    (train,) = re.findall(r"`train = \{ (.*?) \}`", PRETRAINED_PAGE)
    result = run_script(tmp_path, FINE_TUNING.replace("TRAIN", train))
    assert result.returncode == 0, result.stderr
    assert (tmp_path / "adapter" / "adapter_model.safetensors").exists()
