"""Which messages of an asynchronous algorithm replace each other."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest

import decentral
from decentral.messages import Role
from tests.support.harness import arm, run, run_for_outcome

ROUNDS = 6


@dataclass(frozen=True, kw_only=True)
class Requests:
    """A node sends a request and fragment 0 to its peer, together or one training apart."""

    synchronous: ClassVar[bool] = False
    slot: int = 0
    together: bool = True

    def run(self, node):
        whole = node.fragments()
        for t in node.rounds():
            node.train(1)
            node.record(requests=sum(m.values.size == 1 for m in node.inqueue.take_latest()))
            node.outqueue.put([(1 - node.id, node.control_message(t, np.float32([1]), slot=self.slot))])
            if not self.together:
                node.train(1)
            node.outqueue.put([(1 - node.id, node.message(t, 0, whole))])


@dataclass(frozen=True, kw_only=True)
class Precisions:
    """A node sends its model with two precisions, and no control message."""

    synchronous: ClassVar[bool] = False

    def run(self, node):
        for t in node.rounds():
            for dtype in (np.float16, np.float32):
                node.outqueue.put([(1 - node.id, node.model_message(t, np.ones(3, dtype)))])
                node.train(1)
            node.inqueue.take_latest()


@dataclass(frozen=True, kw_only=True)
class Undeclared:
    """A node sends one message to keep and one to replace per round, and reads them only at the end."""

    synchronous: ClassVar[bool] = False
    takes_rounds: bool = True

    def run(self, node):
        for t in node.rounds():
            node.outqueue.put([(1 - node.id, node.control_message(t, [t]))], queue="backlog", role=Role.KEEP)
            node.outqueue.put([(1 - node.id, node.control_message(t, [t], slot=1))], queue="backlog")
            node.train(1)
            if t == ROUNDS - 1:
                kept = (
                    [m for r in range(ROUNDS) for m in node.inqueue.take_round(r)]
                    if self.takes_rounds
                    else []
                )
                node.record(kept=len(kept), latest=len(node.inqueue.take_latest()))


class Declared(Undeclared):
    keeps_rounds: ClassVar[bool] = True


def make_arm(name, **settings):
    algorithm = {"name": f"{__name__}:{name}", "settings": settings}
    return arm(
        nodes=2, algorithm=algorithm, topology=None, fragments={"count": 1}, run={"max_rounds": ROUNDS}
    )


@pytest.mark.parametrize(
    ("settings", "kept", "latest"),
    [(make_arm("Declared"), ROUNDS, 1), (make_arm("Undeclared", takes_rounds=False), 0, 2)],
)
def test_only_a_declaration_stores_messages_by_round(settings, kept, latest, tmp_path):
    for log in run(settings, tmp_path).nodes:
        (last,) = (line for line in log if line["event"] == "round" and line["round"] == ROUNDS)
        assert (last["kept"], last["latest"]) == (kept, latest)


def test_take_round_is_refused_without_the_declaration(tmp_path):
    assert "keeps_rounds: ClassVar[bool] = True" in run_for_outcome(make_arm("Undeclared"), tmp_path).cause


@pytest.mark.slow
@pytest.mark.parametrize("together", [True, False])
@pytest.mark.parametrize("slot", [0, 1])
@pytest.mark.exhaustive_repeats
def test_a_control_message_in_the_slot_of_a_fragment_gets_one_warning(slot, together, tmp_path, capfd):
    experiment = {
        "name": "slots",
        "nodes": 2,
        "seeds": [1, 2],
        "algorithm": {"name": f"{__name__}:Requests", "slot": slot, "together": together},
        "data": "quadratic",
        "network": "star",
        "train": {"lr": 0.01, "batch": 2, "local_steps": 1},
        "run": {"max_rounds": ROUNDS},
    }
    results = decentral.run(experiment, out=tmp_path, executor="inline", report=False)
    assert results.logs.rounds["requests"].sum() == slot * 2 * 2 * (ROUNDS - 1)
    assert "".join(capfd.readouterr()).count("one can replace the other") == 1 - slot


@pytest.mark.exhaustive
def test_models_that_replace_each_other_get_no_warning(tmp_path, capfd):
    experiment = {
        "nodes": 2,
        "algorithm": f"{__name__}:Precisions",
        "data": "quadratic",
        "train": {"lr": 0.01, "batch": 2, "local_steps": 1},
        "run": {"max_rounds": ROUNDS},
    }
    results = decentral.run({"name": "slots", **experiment}, out=tmp_path, executor="inline", report=False)
    assert results.logs.rounds["replaced"].max() > 0
    assert "one can replace the other" not in "".join(capfd.readouterr())
