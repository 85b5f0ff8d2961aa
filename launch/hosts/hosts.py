"""The hosts of a run, and how to list and reach them: a hosts file with ssh, Slurm or Ray."""

from __future__ import annotations

import atexit
import json
import os
import re
import select
import shlex
import subprocess
import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from importlib.util import find_spec
from ipaddress import ip_address
from itertools import islice, product
from math import ceil
from pathlib import Path
from typing import Annotated, Any

from pydantic import AfterValidator, Field, InstanceOf, model_validator

from decentral.errors import ConfigError, PreflightError, format_problem, format_toml_value
from decentral.launch.experiment.document import parse_config_text, read_config_text
from decentral.launch.experiment.schema import MAX_NAME_LENGTH, NodeNumbers, Settings, validation_error
from decentral.launch.experiment.validation import validate_table
from decentral.launch.hosts.limits import MEMORY_FORMAT, parse_memory
from decentral.launch.hosts.ray_channel import SOCKET_VARIABLE
from decentral.system import CAN_RUN_AGENT, SYSTEM_NAME

DEFAULT_FOLDER = "~/.cache/decentral"
"""The folder in which decentral stores files on a host that does not set ``folder``."""
SSH_ONLY_KEYS = ("address", "user", "port", "ssh_options", "python")
"""The keys that a local host must not set, because its agent is a child process with the launcher's Python.
"""
_LOWEST_PORT, _HIGHEST_PORT = 1024, 65535

NAME = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{MAX_NAME_LENGTH - 1}}}")
Name = Annotated[str, Field(pattern=f"^{NAME.pattern}$", examples=["gpu1"])]
Text = Annotated[str, Field(pattern=r"^[^\x00\n\r]+$")]
SshWord = Annotated[str, Field(pattern="^[A-Za-z0-9._:%@+][A-Za-z0-9._:%@+-]*$", examples=["gpu1.lab"])]
"""A user name or address that ssh cannot mistake for an option, and that is safe in ~/.ssh/config commands.
"""


def _validate_bind(text: str) -> str:
    try:
        address = ip_address(text)
    except ValueError:
        address = None
    if address is None or address.is_unspecified or address.is_multicast:
        expected = "must be one IP address, because sockets never listen on all interfaces"
        raise validation_error(
            expected, "write the address at which other hosts reach this host, such as 10.0.0.11"
        )
    return text


def _validate_ports(text: str) -> str:
    match = re.fullmatch(r"(\d{1,5})-(\d{1,5})", text)
    if match is None or not _LOWEST_PORT <= int(match[1]) <= int(match[2]) <= _HIGHEST_PORT:
        expected = f"must be a range of ports between {_LOWEST_PORT} and {_HIGHEST_PORT}"
        raise validation_error(expected, 'write for example ports = "20000-20999"')
    return text


def _validate_memory(text: str) -> str:
    if parse_memory(text) is None:
        raise validation_error(f"must be {MEMORY_FORMAT}", 'write for example memory = "64GB"')
    return text


def _validate_variable(text: str) -> str:
    if not (text.isidentifier() and text.isascii()):
        advice = "write only the name, and set the value in the shell that starts the run"
        raise validation_error("must be the name of an environment variable", advice)
    return text


class Defaults(Settings):
    """The settings that several hosts can share in ``[defaults]``. See docs/reference/hosts-file.md."""

    user: Annotated[SshWord | None, Field(examples=["alice"])] = None
    port: Annotated[int, Field(ge=1, le=_HIGHEST_PORT, examples=[22])] | None = None
    python: Text | None = None
    cores: Annotated[int, Field(ge=1, le=100_000, examples=[8])] | None = None
    memory: Annotated[str, Field(examples=["64GB"]), AfterValidator(_validate_memory)] | None = None
    share: Annotated[float, Field(ge=0, le=1e6)] = 1.0
    folder: Annotated[Text | None, Field(examples=[DEFAULT_FOLDER])] = None
    data: Text | None = None
    ports: Annotated[str, Field(examples=["20000-20999"]), AfterValidator(_validate_ports)] | None = None
    ssh_options: Annotated[tuple[Text, ...], Field(strict=False)] = ()
    environment: Annotated[
        tuple[Annotated[str, AfterValidator(_validate_variable)], ...],
        Field(strict=False, examples=[("HF_TOKEN",)]),
    ] = ()


class Host(Defaults):
    """The settings of one host, as in a ``[[host]]`` table of a hosts file.

    ``local`` marks the launcher's own machine, which is used directly instead of through ssh.
    """

    name: Name
    address: SshWord | None = None
    bind: Annotated[str, Field(examples=["10.0.0.11"]), AfterValidator(_validate_bind)] | None = None
    nodes: Annotated[NodeNumbers, Field(min_length=1, examples=[(0, 1, 2)])] | None = None
    regions: Annotated[tuple[Text, ...], Field(min_length=1, strict=False)] | None = None
    gpus: Annotated[NodeNumbers, Field(min_length=1, examples=[(2, 3)])] | None = None
    local: bool = False

    @model_validator(mode="after")
    def _check_consistency(self) -> Host:
        if self.nodes is not None and self.regions is not None:
            raise validation_error(
                "cannot be set together with nodes", "remove one of the two", "regions", self.regions
            )
        for key in SSH_ONLY_KEYS if self.local else ():
            if value := getattr(self, key):
                hint = f"remove {key}, or set local = false to reach this machine by ssh"
                raise validation_error("applies only to ssh, but this host is local", hint, key, value)
        return self

    @property
    def target(self) -> str:
        """The name or address under which the launcher reaches this host."""
        return self.address or self.name

    @property
    def has_assigned_nodes(self) -> bool:
        """Whether the hosts file says which nodes run on this host."""
        return self.nodes is not None or self.regions is not None

    @property
    def memory_bytes(self) -> int | None:
        """The most memory that a run may plan to use on this host, or None for all free memory."""
        return parse_memory(self.memory)

    @property
    def visible_gpus(self) -> str | None:
        """The value of ``CUDA_VISIBLE_DEVICES`` that ``gpus`` asks for, or None to keep the host's value."""
        return None if self.gpus is None else ",".join(map(str, self.gpus))

    @property
    def port_range(self) -> tuple[int, int] | None:
        """The first and last port (inclusive) on which the host's processes may listen, or None for any."""
        if self.ports is None:
            return None
        first, last = self.ports.split("-")
        return int(first), int(last)


LAUNCHER_PATH_PREFIX = "="
"""A prefix that marks the path of the launcher's Python.

On another host, that path may belong to another user, so the owner is checked before it is run.
"""
_OTHER_PYTHONS = ("python3.14", "python3.13", "python3.12", "python3.11", "python3.15")
"""Further Pythons to try on a host. Python 3.15 comes last, because the pinned torch does not support it."""


class HostKind:
    """Base class for the ways to use hosts: ssh, Slurm and Ray.

    A subclass lists the hosts, and builds the commands that run programs on them.
    """

    shared_disk_hint = ""
    """For kinds that rely on a shared disk and copy nothing, the advice to show if a host lacks files.

    It is empty for all other kinds.
    """

    def find_hosts(self, value: Any) -> Hosts:
        """Return the hosts that the user has selected on the command line.

        ``value`` is the value of the option for this kind of hosts, such as the file name in ``--hosts
        FILE``.

        Raises:
            ConfigError: the value is invalid or selects no hosts.
            PreflightError: the list of hosts cannot be obtained.
        """
        raise NotImplementedError

    def remote_command(self, host: Host, command: Sequence[str], *, patient: bool = False) -> list[str]:
        """Return the command line with which the launcher runs ``command`` on the remote ``host``.

        Args:
            host: a host other than the launcher's own machine.
            command: the program and its arguments.
            patient: wait longer before a silent connection counts as dead. Use this while files are copied,
                because the copying can delay ssh's keepalive replies on a slow link.
        """
        return [*self.remote_shell(host), host.target, *command]

    def select_variables(self, host: Host) -> dict[str, str]:
        """Return the launcher's environment variables that the jobs on the remote ``host`` get.

        The values may be secrets, so keep them out of command lines and files.
        """
        return {name: os.environ[name] for name in host.environment if name in os.environ}

    def allow_silence(self, timeout_s: float) -> HostKind:
        """Return a variant whose connections survive if a host is silent for ``timeout_s`` seconds."""
        return self

    def remote_shell(self, host: Host) -> Sequence[str]:
        """Return the remote shell command for ``host``, such as ssh with its options.

        The caller appends the host's ``target`` and the command to run there.
        """
        raise NotImplementedError

    def test_command(self, host: Host) -> str:
        """Return a command with which the user can test whether ``host`` is reachable."""
        raise NotImplementedError

    def python_candidates(self, host: Host) -> list[str]:
        """Return the Python executables to try on ``host``, in order of preference.

        The launcher's own Python and the same Python version come first. They are the most likely to have the
        required packages already, or to work with a copy of the launcher's packages.
        """
        if host.python is not None or host.local:
            return [host.python or sys.executable]
        launcher_python = sys.executable if self.shared_disk_hint else LAUNCHER_PATH_PREFIX + sys.executable
        return [launcher_python, f"python3.{sys.version_info[1]}", "python3", *_OTHER_PYTHONS]


SSH_VARIABLE = "DECENTRAL_SSH"
"""The environment variable that overrides the ssh command. It is split as by a shell (``ssh -F file``)."""
_KEEPALIVE = ("-o", "ServerAliveInterval=1", "-o", "ServerAliveCountMax=4")
"""The ssh options that give up on a host after 5 s without an answer."""
_PATIENT_KEEPALIVE = ("-o", "ServerAliveInterval=5", "-o", "ServerAliveCountMax=12")
"""The ssh options with a longer timeout, for bulk transfers that delay the answers on a slow link."""
_SSH_OPTIONS = (
    *("-T", "-a", "-x"),  # no terminal, no agent forwarding, no X11
    *("-o", "BatchMode=yes"),  # never prompt, because nobody could answer
    *("-o", "ConnectTimeout=10"),
    *("-o", "LogLevel=INFO"),  # print the cause of a failure, even if the user's config is quiet
    *("-o", "ClearAllForwardings=yes"),  # leave forwarded ports to the user's interactive logins
    *("-o", "RemoteCommand=none"),
    *_KEEPALIVE,
)
_CONNECT_SCRIPT = """
how='-o ControlPath=none'
if {ssh} -O check -- {target} && ! {ssh} $how -- {target} true
then how='-o ControlMaster=no'
fi </dev/null >/dev/null 2>&1
exec {ssh} $how "$@"
"""
"""A shell script that runs ssh over a new connection, or over an open shared one if a new login fails.

A new login can fail because it needs a second factor. A new connection is preferred because a shared one
(ControlMaster) ends with the terminal or the run that opened it.
"""


class Ssh(HostKind):
    """The hosts of a hosts file. Commands reach them through the system's OpenSSH."""

    _keepalive: Sequence[str] = ()
    """The options that override ``_KEEPALIVE``."""

    def allow_silence(self, timeout_s: float) -> Ssh:
        variant = Ssh()
        variant._keepalive = ("-o", f"ServerAliveCountMax={ceil(timeout_s) + 5}")
        return variant

    def find_hosts(self, value: str | Path) -> Hosts:
        hosts = load_hosts(Path(value))
        if not CAN_RUN_AGENT and (local := [host.name for host in hosts.hosts if host.local]):
            problem = f'host "{local[0]}" is this machine, which runs {SYSTEM_NAME}, but hosts need Linux'
            hint = (
                "remove that host, run without --hosts to use only this machine, or set local = false if ssh "
                "reaches Linux or WSL under that name"
            )
            raise ConfigError(format_problem("hosts", value, problem, hint))
        return hosts

    def remote_command(self, host: Host, command: Sequence[str], *, patient: bool = False) -> list[str]:
        # "--" keeps a name with a leading dash from being read as an option. The login shell on the host
        # receives the command as one string.
        return [*self.remote_shell(host, patient), "--", host.target, shlex.join(command)]

    def remote_shell(self, host: Host, patient: bool = True) -> list[str]:
        """Return the ssh command for ``host``, without the host name and the remote command.

        With ``patient``, ssh waits 60 s instead of 5 s before it gives up on a silent host.

        Options from the hosts file take precedence over decentral's own options, which take precedence over
        ~/.ssh/config. decentral sets no options for jump hosts or keys.

        Raises:
            PreflightError: the environment variable ``DECENTRAL_SSH``, which replaces the ssh program, cannot
                be split into arguments.
        """
        override = os.environ.get(SSH_VARIABLE, "")
        try:
            program = shlex.split(override) or ["ssh"]
        except ValueError as error:
            raise PreflightError(
                f"{SSH_VARIABLE}={override}: expected a program and its arguments, quoted as for a shell "
                f"({error}); correct or unset it"
            ) from error
        keepalive = _PATIENT_KEEPALIVE if patient else self._keepalive
        ssh = shlex.join([*program, *host.ssh_options, *keepalive, *_SSH_OPTIONS, *self._login_options(host)])
        return ["sh", "-c", _CONNECT_SCRIPT.format(ssh=ssh, target=shlex.quote(host.target)), "ssh"]

    def test_command(self, host: Host) -> str:
        return shlex.join(["ssh", *host.ssh_options, *self._login_options(host), host.target, "true"])

    def _login_options(self, host: Host) -> list[str]:
        port = [] if host.port is None else ["-p", str(host.port)]
        return port if host.user is None else [*port, "-l", host.user]


_SRUN_VARIABLES = (
    *("PATH", "HOME", "USER", "LOGNAME", "SHELL", "LANG", "LC_ALL", "TZ"),
    *("LD_LIBRARY_PATH", "MODULEPATH", "LOADEDMODULES"),  # a Python from an environment module needs them
    *("SLURM_JOB_ID", "SLURM_JOBID", "SLURM_CLUSTER_NAME", "SLURM_WORKING_CLUSTER"),
    *("SLURM_CONF", "SLURM_CONF_SERVER"),  # where srun finds its cluster
)
"""The only environment variables that srun gets. They appear on its command line.

The other variables may hold secrets. Also, many variables of sbatch and salloc (SLURM_NTASKS, SLURM_LABELIO,
...) set defaults of srun that do not suit a single task whose standard streams carry control messages.
"""
_OWN_VARIABLES_OF_HOST = re.compile(
    r"(SLURMD?|SRUN|SBATCH|SALLOC|SSH)_\w+|\w+_VISIBLE_DEVICES|GPU_DEVICE_ORDINAL|ZE_AFFINITY_MASK"
    r"|HOSTNAME|PWD|TMPDIR|XDG_RUNTIME_DIR|DECENTRAL_DATA"
)
"""Matches the variables that Slurm or decentral sets for each host, or that suit only the launcher's host."""
_SRUN_OPTIONS = (
    *("--nodes=1", "--ntasks=1"),
    "--overlap",  # do not take resources away from other job steps
    "--kill-on-bad-exit=1",
    "--input=0",
    "--export=ALL",  # all of the few variables that srun itself receives
    "--chdir=/",  # the launcher's folder may not exist there
    "--cpu-bind=none",  # the agent pins its nodes
    "--mpi=none",
)


class Slurm(HostKind):
    """The hosts of the current Slurm allocation. They are reached with srun, which copies no files."""

    shared_disk_hint = (
        "put the checkout, Python and the datasets on a disk that all Slurm nodes share, because srun "
        "copies nothing"
    )

    def find_hosts(self, value: object) -> Hosts:
        """Return the hosts of the Slurm allocation, with their core counts if Slurm reports all of them."""
        if not CAN_RUN_AGENT:
            raise PreflightError(
                f"--slurm needs a launcher inside the cluster, but this machine runs {SYSTEM_NAME}; log in "
                "to the cluster and start the run there"
            )
        host_list = os.environ.get("SLURM_JOB_NODELIST")
        if not host_list:
            hint = "run salloc -N 3 first, or sbatch -N 3 launch/cluster.sbatch EXPERIMENT"
            problem = "is not set outside a Slurm allocation"
            raise ConfigError(format_problem("$SLURM_JOB_NODELIST", host_list, problem, hint))
        names = expand_host_list(host_list)
        cpu_counts = re.findall(r"([1-9]\d*)(?:\(x(\d+)\))?", os.environ.get("SLURM_JOB_CPUS_PER_NODE", ""))
        cores: list[int | None] = [int(count) for count, times in cpu_counts for _ in range(int(times or 1))]
        if len(cores) != len(names):
            cores = [None] * len(names)
        hosts = [Host(name=name, local=False, cores=count) for name, count in zip(names, cores, strict=True)]
        return Hosts(hosts=tuple(hosts), source="$SLURM_JOB_NODELIST", kind=self)

    def remote_command(self, host: Host, command: Sequence[str], *, patient: bool = False) -> list[str]:
        variables = [f"{name}={os.environ[name]}" for name in _SRUN_VARIABLES if name in os.environ]
        return ["env", "-i", *variables, "srun", *_SRUN_OPTIONS, f"--nodelist={host.name}", "--", *command]

    def select_variables(self, host: Host) -> dict[str, str]:
        return {
            name: value for name, value in os.environ.items() if not _OWN_VARIABLES_OF_HOST.fullmatch(name)
        }

    def test_command(self, host: Host) -> str:
        return f"srun -w {host.name} true"


_RAY_COMMAND = (sys.executable, "-P", "-m", "decentral.launch.hosts.ray_channel")
_RAY_ADDRESS = re.compile(r"auto|(ray://)?[A-Za-z0-9._-]+:[0-9]{1,5}")
_RAY_TIMEOUT_S = 60.0
"""How long to wait for a Ray cluster to list its nodes. Ray itself would keep trying for many minutes."""


class Ray(HostKind):
    """The machines of a Ray cluster that have CPU cores. A Ray driver process starts programs on them."""

    def find_hosts(self, value: str) -> Hosts:
        """Connect to the Ray cluster at the address ``value``, and return its machines as hosts.

        The address is ``HOST:PORT`` or ``auto`` from inside the cluster, and ``ray://HOST:PORT`` from
        outside.
        """
        if not _RAY_ADDRESS.fullmatch(value):
            hint = "write auto or HOST:6379 on a machine of the cluster, ray://HOST:10001 elsewhere"
            raise ConfigError(format_problem("--ray", value, "is not the address of a Ray cluster", hint))
        if not CAN_RUN_AGENT:  # the driver's socket has a type that only Linux provides
            raise PreflightError(
                f"--ray needs a launcher with Linux, but this machine runs {SYSTEM_NAME}; start the run on "
                "the cluster with ray job submit, or use --hosts"
            )
        if find_spec("ray") is None:
            command = f"{shlex.quote(sys.executable)} -m pip install 'ray[client]==VERSION'"
            raise PreflightError(f"--ray needs the package ray; {command}, with the version of the cluster")
        driver = subprocess.Popen(
            _RAY_COMMAND,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={**os.environ, **({} if value == "auto" else {"RAY_ADDRESS": value})},
            start_new_session=True,  # only the launcher handles Ctrl-C in the terminal
        )
        atexit.register(driver.communicate)  # This closes the driver's input, which tells it to exit.
        assert driver.stdout is not None
        readable = select.select([driver.stdout], [], [], _RAY_TIMEOUT_S)[0]
        answer = json.loads(driver.stdout.readline() or "{}") if readable else {}
        if "nodes" not in answer:
            driver.kill()
            reason = answer.get("failed", f"no answer within {_RAY_TIMEOUT_S:g} s")
            hint = "check with ray status that the cluster is running, and give its address"
            raise PreflightError(f"--ray {value}: cannot connect to a Ray cluster ({reason}); {hint}")
        os.environ[SOCKET_VARIABLE] = answer["socket"]
        nodes = [node for node in answer["nodes"] if node["Alive"] and node["Resources"].get("CPU", 0) >= 1]
        if not nodes:
            hint = "start nodes with ray start, or scale the cluster up"
            raise ConfigError(format_problem("--ray", value, "this cluster has no node with CPU cores", hint))
        names = Counter(node["NodeManagerHostname"] for node in nodes)
        hosts = [
            Host(
                name=name if names[name] == 1 else f"{name}-{node['NodeID'][:8]}",
                address=node["NodeID"],
                bind=node["NodeManagerAddress"],
                cores=int(node["Resources"]["CPU"]),
            )
            for node in nodes
            for name in [node["NodeManagerHostname"]]
        ]
        hosts.sort(key=lambda host: host.name)
        return Hosts(hosts=tuple(hosts), source=f"--ray {value}", kind=self)

    def remote_shell(self, host: Host) -> Sequence[str]:
        return _RAY_COMMAND

    def test_command(self, host: Host) -> str:
        return "ray status"


class Hosts(Settings):
    """All hosts of a run, which have distinct names.

    ``source`` tells error messages where the list came from, such as the path of a hosts file.
    """

    hosts: tuple[Host, ...]
    source: str
    kind: InstanceOf[HostKind] = Ssh()

    def only(self, name: str) -> Hosts:
        """Return a copy that contains only the host called ``name``."""
        return self.select([name])

    def select(self, names: Collection[str]) -> Hosts:
        """Return a copy that contains only the hosts called ``names``."""
        return self.model_copy(update={"hosts": tuple(host for host in self.hosts if host.name in names)})

    def limit(self, cores: int | None, memory: str | None) -> Hosts:
        """Return a copy in which no host may use more than ``cores`` and ``memory``. None sets no limit."""
        hosts = []
        for host in self.hosts:
            lowest = {
                "cores": min(filter(None, (cores, host.cores)), default=None),
                "memory": min(
                    filter(None, (memory, host.memory)),
                    key=lambda text: parse_memory(text) or 0,
                    default=None,
                ),
            }
            hosts.append(host.model_copy(update=lowest))
        return self.model_copy(update={"hosts": tuple(hosts)})

    def listen_request(self, host: Host) -> dict[str, Any]:
        """Return the settings from which ``host`` chooses the IP address and ports to listen on.

        The result is sent to the host as the argument of ``describe_listening``.
        """
        towards = [other.target for other in self.hosts if other is not host]
        return {"bind": host.bind, "ports": host.port_range, "towards": towards, "remote": not host.local}


KINDS: Mapping[str, HostKind] = {"hosts": Ssh(), "slurm": Slurm(), "ray": Ray()}
"""The kinds of hosts, by the name of the command-line option that selects them."""


class _HostsFile(Settings):
    """The structure of a TOML hosts file. Each ``[[host]]`` table is validated separately afterwards."""

    host: Annotated[tuple[dict[str, Any], ...], Field(examples=[[{"name": "gpu1"}]], strict=False)] = ()
    defaults: Annotated[Defaults, Field(examples=[{"cores": 8}])] = Defaults()


MAX_HOSTS = 10_000
_TOML_LINE = re.compile(r"\[|[\w\"'.-]+ ?=")
_HOST_LINE = re.compile(
    r"(?:(?P<user>[^ @]+)@)?(?P<names>[^ @:=]+)"
    r"(?:(?::| slots ?= ?| )(?P<cores>[1-9][0-9]{0,4}))?"  # the formats of MPICH, Open MPI and Grid Engine
    # Ignored: Open MPI's slot limit, and Grid Engine's queue and processors.
    r"(?: max[-_]slots ?= ?[0-9]+| [^ @]+@[^ @]+ [^ ]+)?"
)
"""Matches one line of a plain host list, after its whitespace has been reduced to single spaces."""
_LIKELY_PORT = re.compile(r":([0-9]{4,5})\b")
"""Matches a number after a host's name that is more likely an ssh port than a number of cores."""


def load_hosts(path: Path) -> Hosts:
    """Read a hosts file, which is either TOML with ``[[host]]`` tables or a plain list of names.

    Raises:
        ConfigError: the file cannot be read or is invalid. The error lists all problems.
    """
    text = read_config_text("hosts", path)
    lines = [" ".join(line.split("#", 1)[0].split()) for line in text.split("\n")]
    if path.suffix == ".toml" or any(map(_TOML_LINE.match, lines)):
        document = parse_config_text("hosts", path, text)
    else:
        document = {"host": _parse_plain_list(path, lines)}
    file, problems = validate_table(_HostsFile, document)
    if file is None:
        raise ConfigError(problems)
    if not file.host:
        hint = 'add a table [[host]] with name = "..." for every host, or write a name on every line'
        raise ConfigError(format_problem("hosts", path, "the file lists no hosts", hint))
    shared = {key: getattr(file.defaults, key) for key in file.defaults.model_fields_set}
    hosts: list[Host] = []
    for number, table in enumerate(file.host, 1):
        name = table.get("name")
        local = table.get("local", name == "localhost")
        inherited = {key: shared[key] for key in shared if not (local and key in SSH_ONLY_KEYS)}
        host, host_problems = validate_table(Host, {"local": local, **inherited, **table})
        hosts += [host] if host is not None else []
        label = format_toml_value(name) if isinstance(name, str) else number
        problems += [f"host {label}: {problem}" for problem in host_problems]
    for name, count in Counter(host.name for host in hosts).items():
        if count > 1:
            hint = "give every host a different name, and set address = ... if two hosts are the same machine"
            problems.append(format_problem("host.name", name, f"{count} hosts have this name", hint))
    if problems:
        raise ConfigError(problems)
    return Hosts(hosts=tuple(hosts), source=str(path))


def expand_host_list(host_list: str) -> list[str]:
    """Expand a Slurm host list: ``n[08-10,12],x`` becomes n08, n09, n10, n12 and x.

    ``scontrol`` is not used because it needs a cluster, and plain hosts files use this notation too.

    Raises:
        ConfigError: the list is malformed or empty, repeats a name, or has more than ``MAX_HOSTS`` names.
    """
    names: list[str] = []
    with suppress(ValueError):  # a bracket contains something other than numbers
        for pattern in re.split(r",(?![^\[]*\])", host_list):
            # Every second part was in brackets.
            parts = re.split(r"\[([^\]]*)\]", pattern)
            choices = [_expand_ranges(part) if index % 2 else [part] for index, part in enumerate(parts)]
            names += map("".join, islice(product(*choices), MAX_HOSTS + 1))
    distinct = 0 < len({*names}) == len(names) <= MAX_HOSTS
    if not distinct or not all(map(NAME.fullmatch, names)):
        problem = f"is not a Slurm host list of at most {MAX_HOSTS} different names"
        hint = "name the hosts with --hosts FILE; `scontrol show hostnames` writes a list of them"
        raise ConfigError(format_problem("$SLURM_JOB_NODELIST", host_list, problem, hint))
    return names


def _expand_ranges(ranges_text: str) -> list[str]:
    """Expand ranges such as ``08-10,12`` into single numbers, keeping leading zeros."""
    numbers: list[str] = []
    for part in ranges_text.split(","):
        first, _, last = part.partition("-")
        values = range(int(first), int(last or first) + 1)[: MAX_HOSTS + 1]
        numbers += [str(value).zfill(len(first)) for value in values]
    return numbers


def _parse_plain_list(path: Path, lines: Sequence[str]) -> list[dict[str, Any]]:
    """Parse a hosts file that is a plain list of names, and return the equivalent ``[[host]]`` tables.

    The core count of a host is determined as follows:

    * A number after the name is the core count, as in ``gpu1:8``. A likely ssh port is refused.
    * If the file repeats any name, each line without a number counts as one core.
    * Otherwise the count is left unset, and is detected on the host later. In a batch job, only the cores
      that were allocated to the batch job are detected.

    The batch system OpenPBS repeats a name once per MPI process, and a process may have several cores. For
    its node file, the count is therefore raised to at least ``$NCPUS``.
    """
    cores_by_host: dict[tuple[str | None, str], list[str | None]] = {}
    problems: list[str] = []
    for number, line in enumerate(lines, 1):
        names: list[str] = []
        if match := _HOST_LINE.fullmatch(line):
            with suppress(ConfigError):  # that error would name Slurm's variable; see below
                names = expand_host_list(match["names"])
            if any(map(str.isdecimal, names)):  # a CSV line such as "h1,8" is not a list of names
                names = []
            for name in names:
                cores_by_host.setdefault((match["user"], name), []).append(match["cores"])
        if line and not names:
            hint = 'write for example "gpu1", "gpu1:8" or "gpu1 slots=8" (other settings need a TOML file)'
            problem = (
                f"line {number} must be a host name with an optional number of cores, "
                f"not {format_toml_value(line)}"
            )
            problems.append(format_problem("hosts", path, problem, hint))
        elif match and (port := _LIKELY_PORT.match(line, match.end("names"))):
            problem = (
                f"{port[1]} in line {number} looks like an ssh port, but a colon gives the number of cores"
            )
            hint = (
                f'for a port, write "Port {port[1]}" in ~/.ssh/config or port = {port[1]} in a TOML hosts '
                f'file; for cores, write "{match["names"]} slots={port[1]}"'
            )
            problems.append(format_problem("hosts", path, problem, hint))
    if problems:
        raise ConfigError(problems)
    repeated = any(len(cores) > 1 for cores in cores_by_host.values())
    is_pbs_file = repeated and str(path) == os.environ.get("PBS_NODEFILE")
    min_cores = int(os.environ.get("NCPUS", "0")) if is_pbs_file else 0
    counts = {login: sum(int(count or repeated) for count in cores) for login, cores in cores_by_host.items()}
    return [
        {"name": name, "user": user, "cores": max(min_cores, count) or None}
        for (user, name), count in counts.items()
    ]
