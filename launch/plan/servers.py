"""Plan the jobs of algorithms that have a server, such as ``fedavg`` and ``centralized``.

An algorithm has a server if its class has the method ``run_server``. The server of ``centralized`` trains on
the samples of all nodes. Any other server has no samples.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import fields
from typing import Any

from decentral import NS_PER_S
from decentral.errors import format_problem, format_toml_value
from decentral.launch.experiment import registry
from decentral.launch.experiment.algorithm_traits import AlgorithmTraits, read_class_traits, read_traits
from decentral.launch.experiment.job_spec import JobSpec
from decentral.launch.experiment.schema import Arm, FragmentSettings
from decentral.network.model import NetworkModel
from decentral.network.periods import format_key_location
from decentral.network.server_link import ServerLink
from decentral.network.timeline import Timeline
from decentral.nodes.fedavg import FedAvg
from decentral.training.interfaces import Outline, Task, outline


def has_server(arm: Arm) -> bool:
    """Return whether the arm's algorithm has a server."""
    return read_class_traits(arm.algorithm).run_server is not None


def has_aggregating_server(arm: Arm) -> bool:
    """Return whether the nodes send their models to a server, and not to each other.

    A coordinator is no such server, unless it runs the loop of FedAvg.
    """
    traits = read_class_traits(arm.algorithm)
    is_coordinator = not traits.synchronous and not traits.evaluates_server
    return has_server(arm) and (not is_coordinator or bool(read_fedavg_settings(arm)))


def is_centralized(arm: Arm) -> bool:
    """Return whether the arm trains one model on the samples of all nodes."""
    return has_server(arm) and read_class_traits(arm.algorithm).centralized


def read_fedavg_settings(arm: Arm) -> dict[str, Any]:
    """Return the algorithm's settings with their defaults, or nothing unless it runs the server of FedAvg."""
    run_server: object = read_class_traits(arm.algorithm).run_server
    if run_server is not FedAvg.run_server:
        return {}
    cls = registry.resolve("algorithm", arm.algorithm.name)
    return {field.name: field.default for field in fields(cls)} | dict(arm.algorithm.settings)


def drop_unused_settings(arm: Arm) -> Arm:
    """Return ``arm`` without the settings that it inherits from the experiment, but that its server ignores.

    The report then does not claim that the arm has used these settings. An arm without a server is returned
    unchanged.
    """
    changes: dict[str, Any] = {}
    if has_server(arm) and not registry.algorithm_has_field(arm.algorithm.name, "fragmenter"):
        changes["fragments"] = FragmentSettings()
    if is_centralized(arm):
        changes |= {"mix": None, "privacy": None, "run": arm.run.model_copy(update={"merge_at_end": False})}
        if arm.adversaries is not None:  # keep the attack, because a backdoor is measured even without one
            changes["adversaries"] = arm.adversaries.model_copy(update={"count": 0, "nodes": None})
    return arm.model_copy(update=changes) if changes else arm


def find_server_problems(arm: Arm, algorithm: Any, network: NetworkModel) -> Iterator[str]:
    """Yield a problem for each setting of ``arm`` that cannot work with the server of ``algorithm``."""
    name = f"algorithm {format_toml_value(arm.algorithm.name)}"
    if is_centralized(arm):
        if arm.run.clock == "wall":
            key, value = ("network.name", "real") if network.real else ("run.clock", "wall")
            expectation = f"{name} takes the nominal compute time per round, so it needs emulated time"
            yield format_problem(key, value, expectation, "run this arm in a separate experiment")
        return
    has_coordinator = not algorithm.synchronous and not read_traits(algorithm).evaluates_server
    if has_coordinator and arm.run.clock == "wall":
        expectation = f"{name} has an asynchronous server, which runs only in emulated time"
        yield format_problem("run.clock", "wall", expectation, "use an emulated network and clock")
    if not algorithm.synchronous and has_aggregating_server(arm) and (loss := network.settings.message_loss):
        expectation = f"{name} does not resend lost messages, so its clients would drop out one by one"
        yield format_problem(
            "network.message_loss", loss, expectation, "use settings that only delay messages"
        )
    for field in fields(ServerLink) if isinstance(algorithm, ServerLink) else ():
        key, setting = f"algorithm.{field.name}", getattr(algorithm, field.name)
        if setting in (None, "node"):
            continue
        if network.real:
            yield format_problem(key, setting, "the real network has no emulated links", "remove this key")
        elif field.name == "server_download_mbps" and network.settings.contention != "both":
            expectation = 'download bandwidths have no effect with network.contention = "uplink"'
            yield format_problem(key, setting, expectation, 'set network.contention = "both" for all arms')
    if not has_aggregating_server(arm):
        return
    if arm.privacy is not None and arm.privacy.measures:
        expectation = (
            f"these attacks are run by nodes on the models of other nodes, but with {name}, only the server "
            "receives these models"
        )
        advice = "set privacy.measures = [] in this arm"
        yield format_problem("privacy.measures", arm.privacy.measures, expectation, advice)
    if arm.adversaries is not None and arm.adversaries.is_adaptive:
        expectation = (
            f"this attack needs the models of honest nodes, but with {name}, only the server receives them"
        )
        advice = 'use "sign_flip" or "noise"'
        yield format_problem("adversaries.attack", arm.adversaries.attack.name, expectation, advice)


def list_unsent_tensors(model: Outline) -> tuple[str, ...]:
    """Return the tensors that a server never receives, except BatchNorm's counter, which no output needs."""
    return tuple(name for name, _ in model.personal if not name.endswith("num_batches_tracked"))


def find_server_model_problems(
    arm: Arm,
    traits: AlgorithmTraits,
    model: Outline,
    timeline: Timeline | None,
    build_plain_task: Callable[[], Task],
) -> Iterator[str]:
    """Yield a problem for each setting that cannot work if ``arm`` is ranked by its server's model.

    ``build_plain_task`` returns the task without the buffers that only an algorithm's loss can change. The
    job itself checks that those buffers stay constant.
    """
    if not traits.evaluates_server:
        return
    if traits.run_server is None or traits.centralized:
        expectation = "evaluates_server needs a server that aggregates the models of the nodes"
        yield format_problem("algorithm.name", arm.algorithm.name, expectation, "remove evaluates_server")
        return
    start = "this arm is ranked by its server's model"
    for key, value, refused, reason in (
        ("evaluate.scope", arm.evaluate.scope, "local", "the server has no local test set"),
        ("evaluate.after", arm.evaluate.after, "training", "the server does not train"),
        ("run.merge_at_end", arm.run.merge_at_end, True, "the merge does not change that model"),
        ("run.clock", arm.run.clock, "wall", "that model is evaluated only in emulated time"),
    ):
        if value == refused:
            advice = "remove this setting, or use fedavg without clients and deadline_s"
            yield format_problem(key, value, f"{start}, but {reason}", advice)
    if list_unsent_tensors(model) and (personal := list_unsent_tensors(outline(build_plain_task()))):
        expectation = f"{start}, but the server never receives tensors such as {personal[0]}"
        yield format_problem("data.name", arm.data.name, expectation, "exchange all tensors of the model")
    if timeline is None or traits.synchronous:
        return
    for place, period in timeline.outage_periods:
        if period.away and period.returns_with != "own":
            expectation = "a client always trains the model that it has received from the server"
            yield format_problem("timeline.returns_with", period.returns_with, expectation, 'use "own"')
            return
        if period.until_s is None and arm.run.time_limit_s is None:
            expectation = "an endless outage could make the server wait forever"
            key = format_key_location(place, "until_s")
            advice = "set this key or run.time_limit_s"
            if read_fedavg_settings(arm).get("deadline_s", 0) is None:
                advice = "set this key, or set both run.time_limit_s and algorithm.deadline_s"
            yield format_problem(key, None, expectation, advice)
            return


def describe_server(job: JobSpec) -> list[str]:
    """Return the notes that a reader needs to compare a job that has a server with the other arms."""
    world = job.world
    if job.training.central_batch is not None:
        if not job.training.measured or job.arm.train.threads == 1:
            return []
        problem = "the compute time of this baseline is measured with these threads"
        advice = "give all arms the same threads, or set compute.time_per_step"
        return [format_problem("train.threads", job.arm.train.threads, problem, advice)]
    notes: list[str] = []
    deadline_s = read_fedavg_settings(job.arm).get("deadline_s")
    compute_s = world.compute.nominal_ns / NS_PER_S
    if deadline_s is not None and deadline_s <= compute_s:
        problem = f"a node of normal speed trains for {compute_s:g} s, so its model is always late"
        advice = "allow time for the download, the training and the upload"
        notes.append(format_problem("algorithm.deadline_s", deadline_s, problem, advice))
    if world.server is not None and world.timeline is not None and world.timeline.contacts is not None:
        notes.append("the server has no position, so every node that is online can reach it at any time")
    return notes


def describe_server_statistics(job: JobSpec, find_calls: Callable[[], frozenset[str] | None]) -> list[str]:
    """Return a note on how a subclass of FedAvg with its own ``update_server`` treats running statistics."""
    if not job.world.outline.statistics or "average_statistics" not in (find_calls() or ()):
        return []
    if job.world.adversaries:
        return [
            "with adversaries, update_server also sets BatchNorm's running statistics; if it uses momentum "
            "or Adam, leave server.statistics out of that step"
        ]
    return [
        "FedAvg replaces BatchNorm's running statistics with a plain average if update_server gives them "
        "other values; if your rule must cover them, as clipping or noise must, add "
        "`handles_statistics = True` to your class"
    ]
