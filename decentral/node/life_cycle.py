"""Lead a node from its start through its rounds to the last line of its log."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from decentral import FloatArray
from decentral.errors import RunFailed
from decentral.node.node_state import NodeState
from decentral.node.parts import NodeParts
from decentral.training.flat_model import to_stored_order


class RoundsAreOver(Exception):
    """Skips the algorithm's loop when a resumed node had already finished its rounds.

    This exception is control flow and not an error. The node continues to answer the requests of other nodes.
    """


class LifeCycle:
    """Starts the node that consists of ``parts``, and ends its rounds and the node itself.

    Attributes:
        saved: Saves and restores the node.
        has_started: Whether the algorithm has reached its loop over the rounds.
    """

    def __init__(self, parts: NodeParts) -> None:
        self.parts = parts
        self.saved = NodeState(parts)
        self.has_started = False
        self._core = parts.core
        self._now = parts.core.communicator.now_ns
        self._rounds_finished = False

    def prepare_resume(self) -> None:
        """Prepare the node for its loaded checkpoint, if any. Call this right before the algorithm."""
        parts = self.parts
        if parts.replay_log is not None and parts.replay_log.resuming:
            self.saved.prepare_resume(parts.replay_log.get_loaded_state("node"))

    def rounds(self) -> Iterator[int]:
        """Yield the round numbers of the node, and do the work between its rounds. See ``Node.rounds``."""
        parts = self.parts
        self.has_started = True
        self._enter_loop()
        while self._core.finished != parts.schedule.max_rounds:
            if self._now() >= parts.schedule.limit_ns or self._core.communicator.stopped:
                break
            parts.clock.start_round()
            parts.round_log.start_round(self._now())
            parts.steps.start_round()
            parts.functions.start_round()
            self.saved.select_rules()
            parts.loop_guard.count_round()
            if parts.synchronous and parts.schedule.may_interrupt_round:
                parts.model.begin_round()
            averagings = parts.model.choice.averagings

            yield self._core.finished  # The algorithm runs its round here.

            self._core.communicator.postponed.finish()
            parts.inqueue.check_leftovers(self._core.finished)
            if parts.model.choice.count_deferred():
                parts.round_log.note_aggregated([])
            parts.steps.complete()
            parts.evaluator.end_round(averagings)
            parts.model.statistics.end_round()
            self._core.finished += 1
            # A client that sat out the round keeps its learning rate schedule in step with the server.
            has_server_rounds = parts.schedule.evaluates_server and parts.synchronous
            if has_server_rounds and parts.steps.count == 0 and self._core.id != self._core.n:
                parts.steps.move_schedule(self._core.finished, parts.local_steps)
            parts.round_log.write(parts.steps.train_loss)
            if parts.schedule.is_evaluation_due(self._core.finished):
                parts.evaluator.evaluate()
            self._record_round_start()
        self._rounds_finished = True

    def _enter_loop(self) -> None:
        """Continue from the node's checkpoint if it has one. Otherwise, start its log and evaluate it."""
        parts = self.parts
        if parts.replay_log is not None:
            parts.replay_log.enter_loop()
            if parts.replay_log.resuming:
                had_finished = parts.replay_log.resume()
                if had_finished:
                    raise RoundsAreOver
                return
        parts.node_log.start()
        if parts.schedule.test_every_ns is None:
            parts.evaluator.evaluate()
        else:
            parts.evaluator.evaluate(at_ns=0)
        self._record_round_start()

    def _record_round_start(self) -> None:
        """Let the replay log save the node's state between two rounds, if a checkpoint may need it."""
        parts = self.parts
        if parts.replay_log is None:
            return
        is_long = parts.clock.may_wait_long()
        if parts.replay_log.needs_state(is_long=is_long):
            parts.node_log.flush()
        parts.replay_log.start_round(is_long=is_long)

    def end(self, *, early: bool = False) -> None:
        """Finish the node after its last round. Call this method when the algorithm returns.

        The node reports that it has finished, and its final model is evaluated. It keeps answering the
        requests of other nodes until they have finished too.

        Args:
            early: Whether ``TimeIsUp`` interrupted the algorithm. The final model of a synchronous algorithm
                is then the model from before the unfinished round.

        Raises:
            RunFailed: The algorithm returned before its last round, so its neighbors would wait forever.
        """
        parts = self.parts
        self._core.communicator.postponed.finish()
        if parts.steps.count >= parts.local_steps:  # Otherwise, the round would have had further steps.
            parts.model.choice.count_deferred()
        parts.evaluator.evaluate_before(self._now())  # Undoing the round must not change earlier points.
        if not early and not self._rounds_finished:
            raise RunFailed(
                f"the algorithm returned after {self._core.finished} rounds, before the job was finished; "
                "let its loop over node.rounds() run to the end"
            )
        if not self._rounds_finished:
            parts.model.undo_round()
        serving = parts.requests.rule is not None
        keeps_rounds = parts.synchronous or parts.sending.keeps_rounds
        # A node keeps its send queue if other nodes may wait for its last round or for its answers.
        keeps_queue = keeps_rounds or serving or parts.requests.declares_answers
        if parts.schedule.merge_at_end:
            parts.final_averager.average(drop=not keeps_queue)
            keeps_queue = True  # Other nodes may still wait for this node's part of the average.
        parts.evaluator.evaluate_next_point()
        evaluate = None
        if not serving:  # Otherwise, ``serve_until_end`` evaluates the final model.
            evaluate = partial(parts.evaluator.evaluate, final=True)
        self._core.communicator.leave(drop=not keeps_queue, evaluate=evaluate)
        if parts.replay_log is not None:
            parts.replay_log.finish_rounds()
        self.serve_until_end()

    def serve_until_end(self) -> None:
        """Answer the requests of other nodes until all nodes have finished their rounds.

        ``end`` calls this method last. Call it directly for a resumed node that had already finished.
        """
        parts = self.parts
        serving = parts.requests.rule is not None
        parts.evaluator.stop_privacy_attacks()
        self._core.communicator.serve_until_end()
        if serving:  # Other nodes may have averaged with this node until now.
            parts.evaluator.evaluate(final=True)

    def finish(self, reason: str) -> None:
        """Write the last line of the node's log, with the reason ``done``, ``failed`` or ``interrupted``."""
        parts = self.parts
        parts.inqueue.discard()
        noisy_updates = getattr(parts.learner, "noisy_updates", None)
        extra_fields = parts.clock.waits.describe()  # The waits of an unfinished round.
        if noisy_updates is not None:
            extra_fields["noisy_updates"] = noisy_updates
        if reason == "done" and parts.has_unchanged_model():
            extra_fields["unchanged_model"] = True
        if parts.model.statistics.was_repaired:
            extra_fields["repaired_variances"] = True
        if parts.links.was_read:
            extra_fields["read_links"] = True
        if parts.clock.was_cut_short:
            extra_fields["cut_short"] = True
        parts.node_log.finish(self._core.finished, self.export_model(), reason, extra_fields)

    def export_model(self) -> FloatArray:
        """Return the node's whole vector in the layout of saved models. The result may share its memory."""
        parts = self.parts
        if parts.has_torch_order:
            return to_stored_order(parts.model.whole, parts.shapes)
        return parts.model.whole
