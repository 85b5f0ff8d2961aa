"""CIFAR's ResNets and augmentation on the test GPU."""

from __future__ import annotations

import pytest

from tests.gpu.machine import COMMON, Machine, read_jobs
from tests.support.image_files import write_cifar10

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]
AUGMENTATION = """
import strict_gpu
import torch
from decentral.training.augmentation import crop_and_flip

def augment(images):
    torch.manual_seed(1)
    return crop_and_flip(images, padding=4, fill=-1.0)

images = torch.rand(8, 3, 32, 32)
on_gpu = images.cuda()
before = strict_gpu.counts()["syncs"]
augmented = augment(on_gpu)
assert strict_gpu.counts()["syncs"] == before
assert augmented.cpu().equal(augment(images))
"""


def test_augmentation_matches_the_cpu_and_never_synchronizes(machine: Machine) -> None:
    machine.run_python("-c", AUGMENTATION)


@pytest.mark.exhaustive(reason="it trains three CIFAR models, twice")
def test_models_match_the_cpu(machine: Machine) -> None:
    write_cifar10(machine.folder / "data")
    machine.variables["DECENTRAL_DATA"] = str(machine.folder / "data")
    data = {"data.name": "cifar10", "data.verify": False, "data.augment": True}
    arms = {model: {"data.model": model} for model in ("gn_lenet", "resnet20", "resnet20_gn")}
    machine.write(arms, COMMON | data | {"nodes": 3, "train.lr": 1e-3, "run.max_rounds": 1})
    on_cpu = read_jobs(machine.run("inline", STRICT_GPU="0"))
    on_gpu = read_jobs(machine.run("processes", "--set", "train.device=cuda"))
    for name in arms:
        assert on_gpu[name].entry["devices"]["localhost"].startswith("cuda:")
        assert on_gpu[name].losses == pytest.approx(on_cpu[name].losses, rel=1e-3)
