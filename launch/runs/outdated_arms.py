"""Find the arms of a stored run whose results a later release has corrected.

``decentral.files.old_settings`` lists the changes that may concern an arm, from its settings alone. This
module also looks at the arm's model, files and code, so that no arm starts again without need.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from decentral import INFINITE_NS, NS_PER_S
from decentral.checkpoint.file_format import decode
from decentral.files.atomic_write import write_atomically
from decentral.files.decompression import read_input_text
from decentral.files.node_ids import sort_ids
from decentral.files.old_settings import Change, adopt_current_rules, list_changes
from decentral.files.run_records import ManifestRecord, read_manifest, read_resolved
from decentral.launch.experiment import registry
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.plan.compose import build_task
from decentral.launch.plan.estimates.dry_run import emulate_trial, make_trial_job
from decentral.launch.plan.isolation import run_isolated
from decentral.launch.run_folder.checkpoints import Checkpoint
from decentral.launch.run_folder.folder import RunFolder
from decentral.launch.run_folder.input_files import list_input_files
from decentral.launch.user_code.code_copies import read_user_code
from decentral.launch.worker.workload import Participant, build_participant
from decentral.node.tensors import has_two_orders
from decentral.nodes.fedavg import FedAvg
from decentral.topology.graph_files import is_attributed_graph, read_graph
from decentral.training.interfaces import outline

_MISREAD_TEXT = re.compile(
    r"sender|receiver|recipient|origin|dest"  # names of columns that were ignored
    r"|^\s*[#%].*\b(source|src|from|u\W+v|v\W+u)\b"  # a header in a comment
    r"|\b(to|dst|target)\W+(from|src|source)\b"  # the corner of a transposed matrix
    r"|(?<![\w.-])-\d|\de[+-]?\d|\d/\d",  # negative IDs, exponents and fractions
    re.IGNORECASE | re.MULTILINE,
)
"""What a table must contain for version 0.2.0 to have read it differently."""


def find_corrections(run: Path, jobs: Sequence[JobSpec]) -> dict[str, list[Change]]:
    """Return the changes after which an arm of the run folder ``run`` must start again, by its name."""
    stored = {arm["name"]: list_changes(arm) for arm in read_resolved(run).get("arms", ())}
    found = {}
    for name, job in {job.arm.name: job for job in jobs}.items():
        candidates = [change for change in stored.get(name, ()) if change in _AFFECTS]
        if changes := [change for change in candidates if _AFFECTS[change](job, run)]:
            found[name] = changes
    return found


def lets_jobs_continue(change: Change) -> bool:
    """Return whether ``change`` never makes an arm start again."""
    return change not in _AFFECTS


def describe_changes(changes: Sequence[Change]) -> str:
    """Return a clause that says what the releases have changed."""
    return ", and ".join(change.describe() for change in changes)


def select_restarts(corrections: Mapping[str, list[Change]], unfinished: Collection[str]) -> dict[str, str]:
    """Return why each arm must start again when the ``unfinished`` arms run.

    A correction that reaches one arm must reach all arms, or the comparison would be unfair.
    """
    applied = {change for arm in unfinished for change in corrections.get(arm, ())}
    while True:
        arms = {arm: changes for arm, changes in corrections.items() if applied.intersection(changes)}
        reached = {change for changes in arms.values() for change in changes}
        if reached == applied:
            return {arm: describe_changes(changes) for arm, changes in arms.items()}
        applied = reached


def store_restarts(folder: RunFolder, names: Collection[str], manifest: ManifestRecord) -> None:
    """Record in ``resolved.json`` and in ``manifest`` that the arms ``names`` now follow today's rules.

    The earlier file is kept. Call this function only after the arms' old files have been moved aside.
    """
    path = folder.path / "resolved.json"
    resolved = read_resolved(folder.path)
    for arm in resolved["arms"]:
        if arm["name"] in names:
            adopt_current_rules(arm)
    backup = folder.path / "files" / f"resolved-before-{datetime.now(UTC):%Y%m%d-%H%M%S}.json"
    backup.parent.mkdir(exist_ok=True)
    write_atomically(backup, path.read_bytes())
    folder.write_json(path.name, resolved)
    if "settings" in manifest:
        manifest["settings"][path.name] = hashlib.sha256(path.read_bytes()).hexdigest()


def describe_overrun(run: Path, job: JobSpec, checkpoint: Checkpoint) -> str | None:
    """Return why ``job`` cannot use ``checkpoint``, if an older release let it pass its time limit."""
    (stored,) = (arm for arm in read_resolved(run)["arms"] if arm["name"] == job.arm.name)
    if Change.TIME_LIMIT not in list_changes(stored) or job.arm.run.time_limit_s is None:
        return None
    timekeeper = decode(checkpoint.file(len(checkpoint.workers) - 1).read_bytes())["timekeeper"]
    times_ns = [timekeeper["_end_ns"]]
    for node in timekeeper["_nodes"]:
        if (request := node.advance_request) is not None:
            times_ns.append(request.at_ns if request.wake_ns >= INFINITE_NS else request.wake_ns)
    if max(times_ns) <= round(job.arm.run.time_limit_s * NS_PER_S):
        return None
    return f"a node has passed the time limit, and {Change.TIME_LIMIT.describe()}"


def _has_misread_inputs(job: JobSpec, run: Path) -> bool:
    tables = [path for _, path in list_input_files(job.arm) if not path.endswith((".json", ".npy", ".npz"))]
    return any(_MISREAD_TEXT.search(read_input_text(path)) for path in tables) or _has_misread_task(job)


def _has_misread_task(job: JobSpec) -> bool:
    """Return whether a custom task has a loss, a metric, clients or columns whose order has changed."""
    if registry.custom_module_name(job.arm.data.name) is None:
        return False
    # These modules import torch.
    from decentral.tasks.custom.argument_order import accept_outputs_first
    from decentral.tasks.custom.task import task_arguments

    task = registry.resolve("task", job.arm.data.name)
    arguments = next((task_arguments[base] for base in task.__mro__ if base in task_arguments), None)
    if arguments is None:
        return False
    functions = [arguments["loss"], *(arguments["metrics"] or {}).values()]
    if any(accept_outputs_first(function) is not function for function in functions):
        return True
    if arguments["owners"] is not None:
        clients = np.unique(np.concatenate([*map(np.asarray, arguments["owners"])]))
        names = clients.astype(str).tolist()
        if clients.dtype.kind in "OSU" and isinstance(clients[0], str | bytes) and names != sort_ids(names):
            return True
    splits = [arguments[name] for name in ("train", "test", "train_unaugmented")]
    headers = [_list_columns(split, arguments["columns"]) for split in splits if split is not None]
    return any(header != headers[0] for header in headers)


def _list_columns(split: Any, columns: Sequence[str] | None) -> list[list[str]]:
    """Return the column names of the tables that hold the inputs and the targets of ``split``."""
    if isinstance(split, Mapping):
        split = [split[name] for name in columns or ()]
    elif not isinstance(split, tuple | list) or len(split) != 2:
        return []
    names: list[Any] = [getattr(each, "column_names", getattr(each, "columns", ())) for each in split]
    return [[*map(str, each)] for each in names if len(each) > 1]


def _has_misread_graph(job: JobSpec, run: Path) -> bool:
    """Return whether the network is a graph with directions, default values or the bandwidths of nodes."""
    path = job.arm.network.settings.get("path")
    if job.world.centralized or not path or not is_attributed_graph(read_input_text(path)):
        return False
    graph, network = read_graph(Path(path), job.arm.nodes), job.world.network
    has_bandwidths = bool(np.isfinite([network.uplink_bps, network.downlink_bps]).any())
    return has_bandwidths or graph.is_directed() or bool(graph.graph.get("edge_default"))


def _has_filled_gaps(job: JobSpec, run: Path) -> bool:
    return job.world.timeline is not None and bool(job.world.timeline.gaps.fills)


def _has_other_sending(job: JobSpec, run: Path) -> bool:
    network = job.world.network
    name = job.arm.algorithm.name
    may_stagger = job.world.synchronous or name == "epidemic_timeout" or ":" in name
    return network.settings.tcp or network.real or (network.staggers_receivers and may_stagger)


def _has_other_models(job: JobSpec, run: Path) -> bool:
    if job.training.untrained:
        return False
    if _has_averaged_statistics(job):
        return True
    model = job.world.outline
    if not job.world.uses_torch:
        return False
    earlier = outline(build_task(job.arm, keeps_buffers=False))
    return has_two_orders((*model.shapes, *model.personal)) or earlier.entries != model.entries


def _has_averaged_statistics(job: JobSpec) -> bool:
    """Return whether FedAvg averages running statistics after the ``update_server`` of a subclass."""
    algorithm = registry.resolve("algorithm", job.arm.algorithm.name)
    if not issubclass(algorithm, FedAvg) or algorithm.update_server is FedAvg.update_server:
        return False
    return bool(job.world.outline.statistics) and not (algorithm.handles_statistics or job.world.adversaries)


def _has_read_statistics(job: JobSpec, run: Path) -> bool:
    return _has_averaged_statistics(job) and _mentions(run, b".statistics")


def _has_other_predictions(job: JobSpec, run: Path) -> bool:
    if not job.world.uses_torch or not _mentions(run, b"predict_with"):
        return False
    trials = [make_trial_job(job, rounds) for rounds in (2, 3)]
    return not all(run_isolated(job.arm, partial(_predicts_last, trial)) for trial in trials)


def _predicts_last(trial: JobSpec) -> bool:
    """Return whether the algorithm ends its round with ``predict_with``, or calls it only before its loop.

    Both rules then evaluate the same models.
    """
    participants: list[Participant] = []

    def build(*args: Any, **kwargs: Any) -> Participant:
        participants.append(build_participant(*args, **kwargs))
        return participants[-1]

    calls = emulate_trial(trial, build).training_calls
    choices = [each.parts.model.choice for each in participants]
    is_last = all(each.chosen is None or each.chosen is each.averaged for each in choices)
    return is_last and not calls.isdisjoint({"predict_with", "server.predict_with"})


def _mentions(run: Path, word: bytes) -> bool:
    """Return whether the run folder's copy of the user's code contains ``word``."""
    code = read_user_code(run, read_manifest(run))
    return code is not None and any(word in text for name, text in code.files.items() if name.endswith(".py"))


_AFFECTS: Mapping[Change, Callable[[JobSpec, Path], bool]] = {
    Change.INPUTS: _has_misread_inputs,
    Change.RECEIPTS: _has_other_sending,
    Change.MODELS: _has_other_models,
    Change.PREDICTIONS: _has_other_predictions,
    Change.STATISTICS: _has_read_statistics,
    Change.NETWORK_GRAPHS: _has_misread_graph,
    Change.TCP_FLOWS: lambda job, run: not job.world.centralized,
    Change.PULLS: lambda job, run: _mentions(run, b"answer_pings"),
    Change.COORDINATORS: lambda job, run: job.world.has_coordinator,
    Change.TRACE_GAPS: _has_filled_gaps,
}
"""Whether a change affects a job. The state of a job survives the changes that are not listed."""
