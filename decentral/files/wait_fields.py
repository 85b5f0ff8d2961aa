"""The log fields that say why a node has waited."""

from __future__ import annotations

from typing import Literal, NamedTuple, TypeAlias, get_args

WaitCause: TypeAlias = Literal["sender", "queue", "network", "deadline", "pause", "offline", "other"]
"""Why a node has waited.

* ``sender``: the message that ended the wait had not been enqueued yet.
* ``queue``: that message was in its sender's send queue.
* ``network``: that message was on the network.
* ``deadline``: no message came before the algorithm's deadline.
* ``pause``: the algorithm called ``Node.wait``.
* ``offline``: the node itself was offline.
* ``other``: anything else, such as a wait that the end of the job cut short.
"""
WAIT_FIELDS: dict[str, str] = {cause: f"wait_{cause}_s" for cause in get_args(WaitCause)}
"""The field that holds a round's seconds for each cause. A log leaves out a field that would be 0."""


class WaitPeriod(NamedTuple):
    """A period in which a node has waited for one cause. The field ``wait_periods`` lists them.

    ``sender`` and ``sequence`` identify the message that ended the wait, if the cause lies with that message.
    """

    cause: WaitCause
    start_ns: int
    end_ns: int
    sender: int | None = None
    sequence: int | None = None
