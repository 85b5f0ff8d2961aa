"""Send and answer requests, the messages that a node handles in the background while it trains."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from decentral import NS_PER_S
from decentral.errors import RunFailed, WireError
from decentral.fragments import whole_model
from decentral.messages import Kind, Message
from decentral.node.core import NodeCore
from decentral.node.evaluator import Evaluator
from decentral.node.live_model import Rule


class RequestHandler:
    """Sends a node's requests for pairwise averaging, and answers the requests of other nodes.

    A node can receive three kinds of request: a request to average (``Node.ask``), a ping, and the request of
    a rejoining node for a model.

    Args:
        node: The node whose requests are handled.
        evaluator: Runs the privacy attacks on the received models.

    Attributes:
        rule: Answers requests to average. None until the algorithm calls ``Node.serve``.
        make_ping_answer: Creates the answer to a ping. None until the algorithm calls ``Node.answer_pings``.
        declares_answers: Whether the algorithm has given an example of these answers.
        serves_model: Whether the node answers the requests of rejoining nodes.
        last_number: The number of the node's latest request. Requests are counted from 1.
        pending: The request that awaits its answer, or None. It is a plain tuple, because checkpoints store
            it: (partner, sent message, time in nanoseconds, ``ModelChoice.averagings`` at that time).
        model_frozen: Whether requests are answered without changing the model, as in the final averaging.
    """

    def __init__(self, node: NodeCore, evaluator: Evaluator) -> None:
        self._node = node
        self._model = node.model
        self._communicator = node.communicator
        self._now = node.communicator.now_ns
        self._evaluator = evaluator
        self._traffic = node.traffic
        self._whole_model = whole_model(node.d)
        self.rule: Rule | None = None
        self.make_ping_answer: Callable[[], Message] | None = None
        self.declares_answers = False
        self.serves_model = False
        self.last_number = 0
        self.pending: tuple[int, Message, int, int] | None = None
        self.model_frozen = False

    def serve_model(self) -> None:
        """From now on, send this node's current model to any node that requests it after being offline."""
        self.serves_model = True
        self._communicator.serve(self.answer)

    def answer_pings(self, make: Callable[[], Message], like: Message | None, *, reads_model: bool) -> None:
        """From now on, answer pings with ``make()``. See ``Node.answer_pings``."""
        self.make_ping_answer = make
        self.declares_answers = like is not None
        self._communicator.serve(self.answer)
        self._communicator.declare_answer(like, reads_model=reads_model)

    def freeze_model(self) -> None:
        """Keep pairwise averaging from changing the model from now on.

        The node ignores the answer to its own pending request. It answers other nodes with its model, but no
        longer averages with theirs.
        """
        self.model_frozen = True
        self.pending = None

    # The node's own requests

    def ask(self, partner: int) -> None:
        """Send the current model to the node ``partner``, and ask that node to average their two models."""
        self.last_number += 1  # A request and its answer carry this number in place of a round.
        message = self._model.message(self.last_number, 0, self._whole_model, age=0, now_ns=self._now())
        sent = self._detach(message)
        self._node.outqueue.count([(partner, sent)])
        self._communicator.request(partner, sent._replace(kind=Kind.REQUEST))
        self.pending = partner, sent, self._now(), self._model.choice.averagings

    def awaits_answer(self, timeout_s: float | None) -> bool:
        """Return whether the node still waits for the answer to its request to average.

        The node stops waiting after ``timeout_s`` seconds, or if its partner has failed.
        """
        if self.pending is None:
            return False
        partner, _, since_ns, _ = self.pending
        late = timeout_s is not None and self._now() - since_ns >= timeout_s * NS_PER_S
        if late or partner in self._node.lost:
            self.pending = None
        return self.pending is not None

    def accept_answer(self, answer: Message) -> None:
        """Average this node's model with the model in ``answer``, which is the reply to the node's request.

        The reply is discarded if the node has stopped waiting for it.
        """
        self._traffic.received += 1
        if self.pending is None or answer.round != self.last_number:
            self._traffic.discarded += 1
            return
        self._communicator.note_taken([answer])
        _, sent, _, averagings = self.pending
        self._average_pair(sent, answer, averaged_since=self._model.choice.averagings > averagings)
        self.pending = None

    def _average_pair(self, sent: Message, answer: Message, *, averaged_since: bool) -> None:
        """Average this node's model with a partner's model, after the partner has answered.

        The node's model may have changed while the node waited. The new model is the mean of ``sent`` and
        ``answer``, plus these changes. The model that is used for evaluation is the same, except that it
        leaves out the changes from local training.

        Args:
            sent: The request, with the model that this node sent.
            answer: The partner's answer.
            averaged_since: Whether this node has averaged with other nodes while it waited.
        """
        model = self._model
        self._traffic.aggregated += 1
        self._evaluator.attack_privacy([answer], self._whole_model, self._now())
        average = (sent.values + answer.values) * np.float32(0.5)
        own = model.statistics.copy(model.x)
        of_pair = model.statistics.copy(average)
        model.x += average - sent.values
        model.statistics.clip_between(model.x, own, of_pair)
        if averaged_since and model.choice.averaged is not None:
            average += model.choice.averaged[: self._node.d] - sent.values
            model.statistics.clip_between(average, model.choice.averaged, of_pair)
        model.choice.averaged_to(average)
        model.choice.trained = True

    # Requests of other nodes

    def answer(self, requester: int, request: Message | None) -> Message:
        """Return this node's answer to a request from the node ``requester``.

        The answer is counted as an enqueued message in the traffic statistics. ``request`` is None for a
        ping, because the answer to a ping does not depend on the ping's content.
        """
        answer = self._make_answer(requester, request)
        self._node.outqueue.count([(requester, answer)])
        return self._detach(answer)

    def _detach(self, message: Message) -> Message:
        """Return ``message`` with values that the algorithm cannot change later."""
        return message.copied(writable=False) if self._model.copies_messages else message

    def _answer_ping(self) -> Message:
        """Return the algorithm's answer to a ping, with the model from before the current training."""
        if self.make_ping_answer is None:
            raise RunFailed(f"node {self._node.id} received a ping; call node.answer_pings before the loop")
        if not self._communicator.answers_read_model:
            return self.make_ping_answer()
        self._model.forget_messages()
        with self._model.hide_training():
            answer = self.make_ping_answer()
        self._model.forget_messages()
        return answer

    def _make_answer(self, requester: int, request: Message | None) -> Message:
        if request is None:
            return self._answer_ping()
        node, model, traffic = self._node, self._model, self._traffic
        if request.kind is Kind.MODEL_REQUEST:
            traffic.received += 1
            traffic.discarded += 1
            message = node.model_message(request.round, model.for_requests)
            return message._replace(kind=Kind.MODEL_REPLY, age=node.age)
        if self.rule is None or request.map_hash != model.fragment_map.at(request.round).map_hash:
            raise WireError(
                "request",
                f"node {node.id} cannot answer a request from node {requester}; call node.serve on every "
                "node that gets requests, and use the same fragment map on all nodes",
            )
        traffic.received += 1
        traffic.aggregated += not self.model_frozen
        traffic.discarded += self.model_frozen
        self._evaluator.attack_privacy([request], self._whole_model, request.time_ns)
        values = model.x.copy() if self.model_frozen else model.serve(self.rule, request.values)
        # The network has already charged the answer the size of the request, which is a float32 model.
        if values.itemsize < request.values.itemsize:
            raise RunFailed(
                f"The rule given to node.serve returns {values.dtype} values, but an answer cannot be "
                f"smaller than its request. Return float32, or send compressed models with node.outqueue."
            )
        values = values.astype(np.float32, copy=False)
        return Message(node.id, request.round, 0, values, request.map_hash, self._now(), Kind.REPLY)
