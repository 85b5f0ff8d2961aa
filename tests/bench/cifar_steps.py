"""Time CIFAR-10 steps in turns with PyTorch and a release: ``python -m tests.bench.cifar_steps 6dd9d6b8``.

Each version runs in its own process on one thread. A figure is the median ratio of the CPU times. The PyTorch
loop uses channels-last tensors. The script needs CIFAR-10.
"""

import argparse
import ctypes
import os
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import numpy as np
import torch

from decentral.launch.experiment import registry
from decentral.launch.experiment.schema import DataSettings
from decentral.training.interfaces import Sgd

ROOT = Path(__file__).parents[2]
ROWS = {
    "GN-LeNet: step / PyTorch loop": ("train gn_lenet 8", "here", "torch_train gn_lenet 8"),
    "GN-LeNet: evaluation / PyTorch loop": ("evaluate gn_lenet 8", "here", "torch_evaluate gn_lenet 8"),
    "GN-LeNet: step with data.augment / without": ("train gn_lenet 8 augment", "here", "train gn_lenet 8"),
    "a user's ResNet-20: step / earlier step": ("train engines:build_resnet20 32", "earlier", None),
    "built-in ResNet-20: step / earlier step": ("train resnet20 32", "earlier", None),
    "GN-LeNet: step / earlier step": ("train gn_lenet 8", "earlier", None),
}
"""For each row, the measured case, and the version and case with which it is compared."""
MALLOC_OPTIONS = {-1: 1 << 28, -2: 1 << 26, -3: 1 << 25}
"""The options of a run, from which the PyTorch loop gains too."""


@cache
def prepare_case(kind, model, batch, augment=None):
    """Return a function that trains on 128 samples, or evaluates them."""
    task = registry.build("task", DataSettings(name="cifar10", model=model, augment=bool(augment)), {}).load()
    x = task.initial(1)
    batch = int(batch)
    if kind == "evaluate":
        return lambda: task.evaluate(x, "test", np.arange(128))
    if kind == "train":
        learner = task.learner(np.arange(832), Sgd(0.001, batch))
        learner.x[:] = x
        rng = np.random.default_rng(0)
        return lambda: learner.train(128 // batch, rng)
    module = task.module(x).to(memory_format=torch.channels_last)
    images = torch.randn(32, 3, 32, 32).contiguous(memory_format=torch.channels_last)
    parameters = [*module.parameters()]

    def train():
        for _ in range(128 // batch):
            module.zero_grad()
            torch.nn.functional.cross_entropy(module(images[:batch]), torch.arange(batch) % 10).backward()
            with torch.no_grad():
                torch._foreach_add_(parameters, [each.grad for each in parameters], alpha=-0.001)

    return train if kind == "torch_train" else torch.no_grad()(lambda: [module(images) for _ in range(4)])


def serve():
    """Answer each case on the standard input with its CPU seconds."""
    torch.set_num_threads(1)
    for option in MALLOC_OPTIONS.items():
        ctypes.CDLL(None).mallopt(*option)
    for line in sys.stdin:
        function = prepare_case(*line.split())
        start_s = time.process_time()
        function()
        print(time.process_time() - start_s, flush=True)


def main():
    """Print one ratio per row."""
    from tests.bench.against import check_out  # The processes that measure lack this package.

    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument("--seconds", type=float, default=5.0, help="the CPU time per row")
    options = parser.parse_args()
    with ExitStack() as stack:
        trees = {"here": ROOT, "earlier": stack.enter_context(check_out(options.commit))}
        processes = {}
        for version, tree in trees.items():
            environment = os.environ | {"PYTHONPATH": str(tree)}
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            process = subprocess.Popen([sys.executable, __file__, "--serve"], env=environment, **pipes)
            processes[version] = stack.enter_context(process)

        def measure(version, case):
            print(case, file=processes[version].stdin, flush=True)
            return float(processes[version].stdout.readline())

        for row, (case, version, other) in ROWS.items():
            pairs = []
            while len(pairs) < 4 or np.sum(pairs) < options.seconds:
                pairs.append((measure("here", case), measure(version, other or case)))
            print(f"{row}: {statistics.median(own / theirs for own, theirs in pairs[1:]):.2f}", flush=True)


if __name__ == "__main__":
    serve() if "--serve" in sys.argv else main()
