"""Write a node's log during a job, and report the node's progress and evaluations."""

from __future__ import annotations

import hashlib
import time
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from types import MappingProxyType
from typing import Any, Protocol

import numpy as np

from decentral import INFINITE_NS, NS_PER_S, FloatArray
from decentral.files.event_log import EventName, Recorder, Value, refusal_fields
from decentral.messages import MAP_HASH_BYTES, Kind, Message
from decentral.node.communicator import Communicator
from decentral.node.queues import Counters
from decentral.training.interfaces import Scores


class Evaluation(Protocol):
    """Computes the metrics of a model. The computation takes no time on the job's clock."""

    def evaluate(
        self, x: FloatArray, *, final: bool, predictor: bytes | None = None
    ) -> tuple[Scores, dict[str, Value]]:
        """Return the metrics of the model ``x``, and further fields to log with them.

        If ``final`` is true, all test samples are used. Otherwise, only a fixed subset of them is used.
        ``predictor`` is the call from ``Node.predict_with``, and is passed only if there is one.
        """


class Listener(Protocol):
    """Receives progress reports from nodes, to display them or to check that the nodes are alive."""

    def progress(self, node: int, round_: int, train_loss: float | None) -> None:
        """Report that ``node`` has finished a local round."""

    def evaluated(self, node: int, round_: int, scores: Scores, time_s: float, kind: str) -> None:
        """Report the metrics of the model that ``node`` had at ``time_s`` on the job's clock.

        ``kind`` says why the node was evaluated: ``instant`` (at a scheduled time), ``round`` (after a
        scheduled round) or ``final`` (at the end).
        """


class NodeLog:
    """Writes the log of one node: its rounds, evaluations, lost peers and final state.

    Logging takes no emulated time, and the node's clock is paused during evaluations.

    No node can advance past a node that has not announced its next action to the timekeeper. A scheduled
    evaluation is therefore *postponed* until that announcement, so that nodes evaluate in parallel. Its
    model, time and traffic counters are recorded at once, and later lines wait for it. Postponing thus
    changes neither the content nor the order of the log. There are two exceptions: with
    ``run.stop_at_target``, the timekeeper needs the metrics before the node's next request, and a node
    finishes its evaluations before a checkpoint.

    A node sends no payloads while it evaluates, so receivers on other hosts may wait for an evaluation.

    Args:
        node: The ID of the node.
        communicator: Provides the node's clock and traffic totals. It also sends each evaluated model to the
            observer, the process that evaluates the average of all nodes' models.
        traffic: The message counters of the node.
        recorder: Writes the log lines.
        evaluation: Computes the metrics. With None, the node's model is neither evaluated nor sent to the
            observer.
        listener: Receives the progress reports.
    """

    def __init__(
        self,
        *,
        node: int,
        communicator: Communicator,
        traffic: Counters,
        recorder: Recorder,
        evaluation: Evaluation | None,
        listener: Listener,
    ) -> None:
        self._node = node
        self._communicator = communicator
        self._traffic = traffic
        self._recorder = recorder
        self._evaluation = evaluation
        self._listener = listener
        self._origin_ns = time.perf_counter_ns()
        self._evaluation_ns = 0
        self._logged_lost_peers: set[int] = set()
        self._postponed: deque[Callable[[], None]] = deque()  # Each function writes one line.
        communicator.flush_log = self.flush

    def flush(self) -> None:
        """Run the postponed evaluations, and write the lines that have waited for them."""
        while self._postponed:
            self._postponed.popleft()()

    def start(self) -> None:
        """Start measuring the wall-clock time that the log reports as ``wall_s``."""
        self._origin_ns = time.perf_counter_ns()

    def state(self) -> dict[str, Any]:
        """Return the elapsed wall-clock time and the size of the log, for a checkpoint.

        Call ``flush`` first, because a checkpoint does not store postponed evaluations.
        """
        elapsed_ns = time.perf_counter_ns() - self._origin_ns - self._evaluation_ns
        return {"elapsed_ns": elapsed_ns, "log_bytes": self._recorder.nbytes}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continue measuring the elapsed wall-clock time from its value in a checkpoint.

        The caller has already truncated the log file to its size at the checkpoint.
        """
        self._origin_ns = time.perf_counter_ns() - state["elapsed_ns"]

    def log_round(
        self,
        finished: int,
        *,
        train_ns: int,
        wait_ns: int,
        train_loss: float | None,
        staleness: float | None,
        extra: Mapping[str, Value],
        causes: Mapping[str, Value] = MappingProxyType({}),
    ) -> None:
        """Log a finished local round, and report it to the listener. ``causes`` splits ``wait_ns``."""
        self._log_lost_peers(finished)
        self._log_taken_messages()
        self._write(
            "round",
            **self._common_fields(finished, time.perf_counter_ns()),
            train_s=train_ns / NS_PER_S,
            wait_s=wait_ns / NS_PER_S,
            train_loss=train_loss,
            staleness=staleness,
            **self._traffic_fields(),
            **causes,
            **extra,
        )
        self._listener.progress(self._node, finished, train_loss)

    def evaluate(
        self,
        finished: int,
        x: FloatArray,
        trained_model: FloatArray | None,
        *,
        final: bool,
        at_ns: int | None = None,
        is_constant: bool = False,
        postpone: bool = False,
        predictor: bytes | None = None,
        chosen: FloatArray | None = None,
    ) -> None:
        """Evaluate the node's model and log its metrics, while the node's clock is paused.

        The model is also sent to the observer, the process that evaluates the average of all nodes' models.

        Args:
            finished: The number of rounds that the node has finished.
            x: The node's model as it was after its latest averaging.
            trained_model: The node's current model if it has been trained since that averaging, or None. Its
                metrics are logged as ``trained_...``, for comparison.
            final: Whether this is the final evaluation, which uses all test samples.
            at_ns: The scheduled evaluation time under which to log the result. None logs the current time.
            is_constant: Whether ``x`` will never change, so that it needs no copy.
            postpone: Whether to compute the metrics in the next call of ``flush``. The observer still gets
                the model at once, because a resumed node must send everything in the recorded order.
            predictor: The call from ``Node.predict_with``, if the model does not predict by itself.
            chosen: The model that this call gets instead of ``x``. It must never change.
        """
        if self._evaluation is None:
            return
        with self._communicator.paused():
            start_ns = time.perf_counter_ns()
            now_ns = self._communicator.now_ns() if at_ns is None else at_ns
            kind = Kind.FINAL if final else Kind.SNAPSHOT
            values = x if is_constant else x.copy()
            snapshot = Message(self._node, finished, 0, values, bytes(MAP_HASH_BYTES), now_ns, kind)
            position = self._common_fields(finished, start_ns) | {"time_s": now_ns / NS_PER_S}
            fields: dict[str, Value] = {
                "final": final,
                "instant": at_ns is not None,
                "total_bytes": self._communicator.totals.sent_bytes,
                "made_bytes": self._traffic.made_bytes,
            }
            evaluate = partial(self._evaluation.evaluate, final=final)
            if predictor is not None:
                evaluate = partial(evaluate, predictor=predictor)
                fields["own_evaluation"] = True
            evaluated = snapshot if chosen is None else snapshot._replace(values=chosen)
            line = partial(self._log_evaluation, evaluate, evaluated, trained_model, position, fields)
            self._postponed.append(line)
            if not postpone:
                self.flush()
            start_ns = time.perf_counter_ns()
            self._communicator.observe(snapshot)
            self._evaluation_ns += time.perf_counter_ns() - start_ns

    def _log_evaluation(
        self,
        evaluate: Callable[[FloatArray], tuple[Scores, dict[str, Value]]],
        snapshot: Message,
        trained_model: FloatArray | None,
        position: Mapping[str, Value],
        fields: Mapping[str, Value],
    ) -> None:
        """Compute the metrics of ``snapshot``, and log them after the ``position`` and the ``fields``."""
        if self._evaluation is None:
            return
        start_ns = time.perf_counter_ns()
        final = snapshot.kind is Kind.FINAL
        metrics, extra_fields = evaluate(snapshot.values)
        metric_fields = {f"test_{name}": value for name, value in metrics.items()}
        if trained_model is not None:
            trained_metrics, _ = evaluate(trained_model)
            metric_fields |= {f"trained_{name}": value for name, value in trained_metrics.items()}
        self._recorder.write("evaluation", **position, **extra_fields, **fields, **metric_fields)
        occasion = "instant" if fields["instant"] else "round"
        time_s = snapshot.time_ns / NS_PER_S
        self._listener.evaluated(self._node, snapshot.round, metrics, time_s, "final" if final else occasion)
        self._communicator.note_evaluation(snapshot.time_ns, metrics, final=final)
        self._evaluation_ns += time.perf_counter_ns() - start_ns

    def _write(self, event: EventName, /, **fields: Value) -> None:
        """Write a line now, or after the postponed evaluations if there are any."""
        if self._postponed:
            self._postponed.append(partial(self._recorder.write, event, **fields))
        else:
            self._recorder.write(event, **fields)

    def finish(self, finished: int, x: FloatArray, reason: str, extra: Mapping[str, Value]) -> None:
        """Write the last line of the log, with the reason ``done``, ``failed`` or ``interrupted``."""
        self._evaluation = None  # A node that has failed or was interrupted skips its postponed evaluations.
        self.flush()
        self._log_lost_peers(finished)
        self._log_taken_messages()
        digest = hashlib.sha256(np.ascontiguousarray(x).data).hexdigest()
        fields = refusal_fields(self._communicator.refused) | self._communicator.timing_report()
        if self._communicator.ages is not None:
            fields |= self._communicator.ages.describe()
        if self._communicator.losses:
            fields["missed"] = self._communicator.missed
        if (reached_ns := self._communicator.target_reached_ns) is not None and reached_ns < INFINITE_NS:
            fields["target_reached_s"] = reached_ns / NS_PER_S
        common_fields = self._common_fields(finished, time.perf_counter_ns())
        self._recorder.write(
            "end",
            **common_fields,
            reason=reason,
            model_sha256=digest,
            **self._traffic_fields(),
            **fields,
            **extra,
        )

    def log_training(self, finished: int, start_ns: int) -> None:
        """Log a computation that ends now, if the job logs every message."""
        ages = self._communicator.ages
        if ages is not None and ages.logs_messages:
            fields = self._common_fields(finished, time.perf_counter_ns())
            self._write("training", **fields, start_s=start_ns / NS_PER_S)

    def _log_taken_messages(self) -> None:
        """Write a line with the messages that the algorithm has taken, if the job logs every message."""
        ages = self._communicator.ages
        if ages is not None and (records := ages.pop_records()):
            self._write("messages", **records)

    def _log_lost_peers(self, finished: int) -> None:
        """Write a ``lost`` line for each failed peer that has not been logged yet."""
        for peer, at_ns in self._communicator.losses.items():
            if peer not in self._logged_lost_peers:
                self._logged_lost_peers.add(peer)
                self._write("lost", node=self._node, peer=peer, time_s=at_ns / NS_PER_S, round=finished)

    def _common_fields(self, finished: int, wall_now_ns: int) -> dict[str, Value]:
        """Return the log fields that identify the node, the round and the time."""
        return {
            "node": self._node,
            "round": finished,
            "time_s": self._communicator.now_ns() / NS_PER_S,
            "wall_s": (wall_now_ns - self._origin_ns - self._evaluation_ns) / NS_PER_S,
        }

    def _traffic_fields(self) -> dict[str, Value]:
        """Return the log fields with the node's cumulative message and byte counts."""
        traffic, totals = self._traffic, self._communicator.totals
        return {
            "total_bytes": totals.sent_bytes,
            "total_meta": self._communicator.meta_bytes,
            "made": traffic.made,
            "made_bytes": traffic.made_bytes,
            "sent": totals.sent,
            "received": traffic.received,
            "aggregated": traffic.aggregated,
            "replaced": traffic.replaced,
            "discarded": traffic.discarded,
            "dropped": totals.dropped,
            "dropped_bytes": totals.dropped_bytes,
        }
