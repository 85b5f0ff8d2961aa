"""Hold a node's model, which is changed by training, by averaging, and by requests from other nodes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import TypeAlias

import numpy as np

from decentral import FloatArray
from decentral.buffers import (
    Allocator,
    allocate_vector,
    allocate_vectors,
    copy_vector,
    get_pool,
    have_equal_bits,
)
from decentral.fragments import (
    FragmentMap,
    Fragments,
    Part,
    check_sizes,
    locate_parts,
    whole_model,
)
from decentral.messages import Message
from decentral.mixing import Mixer, is_built_in, is_elementwise, mix_in_blocks
from decentral.node.model_choice import ChoiceRules, ModelChoice
from decentral.node.ordered_copies import JoinedCopy, SeparateCopies
from decentral.node.postponed import PostponedWork
from decentral.node.running_statistics import RunningStatistics
from decentral.training.interfaces import Learner, Shapes

Rule: TypeAlias = Callable[[FloatArray, FloatArray], FloatArray]
"""A function ``rule(x, received)`` that answers a request to average.

The function changes the node's model ``x`` in place, and returns the model to send back.
"""


class LiveModel:
    """A node's parameter vector, which other nodes can average with even while it is being trained.

    The learner trains the vector in place. If another node asks to average during training, the averaging
    uses a copy of the model from before the training. When the training ends, the training's update is added
    to that copy. If no node has asked, the trained vector is used as it is, which avoids rounding errors.

    Args:
        node: The ID of the node that owns the model.
        learner: Trains the vector ``learner.x``.
        d: The number of leading entries of ``learner.x`` that are exchanged with other nodes.
        statistics: The names and shapes of the running statistics among these entries.
        allocate: Provides the memory for the payloads of messages.
        copies_messages: Whether the algorithm may write to messages, so that it must get copies.
        separates_fragments: Whether each fragment gets its own memory, because it may outlive the others.
        rules: The settings that affect which version of the model is evaluated.
        postponed: The node's postponed training. While there is one, only ``message`` may be called.

    Attributes:
        whole: The learner's full vector, including the entries that are not exchanged.
        x: A view of the exchanged entries, shape (d,).
        fragment_map: How the model is split into fragments. All messages to this node must use this split.
        choice: Says which version of the model is evaluated.
    """

    def __init__(
        self,
        node: int,
        learner: Learner,
        d: int,
        statistics: Shapes = (),
        allocate: Allocator = allocate_vectors,
        *,
        copies_messages: bool = False,
        separates_fragments: bool = False,
        rules: ChoiceRules = ChoiceRules(),  # noqa: B008 - a tuple is immutable
        postponed: PostponedWork | None = None,
    ) -> None:
        self._postponed = postponed or PostponedWork()
        self.copies_messages = copies_messages
        self._allocate = allocate
        self._separates_fragments = separates_fragments
        self._pools = [get_pool(d)]  # These references keep the memory of old copies for reuse.
        self.statistics = RunningStatistics(statistics)
        self.whole: FloatArray = learner.x
        self.x: FloatArray = learner.x[:d]
        self.fragment_map: FragmentMap = whole_model(d)
        self.choice = ModelChoice(self.whole, d, rules, self.clear_cache)
        self._before: FloatArray | None = None  # The values of whole at the start of the round.
        self._node = node
        self._live: FloatArray | None = None  # During training, the copy on which requests act.
        self._start: FloatArray | None = None  # The model before training, saved at the first request.
        self._personal_before: FloatArray | None = None  # The other entries of whole before training.
        self._ordered: JoinedCopy | SeparateCopies | None = None  # The cached model in fragment order.
        self._messages: dict[int, Message] = {}  # The cached messages, by fragment.

    @property
    def for_requests(self) -> FloatArray:
        """The model to send to a node that asks for it.

        During training, this is a copy from before the training.
        """
        return self.x if self._live is None else self._live

    def begin_training(self, *, may_hide: bool = False) -> None:
        """Copy the model before training, so that other nodes can average with the copy in the meantime.

        ``may_hide`` says whether ``hide_training`` may be used during this training.
        """
        self._live = copy_vector(self.x)
        self._start = None
        self._personal_before = self.whole[len(self.x) :].copy() if may_hide else None

    @contextmanager
    def hide_training(self) -> Iterator[None]:
        """Undo the current training for the duration of a ``with`` block. No step may run meanwhile.

        The values change in place, because the algorithm may hold views of the model.
        """
        if self._live is None or self._personal_before is None:
            yield
            return
        trained = copy_vector(self.whole)
        self.x[:] = self._live
        self.whole[len(self.x) :] = self._personal_before
        try:
            yield
        finally:
            self.whole[:] = trained

    def serve(self, rule: Rule, received: FloatArray) -> FloatArray:
        """Average the model with another node's model ``received``, and return the model to send back.

        ``rule(x, received)`` does the averaging in place. During training, it acts on a copy of the model.
        """
        if self._live is None:
            answer = self._apply_rule(rule, self.x, received)
            self.choice.averaged_to(self.x)
            return answer
        if self._start is None:
            self._start = copy_vector(self._live)
        return self._apply_rule(rule, self._live, received)

    def _apply_rule(self, rule: Rule, x: FloatArray, received: FloatArray) -> FloatArray:
        before = self.statistics.copy(x)
        answer = rule(x, received.copy() if self.copies_messages else received)
        self.statistics.repair_variances(x, before)
        return answer

    def finish_training(self) -> None:
        """Mark the end of local training.

        Other nodes may have averaged with a copy of this node's model during the training. In that case, the
        model becomes that averaged copy plus the update from the training.
        """
        if self._live is not None and self._start is not None:
            self.choice.averaged_to(self._live)
            trained = self.statistics.copy(self.x)
            self.x -= self._start
            self.x += self._live
            self.statistics.clip_between(self.x, trained, self._live)
        self._live = self._start = self._personal_before = None
        self.clear_cache()
        self._postponed.then(self._note_trained)

    def _note_trained(self) -> None:
        self.statistics.note_training(self.x)
        self.choice.trained = True
        self.choice.stepped()

    def aggregate(
        self, mix: Mixer, received: Sequence[Message], fragments: FragmentMap, *, model_order: bool = False
    ) -> None:
        """Set ``x = mix(x, received)``, as ``Node.update`` does. The caller must then tell ``choice``."""
        before = self.statistics.copy(self.x)
        parts = fragments.parts(received)
        if model_order and not is_built_in(mix):
            self.x[:] = _call_mixer(mix, copy_vector(self.x), locate_parts(fragments, received))
        elif not is_elementwise(mix, parts):
            fragments.scatter(_call_mixer(mix, self._copy_in_fragment_order(fragments), parts), self.x)
        elif fragments.keeps_order and not any(np.may_share_memory(part.values, self.x) for part in parts):
            mix_in_blocks(mix, self.x, parts, out=self.x)
        else:
            self.choice.averaged = None  # Its memory can hold the result.
            mixed = allocate_vector(len(self.x))
            mix_in_blocks(mix, self._get_ordered(fragments).join(mixed), parts, out=mixed)
            fragments.scatter(mixed, self.x)
        self.statistics.repair_variances(self.x, before)

    def aggregate_statistics(self, mix: Mixer, received: Sequence[Message]) -> None:
        """Like ``aggregate`` for whole models, but change only the running statistics."""
        parameters = slice(self.statistics.positions.stop, None)
        kept = self.x[parameters].copy()
        self.clear_cache()
        self.aggregate(mix, received, whole_model(len(self.x)))
        self.x[parameters] = kept
        self.statistics.was_repaired = False  # No repaired value remains.

    def extract_update(self) -> FloatArray:
        """Finish training, undo its change to the model, and return that change, shape (d,)."""
        assert self._live is not None, "no training is in progress"
        self.statistics.note_training(self.x)
        update = allocate_vector(len(self.x))
        np.subtract(self.x, self._live if self._start is None else self._start, out=update)
        self.choice.computed_update()
        self.x[:] = self._live
        if self._start is not None:  # Requests were answered during the training.
            self.choice.averaged_to(self._live)
        self._live = self._start = self._personal_before = None
        self.choice.trained = self.choice.awaits_update = True
        self.clear_cache()
        return update

    def save_whole(self) -> FloatArray:
        """Return a copy of ``whole``, which the caller must not change. It is often the averaged model."""
        averaged = self.choice.averaged
        if averaged is not None and not self.choice.trained and have_equal_bits(averaged, self.whole):
            return averaged
        return copy_vector(self.whole)

    def begin_round(self) -> None:
        """Save the model, so that ``undo_round`` can restore it if the time limit interrupts the round."""
        self._before = None  # Free the old copies first.
        self.choice.begin_round()
        self._before = self.save_whole()

    def would_undo_evaluated_model(self) -> bool:
        """Return whether ``undo_round`` would change the model after the latest averaging."""
        return self._before is not None and self.choice.would_undo(self._before)

    def undo_round(self) -> None:
        """Restore the model that ``begin_round`` saved, if there is one."""
        if self._before is not None:
            self.whole[:] = self._before
            self.choice.undo_round()
            self.clear_cache()

    def forget_messages(self) -> None:
        """Discard the cached messages, so that the next ones have the current time."""
        self._messages.clear()

    def clear_cache(self) -> None:
        """Discard the cached fragments and messages, because the model has changed."""
        self._ordered = None
        self._messages.clear()

    def _get_ordered(self, fragments: FragmentMap) -> JoinedCopy | SeparateCopies:
        """Return the model in fragment order. The copy is cached until the model changes."""
        if self._ordered is not None and self._ordered.fragments is fragments:
            return self._ordered
        self.clear_cache()
        if self._separates_fragments and isinstance(fragments, Fragments) and len(fragments) > 1:
            self._pools = [get_pool(size) for size in {len(self.x), *fragments.sizes}]
            self._ordered = SeparateCopies(self.x, fragments, self._allocate)
        else:
            self._ordered = JoinedCopy(self.x, fragments, self._allocate, self._postponed)
        return self._ordered

    def _copy_in_fragment_order(self, fragments: FragmentMap) -> FloatArray:
        """Return a writable copy of the model in fragment order."""
        copy = allocate_vector(len(self.x))
        copy[:] = self._get_ordered(fragments).join(copy)
        return copy

    def message(self, t: int, k: int, fragments: Fragments, *, age: int, now_ns: int) -> Message:
        """Return a message for round ``t`` with fragment ``k`` of the current model.

        Calls with the same ``t``, ``k``, ``fragments`` and ``age`` return the same object until the model
        changes.
        """
        ordered = self._get_ordered(fragments)
        cached = self._messages.get(k)
        # torch.from_numpy can write even to a read-only array, but nobody has seen a guarded message.
        may_be_changed = self.copies_messages and not self._postponed.is_pending
        if cached and may_be_changed and not have_equal_bits(cached.values, ordered.get_fragment(k)):
            cached = None
        if cached is None or cached.round != t or cached.age != age:
            values = ordered.get_fragment(k)
            if self.copies_messages:
                values = self._postponed.copy_later(values)
            cached = Message(self._node, t, k, values, fragments.map_hash, now_ns, age=age)
            self._postponed.guard(cached)
            self._messages[k] = cached
        return cached


def _call_mixer(mix: Mixer, x: FloatArray, parts: Sequence[Part]) -> FloatArray:
    """Return the result of ``mix``, which may change ``x``. Only a custom mixer gets values of any size."""
    if is_built_in(mix):
        check_sizes(parts)
    try:
        return mix(x, parts)
    except ValueError as error:
        if "broadcast" in str(error):
            check_sizes(parts)
        raise
