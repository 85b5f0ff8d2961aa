"""Find out whether a job has failed because of its host, by trying the job on the other hosts.

If a job fails at once, the host that reported the error is under suspicion, and whole jobs avoid that host.
If the job fails on the other hosts too, its hosts are cleared. If it succeeds, the host gets a second chance,
because the error may have been transient. A host that fails again is bad, and all jobs avoid it.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field

from decentral.launch import protocol
from decentral.launch.run_folder.manifest import Job, Outcome

_KILLS_IN_A_ROW = 3
"""A host is also suspected if it has killed a process in this many consecutive attempts of a job."""


@dataclass
class _History:
    """What has happened to one job.

    Attributes:
        first_error: the host that has reported the first error of the current attempt.
        trained: the hosts on which a node has finished a round in the current attempt.
        killers: for each attempt that ended with a killed process, the host of that process.
        causes: why the job has failed on each suspected host.
        second_chances: the hosts that had their second chance when the job was tried on them.
    """

    first_error: str | None = None
    trained: set[str] = field(default_factory=set)
    killers: list[str] = field(default_factory=list)
    causes: dict[str, str] = field(default_factory=dict)
    second_chances: set[str] = field(default_factory=set)


class HostFaults:
    """Remembers on which hosts the jobs of a run have failed."""

    def __init__(self) -> None:
        self._histories = defaultdict[tuple[str, int], _History](_History)
        self._suspects: dict[str, set[tuple[str, int]]] = defaultdict(set)
        """For each host, the jobs because of which it is avoided."""
        self._second_chances: set[str] = set()
        self._bad_hosts: set[str] = set()
        self._failing_code: set[tuple[str, str]] = set()
        """The algorithms and tasks with which a job has failed on all hosts. They get no further retries."""

    def start_attempt(self, job: Job) -> None:
        history = self._histories[job.arm.name, job.seed]
        history.first_error = None
        history.trained.clear()
        history.second_chances |= self._second_chances - history.causes.keys()

    def record_message(self, job: Job, host: str, message: protocol.FromAgent) -> None:
        """Record a control message that ``host`` has sent about ``job``."""
        history = self._histories[job.arm.name, job.seed]
        if isinstance(message, protocol.RoundDone):
            history.trained.add(host)
        elif history.first_error is None and _is_error_of_sender(message):
            history.first_error = host

    def select_hosts(self, job: Job, names: Iterable[str], *, is_split: bool = False) -> list[str]:
        """Return those of the hosts ``names`` that ``job`` should use. This is all of them if all are bad.

        A split job ignores the suspicions of other jobs, because it keeps its hosts after they are cleared.
        """
        names = list(names)
        untried = self.list_untried(job, names)
        good = [name for name in untried if name not in self._bad_hosts]
        trusted = [name for name in good if is_split or not self._suspects[name]]
        return trusted or good or untried or names

    def list_untried(self, job: Job, names: Iterable[str]) -> list[str]:
        """Return those of the hosts ``names`` on which ``job`` has not failed."""
        return [name for name in names if (job.arm.name, job.seed) not in self._suspects[name]]

    def suspect_host(self, job: Job, outcome: Outcome) -> bool:
        """Record that ``job`` has failed with ``outcome``, and return whether its host may be the cause."""
        history = self._histories[job.arm.name, job.seed]
        host = history.first_error
        if host is None or (job.arm.algorithm.name, job.arm.data.name) in self._failing_code:
            return False
        if outcome.restartable:
            history.killers.append(host)
            if history.killers[-_KILLS_IN_A_ROW:] != [host] * _KILLS_IN_A_ROW:
                return False
        elif host in history.trained:
            return False
        history.causes[host] = (outcome.cause or "the cause is unknown").splitlines()[0]
        self._suspects[host].add((job.arm.name, job.seed))
        return True

    def clear_hosts(self, job: Job) -> None:
        """Record that ``job`` has failed for a reason of its own."""
        history = self._histories.pop((job.arm.name, job.seed), _History())
        for host in history.causes:
            self._suspects[host].discard((job.arm.name, job.seed))
        if len(history.causes) > 1:
            self._failing_code.add((job.arm.algorithm.name, job.arm.data.name))

    def confirm(self, job: Job, outcome: Outcome) -> list[str]:
        """Record that ``job`` is done, and return warnings about the other hosts on which it has failed."""
        history = self._histories.pop((job.arm.name, job.seed), _History())
        warnings = []
        for host, cause in sorted(history.causes.items()):
            self._suspects[host].discard((job.arm.name, job.seed))
            if host in outcome.placement or host in self._bad_hosts:
                continue
            evidence = f"{job.spec.name} failed there but not on other hosts ({cause})"
            if host in history.second_chances:
                self._bad_hosts.add(host)
                warnings.append(f"host {host} is left out of the run, because {evidence}")
            elif host not in self._second_chances:
                self._second_chances.add(host)
                warnings.append(f"host {host} may be faulty, because {evidence}")
        return warnings


def _is_error_of_sender(message: protocol.FromAgent) -> bool:
    """Return whether ``message`` reports a failure that no other host has caused."""
    if isinstance(message, protocol.Failed):
        return not (message.timed_out or message.deadlock)
    if isinstance(message, protocol.Exited):
        return message.status != 0
    return isinstance(message, protocol.ErrorReport)
