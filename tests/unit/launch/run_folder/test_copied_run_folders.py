"""A run folder can be read after macOS has added its metadata files, as it does in archives."""

from __future__ import annotations

from pathlib import Path

import pytest
from pandas.testing import assert_frame_equal

from decentral.results.reading.read import read_run
from tests.support.synthetic_run import SyntheticRun


@pytest.mark.slow
def test_metadata_files_do_not_change_the_results(tmp_path: Path) -> None:
    folder = SyntheticRun(seeds=(1,)).write(tmp_path / "run")
    expected = read_run(folder)
    for path in [*folder.rglob("*")]:
        path.with_name(f"._{path.name}").write_bytes(b"\0\5\26\7")
        path.with_name(".DS_Store").write_bytes(b"\0\0\0\1Bud1")
    actual = read_run(folder)
    assert actual.complete
    assert actual.jobs == expected.jobs
    assert_frame_equal(actual.evaluations, expected.evaluations)
