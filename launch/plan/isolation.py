"""Try the user's code in a process that is thrown away, so that nothing from a trial reaches a job."""

from __future__ import annotations

import pickle
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from importlib import import_module
from queue import SimpleQueue
from typing import Any, TypeVar

from threadpoolctl import threadpool_limits

from decentral.codec import Codec
from decentral.debugging.breakpoints import as_trial, find_breakpoint
from decentral.errors import ConfigError
from decentral.installed import is_users_module
from decentral.launch.experiment.pickling import deserialize, serialize
from decentral.launch.experiment.registry import IMPORT_FAILURES, custom_module_name
from decentral.launch.experiment.robust_rules import INSTALL_COMMANDS
from decentral.launch.experiment.schema import Arm
from decentral.launch.process.lifecycle import create_memory_file, flush_output
from decentral.launch.process.spawning import Exited, Parent, Printed, SpawnedChild
from decentral.launch.user_code import imports, opened_files
from decentral.system import CAN_FORK, CAN_FORK_AFTER_TORCH

T = TypeVar("T")


def run_isolated(arm: Arm, trial: Callable[[], T], *, needs_new_process: bool = False) -> T:
    """Return the result of ``trial``, which tries components of ``arm``. Both must be picklable.

    The trial runs in a fork. Where a fork is unsafe, jobs import the user's modules again, so the trial needs
    a new interpreter only if jobs may run in this process or get objects from its script, or with
    ``needs_new_process``.

    Raises:
        ConfigError: the trial has raised this error, or has crashed.
    """
    names = [name for name in arm.class_names if name not in (arm.data.name, arm.data.custom_model)]
    modules = {*filter(None, map(custom_module_name, names))} - {*INSTALL_COMMANDS}
    if not modules:
        return trial()
    from decentral.launch.process.torch_children import can_fork_torch  # imported late, as few jobs need it

    if CAN_FORK and ("torch" not in sys.modules or (CAN_FORK_AFTER_TORCH and can_fork_torch())):
        answer = _fork(trial)
    elif (
        needs_new_process
        or "__main__" in modules
        or (CAN_FORK_AFTER_TORCH and threading.active_count() > 1)
        or find_breakpoint()
    ):
        answer = _spawn(arm, trial)
    else:
        return trial()
    if not answer:
        raise ConfigError(
            f"a trial run of {', '.join(sorted(modules))} crashed; check this code and its memory"
        )
    result: T
    result, error, imported, reads = pickle.loads(answer)
    # The run must know which modules and files the code needs, to copy them to its folder and its hosts.
    for module in imported:
        with suppress(*IMPORT_FAILURES):
            import_module(module)
    opened_files.merge_records(*reads)
    if error is not None:
        raise error
    return result


def _answer(trial: Callable[[], object]) -> bytes:
    """Call ``trial``, and pickle its outcome together with the modules and files that it has loaded."""
    known = set(sys.modules)
    result: object = None
    error: ConfigError | None = None
    try:
        with as_trial():
            result = trial()
    except ConfigError as caught:
        error = caught
    flush_output()
    imported = [name for name in sys.modules.keys() - known if is_users_module(sys.modules[name])]
    return pickle.dumps((result, error, sorted(imported), opened_files.get_records()))


def _fork(trial: Callable[[], object]) -> bytes:
    """Return the answer of a forked process, or no bytes if it has crashed."""
    from decentral.launch.process.forking import fork

    def body(_: object) -> None:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # At Ctrl-C, the parent kills this process.
        # A fork lacks the thread pools of its parent, and would wait for them forever.
        threadpool_limits(1)
        if (torch := sys.modules.get("torch")) is not None:
            torch.set_num_threads(1)
        file.write(_answer(trial))
        file.flush()

    with open(create_memory_file(), "w+b") as file:
        child = fork(body, Codec[Any](Exited), Codec[Any](Exited))
        try:
            with suppress(EOFError):
                child.channel.receive()
        finally:
            child.kill_and_wait()
        file.seek(0)
        return file.read()


def _spawn(arm: Arm, trial: Callable[[], object]) -> bytes:
    """Return the answer of a new interpreter, or no bytes if it has crashed."""
    from decentral.launch.user_code.script_objects import dump_script_objects

    folders = [*map(str, imports.list_experiment_folders())]
    try:
        request = folders, dump_script_objects([arm]), serialize(trial)
    except Exception:  # Pickling the user's objects can raise anything. The executor later reports the cause.
        return _answer(trial)
    inbox = SimpleQueue[tuple[SpawnedChild, Any]]()
    with closing(SpawnedChild(f"{__name__}:serve_trial", inbox, {})) as child:
        child.send(request)
        while isinstance(message := inbox.get()[1], Printed):
            message.show()
    if message is None:
        return _answer(trial)
    return b"" if isinstance(message, Exited) else bytes(message)


def serve_trial(parent: Parent) -> None:
    """Run the trial that ``parent`` sends. The answer is None if this process cannot load the user's code."""
    from decentral.launch.user_code.script_module import install_script_objects, load_script_objects

    folders, script_objects, pickled = parent.receive()
    imports.add_folders(folders)
    try:
        install_script_objects(script_objects)
        load_script_objects()
        trial = deserialize(pickled)
    except IMPORT_FAILURES:
        parent.send(None)
    else:
        parent.send(_answer(trial))
