"""``breakpoint()`` in a user's algorithm and model, from a terminal, a pipe, a script and a notebook."""

from __future__ import annotations

import json
import os
import pty
import re
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from tests.support.user_programs import ENVIRONMENT, PROGRAM
from tests.support.user_programs import kernel as kernel  # noqa: PLC0414 (a fixture)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

ALGORITHM = """
from dataclasses import dataclass
from typing import ClassVar

from decentral.mixing import average


@dataclass(frozen=True, kw_only=True)
class Mine:
    synchronous: ClassVar[bool] = True
    local_steps: int

    def run(self, node):
        for k in node.rounds():
            if k == 1:
                breakpoint()
            node.train(steps=self.local_steps)
            outgoing = list(zip(node.peers, [node.message(k, 0, node.fragments())] * 2))
            received = node.exchange(k, outgoing, zip(node.peers, [0, 0]))
            node.update(average, received, node.fragments())
"""
TASK = """
import numpy as np
import torch

import decentral


class Net(torch.nn.Linear):
    def forward(self, x):
        if self.training:
            breakpoint()
        return super().forward(x)


inputs = np.repeat(np.arange(60, dtype=np.float32)[:, None], 4, axis=1)
data = inputs, np.arange(60) % 2
TASK = decentral.task(model=lambda: Net(4, 2), train=data, test=data)
"""
EXPERIMENT = """
name = "debug"
nodes = 3
seeds = [1]
data = "quadratic"
algorithm = "mine:Mine"
train = { lr = 0.01, batch = 5, local_steps = 4 }
run = { max_rounds = 4, test_after = 2, save_models = true }
"""
RUN = [*PROGRAM, "run", "e.toml", "--no-report", "--out", "runs"]
INLINE = [*RUN, "--executor", "inline"]
MODEL = ["--set", "data.name=task:TASK"]
PROMPT = "(Pdb) "
VARIABLES = {**ENVIRONMENT, "PYTHONBREAKPOINT": "", "TERM": "xterm"}


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, text in {"mine.py": ALGORITHM, "task.py": TASK, "e.toml": EXPERIMENT}.items():
        (tmp_path / name).write_text(text)
    return tmp_path


class Terminal:
    """The user's side of a pseudo-terminal in which a command runs."""

    def __init__(self, process: subprocess.Popen[bytes], descriptor: int) -> None:
        self.process, self._descriptor = process, descriptor

    def type(self, keys: str = "") -> str:
        """Type ``keys``, and return the output up to the next prompt or the end of the command."""
        os.write(self._descriptor, keys.encode())
        output = b""
        while PROMPT.encode() not in output:
            assert select.select([self._descriptor], [], [], 300)[0], output
            try:
                output += os.read(self._descriptor, 4096)
            except OSError:
                break
        return output.decode()

    def is_quiet(self) -> bool:
        """Return whether nothing is written for several refresh intervals of the progress table."""
        return not select.select([self._descriptor], [], [], 0.7)[0]


@contextmanager
def open_terminal(folder: Path, *command: str) -> Iterator[Terminal]:
    user, program = pty.openpty()
    # With its own controlling terminal, the command gets Ctrl-C as it would from a shell.
    login = "import os, sys; os.login_tty(os.dup(0)); os.execv(sys.argv[1], sys.argv[1:])"
    process = subprocess.Popen(
        [sys.executable, "-c", login, *command], cwd=folder, env=VARIABLES, stdin=program
    )
    os.close(program)
    try:
        yield Terminal(process, user)
    finally:
        process.kill()
        process.wait()
        os.close(user)


def run_piped(folder: Path, command: list[str], commands: str = "", **variables: str) -> tuple[int, str]:
    result = subprocess.run(
        command,
        cwd=folder,
        env=VARIABLES | variables,
        input=commands,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert "BdbQuit" not in result.stdout
    assert "Traceback" not in result.stdout
    return result.returncode, result.stdout


def read_jobs(out: Path) -> list[dict[str, Any]]:
    (manifest,) = {path.resolve() for path in out.glob("*/manifest.json")}
    return json.loads(manifest.read_text())["jobs"]


def read_models(out: Path) -> list[bytes]:
    return [path.read_bytes() for path in sorted({each.resolve() for each in out.rglob("*.npy")})]


def edit(file: Path, old: str, new: str) -> None:
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def test_stepping_in_a_terminal_stays_in_the_node_and_keeps_the_results(folder: Path) -> None:
    with open_terminal(folder, *INLINE, "--seeds", "1,2") as terminal:
        output = terminal.type()
        assert "jobs run one at a time, because of a breakpoint (mine.py, line 16)" in output
        assert "-> " in output
        node = re.search(r"at (\d) 1", terminal.type("print('at', node.id, k)\n"))
        assert node is not None
        # Python misses a Ctrl-C that arrives after it has printed the prompt, but before it waits for a key.
        assert terminal.is_quiet()
        assert "KeyboardInterrupt" in terminal.type("\x03")
        for _ in range(
            7 + (sys.version_info >= (3, 13))
        ):  # This passes train and exchange, while the other nodes reach the breakpoint.
            assert "mine.py" in terminal.type("next\n")
            assert f"node {node[1]}" in terminal.type("print('node', node.id)\n")
        assert "round 2" in terminal.type("print('round', k)\n")
        assert "seed 2: stopped at a breakpoint" in terminal.type("continue\n")
        nodes = []
        for _ in range(3):
            nodes += re.findall(r"node (\d)", terminal.type("print('node', node.id)\n"))
            terminal.type("continue\n")
        assert sorted(nodes) == ["0", "1", "2"]
        assert terminal.process.wait() == 0
    assert [job["identity"] for job in read_jobs(folder / "runs")] == [None, None]

    code, output = run_piped(folder, [*INLINE, "--seeds", "1,2", "--out", "plain"], PYTHONBREAKPOINT="0")
    assert code == 0
    assert "breakpoint" not in output.replace(str(folder), "")
    assert len(read_models(folder / "plain")) == 6
    assert read_models(folder / "runs") == read_models(folder / "plain")


@pytest.mark.parametrize("how", ["quit", pytest.param("terminate", marks=pytest.mark.exhaustive)])
def test_quitting_interrupts_the_run_and_loses_no_node(folder: Path, how: str) -> None:
    options = "--seeds", "1,2", "--set", "run.on_node_failure=continue"
    with open_terminal(folder, *INLINE, *options) as terminal:
        terminal.type()
        if how == "terminate":
            assert terminal.is_quiet()  # readline misses a signal that comes before it waits for a key.
            terminal.process.send_signal(signal.SIGTERM)
        output = terminal.type("quit\n" if how == "quit" else "")
        assert "decentral: interrupted in the debugger" in output
        assert terminal.process.wait() == 5
    first, second = read_jobs(folder / "runs")
    assert (first["state"], first["lost"]) == ("interrupted", [])
    assert second["state"] not in ("done", "interrupted")
    logs = [*(folder / "runs").glob("*/**/nodes/*.jsonl")]
    assert {json.loads(log.read_text().splitlines()[-1])["reason"] for log in logs} == {"interrupted"}


def test_model_stops_only_in_the_real_training_steps(folder: Path) -> None:
    edit(folder / "mine.py", "breakpoint()", "pass")
    steps = 3 * 4 * 4
    code, output = run_piped(folder, [*INLINE, *MODEL], "print('batch', x[:, 0].int().tolist())\nc\n" * 99)
    assert code == 0, output
    assert "trained with eager PyTorch, because the code has a breakpoint" in output
    batches = [json.loads(batch) for batch in re.findall(r"batch (\[.*\])", output)]
    assert len(batches) == steps
    assert sorted(chain(*batches)) == sorted([*range(60)] * 4)  # Each round is one epoch of all nodes.


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("where", ["algorithm", "model"])
def test_process_per_node_names_the_inline_executor(folder: Path, where: str) -> None:
    if where == "model":
        edit(folder / "mine.py", "breakpoint()", "pass")
    code, output = run_piped(folder, [*RUN, *(MODEL if where == "model" else [])])
    assert code == 4, output
    location = "mine.py, line 16" if where == "algorithm" else "task.py, line 11"
    assert f"a breakpoint ({location}) was reached in a process without a terminal" in output
    assert "--executor inline" in output


def test_script_debugs_set_trace_and_explains_missing_input(folder: Path) -> None:
    edit(folder / "mine.py", "breakpoint()", "set_trace()")
    edit(folder / "mine.py", "from typing", "from pdb import set_trace\nfrom typing")
    (folder / "script.py").write_text(
        "import decentral as dc\n"
        "print('arms', len(dc.run('e.toml', out='runs', report=False).summary))\n"
        "try:\n"
        "    dc.run('e.toml', out='runs', report=False)\n"
        "except dc.errors.Interrupted as error:\n"
        "    print('error', error)\n"
    )
    code, output = run_piped(folder, [sys.executable, "script.py"], "print('round', k)\ndetach\n")
    assert code == 0, output
    assert "round 1\n" in output
    assert "arms 1\n" in output
    assert re.search("error the debugger cannot read a command.*--executor inline", output)


def test_notebook_reads_commands_from_the_input_field(folder: Path, kernel: Any) -> None:
    commands, outputs = (
        ["print('round', k)", "next", "next", "next", "print('got', len(received))", "detach"],
        [],
    )
    if sys.version_info >= (3, 13):  # pdb then stops in the line of the breakpoint
        commands.insert(0, "next")
    reply = kernel.execute_interactive(
        "import decentral as dc; run = dc.run('e.toml', out='runs', report=False)",
        allow_stdin=True,
        stdin_hook=lambda _: kernel.input(commands.pop(0)),
        output_hook=lambda message: outputs.append(message["content"].get("text", "")),
        timeout=300,
    )
    assert reply["content"]["status"] == "ok", reply["content"]
    assert not commands
    assert "round 1\n" in "".join(outputs)
    assert "got 2\n" in "".join(outputs)
    assert "all nodes run in this process, because of a breakpoint (mine.py, line 16)" in "".join(outputs)


@pytest.mark.parametrize("where", ["algorithm", pytest.param("model", marks=pytest.mark.exhaustive)])
def test_failing_trial_is_repeated_with_the_debugger(folder: Path, where: str) -> None:
    file = folder / ("mine.py" if where == "algorithm" else "task.py")
    indent = " " * (16 if where == "algorithm" else 12)
    edit(file, "breakpoint()", f"value = 42\n{indent}breakpoint()\n{indent}[][1]")
    options = MODEL if where == "model" else []
    code, output = run_piped(folder, [*INLINE, *options], "print('value', value)\ndetach\n")
    assert code == 2, output
    assert "the trial is repeated with the debugger" in output
    assert "value 42" in output
    assert "IndexError" in output


def test_other_debugger_is_called_in_the_users_frame(folder: Path) -> None:
    (folder / "other.py").write_text(
        "import sys\ndef stop(): print('round', sys._getframe(1).f_locals['k'])\n"
    )
    path = f"{ENVIRONMENT['PYTHONPATH']}{os.pathsep}{folder}"
    code, output = run_piped(folder, INLINE, PYTHONBREAKPOINT="other.stop", PYTHONPATH=path)
    assert code == 0, output
    assert output.count("round 1\n") == 3  # once per node, and never in the trial


def test_breakpoint_in_a_module_that_is_imported_late_is_explained(folder: Path) -> None:
    (folder / "late.py").write_text("def stop():\n    breakpoint()\n")
    edit(folder / "mine.py", "breakpoint()", "import late; late.stop()")
    edit(folder / "mine.py", "k == 1", "k == 3")  # after the rounds of the trial
    code, output = run_piped(folder, INLINE)
    assert code == 4, output
    assert "a breakpoint (late.py, line 2)" in output
    assert "import the module at the top of your file" in output
