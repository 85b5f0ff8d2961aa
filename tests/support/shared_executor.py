"""A fixture that lets the tests of one file share an executor, which takes seconds to start."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from decentral.launch.executors.cluster import ClusterExecutor
from tests.support.harness import arm, run


def share_executor(executor: ClusterExecutor, folders: pytest.TempPathFactory) -> Iterator[ClusterExecutor]:
    """Start ``executor``, yield it for a fixture, and close it."""
    with closing(executor):
        # The first job starts the agent, which would otherwise count as a leak of the first test.
        run(arm(nodes=16), folders.mktemp("first"), executor=executor)
        yield executor


@pytest.fixture(scope="module")
def processes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterExecutor]:
    """Yield an executor with a process per node. A test that kills processes needs its own executor."""
    yield from share_executor(ClusterExecutor(preload_torch=True), tmp_path_factory)
