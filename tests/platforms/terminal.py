"""Run Python as a terminal does, and press Ctrl-C for each line on standard input.

    python terminal.py ARGUMENTS ...

Ctrl-C reaches the command and all its children, but not the caller. On Windows, it is a real console event.
This program exits with the command's exit code.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import threading

CTRL_C_EVENT = 0


def start(command: list[str]) -> subprocess.Popen[bytes]:
    """Start ``command`` in its own console or session. It gets Ctrl-C even if the caller ignores Ctrl-C."""
    streams = {"stdin": subprocess.DEVNULL, "stdout": sys.stdout, "stderr": sys.stderr}
    if sys.platform == "win32":
        ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
        return subprocess.Popen(command, creationflags=subprocess.CREATE_NO_WINDOW, **streams)
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    return subprocess.Popen(command, start_new_session=True, **streams)


def press_ctrl_c(pid: int) -> None:
    """Send Ctrl-C to every process in the console or session of process ``pid``."""
    if sys.platform == "win32":
        kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
        kernel32.FreeConsole()  # A process can send the event only to the console that it is attached to.
        if not (
            kernel32.AttachConsole(pid)
            and kernel32.SetConsoleCtrlHandler(None, True)
            and kernel32.GenerateConsoleCtrlEvent(CTRL_C_EVENT, 0)
        ):
            raise ctypes.WinError(ctypes.get_last_error())
    else:
        os.killpg(pid, signal.SIGINT)


def forward_keys(process: subprocess.Popen[bytes]) -> None:
    """Press Ctrl-C for each line on standard input. Kill the command when the input ends."""
    try:
        for _ in sys.stdin:
            press_ctrl_c(process.pid)
    finally:
        process.kill()


if __name__ == "__main__":
    child = start([sys.executable, *sys.argv[1:]])
    threading.Thread(target=forward_keys, args=[child], daemon=True).start()
    os._exit(child.wait())  # A normal exit would wait for the lock of standard input.
