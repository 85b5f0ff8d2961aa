"""Start child processes that run torch.

There is one rule: a process that may have started CUDA or autograd's device threads is never forked to run
torch. The child could not use a GPU, and could not call ``backward`` even on the CPU. If a GPU is visible,
even a backward pass on the CPU starts CUDA, so the agents hide the GPUs in a run without GPU jobs.

OpenMP's threads need no rule, because ``decentral.training.devices.threads`` ends them before every fork.
"""

from __future__ import annotations

import json
import os
import pickle
import socket
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

import decentral
from decentral.codec import Codec
from decentral.debugging.breakpoints import refuse_breakpoints
from decentral.launch.process.forking import Child, FromChildT, ToChildT, fork
from decentral.launch.process.lifecycle import create_memory_file
from decentral.launch.user_code.imports import add_folders
from decentral.launch.user_code.opened_files import watch_opened_files
from decentral.launch.user_code.pinned_sources import add_pins, pinned
from decentral.launch.user_code.script_module import get_script_objects, install_script_objects
from decentral.launch.user_code.user_modules import SEARCH_VARIABLE
from decentral.transport.channels import Channel

_START = (
    "import sys; sys.path.insert(0, sys.argv[1]); import decentral; del sys.path[0]; "
    "from decentral.launch.process.torch_children import run_spawned; run_spawned(int(sys.argv[2]))"
)
"""The program of a spawned child. It imports the parent's copy of decentral."""


def can_fork_torch() -> bool:
    """Return whether a fork of this process could run torch.

    If a GPU is visible, any backward pass starts CUDA, and so does a question such as ``is_available()`` in
    the user's code. torch does not reveal whether that has happened, so a visible GPU rules out a fork.
    """
    torch = sys.modules.get("torch")
    return torch is None or not torch.cuda.is_available()


def fork_or_spawn(
    forked: Callable[[Channel[ToChildT, FromChildT]], object],
    spawned: Callable[[Channel[ToChildT, FromChildT]], object],
    to_child: Codec[ToChildT],
    from_child: Codec[FromChildT],
    private_fds: Iterable[int],
    *,
    shared_fds: Sequence[int] = (),
) -> Child[FromChildT, ToChildT]:
    """Run ``forked`` in a fork if that is safe, and otherwise run ``spawned`` in a new interpreter.

    ``spawned`` is pickled, and the new interpreter inherits the file descriptors ``shared_fds``. The other
    arguments and the result are those of ``fork``.
    """
    if can_fork_torch():
        return fork(forked, to_child, from_child, private_fds)

    def replace_interpreter(channel: Channel[ToChildT, FromChildT]) -> NoReturn:
        file = create_memory_file()
        with open(file, "wb", closefd=False) as stream:
            pickle.dump((spawned, channel.fileno(), to_child, pinned, get_script_objects(), sys.argv), stream)
        for descriptor in (file, channel.fileno(), *shared_fds):
            os.set_inheritable(descriptor, True)
        import_root = str(Path(decentral.__file__).parents[1])
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
        os.execv(sys.executable, [sys.executable, "-P", "-c", _START, import_root, str(file)])

    return fork(replace_interpreter, to_child, from_child, private_fds)


def run_spawned(file: int) -> NoReturn:
    """Run the function that ``fork_or_spawn`` has pickled into ``file``, in the environment of an agent."""
    with open(file, "rb") as stream:
        stream.seek(0)
        body, descriptor, codec, sources, script_objects, sys.argv[:] = pickle.load(stream)
    watch_opened_files()
    add_folders(json.loads(os.environ.get(SEARCH_VARIABLE, "[]")))
    add_pins(sources)
    install_script_objects(script_objects)
    # A process that the user's code starts must not keep the channel open after this process exits.
    parent = socket.socket(fileno=descriptor)
    parent.set_inheritable(False)
    os.register_at_fork(after_in_child=parent.close)
    with suppress(EOFError), refuse_breakpoints():
        body(Channel[Any, Any](parent, codec))
    os._exit(1)
