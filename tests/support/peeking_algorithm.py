"""A custom synchronous algorithm that tries to see its model or its message between training and sending."""

import copy
import pickle
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from decentral.mixing import average
from decentral.topology.graphs import Topology

KEPT_VIEWS = {
    "kept x": lambda node: node.x,
    "kept whole": lambda node: node.whole,
    "kept slice": lambda node: node.x[2:][::2],
    "kept tensor": lambda node: next(iter(node.tensors().values())),
    "kept buffer": lambda node: np.frombuffer(node.x.data, np.float32),
}
READS = {
    "x": lambda node, message: node.x,
    "whole": lambda node, message: node.whole,
    "values": lambda node, message: message.values,
    "index": lambda node, message: message[3],
    "unpacked": lambda node, message: [*message][3],
    "dict": lambda node, message: message._asdict()["values"],
    "replaced": lambda node, message: message._replace(age=1).values,
    "copied": lambda node, message: copy.deepcopy(message).values,
    "pickled": lambda node, message: pickle.loads(pickle.dumps(message)).values,
    "printed": lambda node, message: [*repr(message).encode()],
    "loss": lambda node, message: [node.loss(node.next_batch())],
}
HARMLESS = ("nothing", "control", "kept message", "reused values", "two trainings", "deadline")
"""The behaviors that read no values between training and receiving, so that they gain from postponing."""


@dataclass(frozen=True, kw_only=True)
class Peeker:
    """Epidemic Learning, which also does what ``how`` says and records what it sees."""

    synchronous: ClassVar[bool] = True

    local_steps: int
    topology: Topology
    how: str = "nothing"

    def run(self, node):
        whole = node.fragments()
        kept = node.keep(message=None)
        view = KEPT_VIEWS[self.how](node) if self.how in KEPT_VIEWS else None
        for t in node.rounds():
            if self.how == "two trainings":
                node.train(steps=1)
            node.train(steps=self.local_steps)
            if view is not None:
                node.record(seen=float(view.sum()))
            message = node.message(t, 0, whole, age=node.age)
            if self.how in READS:
                node.record(seen=float(np.sum(READS[self.how](node, message))))
            targets = self.topology.targets(node.id, t, 0)
            node.send([(j, message) for j in targets])
            node.record(sent_ns=node.now_ns)
            expected = [(j, 0) for j in self.topology.sources(node.id, t, 0)]
            if self.how in ("control", "reused values"):
                note = node.control_message(t, [node.id + t], slot=1)
                node.send([(j, note) for j in targets])
                expected += [(j, 1) for j, _ in expected]
            if self.how == "reused values":
                note.values[:] = -1
            received = self.receive(node, t, expected)
            node.record(notes=sum(int(each.values[0]) for each in received if each.is_control))
            node.update(average, [each for each in received if not each.is_control], whole)
            if self.how == "kept message":
                node.record(seen=0.0 if kept.message is None else float(kept.message.values.sum()))
                kept.message = message

    def receive(self, node, t, expected):
        if self.how != "deadline":
            return node.receive(t, expected)
        node.wait(3e-5)
        node.receive(1_000_000, [])  # This call lets the node announce its next training.
        return node.inqueue.take_round(t, drop_older=True)


@dataclass(frozen=True, kw_only=True)
class Witness:
    """Records whether the node has trained when it sends, and can catch the errors of its training."""

    synchronous: ClassVar[bool] = True

    local_steps: int
    topology: Topology
    catches: bool = False
    changes_map: bool = False

    def run(self, node):
        whole = node.fragments()
        for t in node.rounds():
            node.train(steps=self.local_steps)
            message = node.message(t, 0, whole)
            if self.changes_map and node.id == 0 and t == 3:
                message = message._replace(map_hash=b"another!")
            node.send([(j, message) for j in self.topology.targets(node.id, t, 0)])
            node.record(is_postponed=node._postponed.is_pending)
            try:
                received = node.receive(t, [(j, 0) for j in self.topology.sources(node.id, t, 0)])
            except ArithmeticError:
                if not self.catches:
                    raise
                received = []
            node.update(average, received, whole)
