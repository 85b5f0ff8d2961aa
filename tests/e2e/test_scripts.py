"""run_cluster.sh and tests/run.sh set up their own virtual environment.

The tests replace Python with a stub that records its calls. The PATH has only commands that macOS ships. To
test another version of bash, put it first on your own PATH.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.paths import ROOT
from tests.support.waiting import wait_for

RUN, CHECK = "launch/run_cluster.sh", "tests/run.sh"
SCRIPTS = ("launch/bootstrap.sh", RUN, CHECK, ".ci/run", ".ci/quick")
FILES = ("setup.cfg", "pyproject.toml", "constraints.txt", *SCRIPTS)
TOOLS = (
    *("bash", "env", "dirname", "id", "ls", "find", "mkdir", "rmdir", "sleep"),
    *("touch", "mv", "rm", "cp", "cat", "chmod", "tail", "head", "printf"),
)
# Before macOS 12.3, readlink had no option -f.
READLINK = f"""#!/bin/sh
[ "$1" = -- ] && exec {shutil.which("readlink")} "$@"
"""
# A minimal Linux lacks shasum.
SHASUM = f"""#!/bin/sh
[ "$1 $2" = "-a 256" ] && shift 2 && exec {shutil.which("sha256sum")} "$@"
"""

PYTHON = r"""#!/usr/bin/env bash
set -eu
note() { printf '%s\n' "$*" >>"$NOTES"; }
case "$*" in
    --version) echo "Python @VERSION@" ;;
    "-I -c import ensurepip, venv") exit @NO_VENV@ ;;
    "-I -c import platform "*) echo "@MACHINE@" ;;
    "-I -c from fcntl import "*)
        if [[ ${NO_FLOCK:-} ]]; then echo "OSError: [Errno 38] Function not implemented" >&2; exit 1; fi
        exec "$REAL_PYTHON" -S "$@"
        ;;
    "-I -m venv -- "*)
        note venv
        mkdir -p "$5/bin"
        cp "$0" "$5/bin/python"
        for tool in decentral ruff mypy lint-imports mkdocs pytest; do
            cp "$(dirname "$0")/tool" "$5/bin/$tool"
        done
        ;;
    "-I -m pip install "*)
        note "pip ${*: -1}"
        if [[ ${PIP_BLOCKS:-} ]]; then echo begun >"$PIP_BLOCKS.begun"; cat "$PIP_BLOCKS.go"; fi
        if [[ ${PIP_SAYS:-} ]]; then echo "$PIP_SAYS"; exit 1; fi
        ;;
    *) echo "unexpected: $*" >&2; exit 99 ;;
esac
"""

TOOL = r"""#!/usr/bin/env bash
name=${0##*/}
echo "$name in $PWD, safe path ${PYTHONSAFEPATH:-}:$(printf ' <%s>' "$@")"
[[ ${FAILS:-} != "$name" && ${FAILS:-} != "$name $1 $2" ]]
"""


class Checkout:
    """A copy of the scripts, with a PATH that holds only the tools they need and Python stubs."""

    def __init__(self, folder: Path) -> None:
        self.root, self.bin, self.call_log = folder / "a checkout", folder / "bin", folder / "notes"
        self.bin.mkdir()
        for name in TOOLS:
            (self.bin / name).symlink_to(shutil.which(name) or "missing on this machine")
        self.add_program("tool", TOOL)
        self.add_program("readlink", READLINK)
        if shasum := shutil.which("shasum"):
            (self.bin / "shasum").symlink_to(shasum)
        else:
            self.add_program("shasum", SHASUM)
        for name in FILES:
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, self.root / name)

    def add_program(self, name: str, text: str) -> str:
        """Put the script ``text`` on the PATH as ``name``, and return its path."""
        path = self.bin / name
        path.write_text(text)
        path.chmod(0o755)
        return str(path)

    def python(self, name: str, version: str, *, venv: bool = True, machine: str = "Darwin arm64") -> str:
        """Install a stub of Python ``version`` as ``name`` on the PATH, and return its path."""
        text = PYTHON.replace("@VERSION@", version).replace("@NO_VENV@", "0" if venv else "1")
        return self.add_program(name, text.replace("@MACHINE@", machine))

    def start(self, script: str, *arguments: str, cwd: Path | None = None, **extra: str) -> Any:
        inherited = {name: os.environ[name] for name in ("TMPDIR", "HOME", "DECENTRAL_TEST_SESSION")}
        inherited["REAL_PYTHON"] = sys.executable
        return subprocess.Popen(
            [self.root / script, *arguments],
            cwd=cwd or self.root.parent,
            env={**inherited, "PATH": str(self.bin), "NOTES": str(self.call_log), **extra},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def run(self, script: str, *arguments: str, **options: Any) -> tuple[int, str, str]:
        """Run a script, and return its exit code, standard output and standard error."""
        with self.start(script, *arguments, **options) as process:
            outputs = process.communicate(timeout=60)
        return process.returncode, *outputs

    def pop_calls(self) -> list[str]:
        """Return the calls that the stubs have recorded, and clear the record."""
        calls = self.call_log.read_text().splitlines() if self.call_log.exists() else []
        self.call_log.unlink(missing_ok=True)
        return calls


@pytest.fixture
def bare(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


@pytest.fixture
def checkout(bare: Checkout) -> Checkout:
    """A checkout with a suitable Python on its PATH."""
    bare.python("python3", "3.11.9")
    return bare


def test_script_selects_a_suitable_python(bare: Checkout) -> None:
    """The script uses the first suitable Python, or only the one that ``PYTHON`` names."""
    bare.python("python3", "3.9.2")
    bare.python("python3.13", "3.13.0", venv=False)
    code, _, stderr = bare.run(RUN)
    assert code == 3
    assert "needs Python 3.11 to 3.14 with venv and pip" in stderr
    bare.python("python3.11", "3.11.9")
    code, _, stderr = bare.run(RUN, PYTHON=bare.python("old", "3.10.14"))
    assert code == 3
    assert "old: none of these" in stderr
    assert bare.pop_calls() == []
    code, _, stderr = bare.run(RUN)
    assert code == 0
    assert "with Python 3.11.9" in stderr


def test_python_that_macos_ships_is_too_old(bare: Checkout) -> None:
    bare.python("python3", "3.9.6")
    code, _, stderr = bare.run(RUN)
    assert code == 3
    assert "brew install python@3.13" in stderr
    bare.python("python3.14", "3.14.0")
    assert "with Python 3.14.0" in bare.run(RUN)[2]


def test_python_for_intel_macs_is_refused_or_passed_over(bare: Checkout) -> None:
    bare.python("python3.13", "3.13.0", machine="Darwin x86_64")
    code, _, stderr = bare.run(RUN)
    assert code == 3
    assert "python3.13 is a Python for Intel Macs" in stderr
    assert bare.pop_calls() == []
    bare.python("python3.12", "3.12.4")
    assert "with Python 3.12.4" in bare.run(RUN)[2]


def test_python_without_the_pinned_torch_is_refused_or_passed_over(bare: Checkout) -> None:
    bare.python("python3", "3.15.1", machine="Linux x86_64 glibc 2.28")
    code, _, stderr = bare.run(RUN)
    assert code == 3
    assert "python3 is Python 3.15.1, but the tested version of PyTorch needs Python 3.11 to 3.14" in stderr
    assert bare.pop_calls() == []
    bare.python("python3.14", "3.14.2", machine="Linux x86_64 glibc 2.28")
    assert "with Python 3.14.2" in bare.run(RUN)[2]


@pytest.mark.parametrize(
    ("libc", "message"),
    [("glibc 2.17", "has glibc 2.17"), ("glibc 2.27", "needs glibc 2.28"), (" ", "has no glibc")],
)
def test_linux_without_the_pinned_torch_is_refused(bare: Checkout, libc: str, message: str) -> None:
    bare.python("python3", "3.11.9", machine=f"Linux x86_64 {libc}")
    code, _, stderr = bare.run(RUN)
    assert code == 3
    assert message in stderr
    assert bare.pop_calls() == []


def test_git_bash_on_windows_is_sent_to_pip(checkout: Checkout) -> None:
    code, _, stderr = checkout.run(RUN, OSTYPE="msys")
    assert code == 3
    assert "on Windows, install with pip" in stderr


@pytest.mark.parametrize("script", [RUN, CHECK])
def test_script_finds_its_checkout_through_links(checkout: Checkout, tmp_path: Path, script: str) -> None:
    (tmp_path / "some links").mkdir()
    (tmp_path / "folder").symlink_to((checkout.root / script).parent)
    (tmp_path / "some links" / "relative").symlink_to(f"../folder/{Path(script).name}")
    (tmp_path / "absolute").symlink_to(tmp_path / "some links" / "relative")
    assert checkout.run(str(tmp_path / "absolute"))[0] == 0
    assert f"root {checkout.root}\n" in (checkout.root / ".venv" / "decentral.stamp").read_text()


@pytest.mark.parametrize("command", ["shasum", pytest.param("sha256sum", marks=pytest.mark.linux)])
def test_environment_of_an_earlier_version_stays_valid(checkout: Checkout, command: str) -> None:
    if command == "sha256sum":
        (checkout.bin / "shasum").unlink()
        (checkout.bin / command).symlink_to(str(shutil.which(command)))
    assert checkout.run(RUN)[0] == 0
    sums = [f"{hashlib.sha256((ROOT / name).read_bytes()).hexdigest()}  {name}" for name in FILES[:3]]
    stamp = (checkout.root / ".venv" / "decentral.stamp").read_text()
    assert stamp.splitlines() == ["python 3.11.9", f"root {checkout.root}", *sums, "extra none"]


def test_setup_runs_only_on_first_use_from_any_directory(checkout: Checkout, tmp_path: Path) -> None:
    elsewhere = tmp_path / "else where"
    elsewhere.mkdir()
    arguments = ("my file.toml", "--set", 'topology = { name = "ring" }', "--seeds", "1,2")
    expected = (
        f"decentral in {elsewhere}, safe path 1: <run> <my file.toml> <--set> "
        '<topology = { name = "ring" }> <--seeds> <1,2>\n'
    )
    code, output, stderr = checkout.run(RUN, *arguments, cwd=elsewhere)
    assert (code, output) == (0, expected)
    assert [line.split()[1] for line in stderr.splitlines()] == ["making", "installing", "ready"]
    assert checkout.pop_calls() == ["venv", "pip ."]
    assert checkout.run(RUN, *arguments, cwd=elsewhere) == (0, expected, "")
    assert checkout.pop_calls() == []
    assert checkout.run(RUN, FAILS="decentral")[0] == 1, "the script must return the run's exit code"


def make_file_edit(name: str) -> Callable[[Checkout], None]:
    def append(checkout: Checkout) -> None:
        with (checkout.root / name).open("a") as opened:
            opened.write("# changed\n")

    return append


def move_checkout(checkout: Checkout) -> None:
    checkout.root = checkout.root.rename(checkout.root.with_name("moved"))


@pytest.mark.parametrize(
    ("happens", "done"),
    [
        (make_file_edit("setup.cfg"), ["pip ."]),
        (make_file_edit("constraints.txt"), ["pip ."]),
        (lambda checkout: {"PYTHON": checkout.python("newer", "3.12.4")}, ["venv", "pip ."]),
        (move_checkout, ["venv", "pip ."]),
    ],
    ids=["new requirements", "new pins", "another Python", "a moved checkout"],
)
def test_setup_steps_are_repeated_when_their_inputs_change(
    happens: Callable[[Checkout], Any], done: list[str], checkout: Checkout
) -> None:
    assert checkout.run(RUN)[0] == 0
    checkout.pop_calls()
    variables = happens(checkout) or {}
    assert checkout.run(RUN, **variables)[0] == 0
    assert checkout.pop_calls() == done


def test_new_environment_keeps_the_files_of_the_user(checkout: Checkout) -> None:
    assert checkout.run(RUN)[0] == 0
    kept = [checkout.root / name for name in (".venv.log", ".venv.lock", ".venv/src/mine.py")]
    old_package = checkout.root / ".venv" / "lib" / "package.py"
    for path in (*kept, old_package):
        path.parent.mkdir(exist_ok=True)
        path.write_text("content")
    assert checkout.run(RUN, PYTHON=checkout.python("newer", "3.12.4"))[0] == 0
    assert [path.read_text() for path in kept] == ["content"] * 3
    assert not old_package.exists()


@pytest.mark.parametrize("name", ["pyvenv.cfg", "decentral.stamp"])
def test_environment_created_by_the_user_is_left_alone(checkout: Checkout, name: str) -> None:
    (checkout.root / ".venv").mkdir()
    (checkout.root / ".venv" / name).write_text("mine")
    code, _, stderr = checkout.run(RUN)
    assert code == 3
    assert "was not made by this script" in stderr
    assert checkout.pop_calls() == []


@pytest.mark.parametrize("no_flock", ["", "1"])
def test_pips_failure_is_shown_and_tried_again_next_time(checkout: Checkout, no_flock: str) -> None:
    error = "ERROR: No matching distribution found for torch"
    code, _, stderr = checkout.run(RUN, PIP_SAYS=error, NO_FLOCK=no_flock)
    assert code == 3
    assert "No matching distribution" in stderr
    assert checkout.run(RUN, NO_FLOCK=no_flock)[0] == 0
    assert checkout.pop_calls() == ["venv", "pip ."] * 2


@pytest.mark.parametrize(
    ("killed", "no_flock"), [(False, ""), (True, ""), pytest.param(False, "1", marks=pytest.mark.slow)]
)
def test_second_script_waits_for_setup_or_redoes_a_killed_one(
    killed: bool, no_flock: str, checkout: Checkout, tmp_path: Path
) -> None:
    for name in ("pip.begun", "pip.go"):
        os.mkfifo(tmp_path / name)
    with checkout.start(RUN, PIP_BLOCKS=str(tmp_path / "pip"), NO_FLOCK=no_flock) as first:
        (tmp_path / "pip.begun").read_text()
        if killed:
            os.killpg(first.pid, signal.SIGKILL)
        with checkout.start(RUN, NO_FLOCK=no_flock) as second:
            if not killed:
                assert "waiting for another set-up" in second.stderr.readline()
                (tmp_path / "pip.go").write_text("")
            assert second.communicate(timeout=60)[0].endswith(": <run>\n")
        first.communicate(timeout=60)
    assert checkout.pop_calls() == ["venv", "pip ."] * (1 + killed)


LINTERS = ("ruff", "ruff", "lint-imports")


@pytest.mark.parametrize(
    ("arguments", "failing", "steps"),
    [
        ((), "lint-imports", [*LINTERS, ": <-m> <not (slow or alone or lab or exhaustive)>"]),
        (
            ("--slow",),
            "mkdocs",
            [
                ": <-m> <slow and not (alone or lab or exhaustive)>",
                "mypy",
                "mkdocs",
                ": <-m> <lab and not (alone or exhaustive)>",
                ": <-m> <alone and not exhaustive>",
            ],
        ),
        (
            ("--full",),
            "mypy",
            [
                *LINTERS,
                ": <-m> <not (alone or lab)>",
                "mypy",
                "mkdocs",
                ": <-m> <lab and not alone>",
                ": <-m> <alone>",
            ],
        ),
        (("-k", "a name"), "lint-imports", [*LINTERS, "<-k> <a name>"]),
    ],
)
def test_each_tier_runs_all_its_steps(
    checkout: Checkout, arguments: tuple[str, ...], failing: str, steps: list[str]
) -> None:
    """A failed check fails the script, but the other steps still run.

    The development tools are installed into the environment that an earlier run has created.
    """
    assert checkout.run(RUN)[0] == 0
    checkout.pop_calls()
    code, output, _ = checkout.run(CHECK, *arguments, FAILS=failing)
    assert code == 1
    assert f"== failed: {failing}" in output
    lines = [line for line in output.splitlines() if not line.startswith("==")]
    for step, line in zip(steps, lines, strict=True):
        assert line.startswith(step) or (line.startswith("pytest") and step in line)
    assert checkout.pop_calls() == ["pip .[dev]"]
    assert checkout.run(CHECK, *arguments)[0] == 0


@pytest.mark.parametrize("markers", ["not (alone or lab)", "lab and not alone", "alone"])
def test_each_part_of_the_full_tests_can_fail_the_script(checkout: Checkout, markers: str) -> None:
    code, output, _ = checkout.run(CHECK, "--full", FAILS=f"pytest -m {markers}")
    assert code == 1
    assert output.count("== failed: pytest") == 1
    assert output.count("pytest in ") == 3


@pytest.mark.linux
@pytest.mark.parametrize("chosen", [None, "/chosen"])
@pytest.mark.parametrize(
    ("variable", "name"), [("DECENTRAL_DATA", "data"), ("DECENTRAL_RELEASED", "released")]
)
def test_ci_names_the_folders_beside_the_checkout(
    checkout: Checkout, variable: str, name: str, chosen: str | None
) -> None:
    beside = checkout.root.parent / "shared" / name
    beside.mkdir(parents=True)
    (checkout.root / CHECK).write_text(f'#!/usr/bin/env bash\necho "${variable}: $*"\n')
    variables = {variable: chosen} if chosen else {}
    assert checkout.run(".ci/run", "--full", **variables)[1] == f"{chosen or beside}: --full\n"


@pytest.mark.linux
@pytest.mark.parametrize("failing", [None, ".ci/quick", CHECK])
def test_ci_runs_both_tiers_and_fails_if_either_fails(checkout: Checkout, failing: str | None) -> None:
    for script in (".ci/quick", CHECK):
        (checkout.root / script).write_text(f'#!/bin/sh\necho {script} "$@"\nexit {int(script == failing)}\n')
    code, output, _ = checkout.run(".ci/run")
    assert code == int(failing is not None)
    calls = [line for line in output.splitlines() if not line.startswith("==")]
    assert calls == [".ci/quick", "tests/run.sh --slow"]


@pytest.mark.linux
@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
@pytest.mark.skipif(os.geteuid() == 0, reason="as root, the script would create an account on this machine")
def test_ci_runs_the_quick_tests_in_a_group_writable_clone(checkout: Checkout) -> None:
    git = ["git", "-C", str(checkout.root), "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for arguments in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "--message", "Add the scripts"]):
        subprocess.run([*git, *arguments], check=True, capture_output=True)
    (checkout.root / CHECK).write_text('#!/bin/sh\numask\nstat -c %a "$0"\nrealpath "$0"\nexit 7\n')
    result = subprocess.run(
        [checkout.root / ".ci/quick"], umask=0o077, capture_output=True, text=True, check=False
    )
    assert result.returncode == 7, result.stderr
    umask, mode, script = result.stdout.splitlines()
    assert (umask, mode) == ("0002", "775")
    folder = Path(script).parents[3]
    wait_for("the removal of the clone", lambda: not folder.exists(), timeout_s=60)
