"""A spawned child exchanges messages and output with its parent, and never outlives it."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from queue import SimpleQueue
from typing import Any

import psutil
import pytest

from decentral.launch.process.spawning import Exited, Printed, SpawnedChild
from tests.support.user_programs import ENVIRONMENT
from tests.support.waiting import EXIT_TIMEOUT_S, have_all_exited, wait_for

pytestmark = pytest.mark.slow
TALK = "tests.support.spawned_targets:talk"


def test_messages_and_output_do_not_mix(capfd: pytest.CaptureFixture[str]) -> None:
    inbox, large = SimpleQueue[tuple[SpawnedChild, Any]](), bytes(range(256)) * 4096
    with closing(SpawnedChild(TALK, inbox, {})) as child:
        child.send(large)
        while isinstance(message := inbox.get(timeout=100)[1], Printed):
            message.show()
        assert message[:2] == (large, "")
        child.interrupt()
        assert inbox.get(timeout=100) == (child, Exited(7))
    output = capfd.readouterr()
    assert output.out == "größe \u2713\n"
    assert sorted(output.err.splitlines()) == ["native output", "warning"]


def test_child_that_fails_reports_its_traceback() -> None:
    inbox, text = SimpleQueue[tuple[SpawnedChild, Any]](), b""
    with closing(SpawnedChild("no_such_module:main", inbox, {})):
        while isinstance(message := inbox.get(timeout=100)[1], Printed):
            text += message.data
    assert message == Exited(1)
    assert b"No module named 'no_such_module'" in text


def test_busy_child_exits_when_its_parent_is_killed() -> None:
    code = f"""
import queue, time
from decentral.launch.process.spawning import Printed, SpawnedChild
inbox = queue.SimpleQueue()
SpawnedChild({TALK!r}, inbox, {{}}).send(1)
while isinstance(message := inbox.get()[1], Printed):
    pass
print(message[2], flush=True)
time.sleep(100)
"""
    with subprocess.Popen([sys.executable, "-c", code], env=ENVIRONMENT, stdout=subprocess.PIPE) as parent:
        assert parent.stdout is not None
        child = psutil.Process(int(parent.stdout.readline()))
        parent.kill()
    wait_for("the child's exit", lambda: have_all_exited([child]), EXIT_TIMEOUT_S)
