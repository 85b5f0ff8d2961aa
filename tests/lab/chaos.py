"""Inject random faults into a run on emulated hosts."""

from __future__ import annotations

import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

import psutil

from decentral.launch.run_folder.checkpoints import find_latest_checkpoint, list_checkpoint_numbers
from decentral.launch.run_folder.folder import JobFolder
from tests.lab.lab import Lab
from tests.lab.launching import Run
from tests.support.lab_faults import GRACE_S, count_saved_rounds, list_processes, suspend
from tests.support.waiting import wait_for

MAX_BURST = 3
"""The most faults in a row. More could use up the restarts that a job gets without a new checkpoint."""
PROGRESS_TIMEOUT_S = 200.0


class Chaos:
    """Injects faults into the runs on ``lab``. The seed fixes the random choices, but not the timing.

    Attributes:
        faults: the number of injected faults of each kind.
        during_checkpoint: how many faults came while a job's newest checkpoint was still incomplete.
        during_recovery: how many faults came between a job's restart and its next checkpoint.
    """

    def __init__(self, lab: Lab, seed: int) -> None:
        self.faults = Counter[str]()
        self.during_checkpoint = 0
        self.during_recovery = 0
        self._lab = lab
        self._random = random.Random(seed)
        self._injectors: dict[str, Callable[[Run, int], bool]] = {
            "cable": self._unplug,
            "reboot": self._reboot,
            "frozen host": self._freeze,
            "suspended launcher": self._suspend_launcher,
            "killed ssh": self._kill_ssh,
            **{
                f"killed {role}": partial(self._kill, role)
                for role in ("node", "worker", "trainer", "pool", "agent")
            },
        }

    def has_injected(self, total: int) -> bool:
        """Return whether there have been ``total`` faults, and some have hit a checkpoint and a recovery."""
        return self.faults.total() >= total and self.during_checkpoint > 0 and self.during_recovery > 0

    def disturb(self, run: Run, total: int) -> None:
        """Inject bursts of faults until ``run`` ends, or until ``has_injected(total)`` is true."""
        while not self.has_injected(total):
            wait_for("no progress", lambda: _has_ended(run) or not _is_recovering(run), PROGRESS_TIMEOUT_S)
            if self._random.random() < 0.5:
                _wait_at_most(2.0, lambda: _is_saving(run))
            for _ in range(self._random.randint(1, MAX_BURST)):
                if _has_ended(run):
                    return
                restarts = len(run.restarts)
                self._inject(run)
                _wait_at_most(1.0, partial(_has_restarted, run, restarts))
                time.sleep(self._random.uniform(0.0, 1.0))

    def _inject(self, run: Run) -> None:
        """Inject one fault on a host that takes part in the run, and count it if it has hit anything."""
        kind = self._random.choice(list(self._injectors))
        hosts = self._random.sample(sorted(self._lab.hosts), self._lab.n)
        host = next((host for host in hosts if self._lab.processes(host)), None)
        is_recovering = _is_recovering(run)
        is_saving = not is_recovering and _is_saving(run)
        if host is not None and self._injectors[kind](run, host):
            print(f"{time.strftime('%X')} {kind}, h{host}", flush=True)
            self.faults[kind] += 1
            self.during_checkpoint += is_saving
            self.during_recovery += is_recovering

    def _last_for_a_while(self) -> None:
        """Let an outage last, sometimes for longer than the grace period."""
        time.sleep(self._random.uniform(0.5, 1.75 * GRACE_S))

    def _unplug(self, run: Run, host: int) -> bool:
        self._lab.pull_cable(host)
        self._last_for_a_while()
        self._lab.plug_cable(host)
        return True

    def _reboot(self, run: Run, host: int) -> bool:
        self._lab.power_cut(host)
        self._last_for_a_while()
        self._lab.boot(host)
        return True

    def _freeze(self, run: Run, host: int) -> bool:
        frozen = []
        for process in self._lab.processes(host):
            with suppress(psutil.NoSuchProcess):
                frozen.append(psutil.Process(process.pid))
        with suspend(frozen):
            self._last_for_a_while()
        return bool(frozen)

    def _suspend_launcher(self, run: Run, host: int) -> bool:
        run.process.send_signal(signal.SIGSTOP)
        self._last_for_a_while()
        run.process.send_signal(signal.SIGCONT)
        return True

    def _kill_ssh(self, run: Run, host: int) -> bool:
        with suppress(psutil.NoSuchProcess):
            return self._kill_one(run.ssh_clients(self._lab.network.address(host)))
        return False

    def _kill(self, role: str, run: Run, host: int) -> bool:
        return self._kill_one(list_processes(self._lab, host, role))

    def _kill_one(self, processes: list[psutil.Process]) -> bool:
        position = self._random.random()
        with suppress(psutil.NoSuchProcess, IndexError):
            processes[int(position * len(processes))].kill()
            return True
        return False


def _wait_at_most(timeout_s: float, condition: Callable[[], bool]) -> None:
    with suppress(AssertionError):
        wait_for("the condition", condition, timeout_s)


def _has_restarted(run: Run, earlier_restarts: int) -> bool:
    return len(run.restarts) > earlier_restarts


def _has_ended(run: Run) -> bool:
    return run.process.poll() is not None or run.manifest["state"] != "running"


def _list_unfinished(run: Run) -> list[tuple[JobFolder, dict[str, Any]]]:
    """Return the folder and the manifest entry of each unfinished job."""
    jobs = [job for job in run.manifest["jobs"] if job["state"] != "done"]
    return [(JobFolder(run.run_folder / job["folder"]), job) for job in jobs]


def _is_recovering(run: Run) -> bool:
    """Return whether a job has been restarted, and has not saved a later round since."""
    restarted = [(folder, job) for folder, job in _list_unfinished(run) if "restarts" in job]
    return any(count_saved_rounds(folder) <= job["restarts"][-1]["rounds"] for folder, job in restarted)


def _is_saving(run: Run) -> bool:
    """Return whether some, but not all files of a job's newest checkpoint are in the run folder."""
    for folder, _ in _list_unfinished(run):
        numbers = list_checkpoint_numbers(folder)
        checkpoint, _ = find_latest_checkpoint(folder)
        if numbers and (checkpoint is None or checkpoint.number < numbers[-1]):
            return True
    return False
