"""Starting and stopping runs repeatedly, as users and batch systems do, leaves nothing behind.

Each cycle starts a new launcher process. DECENTRAL_FULL=1 repeats each way of ending it 20 times.
"""

from __future__ import annotations

import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from decentral.launch.run_folder.folder import LOCK_FILE, PrivateFolder
from tests.support.paths import ROOT
from tests.support.tiers import FULL, mark_exhaustive

EXIT_TIMEOUT_S = 10.0
"""Seconds within which all processes must be gone after the launcher has ended in any way."""
RUN_TIMEOUT_S = 250.0
"""Timeout for a complete run on a busy machine."""
MARK = "DECENTRAL_TEST_CYCLE"
TOML = """
name = "cycle"
nodes = 4
algorithm = "mosaic"
topology = {{ name = "regular", degree = 2 }}
fragments = {{ count = 4, map = "global" }}
[data]
name = "quadratic"
[train]
lr = 0.05
batch = 2
local_steps = 2
[run]
max_rounds = {rounds}
test_after = {rounds}
"""
EXIT_CODES = {"to the end": 0, "SIGINT": 5, "SIGKILL": -9, "SIGINT twice": 5, "SIGTERM": 5}
"""The launcher's expected exit code for each way of ending it."""


def find_marked_processes(mark: str) -> list[psutil.Process]:
    """Return the live processes with ``mark`` in their environment, which one cycle has started."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):  # already gone, or another user's process
            if process.environ().get(MARK) == mark:
                found.append(process)
    return found


def run_cycle(number: int, way: str, rng: random.Random, folder: Path) -> None:
    """Start a run, end it in the given ``way``, and check that nothing is left behind."""
    mark = uuid.uuid4().hex
    folder.mkdir()
    # Not below ``folder``, because a socket path is limited to 107 bytes.
    temporary, out = Path(tempfile.mkdtemp(prefix="cycle-")), folder / "out"
    toml = folder / "cycle.toml"
    toml.write_text(TOML.format(rounds=20 if way == "to the end" else 1_000_000), encoding="utf-8")
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "decentral", "run", str(toml), "--out", str(out)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, "PYTHONPATH": str(ROOT), "TMPDIR": str(temporary), MARK: mark},
        start_new_session=True,
    )
    try:
        if way != "to the end":
            while not list(out.glob("*/manifest.json")) and process.poll() is None:
                time.sleep(0.01)
            time.sleep(rng.uniform(0.0, 6.0))  # during loading, forking, binding or training
            stop_launcher(process, way, out)
        output, _ = process.communicate(timeout=RUN_TIMEOUT_S)
        ended_s = time.monotonic()
        while left := find_marked_processes(mark):
            assert time.monotonic() - ended_s < EXIT_TIMEOUT_S, (
                f"cycle {number}, {way}: {left} are still running"
            )
            time.sleep(0.02)
    finally:
        for left_over in find_marked_processes(mark):
            left_over.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()
    case = f"cycle {number}, {way}"
    assert process.returncode == EXIT_CODES[way], f"{case}: {process.returncode}\n{output}"
    assert "Traceback" not in output, f"{case}:\n{output}"
    assert_clean(case, way, folder, temporary)
    temporary.rmdir()


def stop_launcher(process: subprocess.Popen[str], way: str, out: Path) -> None:
    """Stop the launcher with a signal or with ``decentral stop --now``."""
    if way != "SIGINT twice":
        process.send_signal(getattr(signal, way))
        return
    (run,) = out.iterdir()
    command = [sys.executable, "-P", "-m", "decentral", "stop", "--now", str(run)]
    result = subprocess.run(
        command, env={**os.environ, "PYTHONPATH": str(ROOT)}, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stderr
    assert "interrupted at " in result.stdout


def assert_clean(case: str, way: str, folder: Path, temporary: Path) -> None:
    """Assert that no temporary file or socket is left, and that the run folder is in order."""
    if way == "SIGINT twice":  # killed agents leave sockets for the next run to remove
        PrivateFolder(temporary, "decentral-").remove()
    assert sorted(path.name for path in temporary.iterdir()) == [], case
    (run,) = (folder / "out").iterdir()
    manifest = json.loads((run / "manifest.json").read_text(encoding="utf-8"))
    expected = {"to the end": "done", "SIGKILL": "running"}.get(way, "interrupted")
    assert manifest["state"] == expected, case
    if way == "SIGKILL":
        return  # no process survived to remove live.json or to write the report
    assert (run / "report.html").exists(), case
    hidden = [
        path for path in run.rglob(".*") if path.name != LOCK_FILE
    ]  # the empty lock file stays for a resume
    assert [*hidden, *run.glob("live.json")] == [], case


@pytest.mark.slow
@pytest.mark.timeout(3600 if FULL else 900)
@pytest.mark.parametrize("way", mark_exhaustive(EXIT_CODES, except_for=["SIGKILL"]))
def test_start_stop_cycles_leave_no_processes_or_files(way: str, tmp_path: Path) -> None:
    rng = random.Random(7)
    for number in range(20 if FULL else 1):
        run_cycle(number, way, rng, tmp_path / str(number))
