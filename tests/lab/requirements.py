"""Check that this machine has the programs and privileges that emulated hosts need."""

from __future__ import annotations

import os
import shutil
import subprocess

SEARCH_PATH = f"{os.environ.get('PATH', '')}:/usr/local/sbin:/usr/sbin:/sbin"
"""PATH plus the sbin folders, which hold daemons and are usually only on root's PATH."""

COMMANDS = {
    "ip": "iproute2",
    "tc": "iproute2",
    "nsenter": "util-linux",
    "unshare": "util-linux",
    "sshd": "openssh-server",
    "ssh": "openssh-client",
}
"""The Debian package that provides each required command."""
SLURM_COMMANDS = {"slurmctld": "slurmctld", "slurmd": "slurmd", "srun": "slurm-client", "munged": "munge"}


def find_command(command: str) -> str | None:
    """Return the path of ``command``, also searching the sbin folders, or None."""
    return shutil.which(command, path=SEARCH_PATH)


def find_compiler() -> str | None:
    """Return the path of a C compiler, which clock skew needs (see clock.py), or None."""
    return find_command("cc") or find_command("gcc") or find_command("tcc")


def find_unmet_requirement(*, slurm: bool = False) -> str | None:
    """Return why this machine cannot emulate hosts, or None if it can.

    With ``slurm``, the Slurm programs are required too.
    """
    commands = {**COMMANDS, **(SLURM_COMMANDS if slurm else {})}
    missing = [command for command in commands if find_command(command) is None]
    if missing:
        packages = " ".join(sorted({commands[command] for command in missing}))
        return f"emulated hosts need {', '.join(missing)}; apt-get install {packages}"
    attempt = ["sh", "-c", "unshare --mount --net true && ip link set lo up"]
    result = subprocess.run(attempt, env={"PATH": SEARCH_PATH}, capture_output=True, text=True, check=False)
    if result.returncode:
        return f"emulated hosts need root with CAP_SYS_ADMIN and CAP_NET_ADMIN: {result.stderr.strip()}"
    return None
