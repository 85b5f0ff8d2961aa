"""Keep code from changing the files that exist already.

An audit hook (PEP 578) sees what Python itself does. It misses compiled code, except for ``torch.save``.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

_CHANGED_ARGUMENTS = {
    "open": slice(1),
    "os.remove": slice(1),
    "os.rename": slice(2),
    "os.truncate": slice(1),
    "shutil.rmtree": slice(1),
}
"""For each audit event, the arguments that name what it may change."""


class FileGuard:
    """Raises ``PermissionError`` instead of changing a file that the guarded code has not created itself.

    Shell commands are refused too, because their effects are unknown.

    Attributes:
        refusals: the number of changes that the guard has prevented.
    """

    def __init__(self) -> None:
        self.refusals = 0
        self._is_active = False
        self._created: set[str] = set()
        sys.addaudithook(self._check)

    @contextmanager
    def protect(self) -> Iterator[None]:
        """Protect the files inside the block."""
        with ExitStack() as stack:
            if (torch := sys.modules.get("torch")) is not None:
                save = torch.save

                def check_and_save(obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
                    self._check("os.truncate", (f,))
                    save(obj, f, *args, **kwargs)

                stack.enter_context(patch.object(torch, "save", check_and_save))
            stack.enter_context(patch.object(self, "_is_active", True))
            yield

    def _check(self, event: str, arguments: tuple[Any, ...]) -> None:
        if not self._is_active or (event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            return
        names = [each for each in arguments[_CHANGED_ARGUMENTS.get(event, slice(0))] if _is_path(each)]
        paths = {os.path.realpath(os.fsdecode(name)) for name in names}
        self._created |= {path for path in paths if not os.path.exists(path)}
        if event == "os.system" or any(map(_has_content, paths - self._created)):
            self.refusals += 1
            raise PermissionError("a resumed or repeated run does not change your files")


def _is_path(value: object) -> bool:
    return isinstance(value, str | bytes | os.PathLike)


def _has_content(path: str) -> bool:
    """Return whether ``path`` is a folder or a file that is not empty. Lock files and devices are empty."""
    return os.path.isdir(path) or os.path.getsize(path) > 0
