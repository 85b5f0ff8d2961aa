"""A node that announces its messages before it trains gets the results of one that trains at once."""

import random
import shutil
from math import inf

import pytest

from decentral.clock.timekeeper import Timekeeper
from decentral.launch.experiment.job_spec import WorldSpec
from decentral.launch.experiment.registry import resolve
from decentral.launch.plan.compose import compose_job
from decentral.launch.process.signals import Interruption
from decentral.launch.run_folder.checkpoints import load_checkpoint
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from decentral.node import postponed
from decentral.node.communicator import Communicator
from decentral.tasks.synthetic import QuadraticLearner
from tests.support.asynchronous_arms import ROUND_S, UNEVEN_COMPUTE, make_network_arm, star
from tests.support.builtin_algorithms import ALGORITHMS
from tests.support.harness import SilentDisplay, run, run_for_outcome
from tests.support.peeking_algorithm import HARMLESS, KEPT_VIEWS, READS
from tests.support.resumed_runs import read_reproducible_output, run_or_resume, save_all_the_time
from tests.support.slow_task import make_slow_data
from tests.support.tiers import mark_exhaustive

MODULE = "tests.support.peeking_algorithm"
STRAGGLERS = star(stragglers=3, straggler_factor=8.0)
SYNCHRONOUS = [name for name in ALGORITHMS if resolve("algorithm", name).synchronous]
SLOW_DATA = make_slow_data("")
"""The quadratic task with trainings that are long enough to be postponed by default."""


def make_arm(name, settings=None, rounds=6, **tables):
    tables = {"network": STRAGGLERS, "compute": UNEVEN_COMPUTE, **tables}
    return make_network_arm(name, settings, rounds=rounds, **tables)


def read_output(folder):
    return sorted(map(str, read_reproducible_output(JobFolder(folder))))


def run_at_once(settings, folder):
    """Return the output of a job without postponed trainings and without early messages."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(WorldSpec, "announces_first", False)
        run(settings, folder)
    return read_output(folder)


@pytest.fixture
def calls(monkeypatch):
    """The names of the methods for postponed trainings and early messages, once for each call."""
    names = []
    for name in ("postpone", "fetch_payload"):

        def count(*arguments, name=name, method=getattr(Communicator, name)):  # noqa: B008
            names.append(name)
            return method(*arguments)

        monkeypatch.setattr(Communicator, name, count)
    return names


@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_built_in_algorithms_keep_their_results(name, calls, tmp_path):
    settings = make_arm(name)
    expected = run_at_once(settings, tmp_path / "plain")
    assert not calls
    run(settings, tmp_path / "postponed")
    assert read_output(tmp_path / "postponed") == expected
    if name in ("dpsgd", "epidemic", "mosaic"):
        assert calls.count("postpone") == 8 * 5  # A first round has no lookahead.
        assert "fetch_payload" in calls


@pytest.mark.parametrize("how", [*KEPT_VIEWS, *READS, *HARMLESS])
def test_a_custom_algorithm_never_sees_untrained_values(how, calls, tmp_path):
    settings = make_arm(f"{MODULE}:Peeker", {"how": how})
    expected = run_at_once(settings, tmp_path / "plain")
    run(settings, tmp_path / "postponed")
    assert read_output(tmp_path / "postponed") == expected
    if how in KEPT_VIEWS:
        assert "postpone" not in calls
    if how in HARMLESS:
        assert calls.count("postpone") >= 8 * 5


@pytest.mark.parametrize("seed", mark_exhaustive(range(60), except_for=range(6)))
def test_random_jobs_keep_their_results(seed, tmp_path):
    rng = random.Random(seed)
    name, own_settings = rng.choice(
        [("epidemic", {}), ("mosaic", {}), ("dpsgd", {}), (f"{MODULE}:Peeker", {"how": rng.choice(HARMLESS)})]
    )
    limit = rng.choice([{}, {"time_limit_s": rng.uniform(3, 12) * ROUND_S}])
    after = rng.choice(["averaging", "training"])
    merges = not limit and after == "averaging"
    settings = make_arm(
        name,
        own_settings,
        network=star(stragglers=rng.randint(1, 7), latency_ms=rng.choice([0.0, 0.02])),
        compute=UNEVEN_COMPUTE | {"slow_factor": rng.uniform(1, 5)},
        evaluate={"after": after},
        run={"test_after": rng.randint(1, 3), "log_messages": True, "merge_at_end": merges, **limit},
    )
    expected = run_at_once(settings, tmp_path / "plain")
    run(settings, tmp_path / "postponed")
    assert read_output(tmp_path / "postponed") == expected


@pytest.mark.slow
def test_the_optimizer_and_its_schedule_advance_as_usual(calls, tmp_path):
    settings = make_arm(
        f"{MODULE}:Peeker",
        {"how": "two trainings"},
        data={"name": "digits", "partition": {"name": "iid"}},
        train={"momentum": 0.9, "schedule": {"name": "StepLR", "settings": {"step_size": 2, "gamma": 0.8}}},
    )
    expected = run_at_once(settings, tmp_path / "plain")
    run(settings, tmp_path / "postponed")
    assert read_output(tmp_path / "postponed") == expected
    assert "postpone" in calls


@pytest.mark.parametrize(
    "tables",
    [
        {"run": {"on_node_failure": "continue"}},
        {"adversaries": {"count": 2, "attack": "sign_flip"}},
        {"name": "fedavg"},
    ],
)
def test_some_jobs_train_at_once(tables, calls, tmp_path):
    run(make_arm(**{"name": "epidemic", **tables}), tmp_path)
    assert not calls


def test_a_short_training_is_not_postponed(calls, tmp_path, monkeypatch):
    monkeypatch.setattr(postponed, "MIN_TRAINING_S", 60.0)
    run(make_arm("epidemic"), tmp_path)
    assert "postpone" not in calls


@pytest.mark.parametrize("catches", [False, True])
def test_a_failed_training_fails_the_job(catches, tmp_path, monkeypatch):
    train = QuadraticLearner.train

    def fail_once(learner, *arguments):
        trainings.append(learner)
        if len(trainings) == 20:
            raise ArithmeticError("the loss is not finite")
        return train(learner, *arguments)

    trainings = []
    monkeypatch.setattr(QuadraticLearner, "train", fail_once)
    outcome = run_for_outcome(make_arm(f"{MODULE}:Witness", {"catches": catches}), tmp_path)
    assert outcome.state == "failed"
    assert "the loss is not finite" in outcome.cause


def test_the_map_of_an_early_message_is_checked(tmp_path, monkeypatch):
    take_early = Timekeeper._take_early
    monkeypatch.setattr(Timekeeper, "_take_early", lambda self, node, tag: take_early(self, node, -1))
    outcome = run_for_outcome(make_arm(f"{MODULE}:Witness", {"changes_map": True}), tmp_path)
    assert "node 0 uses a different fragment map for round 3" in outcome.cause


@pytest.mark.slow
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize("how", HARMLESS[1:])
@pytest.mark.parametrize("resumed_min_s", [0.0, inf])
def test_every_inline_checkpoint_resumes(how, resumed_min_s, tmp_path, monkeypatch):
    """A resumed node may decide otherwise whether to postpone, because that depends on wall-clock time."""
    settings = make_arm(f"{MODULE}:Peeker", {"how": how}, rounds=4, nodes=4, checkpoint={"every": 1})
    expected = run_at_once(settings, tmp_path / "plain")
    opportunities = run_or_resume(settings, JobFolder(tmp_path / "counted"), monkeypatch)
    for kill_at in range(1, opportunities + 1):
        folder = JobFolder(tmp_path / str(kill_at))
        if run_or_resume(settings, folder, monkeypatch, kill_at) is None:
            with monkeypatch.context() as patch:
                patch.setattr(postponed, "MIN_TRAINING_S", resumed_min_s)
                run_or_resume(settings, folder, monkeypatch)
        assert read_output(folder.path) == expected, kill_at


@pytest.mark.slow
@pytest.mark.linux
def test_processes_postpone_a_long_training(processes, tmp_path):
    result = run(make_arm(f"{MODULE}:Witness", rounds=3, data=SLOW_DATA), tmp_path, executor=processes)
    assert result.column("round", "is_postponed") == [[False, True, True]] * 8


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(
    ("name", "own_settings"),
    [
        ("mosaic", {}),
        ("dpsgd", {}),
        *((f"{MODULE}:Peeker", {"how": how}) for how in (*HARMLESS, "kept slice")),
    ],
)
def test_processes_keep_their_results_after_every_checkpoint(name, own_settings, processes, tmp_path):
    settings = make_arm(name, own_settings, rounds=5, nodes=4, data=SLOW_DATA, checkpoint={"every": 1})
    expected = run_at_once(settings, tmp_path / "plain")
    saved = save_all_the_time(settings, tmp_path / "saved", processes)
    assert read_output(tmp_path / "saved") == expected
    assert saved
    for checkpoint in saved:
        folder = JobFolder(shutil.copytree(tmp_path / "saved", tmp_path / str(checkpoint.number)))
        copied = load_checkpoint(folder, checkpoint.number)
        copied.roll_back()
        with Interruption().installed() as interruption:
            job = Job(compose_job(settings, 1), folder, copied)
            outcome = processes.run(job, SilentDisplay(), interruption)
        assert outcome.state == "done", outcome.cause
        assert read_output(folder.path) == expected, checkpoint.number
