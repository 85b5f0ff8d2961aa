"""The exceptions that decentral raises, and helpers that format their messages.

The class of an exception determines the exit code of the ``decentral`` command.
"""

from __future__ import annotations

import difflib
import errno
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from decentral.toml_text import format_toml


class DecentralError(Exception):
    """Base class of all errors that decentral raises. The message says what is wrong and what to do.

    Attributes:
        exit_code: The exit code of the ``decentral`` command when it stops with this error.
        run_folder: The run folder with the report of the results so far, or None if there is none.
    """

    exit_code = 1
    run_folder: Path | None = None


class Problem(str):
    """A message of the form ``key = value: cause; advice``, which also keeps its parts as attributes.

    Code that depends on a message reads these attributes, so that the message can be reworded safely.
    ``value`` is the value as the message shows it, or None if the message has none.
    """

    key: str
    value: str | None
    cause: str
    advice: str

    @classmethod
    def create(cls, text: str, key: str, value: str | None, cause: str, advice: str) -> Problem:
        """Return the message ``text`` with the given parts."""
        problem = cls(text)
        vars(problem).update(key=key, value=value, cause=cause, advice=advice)
        return problem

    @classmethod
    def of(cls, text: str) -> Problem:
        """Return ``text`` with its parts. A plain string, which a user's component may raise, is split."""
        if isinstance(text, Problem):
            return text
        subject, _, rest = text.partition(": ")
        key, equals, value = subject.partition(" = ")
        advice = text.partition("; ")[2]
        return cls.create(text, key, value if equals else None, rest.partition("; ")[0], advice)

    def with_text(self, text: str) -> Problem:
        """Return the message ``text`` with the parts of this problem."""
        return self.create(text, self.key, self.value, self.cause, self.advice)

    def in_arm(self, arm: str) -> Problem:
        """Return the same problem with the prefix ``arm``, such as ``arm "NAME"``."""
        return self.with_text(f"{arm}: {self}")

    def under(self, key: str, value: str | None = None) -> Problem:
        """Return this problem as the cause of a problem with the setting ``key``."""
        subject = key if value is None else f"{key} = {value}"
        return self.create(f"{subject}: {self}", key, value, self.without_advice(), self.advice)

    def without_advice(self) -> str:
        """Return the message up to its advice."""
        return self.removesuffix(f"; {self.advice}")


class Suggestion(str):
    """The advice ``did you mean NAME?``, which also keeps the suggested ``name``."""

    name: str

    @classmethod
    def of(cls, name: str) -> Suggestion:
        """Return the advice to write ``name``."""
        suggestion = cls(f"did you mean {name}?")
        suggestion.name = name
        return suggestion


class ConfigError(DecentralError):
    """The experiment file, a flag or a hyperparameter is invalid. Nothing has been started.

    Args:
        problems: One message per problem, in the form ``key = value: problem; next step``.
    """

    exit_code = 2

    def __init__(self, problems: str | Sequence[str]) -> None:
        self.problems = tuple(map(Problem.of, [problems] if isinstance(problems, str) else problems))
        super().__init__("\n".join(self.problems))


class PreflightError(DecentralError):
    """A host lacks something that the experiment needs, such as disk space, memory or a free port.

    This error is also raised if a software version does not match.
    """

    exit_code = 3


class CheckpointError(PreflightError):
    """A checkpoint is missing, damaged, incomplete or from another version. The message names the file."""


class DataError(ConfigError):
    """A dataset is missing, incomplete or damaged. The message says which files to put where."""


class RunFailed(DecentralError):
    """A node or a host failed during the run. The message starts with the first failure."""

    exit_code = 4


class OutOfRange(RunFailed, IndexError):
    """A model or a loss has met an index or a label that PyTorch rejects."""

    @classmethod
    def for_index(cls, index: int, rows: int) -> OutOfRange:
        """Create the error for an ``index`` that an embedding with this many ``rows`` lacks."""
        problem = f"index {index} is out of range for an embedding with {rows} entries"
        return cls(f"{problem}; correct the data, or make the layer larger")

    @classmethod
    def for_label(cls, label: int, classes: int) -> OutOfRange:
        """Create the error for a ``label`` that is neither ignored nor one of the ``classes``."""
        problem = f"label {label} is out of range for a model with {classes} classes"
        return cls(f"{problem}; correct the data, or give the model more outputs")

    @classmethod
    def for_probability(cls, label: float) -> OutOfRange:
        """Create the error for a ``label`` of the binary cross-entropy that is not a probability."""
        problem = f"label {label:.8g} is out of range for the binary cross-entropy"
        return cls(f"{problem}; use labels from 0 to 1")


class ProcessKilled(RunFailed):
    """One of a job's processes was killed from outside, so the job may succeed if it is restarted."""


class Deadlock(RunFailed):
    """Every node is waiting for another node. The message lists what each node is waiting for.

    Args:
        message: the description of the waits.
        node: the node that has waited longest, and so is the likely cause, or None if that is unknown.
        senders: the nodes whose messages have arrived at ``node`` during its wait.
    """

    def __init__(self, message: str, node: int | None = None, senders: Sequence[int] = ()) -> None:
        self.node = node
        self.senders = tuple(senders)
        super().__init__(message)

    def with_wait(self, node: int, description: str) -> Deadlock:
        """Return a copy of this error with a line that says what ``node`` is waiting for."""
        received = (
            f"; it has already received messages from nodes {', '.join(map(str, self.senders))}"
            if self.senders
            else ""
        )
        return Deadlock(f"{self}\nnode {node} waits for {description}{received}", node, self.senders)


class StalledError(RunFailed):
    """A node waited longer than the liveness timeout. The message says what it was waiting for."""

    @classmethod
    def after(cls, timeout_s: float, node: int, description: str) -> StalledError:
        """Create the error for a ``node`` that received nothing for ``timeout_s`` seconds.

        ``description`` says what the node was waiting for.
        """
        return cls(
            f"node {node} received nothing for {timeout_s:g} s while it waited for {description}; "
            "look for a slow or stopped node, or raise run.liveness_timeout_s"
        )


class Interrupted(DecentralError):
    """The user interrupted the run. The results measured so far are kept."""

    exit_code = 5


class NotTrustworthy(DecentralError):
    """A run with ``--strict`` could not keep up with real time. The report has the details."""

    exit_code = 6


class ResultsDiffer(DecentralError):
    """``decentral repeat`` has found that the results of a run and of its repetition differ."""

    exit_code = 7


class NotComparable(DecentralError):
    """``decentral repeat`` cannot compare some jobs, but all other jobs have identical results."""

    exit_code = 8


class WireError(DecentralError):
    """A received message is invalid: for example malformed, oversized, replayed or from another job.

    Args:
        reason: a one-word category, under which refused messages are counted.
        detail: a description of what was wrong.
    """

    exit_code = 4

    def __init__(self, reason: str, detail: str) -> None:
        self.reason = reason
        super().__init__(f"{reason}: {detail}")


_MAX_VALUE_LENGTH = 60
_NOT_SET = "(not set)"


def join_with_and(words: Iterable[str]) -> str:
    """Join one or more ``words`` as in a sentence: ``a, b and c``."""
    *first, last = words
    return f"{', '.join(first)} and {last}" if first else last


def format_number(value: float, digits: int = 3) -> str:
    """Format ``value`` with ``digits`` significant digits, and without an exponent up to a million."""
    return f"{float(f'{value:.{digits}g}'):g}"


def format_toml_value(value: object) -> str:
    """Format ``value`` as it is written in TOML, for an error message.

    Long values are shortened, except for paths.
    """
    text = _NOT_SET if value is None else format_toml(value, padding="")
    keep_whole = isinstance(value, Path) or len(text) <= _MAX_VALUE_LENGTH
    return text if keep_whole else text[: _MAX_VALUE_LENGTH - 3] + "..."


def format_problem(key: str, value: object, problem: str, hint: str) -> Problem:
    """Format a problem with a setting as ``key = value: problem; hint``.

    A ``value`` of None is shown as ``(not set)``.
    """
    shown = format_toml_value(value)
    return Problem.create(f"{key} = {shown}: {problem}; {hint}", key, shown, problem, hint)


@contextmanager
def prefix_config_errors(key: str, path: object) -> Iterator[None]:
    """Prefix each ``ConfigError`` raised in the block with the setting ``key = "path"``.

    Use this while reading a file that a setting names. The path is never shortened.
    """
    try:
        yield
    except ConfigError as error:
        text = json.dumps(str(path), ensure_ascii=False)
        raise type(error)([problem.under(key, text) for problem in error.problems]) from error


def suggest_choice(word: object, known: Iterable[str]) -> str:
    """Return a hint for the unknown name ``word``: the closest of the ``known`` names, or all of them."""
    known = sorted(known)
    lower = {name.lower(): name for name in known}
    matches = difflib.get_close_matches(word.lower(), lower, n=1) if isinstance(word, str) else []
    if matches:
        return Suggestion.of(lower[matches[0]])
    return f"use one of {', '.join(known)}" if known else "remove it"


def format_ranges(numbers: Iterable[int]) -> str:
    """Format ascending ``numbers`` as ranges, such as ``0-15, 20``."""
    spans: list[list[int]] = []
    for number in numbers:
        if spans and number == spans[-1][1] + 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    return ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in spans)


def parse_ranges(text: str) -> list[int]:
    """Return the numbers in a result of ``format_ranges``."""
    numbers: list[int] = []
    for span in filter(None, text.split(", ")):
        first, _, last = span.partition("-")
        numbers += range(int(first), int(last or first) + 1)
    return numbers


def merge_arm_problems(problems: Mapping[str, Sequence[str]]) -> list[str]:
    """Merge the configuration problems of several arms into one list without duplicates.

    A problem that all arms share is listed once. Every other problem is prefixed with its arm.

    Args:
        problems: maps the prefix of each arm, such as ``arm "NAME"``, to the arm's error messages.
    """
    shared = set.intersection(*map(set, problems.values())) if problems else set()
    merged = [
        problem if problem in shared else Problem.of(problem).in_arm(arm)
        for arm in problems
        for problem in problems[arm]
    ]
    return list(dict.fromkeys(merged))


_BARE_KEY = re.compile(r"[A-Za-z0-9_.-]+")


def format_key_path(*keys: object) -> str:
    """Join ``keys`` into a TOML key path, such as ``arm[0].train.lr``."""
    path = ""
    for key in keys:
        if isinstance(key, int):
            path += f"[{key}]"
        elif key != "":
            text = str(key)
            bare = _BARE_KEY.fullmatch(text)
            path += ("." if path else "") + (text if bare else json.dumps(text, ensure_ascii=False))
    return path


_OUT_OF_MEMORY_PHRASES = (
    "can't allocate memory",
    "not enough memory",
    "cannot allocate memory",
    "out of memory",
    "bad_alloc",
)
"""Phrases by which torch's allocators report a failed allocation in a plain ``RuntimeError``."""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an exception means that a memory allocation failed."""
    if isinstance(error, MemoryError) or (isinstance(error, OSError) and error.errno == errno.ENOMEM):
        return True
    if getattr(error, "winerror", None) == 1455:  # Windows: the paging file is too small
        return True
    text = str(error).lower() if isinstance(error, RuntimeError) else ""
    return any(phrase in text for phrase in _OUT_OF_MEMORY_PHRASES)


def raise_if_out_of_memory(error: BaseException) -> None:
    """Raise ``MemoryError`` if ``error`` means that a memory allocation failed.

    Call this function before a failed trial selects another way to compute. Otherwise the results would
    depend on the free memory.
    """
    if is_out_of_memory(error):
        raise MemoryError(str(error)) from error
