"""The node's half of ``run.stop_at_target``. ``decentral.clock.target_stop`` explains the rule."""

from __future__ import annotations

from collections.abc import Callable
from math import isfinite
from typing import Any, ClassVar

from decentral import INFINITE_NS
from decentral.messages import ANY_TAG, Message
from decentral.node.communicator import Communicator
from decentral.node.timekeeper_protocol import ScoreReport, TimedScore
from decentral.training.interfaces import Scores


class StoppableCommunicator(Communicator):
    """A communicator that reports its node's metric to the timekeeper, and learns when the job must stop.

    The reports add no waits and no grants. Until the job stops, the node therefore behaves exactly as it does
    with a plain ``Communicator``. A report must precede the node's next request, because its metrics decide
    what that request's grant says. Evaluations are therefore postponed only until that request.

    Args:
        metric: The name of the primary metric.
        options: The arguments of ``Communicator``.
    """

    NOT_SAVED: ClassVar[str] = f"{Communicator.NOT_SAVED} _metric _get_next_point_ns"

    def __init__(self, *, metric: str, **options: Any) -> None:
        super().__init__(**options)
        self._metric = metric
        self._get_next_point_ns: Callable[[], int]
        self._scores: list[TimedScore] = []  # The scheduled evaluations that have not been reported yet.
        self._final_score: TimedScore | None = None
        self._last_score_ns = -1  # The time of the latest scheduled evaluation.
        self._reported_before_ns = 0
        self.target_reached_ns = None

    def follow_evaluations(self, get_next_point_ns: Callable[[], int]) -> None:
        """Set the function that returns the time of the node's next scheduled evaluation."""
        self._get_next_point_ns = get_next_point_ns

    def note_evaluation(self, at_ns: int, metrics: Scores, *, final: bool) -> None:
        """Keep the primary metric of the node's evaluation at the time ``at_ns`` for the next report."""
        value = float(metrics[self._metric])
        score = at_ns, value if isfinite(value) else None
        if final:
            self._final_score = score
        else:
            self._scores.append(score)
            self._last_score_ns = at_ns

    def leave(self, *, drop: bool, evaluate: Callable[[], None] | None = None) -> None:
        """Send the node's last report, and then notify the timekeeper that the node has finished its rounds.

        The learning curve continues with the node's final evaluation, unless a scheduled evaluation covers
        the node's last model. Only in that first case do the other nodes have to wait for ``evaluate``.
        """
        self.flush_log()
        self._reported_before_ns = INFINITE_NS  # No other report must precede the final evaluation.
        self._announce_enqueued()
        if not self.stopped and self._now_ns < self._limit_ns:  # Otherwise the job is ending anyway.
            if evaluate is not None and self._last_score_ns < self._now_ns:
                evaluate()
                evaluate = None
            self._report()
        super().leave(drop=drop, evaluate=evaluate)

    def _request_advance(
        self, *, wake_ns: int, tag: int = ANY_TAG, count: int = 0, lookahead_ns: int = 0
    ) -> None:
        if not self.stopped and (next_point_ns := self._get_next_point_ns()) > self._reported_before_ns:
            self.flush_log()
            self._reported_before_ns = next_point_ns
            self._report()
        super()._request_advance(wake_ns=wake_ns, tag=tag, count=count, lookahead_ns=lookahead_ns)

    def _report(self) -> None:
        """Send the new evaluations to the timekeeper. They take effect when the node may next act."""
        scores, self._scores = self._scores, []
        at_ns = self._now_ns if self._tentative else max(self._now_ns, self._promised_ns)
        self._client.report_scores(
            ScoreReport(self._node, at_ns, self._reported_before_ns, scores, self._final_score)
        )

    def _wait_for_grant(self, describe: Callable[[], str], *, patient: bool = False) -> list[Message]:
        arrived = super()._wait_for_grant(describe, patient=patient)
        if self.stopped:  # The node does not train again, so it may act at once.
            self._promised_ns = self._now_ns
        return arrived
