"""Collect configuration problems across arms and seeds, and report each problem only once."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import TypeVar

from decentral.errors import (
    ConfigError,
    DecentralError,
    Problem,
    format_key_path,
    format_problem,
    merge_arm_problems,
)
from decentral.launch.experiment.registry import custom_module_name, locate_error
from decentral.launch.experiment.schema import COMPONENT_KEYS, Arm

T = TypeVar("T")


def collect_problems(problems: list[str], action: Callable[[], T]) -> T | None:
    """Call ``action`` and return its result.

    If it raises ConfigError, append the error's problems to ``problems`` and return None.
    """
    try:
        return action()
    except ConfigError as error:
        problems += error.problems
        return None


def check_arms(arms: Iterable[Arm], check: Callable[[Arm], Iterable[str]]) -> None:
    """Call ``check`` on every arm, and raise one ConfigError with all problems it returns or raises.

    A problem that all arms share is listed only once.
    """
    problems_by_arm: dict[str, list[str]] = {}
    for arm in arms:
        problems = problems_by_arm[f'arm "{arm.name}"'] = []
        problems += collect_problems(problems, partial(check, arm)) or ()
    if messages := merge_arm_problems(problems_by_arm):
        raise ConfigError(messages)


def collect_seed_problems(checks: Mapping[int, Callable[[], object]]) -> list[str]:
    """Call the check of each seed, and return the distinct problems that the checks raise.

    If only some seeds fail, each message says which seeds fail and which do not.
    """
    problems_by_seed: dict[int, list[str]] = {seed: [] for seed in checks}
    for seed, check in checks.items():
        collect_problems(problems_by_seed[seed], check)
    failed = ", ".join(str(seed) for seed in problems_by_seed if problems_by_seed[seed])
    passed = ", ".join(str(seed) for seed in problems_by_seed if not problems_by_seed[seed])
    seeds = "seeds" if "," in failed else "seed"
    suffix = f" (this happens with {seeds} {failed}, but not with {passed})" if passed else ""
    distinct = dict.fromkeys(chain(*problems_by_seed.values()))
    return [Problem.of(text).with_text(text + suffix) for text in distinct]


@contextmanager
def translate_user_errors(arms: Sequence[Arm]) -> Iterator[None]:
    """Convert exceptions from the user's components into a ConfigError that names the failing line."""
    try:
        yield
    except DecentralError:
        raise
    except (Exception, SystemExit) as error:  # the user's code may raise anything
        for kind, component in chain(*(arm.components.items() for arm in arms)):
            if locate_error(component.name, error) is not None:
                raise ConfigError(
                    format_user_error(format_key_path(COMPONENT_KEYS[kind], "name"), component.name, error)
                ) from error
        raise


def format_user_error(key: str, name: str, error: BaseException) -> str:
    """Format a problem message for an exception that the custom component ``name`` has raised."""
    if isinstance(error, DecentralError):
        problems = error.problems if isinstance(error, ConfigError) else ()
        problem = problems[0] if len(problems) == 1 else Problem.of(str(error))
        message = f"your code failed in a trial run: {problem.without_advice()}"
        advice = problem.advice
    else:
        message = f"your code failed in a trial run with {traceback.format_exception_only(error)[-1].strip()}"
        advice = ""
    message = message.removesuffix(".")
    location = locate_error(name, error)
    module = custom_module_name(name)
    advice = advice or (f"correct the Python module {module}" if module else "correct your code")
    return format_problem(
        key, name, message + (f" ({location})" if location and location not in message else ""), advice
    )
