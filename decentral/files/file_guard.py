"""Keep code from changing the files that exist already.

An audit hook (PEP 578) sees what Python itself does. It misses compiled code, except for ``torch.save``.
"""

from __future__ import annotations

import ast
import builtins
import dis
import io
import linecache
import os
import subprocess
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from types import FrameType
from typing import IO, Any
from unittest.mock import patch

from decentral.installed import is_installed

_CHANGED_ARGUMENTS = {
    "open": slice(1),
    "os.remove": slice(1),
    "os.rename": slice(2),
    "os.truncate": slice(1),
    "shutil.rmtree": slice(1),
}
"""For each audit event, the arguments that name what it may change."""


class _RefusalError(PermissionError):
    """The guard has prevented a change."""


class FileGuard:
    """Keeps the guarded code from changing a file that the code has not created itself.

    The usual ways to write or delete such a file have no effect, so that the code can continue. The code's
    own shell commands are skipped too, because their effects are unknown, and their output is empty. Any
    other change raises ``PermissionError``.

    Args:
        runs_commands: whether the shell commands run instead.

    Attributes:
        refusals: the number of changes that the guard has prevented.
        skipped_commands: the shell commands that the guard has skipped.
    """

    def __init__(self, *, runs_commands: bool = False) -> None:
        self._runs_commands = runs_commands
        self.skipped_commands: list[str] = []
        self.refusals = 0
        self._is_active = False
        self._created: set[str] = set()
        self._diverted: list[tuple[IO[Any], str]] = []
        sys.addaudithook(self._check)

    @contextmanager
    def protect(self, *, needs_output: bool = False) -> Iterator[None]:
        """Protect the files inside the block.

        With ``needs_output``, a command does run if the code captures its output or uses its exit code. A
        skipped command would give the code wrong values.
        """
        start = subprocess.Popen.__init__

        def start_or_skip(process: Any, args: Any, *others: Any, **options: Any) -> None:
            caller = _find_users_call() if self._is_active and not self._runs_commands else None
            is_captured = options.get("stdout") == subprocess.PIPE
            if caller is not None and not (needs_output and (is_captured or _uses_result(caller))):
                self.refusals += 1
                words = [args] if _is_path(args) else args
                self.skipped_commands.append(" ".join(map(os.fsdecode, words)))
                args = [sys.executable, "-I", "-S", "-c", ""]
                options |= {"shell": False, "executable": None}
            start(process, args, *others, **options)

        with ExitStack() as stack:
            if (torch := sys.modules.get("torch")) is not None:
                save = torch.save

                def check_and_save(obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
                    self._check("os.truncate", (f,))
                    save(obj, f, *args, **kwargs)

                stack.enter_context(patch.object(torch, "save", _skip_if_refused(check_and_save)))
            skipped: dict[str, Callable[..., Any]] = {"remove": os.remove, "unlink": os.unlink}
            skipped |= {"rename": os.rename, "replace": os.replace, "system": os.system}
            for name, function in skipped.items():
                stack.enter_context(patch.object(os, name, _skip_if_refused(function)))
            for module in (builtins, io):
                stack.enter_context(patch.object(module, "open", partial(self._open, module.open)))
            stack.enter_context(patch.object(subprocess.Popen, "__init__", start_or_skip))
            stack.enter_context(patch.object(self, "_is_active", True))
            yield

    def reconnect_files(self) -> None:
        """Let the protected files that are still open, such as logs, append to their contents from now on."""
        for file, path in self._diverted:
            with suppress(ValueError):  # The file is closed.
                file.flush()
                with open(path, "ab") as original:
                    os.dup2(original.fileno(), file.fileno(), inheritable=False)

    def _open(
        self, open_file: Callable[..., IO[Any]], file: Any, mode: str = "r", *args: Any, **options: Any
    ) -> IO[Any]:
        """Open ``file``, or a temporary file in its place if the guard refuses to write to it."""
        try:
            return open_file(file, mode, *args, **options)
        except _RefusalError:
            if "r" in mode or "x" in mode or {"+", "b"} <= {*mode} or os.path.isdir(file):
                raise  # The code may depend on the contents, as a memory map does.
        with patch.object(self, "_is_active", False), tempfile.TemporaryFile() as substitute:
            options["opener"] = lambda *_: os.dup(substitute.fileno())
            opened = open_file(file, mode, *args, **options)
        self._diverted.append((opened, os.path.realpath(file)))
        return opened

    def _check(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_active or (event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            return
        names = [each for each in arguments[_CHANGED_ARGUMENTS.get(event, slice(0))] if _is_path(each)]
        paths = {os.path.realpath(os.fsdecode(name)) for name in names}
        self._created |= {path for path in paths if not os.path.exists(path)}
        is_skipped_command = event == "os.system" and not self._runs_commands
        if is_skipped_command:
            self.skipped_commands.append(os.fsdecode(arguments[0]))
        if is_skipped_command or any(map(_has_content, paths - self._created)):
            self.refusals += 1
            raise _RefusalError("a resumed or repeated run does not change your files")


def _skip_if_refused(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a version of ``function`` that returns 0, a command's code for success, if it is refused."""

    def call(*args: Any, **kwargs: Any) -> Any:
        with suppress(_RefusalError):
            return function(*args, **kwargs)
        return 0

    return call


def _find_users_call() -> FrameType | None:
    """Return the frame that starts the current subprocess, or None if a library or decentral starts it."""
    for frame, _ in traceback.walk_stack(sys._getframe(2)):
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package not in ("subprocess", "os"):
            return None if package == "decentral" or is_installed(frame.f_code.co_filename) else frame
    return None


def _uses_result(frame: FrameType) -> bool:
    """Return whether ``frame`` uses the value of its current call, or records whether the call fails."""
    following = (each for each in dis.get_instructions(frame.f_code) if each.offset > frame.f_lasti)
    name = next(following).opname
    outcomes = set(_list_outcomes(frame))
    if ast.Assign in outcomes or name not in ("POP_TOP", "RETURN_VALUE"):
        return True
    is_returned = name == "RETURN_VALUE" or ast.Return in outcomes
    return is_returned and frame.f_back is not None and _uses_result(frame.f_back)


def _list_outcomes(frame: FrameType) -> Iterator[type[ast.stmt]]:
    """Yield the types of the later statements of a ``try`` that begins with the current call of ``frame``."""
    source = "".join(linecache.getlines(frame.f_code.co_filename))
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Try) and node.handlers and node.body[0].lineno == frame.f_lineno:
            blocks = [node.body[1:], node.orelse, *(handler.body for handler in node.handlers)]
            yield from (type(statement) for block in blocks for statement in block)


def _is_path(value: object) -> bool:
    return isinstance(value, str | bytes | os.PathLike)


def _has_content(path: str) -> bool:
    """Return whether ``path`` is a folder or a file that is not empty. Lock files and devices are empty."""
    return os.path.isdir(path) or os.path.getsize(path) > 0
