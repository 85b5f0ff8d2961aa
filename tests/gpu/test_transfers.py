"""What moves between the host and the GPU, and what happens to the state that stays there."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.gpu.device.strict_gpu import read_counts
from tests.gpu.machine import COMMON, Machine, read_jobs

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
DEEP = COMMON | {"data.name": "gpu_tasks:DEEP", "train.momentum": 0.9, "train.device": "cuda:0"}
KILLER = '''
import os, signal
from dataclasses import dataclass
from decentral.nodes.dpsgd import ALGORITHM

@dataclass(frozen=True, kw_only=True)
class Killer(ALGORITHM):
    """Node 0 kills the GPU's trainer before its third round."""

    def run(self, node):
        train = node.train

        def kill_and_train(**options):
            if node.id == 0 and node.finished == 2 and hasattr(node._parts.learner, "_slots"):
                pid = int(node._parts.learner._slots.holders[0])
                assert pid
                os.kill(pid, signal.SIGKILL)
            return train(**options)

        node.train = kill_and_train
        super().run(node)
'''


def test_optimizers_transfers_memory_and_precision_of_single_learners(machine: Machine) -> None:
    machine.run_python(Path(__file__).with_name("check_training.py"), STRICT_GPU_MB="6")


@pytest.mark.exhaustive(reason="its smallest case needs about 18 s of CPU time")
@pytest.mark.parametrize("executor", ["inline", "processes"])
def test_a_round_of_a_job_moves_one_model_each_way(machine: Machine, executor: str) -> None:
    totals = []
    for rounds in (2, 4):
        machine.write({"deep": {"run.max_rounds": rounds, "run.test_after": 100}}, DEEP)
        counts = machine.counts / str(rounds)
        counts.mkdir()
        models = read_jobs(machine.run(executor, STRICT_GPU_COUNTS=str(counts)))["deep"].models
        totals += read_counts(counts)
    short, long = totals
    cost = {name: (long[name] - short[name]) / (2 * len(models)) for name in long}
    assert cost["syncs"] == 4
    assert cost["upload_bytes"] == pytest.approx(models[0].nbytes, rel=0.001)
    assert cost["download_bytes"] == pytest.approx(models[0].nbytes, rel=0.001)


@pytest.mark.exhaustive(reason="its smallest case needs about 13 s of CPU time")
def test_a_job_fails_if_its_state_is_lost_with_a_trainer(machine: Machine) -> None:
    (machine.folder / "killer.py").write_text(KILLER)
    machine.write({"killed": {"algorithm": "killer:Killer", "run.on_node_failure": "stop"}}, DEEP)
    assert "was killed by SIGKILL" in machine.fail("processes")
