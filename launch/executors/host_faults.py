"""Find out whether a job has failed because of its host, by trying the job on the other hosts.

No error message has to be interpreted in this way, except that of a full disk.

If the job fails there too, its hosts are cleared. If it succeeds, the host gets a second chance, because the
error may have been transient. A host that fails again, or whose disk is full, is left out of the run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from decentral.files.atomic_write import DISK_FULL, OTHER_FOLDER_ADVICE
from decentral.launch import protocol
from decentral.launch.run_folder.manifest import Job, Outcome

_MAX_FAILURES = 3
"""This many kills in a row move a job. This many failed arms or seeds keep similar jobs off a host."""


class _Key(NamedTuple):
    arm: str
    seed: int
    code: tuple[str, str]  # the algorithm and the task


@dataclass
class _Attempt:
    failed_host: str | None = None  # the host that has reported the first error
    trained: set[str] = field(default_factory=set)  # the hosts on which a node has finished a round
    shared_disks: set[str] = field(default_factory=set)  # the hosts that write to the run folder


class HostFaults:
    """Remembers on which hosts the jobs of a run have failed."""

    def __init__(self) -> None:
        self.bad_hosts: dict[str, str] = {}  # why each of these hosts is left out
        self._attempts: dict[_Key, _Attempt] = {}
        self._killers = defaultdict[_Key, list[str]](list)
        self._causes = defaultdict[str, dict[_Key, str]](dict)  # the unexplained failures on each host
        self._second_chances: set[str] = set()
        self._failing_code: set[tuple[str, str]] = set()  # It has failed on all hosts, and gets no retries.

    def start_attempt(self, job: Job) -> None:
        self._attempts[_identify(job)] = _Attempt()

    def record_message(
        self, job: Job, host: str, message: protocol.FromAgent, *, has_failed: bool = False
    ) -> None:
        """Record a control message that ``host`` has sent about ``job``.

        If the job ``has_failed`` already, an error is only a consequence, and says nothing about the host.
        """
        attempt = self._attempts[_identify(job)]
        match message:
            case protocol.RoundDone():
                attempt.trained.add(host)
            case protocol.JobLoaded(separate_folder=False):
                attempt.shared_disks.add(host)
            case protocol.Exited(status=0):
                pass
            case (
                protocol.Failed(timed_out=False, deadlock=False) | protocol.Exited() | protocol.ErrorReport()
            ) if not has_failed:
                attempt.failed_host = attempt.failed_host or host

    def select_hosts(self, job: Job, names: Iterable[str], *, is_split: bool = False) -> list[str]:
        """Return those of the hosts ``names`` that ``job`` should use. This is all of them if all are bad."""
        names = list(names)
        untried = self.list_untried(job, names)
        trusted = [name for name in untried if is_split or not self._fails_similar_jobs(name, _identify(job))]
        return trusted or untried or names

    def _fails_similar_jobs(self, host: str, job: _Key) -> bool:
        arms = [failed.arm for failed in self._causes[host] if failed.code == job.code]
        return max(arms.count(job.arm), len(set(arms))) >= _MAX_FAILURES

    def list_untried(self, job: Job, names: Iterable[str]) -> list[str]:
        """Return those of the hosts ``names`` that are not bad, and on which ``job`` has not failed."""
        key = _identify(job)
        return [name for name in names if name not in self.bad_hosts and key not in self._causes[name]]

    def find_full_disk(self, job: Job, outcome: Outcome) -> str | None:
        """Return the host whose own disk was too full for the failed ``job``, or None.

        Only decentral's own writes count, because an error of the user's code may concern any other disk.
        """
        attempt = self._attempts[_identify(job)]
        cause = outcome.cause or ""
        is_full = OTHER_FOLDER_ADVICE in cause and DISK_FULL.search(cause)
        return attempt.failed_host if is_full and attempt.failed_host not in attempt.shared_disks else None

    def suspect_host(self, job: Job, outcome: Outcome) -> bool:
        """Record that ``job`` has failed with ``outcome``, and return whether its host may be the cause."""
        key = _identify(job)
        host = self._attempts[key].failed_host
        if host is None or key.code in self._failing_code:
            return False
        if outcome.restartable:
            self._killers[key].append(host)
            if self._killers[key][-_MAX_FAILURES:] != [host] * _MAX_FAILURES:
                return False
        elif host in self._attempts[key].trained:
            return False
        self._causes[host][key] = (outcome.cause or "the cause is unknown").splitlines()[0]
        return True

    def clear_hosts(self, job: Job) -> None:
        """Record that ``job`` has failed for a reason of its own."""
        if len(self._pop_causes(job)) > 1:
            self._failing_code.add(_identify(job).code)

    def confirm(self, job: Job, outcome: Outcome) -> list[str]:
        """Record that ``job`` is done, and return warnings about the other hosts on which it has failed."""
        warnings = []
        for host, cause in sorted(self._pop_causes(job).items()):
            if host in outcome.placement or host in self.bad_hosts:
                continue
            evidence = f"{job.spec.name} failed there but not on other hosts ({cause})"
            if host in self._second_chances:
                self.bad_hosts[host] = evidence
                warnings.append(f"host {host} is left out of the run, because {evidence}")
            else:
                self._second_chances.add(host)
                self._causes[host].clear()  # Its other jobs may have failed from the same transient error.
                warnings.append(f"host {host} may be faulty, because {evidence}")
        return warnings

    def _pop_causes(self, job: Job) -> dict[str, str]:
        key = _identify(job)
        return {host: causes.pop(key) for host, causes in self._causes.items() if key in causes}


def is_run_folder_full(job: Job, outcome: Outcome) -> bool:
    """Return whether a host could not write the files of ``job`` to the run folder, whose disk is full."""
    cause = outcome.cause or ""
    return f"cannot write {job.folder.path}" in cause and bool(DISK_FULL.search(cause))


def _identify(job: Job) -> _Key:
    return _Key(job.arm.name, job.seed, (job.arm.algorithm.name, job.arm.data.name))
