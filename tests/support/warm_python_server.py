"""A server that imports large libraries once, and then forks a process for each Python command.

    python -P warm_python_server.py serve SOCKET_DESCRIPTOR LIBRARY ...
    python -IS warm_python_server.py call SOCKET_PATH PYTHON_COMMAND ...

The caller stands in for the forked process. It passes on its streams, folder, variables and signals, and ends
with the same exit code. ``warm_python.py`` has the fixture. This file imports nothing of the project.
"""

import gc
import importlib
import json
import os
import runpy
import signal
import socket
import sys
import threading
from contextlib import suppress

MAX_REQUEST_BYTES = 200_000


def call(path, *command):
    """Let the server at ``path`` run ``command``, and exit as the command does."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(path)
        socket.send_fds(server, [json.dumps([command, os.getcwd(), dict(os.environ)]).encode()], [0, 1, 2])
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda number, _: server.send(bytes([number])))
        code = int(server.recv(16))
    if code < 0:
        with suppress(OSError):  # SIGKILL has no handler.
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    sys.exit(code)


def serve(descriptor, *libraries):
    """Import ``libraries``, and run the command of each caller in a new process."""
    for name in libraries:
        importlib.import_module(name)
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel then reaps the supervisors.
    with socket.socket(fileno=int(descriptor)) as listener:
        while True:
            caller, _ = listener.accept()
            if not os.fork():
                break
            caller.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    with caller:
        request, streams, _, _ = socket.recv_fds(caller, MAX_REQUEST_BYTES, 3)
        if pid := os.fork():
            supervise(pid, caller)
    run(*json.loads(request), streams)


def supervise(pid, caller):
    """Forward the signals of ``caller`` to process ``pid``, send back its exit code, and exit."""

    def forward_signals():
        with suppress(OSError):
            while number := caller.recv(1):
                os.kill(pid, number[0])
            os.killpg(pid, signal.SIGKILL)  # The caller was killed.

    threading.Thread(target=forward_signals, daemon=True).start()
    with suppress(OSError):
        caller.send(b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    os._exit(0)


def run(command, folder, variables, streams):
    """Turn this process into the Python ``command``, which names a script or has the option -m or -c."""
    os.setsid()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    for number, name in enumerate(["stdin", "stdout", "stderr"]):
        buffering = 1 if name == "stderr" else -1
        file = open(number, "w" if number else "r", buffering, encoding="utf-8", closefd=False)  # noqa: SIM115
        setattr(sys, name, file)
        setattr(sys, f"__{name}__", file)
    importlib.import_module("tempfile").tempdir = None
    importlib.import_module("numpy.random").seed()
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.seed()

    sys.path[:0] = map(os.path.abspath, filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep)))
    sys.modules.pop("sitecustomize", None)
    importlib.import_module("site").execsitecustomize()
    is_safe_path = command[1] == "-P"
    first, *arguments = command[1 + is_safe_path :]
    if not is_safe_path:
        sys.path.insert(0, {"-m": folder, "-c": ""}.get(first, os.path.dirname(os.path.abspath(first))))
    sys.orig_argv, sys.argv = command, [first, *arguments[first in ("-m", "-c") :]]
    main = sys.modules["__main__"] = type(sys)("__main__")
    if first == "-m":
        runpy._run_module_as_main(arguments[0])  # Python itself calls this function for -m.
    elif first == "-c":
        exec(arguments[0], vars(main))
    else:
        main.__file__ = os.path.abspath(first)
        with open(first, "rb") as script:
            code = compile(script.read(), main.__file__, "exec")
        exec(code, vars(main))


if __name__ == "__main__":
    {"call": call, "serve": serve}[sys.argv[1]](*sys.argv[2:])
