"""Find out whether variables that inline nodes share, such as global ones, change an algorithm's models.

A trial records everything that some nodes receive. Each of these nodes then runs again with the same input,
but alone in a new process, as with the executor ``processes``. It must compute the same models. A cache or a
list of diagnostics passes this test.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterator, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, cast
from zlib import crc32

from decentral.debugging.trial_output import hold_output
from decentral.errors import format_problem, join_with_and
from decentral.files.event_log import MemoryRecorder
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.plan.checks.algorithm_trial import Trial, make_short_job
from decentral.launch.plan.checks.data_checks import TRIAL_ROUNDS
from decentral.launch.plan.estimates.dry_run import emulate_trial
from decentral.launch.plan.isolation import run_isolated
from decentral.launch.worker.server_role import SilentListener
from decentral.launch.worker.workload import Participant, Workload, build_participant, load_workload
from decentral.messages import Outgoing
from decentral.node.communicator import TimekeeperClient

_Recording = tuple[list[object], list[int]]
"""The inputs of a node, and the checksums of its messages and of its final model."""


def find_shared_variables(job: JobSpec, trial: Trial) -> Iterator[str]:
    """Yield a problem if the variables that the nodes of ``job`` share have changed the models of a trial."""
    if not trial.shared_variables:
        return
    short = make_short_job(job, TRIAL_ROUNDS, trial.samples)
    isolate = partial(run_isolated, job.arm, needs_new_process=True)
    for number, (inputs, checksums) in isolate(partial(_record, short)).items():
        replay = partial(_replay, short, number, inputs)
        alone = isolate(replay)
        # If two replays differ, the cause is unseeded random numbers, which have their own warning.
        if alone != checksums and alone == isolate(replay):
            problem = (
                f"the nodes of an inline job share {join_with_and(trial.shared_variables)}, and get other "
                "models than with a process per node"
            )
            advice = "store state in node.keep, log with node.record, and draw random numbers from node.rng"
            yield format_problem("algorithm.name", job.arm.algorithm.name, problem, advice)
            return


class _Tape:
    """A node's connection to its job, which records the answers of ``client`` or replays ``inputs``."""

    meta_bytes = 0

    def __init__(self, client: TimekeeperClient | None, inputs: Sequence[object] = ()) -> None:
        self._client = client
        self.inputs = deque(deepcopy(inputs))
        self.checksums: list[int] = []
        self.refused = Counter[str]()

    def __getattr__(self, method: str) -> Any:
        return partial(self._call, method)

    def stage(self, outgoing: Sequence[Outgoing], queued: object) -> None:
        self.checksums += [crc32(message.values.tobytes()) for _, message in outgoing]
        self._call("stage", outgoing, queued)

    def _call(self, method: str, *args: Any, **kwargs: Any) -> Any:
        if self._client is None:
            return self.inputs.popleft()
        result = getattr(self._client, method)(*args, **kwargs)
        self.inputs.append(deepcopy(result))
        return result

    def finish(self, participant: Participant) -> _Recording:
        return [*self.inputs], [*self.checksums, crc32(participant.node.whole.data)]


def _record(trial: JobSpec) -> dict[int, _Recording]:
    """Run ``trial``, and return the recordings of the first and last nodes, an adversary and the server."""
    n = trial.arm.nodes
    recorded = {0, n - 1, n, max(trial.world.adversaries, default=0)}
    tapes: dict[int, tuple[_Tape, Participant]] = {}

    def build(workload: Workload, number: int, client: TimekeeperClient, **options: Any) -> Participant:
        if number not in recorded:
            return build_participant(workload, number, client, **options)
        tape = _Tape(client)
        participant = build_participant(workload, number, cast(TimekeeperClient, tape), **options)
        tapes[number] = tape, participant
        return participant

    with hold_output(), hold_output("stderr"):
        emulate_trial(trial, build)
    return {number: tape.finish(participant) for number, (tape, participant) in tapes.items()}


def _replay(trial: JobSpec, number: int, inputs: Sequence[object]) -> list[int] | None:
    """Run only the node ``number``, and return its checksums, or None if it fails without the others."""
    tape = _Tape(None, inputs)
    with hold_output(), hold_output("stderr"):
        workload = load_workload(trial, {})
        client = cast(TimekeeperClient, tape)
        participant = build_participant(
            workload, number, client, recorder=MemoryRecorder(), listener=SilentListener()
        )
        participant.parts.loop_guard.is_trial = True
        try:
            participant.run()
        except (Exception, SystemExit):  # The user's code may raise anything.
            return None
    return tape.finish(participant)[1]
