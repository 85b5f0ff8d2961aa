"""The init process (PID 1) of an emulated host.

This file runs as a script in new network, mount, PID, UTS, IPC and time namespaces, and uses only the
standard library. It reads the host's configuration (the plan) as one JSON line from standard input, builds
the host's file system, and prints its own process ID on the real machine. It then waits for the line ``go``,
which means that the network is connected. Finally it starts sshd and reaps orphans forever.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

SSHD_CONFIG = """\
ListenAddress {address}
HostKey /etc/ssh/lab_host_key
AuthorizedKeysFile /etc/ssh/lab_authorized_keys
PidFile /run/sshd.pid
PermitRootLogin prohibit-password
PasswordAuthentication no
KbdInteractiveAuthentication no
UsePAM no
UseDNS no
PrintMotd no
PrintLastLog no
X11Forwarding no
MaxStartups 200
MaxSessions 200
LogLevel ERROR
Subsystem sftp internal-sftp
Include /etc/ssh/lab_environment
"""
SESSION_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


def mount(*arguments: str | Path) -> None:
    """Run mount(8) with the given arguments."""
    subprocess.run(["mount", *map(str, arguments)], check=True, stdin=subprocess.DEVNULL)


def mount_overlay(disk: Path) -> Path:
    """Mount a private copy-on-write overlay of the machine's root, and return the mount point.

    Writes to the overlay are stored in ``disk``.
    """

    def try_mount(folder: Path) -> bool:
        for name in ("upper", "work", "root", "private"):
            (folder / name).mkdir(parents=True, exist_ok=True)
        layers = f"lowerdir=/,upperdir={folder}/upper,workdir={folder}/work"
        result = subprocess.run(
            ["mount", "-t", "overlay", "overlay", "-o", layers, f"{folder}/root"], check=False
        )
        return result.returncode == 0

    if not try_mount(disk):
        # If / is itself an overlay, it cannot hold the upper layer, but a tmpfs can.
        mount("-t", "tmpfs", "tmpfs", disk)
        if not try_mount(disk):
            raise SystemExit(f"no overlay of / can be made, on disk or in memory ({disk})")
    return disk / "root"


def mount_file_systems(root: Path, plan: dict[str, Any]) -> None:
    """Mount the host's private file systems and the machine's folders that it may read."""
    mount("-t", "proc", "proc", root / "proc")
    mount("-t", "sysfs", "sysfs", root / "sys")
    if os.path.ismount("/sys/fs/cgroup"):  # slurmd does not start without it
        mount("--rbind", "/sys/fs/cgroup", root / "sys/fs/cgroup")
    mount("--rbind", "/dev", root / "dev")
    mount("-t", "tmpfs", "-o", "mode=1777", "shm", root / "dev/shm")
    mount("-t", "devpts", "-o", "newinstance,ptmxmode=0666,mode=620,gid=5", "devpts", root / "dev/pts")
    mount("-t", "tmpfs", "-o", "mode=755", "run", root / "run")
    (root / "run/sshd").mkdir()
    (root / "run/lock").mkdir()
    for hidden in plan["hidden"]:
        if (mount_point := path_in_host(root, hidden)).is_dir():
            private_folder = Path(plan["disk"], "private", hidden.strip("/").replace("/", "+"))
            private_folder.mkdir(exist_ok=True)
            shutil.copymode(mount_point, private_folder)
            mount("--bind", private_folder, mount_point)
    for shown in plan["shown"]:
        mount_point = path_in_host(root, shown)
        mount_point.mkdir(parents=True, exist_ok=True)
        mount("--bind", shown, mount_point)
        mount("-o", "remount,bind,ro", mount_point)


def path_in_host(root: Path, path: str) -> Path:
    """Return the location of the absolute ``path`` below the host's ``root``."""
    return root / path.lstrip("/")


def configure_identity(root: Path, plan: dict[str, Any]) -> None:
    """Set the host name, list the other hosts, disable DNS, and install the ssh keys."""
    socket.sethostname(plan["name"])
    (root / "etc/hostname").write_text(plan["name"] + "\n")
    (root / "etc/hosts").write_text(plan["etc_hosts"])
    (root / "etc/resolv.conf").unlink(missing_ok=True)
    (root / "etc/resolv.conf").touch()
    shadow = root / "etc/shadow"
    # sshd refuses logins to a locked account, even with a key.
    lines = ["root:*:" + line.split(":", 2)[2] if line.startswith("root:!") else line
             for line in shadow.read_text().splitlines()]  # fmt: skip
    shadow.write_text("\n".join(lines) + "\n")
    ssh = root / "etc/ssh"
    ssh.mkdir(exist_ok=True)
    write_file(ssh / "lab_host_key", plan["client"]["id"], 0o600)
    write_file(ssh / "lab_authorized_keys", plan["public_key"], 0o644)
    write_file(ssh / "lab_sshd_config", SSHD_CONFIG.format(address=plan["address"]), 0o644)
    environment = ssh / "lab_environment"
    if not environment.exists():
        write_file(environment, plan["ssh_environment"], 0o644)
    home = root / "root/.ssh"
    home.mkdir(mode=0o700, exist_ok=True)
    for name in ("id", "known_hosts", "config"):
        write_file(home / name, plan["client"][name], 0o600)


def write_file(path: Path, text: str, mode: int) -> None:
    """Write a file whose permissions are at no time wider than ``mode``."""
    path.unlink(missing_ok=True)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w", encoding="utf-8") as file:
        file.write(text)


def pivot_root(root: Path) -> None:
    """Make ``root`` the root file system, and unmount the machine's root."""
    os.chdir(root)
    old = Path(".oldroot")
    old.mkdir(exist_ok=True)
    subprocess.run(["pivot_root", ".", ".oldroot"], check=True)
    subprocess.run(["umount", "-l", "/.oldroot"], check=True)
    os.chdir("/")
    Path("/.oldroot").rmdir()


def run_sshd_and_reap() -> None:
    """Start sshd, and then reap terminated child processes forever."""
    read, wake = os.pipe()
    os.set_blocking(wake, False)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    subprocess.Popen(
        [shutil.which("sshd") or "/usr/sbin/sshd", "-D", "-e", "-f", "/etc/ssh/lab_sshd_config"],
        stdin=subprocess.DEVNULL,
        env={"PATH": SESSION_PATH},
    )
    while True:
        os.read(read, 64)
        try:
            while os.waitpid(-1, os.WNOHANG) != (0, 0):
                pass
        except ChildProcessError:  # the host stays up even if sshd is gone
            continue


def main() -> None:
    """Set up the host from the plan on standard input, and run until the host is killed."""
    plan = json.loads(sys.stdin.readline())
    # /proc still belongs to the real machine, so this is the process ID outside the namespace.
    outer_pid = os.readlink("/proc/self")
    root = mount_overlay(Path(plan["disk"]))
    mount_file_systems(root, plan)
    configure_identity(root, plan)
    pivot_root(root)
    print(outer_pid, flush=True)
    if sys.stdin.readline() != "go\n":
        raise SystemExit("the cable never came")
    devnull = os.open("/dev/null", os.O_RDWR)
    os.dup2(devnull, 0)
    os.dup2(2, 1)
    run_sshd_and_reap()


if __name__ == "__main__":
    main()
