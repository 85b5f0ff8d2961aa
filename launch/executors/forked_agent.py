"""Start this machine's agent (the process that runs its nodes) by forking the launcher.

Forking is faster than starting a new interpreter, because the launcher has already imported most modules.
"""

from __future__ import annotations

import gc
import os
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Mapping
from functools import partial
from typing import BinaryIO, NoReturn

from threadpoolctl import threadpool_limits

from decentral.launch.hosts.hosts import Host
from decentral.launch.hosts.remote import LocalStarter
from decentral.launch.process.lifecycle import die_with_parent
from decentral.system import HANGUP_SIGNAL, INTERRUPT_SIGNALS

_HANDLED_SIGNALS = {*INTERRUPT_SIGNALS, *filter(None, [HANGUP_SIGNAL])}


def can_fork() -> bool:
    """Return whether this process can safely fork the agent, which runs the nodes of this machine.

    There are three conditions:

    * The process has no other threads. Their locks would stay held in the child.
    * The process has not imported torch. Every node would inherit torch without needing it.
    * The process has standard output and standard error.
    """
    is_clean = threading.active_count() == 1 and "torch" not in sys.modules
    return is_clean and None not in (sys.__stdout__, sys.__stderr__)


class ForkingStarter(LocalStarter):
    """Starts the agent, which runs the nodes of this machine, by forking the current process.

    Forking takes half a second less CPU time than starting a new Python interpreter.
    """

    def start(self, host: Host, log: BinaryIO) -> subprocess.Popen[bytes]:
        """Fork the agent, which runs the nodes of this machine, and return its process.

        Call this method only if ``can_fork`` returns True.
        """
        for stream in filter(None, (sys.stdout, sys.stderr)):
            stream.flush()  # otherwise the agent would write the buffered output again
        become = partial(_become_agent, os.getpid(), self.agent_environment(host))
        # Block signals during the fork, so that the agent does not run the launcher's handlers.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _HANDLED_SIGNALS)
        try:
            with threadpool_limits(1):  # the limit that ``ENVIRONMENT`` sets for a new process
                return subprocess.Popen(
                    [sys.executable],  # never executed, because ``become`` does not return
                    preexec_fn=become,  # noqa: PLW1509  # the process has no other threads
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    start_new_session=True,
                    restore_signals=False,
                )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _become_agent(parent: int, variables: Mapping[str, str]) -> NoReturn:
    """Turn this forked child process into the agent, which runs the nodes of this machine.

    The child first resets the open files and signal handlers that it inherited, so that it resembles a newly
    started process. It also adds ``variables`` to its environment.
    """
    try:
        die_with_parent(parent)
        sys.stdout, sys.stderr = sys.__stdout__, sys.__stderr__
        # Redirect inherited descriptors to /dev/null instead of closing them. Launcher objects still refer to
        # their numbers, and would later close unrelated files that reuse those numbers.
        inherited = [int(name) for name in os.listdir("/proc/self/fd") if int(name) > 2]
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in inherited:
            if descriptor != null:  # ``null`` reuses the descriptor number that listdir had open
                os.dup2(null, descriptor, inheritable=False)
        for number in _HANDLED_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _HANDLED_SIGNALS)
        os.environ.update(variables)
        gc.freeze()
        gc.enable()  # ``subprocess`` disables garbage collection during the fork
        from decentral.launch.agent.agent import main  # in the child, so the launcher need not wait

        main()
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)
