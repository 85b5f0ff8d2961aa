"""What a Byzantine node sends in place of its parameters."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np
import pytest

from decentral.node.byzantine import EavesdroppingCommunicator, TamperingCommunicator, noise, sign_flip
from decentral.seeding import Seeds
from tests.support.scripted_nodes import message


def list_sent(honest):
    """Return the values of all messages that were enqueued with the mock communicator ``honest``."""
    return [sent.values.tolist() for call in honest.put.call_args_list for _, sent in call.args[0]]


@pytest.mark.parametrize(
    ("values", "control_words", "expected"),
    [
        (np.float32([[1, 2]]), 0, [[-1.75, -3.5]]),
        (np.float32([1, 2, 3]), 1, [-1.75, -3.5, 3]),
        (np.float32([1, 2]), 2, [1, 2]),
        (np.int8([1, 100, -100]), 0, [-2, -128, 127]),
    ],
)
def test_attack_changes_only_parameters_and_keeps_their_type(values, control_words, expected):
    honest = Mock()
    original = message(0)._replace(values=values.copy(), control_words=control_words)
    TamperingCommunicator(honest, sign_flip(1.75)).put([(1, original)])
    assert list_sent(honest) == [expected]
    assert original.values.tolist() == values.tolist()


def test_requests_and_answers_are_attacked_too():
    honest = Mock()
    attacker = TamperingCommunicator(honest, sign_flip(2))
    attacker.request(1, message(0, value=3))
    attacker.serve(lambda requester, request: message(0, value=5))
    assert honest.request.call_args.args[1].values.tolist() == [-6]
    assert honest.serve.call_args.args[0](1, None).values.tolist() == [-10]


def test_noise_depends_on_the_sender_the_round_and_the_fragment():
    attack = noise(1.0, Seeds(1))
    messages = [message(0), message(0), message(1), message(0, round_=1), message(0, k=1)]
    values = [attack(each).item() for each in messages]
    assert values[0] == values[1]
    assert len(set(values)) == 4
    assert noise(2.0, Seeds(1))(message(0, value=5)).item() == pytest.approx(5 + 2 * values[0])


def make_eavesdropper(arrived, **options):
    """Return an attacker that sends the sum of all known models, and the communicator that it wraps."""
    honest = Mock(collect=lambda lookahead_ns: arrived)
    attacker = EavesdroppingCommunicator(honest, lambda models: models.sum(axis=0), {9}, **options)
    assert attacker.collect(0) == arrived
    return attacker, honest


@pytest.mark.parametrize(
    ("arrived", "expected"),
    [
        pytest.param([], 1, id="nothing has arrived"),
        pytest.param([message(1, value=10), message(2, value=100)], 111, id="two honest nodes"),
        pytest.param([message(1, value=10), message(1, value=100)], 101, id="a newer message"),
        pytest.param([message(9, value=10)], 1, id="an accomplice"),
        pytest.param([message(1, k=1, value=10)], 1, id="another fragment"),
        pytest.param([message(1, size=2, value=10)], 1, id="another size"),
    ],
)
def test_adaptive_attack_uses_the_newest_matching_message_of_each_honest_node(arrived, expected):
    attacker, honest = make_eavesdropper(arrived)
    attacker.put([(1, message(0, value=1))])
    assert list_sent(honest) == [[expected]]


def test_adaptive_attack_keeps_the_exchanges_of_a_round_apart():
    arrived = [message(1, value=10), message(1, value=100)]
    attacker, honest = make_eavesdropper(arrived, several_exchanges=True)
    for round_ in (1, 1, 2):
        attacker.put([(1, message(0, round_, value=1))])
    assert list_sent(honest) == [[11], [101], [11]]
