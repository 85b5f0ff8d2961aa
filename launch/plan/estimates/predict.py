"""Predict the duration and traffic of jobs by emulating them without training.

Every arm runs in this process with ``train.mode = "none"``. Its emulated times and traffic are then
bit-identical to those of a job that trains.

For a long job, only the first rounds are emulated, and the rest is extrapolated linearly. Two emulations are
run, one of them half as long as the other. The cost per round is taken from their difference, in which
one-time costs at the start and end cancel out.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import ceil

import networkx as nx
import numpy as np

from decentral import NS_PER_S
from decentral.errors import ConfigError, format_problem, join_with_and
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.hosts.memory import format_bytes
from decentral.launch.plan.estimates.dry_run import MESSAGE_OUTCOMES, Prediction, TrafficAmount, emulate_job
from decentral.launch.process.signals import Interruption
from decentral.launch.progress.display import Progress

DEFAULT_ROUNDS = 20
DASH = "-"


def predict(
    jobs: Sequence[JobSpec], rounds: int, display: Progress, scenarios: Sequence[Sequence[str]] = ()
) -> list[Prediction]:
    """Predict the duration and traffic of each job. The jobs must have training turned off.

    A long job is emulated for only about ``rounds`` rounds, and the rest is extrapolated. The rounds are
    counted on a node that trains at normal speed. ``scenarios`` lists the groups of arms that are compared
    with each other. By default, all arms are compared.

    Raises:
        ConfigError: a job uses the real network instead of an emulated one.
    """
    if any(job.world.network.real for job in jobs):
        expectation = "the speed of the real network is unknown before a run"
        advice = "measure it with decentral doctor --write-network, and predict with the resulting file"
        raise ConfigError(format_problem("network.name", "real", expectation, advice))
    display.announce_jobs([(job.arm.name, job.seed) for job in jobs], [job.arm.nodes for job in jobs], rounds)
    predictions = []
    try:
        with Interruption().installed() as interruption:
            for job in jobs:
                job_id = job.arm.name, job.seed
                metric, n = job.world.outline.metric.name, job.arm.nodes
                display.job_started(*job_id, n, rounds, metric, excluded_nodes=range(n))
                predictions.append(_predict_job(job, rounds, display, interruption))
                display.job_ended(*job_id, "done", "")
            for arms in _merge_overlapping(scenarios or [[job.arm.name for job in jobs]]):
                rivals = {index: each for index, each in enumerate(predictions) if each.job.arm.name in arms}
                for index, each in zip(
                    rivals, _align_consensus([*rivals.values()], interruption), strict=True
                ):
                    predictions[index] = each
            return predictions
    finally:
        display.close()


def _merge_overlapping(groups: Sequence[Sequence[str]]) -> list[set[str]]:
    """Merge the groups that share an arm, because an arm has only one row in the table."""
    return list(nx.connected_components(nx.compose_all(map(nx.path_graph, groups))))


def _align_consensus(predictions: Sequence[Prediction], interruption: Interruption) -> list[Prediction]:
    """Return ``predictions`` with their consensus distances at the latest time that all have emulated."""
    times_s = {each.consensus_s for each in predictions if not math.isnan(each.consensus)}
    common_s = min(times_s, default=0.0)

    def measure_again(prediction: Prediction) -> Prediction:
        job = prediction.job
        is_aligned = prediction.consensus_s == common_s and not job.arm.run.merge_at_end
        if len(times_s) < 2 or is_aligned or math.isnan(prediction.consensus):
            return prediction
        limit_s = min(common_s, job.arm.run.time_limit_s or math.inf)
        shortened = job.with_run_settings(time_limit_s=limit_s, test_every_s=common_s, merge_at_end=False)
        early = emulate_job(shortened, Progress(), interruption, consensus_until_s=common_s)
        return replace(prediction, consensus=early.consensus, consensus_s=common_s)

    return [*map(measure_again, predictions)]


def _predict_job(job: JobSpec, rounds: int, display: Progress, interruption: Interruption) -> Prediction:
    # A synchronous round lasts as long as its messages take, so the time limit does not give the number of
    # rounds.
    synchronous = job.world.synchronous or job.world.evaluates_server
    nominal_s = job.world.compute.nominal_ns / NS_PER_S
    limit_s, max_rounds = job.arm.run.time_limit_s, job.arm.run.max_rounds or math.inf
    expected = max_rounds
    if not synchronous and limit_s is not None:
        expected = min(max_rounds, max(1, round(limit_s * NS_PER_S) // job.world.compute.nominal_ns))
    if job.world.timeline is not None:  # with a timeline, the first rounds do not predict the later ones
        rounds = expected  # type: ignore[assignment]

    def emulate_prefix(rounds: int) -> Prediction:
        """Emulate the job only until a node of normal speed has done about ``rounds`` rounds."""
        limits: dict[str, float | None] = {"max_rounds": rounds}
        if not synchronous:  # Scale both limits equally, so that fast and slow nodes end in the same order.
            fraction = rounds / expected
            limits = {
                "max_rounds": None if max_rounds == math.inf else max(1, ceil(max_rounds * fraction)),
                "time_limit_s": None if limit_s is None else max(rounds * nominal_s, limit_s * fraction),
            }
        return emulate_job(
            job.with_run_settings(**limits) if rounds < expected else job, display, interruption
        )

    prediction = emulate_prefix(rounds)
    if expected <= rounds or (
        synchronous and prediction.emulated_rounds[0] < rounds
    ):  # the whole job was emulated
        return replace(prediction, job=job)
    step = ceil(rounds / 2)
    half = emulate_prefix(rounds - step)
    round_s = (prediction.time_s - half.time_s) / step
    remaining_rounds = expected - rounds
    if synchronous and limit_s is not None:
        remaining_rounds = min(remaining_rounds, max(0.0, (limit_s - prediction.time_s) / round_s))
    sums = {
        name: np.maximum(total + (total - half.sums[name]) * (remaining_rounds / step), 0)
        for name, total in prediction.sums.items()
    }
    latest_s = math.inf if limit_s is None or job.arm.run.merge_at_end else limit_s
    return replace(
        prediction,
        job=job,
        sums=sums,
        time_s=min(prediction.time_s + remaining_rounds * round_s, latest_s),
        is_complete=False,
    )


def prediction_tables(predictions: Sequence[Prediction]) -> list[tuple[str, Sequence[str], list[list[str]]]]:
    """Return the tables of totals and of per-round averages, each as title, header and rows."""
    totals, averages = [], []
    for prediction in predictions:
        name, traffic_cells = (
            [prediction.job.arm.name, str(prediction.job.seed)],
            [_format_traffic(prediction.outcomes[outcome]) for outcome in MESSAGE_OUTCOMES],
        )
        emulated = (
            "all" if prediction.is_complete else f"the first {_format_range(prediction.emulated_rounds)}"
        )
        totals.append(
            [*name, f"{prediction.time_s:.4g} s", _format_range(prediction.rounds), *traffic_cells, emulated]
        )
        averages.append(
            [
                *name,
                *(
                    _format_traffic(prediction.per_round[outcome])
                    for outcome in ("made", "delivered", "dropped")
                ),
                _format_percentages({name: uplinks.arrived for name, uplinks in prediction.uplinks.items()}),
                _format_percentages({name: uplinks.busy for name, uplinks in prediction.uplinks.items()}),
                DASH if prediction.staleness is None else f"{prediction.staleness:.3g} rounds",
                DASH if math.isnan(prediction.consensus) else f"{100 * prediction.consensus:.3g} %",
            ]
        )
    outcome_columns = ("enqueued", "delivered", "replaced", "dropped", "queued")
    return [
        (
            "Totals per job, as payload size and number of messages. 'queued' messages are still in "
            "their send queues at the end, and the remaining enqueued messages are still in flight.",
            ("arm", "seed", "emulated time", "rounds", *outcome_columns, "emulated rounds"),
            totals,
        ),
        (
            "Averages per node and round. 'arrived' is a fraction of the enqueued payload, 'uplinks busy' "
            "is a fraction of the time, and 'consensus left' is a fraction of the initial consensus "
            "distance.",
            (
                *("arm", "seed", "enqueued", "delivered", "dropped"),
                *("arrived", "uplinks busy", "staleness", "consensus left"),
            ),
            averages,
        ),
    ]


def prediction_notes(predictions: Sequence[Prediction]) -> str:
    """Return the text that explains how the predictions were made and how far they hold."""
    text = "Nothing was trained."
    times_s = [each.consensus_s for each in predictions if not math.isnan(each.consensus)]
    if len({*times_s}) == 1:
        text += f" The consensus distance was measured on random vectors, at {times_s[0]:.4g} s in every arm."
    elif times_s:
        times = join_with_and([f"{time_s:.4g} s" for time_s in dict.fromkeys(times_s)])
        text += f" The consensus distance was measured on random vectors, at one time per scenario: {times}."
    if any(prediction.job.arm.algorithm.name in ("topk", "choco", "jwins") for prediction in predictions):
        text += "\ntopk, choco and jwins skip unchanged values, so their predicted traffic is an upper bound."
    if all(prediction.is_complete for prediction in predictions):
        return text
    return (
        f"{text}\nTime, rounds and traffic are extrapolated linearly from the emulated rounds. Use "
        "--predict-rounds to emulate more rounds."
    )


def _format_range(rounds: tuple[int, int]) -> str:
    low, high = rounds
    return str(low) if low == high else f"{low} to {high}"


def _format_traffic(amount: TrafficAmount) -> str:
    count = amount.messages
    return (
        f"{format_bytes(amount.bytes)} in {count:.0f}"
        if count >= 100
        else f"{format_bytes(amount.bytes)} in {count:.3g}"
    )


def _format_percentages(fractions: Mapping[str, float]) -> str:
    return ", ".join(
        f"{name} {DASH if math.isnan(fraction) else f'{100 * fraction:.3g} %'}"
        for name, fraction in fractions.items()
    )
