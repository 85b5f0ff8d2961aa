"""Inspect a run from another process: find it, report its status, follow its logs and stop it."""

from __future__ import annotations

import signal
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from datetime import datetime
from operator import attrgetter, itemgetter
from pathlib import Path
from typing import Any, Literal, TypeAlias

import psutil

from decentral.errors import (
    ConfigError,
    RunFailed,
    format_number,
    format_problem,
    format_ranges,
    format_toml_value,
)
from decentral.files.event_log import read_json, read_last_event
from decentral.files.names import list_files
from decentral.files.run_records import (
    JobEntry,
    ManifestRecord,
    read_manifest,
    read_resolved,
)
from decentral.launch.hosts.memory import format_bytes
from decentral.launch.progress.display import LIVE_FILE, LIVE_VERSION, format_duration, format_round_range
from decentral.launch.progress.run_facts import describe_result, measure_bytes
from decentral.launch.run_folder.checkpoint_schedule import MAX_STOP_DELAY_S
from decentral.launch.run_folder.folder import TUNING, JobFolder, resolve_run_folder
from decentral.launch.run_folder.launcher_files import (
    LAUNCHER_LOG,
    DetachedLauncher,
    read_detached,
    top_level_folder,
    write_stop_request,
)
from decentral.launch.run_folder.manifest import Launcher
from decentral.shell import format_command
from decentral.system import CAN_SEND_INTERRUPT
from decentral.transport.channels import HEARTBEAT_TIMEOUT_S

MAX_LIVE_AGE_S = 15.0
"""A run on another machine counts as alive if its ``live.json`` is at most this many seconds old."""
STALE_WARNING_S = 5.0
"""The status warns if ``live.json`` is older than this many seconds. It is normally written every second."""
STOP_TIMEOUT_S = 120.0
"""Seconds to wait for a run to stop. A clean stop takes a few seconds, and a large report takes longer."""
FOLLOW_EVERY_S = 0.25
_JOB_KEY = itemgetter("arm", "seed")
_LAST_LINES = 8
"""How many lines of a detached launcher's output the status shows if the launcher has failed."""

LauncherState: TypeAlias = Literal["running", "stopped", "gone", "elsewhere", "ended"]


@dataclass(frozen=True)
class RunStatus:
    """A snapshot of a run, read from its manifest.json and, if present, its live.json.

    ``life`` is the state of the run's launcher:

    * ``running``: the launcher is alive.
    * ``stopped``: the launcher is paused by Ctrl-Z or SIGSTOP.
    * ``gone``: the launcher exited without recording an outcome.
    * ``elsewhere``: the launcher is on another machine, so its process cannot be inspected.
    * ``ended``: the manifest records how the run ended.

    ``detached`` is None unless the run was last started or resumed with ``--detach``.
    """

    folder: Path
    manifest: ManifestRecord
    live: dict[str, Any] | None
    launcher: Launcher | None
    life: LauncherState
    detached: DetachedLauncher | None = None

    @property
    def run(self) -> Path:
        """The top-level run folder.

        Hyperparameter tuning runs in a subfolder named ``tuning``. If this status describes that subfolder,
        the result is its parent.
        """
        return top_level_folder(self.folder)

    @property
    def name(self) -> str:
        """The name of the run folder, as the user gives it on the command line."""
        return self.run.name

    @property
    def hosts(self) -> list[dict[str, Any]]:
        """The hosts that the run used when it was last started or resumed, as listed in manifest.json."""
        sessions = self.manifest.get("resumed") or [self.manifest]
        return list(sessions[-1].get("hosts", []))

    @property
    def elapsed_s(self) -> float:
        """The run's wall-clock duration so far in seconds, including the time before any resume.

        An unfinished run is counted up to its last progress update.
        """
        session = (self.manifest.get("resumed") or [self.manifest])[-1]
        started, ended = session.get("started_utc"), self.manifest.get("ended_utc")
        with suppress(TypeError, ValueError):  # the launcher was killed before it reported any progress
            last_s = self.live["written_s"] if self.live and not ended else _unix_s(ended)
            return float(session.get("before_s", 0.0) + max(0.0, last_s - _unix_s(started)))
        return float(session.get("before_s", 0.0))

    @property
    def is_alive(self) -> bool:
        """Whether the run is still in progress, as far as this machine can tell."""
        if self.life == "elsewhere":
            return self.live is not None and time.time() - self.live["written_s"] <= MAX_LIVE_AGE_S
        return self.life in ("running", "stopped")

    @property
    def is_finishing(self) -> bool:
        """Whether a detached launcher on another machine has just ended its jobs, and has not exited yet."""
        if self.life != "ended" or self.launcher is None or self.launcher.is_local:
            return False
        if self.detached is None or self.detached.exit_code is not None:
            return False
        return time.time() - _unix_s(self.manifest["ended_utc"]) < STOP_TIMEOUT_S

    @property
    def has_unrecorded_failure(self) -> bool:
        """Whether a detached launcher has ended in a way that the manifest does not explain.

        For example, the launcher has crashed, was killed, or could not write the report.
        """
        if self.detached is None or self.launcher is None or self.life not in ("gone", "ended"):
            return False
        if self.detached.exit_code is None:
            return self.launcher.is_local
        return self.detached.exit_code != self.manifest.get("exit_code")

    @property
    def running_jobs(self) -> list[dict[str, Any]]:
        """The progress of each running job, as recorded in the run's status file live.json."""
        if self.live is None or not self.is_alive or self.live["job"] is None:
            return []
        return [self.live["job"], *self.live.get("others", ())]

    @property
    def jobs(self) -> list[JobEntry]:
        """The record of each job in the run's manifest.json, with its state brought up to date.

        That file is written only when a job ends. So this property sets the state of each job that is in
        progress to ``running``.
        """
        running = {(job["arm"], job["seed"]) for job in self.running_jobs}
        return [
            {**entry, "state": "running"} if (entry["arm"], entry["seed"]) in running else entry
            for entry in self.manifest.get("jobs", ())
        ]


def _unix_s(utc: Any) -> float:
    return datetime.fromisoformat(utc).timestamp()


def read_status(folder: Path) -> RunStatus:
    """Read the status of the run in ``folder``.

    If the run is still tuning its hyperparameters, the status of the tuning run is returned.

    Raises:
        ConfigError: ``folder`` is not a run folder.
    """
    if not (folder / "manifest.json").exists() and (folder / TUNING / "manifest.json").exists():
        folder /= TUNING
    manifest = read_manifest(folder)
    if not manifest:
        reason = "manifest.json is missing or damaged" if folder.is_dir() else "it does not exist"
        raise ConfigError(
            f"{folder} is not a run folder: {reason}; list your runs with decentral runs, and add --out DIR "
            "if they are in another folder"
        )
    launcher_entry = manifest.get("launcher")
    launcher = None if launcher_entry is None else Launcher(**launcher_entry)
    life = _get_launcher_state(manifest, launcher)
    live = read_json(folder / LIVE_FILE)
    detached = None if launcher is None else read_detached(top_level_folder(folder), launcher)
    if life == "elsewhere" and detached is not None and detached.exit_code is not None:
        life = "gone"
    if life == "gone" and read_manifest(folder) != manifest:  # The launcher has ended in the meantime.
        return read_status(folder)
    return RunStatus(
        folder, manifest, live if live.get("v") == LIVE_VERSION else None, launcher, life, detached
    )


def _get_launcher_state(manifest: ManifestRecord, launcher: Launcher | None) -> LauncherState:
    process = None if launcher is None else launcher.process()
    if process is not None:  # the launcher is also alive while it writes the final report
        stopped = process.status() in (psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP)
        return "stopped" if stopped else "running"
    if manifest.get("state") != "running":
        return "ended"
    return "elsewhere" if launcher is not None and not launcher.is_local else "gone"


def find_run(run: Path | None, out: Path) -> RunStatus:
    """Return the status of the run with the folder or name ``run``.

    If ``run`` is None, the newest run in ``out`` that is in progress is chosen, or else the newest run.

    Raises:
        ConfigError: the run does not exist.
    """
    if run is not None:
        return read_status(resolve_run_folder(run, out))
    return max(list_runs(out), key=attrgetter("is_alive"))


def list_runs(out: Path) -> list[RunStatus]:
    """Return the status of every run in ``out``, newest first.

    Raises:
        ConfigError: ``out`` contains no runs.
    """
    runs = []
    for path in out.glob("*/"):
        with suppress(ConfigError):  # skip damaged run folders and other folders
            runs.append(read_status(path))
    if not runs:
        raise ConfigError(
            f"{out} contains no runs; start a run, give the path of a run folder, or choose another folder "
            "with --out DIR"
        )
    return sorted(
        runs, key=lambda status: (str(status.manifest.get("started_utc")), status.name), reverse=True
    )


# Status reports


def status_as_json(status: RunStatus) -> dict[str, Any]:
    """Return a run's status as a dictionary for ``decentral status --json``."""
    manifest = status.manifest
    return {
        "run": str(status.folder.resolve()),
        "life": status.life,
        "lives": status.is_alive,
        **{key: manifest.get(key) for key in ("state", "cause", "exit_code", "started_utc", "ended_utc")},
        "launcher": status.launcher and asdict(status.launcher),
        "detached": status.detached
        and {"log": str(status.detached.log.resolve()), "exit_code": status.detached.exit_code},
        "jobs": status.jobs,
        "live": status.live if status.is_alive else None,
    }


RUNS_HEADER = ("run", "state", "jobs done", "duration", "size", "arms", "result", "overrides")
_MAX_LISTED_ARMS = 4


def _measure_earlier_tuning_s(status: RunStatus) -> float:
    """Return how long the tuning before the run's own jobs took, or 0 if the run has no readable tuning."""
    if status.folder == status.run:
        with suppress(ConfigError):
            return read_status(status.run / TUNING).elapsed_s
    return 0.0


def format_run_row(status: RunStatus) -> list[str]:
    """Return a run's row in the table of ``decentral runs``, with the columns of ``RUNS_HEADER``."""
    state = "running" if status.is_alive else str(status.manifest.get("state"))
    if not status.is_alive and state == "running":
        state = "killed"
    done = sum(job["state"] == "done" for job in status.jobs)
    arms = [*dict.fromkeys(job["arm"] for job in status.jobs)]
    arm_names = ", ".join(arms) if len(arms) <= _MAX_LISTED_ARMS else f"{arms[0]} and {len(arms) - 1} more"
    overrides = status.manifest.get("overrides")
    if overrides is None:  # Early releases recorded only the whole command.
        overrides = status.manifest.get("command", [])[2:]
    return [
        status.name,
        state,
        f"{done} of {len(status.jobs)}",
        format_duration(status.elapsed_s + _measure_earlier_tuning_s(status)),
        format_bytes(measure_bytes(status.run)),
        arm_names,
        describe_result(status.run, status.manifest),
        format_command([word for word in overrides if word != "--set"]),
    ]


def status_lines(status: RunStatus, now_s: float | None = None) -> Iterator[str]:
    """Yield the lines of ``decentral status``, which show a run's progress or how it ended."""
    now_s = time.time() if now_s is None else now_s
    jobs = status.jobs
    yield f"{status.name}: {_describe_state(status)}"
    yield f"  folder   {status.folder}"
    if status.launcher is not None and status.is_alive:
        yield f"  launcher pid {status.launcher.pid} on host {status.launcher.host}"
    if status.detached is not None:
        yield f"  output   {status.detached.log}"
        if status.has_unrecorded_failure:
            with suppress(OSError), status.detached.log.open(encoding="utf-8", errors="replace") as log:
                yield from (f"           | {line.rstrip()}" for line in deque(log, _LAST_LINES))
    counts = Counter(entry["state"] for entry in jobs)
    yield f"  jobs     {', '.join(f'{count} {state}' for state, count in counts.items())}"
    if status.live is not None and status.is_alive:
        yield from _live_lines(status, status.live, now_s)
    for entry in jobs:
        if (
            not status.is_alive
            and entry["state"] != "done"
            and (rounds := _read_logged_rounds(status, entry))
        ):
            yield f"  reached  {entry['arm']} seed {entry['seed']}: round {format_round_range(rounds)}"
        job = f"{entry['arm']} seed {entry['seed']}"
        for restart in entry.get("restarts", ()):
            cause = restart["cause"].partition("\n")[0]
            yield f"  restart  {job}, from round {restart['rounds']} at {restart['utc']}: {cause}"
        for stall in entry.get("stalls") or ():
            yield f"  stalled  {job}: {stall['name']} {stall['what']} (for {stall['for_s']} s)"


def _format_resume(status: RunStatus) -> str:
    """Return the command that resumes the run with the same hosts and limits, as far as they are recorded."""
    return format_command(["decentral", "resume", status.name, *status.manifest.get("resume_options", ())])


def _describe_end(status: RunStatus) -> str:
    """Describe a run whose manifest records how its jobs have ended."""
    manifest = status.manifest
    state, cause = str(manifest.get("state")), manifest.get("cause")
    reason = f": {cause}" if cause else ""
    if status.detached is not None and status.has_unrecorded_failure:
        code, is_tuning = status.detached.exit_code, status.folder.name == TUNING
        how = "ended unexpectedly" if code is None else f"exited with code {code}"
        advice = f"; continue the run with {_format_resume(status)}" * (is_tuning or code is None)
        return f"the launcher {how} after the {'tuning' if is_tuning else 'jobs'} ({state}{reason}){advice}"
    if status.is_finishing:
        return f"{state}; the report is being written"
    return f"{state} at {manifest.get('ended_utc')} with exit code {manifest.get('exit_code')}{reason}"


def _describe_state(status: RunStatus) -> str:
    manifest, launcher = status.manifest, status.launcher
    state = str(manifest.get("state"))
    if status.life == "ended":
        return _describe_end(status)
    if status.life == "running":
        since = f"running since {manifest.get('started_utc')}"
        return since if state == "running" else f"{state}; the report is being written"
    if launcher is None or status.life == "gone":
        pid = "unknown" if launcher is None else launcher.pid
        how = ""
        if status.detached is not None:
            killed = " (it was killed, for example by a logout, a reboot or a lack of memory)"
            how = (
                killed
                if status.detached.exit_code is None
                else f" with exit code {status.detached.exit_code}"
            )
        command = _format_resume(status)
        return f"the launcher (pid {pid}) ended unexpectedly{how}; continue the run with {command}"
    if status.life == "elsewhere":
        if status.is_alive:
            return f"running on host {launcher.host}"
        return (
            f"no recent progress was reported; check on host {launcher.host} whether the launcher (pid "
            f"{launcher.pid}) is still running"
        )
    advice = f"continue it with kill -CONT {launcher.pid}"
    if any(host.get("remote") for host in status.hosts) and not _restarts_all_jobs(status):
        # Remote hosts get no heartbeat from a paused launcher, so they assume that it has died.
        same_hosts = "" if "resume_options" in manifest else " and the same --hosts"
        advice = (
            f"the other hosts abandon the run after {HEARTBEAT_TIMEOUT_S:g} s without contact; in that case, "
            f"let the launcher exit with kill -CONT {launcher.pid}, then continue with "
            f"{_format_resume(status)}{same_hosts}"
        )
    return f"the launcher is paused (SIGSTOP or Ctrl-Z); {advice}"


def _restarts_all_jobs(status: RunStatus) -> bool:
    arms = read_resolved(status.folder).get("arms", ())
    return bool(arms) and all(arm["run"]["on_node_failure"] == "restart" for arm in arms)


def _live_lines(status: RunStatus, live: dict[str, Any], now_s: float) -> Iterator[str]:
    for position, job in enumerate(status.running_jobs, live["ended"] + 1):
        rounds = [round_ for node, round_ in enumerate(job["rounds"]) if node not in job["lost"]]
        score = job["score"]
        quality = ""
        if score:
            quality = f", {score['metric']} {score['value']:.4g} at {format_number(score['time_s'], 4)} s"
        is_estimate = job.get("max_rounds_is_estimate", False)
        yield (
            f"  now      {job['arm']} seed {job['seed']} ({position} of {live['jobs']}) for "
            f"{format_duration(now_s - job['started_s'])}: round "
            f"{format_round_range(rounds, job['max_rounds'], is_estimate=is_estimate)}{quality}"
        )
        for host in job["hosts"]:
            alive = "" if host["alive"] is None else f"{host['alive']} of "
            reached = (
                ""
                if host["slowest"] is None
                else f", round {format_round_range([host['slowest'], host['fastest']])}"
            )
            yield (
                f"  host     {host['name']}: {host['state']}, {alive}{host['members']} processes, "
                f"{len(host['nodes'])} nodes{reached}, last contact "
                f"{max(0.0, now_s - host['heard_s']):.0f} s ago"
            )
        if job["lost"]:
            yield (
                f"  lost     node{'s' * (len(job['lost']) > 1)} {format_ranges(job['lost'])}; "
                "the other nodes continue"
            )
        for stall in job["stalls"]:
            yield f"  stalled  {stall['name']} {stall['what']} (for {now_s - stall['since_s']:.0f} s so far)"
    if time_left := live.get("time_left"):
        yield f"  time     {time_left}"
    for name, reason in live.get("left_out_hosts", {}).items():
        yield f"  host     {name}: left out, because {reason}"
    for name, reason in live.get("refused_logins", {}).items():
        yield f"  host     {name}: the login is refused: {reason}"
    if now_s - live["written_s"] > STALE_WARNING_S:
        yield f"  note     the launcher has not reported progress for {now_s - live['written_s']:.0f} s"


def _read_logged_rounds(status: RunStatus, entry: JobEntry) -> list[int]:
    """Return the round number in the last line of each node's log, for one job.

    ``entry`` is the job's record in the run's manifest.json. A node is omitted if its last line has no round
    number.
    """
    last = map(read_last_event, list_files(status.folder / entry["folder"] / "nodes", "*.jsonl"))
    return [int(event["round"]) for event in last if "round" in event]


# Logs


def log_files(
    status: RunStatus, source: str | None, arm: str | None = None, seed: int | None = None
) -> list[Path]:
    """Return the paths of the requested logs of the job that ``find_job`` selects.

    ``source`` says whose log to return. It is a node number, a host name, ``observer`` (the process that
    evaluates the averaged model), ``timekeeper`` (the process that emulates the network) or ``launcher``.
    None selects the printed output of all hosts, and of the launcher if it is detached. The files of a
    running job may not exist yet.

    Raises:
        ConfigError: the job has no such log.
    """
    if source == "launcher" and all(host["host"] != source for host in status.hosts):
        if not (status.run / LAUNCHER_LOG).exists():
            raise ConfigError(
                f"{status.name} has no log of the launcher, because it was started without --detach; look in "
                "the terminal in which it was started"
            )
        return [status.run / LAUNCHER_LOG]
    launcher_logs = [] if status.detached is None else [status.detached.log]
    if source is None and launcher_logs and arm is None and seed is None:
        with suppress(ConfigError):  # no job has started yet
            return [
                *list_files(JobFolder(status.folder / find_job(status)["folder"]).log("x").parent, "*.log"),
                *launcher_logs,
            ]
        return launcher_logs
    job = find_job(status, arm, seed)
    folder = JobFolder(status.folder / job["folder"])
    running = next((each for each in status.running_jobs if _JOB_KEY(each) == _JOB_KEY(job)), None)
    hosts = {path.stem: path for path in list_files(folder.log("x").parent, "*.log")}
    if source is None:
        return list(hosts.values())
    nodes = {str(int(path.stem)): path for path in list_files(folder.node_log(0).parent, "*[0-9].jsonl")}
    files = {"observer": folder.metrics, "timekeeper": folder.network, **nodes, **hosts}
    if folder.server_log.exists():
        files["server"] = folder.server_log
    if running is not None:  # include logs that do not exist yet
        files |= {str(node): folder.node_log(node) for node in range(len(running["rounds"]))}
    if status.is_alive:
        files |= {host["host"]: folder.log(host["host"]) for host in status.hosts}
    if source in files:
        return [files[source]]
    node_range = f"nodes 0 to {len(nodes) - 1}" if nodes else "no nodes"
    raise ConfigError(
        f"{source!r} has no log in {folder.path}: the job has {node_range} and the hosts "
        f"{', '.join(hosts) or '(none)'}; give a node number, a host name, observer or timekeeper"
    )


def find_job(status: RunStatus, arm: str | None = None, seed: int | None = None) -> JobEntry:
    """Return the first running job with this ``arm`` and ``seed``, or else the last one that started.

    Raises:
        ConfigError: the run has no such job, or none of them has started.
    """
    jobs = sorted(status.manifest.get("jobs", []), key=itemgetter("seed"))  # the order in which jobs start
    for relative in (Path(job["folder"]) for job in jobs):
        if relative.is_absolute() or ".." in relative.parts:
            raise ConfigError(f"{status.name}: manifest.json names a job folder outside the run: {relative}")
    for option, wanted in (("arm", arm), ("seed", seed)):
        known = dict.fromkeys(map(itemgetter(option), jobs))
        if wanted is not None and wanted not in known:
            advice = f"use one of {', '.join(map(format_toml_value, known))}"
            raise ConfigError(format_problem(f"--{option}", wanted, f"is not in {status.name}", advice))
    matches = {
        _JOB_KEY(job): job for job in jobs if arm in (None, job["arm"]) and seed in (None, job["seed"])
    }
    for running in map(_JOB_KEY, status.running_jobs):
        if running in matches:
            return matches[running]
    started = [job for job in matches.values() if (status.folder / job["folder"]).is_dir()]
    if not started:
        which = "its jobs" if len(matches) == len(jobs) else "the selected jobs"
        raise ConfigError(f"{status.name} has no logs yet: none of {which} has started; try again later")
    return started[-1]


@dataclass
class LogFollower:
    """Prints new lines of a run's logs, like ``tail -f``, moving from job to job until the run ends.

    Attributes:
        source: selects the logs, as in ``log_files``.
        count: the number of existing lines to print from the end of each file.
        echo: prints one line.
        announce: prints the name of a job before its logs.
        arm: restricts the logs to the jobs of this arm.
        seed: restricts the logs to the jobs with this seed.
    """

    source: str | None
    count: int
    echo: Callable[[str], None]
    announce: Callable[[str], None] = lambda name: None
    arm: str | None = None
    seed: int | None = None
    _last_job: str | None = None
    _offsets: dict[Path, int] = field(default_factory=dict)
    _last_path: Path | None = None

    def show(self, status: RunStatus) -> None:
        """Print the lines that were added to each log file since the previous call.

        For a file that has not been shown before, print its last ``count`` lines.
        """
        files = log_files(status, self.source, self.arm, self.seed)
        if files != [status.run / LAUNCHER_LOG]:
            job = find_job(status, self.arm, self.seed)
            name = f"{'tuning: ' * (status.folder != status.run)}{job['arm']} seed {job['seed']}"
            if name != self._last_job:
                self.announce(name)
            self._last_job = name
        for path in files:
            lines = self._read_new_lines(path)
            if lines and path != self._last_path:
                if len(files) > 1 or self._last_path is not None:
                    self.echo(f"==> {path} <==")
                self._last_path = path
            for line in lines:
                self.echo(line.decode("utf-8", errors="replace").rstrip("\r\n"))

    def follow(self, status: RunStatus) -> RunStatus:
        """Print new log lines until the run ends, and return the run's final status."""
        while status.is_alive or status.is_finishing:
            time.sleep(FOLLOW_EVERY_S)
            status = read_status(status.run)
            with suppress(ConfigError):  # this job has no such log, but the next job may have one
                self.show(status)
        return status

    def _read_new_lines(self, path: Path) -> deque[bytes]:
        lines: deque[bytes] = deque(maxlen=None if path in self._offsets else self.count)
        offset = self._offsets.get(path, 0)
        with suppress(FileNotFoundError), path.open("rb") as file:
            file.seek(offset)
            for line in file:
                if line.endswith(b"\n"):  # otherwise the line is still being written
                    offset += len(line)
                    lines.append(line)
        self._offsets[path] = offset
        return lines


# Stopping a run


def stop_run(status: RunStatus, *, now: bool) -> RunStatus:
    """Stop a run as Ctrl-C does, wait until it has ended, and return its final status.

    With ``now``, the launcher waits for neither checkpoints nor log lines, as after a second Ctrl-C. If no
    signal can reach the launcher, a file in the run folder asks the launcher to stop.

    Raises:
        RunFailed: the run is not running, cannot be stopped from this machine, or does not stop in time.
        PreflightError: the run folder is not writable.
    """
    launcher = status.launcher
    if launcher is not None and status.life == "elsewhere" and not status.is_alive:
        raise RunFailed(
            f"{status.name} was started on host {launcher.host} and has not reported progress recently; if "
            f"it is still running, run decentral stop {status.name} there"
        )
    if launcher is None or not status.is_alive:
        raise RunFailed(
            f"{status.name} is not running, so there is nothing to stop; see decentral status {status.name}"
        )
    if launcher.is_local and CAN_SEND_INTERRUPT:
        _signal_launcher(launcher, now=now)
    else:
        write_stop_request(status.run, launcher, now=now)
    timeout_s = STOP_TIMEOUT_S if now else STOP_TIMEOUT_S + MAX_STOP_DELAY_S
    deadline_s = time.monotonic() + timeout_s
    while _is_still_working(launcher, status.run):
        if time.monotonic() > deadline_s:
            advice = f"use kill -KILL {launcher.pid}" if CAN_SEND_INTERRUPT else "use the Task Manager"
            raise RunFailed(
                f"the launcher of {status.name} (pid {launcher.pid}) did not exit within "
                f"{timeout_s:.0f} s; {advice} on host {launcher.host} to end it and all its processes"
            )
        time.sleep(0.05)
    return read_status(status.run)


def _signal_launcher(launcher: Launcher, *, now: bool) -> None:
    """Send Ctrl-C to a launcher on this machine, twice with ``now``, unless the launcher has exited."""
    process = launcher.process()
    try:
        if process is not None:
            process.send_signal(signal.SIGINT)
            if now:
                # Use SIGTERM as the second signal, because two pending SIGINTs are delivered as one.
                process.send_signal(signal.SIGTERM)
            process.resume()  # the launcher may be paused
    except psutil.NoSuchProcess:
        pass
    except psutil.AccessDenied as error:
        raise RunFailed(
            f"pid {launcher.pid} belongs to another user; run decentral stop as that user"
        ) from error


def _is_still_working(launcher: Launcher, run: Path) -> bool:
    """Return whether ``launcher`` has yet to finish its work on the folder ``run``."""
    if launcher.is_local and launcher.process() is None:
        return False
    status = read_status(run)
    # A notebook outlives its run, and then removes itself from the manifest.
    return status.launcher == launcher and (
        launcher.is_local or status.life == "elsewhere" or status.is_finishing
    )
