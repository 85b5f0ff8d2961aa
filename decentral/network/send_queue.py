"""A send queue in which the cost of a message does not depend on the length of the queue."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from decentral.messages import MessageInfo


class SendQueue:
    """The messages that wait at one sender. Each has a *rank*, and the lowest rank is the head of the queue.

    A search for a message that can start passes each other message only once. The queue remembers the passed
    messages by destination, and the next search continues behind them.
    """

    __slots__ = ("_end", "_head", "_items", "_latest", "_passed", "_unseen")

    def __init__(self, items: Iterable[MessageInfo] = ()) -> None:
        self._items: dict[int, MessageInfo] = {}  # by rank
        self._head = 0  # No message has a lower rank.
        self._unseen = 0  # the first rank that no search has reached
        self._end = 0  # the rank of the next new message
        self._passed: dict[int, list[int]] = {}  # the ranks for each destination, in ascending order
        # The rank of the last replaceable message for each destination and slot, once it has been needed.
        self._latest: dict[tuple[int, int], int] | None = None
        self.extend(items)

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[MessageInfo]:
        return (self._items[rank] for rank in sorted(self._items))

    def extend(self, items: Iterable[MessageInfo]) -> None:
        """Add ``items`` at the end."""
        for item in items:
            self._items[self._end] = item
            if self._latest is not None and item.tag >= 0:
                self._latest[item.destination, item.fragment] = self._end
            self._end += 1

    def put_back(self, item: MessageInfo) -> None:
        """Add ``item`` at the head."""
        self._head -= 1
        self._items[self._head] = item
        self._passed.setdefault(item.destination, []).insert(0, self._head)
        if self._latest is not None and item.tag >= 0:
            self._latest.setdefault((item.destination, item.fragment), self._head)

    def supersede(self, items: Iterable[MessageInfo]) -> list[MessageInfo]:
        """Add ``items``, and return the messages with the same destination and slot whose places they take.

        Requests and replies are never replaced.
        """
        superseded = []
        for item in items:
            rank = self._find_rival(item)
            if rank is None:
                self.extend((item,))
            else:
                superseded.append(self._items[rank])
                self._items[rank] = item
        return superseded

    def has_rival(self, item: MessageInfo) -> bool:
        """Return whether ``item`` would supersede a queued message."""
        return self._find_rival(item) is not None

    def _find_rival(self, item: MessageInfo) -> int | None:
        if item.tag < 0:
            return None
        if self._latest is None:
            ranked = sorted(self._items.items())
            self._latest = {(old.destination, old.fragment): rank for rank, old in ranked if old.tag >= 0}
        return self._latest.get((item.destination, item.fragment))

    def take_startable(self, can_start: Callable[[int], bool]) -> Iterator[MessageInfo]:
        """Remove and yield the messages for whose destination ``can_start`` is true, in their order.

        The caller starts each message before it asks for the next, so that its destination becomes busy. No
        destination may become free meanwhile.
        """
        if self._passed:
            free = filter(can_start, self._passed)
            for destination in sorted(free, key=self._passed.__getitem__):
                yield self._take_passed(destination)
        while (item := self._search(can_start)) is not None:
            yield item

    def take_next_to(self, destination: int) -> MessageInfo | None:
        """Remove and return the first message for ``destination``, or return None if there is none."""
        if destination in self._passed:
            return self._take_passed(destination)
        return self._search(lambda other: other == destination)

    def _search(self, is_wanted: Callable[[int], bool]) -> MessageInfo | None:
        """Remove and return the first unseen message whose destination ``is_wanted``."""
        while self._unseen < self._end:
            rank = self._unseen
            self._unseen += 1
            destination = self._items[rank].destination
            if is_wanted(destination):
                return self._remove(rank)
            self._passed.setdefault(destination, []).append(rank)
        return None

    def _take_passed(self, destination: int) -> MessageInfo:
        ranks = self._passed[destination]
        rank = ranks.pop(0)
        if not ranks:
            del self._passed[destination]
        return self._remove(rank)

    def _remove(self, rank: int) -> MessageInfo:
        item = self._items.pop(rank)
        if not self._items:
            self._items.clear()  # This frees the dictionary's table.
        if self._latest and self._latest.get((item.destination, item.fragment)) == rank:
            del self._latest[item.destination, item.fragment]
        return item
