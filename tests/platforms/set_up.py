"""Set up a test rig: Windows Python under Wine, or ARM Linux Python under qemu.

    .venv/bin/python tests/platforms/set_up.py wine FOLDER
    .venv/bin/python tests/platforms/set_up.py arm FOLDER

The rig goes into FOLDER/wine or FOLDER/arm. Its script ``python`` starts the rig's interpreter. Nothing is
installed into the system, and a second call repeats only the steps that are unfinished or outdated.
README.md in this folder lists the requirements.
"""

from __future__ import annotations

import argparse
import configparser
import importlib.metadata
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[2]
# The rigs use the version of this Python, so that it can byte-compile their packages at native speed.
PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
TEST_PACKAGES = ("hypothesis", "pytest", "pytest-timeout", "pytest-xdist", "setuptools")
ARM_TORCH = "2.9.1"
"""A version whose ARM wheel on PyPI is a CPU build. The pinned version's wheel needs CUDA."""

WINDOWS_MARKERS = {
    "os_name": "nt",
    "sys_platform": "win32",
    "platform_system": "Windows",
    "platform_machine": "AMD64",
}
ARM_MARKERS = {"platform_machine": "aarch64"}
ARM_WHEEL_TAGS = ["manylinux2014_aarch64", *(f"manylinux_2_{minor}_aarch64" for minor in range(17, 37))]

# Two settings work around functions that Wine 8 lacks. numpy calls crealf, so Microsoft's C library
# (ucrtbase), which comes with conda's Python, replaces Wine's. torch's OpenMP asks for NUMA nodes unless
# affinity is disabled.
WINE_SCRIPT = """\
#!/bin/sh
# Start a Windows program under Wine. PYTHONPATH may be a Linux list of absolute paths.
rig={rig}
export WINEPREFIX="$rig/prefix" WINEDEBUG="${{WINEDEBUG:--all}}"
export WINELOADER="$rig/debian/usr/lib/wine/wine64" WINESERVER="$rig/debian/usr/lib/wine/wineserver64"
export WINEDLLOVERRIDES="mscoree,mshtml,winemenubuilder.exe=;ucrtbase=n,b" KMP_AFFINITY=disabled
export WINEPATH="Z:$rig/conda;Z:$rig/conda/Library/bin"
case ${{PYTHONPATH:-}} in /*) PYTHONPATH=Z:$(printf %s "$PYTHONPATH" | sed 's/:/;Z:/g') ;; esac
exec {program} "$@"
"""
# The option -0 makes this script sys.executable, so that child processes also run under qemu.
ARM_SCRIPT = """\
#!/bin/sh
# Start ARM Linux Python under qemu.
rig={rig}
exec "$rig/debian/usr/bin/qemu-aarch64-static" -cpu neoverse-n1 -L "$rig/debian/usr/aarch64-linux-gnu" \\
    -0 "$rig/conda/bin/qemu-python" "$rig/conda/bin/python{version}" "$@"
"""
# pydantic-core imports ProcessPrng from a library that Wine 8 lacks. This one forwards it to an equivalent.
RANDOM_LIBRARY = "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"


def run(*command: str | Path, cwd: str | Path | None = None, **variables: str) -> None:
    """Run a command with additional environment variables, and exit if it fails."""
    if not shutil.which(command[0]):
        sys.exit(f"The command {command[0]} is missing. See the requirements in tests/platforms/README.md.")
    done = subprocess.run(command, cwd=cwd, env=os.environ | variables, stdin=subprocess.DEVNULL, check=False)
    if done.returncode:
        sys.exit(f"This command failed with exit code {done.returncode}: {shlex.join(map(str, command))}")


def run_once(step: Callable[..., None], rig: Path, *arguments: object) -> None:
    """Call ``step(rig, *arguments)``, unless an earlier set-up has finished the same call."""
    record = rig / f".{step.__name__}"
    if record.exists() and record.read_text() == repr(arguments):
        return
    print(f"{rig.name}: {step.__name__.replace('_', ' ')}", flush=True)
    record.unlink(missing_ok=True)
    step(rig, *arguments)
    record.write_text(repr(arguments))


def list_packages(markers: dict[str, str]) -> dict[str, str]:
    """Return the pinned version of each package that decentral and pytest need on another platform.

    pip cannot make this list, because it evaluates environment markers for the machine that it runs on.
    """
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pins = dict(line.split("==") for line in lines if line and not line.startswith("#"))
    setup = configparser.ConfigParser()
    setup.read(ROOT / "setup.cfg")
    pending = [*setup["options"]["install_requires"].strip().splitlines(), *TEST_PACKAGES]
    packages: dict[str, str] = {}
    while pending:
        requirement = Requirement(pending.pop())
        name = canonicalize_name(requirement.name)
        is_needed = not requirement.marker or requirement.marker.evaluate(markers | {"extra": ""})
        if is_needed and name in pins and name not in packages:  # Only CUDA's libraries have no pin.
            packages[name] = pins[name]
            for installed in importlib.metadata.distributions(name=name):
                pending += installed.requires or []
    return dict(sorted(packages.items()))


def unpack_debian_packages(rig: Path, names: list[str]) -> None:
    """Download Debian packages and unpack them into the rig."""
    with tempfile.TemporaryDirectory(dir=rig) as downloads:
        run("apt-get", "-qq", "-o", "APT::Sandbox::User=root", "download", *names, cwd=downloads)
        for package in Path(downloads).iterdir():
            run("dpkg", "--extract", package, rig / "debian")


def install_python(rig: Path, platform: str, version: str) -> None:
    """Install conda-forge's Python for another platform into the rig."""
    shutil.rmtree(rig / "conda", ignore_errors=True)
    (rig / ".install_wheels").unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(dir=rig) as cache:
        run(
            *("micromamba", "create", "--yes", "--quiet", "--prefix", rig / "conda", "--platform", platform),
            *("--override-channels", "--channel", "conda-forge", "--no-pyc", f"python={version}"),
            MAMBA_ROOT_PREFIX=cache,
            CONDA_OVERRIDE_GLIBC="2.36",
        )


def install_wheels(rig: Path, library: str, tags: list[str], packages: dict[str, str]) -> None:
    """Install wheels for another platform into the standard library's ``site-packages``, and byte-compile."""
    target = rig / library / "site-packages"
    shutil.rmtree(target, ignore_errors=True)
    run(
        *(sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--target", target),
        *("--only-binary=:all:", "--python-version", PYTHON_VERSION, *(f"--platform={tag}" for tag in tags)),
        *("pip", *(f"{name}=={version}" for name, version in packages.items())),
        TMPDIR=str(rig),  # pip can then move the files instead of copying them.
    )
    # Compiling under emulation is many times slower. Files that do not compile are examples or templates.
    skipped = r"/(tests?|testing/_internal|_inductor|onnx|idlelib|lib2to3)/"
    command = [sys.executable, "-W", "ignore", "-m", "compileall", "-qq", "-x", skipped, "."]
    subprocess.run(command, cwd=rig / library, check=False)


def write_script(path: Path, template: str, rig: Path, **fields: str) -> None:
    """Write an executable shell script for the rig."""
    path.write_text(template.format(rig=shlex.quote(str(rig)), **fields))
    path.chmod(0o755)


def prepare_wine(rig: Path, python_version: str) -> None:
    """Make the unpacked Wine work without an installation, and create its Windows folders."""
    usr = rig / "debian" / "usr"
    shutil.copy(usr / "lib/wine/wineserver64", usr / "lib/wine/wineserver")
    shutil.copy(usr / "x86_64-w64-mingw32/lib/zlib1.dll", usr / "lib/x86_64-linux-gnu/wine/x86_64-windows")
    (rig / "random.def").write_text(RANDOM_LIBRARY)
    run("ld", "-m", "i386pep", "--dll", "-e", "0", "-o", "conda/bcryptprimitives.dll", "random.def", cwd=rig)
    run(rig / "wine", "wineboot", "--init")
    run(rig / "wine", "winecfg", "-v", "win10")


def set_up_wine(rig: Path) -> None:
    """Set up Windows Python under Wine."""
    run_once(unpack_debian_packages, rig, ["wine", "wine64", "libwine", "libz-mingw-w64"])
    run_once(install_python, rig, "win-64", PYTHON_VERSION)
    run_once(install_wheels, rig, "conda/Lib", ["win_amd64"], list_packages(WINDOWS_MARKERS))
    write_script(rig / "wine", WINE_SCRIPT, rig, program='"$WINELOADER"')
    write_script(rig / "wineserver", WINE_SCRIPT, rig, program='"$WINESERVER"')
    write_script(rig / "python", WINE_SCRIPT, rig, program='"$WINELOADER" "$rig/conda/python.exe"')
    run_once(prepare_wine, rig, PYTHON_VERSION)


def set_up_arm(rig: Path) -> None:
    """Set up ARM Linux Python under qemu."""
    run_once(unpack_debian_packages, rig, ["qemu-user-static", "libc6-arm64-cross"])
    run_once(install_python, rig, "linux-aarch64", PYTHON_VERSION)
    packages = list_packages(ARM_MARKERS) | {"torch": ARM_TORCH}
    run_once(install_wheels, rig, f"conda/lib/python{PYTHON_VERSION}", ARM_WHEEL_TAGS, packages)
    for script in (rig / "conda/bin/qemu-python", rig / "python"):
        write_script(script, ARM_SCRIPT, rig, version=PYTHON_VERSION)


def main() -> None:
    """Set up the rig that the command line names, and check that its Python starts."""
    rigs = {"wine": set_up_wine, "arm": set_up_arm}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("rig", choices=rigs)
    parser.add_argument("folder", type=Path, help="the folder for all rigs")
    arguments = parser.parse_args()
    rig = arguments.folder.resolve() / arguments.rig
    rig.mkdir(parents=True, exist_ok=True)
    rigs[arguments.rig](rig)
    check = "import numpy, platform, pydantic_core; print(platform.platform(), 'is ready.')"
    # Python does not start under Wine if one of its standard streams is a regular file.
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run([rig / "python", "-c", check], input="", text=True, check=False, **pipes)
    if done.returncode:
        sys.exit(f"{done.stdout}The rig's Python does not work. See tests/platforms/README.md.")
    print(done.stdout.strip())
    print(f"To test it, run: DECENTRAL_TEST_RIGS={rig.parent} pytest tests/platforms -k {rig.name}")


if __name__ == "__main__":
    main()
