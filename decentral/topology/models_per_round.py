"""The number of models that a node may send per round by default, which is the same for all algorithms."""

from __future__ import annotations

from typing import Annotated

from annotated_types import Ge


class SetsModelsPerRound:
    """Marks the setting that decides how many models a node sends per round.

    If the setting has no default and the experiment leaves it out, the planner chooses its value.
    """


ModelsPerRound = Annotated[int, Ge(1), SetsModelsPerRound()]


def choose_models_per_round(n: int) -> int:
    """Return J for ``n`` nodes: log2 of ``n``, rounded up, as in the DivShare paper.

    J is 1 higher if ``n`` times J would be odd, because no regular graph exists then.
    """
    count = (n - 1).bit_length()
    return count + n * count % 2
