"""Trainer processes: results do not depend on the trainer, and a dead one is reported or replaced."""

from __future__ import annotations

import os
import re
import signal
import socket
import zlib
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from select import select
from typing import Any

import numpy as np
import psutil
import pytest
import torch

from decentral.errors import PreflightError
from decentral.launch.executors.cluster import ClusterExecutor
from decentral.launch.experiment.pickling import serialize
from decentral.launch.plan.compose import compose_job
from decentral.launch.process.forking import fork
from decentral.launch.process.signals import Interruption
from decentral.launch.protocol import FROM_TRAINER, REQUESTS, CountGpus, EvaluateModel, ServeJob, TrainerReply
from decentral.launch.run_folder.folder import JobFolder
from decentral.launch.run_folder.manifest import Job
from decentral.launch.trainers.client import pool_address
from decentral.launch.trainers.pool import TrainerPoolHandle
from decentral.tasks.images import Digits
from decentral.transport.channels import Channel
from tests.support.harness import SilentDisplay, arm, run, run_for_outcome
from tests.support.waiting import AGENT, wait_for

pytestmark = pytest.mark.slow

DIGITS = {"name": "digits", "partition": {"name": "iid"}}
TORCH = {"batch": 8, "local_steps": 3, "compile": False}
"""Training settings that need trainers. With compiled steps, the nodes would train themselves."""
SETTINGS: dict[str, Any] = {"data": DIGITS, "train": TORCH, "nodes": 6}


@pytest.fixture
def processes() -> Iterator[ClusterExecutor]:
    with closing(ClusterExecutor()) as executor:
        executor.wait_for_hosts()
        yield executor


def find_trainer_pool() -> psutil.Process:
    """Return the trainer pool process, the only child of the agent that has children itself."""
    (agent,) = [child for child in psutil.Process().children() if child.cmdline()[-1].endswith(AGENT)]
    (found,) = [child for child in agent.children() if child.children()]
    return found


def find_trainers() -> list[psutil.Process]:
    return find_trainer_pool().children()


class KillsTrainer(SilentDisplay):
    """A display that signals a process once a node has finished its second round.

    ``find_victim`` returns the process, by default the first trainer.
    """

    def __init__(
        self,
        signal: signal.Signals = signal.SIGKILL,
        find_victim: Callable[[], psutil.Process] = lambda: find_trainers()[0],
    ) -> None:
        super().__init__(self.send_signal)
        self.signal, self.find_victim = signal, find_victim
        self.victim_pid: int | None = None

    def send_signal(self, node: int, round: int) -> None:
        if self.victim_pid is None and round >= 2:
            self.victim_pid = self.find_victim().pid
            os.kill(self.victim_pid, self.signal)


class KillsBusyTrainer(KillsTrainer):
    """Stops a trainer until its work is stuck, and then kills it. An idle trainer would just be replaced."""

    def __init__(self) -> None:
        super().__init__(signal.SIGSTOP)

    def note(self, text: str) -> None:
        if f"trainer {self.victim_pid} on host localhost is stopped" in text:
            os.kill(self.victim_pid, signal.SIGKILL)


LONG = {"max_rounds": 60, "test_after": 60}


def test_the_work_of_a_killed_trainer_is_done_by_others(processes: ClusterExecutor, tmp_path: Path) -> None:
    settings = arm(**SETTINGS, run=LONG | {"on_node_failure": "continue"})
    killer = KillsTrainer()
    disturbed = run(settings, tmp_path / "disturbed", executor=processes, display=killer)
    assert killer.victim_pid is not None
    assert disturbed.outcome.lost == ()
    assert disturbed.models.tobytes() == run(settings, tmp_path / "inline").models.tobytes()


def test_a_killed_trainer_ends_the_run_and_is_named(processes: ClusterExecutor, tmp_path: Path) -> None:
    killer = KillsBusyTrainer()
    settings = arm(**SETTINGS, run=LONG | {"max_rounds": 100_000})
    outcome = run_for_outcome(settings, tmp_path, executor=processes, display=killer)
    assert outcome.state == "failed"
    assert f"trainer {killer.victim_pid} was killed by SIGKILL" in (outcome.cause or "")


def test_a_killed_trainer_pool_is_named_and_replaced(processes: ClusterExecutor, tmp_path: Path) -> None:
    """The cause is not the first node that misses its trainer. The host has a job running at all times."""
    display, long = (
        KillsTrainer(find_victim=find_trainer_pool),
        arm(**SETTINGS, run=LONG | {"max_rounds": 100_000}),
    )
    with Interruption().installed() as interruption:
        for number, settings in enumerate([long, long]):
            processes.start_job(
                Job(compose_job(settings, 1), JobFolder(tmp_path / str(number))), display, interruption
            )
        ended = [processes.wait_for_job(display, interruption)]
        processes.start_job(Job(compose_job(arm(), 1), JobFolder(tmp_path / "2")), display, interruption)
        ended += [processes.wait_for_job(display, interruption) for _ in range(2)]
    assert sorted(outcome.state for _, outcome in ended) == ["done", "failed", "failed"]
    assert (ended[0][1].cause or "").startswith("the trainer pool was killed by SIGKILL")


@pytest.mark.alone
def test_a_stopped_trainer_is_named(processes: ClusterExecutor, tmp_path: Path) -> None:
    killer = KillsTrainer(signal.SIGSTOP)
    settings = arm(**SETTINGS, run=LONG | {"max_rounds": 100_000, "liveness_timeout_s": 5.0})
    outcome = run_for_outcome(settings, tmp_path, executor=processes, display=killer)
    assert (outcome.cause or "").startswith(
        f"trainer {killer.victim_pid} on host localhost is stopped (SIGSTOP)"
    )


def test_trainer_survives_a_node_that_dies_during_training(sockets: Path, tmp_path: Path) -> None:
    """The only trainer cannot deliver its reply, and must still serve the next node."""
    spec = compose_job(arm(), 1)
    rng = spec.world.seeds.rng("test")
    with closing(TrainerPoolHandle([])) as pool:
        learning, _ = pool.load(1, spec.world, serialize(spec.training), {})
        learning.connection.job, learning.connection.address = 1, pool_address(sockets)
        pool.request(ServeJob(1, pool_address(sockets), 1, tmp_path / "log", tmp_path / "rows.npz"))
        dying = fork(
            lambda _: learning.learner(0).train(5000, rng, poll=lambda *_: os._exit(1)),
            REQUESTS,
            FROM_TRAINER,
        )
        select([dying.channel], [], [])
        dying.kill_and_wait()
        living = fork(
            lambda line: line.send(TrainerReply((learning.learner(1).train(2, rng),))), REQUESTS, FROM_TRAINER
        )
        answer = living.channel.receive()
        assert isinstance(answer, TrainerReply)
        assert answer.losses[0] > 0
        living.kill_and_wait()
        assert pool.poll_exit() is None


@pytest.mark.parametrize("is_killed", [False, True])
def test_each_node_of_an_evaluation_batch_gets_its_own_metrics(
    is_killed: bool, sockets: Path, tmp_path: Path
) -> None:
    """The pool is paused while the requests arrive, so that its only trainer gets all of them at once."""
    spec = compose_job(arm(**SETTINGS, run=LONG | {"on_node_failure": "continue"}), 1)
    task = Digits().load()
    models = [task.initial(seed) for seed in (1, 2, 3, 2, 4)]
    with closing(TrainerPoolHandle([], preload_torch=True)) as pool, ExitStack() as stack:
        learning, _ = pool.load(1, spec.world, serialize(spec.training), {})
        pool.request(ServeJob(1, pool_address(sockets), 1, tmp_path / "log", None))
        channels = []
        for node, model in enumerate(models):
            learning._slots.scratch[node]["model"] = model
            connection = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            connection.connect(pool_address(sockets))
            channels.append(Channel(connection, FROM_TRAINER))
            pool.request(CountGpus())  # The pool has then accepted the connection.
        pool_pid, trainer_pid = pool.pids()
        os.kill(pool_pid, signal.SIGSTOP)
        os.kill(trainer_pid, signal.SIGSTOP)
        for node, channel in enumerate(channels):
            channel.send(EvaluateModel(1, node, True))
        os.kill(pool_pid, signal.SIGCONT)
        for _ in range(2):  # The pool has then passed on the requests.
            pool.request(CountGpus())
        os.kill(trainer_pid, signal.SIGKILL if is_killed else signal.SIGCONT)
        losses = [channel.receive().evaluation[0]["loss"] for channel in channels]
    inputs, targets = task.prepare_samples("test", np.arange(task.rows("test")))
    outputs = [task.module(model)(inputs) for model in models]
    expected = [torch.nn.functional.cross_entropy(each, torch.tensor(targets)).item() for each in outputs]
    assert losses == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("trainers", [2, 3])
def test_nodes_that_train_twice_per_round_use_all_trainers(
    sockets: Path, tmp_path: Path, trainers: int
) -> None:
    """The requests come one at a time, so the first trainer is always idle and could take them all."""
    task = {"name": "tests.support.failing_tasks:ReportsProcess", "partition": {"name": "iid"}}
    spec = compose_job(arm(**SETTINGS | {"data": task}), 1)
    with closing(TrainerPoolHandle([])) as pool:
        learning, _ = pool.load(1, spec.world, serialize(spec.training), {})
        learning.connection.job, learning.connection.address = 1, pool_address(sockets)
        pool.request(ServeJob(1, pool_address(sockets), trainers, tmp_path / "log", None))

        def train_two_rounds(channel) -> None:
            learners = [learning.learner(node) for node in range(6)]
            for round_ in (1, 2):
                rngs = [spec.world.seeds.rng("test", node, round_) for node in range(6)]
                pids = [learners[node].train(1, rngs[node]) for _ in range(2) for node in range(6)]
            channel.send(TrainerReply(tuple(pids)))

        nodes = fork(train_two_rounds, REQUESTS, FROM_TRAINER)
        pids = nodes.channel.receive().losses
        nodes.kill_and_wait()
    assert pids[:6] == pids[6:]
    assert list(Counter(pids[:6]).values()) == [6 // trainers] * trainers


def test_trainers_release_the_models_of_finished_jobs(processes: ClusterExecutor, tmp_path: Path) -> None:
    run(arm(), tmp_path, executor=processes)
    memory_maps = [Path(f"/proc/{trainer.pid}/maps") for trainer in find_trainers()]
    wait_for(
        "trainers keep them", lambda: not any("memfd:models" in maps.read_text() for maps in memory_maps), 10
    )


def test_finished_jobs_leak_no_file_descriptors(processes: ClusterExecutor, tmp_path: Path) -> None:
    """Compiled steps use file descriptors, and a host may run hundreds of jobs."""
    settings = arm(**SETTINGS | {"train": {"batch": 8, "local_steps": 3}})
    open_files = []
    for number in range(3):
        run(settings, tmp_path / str(number), executor=processes)
        open_files.append(find_trainer_pool().num_fds())
    assert open_files[2] <= open_files[1]


def test_parallel_jobs_match_jobs_run_alone(processes: ClusterExecutor, tmp_path: Path) -> None:
    """The jobs share trainers, which batch the small models of both jobs together."""
    arms = [arm(**SETTINGS), arm(**SETTINGS, algorithm={"name": "dpsgd"}, fragments={"count": 1})]
    display = SilentDisplay()
    with Interruption().installed() as interruption:
        for number, settings in enumerate(arms):
            processes.start_job(
                Job(compose_job(settings, 1), JobFolder(tmp_path / str(number))), display, interruption
            )
        ended = [processes.wait_for_job(display, interruption) for _ in arms]
    assert [outcome.state for _, outcome in ended] == ["done", "done"]
    for number, settings in enumerate(arms):
        alone = run(settings, tmp_path / f"alone-{number}").models
        found = [np.load(JobFolder(tmp_path / str(number)).model(node)) for node in range(settings.nodes)]
        assert np.stack(found).tobytes() == alone.tobytes()


@pytest.mark.exhaustive_repeats
@pytest.mark.skipif(torch.cuda.is_available(), reason="with a visible GPU, trainers are not forked")
@pytest.mark.parametrize("at_once", [False, True], ids=["one after another", "at once"])
def test_a_host_loads_each_task_once(processes: ClusterExecutor, tmp_path: Path, at_once: bool) -> None:
    logs = [tmp_path / "first.log", tmp_path / "second.log"]
    tasks = [DIGITS | {"name": "tests.support.failing_tasks:LogsLoads", "log": str(log)} for log in logs]
    display = SilentDisplay()
    outcomes = []
    with Interruption().installed() as interruption:
        for number, task in enumerate(tasks):
            job = Job(compose_job(arm(**SETTINGS | {"data": task}), 1), JobFolder(tmp_path / str(number)))
            processes.start_job(job, display, interruption)
            if not at_once:
                outcomes.append(processes.wait_for_job(display, interruption)[1])
        outcomes += [processes.wait_for_job(display, interruption)[1] for _ in tasks[len(outcomes) :]]
    assert [outcome.state for outcome in outcomes] == ["done", "done"]
    assert [log.read_text() for log in logs] == ["loaded\n"] * 2


@pytest.mark.parametrize("task", ["digits", "tests.support.failing_tasks:Counting"])
def test_a_new_task_in_the_middle_of_a_round_changes_no_result(
    sockets: Path, tmp_path: Path, task: str
) -> None:
    """The new task replaces the trainers, unless they hold state that a learner cannot export."""
    train = TORCH | {"momentum": 0.9, "together": 1}
    spec = compose_job(arm(**SETTINGS | {"data": DIGITS | {"name": task}, "train": train}), 1)
    other = compose_job(arm(), 1)

    def train_nodes(channel, learning) -> None:
        learners = [learning.learner(node) for node in range(3)]
        rngs = [spec.world.seeds.rng("test", node) for node in range(3)]
        for _ in range(3):
            losses = [learner.train(1, rng) for learner, rng in zip(learners, rngs, strict=True)]
            channel.send(TrainerReply((*losses, *(zlib.crc32(learner.x.tobytes()) for learner in learners))))
            channel.receive()

    results = []
    with closing(TrainerPoolHandle([], preload_torch=True)) as pool:
        for job in (1, 2):
            (sockets / str(job)).mkdir()
            address = pool_address(sockets / str(job))
            learning, _ = pool.load(job, spec.world, serialize(spec.training), {})
            learning.connection.job = job
            learning.connection.address = address
            pool.request(ServeJob(job, address, 2, tmp_path / "log", None))
            nodes = fork(partial(train_nodes, learning=learning), FROM_TRAINER, FROM_TRAINER)
            for step in range(3):
                results.append(nodes.channel.receive().losses)
                if (job, step) == (2, 1):
                    pool.load(3, other.world, serialize(other.training), {})
                nodes.channel.send(TrainerReply())
            nodes.kill_and_wait()
    assert results[:3] == results[3:]


def test_an_error_of_the_users_model_names_node_and_line(processes: ClusterExecutor, tmp_path: Path) -> None:
    broken = DIGITS | {"name": "tests.support.failing_tasks:Breaking"}
    outcome = run_for_outcome(arm(**SETTINGS | {"data": broken}), tmp_path, executor=processes)
    assert outcome.state == "failed"
    assert outcome.cause is not None
    assert "node" in outcome.cause
    assert "no good batch" in outcome.cause
    assert "failing_tasks.py" in outcome.cause


def test_only_the_node_that_crashes_trainers_is_lost(processes: ClusterExecutor, tmp_path: Path) -> None:
    deadly = {"name": "tests.support.failing_tasks:Deadly", "partition": {"name": "iid"}}
    settings = arm(**SETTINGS | {"data": deadly}, run={"on_node_failure": "continue"})
    outcome = run_for_outcome(settings, tmp_path, executor=processes)
    assert outcome.state == "done", outcome.cause
    (loss,) = outcome.lost
    assert re.match(r"failed after round 0 of 5: trainer \d+ exited early with code 1", loss.cause), (
        loss.cause
    )


def test_learner_with_hidden_state_stays_on_one_trainer(processes: ClusterExecutor, tmp_path: Path) -> None:
    """The learner keeps a call counter that it does not export, so it cannot change trainers."""
    settings = arm(
        **SETTINGS | {"data": {"name": "tests.support.failing_tasks:Counting", "partition": {"name": "iid"}}}
    )
    found = run(settings, tmp_path / "processes", executor=processes)
    assert found.models.tobytes() == run(settings, tmp_path / "inline").models.tobytes()


def test_a_host_without_gpus_is_named(processes: ClusterExecutor, tmp_path: Path) -> None:
    if torch.cuda.device_count():
        pytest.skip("this host has a GPU")
    settings = arm(**SETTINGS | {"train": SETTINGS["train"] | {"device": "cuda"}})
    outcome = run_for_outcome(settings, tmp_path, executor=processes)
    assert outcome.exit_code == PreflightError.exit_code
    assert "no GPU" in (outcome.cause or "")


@pytest.mark.exhaustive_repeats
@pytest.mark.parametrize(("data", "expected"), [({"name": "quadratic"}, False), (DIGITS, True)])
def test_trainers_import_torch_only_for_a_task_that_needs_it(
    data: dict[str, Any], expected: bool, processes: ClusterExecutor, tmp_path: Path
) -> None:
    settings = arm(data={"partition": {"name": "iid"}, **data})
    assert compose_job(settings, 1).training.may_use_torch == expected
    run(settings, tmp_path, executor=processes)
    assert any("libtorch" in each.path for each in find_trainer_pool().memory_maps()) == expected


def test_torch_has_one_thread_if_a_task_imports_it(processes: ClusterExecutor, tmp_path: Path) -> None:
    data = {"name": "tests.support.failing_tasks:NeedsOneThread", "partition": {"name": "iid"}}
    outcome = run_for_outcome(arm(data=data), tmp_path, executor=processes)
    assert outcome.state == "done", outcome.cause
