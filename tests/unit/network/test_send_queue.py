"""A send queue behaves like a list that is searched from its head."""

import random

import pytest

from decentral.messages import MessageInfo
from decentral.network.send_queue import SendQueue

DESTINATIONS = 5


def find_rival(plain, item):
    rivals = [
        position
        for position, old in enumerate(plain)
        if (old.destination, old.fragment) == (item.destination, item.fragment)
        and min(old.tag, item.tag) >= 0
    ]
    return max(rivals, default=None)


def check_supersede(queue, plain, items):
    superseded = []
    for item in items:
        position = find_rival(plain, item)
        if position is None:
            plain.append(item)
        else:
            superseded.append(plain[position])
            plain[position] = item
    assert queue.supersede(items) == superseded


def check_starts(queue, plain, busy, slots):
    expected = []
    for item in plain:
        if len(expected) < slots and item.destination not in busy | {each.destination for each in expected}:
            expected.append(item)
    started = []
    for item in queue.take_startable(lambda destination: destination not in busy):
        started.append(item)
        plain.remove(item)
        busy.add(item.destination)
        if len(started) == slots:
            break
    assert started == expected


@pytest.mark.parametrize("seed", range(20))
def test_random_operations_equal_those_on_a_list(seed):
    rng = random.Random(seed)
    queue, plain = SendQueue(), []
    for step in range(300):
        items = [
            MessageInfo(rng.randrange(DESTINATIONS), 8, 10 * step + k, rng.choice([-2, 0, 1]), k % 2, 0)
            for k in range(rng.randint(1, 4))
        ]
        action = rng.choice(["extend", "supersede", "put back", "start", "start", "next"])
        if action == "extend":
            queue.extend(items)
            plain.extend(items)
        elif action == "supersede":
            check_supersede(queue, plain, items)
        elif action == "put back":
            assert queue.has_rival(items[0]) == (find_rival(plain, items[0]) is not None)
            queue.put_back(items[0])
            plain.insert(0, items[0])
        elif action == "start":
            check_starts(queue, plain, {*rng.sample(range(DESTINATIONS), 2)}, rng.randint(1, 4))
        else:
            first = next((each for each in plain if each.destination == items[0].destination), None)
            assert queue.take_next_to(items[0].destination) == first
            plain = [each for each in plain if each != first]
        assert [*queue] == plain
        assert len(queue) == len(plain)


def test_a_search_passes_each_blocked_message_once():
    queue = SendQueue()
    asked = []

    def can_start(destination):
        asked.append(destination)
        return False

    for sequence in range(1000):
        queue.extend([MessageInfo(sequence % 2, 8, sequence, 0, 0, 0)])
        assert [*queue.take_startable(can_start)] == []
    assert len(asked) <= 3 * 1000
