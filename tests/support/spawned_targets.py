"""Functions that tests run in a spawned child, and an algorithm that keeps state in its module."""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from typing import Any, ClassVar

from decentral.launch.process.spawning import Parent
from tests.support.waiting import wait_for


def talk(parent: Parent) -> None:
    """Print in every way, echo one message, and exit with code 7 after an interruption."""
    print("größe \u2713")
    print("warning", file=sys.stderr)
    os.write(1, b"native output\n")
    parent.send((parent.receive(), sys.stdin.read(), os.getpid()))
    wait_for("the interruption", lambda: parent.interruption.count, 100)
    os._exit(7)


@dataclass(frozen=True)
class Counting:
    """Scale the model by the number of nodes that have started in this process, including earlier jobs."""

    synchronous: ClassVar[bool] = False
    started: ClassVar[list[int]] = []

    def run(self, node: Any) -> None:
        self.started.append(node.id)
        factor = 1 / len(self.started)
        for _ in node.rounds():
            node.train(steps=1)
            node.apply((factor - 1) * node.x)
