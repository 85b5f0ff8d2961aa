"""Compare an experiment's run time with an earlier commit: ``python -m tests.bench.against COMMIT [FILE]``.

The two versions run alternately, so that changes in the machine's speed affect both alike. CPU time covers
all processes of a run, including the report. Each version first runs once without being timed, which fills
its caches of compiled code. Arguments after the file are passed on to ``decentral run``.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from tests.support.paths import ROOT


@contextmanager
def check_out(commit: str) -> Iterator[Path]:
    """Provide a temporary folder with the code of ``commit``."""
    with tempfile.TemporaryDirectory() as folder:
        earlier = Path(folder) / "earlier"
        git = ["git", "-C", str(ROOT), "worktree"]
        subprocess.run([*git, "add", "--quiet", "--detach", str(earlier), commit], check=True)
        for package in ("launch", "nodes", "results", "topologies"):  # first release: no symlinks in git
            if not (earlier / "decentral" / package).exists():
                (earlier / "decentral" / package).symlink_to(earlier / package)
        try:
            yield earlier
        finally:
            subprocess.run([*git, "remove", "--force", str(earlier)], check=True)


def time_run(tree: Path, arguments: list[str]) -> tuple[float, float]:
    """Run ``decentral run`` with the code in ``tree``, and return its wall-clock and CPU seconds."""
    with tempfile.TemporaryDirectory() as out:
        command = [
            sys.executable,
            "-c",
            "from decentral.launch.cli import main; main()",
            "run",
            *arguments,
            "--out",
            out,
        ]
        start_s = time.monotonic()
        environment = os.environ | {"PYTHONPATH": str(tree)}
        with open(Path(out) / "printed", "wb") as output:
            process = subprocess.Popen(command, cwd=tree, env=environment, stdout=output, stderr=output)
            _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
        if process.returncode:
            sys.exit(f"{tree}: exit code {process.returncode}\n{(Path(out) / 'printed').read_text()[-2000:]}")
        return time.monotonic() - start_s, usage.ru_utime + usage.ru_stime


def main() -> None:
    """Print a JSON line per pair of runs, and one with the medians of their ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("commit")
    parser.add_argument(
        "experiment",
        nargs="?",
        default=str(Path(__file__).with_name("comparison.toml")),
        help="an experiment file, or a built-in experiment of both commits (default: comparison.toml)",
    )
    parser.add_argument("--repeats", type=int, default=1)
    parser.add_argument(
        "--here", default="", help="options for this checkout only, such as --here='--executor inline'"
    )
    parser.add_argument(
        "--together",
        action="store_true",
        help="run both commits at once, which steadies the CPU time ratio but invalidates wall-clock times",
    )
    options, extra_arguments = parser.parse_known_args()
    file = Path(options.experiment)
    arguments = [str(file.resolve()) if file.exists() else options.experiment, *extra_arguments]
    arguments_here = [*arguments, *options.here.split()]
    ratios = []
    with check_out(options.commit) as earlier:
        time_run(ROOT, arguments_here)
        time_run(earlier, arguments)
        for _ in range(options.repeats):
            with ThreadPoolExecutor(2 if options.together else 1) as pool:
                both = pool.map(time_run, (ROOT, earlier), (arguments_here, arguments))
                (wall_s, cpu_s), (earlier_wall_s, earlier_cpu_s) = both
            ratios.append((wall_s / earlier_wall_s, cpu_s / earlier_cpu_s))
            measured = {"wall_s": wall_s, "cpu_s": cpu_s, "earlier_wall_s": earlier_wall_s}
            measured |= {"earlier_cpu_s": earlier_cpu_s}
            print(json.dumps({name: round(value, 1) for name, value in measured.items()}), flush=True)
    wall, cpu = (round(statistics.median(each), 3) for each in zip(*ratios, strict=True))
    print(json.dumps({"wall_ratio": wall, "cpu_ratio": cpu}))


if __name__ == "__main__":
    main()
