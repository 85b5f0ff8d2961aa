"""Run the programs of an earlier commit on that commit and on this checkout, and list the differences.

    python -m tests.released.compare COMMIT                    # all programs, in about 20 minutes
    python -m tests.released.compare COMMIT churn examples/    # those whose names contain one of these words

The script compares exit codes, tables, notes, warnings and CPU times. Both versions of a program run at the
same time, each in a new process, so that changes in the machine's speed affect both alike. The exit code is 1
if a program differs.
"""

import argparse
import compileall
import difflib
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.bench.against import check_out
from tests.released.programs import list_programs
from tests.support.paths import ROOT

MAX_CPU_RATIO = 1.2
_PROGRESS = re.compile(r"\[\d+:\d\d:\d\d\] (?!NOTE|WARNING)")


class Result(NamedTuple):
    exit_code: int
    lines: list[str]
    cpu_s: float


def run_program(program, tree):
    """Run the commands of ``program`` with the code in ``tree``, until one of them fails."""
    cpu_s = 0.0
    with tempfile.TemporaryDirectory() as name, tempfile.TemporaryFile("w+", encoding="utf-8") as output:
        folder = Path(name).resolve()
        for file, content in program.files.items():
            (folder / file).write_bytes(content)
        environment = os.environ | {"PYTHONPATH": str(tree), "DECENTRAL_OFFLINE": "1", "OMP_NUM_THREADS": "1"}
        for arguments in program.commands:
            command = [sys.executable, "-P", "-m", "decentral", *arguments]
            process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = os.waitstatus_to_exitcode(status)
            cpu_s += usage.ru_utime + usage.ru_stime
            if process.returncode:
                break
        output.seek(0)
        text = output.read().replace(sys.executable, "python")
        text = text.replace(str(folder), "FOLDER").replace(str(tree), "CHECKOUT")
    return Result(process.returncode, list_statements(text), cpu_s)


def list_statements(text):
    """Return the rows and sentences of a command's output, without progress, dates and free memory."""
    statements = []
    for line in text.splitlines():
        if not _PROGRESS.match(line):
            words = re.sub(r"^\[[\d:]+\] |-\d{8}-\d{6}|─|(?<=this machine) \([\d.]+ GB\)", "", line).split()
            statements += filter(None, re.split(r"(?<=\.) (?=[A-Z])", " ".join(words)))
    return statements


def list_differences(old, new):
    """Return a line for each way in which the result ``new`` differs from ``old``."""
    lines = [f"exit code {new.exit_code} instead of {old.exit_code}"] * (old.exit_code != new.exit_code)
    changes = difflib.unified_diff(old.lines, new.lines, n=0, lineterm="")
    lines += [line for line in list(changes)[2:] if not line.startswith("@@")]
    if is_slower(old, new):
        lines.append(f"CPU time {new.cpu_s:.1f} s instead of {old.cpu_s:.1f} s")
    return lines


def is_slower(old, new):
    return new.cpu_s > MAX_CPU_RATIO * old.cpu_s


def run_both(program, trees):
    """Return the results of ``program`` in two trees. A slowdown counts only if a second run confirms it."""
    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(partial(run_program, program), trees))
        if is_slower(*results):  # The first run may have filled the cache of compiled code.
            results = list(pool.map(partial(run_program, program), trees))
    return results


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("commit")
    parser.add_argument("words", nargs="*", help="run only the programs whose names contain one of them")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="the folder of the newer version")
    options = parser.parse_args()
    with check_out(options.commit) as earlier:
        trees = earlier, options.checkout.resolve()
        for tree in trees:
            compileall.compile_dir(tree / "decentral", quiet=1)
            for package in ("launch", "nodes", "results", "topologies"):
                compileall.compile_dir(tree / package, quiet=1)
        words = options.words or [""]
        programs = [each for each in list_programs(earlier) if any(word in each.name for word in words)]
        if not programs:
            parser.error("no program has such a name")
        different = 0
        failed = []
        for program in programs:
            old, new = run_both(program, trees)
            if differences := list_differences(old, new):
                different += 1
                print(program.name, *differences, sep="\n    ", flush=True)
            elif old.exit_code:
                failed.append(program.name)
    print(f"{different} of {len(programs)} programs differ")
    if failed:
        print(f"These programs fail alike in both versions, for example without data: {', '.join(failed)}")
    sys.exit(1 if different else 0)


if __name__ == "__main__":
    main()
