"""Try a custom algorithm on random models before a run, and say what is wrong with it."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from math import isnan
from re import findall
from typing import NamedTuple
from weakref import WeakKeyDictionary
from zlib import crc32

from decentral import NS_PER_S
from decentral.debugging.breakpoints import count_breakpoints, run_trial
from decentral.debugging.trial_output import hold_output, show_held_output
from decentral.errors import RunFailed, format_problem, join_with_and
from decentral.launch.experiment.algorithm_traits import read_traits
from decentral.launch.experiment.job_spec import JobSpec, WorldSpec
from decentral.launch.experiment.traffic import Sending
from decentral.launch.plan.estimates.dry_run import Prediction, emulate_trial, make_trial_job
from decentral.launch.plan.isolation import run_isolated
from decentral.launch.plan.problems import format_user_error
from decentral.launch.worker.trial_watch import TrialWatch
from decentral.node.tensors import has_two_orders
from decentral.training.interfaces import FLOAT_BYTES, size_of

_DRIFT = 0.01
_TRIAL_SAMPLES = 32
"""How many samples a node has for its PyTorch functions, unless the algorithm fails with so few."""
_MAX_SILENT_ROUNDS = 100
"""How many rounds a trial waits for the first message, because an algorithm may send only now and then."""
_MAX_SILENT_VALUES = 10**8
"""That trial has fewer rounds if it would have to draw more random values than this."""


class Trial(NamedTuple):
    """What an algorithm did in a trial run. ``Prediction`` describes the remaining attributes.

    Attributes:
        problem: the message that refuses the algorithm, or None.
        has_breakpoint: whether a failed trial has passed a breakpoint.
        warnings: the messages about faults that do not prevent a run.
        checkpoint_obstacle: why checkpoints cannot save the algorithm, or None.
        shared_variables: the variables that change and that the nodes of an inline job share.
        samples: how many samples a node had for its PyTorch functions, or None for all.
        output: what a failed trial has printed.
        sending: how a node fills its send queue.
    """

    problem: str | None = None
    has_breakpoint: bool = False
    warnings: tuple[str, ...] = ()
    checkpoint_obstacle: str | None = None
    training_calls: frozenset[str] = frozenset()
    shared_variables: tuple[str, ...] = ()
    samples: int | None = None
    output: str = ""
    sending: Sending = Sending()


_trials: WeakKeyDictionary[WorldSpec, Trial] = WeakKeyDictionary()


def try_algorithm(job: JobSpec, rounds: int) -> Trial:
    """Run the first ``rounds`` rounds of the job's algorithm in another process, once per job."""
    if job.world not in _trials:
        trial = _run_trials(job, rounds, max(_TRIAL_SAMPLES, job.arm.train.batch))
        if trial.problem is not None and job.world.uses_torch:
            trial = _run_trials(job, rounds, None)
        _trials[job.world] = trial
        show_held_output(trial.output, sys.stderr)
        if trial.has_breakpoint:  # The debugger needs this process, and no job follows a failed trial.
            with suppress(Exception):
                run_trial(partial(emulate_trial, make_trial_job(job, rounds, drift=_DRIFT)))
    return _trials[job.world]


def make_short_job(job: JobSpec, rounds: int, samples: int | None) -> JobSpec:
    """Return the first ``rounds`` of ``job`` on random models. PyTorch functions get ``samples`` samples."""
    job = replace(job, training=replace(job.training, trial_samples=samples))
    return make_trial_job(job, rounds, drift=_DRIFT)


def _run_trials(job: JobSpec, rounds: int, samples: int | None) -> Trial:
    short = make_short_job(job, rounds, samples)
    long = make_short_job(job, count_affordable_rounds(job), samples)
    timed = None
    if job.arm.run.max_rounds is None and job.arm.run.clock == "virtual":
        timed = short.with_run_settings(max_rounds=None, time_limit_s=1 / NS_PER_S)
        timed = replace(timed, world=replace(timed.world, network=job.world.network))
    return run_isolated(job.arm, partial(_examine, short, long, timed))._replace(samples=samples)


def count_affordable_rounds(job: JobSpec) -> int:
    """Return how many rounds a trial of ``job`` may take to look for a rare event."""
    affordable = _MAX_SILENT_VALUES // (job.arm.nodes * job.world.outline.entries)
    return max(2, min(_MAX_SILENT_ROUNDS, affordable))


def _examine(short: JobSpec, long: JobSpec, timed: JobSpec | None) -> Trial:
    """Run the trial ``short``, and use the other jobs to confirm what it suggests.

    ``long`` has more rounds. ``timed`` has the experiment's network, and ends as soon as any time passes.
    """
    name = short.arm.algorithm.name
    reached = count_breakpoints()
    with hold_output() as take_output, hold_output("stderr") as take_errors:
        try:
            watch = TrialWatch(short)
            first = emulate_trial(short, watch.build)
            if isnan(first.consensus) and not short.world.evaluates_server:
                raise RunFailed("; ".join(_describe_nan(watch)))
            shared_variables = tuple(watch.shared_state.list_changed_roots())
            findings = [*_find_faults(watch, first, long)]
            if timed is not None and not all(node.core.communicator.now_ns() for node in watch.nodes):
                emulate_trial(timed)
        except (Exception, SystemExit) as error:  # the user's code may raise anything
            problem = format_user_error("algorithm.name", name, error) + _explain_sizes(short, error)
            return Trial(problem, count_breakpoints() > reached, output=take_output() + take_errors())
    return Trial(
        warnings=tuple(format_problem("algorithm.name", name, *finding) for finding in findings),
        checkpoint_obstacle=watch.find_checkpoint_obstacle(),
        training_calls=first.training_calls,
        shared_variables=shared_variables,
        sending=_summarize_sending(watch, first),
    )


def _summarize_sending(watch: TrialWatch, trial: Prediction) -> Sending:
    """Return what a node has enqueued per round of ``trial``."""
    world, sending = trial.job.world, watch.sending
    made = trial.average_traffic("made")
    if not made.bytes:
        return Sending()
    models = made.bytes / world.outline.model_bytes
    rounds = trial.sums["rounds"]
    repeated_models = sending.repeated_bytes / (FLOAT_BYTES * world.outline.parameters * max(1, rounds.sum()))
    compute_s = max(map(world.compute.nominal_duration_ns, range(world.nodes))) / NS_PER_S
    round_factor = trial.time_s / (max(1, rounds.max()) * compute_s)

    waits = world.synchronous or sending.has_listened or read_traits(watch.algorithm).keeps_rounds
    queue = max(sending.bytes_by_rule, key=sending.bytes_by_rule.__getitem__, default=None)
    return Sending(
        made.messages,
        models,
        distinct_models=max(models - repeated_models, models / world.nodes),
        queue=None if waits or not round_factor else queue,
        slots=len(sending.slots),
        round_factor=float(round_factor),
    )


def _explain_sizes(job: JobSpec, error: BaseException) -> str:
    """Return advice if ``error`` may come from mixing ``node.x`` with a vector of the module's parameters."""
    model = job.world.outline
    count = size_of(model.statistics)
    if not count or not {model.parameters, model.parameters - count} & {
        *map(int, findall(r"\d+", str(error)))
    }:
        return ""
    return (
        f". Note that node.x starts with {count} running statistics, which model.parameters() lacks. The "
        "parameters are node.x[node.statistics.stop:]"
    )


def _describe_nan(watch: TrialWatch) -> tuple[str, str]:
    problem = f"a model became NaN or infinite {watch.nan_origin or 'in a function that changes it'}"
    return problem, "look for a division by zero, or for the mean of an empty list of messages"


def _find_faults(watch: TrialWatch, first: Prediction, long: JobSpec) -> Iterator[tuple[str, str]]:
    """Yield the problem and the advice for each fault of the finished trial ``first``."""
    if watch.nan_origin is not None:
        problem, advice = _describe_nan(watch)
        yield f"in a trial run, {problem}", advice
    if copied := sorted(watch.copied_modules):
        yield (
            f"the loss of node.train computes gradients for {join_with_and(copied)}, but it gets only a "
            "copy, which is never trained",
            "make trained layers a part of the task's module, and call requires_grad_(False) on fixed ones",
        )
    if any(node.model.choice.is_unclear for node in watch.nodes):
        yield (
            "the algorithm receives messages, but changes its model only with node.apply after computing "
            "gradients, so it is unclear which model should be evaluated",
            'set evaluate.after = "training" for a personal model, or average with node.update',
        )
    job = first.job
    reads_saved_vector = watch.shared_state.has_saved_vector or "run.models" in first.training_calls
    if reads_saved_vector and job.training.uses_torch and has_two_orders(job.world.outline.shapes):
        yield (
            "the algorithm reads a vector from run.models, which orders convolution weights differently from "
            "node.x with uses_torch",
            "use node.to_vector(run.module(arm, seed, 0).state_dict()) instead",
        )
    expected = [crc32(node.model.whole.data) for node in watch.nodes]
    with suppress(Exception):  # Only the first trial starts as a job does, so only its errors count.
        second = TrialWatch(first.job)
        emulate_trial(first.job, second.build)
        if expected != [crc32(node.model.whole.data) for node in second.nodes]:
            yield (
                "two trial runs with the same seed gave different models, so the algorithm uses unseeded "
                "random numbers or state from an earlier run",
                "draw random numbers from node.rng, and store state in node.keep",
            )
    volume = read_traits(watch.algorithm).volume
    if any(node.core.traffic.made for node in watch.nodes) or (
        volume is not None and not volume(long.arm.nodes)
    ):
        return
    with suppress(Exception):
        if not emulate_trial(long).outcomes["made"].messages:
            yield (
                f"no node sent a message in a trial run of {long.arm.run.max_rounds} rounds",
                "send with node.exchange or node.outqueue.put, or define volume(n) to return 0",
            )
