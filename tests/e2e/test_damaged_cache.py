"""A run gives the same models after any kind of file in the cache has been damaged."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import decentral as dc
from decentral.data import storage
from tests.support.damage import zero_random_block
from tests.support.image_files import write_mnist
from tests.support.user_programs import ENVIRONMENT, call_in_this_process

EXPERIMENT = """
name = "cache"
nodes = 3
algorithm = "dpsgd"
topology = "ring"
files = ["large.bin"]
data = { name = "mnist", model = "logistic", verify = false }
train = { lr = 0.05, batch = 4, local_steps = 10 }
network = { name = "star", contention = "both", concurrency = "all", tcp = false }
run.max_rounds = 2
"""
KINDS = ("compiled/*.numba", "compiled/*.o", "mnist*/*.npy", "checksums/*", "mnist*/checksums.json")


@pytest.fixture
def variables(tmp_path: Path) -> dict[str, str]:
    """Write an experiment and its dataset, and return the variables that name their folders."""
    write_mnist(tmp_path / "data" / "mnist")
    (tmp_path / "e.toml").write_text(EXPERIMENT)
    (tmp_path / "large.bin").write_bytes(bytes(11 << 20))
    return {"DECENTRAL_DATA": str(tmp_path / "data"), "DECENTRAL_CACHE": str(tmp_path / "cache")}


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("kinds", "tcp"),
    [(KINDS[:-1], "false"), (KINDS, "true"), *(([kind], "false") for kind in KINDS)],
    ids=str,
)
def test_a_zeroed_block_leaves_the_models_unchanged(
    kinds: list[str], tcp: str, variables: dict[str, str], tmp_path: Path
) -> None:
    def train(out: str) -> list[bytes]:
        command = [sys.executable, "-m", "decentral", "run", "e.toml", "--set", f"network.tcp={tcp}"]
        command += ["--executor", "inline", "--no-report", "--out", out]
        subprocess.run(command, cwd=tmp_path, env=ENVIRONMENT | variables, check=True)
        (folder,) = (tmp_path / out).glob("cache-*")
        run = dc.read(folder)
        (arm,) = run.settings
        return [model.tobytes() for model in run.models(arm, 1).values()]

    expected = train("before")
    for kind in kinds:
        files = sorted((tmp_path / "cache").glob(kind))
        assert files, kind
        for seed, file in enumerate(files):
            zero_random_block(file, seed)
    assert train("after") == expected


@pytest.mark.slow
def test_validate_does_not_read_the_checksums(
    variables: dict[str, str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = "validate", "e.toml", "--set", "train.compile=false"
    call_in_this_process(tmp_path, *command, **variables)
    storage.forget_checked_entries()
    monkeypatch.setattr(storage, "_compute_checksum", pytest.fail)
    call_in_this_process(tmp_path, *command, **variables)
