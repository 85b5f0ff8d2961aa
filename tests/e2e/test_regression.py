"""Small runs give the stored results, and their checkpoints have the released keys.

See "Regression test" in CONTRIBUTING.md for what is compared and how to update the stored results.
"""

from __future__ import annotations

import fcntl
import json
import shutil
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest

from decentral.data.storage import code_folder
from tests.lab.hosts_file import write_hosts
from tests.lab.lab import Lab
from tests.regression.cases import ALGORITHMS, CASES, Match
from tests.regression.checkpoint_keys import RELEASED_KEYS_FILE, find_keys, list_expected_keys
from tests.regression.platforms import describe_platform, match_platform
from tests.regression.runs import CHECKOUT, RESULTS, Workspace
from tests.regression.summaries import Summary, compare, summarize

pytestmark = pytest.mark.timeout(900)  # The first test of a mode waits for the runs of all its cases.


class Mode(NamedTuple):
    """A way to run cases. Every mode must give the same results.

    Attributes:
        executor: the value of ``--executor``.
        checkpoints: whether the run writes checkpoints.
        resumed: whether the run is then resumed from a checkpoint.
        in_ci: the cases that CI runs in this mode.
        exhaustive: the cases that ``tests/run.sh --full`` also runs.
        quick: the cases of ``in_ci`` that are quick tests.
    """

    executor: str
    checkpoints: bool
    resumed: bool
    in_ci: tuple[str, ...]
    exhaustive: tuple[str, ...] = (*CASES,)
    quick: tuple[str, ...] = ()


_ENGINES = ("compiled_adam", "batched_momentum", "eager_adam", "eager_batchnorm")
_FEATURES = ("packets", "packets_churn", "queues", "churn_asynchronous", "sign_flip")
_CONDITIONS = ("shared_links", "churn_synchronous", "mobility")
MODES = {
    "checkpoints": Mode("inline", True, False, (*CASES,), quick=(*ALGORITHMS, *_FEATURES, *_CONDITIONS)),
    "resumed": Mode(
        "inline",
        True,
        True,
        (*_ENGINES, *_FEATURES, "compiled_scheduler", "diloco", "privacy_noise"),
        quick=(*_FEATURES, "diloco"),
    ),
    "inline": Mode("inline", False, False, ()),
    "processes": Mode(
        "processes", False, False, (*_ENGINES, *_FEATURES, "adpsgd", "compiled_digits", "privacy_attacks")
    ),
    "processes_checkpoints": Mode("processes", True, False, ("long",), exhaustive=()),
    "processes_resumed": Mode("processes", True, True, ("long",), exhaustive=()),
}


def choose_marks(mode: Mode, name: str) -> list[pytest.MarkDecorator]:
    """Return the marks that put the case ``name`` into its tier."""
    if name in mode.quick:
        return []
    return [pytest.mark.slow if name in mode.in_ci else pytest.mark.exhaustive]


def list_parameters(*modes: str) -> list[Any]:
    """Return the pairs of mode and case to test."""
    return [
        pytest.param(mode, name, marks=choose_marks(MODES[mode], name))
        for mode in modes
        for name in dict.fromkeys((*MODES[mode].in_ci, *MODES[mode].exhaustive))
    ]


def make_cache(folder: Path) -> Path:
    """Return a new cache for the cases' datasets. It shares the compiled code of the other tests."""
    compiled = code_folder()
    compiled.mkdir(0o700, parents=True, exist_ok=True)
    cache = folder / "cache"
    cache.mkdir(0o700)
    (cache / compiled.name).symlink_to(compiled)
    return cache


class Outcomes:
    """Runs the selected cases when a test first needs them, once for all pytest-xdist workers.

    Args:
        folder: a folder that the pytest-xdist workers share.
        selected: the cases of the selected tests, by mode.
    """

    def __init__(self, folder: Path, selected: Mapping[str, set[str]]) -> None:
        self._folder, self._selected = folder, selected

    def get(self, mode: str, name: str) -> dict[str, Any]:
        """Return the ``summary``, the checkpoint ``keys`` and the ``folder`` of a run, or fail the test."""
        executor, checkpoints = MODES[mode][:2]
        folder = self._folder / (f"{executor}-checkpoints" if checkpoints else executor)
        self._folder.mkdir(exist_ok=True)
        with folder.with_suffix(".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not folder.exists():
                folder.mkdir()
                outcomes = self._run(Workspace(folder, make_cache(folder)), executor, checkpoints)
                (folder / "outcomes.json").write_text(json.dumps(outcomes), encoding="utf-8")
        if not (folder / "outcomes.json").exists():
            pytest.fail(f"the runs in {folder} did not finish; see the first failed test", pytrace=False)
        outcome = json.loads((folder / "outcomes.json").read_text(encoding="utf-8"))[mode][name]
        if "error" in outcome:
            pytest.fail(f"{name} ({mode}): {outcome['error']}", pytrace=False)
        return outcome

    def _run(self, workspace: Workspace, executor: str, checkpoints: bool) -> dict[str, Any]:
        """Run the selected cases with these settings, then resume the cases of the resumed mode."""
        modes = {mode.resumed: name for name, mode in MODES.items() if mode[:2] == (executor, checkpoints)}
        to_resume = self._selected[modes[True]] if True in modes else set()
        cases = [case for case in CASES.values() if case.name in self._selected[modes[False]] | to_resume]
        errors = workspace.run(cases, "--executor", executor, checkpoints=checkpoints)
        outcomes = {modes[False]: {case.name: self._read(workspace, case.name, errors) for case in cases}}
        if to_resume:
            errors |= workspace.resume([CASES[name] for name in to_resume - errors.keys()])
            outcomes[modes[True]] = {name: self._read(workspace, name, errors) for name in to_resume}
        return outcomes

    @staticmethod
    def _read(workspace: Workspace, name: str, errors: Mapping[str, str]) -> dict[str, Any]:
        if name in errors:
            return {"error": errors[name]}
        job = workspace.job_folder(CASES[name])
        return {"summary": summarize(job, describe_platform()), "keys": [*find_keys(job)], "folder": str(job)}


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Outcomes:
    selected = defaultdict(set)
    for item in request.session.items:
        if item.path == request.path and "outcomes" in item.fixturenames:
            selected[item.callspec.params["mode"]].add(item.callspec.params["name"])
    base = tmp_path_factory.getbasetemp()
    return Outcomes(
        (base.parent if hasattr(request.config, "workerinput") else base) / "regression", selected
    )


def load_stored(name: str) -> Summary:
    path = RESULTS / f"{name}.json"
    assert path.exists(), f"{name} has no stored results; run python -m tests.regression {name}"
    return json.loads(path.read_text(encoding="utf-8"))


@pytest.mark.parametrize(("mode", "name"), list_parameters(*MODES))
def test_results(mode: str, name: str, outcomes: Outcomes) -> None:
    stored, outcome = load_stored(name), outcomes.get(mode, name)
    match = match_platform(stored["platform"], describe_platform())
    if differences := compare(CASES[name], stored, outcome["summary"], match):
        lines = [
            f"{name} ({mode}) differs from its stored results:",
            *(f"  {line}" for line in differences),
            f"Job folder: {outcome['folder']}",
            f"Platform match: {match.name}",
            f"If the change is deliberate, run python -m tests.regression {name}, and say why in the commit.",
        ]
        pytest.fail("\n".join(lines), pytrace=False)


@pytest.mark.parametrize(("mode", "name"), list_parameters("checkpoints", "processes_checkpoints"))
def test_checkpoint_keys(mode: str, name: str, outcomes: Outcomes) -> None:
    """The keys of the learner also show that each case is trained by the engine that it is meant for."""
    found, expected = {*outcomes.get(mode, name)["keys"]}, list_expected_keys(name, MODES[mode].executor)
    if found != expected:
        lines = [
            f"The checkpoints of {name} do not have the keys in {RELEASED_KEYS_FILE.name}:",
            *(f"  {key}: is missing" for key in sorted(expected - found)),
            *(f"  {key}: is new" for key in sorted(found - expected)),
            'Released checkpoints must still resume; see "What is released is kept" in CONTRIBUTING.md.',
        ]
        pytest.fail("\n".join(lines), pytrace=False)


@pytest.mark.exhaustive(reason="the launcher and three hosts must each compile the training steps")
@pytest.mark.lab
def test_every_algorithm_on_three_hosts(lab3: Lab, tmp_path: Path) -> None:
    """Hosts do not inherit the variables that pin CPU kernels, so this counts as another platform."""
    workspace, cases = Workspace(tmp_path, tmp_path / "cache", dispatch={}), [*map(CASES.get, ALGORITHMS)]
    hosts = write_hosts(lab3, tmp_path / "hosts.toml")
    assert workspace.run(cases, "--hosts", str(hosts), "--spread", "nodes") == {}
    assert [
        f"{case.name}: {line}"
        for case in cases
        for line in compare(
            case, load_stored(case.name), summarize(workspace.job_folder(case), {}), Match.ANY
        )
    ] == []


def test_every_algorithm_has_a_case() -> None:
    built_in = {path.stem for path in (CHECKOUT / "nodes").glob("*.py") if not path.name.startswith("_")}
    assert built_in == {*ALGORITHMS}, "add the algorithm to ALGORITHMS in tests/regression/cases.py"


def test_every_case_has_stored_results() -> None:
    assert {path.stem for path in RESULTS.glob("*.json")} == {*CASES}
    for name in CASES:
        stored = load_stored(name)
        assert len(stored["models"]) == len(stored["files"]) - 2 >= 3, name
        assert np.isfinite([model["norm"] for model in stored["models"].values()]).all(), name
        assert "time_s" in stored["fields"]["nodes/*.jsonl round"], name


def _change_model(job: Path, factor: float | None = None) -> None:
    """Scale one node's model, or flip the last bit of one parameter."""
    model = np.load(job / "models" / "002.npy")
    if factor is None:
        model.view(np.uint32)[5] ^= 1
    else:
        model *= factor
    np.save(job / "models" / "002.npy", model)


def _change_field(job: Path, field: str, amount: float) -> None:
    """Add to a field of the last event of node 1 that has this field."""
    path = job / "nodes" / "001.jsonl"
    events = [json.loads(line) for line in path.read_text(encoding="utf-8").splitlines()]
    next(event for event in reversed(events) if field in event)[field] += amount
    path.write_text("".join(json.dumps(event) + "\n" for event in events), encoding="utf-8")


CHANGES = {
    "bit": (_change_model, "models/002.npy"),
    "scale": (lambda job: _change_model(job, 1.001), "models/002.npy"),
    "lost_model": (lambda job: (job / "models" / "002.npy").unlink(), "models/002.npy"),
    "nanosecond": (lambda job: _change_field(job, "wait_s", 1e-9), "nodes/*.jsonl round wait_s"),
    "loss_bit": (lambda job: _change_field(job, "test_loss", 1e-7), "nodes/*.jsonl evaluation test_loss"),
    "loss": (lambda job: _change_field(job, "test_loss", 1e-3), "nodes/*.jsonl evaluation test_loss"),
    "wall_clock": (lambda job: _change_field(job, "wall_s", 1.0), ""),
}


@pytest.mark.parametrize(
    ("mode", "name", "change", "noticed_from"),
    [
        ("checkpoints", "dpsgd", "bit", Match.ANY),
        ("checkpoints", "dpsgd", "loss_bit", Match.LIBRARIES),
        ("checkpoints", "dpsgd", "wall_clock", None),
        ("checkpoints", "batched_momentum", "bit", Match.CPU),
        ("checkpoints", "batched_momentum", "scale", Match.ANY),
        ("checkpoints", "batched_momentum", "lost_model", Match.ANY),
        ("checkpoints", "batched_momentum", "nanosecond", Match.ANY),
        ("checkpoints", "batched_momentum", "loss", Match.ANY),
    ],
)
def test_the_comparison_notices_changes(
    *, mode: str, name: str, change: str, noticed_from: Match | None, outcomes: Outcomes, tmp_path: Path
) -> None:
    job = shutil.copytree(outcomes.get(mode, name)["folder"], tmp_path / "job")
    before, (apply, place) = summarize(job, {}), CHANGES[change]
    apply(job)
    for match in Match:
        differences = compare(CASES[name], before, summarize(job, {}), match)
        if noticed_from is None or match < noticed_from:
            assert differences == []
        else:
            assert differences[0].startswith(f"{place}: ")
