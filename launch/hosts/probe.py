"""The probe: a small program that inspects a host and prepares it for a run.

The launcher sends the source of this file to hosts that may not have decentral (see ``remote.py``). The file
may therefore import only the standard library and ``decentral.host``. Hosts run Linux.

The probe answers requests from the launcher, each of which is one line of JSON (see ``main``). Only the
requests ``use``, ``prune``, ``receive``, ``precompile`` and ``install`` change files on the host. After the
request ``become``, the same process continues as the agent, which runs the nodes of the host.
"""

from __future__ import annotations

import getpass
import importlib.metadata
import importlib.util
import json
import os
import platform
import re
import runpy
import select
import shutil
import signal
import stat
import subprocess
import sys
import sysconfig
import threading
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any

from decentral.host.facts import (
    collect_facts,
    find_existing_folder,
    installed_versions,
    try_writing,
)
from decentral.host.file_checks import (
    COPY_CHUNK_BYTES,
    FileEntry,
    absolute_path,
    count_missing_bytes,
    folder_identity,
    has_version,
    hash_files,
    is_up_to_date,
)
from decentral.host.link_speed import listen, measure
from decentral.host.ownership import (
    OWNER_FILE,
    READY_FILE,
    can_claim,
    claim_folder,
    is_owned,
    remove_if_owned,
)
from decentral.host.permissions import check_permissions
from decentral.host.sent_data import SENT_DATA_PREFIX, check_copy, hold_copy, list_versions_in_use

ANSWER_PREFIX = "decentral-probe "
"""The prefix of every answer. It distinguishes answers from the text that a login shell may print."""
KEEP_UNUSED_S = 30 * 86400
"""Copied code, packages and datasets are deleted after they have not been used for this long."""


_PARTIAL_PREFIX = ".decentral-partial-"
"""The beginning of a file's name until the file has arrived completely."""


def greet(request: dict[str, Any]) -> dict[str, Any]:
    """Return an empty answer, which shows that the login has worked."""
    return {}


def look(request: dict[str, Any]) -> dict[str, Any]:
    """Return everything that the launcher needs to know about this host before a run.

    This operation changes nothing on the host. ``request`` comes from ``Software.look_request``.
    """
    folder = absolute_path(request["folder"])

    def has_code(files: Mapping[str, Iterable[str]]) -> bool:
        try:
            trusted = request["shared"] or all(os.stat(root).st_uid in (0, os.geteuid()) for root in files)
            return trusted and hash_files(files) == request["hash"]
        except OSError:
            return False

    def sees_project() -> bool:
        """Return whether the user's folders and named files on this host are those of the launcher."""
        try:
            owners = {os.stat(root).st_uid for root in request["module_folders"]}
            is_current = (has_version(os.stat(path), *each) for path, each in request["named"].items())
            return (request["shared"] or owners <= {0, os.geteuid()}) and all(is_current)
        except OSError:
            return False

    data = {name: absolute_path(name) for name in request["data"] if os.path.isdir(absolute_path(name))}
    default_data = os.environ.get("DECENTRAL_DATA") or absolute_path(
        os.path.join(os.environ.get("XDG_DATA_HOME") or "~/.local/share", "decentral")
    )
    unwritable = None
    try:
        try_writing(find_existing_folder(folder))
    except OSError as error:
        unwritable = error.strerror or str(error)
    try:
        user = getpass.getuser()
    except (KeyError, OSError):  # the user ID has no name
        user = str(os.getuid())
    permissions = check_permissions(folder)
    copies = _list_copies(folder)
    return {
        **collect_facts(Path(folder)),
        "user": user,
        "soabi": str(sysconfig.get_config_var("SOABI")),
        "libc": platform.libc_ver()[1],
        "packages": installed_versions(request["packages"]),
        "modules": [name for name in request["modules"] if importlib.util.find_spec(name) is not None],
        "markers": _describe_python(),
        "folder": folder,
        "unsafe": permissions.problem,
        "permission_warning": permissions.warning,
        "unwritable": unwritable,
        "sees_code": has_code(request["files"]) and sees_project(),
        "has_code": has_code({f"{folder}/{request['code_name']}": chain(*request["files"].values())}),
        "environments": [path.name for path in copies if os.path.exists(path / READY_FILE)],
        "not_owned": [path.name for path in copies if not can_claim(path)],
        "data_in_use": {
            path.name: list_versions_in_use(path) for path in copies if path.name.startswith(SENT_DATA_PREFIX)
        },
        "cpu_index": _has_cpu_index(),
        "data": data,
        "missing_data": {
            path: [name for name in request["data_files"] if not Path(path or default_data, name).exists()]
            for path in ("", *data.values())
        },
        "source": None if request["source"] is None else folder_identity(request["source"]),
        "datasets": {name: _find_dataset(**query) for name, query in request["datasets"].items()},
        "missing_paths": [path for path in request["paths"] if not os.path.exists(path)],
        "missing_folders": [name for name in request["folders"] if not os.path.isdir(absolute_path(name))],
    }


def _find_dataset(folders: Sequence[str], copy: str, parts: Sequence[Sequence[Any]]) -> tuple[str, int]:
    """Return the first of ``folders`` that has a dataset, or else ``copy``, and the bytes that it lacks."""
    own_folders = [os.path.expandvars(name) for name in ("$DECENTRAL_DATA", "$XDG_DATA_HOME/decentral")]
    for folder in map(absolute_path, (*folders, *own_folders)):
        if not count_missing_bytes(folder, parts):
            return folder, 0
    return absolute_path(copy), count_missing_bytes(absolute_path(copy), parts)


def _list_copies(folder: str) -> list[Path]:
    """Return the paths in ``folder`` that are named like the copies of a run, whoever created them."""
    names = os.listdir(folder) if os.path.isdir(folder) and os.access(folder, os.R_OK) else []
    prefixes = "code-", "env-", "dataset-", SENT_DATA_PREFIX
    return [Path(folder, name) for name in names if name.startswith(prefixes)]


def _has_cpu_index() -> bool:
    """Return whether pip's settings name a source of torch's CPU build, such as ``.../whl/cpu``.

    The settings are read directly, because this Python may not have pip.
    """
    settings = [os.environ.get(f"PIP_{name}", "") for name in ("INDEX_URL", "EXTRA_INDEX_URL", "FIND_LINKS")]
    user_folder = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    files = [f"{folder}/pip.conf" for folder in ("/etc", "/etc/xdg/pip", "~/.pip", f"{user_folder}/pip")]
    for file in (*files, os.environ.get("PIP_CONFIG_FILE", os.devnull)):
        with suppress(OSError):
            settings += Path(absolute_path(file)).read_text(encoding="utf-8", errors="replace").splitlines()
    return any(re.match(r"[^#;]*\bcpu\b", setting) for setting in settings)


def _describe_python() -> dict[str, str]:
    """Return the values that conditions on a package's dependencies can test on this host (PEP 508)."""
    return {
        "implementation_name": sys.implementation.name,
        "implementation_version": ".".join(map(str, sys.implementation.version[:3])),
        "os_name": os.name,
        "platform_machine": platform.machine(),
        "platform_python_implementation": platform.python_implementation(),
        "platform_release": platform.release(),
        "platform_system": platform.system(),
        "platform_version": platform.version(),
        "python_full_version": platform.python_version().rstrip("+"),
        "python_version": ".".join(platform.python_version_tuple()[:2]),
        "sys_platform": sys.platform,
    }


def list_packages(request: dict[str, Any]) -> dict[str, Any]:
    """Return the ``names`` of the packages that are installed in ``request["folder"]``."""
    return {"names": [package.name for package in importlib.metadata.distributions(path=[request["folder"]])]}


def use(request: dict[str, Any]) -> dict[str, Any]:
    """Mark the folders that a run needs as recently used, and delete old copies of code and packages.

    ``request`` has these keys:

    * ``folder``: the folder in which decentral stores files on this host.
    * ``used``: the folders to mark.
    * ``fill``: whether files are about to be copied into ``folder``. If so, ``folder`` is created and locked
      until this process ends, so that two runs do not write to it at once.
    * ``targets``: the folders that are about to be filled, if any. See ``claim_folder``.
    * ``private``: the ``targets`` that get the user's own files, and that other users must not enter.
    * ``create``: further folders to create inside the copies.
    * ``sent_data``: the folder and the version of the copy for ``--send-data``, if any. Without ``fill``,
      this process holds that copy until it ends.

    Returns:
        A dictionary whose key ``locked`` says whether ``folder`` was locked. Some file systems have no locks.
    """
    folder = request["folder"]
    locked = False
    if request["fill"]:
        import fcntl  # Windows does not have this module

        os.umask(os.umask(0o077) | 0o022)  # other users must not be able to change the copies
        os.makedirs(folder, mode=0o700, exist_ok=True)
        lock = os.open(os.path.join(folder, ".lock"), os.O_CREAT | os.O_RDWR, 0o600)
        with suppress(OSError):
            fcntl.flock(lock, fcntl.LOCK_EX)
            locked = True
    if request.get("sent_data"):
        copy, version = request["sent_data"]
        (check_copy if request["fill"] else hold_copy)(copy, version)
    for target in request.get("targets", ()):
        claim_folder(target)
        if locked:  # otherwise, another run may still be writing these files
            for leftover in Path(target).glob(f"{_PARTIAL_PREFIX}*"):
                leftover.unlink()
    for target in request.get("private", ()):
        os.chmod(target, 0o700)
    for path in request.get("create", ()):
        os.makedirs(path, exist_ok=True)
    for path in request["used"]:
        if path.startswith(folder):
            with suppress(OSError):  # the folder does not exist yet, or is read-only
                os.utime(path)
    with suppress(OSError):  # The folder's time is then the present on the clock of its file server.
        os.utime(folder)
    for path in _list_copies(folder):
        is_used = any(Path(used).is_relative_to(path) for used in request["used"])
        with suppress(FileNotFoundError):  # another host has deleted it
            if not is_used and os.stat(folder).st_mtime - path.lstat().st_mtime > KEEP_UNUSED_S:
                remove_if_owned(path)
    return {"locked": locked}


def compare(request: dict[str, Any]) -> dict[str, Any]:
    """Return the indexes of the ``request["files"]`` that are missing or different in ``request["folder"]``.

    Each file is given as the fields of a ``FileEntry``.
    """
    entries = (FileEntry(*fields) for fields in request["files"])
    matches = (is_up_to_date(os.path.join(request["folder"], entry.name), entry) for entry in entries)
    return {"different": [index for index, match in enumerate(matches) if not match]}


def prune(request: dict[str, Any]) -> dict[str, Any]:
    """Delete everything in the copy ``request["folder"]`` that is not in ``request["kept"]``.

    ``kept`` maps each relative path to its file type. A ``use`` request must have claimed the folder.
    Nothing is deleted while a run uses the copy, because its jobs may have written files there.
    """
    folder, kept = request["folder"], request["kept"] | {OWNER_FILE: stat.S_IFREG}
    if list_versions_in_use(folder):
        return {}
    for parent, folders, files in os.walk(folder, topdown=False) if is_owned(folder) else ():
        for path in (os.path.join(parent, name) for name in (*files, *folders)):
            if kept.get(os.path.relpath(path, folder)) != (kind := stat.S_IFMT(os.lstat(path).st_mode)):
                (os.rmdir if kind == stat.S_IFDIR else os.unlink)(path)
    return {}


def receive(request: dict[str, Any]) -> dict[str, Any]:
    """Create the ``request["files"]`` in ``request["folder"]``, reading their content from standard input.

    Each file is given as the fields of a ``FileEntry``. A file gets its name only when it is complete.
    Existing files are replaced, so a ``use`` request must have claimed the folder.
    """
    partial = os.path.join(request["folder"], _PARTIAL_PREFIX + os.urandom(8).hex())
    parent = None
    for entry in (FileEntry(*fields) for fields in request["files"]):
        path = os.path.join(request["folder"], entry.name)
        if parent != (parent := os.path.dirname(path)):
            os.makedirs(parent, exist_ok=True)
        if stat.S_ISREG(entry.mode):
            _receive_file(path, entry, partial)
            continue
        with suppress(FileNotFoundError):
            os.unlink(path)
        if entry.link is None:
            os.mkdir(path)
        else:
            os.symlink(entry.link, path)
    return {}


def _receive_file(path: str, entry: FileEntry, partial: str) -> None:
    try:
        with open(partial, "xb") as file:
            remaining = entry.size
            while remaining:
                if not (chunk := sys.stdin.buffer.read(min(remaining, COPY_CHUNK_BYTES))):
                    raise OSError(0, "The launcher has disconnected")
                remaining -= file.write(chunk)
        os.chmod(partial, entry.mode & 0o755)
        os.utime(partial, ns=(entry.mtime_ns, entry.mtime_ns))
        os.replace(partial, path)
    except OSError as error:
        with suppress(OSError):
            os.unlink(partial)
        raise OSError(error.errno, error.strerror, path) from error


def precompile(request: dict[str, Any]) -> dict[str, Any]:
    """Compile the modules in ``request["folder"]`` to bytecode.

    This cuts a third off the start-up time of the agent, the process that runs the host's nodes. Python
    checks this bytecode against a hash of the source, so an edited module never runs in its old version.
    """
    import compileall  # few requests need it
    from py_compile import PycInvalidationMode

    compileall.compile_dir(request["folder"], quiet=2, invalidation_mode=PycInvalidationMode.CHECKED_HASH)
    return {}


_IMPORT_STEP = "importing what was installed (set python = ... for this host to one that has the packages)"


def install(request: dict[str, Any]) -> dict[str, Any]:
    """Install packages into a folder, check that they can be imported, and mark the folder ready.

    ``request`` has these keys:

    * ``folder``: the target folder.
    * ``requirements``: what pip installs. It is empty if the packages were already copied into the folder.
    * ``constraints``: the text of pip's constraints file.
    * ``wheels``: wheel files to unpack into the folder. The folder that holds them is deleted afterwards.
    * ``skip``: a regular expression for the files in these wheels that are not needed.
    * ``check``: the source of a Python program that tries the imports.
    * ``search``: the ``PYTHONPATH`` for that program.

    Returns:
        An empty dictionary on success. If pip could not install the packages, the key ``pip_failed`` holds
            its output. If the imports failed, the key ``failed`` names that step, and ``said`` holds its
            output.
    """
    folder = request["folder"]
    ready = os.path.join(folder, READY_FILE)
    if request["requirements"] and not os.path.exists(ready) and (failure := _run_pip(request)):
        return {"pip_failed": failure}
    if request["wheels"]:
        _unpack_wheels(request["wheels"], folder, request["skip"])
    search = {"PYTHONPATH": request["search"], "PYTHONDONTWRITEBYTECODE": "1"}
    if failure := _run_command([sys.executable, "-P", "-c", request["check"]], search):
        return {"failed": _IMPORT_STEP, "said": failure}
    Path(ready).touch()
    return {}


def _run_pip(request: dict[str, Any]) -> str | None:
    """Run pip for an ``install`` request, and return its last output if it fails, or None if it succeeds."""
    folder = request["folder"]
    pip = os.path.join(folder, ".pip")
    try:
        if failure := _run_command([sys.executable, "-I", "-m", "venv", "--clear", pip]):
            return failure
        constraints = os.path.join(pip, "constraints.txt")
        Path(constraints).write_text(request["constraints"], encoding="utf-8")
        command = [f"{pip}/bin/python", "-I", "-m", "pip", "install", "--no-input", "--quiet", "--upgrade"]
        command += ["--disable-pip-version-check", "--target", folder, "--constraint", constraints]
        return _run_command([*command, *request["requirements"]])
    finally:
        shutil.rmtree(pip, ignore_errors=True)


def _unpack_wheels(wheels: Sequence[str], folder: str, skip: str) -> None:
    """Install ``wheels`` into ``folder`` without pip, which this host may lack, and delete them.

    Scripts are left out, and so are the files whose paths match the regular expression ``skip``.
    """
    import compileall  # few requests need them
    import zipfile

    for wheel in wheels:
        with zipfile.ZipFile(wheel) as archive:
            for member in archive.infolist():
                member.filename = re.sub(r"^[^/]+\.data/(purelib|platlib)/", "", member.filename)
                if member.filename and not re.match(rf"[^/]+\.data/|{skip}", member.filename):
                    path = archive.extract(member, folder)
                    if member.external_attr >> 16 & 0o100:
                        os.chmod(path, 0o755)
    shutil.rmtree(os.path.dirname(wheels[0]))
    compileall.compile_dir(folder, quiet=2)


def _run_command(command: list[str], extra_environment: Mapping[str, str] | None = None) -> str | None:
    """Run ``command``, and return the last lines of its output if it fails, or None if it succeeds."""
    result = subprocess.run(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={**os.environ, **(extra_environment or {})},
        check=False,
    )
    last_lines = result.stdout.decode(errors="replace").strip().splitlines()[-6:]
    return "\n".join(last_lines) or f"exit code {result.returncode}" if result.returncode else None


def check_gpus(request: dict[str, Any]) -> dict[str, Any]:
    """Run ``gpu_check.py`` from the folder ``code``, and return its ``gpus``."""
    # Python's shutdown can abort the process while one of autograd's device threads is still active.
    program = (
        "import json, os, sys; sys.path.insert(0, sys.argv[1]); import decentral; del sys.path[0]; "
        "from decentral.launch.hosts.gpu_check import check_gpus; "
        "print(json.dumps(check_gpus()), flush=True); os._exit(0)"
    )
    search = request["environment"]["PYTHONPATH"], *sys.path  # the search path that the agent would have
    result = subprocess.run(
        [sys.executable, "-P", "-c", program, request["code"]],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        env={**os.environ, **request["environment"], "PYTHONPATH": os.pathsep.join(filter(None, search))},
        check=False,
    )
    if result.returncode:
        last_line = result.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        return {"failed": "the check of the GPUs", "said": last_line or f"exit code {result.returncode}"}
    return {"gpus": json.loads(result.stdout.splitlines()[-1])}


def become(request: dict[str, Any]) -> dict[str, Any]:
    """Prepare this process to continue as the agent, which runs the nodes of this host.

    This sets the environment variables and the working folder in ``request``, and extends ``sys.path``.
    ``main`` starts the agent afterwards.
    """
    if os.path.isdir(request.get("folder") or ""):  # A shared disk need not include the working folder.
        os.chdir(request["folder"])
    os.environ.update(request["environment"])
    sys.path[:0] = filter(None, os.environ["PYTHONPATH"].split(":"))
    sys.dont_write_bytecode = True
    return {}


def _exit_on_disconnect(cancel_fd: int) -> None:
    """Kill this process and its process group as soon as the launcher closes our standard input.

    This function blocks while it waits. Closing the pipe ``cancel_fd`` makes it return without killing
    anything.
    """
    poller = select.poll()
    poller.register(0, select.POLLRDHUP)
    poller.register(cancel_fd, select.POLLIN)
    if 0 in dict(poller.poll()):
        os.killpg(0, signal.SIGKILL)


def main() -> None:
    """Answer the launcher's requests from standard input until the input ends.

    Each request is a line of JSON whose key ``do`` names a function of this module. After a ``become``
    request, this process goes on to run the agent, the program that runs the host's nodes. This saves a
    second login and Python start-up.

    Start this program in its own process group, because it kills the group when the launcher disconnects.
    """
    cancel_read_fd, cancel_write_fd = os.pipe()
    watchdog = threading.Thread(target=_exit_on_disconnect, args=[cancel_read_fd], daemon=True)
    watchdog.start()
    operations = {
        operation.__name__: operation
        for operation in (
            greet,
            look,
            list_packages,
            use,
            compare,
            prune,
            receive,
            precompile,
            install,
            check_gpus,
            listen,
            measure,
            become,
        )
    }
    print(flush=True)  # finish a line that a login shell may have left open
    for line in sys.stdin.buffer:
        request = json.loads(line)
        try:
            answer = operations[request["do"]](request)
        except OSError as error:
            answer = {"failed": request["do"], "said": f"{error.filename}: {error.strerror}"}
        print(f"{ANSWER_PREFIX}{json.dumps(answer)}", flush=True)
        if request["do"] == "receive" and answer:
            return  # the rest of the input is file content
        # The launcher sends one byte once it has read the answer, so the agent's output cannot end up in the
        # launcher's read buffer.
        if "program" in request and os.read(0, 1):
            os.close(cancel_write_fd)
            watchdog.join()  # a process that forks must have no other thread
            os.close(cancel_read_fd)
            runpy.run_path(request["program"], run_name="__main__")
