"""A simulated macOS: a Linux Python in which decentral's own code misses what macOS does not have.

Put this folder on ``PYTHONPATH``. Python then loads this file at start-up, also in child processes. Other
packages are Linux builds, so they still see Linux. README.md in the parent folder lists what the simulation
cannot show.

To make a child process real Linux again, for example a fake ssh host, set ``DECENTRAL_SIMULATED_MACOS=off``
in its environment.
"""

import errno
import fcntl
import importlib.util
import mmap
import multiprocessing.context
import os
import platform
import resource
import select
import signal
import socket
import subprocess
import sys
import sysconfig
import time

SWITCH = "DECENTRAL_SIMULATED_MACOS"
DEFAULT_OPEN_FILES = 256
MAX_OPEN_FILES = 10240
"""``OPEN_MAX``, the highest soft limit that every version of macOS accepts."""
MAX_SOCKET_PATH = 103
LINUX_FOLDERS = ("/proc/", "/sys/", "/dev/shm/")

# The prefixes of the names that each module has only on Linux.
LINUX_NAMES = {
    os: "sched_getaffinity sched_setaffinity sched_getscheduler sched_setscheduler SCHED_BATCH SCHED_IDLE "
    "eventfd EFD_ memfd MFD_ pidfd P_PIDFD waitid pipe2 fdatasync posix_fadvise posix_fallocate splice "
    "copy_file_range getrandom getxattr setxattr listxattr O_TMPFILE O_PATH O_NOATIME unshare setns",
    fcntl: "F_GETPIPE_SZ F_SETPIPE_SZ F_ADD_SEALS F_SEAL_",
    mmap: "MAP_POPULATE MADV_HUGEPAGE MADV_DONTFORK MADV_REMOVE",
    resource: "prlimit RUSAGE_THREAD",
    select: "epoll EPOLL POLLRDHUP",
    signal: "sigwaitinfo sigtimedwait pidfd_send_signal SIGRT SIGPWR",
    socket: "SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK",
    time: "CLOCK_BOOTTIME",
}
LINUX_PSUTIL_NAMES = "sensors_temperatures sensors_fans PROCFS_PATH RLIM IOPRIO_"
LINUX_PROCESS_METHODS = ("cpu_affinity", "cpu_num", "io_counters", "ionice", "memory_maps", "rlimit")

# This is source text, because it is also passed to children that do not load this file (``python -I -c``).
HIDE_C_FUNCTIONS = """\
def _hide_c_functions(event, arguments):
    if event == "ctypes.dlsym" and arguments[1] in ("prctl", "memfd_create", "malloc_trim", "mallopt"):
        raise AttributeError(f"dlsym(RTLD_DEFAULT, {arguments[1]}): symbol not found")
__import__("sys").addaudithook(_hide_c_functions)
"""
MISSING = object()


def get_package(frame):
    """Return the name of the top-level package whose code runs in ``frame``."""
    return (frame.f_globals.get("__package__") or frame.f_globals.get("__name__") or "").partition(".")[0]


def is_called_by_decentral():
    """Return whether decentral made the current call, either directly or through the standard library."""
    frame = sys._getframe(1)
    while frame and (get_package(frame) in sys.stdlib_module_names or frame.f_globals is globals()):
        frame = frame.f_back
    return frame is not None and get_package(frame) == "decentral"


def make_property(name, get_real, simulated):
    """Return a property that gives ``simulated`` to decentral and the real value to all other code."""

    def get(owner):
        if get_package(sys._getframe(1)) != "decentral":
            return get_real(owner)
        if simulated is MISSING:
            raise AttributeError(f"{name} does not exist on macOS")
        return simulated

    return property(get, lambda owner, value: vars(owner).update({name: value}))


def disguise(module, missing="", **replacements):
    """Hide the names that start with a word of ``missing`` from decentral, and replace other names."""
    hidden = {name: MISSING for name in vars(module) if name.startswith(tuple(missing.split()))}
    properties = {
        name: make_property(name, lambda owner, name=name: vars(owner)[name], simulated)
        for name, simulated in (hidden | replacements).items()
    }
    # Without __getattr__, Python 3.14 optimizes repeated reads of a module's name and skips the property.
    properties["__getattr__"] = type(module).__getattribute__
    module.__class__ = type("module", (type(module),), properties)


def disguise_psutil():
    """Hide the functions and methods that psutil does not have on macOS."""
    import psutil

    disguise(psutil, LINUX_PSUTIL_NAMES, LINUX=False, MACOS=True, OSX=True)
    for name in LINUX_PROCESS_METHODS:
        if method := getattr(psutil.Process, name, None):
            setattr(psutil.Process, name, make_property(name, method.__get__, MISSING))


def get_limit(kind):
    """Return a resource limit. On macOS, the hard limit of open files is unlimited."""
    soft, hard = resource.getrlimit(kind)
    return soft, (resource.RLIM_INFINITY if kind == resource.RLIMIT_NOFILE else hard)


def set_limit(kind, limits):
    """Set a resource limit. macOS refuses a soft limit of open files that is unlimited or very high."""
    if kind == resource.RLIMIT_NOFILE:
        if not 0 <= limits[0] <= MAX_OPEN_FILES:
            raise ValueError("current limit exceeds maximum limit")
        hard = resource.getrlimit(kind)[1]
        limits = (min(limits[0], hard), hard)
    resource.setrlimit(kind, limits)


def refuse_linux_path(path):
    """Raise FileNotFoundError if decentral uses a path that exists only on Linux."""
    is_linux_path = isinstance(path, str | bytes | os.PathLike) and f"{os.fsdecode(path)}/".startswith(
        LINUX_FOLDERS
    )
    if is_linux_path and is_called_by_decentral():
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)


def refuse_linux_calls(event, arguments):
    """Raise the error that an audited call would cause on macOS."""
    if event in ("open", "os.listdir", "os.scandir"):
        refuse_linux_path(arguments[0])
    elif event in ("os.fork", "os.forkpty") and is_called_by_decentral():
        raise RuntimeError("decentral must not fork on macOS, where system libraries crash in the child")
    elif event == "ctypes.dlopen" and str(arguments[0]).startswith("libc.so") and is_called_by_decentral():
        raise OSError(f"dlopen({arguments[0]}): no such file")
    elif event == "socket.__new__" and arguments[1:3] == (socket.AF_UNIX, socket.SOCK_SEQPACKET):
        raise OSError(errno.EPROTONOSUPPORT, os.strerror(errno.EPROTONOSUPPORT))
    elif event == "socket.bind" and isinstance(arguments[1], str | bytes):
        address = os.fsencode(arguments[1])
        if address.startswith(b"\0"):
            raise FileNotFoundError(errno.ENOENT, "macOS has no abstract sockets")
        if len(address) > MAX_SOCKET_PATH:
            raise OSError("AF_UNIX path too long")


def hide_linux_folders_from_stat():
    """Make ``Path.exists`` and similar functions miss the Linux folders. They raise no audit event."""
    real_stat = os.stat

    def stat(path, **options):
        refuse_linux_path(path)
        return real_stat(path, **options)

    for supporters in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        supporters.add(stat)
    os.stat = stat


def hide_c_functions():
    """Hide the C functions of Linux in this process, and in children that run ``python -I ... -c``."""
    exec(HIDE_C_FUNCTIONS, {})
    real_init = subprocess.Popen.__init__

    def init(self, args, *positional, **options):
        if isinstance(args, list | tuple) and args[0] == sys.executable and "-c" in args[2:4]:
            code = args.index("-c") + 1
            if "-I" in args[:code] and "__future__" not in args[code]:
                args = [*args[:code], HIDE_C_FUNCTIONS + args[code], *args[code + 1 :]]
        real_init(self, args, *positional, **options)

    subprocess.Popen.__init__ = init


def simulate_macos():
    """Turn this process into the simulated macOS."""
    if SWITCH not in os.environ:  # Children inherit the limit, which their parent may have raised.
        set_limit(resource.RLIMIT_NOFILE, (DEFAULT_OPEN_FILES, resource.RLIM_INFINITY))
        os.environ[SWITCH] = "on"
    for module, names in LINUX_NAMES.items():
        disguise(module, names)
    disguise(sys, platform="darwin")
    disguise(resource, getrlimit=get_limit, setrlimit=set_limit)
    disguise(sysconfig, get_platform=lambda: f"macosx-14.0-{platform.machine()}")
    disguise(
        platform,
        system=lambda: "Darwin",
        release=lambda: "23.5.0",
        mac_ver=lambda: ("14.5", ("", "", ""), platform.machine()),
        libc_ver=lambda: ("", ""),
    )
    if importlib.util.find_spec("psutil"):  # A Python that only creates a virtual environment has none.
        disguise_psutil()
    # Unlike set_start_method, this leaves a program free to choose another method.
    multiprocessing.context._default_context._default_context = multiprocessing.get_context("spawn")
    hide_linux_folders_from_stat()
    hide_c_functions()
    sys.addaudithook(refuse_linux_calls)


if os.environ.get(SWITCH) != "off":
    simulate_macos()
