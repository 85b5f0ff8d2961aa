"""The inline jobs of this folder postpone every training that they can, however short it is.

Jobs with a process per node keep the default, so comparing the two executors also compares the two orders.
"""

import pytest

from decentral.node import postponed


@pytest.fixture(scope="module", autouse=True)
def postpone_every_training():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(postponed, "MIN_TRAINING_S", 0.0)
        yield
