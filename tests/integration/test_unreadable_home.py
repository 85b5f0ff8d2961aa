"""An inaccessible home folder, as in containers and batch jobs, matters only if a run needs it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.experiments import short_experiment
from tests.lab.launching import Run

pytestmark = pytest.mark.slow

# Root must drop its capabilities, or it could enter the folder anyway.
UNPRIVILEGED = ("setpriv", "--bounding-set=-all", "--inh-caps=-all") if os.geteuid() == 0 else ()


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An inaccessible home folder, with the variables that name alternative folders unset."""
    for name in ("DECENTRAL_DATA", "DECENTRAL_CACHE", "XDG_DATA_HOME", "XDG_CACHE_HOME", "MPLCONFIGDIR"):
        monkeypatch.delenv(name, raising=False)
    folder = tmp_path / "home"
    folder.mkdir(mode=0)
    monkeypatch.setenv("HOME", str(folder))
    yield folder
    folder.chmod(0o700)
    assert list(folder.iterdir()) == []


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("network", ["ideal", "star"])
@pytest.mark.parametrize("executor", ["processes", "inline"])
@pytest.mark.usefixtures("home")
def test_a_run_needs_no_home(executor: str, network: str, tmp_path: Path) -> None:
    options = "--executor", executor, "--set", f"network={network}", "--set", "nodes=4"
    with Run(tmp_path / "run", short_experiment(2), *options, before=UNPRIVILEGED, report=True) as run:
        assert run.wait_for_exit() == 0, run.output
        assert "/home" not in run.output  # matplotlib would warn about its folders
        assert (run.run_folder / "report.html").exists()


@pytest.mark.parametrize(
    ("data", "expected_error"),
    [
        (
            "movielens",
            "cannot access {home}/.local/share/decentral {why}; set DECENTRAL_DATA to another folder",
        ),
        ("shakespeare", "{why}; set DECENTRAL_CACHE"),
    ],
)
def test_inaccessible_data_or_cache_folder_is_reported(
    data: str, expected_error: str, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error names the dataset folder or, if the datasets are elsewhere, the cache folder."""
    if data == "shakespeare":
        (plays := tmp_path / "data" / "shakespeare" / "plays").mkdir(parents=True)
        (plays / "play.txt").write_text("read only once there is a place for the arrays", encoding="utf-8")
        monkeypatch.setenv("DECENTRAL_DATA", str(tmp_path / "data"))
    experiment = short_experiment(2).replace('"quadratic"', f'"{data}"')
    with Run(tmp_path / "run", experiment, "--executor", "inline", before=UNPRIVILEGED) as run:
        assert run.wait_for_exit() == 3, run.output
        assert expected_error.format(home=home, why=f"(HOME is {home}): Permission denied") in run.output
