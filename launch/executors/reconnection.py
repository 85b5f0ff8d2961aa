"""Start a new agent on a host that was lost, as soon as the host answers again."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from decentral.errors import DecentralError, PreflightError
from decentral.installed import PACKAGE
from decentral.launch.executors.agent_connection import AgentConnection
from decentral.launch.executors.executor import wait_readable
from decentral.launch.hosts.hosts import Host
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.hosts.software import list_agent_files
from decentral.launch.hosts.ssh_errors import find_refusal
from decentral.launch.user_code.pinned_sources import pinned
from decentral.launch.user_code.user_modules import UserModules
from decentral.transport.channels import HEARTBEAT_INTERVAL_S

_FIRST_PAUSE_S = 1.0
_MAX_PAUSE_S = 20.0
"""The pause between two attempts to reach a host doubles up to this many seconds."""
FIRST_REFUSAL_PAUSE_S = 300.0
_MAX_REFUSAL_PAUSE_S = 3600.0
"""The pauses after a refused login are much longer, because many sites ban a user after a few refusals."""


class CodeSnapshot:
    """Remembers the source files at the start of a run, because a new agent must find them unchanged.

    The pinned modules may change, because the agent gets their sources from the launcher.
    """

    def __init__(self, user_modules: UserModules) -> None:
        files = user_modules.files
        files.setdefault(str(PACKAGE.parent), []).extend(list_agent_files(PACKAGE.parent))
        paths = [os.path.join(root, name) for root, names in files.items() for name in names]
        paths += [str(file) for each in user_modules.file_sets for file in each.files]
        may_change = {os.path.realpath(path) for path, _ in pinned.values()}
        self._modified_ns = {
            path: _read_modified_ns(path) for path in paths if os.path.realpath(path) not in may_change
        }

    def check(self) -> None:
        """Raise ``PreflightError`` if a source file has changed."""
        for path, modified_ns in self._modified_ns.items():
            if _read_modified_ns(path) != modified_ns:
                raise PreflightError(f"{path} has changed since the run started")


def _read_modified_ns(path: str) -> int | None:
    with suppress(OSError):
        return os.stat(path).st_mtime_ns
    return None


class Reconnection:
    """Tries again and again, in a background thread, to start an agent on the lost ``host``.

    The new agent's connection lasts only as long as that thread, so call ``close`` only after closing it.

    Args:
        host: the lost host.
        starter: the object that has started the host's first agent.
        initialize: sends a new agent the settings of its host.
        code: the source files of the run.
        timeout_s: how long a new agent may take to describe its host.

    Attributes:
        has_tried: whether the first attempt is over.
        problem: why the latest attempt has failed.
        refusal: ssh's reason if the latest attempt was a refused login, and otherwise empty.
    """

    def __init__(
        self,
        host: Host,
        starter: LocalStarter,
        initialize: Callable[[AgentConnection], None],
        code: CodeSnapshot,
        timeout_s: float,
    ) -> None:
        self.has_tried = False
        self.problem = ""
        self.refusal = ""
        self._host = host
        self._starter = starter.copy()
        self._initialize = initialize
        self._code = code
        self._timeout_s = timeout_s
        self._connection: AgentConnection | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"reconnect {host.name}", daemon=True)
        self._thread.start()

    def take(self) -> AgentConnection | None:
        """Return the connection to the new agent once, or None. The caller must close the connection."""
        connection = self._connection
        if connection is not None:
            self._connection = None
        return connection

    def close(self) -> None:
        """Stop trying, and wait for the thread."""
        self._closed.set()
        self._starter.cancel()
        self._thread.join()
        if (connection := self.take()) is not None:
            connection.close(time.monotonic())

    def _run(self) -> None:
        pause_s = _FIRST_PAUSE_S
        refusal_pause_s = FIRST_REFUSAL_PAUSE_S
        while (connection := self._try_to_connect()) is None:
            refusal = self.refusal = find_refusal(self.problem) or ""
            self.has_tried = True
            if self._closed.wait(refusal_pause_s if refusal else pause_s):
                return
            if refusal:
                refusal_pause_s = min(2 * refusal_pause_s, _MAX_REFUSAL_PAUSE_S)
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)
            self._starter = self._starter.copy()
        self._connection = connection
        while not self._closed.wait(HEARTBEAT_INTERVAL_S):
            connection.send_heartbeat()

    def _try_to_connect(self) -> AgentConnection | None:
        connection = None
        try:
            if self._closed.is_set():  # ``close`` may have canceled the previous starter.
                return None
            with suppress(PreflightError):
                self._code.check()
                self._starter.accept_edits()
            with self._starter.prepare([self._host], lambda message: None, self._code.check) as paths:
                # A host with its own copy of the code is not affected by later edits.
                if not paths or not paths[self._host.name].code_is_copied:
                    self._code.check()
                connection = AgentConnection(self._host, self._starter)
            self._initialize(connection)
            self._wait_for_facts(connection)
        except (DecentralError, OSError) as error:
            self.problem = str(error).removeprefix(f"host {self._host.name}: ")
            if connection is not None:
                connection.close(time.monotonic())
            return None
        return connection

    def _wait_for_facts(self, connection: AgentConnection) -> None:
        start_s = time.monotonic()
        while not connection.facts:
            deadline_s = max(start_s, connection.setup_sent_s) + self._timeout_s
            if connection.ended:
                raise PreflightError(f"its agent {connection.describe_exit()}")
            if self._closed.is_set() or time.monotonic() > deadline_s:
                raise PreflightError(f"its agent has not answered for {self._timeout_s:g} s")
            connection.send_heartbeat()
            if wait_readable([connection], connection.send_more(HEARTBEAT_INTERVAL_S)):
                connection.read_handshake()
