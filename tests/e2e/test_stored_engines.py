"""Stored jobs keep the eager or the batched engine, although today's code could compile them.

tests/released/engines_run.py made the archive.
"""

from __future__ import annotations

import json
import re
from pathlib import Path

import numpy as np
import pytest

import decentral
from tests.regression.cases import Match
from tests.regression.platforms import describe_platform, match_platform, pin_dispatch
from tests.regression.runs import read_header, rewind
from tests.support.released_runs import unpack
from tests.support.user_programs import PROGRAM, run_command

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
ENGINES = {"Eager": "eager", "Eager auto": "eager", "Batched auto": "batched"}


def read_manifest(run: Path) -> dict:
    return json.loads((run / "manifest.json").read_text(encoding="utf-8"))


def read_engines(run: Path) -> dict[str, str]:
    return {job["arm"]: job["engine"] for job in read_manifest(run)["jobs"]}


def read_headers(run: Path) -> list[str]:
    return [read_header(run / job["folder"]) for job in read_manifest(run)["jobs"]]


def read_models(run: Path) -> np.ndarray:
    results = decentral.read(run)
    return np.array([[*results.models(arm, 1).values()] for arm in ENGINES])


def run_on_cpu(folder: Path, *arguments: str | Path, codes: tuple[int, ...] = (0,)) -> str:
    environment = {**pin_dispatch(), "CUDA_VISIBLE_DEVICES": ""}
    return run_command(folder, *PROGRAM, *arguments, "--no-report", dispatch=environment, codes=codes)


def assert_same_models(folder: Path, found: np.ndarray, expected: np.ndarray) -> None:
    np.testing.assert_allclose(found, expected, rtol=1e-2, atol=1e-4)
    if match_platform(json.loads((folder / "platform.json").read_text()), describe_platform()) is Match.CPU:
        assert found.tobytes() == expected.tobytes()


@pytest.mark.parametrize("is_killed", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_a_resumed_job_keeps_its_engine(is_killed: bool, tmp_path: Path) -> None:
    run = unpack("46fdbcc7.engines", tmp_path) / "engines"
    expected, headers = read_models(run), read_headers(run)
    rewind(run, ENGINES)
    if is_killed:  # The launcher had not yet recorded what the host chose.
        manifest = read_manifest(run)
        for job in manifest["jobs"]:
            if job.pop("training", None):
                job["engine"] = None
        (run / "manifest.json").write_text(json.dumps(manifest), encoding="utf-8")
    run_on_cpu(tmp_path, "resume", run)
    assert read_engines(run) == ENGINES
    assert read_headers(run) == headers
    assert_same_models(tmp_path, read_models(run), expected)


def test_an_extended_job_keeps_its_engine(tmp_path: Path) -> None:
    run = unpack("46fdbcc7.engines", tmp_path) / "engines"
    run_on_cpu(tmp_path, "resume", run, "--set", "run.max_rounds=62")
    (longer,) = tmp_path.glob("engines-*")
    assert read_engines(longer) == ENGINES
    assert read_headers(longer) == read_headers(run)
    assert {*decentral.read(longer).summary["rounds"]} == {62}


@pytest.mark.exhaustive(reason="its smallest case needs about 23 s of CPU time")
def test_a_repeated_job_keeps_its_engine_but_a_new_job_is_compiled(tmp_path: Path) -> None:
    run = unpack("46fdbcc7.engines", tmp_path) / "engines"
    # The default of evaluate.batch has changed, so a test loss may round differently. The models may not.
    output = run_on_cpu(tmp_path, "repeat", run, "--out", "repeated", codes=(0, 7))
    if match_platform(json.loads((tmp_path / "platform.json").read_text()), describe_platform()) is Match.CPU:
        for fields in re.findall(r"the logs differ in (.*)", output):
            assert re.fullmatch(r"test_loss \(by up to [\d.]+e-0[789]\)", fields), output
    (repeated,) = tmp_path.glob("repeated/engines-*")
    assert read_engines(repeated) == ENGINES
    assert_same_models(tmp_path, read_models(repeated), read_models(run))
    run_on_cpu(tmp_path, "run", "engines.toml", "--out", "new")
    (new,) = tmp_path.glob("new/engines-*")
    assert read_engines(new)["Eager"] == read_engines(new)["Eager auto"] == "compiled"
