"""The experiment file in a run folder describes the same arms as the experiment that ran."""

from __future__ import annotations

from pathlib import Path

import pytest

from decentral.launch.experiment.document import built_in_experiments, read_experiment
from decentral.launch.run_folder.experiment_file import read_original_text, write_experiment_file
from decentral.launch.run_folder.folder import RunFolder
from tests.support.harness import expand_with_graphs


@pytest.mark.slow
def test_a_generated_file_gives_the_arms_of_every_built_in_experiment(tmp_path: Path) -> None:
    override = 'description="a \\"quoted\\"\\nline é"'
    for name in built_in_experiments():
        experiment = expand_with_graphs(read_experiment(Path(name), [override]))
        write_experiment_file(RunFolder(tmp_path), experiment, {}, ["--set", override])
        stored = expand_with_graphs(read_experiment(tmp_path / "experiment.toml"))
        assert stored.arms == experiment.arms, name
        assert (stored.seeds, stored.target) == (experiment.seeds, experiment.target)
        assert stored.description == 'a "quoted"\nline é'
        assert read_original_text(RunFolder(tmp_path)) == experiment.source


def test_a_file_that_needs_nothing_else_is_kept_as_it_is(tmp_path: Path) -> None:
    experiment = expand_with_graphs(read_experiment(Path("default")))
    write_experiment_file(RunFolder(tmp_path), experiment, {}, ())
    assert (tmp_path / "experiment.toml").read_text() == built_in_experiments()["default"].read_text()
