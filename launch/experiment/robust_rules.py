"""Load robust aggregation rules and Byzantine attacks from other packages or from the user's code.

decentral implements none of these rules itself. A rule with the same name can behave differently in two
packages. For example, the packages ``byzpy`` and ``krum`` both have a Krum rule, but the two can select
different models from the same input.
"""

from __future__ import annotations

import importlib
import inspect
import pkgutil
import warnings
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from decentral import FloatArray
from decentral.errors import ConfigError, RunFailed, format_key_path, format_problem, suggest_choice
from decentral.launch.experiment.registry import IMPORT_FAILURES, custom_module_name, locate_error
from decentral.launch.experiment.schema import Component
from decentral.mixing import Aggregator
from decentral.signatures import read_parameters

INSTALL_COMMANDS = {
    "byzpy": "pip install --no-deps byzpy==0.1.4",
    "krum": "pip install --no-deps krum==0.9.1 (Python 3.12 or newer)",
}
"""The command that installs each supported package.

Both are installed without their dependencies. byzpy requires an older torch than it really needs, and krum
requires torchvision, which its rules do not use.
"""
_PACKAGE_MODULES = {
    "mix": {"byzpy": "byzpy.aggregators", "krum": "krum.primitives.aggregators"},
    "adversaries.attack": {"byzpy": "byzpy.attacks"},
}
"""For each experiment key, the module in which each supported package keeps its classes."""
_METHOD_NAMES = {"mix": "aggregate", "adversaries.attack": "apply"}
"""For each experiment key, the method that the packages' classes must have."""


class RobustRule:
    """A robust aggregation rule or an attack, wrapped as a picklable function from many models to one.

    The wrapped code has one of four forms:

    * A user's function. It receives the models as one array, with the node's own model first.
    * A class whose instances are such functions, as in ByzFL. It is instantiated with the settings.
    * A class from a supported package, such as byzpy. It is instantiated with the settings. Its method
      ``aggregate`` (``apply`` for an attack) receives the models as a list of tensors.
    * A class from a supported package in which ``aggregate`` is a class method. Besides the models, the
      method receives the settings, the number of models as ``n``, and the node's own model as ``pivot``.

    Robust rules get the models as float64. Many of them compute distances as |a|^2 + |b|^2 - 2ab, which is
    too inexact in float32 if the models a and b are similar. A rule that fails on float64 gets float32.

    Args:
        component: the name and settings of the rule.
        key: the experiment key that names the rule, either ``mix`` or ``adversaries.attack``.

    Raises:
        ConfigError: no rule has this name, or the rule does not accept the settings.
    """

    def __init__(self, component: Component, key: str = "mix") -> None:
        self.name = component.name
        self._init_args, self._aggregate = (component, key), _build_aggregator(component, key)
        self._dtype: type[np.floating[Any]] = np.float64 if key == "mix" else np.float32

    def __call__(self, models: FloatArray) -> FloatArray:
        try:
            result = self._aggregate(models.astype(self._dtype, copy=False))
        except (TypeError, ValueError, RuntimeError, AssertionError):
            if self._dtype is np.float32:
                raise
            result, self._dtype = self._aggregate(models), np.float32
        return np.asarray(result, dtype=np.float32)

    def __reduce__(self) -> tuple[type[RobustRule], tuple[Component, str]]:
        """Pickle the rule as its name and settings, because a package's objects may not be picklable."""
        return RobustRule, self._init_args


def _build_aggregator(component: Component, key: str) -> Aggregator:
    target, settings = _import_rule(component.name, key), component.settings
    is_class = isinstance(target, type)
    is_class_method = is_class and key == "mix" and inspect.ismethod(getattr(target, "aggregate", None))
    _check_setting_names(component, key, target.aggregate if is_class_method else target)
    if not is_class:
        return partial(target, **settings)
    if is_class_method:
        return _wrap_tensor_function(
            lambda models: target.aggregate(models, n=len(models), pivot=models[0], **settings)
        )
    try:
        instance = target(**settings)
    except (TypeError, ValueError) as error:
        message = f"the class rejected its settings ({error})"
        raise ConfigError(format_problem(key, component.name, message, "correct the settings")) from error
    if not hasattr(instance, _METHOD_NAMES[key]):
        if not callable(instance):
            advice = "give it a method __call__(self, models), or wrap it in a function"
            raise ConfigError(format_problem(key, component.name, "the class cannot be called", advice))
        return partial(_call_without_state, instance)
    if key == "mix":
        return _wrap_tensor_function(instance.aggregate)
    return _wrap_tensor_function(lambda models: instance.apply(honest_grads=models, base_grad=models[0]))


def _call_without_state(instance: Aggregator, models: FloatArray) -> FloatArray:
    """Return ``instance(models)``. Nodes may share the instance, so a call must not set its attributes."""
    before = dict(getattr(instance, "__dict__", {}))
    result = instance(models)
    for name, value in getattr(instance, "__dict__", {}).items():
        if value is not before.get(name):
            raise RunFailed(f"it keeps state in self.{name}, which nodes would share")
    return result


def load_function(component: Component, key: str) -> Callable[..., Any]:
    """Return the user's function that the setting ``function`` of ``key`` names, with its settings bound."""
    function = _import_rule(component.name, key, "function")
    _check_setting_names(component, key, function)
    return partial(function, **component.settings)


def _wrap_tensor_function(aggregate: Callable[[list[Any]], Any]) -> Aggregator:
    import torch

    def rule(models: FloatArray) -> FloatArray:
        with torch.no_grad():
            result: FloatArray = aggregate(list(torch.from_numpy(models))).numpy()
        return result

    return rule


def _import_rule(name: str, key: str, setting: str = "name") -> Any:
    """Import the function or class that ``name`` refers to.

    ``name`` is either ``module:function``, or ``package:Class`` with a package from ``INSTALL_COMMANDS``.
    """
    module, _, rule_name = name.partition(":")
    noun, name_key = ("rule" if key == "mix" else "attack"), format_key_path(key, setting)
    if custom_module_name(name) is None:
        example = '"byzpy:MultiKrum", or ' if key == "mix" else ""
        advice = f'write {example}"my_file:{noun}" to use your own function'
        raise ConfigError(format_problem(name_key, name, f"must have the form package:{noun}", advice))
    is_supported_package = module in _PACKAGE_MODULES[key]
    module_path = _PACKAGE_MODULES[key].get(module, module)
    install = (
        INSTALL_COMMANDS[module]
        if is_supported_package
        else "fix the module, install it, or put it next to the experiment file"
    )
    try:
        modules = [importlib.import_module(module_path)]
        if is_supported_package:
            submodules = pkgutil.walk_packages(modules[0].__path__, f"{module_path}.")
            modules += [
                importlib.import_module(each.name) for each in submodules if ".tests" not in each.name
            ]
    except IMPORT_FAILURES as error:
        cause = f"{type(error).__name__}: {error}".replace("\n", " ")
        message = f"module {module_path} cannot be imported ({cause})"
        raise ConfigError(format_problem(name_key, name, message, install)) from error
    variables = [item for candidate in modules for item in vars(candidate).items()]
    if hasattr(modules[0], rule_name):  # A script's function is unpickled only when it is asked for.
        variables.insert(0, (rule_name, getattr(modules[0], rule_name)))
    rules = {
        attribute: value
        for attribute, value in variables
        if callable(value)
        and not inspect.isabstract(value)
        and (hasattr(value, _METHOD_NAMES[key]) or not is_supported_package)
    }
    if rule_name not in rules:
        raise ConfigError(
            format_problem(
                name_key, name, f"{module} has no {noun} {rule_name}", suggest_choice(rule_name, rules)
            )
        )
    return rules[rule_name]


def _check_setting_names(component: Component, key: str, function: Callable[..., Any]) -> None:
    """Raise ConfigError if ``component`` has a setting that is not a named parameter of ``function``.

    Only the names are checked here. The values are checked later, by calling the function on random models.
    """
    parameter_names = [
        name
        for name, each in read_parameters(function).items()
        if each.kind in (each.KEYWORD_ONLY, each.POSITIONAL_OR_KEYWORD)
    ]
    problems = [
        format_problem(
            format_key_path(key, name),
            value,
            f"is not a setting of {component.name}",
            suggest_choice(name, parameter_names),
        )
        for name, value in component.settings.items()
        if name not in parameter_names
    ]
    if problems:
        raise ConfigError(problems)


def check_model_counts(component: Component, counts: set[int], *, needs_majority: bool = False) -> None:
    """Check that the robust aggregation rule ``component`` works for each number of models in ``counts``.

    A rule's setting ``f`` is the number of attackers that it tolerates. With ``needs_majority``, every count
    must be at least 2f + 1, so that honest models are the majority.

    Raises:
        ConfigError: the rule fails, or does not return a valid model, for one of ``counts``.
    """
    rule, minimum = RobustRule(component), _majority_size(component) if needs_majority else 1
    for count in sorted(counts):
        if problem := _try_rule(rule, count, minimum=minimum):
            message = f"some nodes have {count} model{'s' * (count > 1)} to aggregate"
            message = f"{message}, but the rule fails with that number ({problem})"
            advice = "correct the rule or its settings, or give the nodes more neighbors"
            raise ConfigError(format_problem("mix.name", component.name, message, advice))


def min_model_count(component: Component, n: int, *, needs_majority: bool) -> int:
    """Return the smallest number of models, up to ``n``, that a robust aggregation rule can aggregate.

    Args:
        component: the name and settings of the rule.
        n: the number of nodes.
        needs_majority: whether to require at least 2f + 1 models, so that honest models are the majority. f
            is the rule's setting for the number of attackers that it tolerates.

    Raises:
        ConfigError: the rule fails for every number up to ``n``.
    """
    rule, minimum = RobustRule(component), _majority_size(component) if needs_majority else 1
    problem: str | None = f"it needs at least {minimum}"
    for count in range(minimum, n + 1):
        if (problem := _try_rule(rule, count)) is None:
            return count
    message = f"the rule cannot aggregate {n} models ({problem})"
    raise ConfigError(
        format_problem(
            "mix.name", component.name, message, "correct the rule or its settings, or use more nodes"
        )
    )


def check_adaptive_attack(component: Component, n: int) -> None:
    """Try an attack on random models, and raise ConfigError if it fails or is not deterministic."""
    key = "adversaries.attack"
    attack = RobustRule(component, key)
    for count in (2, n):
        if problem := _try_rule(attack, count, finite=False):
            message = (
                f"the attack fails on {count} input models, a number that can occur in this experiment "
                f"({problem})"
            )
            raise ConfigError(
                format_problem(
                    format_key_path(key, "name"),
                    component.name,
                    message,
                    "correct the attack or its settings",
                )
            )
    if not np.array_equal(attack(_random_models(n)), attack(_random_models(n)), equal_nan=True):
        message = "the attack is not deterministic: it returns different results for the same models"
        raise ConfigError(
            format_problem(
                format_key_path(key, "name"), component.name, message, 'give it a seed, or use "noise"'
            )
        )


def _majority_size(component: Component) -> int:
    """Return 2f + 1, the number of models needed to outvote the f attackers that the rule tolerates."""
    f = component.settings.get("f", 0)
    return max(1, 2 * f + 1) if isinstance(f, int) else 1


def _random_models(count: int) -> FloatArray:
    return np.random.default_rng(count).standard_normal((count, 8), dtype=np.float32)


def _try_rule(rule: RobustRule, count: int, *, minimum: int = 1, finite: bool = True) -> str | None:
    """Try ``rule`` on ``count`` random models. Return what went wrong, or None if it worked."""
    if count < minimum:
        return f"f = {minimum // 2} needs at least {minimum} models"
    try:
        with np.errstate(all="ignore"), warnings.catch_warnings():
            warnings.simplefilter("ignore")  # numpy warns about the mean of an empty array
            result = np.asarray(rule(_random_models(count)))
    except Exception as error:  # third-party code may raise anything
        message, location = (
            f"{type(error).__name__}: {error}".replace("\n", " "),
            locate_error(rule.name, error),
        )
        return f"{message}, {location}" if location else message
    if result.shape != (8,):
        return f"it returns an array of shape {result.shape} for models of shape (8,)"
    return "it returns NaN or infinite values" if finite and not np.isfinite(result).all() else None
