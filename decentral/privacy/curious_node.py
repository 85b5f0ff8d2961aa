"""An honest-but-curious node, which reconstructs other nodes' models from their messages."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeAlias

import numpy as np

from decentral import FloatArray
from decentral.fragments import FragmentMap
from decentral.messages import MAP_HASH_BYTES, NEVER_SENT, Kind, Message
from decentral.seeding import Seeds

Decoder: TypeAlias = Callable[[Sequence[Message]], Sequence[Message]]
"""A function that decodes an algorithm's messages into messages that contain model values."""


class CuriousNode:
    """An attacker that periodically reconstructs another node's model from the messages that it receives.

    The victim is drawn at random from the senders whose messages the attacker is averaging. The messages may
    contain only some fragments. The missing values then come from the attacker's own model after its latest
    averaging. The reconstructed model, with the victim's ID appended, goes to the observer (the job's
    evaluation process), which runs the privacy attacks on it.

    Args:
        node: the ID of the attacking node.
        d: the number of model values that nodes exchange.
        seeds: the job's random streams.
        every: the number of rounds between two attacks.
        anonymous: whether the algorithm hides which messages have the same sender. If so, an attack uses only
            one message.
        decode: the function that extracts model values from the algorithm's messages.
        report: the function that sends a reconstructed model to the observer.
    """

    def __init__(
        self,
        *,
        node: int,
        d: int,
        seeds: Seeds,
        every: int,
        anonymous: bool,
        decode: Decoder,
        report: Callable[[Message], None],
    ) -> None:
        self._node, self._d, self._seeds, self._every = node, d, seeds, every
        self._anonymous, self._decode, self._report = anonymous, decode, report
        self._last_trial_round = -1

    def inspect_messages(
        self,
        t: int,
        received: Sequence[Message],
        fragments: FragmentMap,
        own_model: FloatArray,
        at_ns: int,
    ) -> None:
        """Reconstruct and report one sender's model if a privacy attack is due in round ``t``.

        ``received`` has the messages that the node averages in this round. Parameters that the sender's
        messages do not contain are taken from ``own_model``.
        """
        others = [each for each in received if each.sender != self._node and each.time_ns != NEVER_SENT]
        if t % self._every or t == self._last_trial_round or not others:
            return
        self._last_trial_round = t
        rng = self._seeds.rng("node/curious", self._node, t)
        if self._anonymous:
            chosen = [others[rng.integers(len(others))]]
        else:
            sender = rng.choice(sorted({each.sender for each in others}))
            chosen = [each for each in others if each.sender == sender]
        reconstructed = own_model.copy()
        ordered = fragments.gather(reconstructed[: self._d])
        for part in fragments.parts(self._decode(chosen)):
            ordered[part.where] = part.values
        fragments.scatter(ordered, reconstructed[: self._d])
        payload = np.append(reconstructed, np.float32(chosen[0].sender))
        self._report(Message(self._node, t, 0, payload, bytes(MAP_HASH_BYTES), at_ns, Kind.SEEN))
