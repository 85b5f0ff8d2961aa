"""Let a synchronous node announce its messages first, and train afterwards.

The timekeeper needs the receivers and sizes of a node's messages, but not their values. If the node trained
first, all nodes that are later in emulated time would wait for that training, and their cores would be idle.
``Node.train`` therefore only advances the node's clock, and the training runs right after the node's next
request to the timekeeper. The node makes the same requests in the same order, so no result changes.

**The invariant: nobody can see a model or a message before the training that precedes it has run.**

* The methods of ``Node`` first run the training, except for the few that read no values, such as ``send``.
* ``Node.x`` and ``Node.whole`` are *lent*. While the algorithm keeps a view of them, the node trains at once.
* A message of the untrained model is *guarded*: reading its values runs the training. Its payload leaves the
  node only after the training, and a receiver always waits for a payload that it needs.

A receiver must not wait for payloads that it does not need yet, because their senders may still be training.
Such *early* messages enter its receive queue as placeholders, which are filled when the algorithm takes them.
The timekeeper decides which messages are early, so that a replay reads the same payloads as the original. The
decision to postpone a training may depend on wall-clock time, because no other process depends on it.

``WorldSpec.announces_first`` says which jobs use this module.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from functools import cached_property, partial
from typing import Any

import numpy as np

from decentral import AnyArray, FloatArray
from decentral.messages import CONTROL_SLOTS, Kind, Message, Outgoing

MIN_TRAINING_S = 0.01
"""A node postpones a training only if its previous one took this long. A shorter one holds up nobody."""
_NO_MAP = b""
_NO_VALUES = np.zeros(0, np.float32)


class PostponedWork:
    """A node's postponed training, followed by the work that needs its result.

    Attributes:
        is_pending: Whether a training has been postponed, and has not run yet.
    """

    def __init__(self) -> None:
        self.is_pending = False
        self._work: list[Callable[[], object]] = []
        self._guarded: dict[int, Message] = {}  # The guarded messages, by the ID of their values.
        self._failure: BaseException | None = None

    def add(self, work: Callable[[], object]) -> None:
        """Postpone ``work`` until ``finish``."""
        self.is_pending = True
        self._work.append(work)

    def then(self, work: Callable[[], object]) -> None:
        """Run ``work`` after the postponed training, or now if there is none."""
        if self.is_pending:
            self._work.append(work)
        else:
            work()

    def finish(self) -> None:
        """Run all postponed work in order.

        If the work fails, every later call raises the same error. Its messages may already be announced, so
        the node cannot continue, even if its algorithm catches the error.
        """
        if not self.is_pending:
            return
        if self._failure is not None:
            raise self._failure
        all_work, self._work = self._work, []
        self.is_pending = False
        try:
            for work in all_work:
                work()
        except BaseException as error:
            self.is_pending = True
            self._failure = error
            raise
        for message in self._guarded.values():
            message.__class__ = Message
        self._guarded.clear()

    def fill(self, array: AnyArray, write: Callable[[AnyArray], object]) -> None:
        """Make the new ``array`` read-only, and let ``write`` give it its values after the training."""
        writable = array[...]
        array.flags.writeable = False
        if self.is_pending:
            writable[...] = np.nan  # Reused memory would hold an older model, which looks plausible.
        self.then(partial(write, writable))

    def copy_later(self, values: AnyArray) -> AnyArray:
        """Return a read-only array that becomes a copy of ``values`` after the training."""
        copy = np.empty_like(values)
        self.fill(copy, partial(np.copyto, src=values))
        return copy

    def guard(self, message: Message) -> None:
        """Let the training run as soon as anybody reads the values of ``message``, a part of the model."""
        if self.is_pending:
            self._guarded[id(message.values)] = message
            message.__class__ = self._guarded_class

    def copy_values(self, message: Message) -> AnyArray:
        """Return a read-only copy of the values of a message from ``unguard``.

        Values that exist are copied now, because the algorithm may change them before the training runs.
        """
        if id(message.values) in self._guarded:
            return self.copy_later(message.values)
        return message.copied(writable=False).values

    def unguard(self, outgoing: list[Outgoing]) -> list[Outgoing]:
        """Return ``outgoing`` with plain messages. The caller may read their sizes, but not their values."""
        if not self._guarded:
            return outgoing
        return [(receiver, _copy_fields(message)) for receiver, message in outgoing]

    @cached_property
    def _guarded_class(self) -> type[Message]:
        """The class that a message has until ``finish``. A tuple has no room for a reference to the node."""
        finish = self.finish

        class GuardedMessage(Message):
            __slots__ = ()

            @property
            def values(self) -> AnyArray:
                finish()
                return self.values

            def __getitem__(self, index: Any) -> Any:
                finish()
                return self[index]

            def __iter__(self) -> Iterator[Any]:
                finish()
                return iter(self)

            def __repr__(self) -> str:
                finish()
                return repr(self)

            def __reduce_ex__(self, protocol: Any) -> Any:
                finish()
                return self.__reduce_ex__(protocol)

            @classmethod
            def _make(cls, fields: Any) -> Message:  # type: ignore[override]
                return Message._make(fields)

        return GuardedMessage


def _copy_fields(message: Message) -> Message:
    """Return a plain message with the fields of ``message``, without running a training."""
    return Message._make(tuple.__iter__(message))


class LentArray:
    """Lends an array to an algorithm, and knows whether the algorithm still has a view of it."""

    def __init__(self, array: FloatArray) -> None:
        self._array = array
        self._find_loan: Callable[[], FloatArray | None] = lambda: None

    @property
    def is_held(self) -> bool:
        """Whether a result of ``lend`` is still alive, or a slice or a tensor that shares its memory."""
        return self._find_loan() is not None

    def lend(self) -> FloatArray:
        """Return a view of the array. It is the same object for as long as the algorithm holds it."""
        loan = self._find_loan()
        if loan is None:
            # A slice refers to the last array in its chain of bases. The memoryview makes that this array.
            loan = np.asarray(self._array.data)
            self._find_loan = weakref.ref(loan)
        return loan


def create_placeholder(sender: int, sequence: int, round_: int, slot: int) -> Message:
    """Return the stand-in for an early message. ``slot`` is the result of ``get_slot`` for that message."""
    if slot >= CONTROL_SLOTS:
        return Message(sender, round_, slot - CONTROL_SLOTS, _NO_VALUES, _NO_MAP, 0, Kind.CONTROL, sequence)
    return Message(sender, round_, slot, _NO_VALUES, _NO_MAP, 0, Kind.FRAGMENT, sequence)


def is_placeholder(message: Message) -> bool:
    """Return whether ``message`` comes from ``create_placeholder``."""
    return message.map_hash == _NO_MAP
