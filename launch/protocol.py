"""The control messages that the processes of a run exchange.

These processes are:

* the launcher, which controls the run;
* one agent per host, which starts the workers of that host;
* the trainers, which train models on behalf of the nodes;
* the workers of each job. In a job with n nodes, workers 0 to n - 1 are the nodes. Worker n is the observer,
  which evaluates the averaged model. Worker n + 1 is the timekeeper, which advances the emulated time.

A message travels as its class name and its fields (see ``decentral.codec``). Both ends run the same version
of decentral, and messages are never stored. The messages between nodes and the timekeeper are in
``decentral.node.timekeeper_protocol``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias

from pydantic import SkipValidation

from decentral.codec import Codec
from decentral.errors import RunFailed
from decentral.files.event_log import Value
from decentral.training.gradients import Ranges, StepSettings
from decentral.training.interfaces import Scores
from decentral.transport.channels import HEARTBEAT_TIMEOUT_S
from decentral.transport.encryption import Endpoint

ArraySpec: TypeAlias = tuple[str, str, tuple[int, ...]]
"""The name, NumPy dtype string and shape of an array."""
TrainingSetup: TypeAlias = Mapping[str, str | int | list[str] | None]
"""How a host trains a job: its ``engine``, ``together``, ``evaluation_batch`` and ``hardware``."""


class ErrorReport(NamedTuple):
    """A message that reports an error to another process, with the exit code that ``decentral`` should end
    with.

    ``killed`` says that the error is a process that was killed from outside, so that a restart may succeed.
    """

    message: str
    exit_code: int = RunFailed.exit_code
    killed: bool = False


# Messages between an agent and its workers


class Proceed(NamedTuple):
    """Tells a waiting process to continue. Also serves as an acknowledgment and as a heartbeat."""


class Release(NamedTuple):
    """Tells a finished process of a job that all other processes of the job have finished, so it may exit."""


class CheckpointMessage(NamedTuple):
    """Requests a checkpoint of a job, or reports that the checkpoint is complete.

    The launcher sends the request to the timekeeper, the process that advances the emulated time, because
    that process can pause all nodes while they are saved. ``rounds`` is the number of rounds that all nodes
    had finished when the checkpoint was requested. ``cost_s`` is how long the nodes were paused.
    ``lacks_state`` says that the algorithm seems to have state that the checkpoint has not saved.
    """

    rounds: int
    cost_s: float = 0.0
    lacks_state: bool = False


class CheckpointSkipped(NamedTuple):
    """Reports why the automatic checkpoint ``number`` could not be saved. The job continues."""

    number: int
    reason: str


class Note(NamedTuple):
    """A message from a job to the user, who sees each text only once.

    ``is_about_hosts`` marks a warning about the hardware, which the report repeats.
    """

    text: str
    is_about_hosts: bool = False


class NodesLost(NamedTuple):
    """Announces that ``nodes`` have failed and that the job continues without them.

    The launcher sends this message to the timekeeper, the process that advances the job's emulated time.
    """

    nodes: Sequence[int]


ToWorker: TypeAlias = Proceed | Release | CheckpointMessage | NodesLost


class Ready(NamedTuple):
    """Reports that one of a job's processes is ready, and is waiting for the signal to start.

    ``endpoint`` is the address at which processes on other hosts reach it, or None if the job uses one host.
    """

    worker: int
    endpoint: Endpoint | None


class Evaluated(NamedTuple):
    """Reports the metrics from one evaluation of a node's model."""

    node: int
    round: int
    scores: SkipValidation[Scores]
    time_s: float
    kind: str = "instant"
    """The occasion of the evaluation: ``instant``, ``round`` or ``final``. See ``Listener.evaluated``."""


class NodeLostAt(NamedTuple):
    """Tells the launcher at what time on the job's clock the failed ``node`` was removed from the job."""

    node: int
    time_s: float


class Done(NamedTuple):
    """Reports that one of a job's processes has finished and is waiting for the others."""

    worker: int


class InlineNodeLost(NamedTuple):
    """Reports that a node failed in a job that runs all nodes in one process, and that the job continued."""

    node: int
    cause: str
    round: int
    time_s: float | None


class Failed(NamedTuple):
    """Reports the exception that ends a worker (one of a job's processes, such as a node).

    Attributes:
        worker: the worker's number.
        message: the formatted exception.
        timed_out: whether the worker timed out while waiting, so that another process may be the cause.
        deadlock: whether the worker is in a deadlock, so that the other workers cannot continue either.
        killed: whether a process on which the worker depends was killed from outside.
    """

    worker: int
    message: str
    timed_out: bool = False
    deadlock: bool = False
    killed: bool = False


FromWorker: TypeAlias = (
    Ready
    | Evaluated
    | CheckpointMessage
    | CheckpointSkipped
    | Note
    | NodeLostAt
    | Done
    | InlineNodeLost
    | Failed
)
TO_WORKER, FROM_WORKER = Codec[ToWorker](ToWorker), Codec[FromWorker](FromWorker)


# Messages between an agent and its trainer pool


class ScriptChunk(NamedTuple):
    """A piece of the pickle with the objects of the user's script. All pieces precede ``InitHost``."""

    data: bytes


class InitHost(NamedTuple):
    """The launcher's first command to a host, which configures the host for the run.

    Attributes:
        name: the host's name in this run.
        folder: decentral's working folder on a remote host.
        modules: the user's modules, which the host must import.
        remote: whether the host is a different machine than the launcher's.
        bind: the IP address to listen on, or None to detect it.
        ports: the range of ports that the host may listen on, or None for any port.
        towards: the addresses of the other hosts, which are used to detect this host's IP address.
        inline: whether each job runs in a single process, so that no separate training processes are needed.
        visible_gpus: the value for ``CUDA_VISIBLE_DEVICES``, or None to keep the host's own value.
        timeout_s: after how many seconds of silence a remote host gives the launcher up.
        preload_torch: whether the trainer pool imports torch before the first job arrives.
        cores: the most cores that the run may use on the host, or None for all.
        memory_bytes: the most memory that the run may plan to use on the host, or None for all free memory.
        sources: the pinned sources of the user's modules (see ``pinned_sources``).
        argv: the launcher's ``sys.argv``, which these modules may read, as bytes of the file system.
        script_parts: the variables that each part of the script's pickle defines (see ``script_module``).
    """

    name: str
    folder: str
    modules: Sequence[str]
    remote: bool
    bind: str | None
    ports: tuple[int, int] | None
    towards: Sequence[str]
    inline: bool = False
    visible_gpus: str | None = None
    timeout_s: float = HEARTBEAT_TIMEOUT_S
    preload_torch: bool = False
    cores: int | None = None
    memory_bytes: int | None = None
    sources: Mapping[str, tuple[str, bytes]] = {}
    argv: Sequence[bytes] = ()
    script_parts: Sequence[Sequence[str]] = ()


class LoadData(NamedTuple):
    """Asks a host's pool of training processes to load a job's dataset and partition it among the nodes.

    Attributes:
        job: the job's number.
        training: the job's training and evaluation settings, as a pickled ``TrainingSpec``.
        files: maps the launcher's path of each input file to its path on this host.
        summarize_data: whether the reply needs a summary of the data.
    """

    job: int
    training: bytes
    files: Mapping[str, str]
    summarize_data: bool = False


class ServeJob(NamedTuple):
    """Asks a host's pool of training processes (trainers) to start accepting requests from a job's nodes.

    Attributes:
        job: the job's number.
        address: the path of the Unix socket to listen on.
        trainers: the number of CPU trainers that the job needs at its start. A GPU always has one trainer.
        log: the file that receives whatever the user's code prints.
        partition_path: the file in which to save each node's sample indices, or None if another host saves
            them.
        cores: the number of cores that the trainers of all jobs may occupy, or 0 for ``trainers``.
        max_trainers: the most CPU trainers that the job may use. The pool grows when it needs them.
        workers: the number of the job's workers on this host.
    """

    job: int
    address: str
    trainers: int
    log: Path
    partition_path: Path | None
    cores: int = 0
    max_trainers: int = 0
    workers: int = 0


class ExportLearners(NamedTuple):
    """Asks a host's pool of training processes for the code and data that let a job's nodes train themselves.

    This is possible only if training does not need torch, which the node processes do not import. The reply
    is ``ExportedLearners``.
    """

    job: int


class RemoveJob(NamedTuple):
    """Tells a host's training processes to release everything that belongs to a job."""

    job: int


class CountGpus(NamedTuple):
    """Asks the trainer pool how many GPUs it can use. The reply is the same message with their number."""

    gpus: int = 0


class TryTraining(NamedTuple):
    """Asks a host for a short trial of a job's training.

    Attributes:
        training: a pickled ``TrainingSpec``.
        timed: whether to measure the host's speed. Otherwise the trial shows how the host rounds.
        files: the contents of the job's input files, by their paths on the launcher.
        paths: the paths of these files on the host. The agent fills them in for its trainer pool.
    """

    training: bytes
    timed: bool = True
    files: Mapping[str, bytes] = {}
    paths: Mapping[str, str] = {}


class Measured(NamedTuple):
    """The reply to ``TryTraining`` or ``TestLinks``."""

    values: Mapping[str, Any]


ToPool: TypeAlias = InitHost | CountGpus | TryTraining | LoadData | ExportLearners | ServeJob | RemoveJob


class JobLoaded(NamedTuple):
    """Reports to the launcher that a host has loaded a job's data.

    Attributes:
        nominal_ns: the base compute time of one round, either measured on the host or configured. If it is
            configured, the value is 0 until the host's agent process fills it in.
        fingerprint: the result of a short trial training, which shows whether all hosts compute the same
            results.
        devices: the devices on which the host trains the nodes.
        separate_folder: whether the host cannot see the launcher's job folder and writes to a folder of its
            own.
        setup: the engine and the sizes, if they depend on the host's devices.
        data: the ``DataSummary`` of the loaded samples, if the launcher has asked for it.
        warnings: why the host leaves out a GPU, if it does.
    """

    nominal_ns: int
    fingerprint: tuple[float, str, str]
    devices: Sequence[str]
    separate_folder: bool = False
    setup: TrainingSetup | None = None
    data: dict[str, list[tuple[int, float, float]]] | None = None
    warnings: Sequence[str] = ()


class DataLoaded(NamedTuple):
    """Reports that a host's pool of training processes has loaded a job's data. It answers ``LoadData``.

    Attributes:
        loaded: the part of the report that is forwarded to the launcher.
        sample_counts: the number of training samples of each node.
        steps: the number of local steps per round of each node.
        state: the name, dtype and shape of each array, such as optimizer state, that a node keeps between
            training calls.
        file: the descriptor of the shared memory through which nodes and training processes exchange models.
        torch_model: whether the model is a torch module.
        step_settings: the learning rate and the batch size of each node.
        statistics: the parts of a node's parameter vector that are not trained, such as running statistics.
        resumable: whether a checkpoint can save the state of the task's learners.
    """

    loaded: JobLoaded
    sample_counts: Sequence[int]
    steps: Sequence[int]
    state: Sequence[ArraySpec]
    file: int
    torch_model: bool
    step_settings: Sequence[StepSettings] = ()
    statistics: Ranges = ()
    resumable: bool = True


class ExportedLearners(NamedTuple):
    """The reply to ``ExportLearners``, with what a job's nodes need to train in their own processes.

    ``file`` is the descriptor of an in-memory file. For each node, the file holds a pickled function that
    creates the node's learner (the object that trains its model). If the file holds no functions, the host's
    training processes train the nodes instead.
    """

    file: int


FromPool: TypeAlias = CountGpus | Measured | DataLoaded | ExportedLearners | Proceed | ErrorReport
TO_POOL, FROM_POOL = Codec[ToPool](ToPool), Codec[FromPool](FromPool)


# Messages between workers, the trainer pool and trainers. Models travel separately, in shared memory.


class Train(NamedTuple):
    """Asks a training process to run local steps on a node's model, which is passed in shared memory.

    Attributes:
        job: the job's number.
        node: the node's ID.
        stream: the key that seeds the random generator for this round's batches.
        steps_done: the number of steps that have already used this generator.
        now_ns: the time on the job's clock at which the training starts.
        steps: the number of steps to run.
        skipped: the batches among ``steps_done`` that the algorithm has used itself. Each entry holds the
            number of a first batch and the number of consecutive batches.
        schedule_step: the step after which the learning rate schedule continues. None if the algorithm has
            taken no steps of its own since the last request.
        loss_path: the file with the pickled ``FunctionCall`` that replaces the task's loss, or None.
    """

    job: int
    node: int
    stream: bytes
    steps_done: int
    now_ns: int
    steps: int
    skipped: Sequence[tuple[int, int]] = ()
    schedule_step: int | None = None
    loss_path: str | None = None


class CallFunction(NamedTuple):
    """Asks a training process to carry out the ``FunctionCall`` in the file ``path`` for a node or server.

    The pickled result is written to ``result_path``. The call stays, because a crash may repeat the request.
    """

    job: int
    node: int
    path: str
    result_path: str


class RunBatch(NamedTuple):
    """Asks a training process for a model's loss on one batch. Both are passed in shared memory.

    Attributes:
        job: the job's number.
        node: the node's ID.
        size: the number of samples in the batch.
        seed: the seed for the random numbers, such as dropout masks.
        gradient: whether to also compute the gradient, which is returned in shared memory.
    """

    job: int
    node: int
    size: int
    seed: int
    gradient: bool


class ReadSchedule(NamedTuple):
    """Asks a training process for a node's learning rate after ``step`` steps, at the time ``now_ns``."""

    job: int
    node: int
    step: int
    now_ns: int


class EvaluateModel(NamedTuple):
    """Asks a training process to evaluate a node's model, which is passed in shared memory.

    In a job with n nodes, ``node`` = n stands for the average of the nodes' models. The file
    ``predictor_path`` has the call from ``Node.predict_with``, if there is one.
    """

    job: int
    node: int
    final: bool
    predictor_path: str | None = None


class MeasureLeakage(NamedTuple):
    """Asks a training process to measure how much a model reveals about a node's training samples.

    The model is passed in shared memory, which has one entry per node and one extra entry at the end.

    Attributes:
        job: the job's number.
        node: the index of the entry that holds the model. This request always uses the extra entry, so the
            index equals the number of nodes.
        owner: the node whose model is attacked.
        seen_by: the node that saw the model and attacks it.
    """

    job: int
    node: int
    owner: int
    seen_by: int


class InitModel(NamedTuple):
    """Asks a training process to create a node's initial model and return it through shared memory."""

    job: int
    node: int


class FetchState(NamedTuple):
    """Asks the training process whose GPU holds a node's optimizer state to copy it to shared memory."""

    job: int
    node: int


class CountLabels(NamedTuple):
    """Asks for the number of training samples that a node has of each class."""

    job: int
    node: int


Request: TypeAlias = (
    Train
    | CallFunction
    | CountLabels
    | FetchState
    | RunBatch
    | ReadSchedule
    | EvaluateModel
    | MeasureLeakage
    | InitModel
)


class TrainBatch(NamedTuple):
    """Asks a training process to train the models of several nodes together, in one batched computation."""

    requests: list[Train]


class EvaluationBatch(NamedTuple):
    """Asks a training process to evaluate several models. It then sends one reply for each, in order."""

    requests: list[EvaluateModel]


class AddJob(NamedTuple):
    """Tells an already running training process about a new job.

    Attributes:
        job: the message that describes the job's data and training settings.
        log: the file that receives whatever the user's code prints.
        scores: the metrics of the initial model that all nodes share, if they were computed.
        state: the name, dtype and shape of each array, such as optimizer state, that a node keeps between
            training calls.
        file: the descriptor of the shared memory through which the job's models are exchanged.
        fingerprint: the result of the pool's trial training, which a spawned training process must reproduce.
    """

    job: LoadData
    log: Path
    scores: SkipValidation[Scores | None]
    state: Sequence[ArraySpec]
    file: int
    fingerprint: tuple[float, str, str] | None = None


ToTrainer: TypeAlias = Request | TrainBatch | EvaluationBatch | AddJob | RemoveJob


class TrainerReply(NamedTuple):
    """A training process's reply to a node's request. Models are returned separately, in shared memory.

    Attributes:
        losses: after training, the mean training loss of each node.
        evaluation: after an evaluation, the metrics and the additional fields for the log.
        lr: the learning rate that a node has asked for.
        is_reusable: whether ``evaluation`` also holds for requests with an equal model and equal samples.
        label_counts: the answer to ``CountLabels``.
        warnings: the nondeterministic operations that have run on a GPU.
    """

    losses: tuple[float, ...] = ()
    evaluation: tuple[SkipValidation[Scores], SkipValidation[dict[str, Value]]] = ({}, {})
    lr: float = 0.0
    is_reusable: bool = False
    label_counts: Sequence[int] = ()
    warnings: Sequence[str] = ()


FromTrainer: TypeAlias = TrainerReply | ErrorReport
REQUESTS, TO_TRAINER = Codec[Request](Request), Codec[ToTrainer](ToTrainer)
FROM_TRAINER = Codec[FromTrainer](FromTrainer)


# Messages between the launcher and an agent. Each is preceded by a job number, or by 0 if it has no job.


class LoadJob(NamedTuple):
    """Asks a host to load a job's data and to prepare for running its part of the job.

    Attributes:
        world: the job's pickled ``WorldSpec``.
        training: the job's pickled ``TrainingSpec``.
        use_trainers: whether separate training processes train the nodes' models. Otherwise each node trains
            in its own process.
        run: a random ID that identifies this execution of the job.
        folder: the job folder on the launcher's machine.
        multi_host: whether other hosts also run processes of this job.
        resume: the number of the checkpoint to resume from, or None to start from the beginning.
        workers: the numbers of the job's processes that run on this host.
        cores: the number of cores that the job may use on this host.
        files: the contents of the input files, by their path on the launcher's machine. Empty if this host is
            that machine.
        inline: whether a single process runs all nodes.
        max_trainers: the most CPU trainers that the host's cores and memory allow for the job.
        summarize_data: whether the launcher compares the host's data with its own.
    """

    world: bytes
    training: bytes
    use_trainers: bool
    run: bytes
    folder: Path
    multi_host: bool
    resume: int | None
    workers: Sequence[int]
    cores: int
    files: Mapping[str, bytes]
    inline: bool = False
    max_trainers: int = 1
    summarize_data: bool = False


class FileChunk(NamedTuple):
    """A chunk of a file in a job folder, sent when the launcher and a host do not share that folder."""

    path: str
    offset: int
    data: bytes


class ForkWorkers(NamedTuple):
    """Asks a host to start a job's processes.

    ``nominal_ns`` is the time that a node of normal speed needs to train for one round.
    """

    nominal_ns: int


class AddressTable(NamedTuple):
    """The network addresses at which other hosts can reach a job's processes, by process number."""

    endpoints: Mapping[int, Endpoint]


class Stop(NamedTuple):
    """Asks a host to terminate a job's processes, and to kill those that still run after ``grace_ms``."""

    grace_ms: int


class HostBusy(NamedTuple):
    """Reports that a host is still computing for a job.

    The launcher forwards this message to all hosts of the job, so that nodes that wait for a slow computation
    do not time out.
    """


class CloseJob(NamedTuple):
    """Closes a job on a host. The message is sent in both directions.

    From the launcher, it tells the host to release the job's resources. From the host, it reports that all
    processes of the job have exited, and that all their messages and files have been sent.
    """


LinkTestStep: TypeAlias = Literal["listen", "measure", "close"]


class TestLinks(NamedTuple):
    """Asks a host for one step of the test of its connections.

    ``request`` is the argument of ``listen`` or ``measure`` in ``link_speed.py``.
    """

    step: LinkTestStep
    request: Mapping[str, Any]


ToAgent: TypeAlias = (
    ScriptChunk
    | InitHost
    | TryTraining
    | TestLinks
    | LoadJob
    | FileChunk
    | ForkWorkers
    | AddressTable
    | Proceed
    | Release
    | CheckpointMessage
    | NodesLost
    | Stop
    | HostBusy
    | CloseJob
)


class HostInfo(NamedTuple):
    """A host's description of itself, sent to the launcher in reply to ``InitHost``.

    ``facts`` holds properties such as the number of cores and the free memory. If the run has several hosts,
    it also holds the address on which this host listens.
    """

    facts: Mapping[str, Any]


class CpuUsed(NamedTuple):
    """Reports the CPU time that a host's processes have used since the previous report."""

    seconds: float


class RoundDone(NamedTuple):
    """Reports that a node has finished a round, with the training loss of a recent round."""

    node: int
    round: int
    loss: float | None


class Stalled(NamedTuple):
    """Reports that a process is stopped or blocked, or that it is running again.

    Attributes:
        worker: the process's number within its job, or None for a training process, which jobs share.
        pid: the process ID.
        description: a phrase such as "is stopped (SIGSTOP)", or None if the process is running again.
        duration_s: how long the process has been stalled.
    """

    worker: int | None
    pid: int
    description: str | None
    duration_s: float


class Exited(NamedTuple):
    """Reports that a worker process has exited.

    ``status`` is the exit code, or the negated signal number. ``description`` is a phrase such as "was killed
    by SIGTERM".
    """

    worker: int
    status: int
    description: str


FromAgent: TypeAlias = (
    HostInfo
    | Measured
    | CpuUsed
    | JobLoaded
    | FileChunk
    | ErrorReport
    | RoundDone
    | Stalled
    | Exited
    | HostBusy
    | CloseJob
    | FromWorker
)
TO_AGENT, FROM_AGENT = Codec[ToAgent](ToAgent), Codec[FromAgent](FromAgent)
