"""Find and create the optimizer and the learning rate scheduler that an experiment names.

A name is a class of ``torch.optim`` or ``torch.optim.lr_scheduler``, or has the form ``module:name``. Such a
custom name refers to a class, or to a function that is called like one.
"""

# torch is imported lazily: the import takes a second, and validating an experiment does not need it.

from __future__ import annotations

import importlib
import sys
import traceback
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from decentral.errors import ConfigError, format_problem, suggest_choice
from decentral.signatures import read_parameters
from decentral.training.interfaces import TorchClass

if TYPE_CHECKING:
    import torch

Kind: TypeAlias = Literal["optimizer", "schedule"]

_COMBINING_SCHEDULERS = ("SequentialLR", "ChainedScheduler")
_NEEDS_FUNCTION = (
    "needs a Python function, which an experiment file cannot hold",
    'create it in a function and write schedule = "my_file:function" (docs/guides/optimizers.md), or use '
    "SequentialLR for a warm-up followed by a decay",
)
_UNSUPPORTED = {
    "LambdaLR": _NEEDS_FUNCTION,
    "MultiplicativeLR": _NEEDS_FUNCTION,
    "ReduceLROnPlateau": (
        "needs a metric, but a schedule depends only on the step or on the emulated time",
        "use MultiStepLR or CosineAnnealingLR",
    ),
    "LBFGS": ("computes the loss several times per step", 'use another optimizer, such as "AdamW"'),
    "SparseAdam": ("needs sparse gradients", 'use "Adam"'),
}
"""The classes of torch that an experiment cannot name, each with the reason and an alternative."""


def is_custom(requested: TorchClass | None) -> bool:
    """Return whether ``requested`` names the user's own optimizer or scheduler, as ``module:name``."""
    return requested is not None and ":" in requested.name


@cache
def supported_classes(kind: Kind) -> dict[str, type]:
    """Return the optimizers or schedulers of torch that an experiment can name, by class name."""
    return {name: cls for name, cls in _torch_classes(kind).items() if name not in _UNSUPPORTED}


def _torch_classes(kind: Kind) -> dict[str, type]:
    from torch import optim
    from torch.optim import lr_scheduler

    module, base = (
        (optim, optim.Optimizer) if kind == "optimizer" else (lr_scheduler, lr_scheduler.LRScheduler)
    )
    return {
        name: value
        for name, value in sorted(vars(module).items())
        if isinstance(value, type) and issubclass(value, base) and value is not base and name[0] != "_"
    }


def find_factory(kind: Kind, name: str, key: str = "") -> Callable[..., Any]:
    """Return the class or function that creates the optimizer or scheduler ``name``.

    ``key`` is the key to name in error messages. The default is ``train.optimizer`` or ``train.schedule``.

    Raises:
        ConfigError: there is no such class or function, or it cannot be used.
    """
    key = f"{key or f'train.{kind}'}.name"
    module_name, colon, attribute = name.partition(":")
    if not colon:
        if name in (classes := supported_classes(kind)):
            return classes[name]
        if name in _torch_classes(kind):
            reason, advice = _UNSUPPORTED[name]
            raise ConfigError(format_problem(key, name, f"this class {reason}", advice))
        advice = f"{suggest_choice(name, classes)} (or write my_file:Class to use your own class)"
        raise ConfigError(format_problem(key, name, "torch has no supported class with this name", advice))
    try:
        module = importlib.import_module(module_name)
    except (Exception, SystemExit) as error:  # the user's module may raise anything
        problem = f"module {module_name} cannot be imported ({describe_error(name, error)})"
        advice = "fix the module, put it next to the experiment file, or install it"
        raise ConfigError(format_problem(key, name, problem, advice)) from error
    factory: Callable[..., Any] | None = getattr(module, attribute, None)
    if not callable(factory):
        names = [each for each, value in vars(module).items() if callable(value)]
        problem = f"module {module_name} has no class or function {attribute}"
        raise ConfigError(format_problem(key, name, problem, suggest_choice(attribute, names)))
    return factory


def create_optimizer(
    requested: TorchClass, parameters: Sequence[torch.Tensor], lr: float
) -> torch.optim.Optimizer:
    """Create the optimizer ``requested`` for ``parameters``.

    Raises:
        ConfigError: the optimizer does not exist, or cannot be used with these settings.
    """
    import torch

    optimizer = _instantiate("optimizer", "train.optimizer", requested, list(parameters), lr=lr)
    if not isinstance(optimizer, torch.optim.Optimizer):
        problem = f"this creates a {type(optimizer).__name__}, which is not an optimizer"
        advice = "derive your class from torch.optim.Optimizer"
        raise ConfigError(format_problem("train.optimizer.name", requested.name, problem, advice))
    # In every step, Adam and its relatives ask whether a CUDA graph is being captured. That starts CUDA and
    # takes GPU memory, even if all parameters are on the CPU. decentral never captures a graph.
    vars(optimizer)["_accelerator_graph_capture_health_check"] = lambda: None
    return optimizer


def create_scheduler(
    requested: TorchClass, optimizer: torch.optim.Optimizer, key: str = "train.schedule"
) -> tuple[Any, int | None]:
    """Create the scheduler ``requested``, with any schedulers that it combines.

    Returns:
        The scheduler, and the number of steps after which it ends. That number is None if it never ends. Of
            torch's classes, only ``OneCycleLR`` ends: after its last step, it extrapolates and then raises.

    Raises:
        ConfigError: a scheduler does not exist, or cannot be used with these settings.
    """
    from torch.optim import lr_scheduler

    name, settings = requested
    if name not in _COMBINING_SCHEDULERS:
        scheduler = _instantiate("schedule", key, requested, optimizer)
        if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
            reason, advice = _UNSUPPORTED["ReduceLROnPlateau"]
            raise ConfigError(format_problem(f"{key}.name", name, f"this class {reason}", advice))
        if not callable(getattr(scheduler, "step", None)):
            problem = f"this creates a {type(scheduler).__name__}, which has no method step"
            advice = "derive your class from torch.optim.lr_scheduler.LRScheduler"
            raise ConfigError(format_problem(f"{key}.name", name, problem, advice))
        return scheduler, scheduler.total_steps if isinstance(scheduler, lr_scheduler.OneCycleLR) else None
    parts = [
        create_scheduler(part, optimizer, f"{key}.schedulers[{index}]")
        for index, part in enumerate(list_parts(requested, key))
    ]
    schedulers, lengths = [scheduler for scheduler, _ in parts], [length for _, length in parts]
    if name == "ChainedScheduler":
        others = TorchClass(name, {each: value for each, value in settings.items() if each != "schedulers"})
        return _instantiate("schedule", key, others, schedulers), min(filter(None, lengths), default=None)
    starts = _check_sequence(key, settings.get("milestones"), schedulers, lengths)
    scheduler = _instantiate(
        "schedule", key, TorchClass(name, {**settings, "schedulers": schedulers}), optimizer
    )
    return scheduler, None if lengths[-1] is None else starts[-1] + lengths[-1]


def list_parts(requested: TorchClass, key: str = "train.schedule") -> list[TorchClass]:
    """Return the schedulers that a ``SequentialLR`` or ``ChainedScheduler`` combines. Others have none.

    Raises:
        ConfigError: the setting ``schedulers`` is not a list of names or tables.
    """
    if requested.name not in _COMBINING_SCHEDULERS:
        return []
    parts = requested.settings.get("schedulers")
    tables = (
        [{"name": each} if isinstance(each, str) else each for each in parts]
        if isinstance(parts, list)
        else []
    )
    if not tables or not all(
        isinstance(each, Mapping) and isinstance(each.get("name"), str) for each in tables
    ):
        advice = 'write for example [{ name = "LinearLR" }, { name = "CosineAnnealingLR", T_max = 200 }]'
        problem = "must be a list of tables that each have a name"
        raise ConfigError(format_problem(f"{key}.schedulers", parts, problem, advice))
    return [
        TorchClass(table["name"], {each: value for each, value in table.items() if each != "name"})
        for table in tables
    ]


def _check_sequence(
    key: str, milestones: Any, schedulers: Sequence[Any], lengths: Sequence[int | None]
) -> list[int]:
    """Return the first step of each scheduler of a ``SequentialLR``.

    Raises:
        ConfigError: the sequence is invalid. torch would notice some of these problems only at a milestone.
    """
    is_list = isinstance(milestones, list) and all(type(each) is int for each in milestones)
    starts: list[int] = [0, *milestones] if is_list else []
    if len(starts) != len(schedulers) or starts != sorted(starts):
        problem = "must list, in ascending order, the first step of each scheduler except the first one"
        advice = f"write for example milestones = {[100 * index for index in range(1, len(schedulers))]}"
        raise ConfigError(format_problem(f"{key}.milestones", milestones, problem, advice))
    for index, scheduler in enumerate(schedulers):
        if (name := type(scheduler).__name__) in _COMBINING_SCHEDULERS:
            problem, advice = (
                "torch cannot run this class inside SequentialLR",
                "list its schedulers directly",
            )
            raise ConfigError(format_problem(f"{key}.schedulers[{index}].name", name, problem, advice))
    for index, ((start, end), length) in enumerate(zip(pairwise(starts), lengths, strict=False)):
        if length is not None and end - start > length:
            problem = f"scheduler {index} has only {length} steps, but would run for {end - start}"
            raise ConfigError(format_problem(f"{key}.milestones", milestones, problem, "correct one of them"))
    return starts


def _instantiate(kind: Kind, key: str, requested: TorchClass, target: Any, **fixed: Any) -> Any:
    """Create an optimizer or scheduler, and report invalid settings as ``ConfigError``.

    Args:
        kind: what to create.
        key: the experiment key to name in error messages.
        requested: the class name and settings from the experiment.
        target: the first argument of the class: the parameters, or the optimizer to schedule.
        fixed: further keyword arguments, which the experiment's settings must not contain.
    """
    name, settings = requested
    factory = find_factory(kind, name, key)
    if name == "SGD" and not settings.get("differentiable"):
        from decentral.training.optimization.plain_sgd import SGD

        factory = SGD
    arguments = list(read_parameters(factory).values())
    accepts_any = any(argument.kind is argument.VAR_KEYWORD for argument in arguments)
    accepted = [argument.name for argument in arguments[1:] if argument.name != "optimizer"]
    for setting, value in settings.items():
        if setting in fixed:
            problem = "this setting belongs in the [train] table"
            raise ConfigError(format_problem(f"{key}.{setting}", value, problem, f"set train.{setting}"))
        if setting not in accepted and not accepts_any:
            advice = suggest_choice(setting, accepted)
            raise ConfigError(
                format_problem(f"{key}.{setting}", value, f"{name} has no such setting", advice)
            )
    try:
        return factory(target, **{**settings, **fixed})
    except Exception as error:  # the user's code may raise anything
        if is_custom(requested):
            problem = f"it cannot be created with these settings ({describe_error(name, error)})"
            advice = "correct the settings or your code"
        else:
            problem = f"torch cannot use {name} with this model and these settings ({error})"
            advice = f"change the settings, or replace {name} with another class"
        raise ConfigError(format_problem(f"{key}.name", name, problem, advice)) from error


def describe_error(name: str, error: BaseException) -> str:
    """Describe an exception of the optimizer or scheduler ``name``, with the line in the user's module."""
    module_name, colon, _ = name.partition(":")
    if not colon:
        return str(error)
    file = getattr(sys.modules.get(module_name), "__file__", None)
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == file]
    location = f", at {Path(frames[-1].filename).name}, line {frames[-1].lineno}" if frames else ""
    return f"{type(error).__name__}: {error}{location}".replace("\n", " ")
