"""Fork a child process that has a channel to its parent and dies with it."""

from __future__ import annotations

import gc
import os
import signal
import socket
import sys
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any, Generic, TypeVar

from decentral.codec import Codec
from decentral.launch.process.lifecycle import die_with_parent, flush_output
from decentral.transport.channels import Channel

ToChildT = TypeVar("ToChildT", bound=tuple[Any, ...])
FromChildT = TypeVar("FromChildT", bound=tuple[Any, ...])


@dataclass(frozen=True)
class Child(Generic[FromChildT, ToChildT]):
    """A forked child process: its process ID and the parent's end of the channel to it.

    Only the child holds the other end, so the channel closes when the child exits. The process ID cannot be
    reused until ``kill_and_wait`` has been called.
    """

    pid: int
    channel: Channel[FromChildT, ToChildT]

    def kill(self, signum: signal.Signals) -> None:
        """Send a signal to the child, which may already have exited. Do not call after ``kill_and_wait``."""
        os.kill(self.pid, signum)

    def kill_and_wait(self) -> int:
        """Kill the child if it is still running, wait for it, and return its exit code.

        A negative code is the number of the signal that ended the child. Call this method only once.
        """
        self.kill(signal.SIGKILL)
        _, status = os.waitpid(self.pid, 0)
        self.channel.close()
        return os.waitstatus_to_exitcode(status)


def fork(
    body: Callable[[Channel[ToChildT, FromChildT]], object],
    to_child: Codec[ToChildT],
    from_child: Codec[FromChildT],
    private_fds: Iterable[int] = (),
) -> Child[FromChildT, ToChildT]:
    """Fork a child process that runs ``body`` and is killed when this process exits.

    If the child runs torch, follow the rule in ``torch_children.py``.

    Args:
        body: the function to run. It receives the child's end of a channel to the parent. The child exits
            when the function returns or raises. Exceptions are printed, except for ``EOFError``, which means
            that the parent closed the channel.
        to_child: the codec for messages from the parent to the child.
        from_child: the codec for messages from the child to the parent.
        private_fds: the file descriptors of this process that the child must close.

    Raises:
        OSError: the host has run out of processes, file descriptors or memory. No child was created.
    """
    parent_socket, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    parent = os.getpid()
    flush_output()  # Otherwise the child would write the buffered text again.
    try:
        pid = os.fork()
    except OSError:
        parent_socket.close()
        child_socket.close()
        raise
    if pid == 0:
        try:
            # Otherwise a process forked by the user's code would keep the channel open after the child exits.
            os.register_at_fork(after_in_child=child_socket.close)
            die_with_parent(parent)
            null = os.open(os.devnull, os.O_RDONLY)
            os.dup2(null, 0)  # only the agent may read the launcher's commands from standard input
            for fd in {null, parent_socket.fileno(), *private_fds}:
                os.closerange(fd, fd + 1)  # unlike os.close, this accepts descriptors that are already closed
            gc.freeze()  # the garbage collector would write to the shared pages, which copies them
            body(Channel(child_socket, to_child))
        except EOFError:
            pass
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)  # the child must never return into the parent's code
    child_socket.close()
    return Child(pid, Channel(parent_socket, from_child))


def collect_garbage() -> None:
    """Run the garbage collector before a fork, so that child processes do not inherit garbage.

    If modules were imported since the last call, the surviving objects are then excluded from future
    collections with ``gc.freeze``. Most of these objects belong to modules and never become garbage. With
    torch imported, scanning them would take 0.2 s in every collection.
    """
    gc.collect()
    _freeze_once(len(sys.modules))


@cache
def _freeze_once(module_count: int) -> None:
    """Exclude all existing objects from garbage collection, if modules were imported since the last call.

    ``module_count`` is the current number of imported modules. A repeated call with the same number does
    nothing.
    """
    gc.freeze()
