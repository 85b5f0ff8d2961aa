"""Run the manual's experiments with limited links, and store their results: ``python docs/curves/study.py``.

Each experiment has one or more commands, and the file study/NAME.csv has a row for each of their jobs. The
script skips a command that this file already names, and resumes a command that was interrupted. The commands
run in the checkout from which Python imports decentral, which need not be the checkout of this script.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pandas as pd
from export import export_curves
from export_jobs import label_jobs

import decentral
from decentral.results.analysis.compare import summarize_jobs
from decentral.results.reading.read import read_run
from decentral.results.reading.run_data import Run

CHECKOUT = Path(decentral.__file__).parents[1]
DATA = Path(__file__).resolve().parent / "study"
RUNS = CHECKOUT / "results/runs/study"
RESULTS = re.compile(
    r"seed|rounds|time_s|node_avg|avg_model|consensus|bytes_per_node|below_target_s|time_to_target"
    r"|backdoor|membership|membership_sure|linked|recorded\..*"
)
"""The columns of summary.csv that are stored, if a run has them."""

SEEDS = (1, 2, 3)
INLINE = "--executor inline --cores 1 --no-report"
PREDICT = "--dry-run --predict --predict-rounds 10"
PUBLISHED_ARMS = "--arm DivShare --arm AD-PSGD --arm SWIFT"
EXAMPLES = (
    "divshare_most_changed",
    "fedbuff",
    "deepsqueeze",
    "powergossip",
    "dfedsam",
    "pens",
    "cross_gradient",
)
MOVIELENS_LIMITS_S = {
    **dict.fromkeys(("DivShare", "AD-PSGD", "SWIFT", "AD-PSGD (once a round)"), 129.0),  # 650 rounds
    # These arms run for only 150 rounds, because their queues grow by up to 47 MB per round.
    **dict.fromkeys(("AD-PSGD (authors' code)", "SWIFT (authors' code)"), 29.8),
}
CIFAR10_LIMIT = "--set run.time_limit_s=100.7"  # 350 rounds take 100.61 s.
MESSAGE_COST = "--set network.stragglers=0 --set network.overhead_bytes=600 --set network.overhead_ms=1.0"
TEN_SHARDS = "--set data.partition.shards=10"
FIFTEEN_STRAGGLERS = "--set network.stragglers=15"


def format_cifar10_job(experiment: str, arm: str, *options: str, seed: int = 1) -> str:
    """Return the arguments of one job with the DivShare paper's 350 rounds on CIFAR-10."""
    return " ".join([f'divshare/{experiment} --arm "{arm}" --seeds {seed}', CIFAR10_LIMIT, *options, INLINE])


def format_divshare_job(fragments: int, *options: str) -> str:
    """Return the arguments of DivShare's job on CIFAR-10 with this number of fragments."""
    count = f"--set arm.DivShare.fragments.count={fragments}"
    return format_cifar10_job("appendix_b", "DivShare", count, *options)


def format_authors_job(algorithm: str, *options: str) -> str:
    """Return the arguments of a job on CIFAR-10 with a baseline as the DivShare authors implemented it.

    The job needs 7 GB for its send queues, so it writes no checkpoints and cannot be resumed.
    """
    settings = "--set network.straggler_factor=5.0 --set checkpoint.auto_every_s=0"
    return format_cifar10_job("fig4", f"{algorithm} (authors' code)", settings, *options)


def list_movielens_jobs(straggler_factor: float) -> list[str]:
    """Return the arguments of each job of divshare/fig4_movielens with this factor."""
    return [
        f'divshare/fig4_movielens --arm "{arm}" --seeds {seed} --set run.time_limit_s={limit_s} '
        f"--set network.straggler_factor={straggler_factor} {INLINE}"
        for seed in SEEDS
        for arm, limit_s in MOVIELENS_LIMITS_S.items()
    ]


SHORT_EXPERIMENTS = {
    "receivers": [f"divshare/receivers --seeds {seed} {PREDICT}" for seed in SEEDS],
    "fig7": [f"divshare/fig7 {PUBLISHED_ARMS} --seeds {seed} {PREDICT}" for seed in SEEDS],
    "fig7-one-message": [
        f"divshare/fig7 {PUBLISHED_ARMS} --seeds {seed} {PREDICT} --set network.concurrency=1"
        for seed in SEEDS
    ],
    "fig3": [f"divshare/fig3 {INLINE}"],
    "queue-digits": [f"divshare/queue_digits {INLINE}"],
    "fig6a-digits": [f"divshare/fig6a_digits --set network.straggler_factor=5.0 {INLINE}"],
    "fig6b-digits": [
        f'divshare/fig6b_digits --arm "8 stragglers" --arm "8 stragglers, messages cost" {INLINE}'
    ],
    "churn": [f"churn {INLINE}"],
    "privacy-noise": [f"privacy_noise {INLINE}"],
    "privacy": [f"privacy {INLINE}"],
    **{
        f"example-{name}": [f"examples/{name}/experiment.toml {INLINE}"]
        for name in ("argus", *EXAMPLES, "divshare_measured")
    },
    "fig7-movielens": [
        f"divshare/fig7_movielens --scale small {PUBLISHED_ARMS} --seeds {seed} {INLINE}" for seed in SEEDS
    ],
    "default-tuned": [f"default_tuned {INLINE}"],
    "mosaic-fig4-movielens": [f"mosaic/fig4_movielens --seeds {seed} {INLINE}" for seed in SEEDS],
    "mosaic-fig6-movielens": [f"mosaic/fig6_movielens --seeds {seed} {INLINE}" for seed in SEEDS],
    "fig8": [f"divshare/fig8 --seeds {seed} {INLINE}" for seed in SEEDS],
}
LONG_EXPERIMENTS = {
    "appendix-b": [
        format_cifar10_job("appendix_b", arm, seed=seed)
        for seed in SEEDS
        for arm in ("DivShare", "AD-PSGD", "SWIFT", "Mosaic K=16, degree 2")
    ],
    "authors-code": [format_authors_job("AD-PSGD"), format_authors_job("SWIFT")],
    "no-stragglers": [
        format_cifar10_job("appendix_b", arm, "--set network.stragglers=0")
        for arm in ("DivShare", "AD-PSGD", "SWIFT")
    ],
    "one-fragment": [format_divshare_job(1)],
    "message-cost-10-fragments": [format_divshare_job(10, MESSAGE_COST)],
    "message-cost-100-fragments": [format_divshare_job(100, MESSAGE_COST)],
    "ten-shards-one-fragment": [format_divshare_job(1, TEN_SHARDS)],
    "ten-shards-10-fragments": [format_divshare_job(10, TEN_SHARDS)],
    "15-stragglers": [
        format_cifar10_job("appendix_b", "DivShare", FIFTEEN_STRAGGLERS),
        format_cifar10_job("appendix_b", "AD-PSGD", FIFTEEN_STRAGGLERS),
        format_authors_job("AD-PSGD", FIFTEEN_STRAGGLERS),
    ],
    "aws-regions": [
        format_cifar10_job("fig7", "DivShare"),
        format_cifar10_job("fig7", "AD-PSGD", "--set arm.AD-PSGD.algorithm.exchanges=16"),
        format_cifar10_job("fig7", "SWIFT"),
    ],
    "fig4-movielens-stragglers": list_movielens_jobs(5.0),
    "fig4-movielens-no-stragglers": list_movielens_jobs(1.0),
}
"""The experiments that have one job per command. Their learning curves are stored too."""
EXPERIMENTS = SHORT_EXPERIMENTS | LONG_EXPERIMENTS
"""The arguments of ``decentral run`` for each command of each experiment, in the order in which they run."""


def read_output(*command: str) -> str:
    """Run ``command`` in the checkout, and return what it prints."""
    wide = os.environ | {"COLUMNS": "1000"}  # A table must not wrap its cells.
    return subprocess.check_output(command, cwd=CHECKOUT, env=wide, encoding="utf-8")


def read_commit() -> str:
    """Return the commit of the checkout, which may have changes only in its manual."""
    if read_output("git", "status", "--porcelain", "--", ".", ":!docs"):
        raise SystemExit(f"{CHECKOUT} has changes, so no commit describes its results; commit them first")
    return read_output("git", "rev-parse", "--short=8", "HEAD").strip()


def list_missing_commands(name: str) -> list[str]:
    """Return the commands of the experiment ``name`` whose results are not stored yet."""
    file = DATA / f"{name}.csv"
    stored = set(pd.read_csv(file)["command"]) if file.exists() else set()
    commands = [f"decentral run {arguments}" for arguments in EXPERIMENTS[name]]
    return [command for command in commands if command not in stored]


def predict_jobs(command: str) -> pd.DataFrame:
    """Run a command with ``--predict``, and return its table of averages per node and round."""
    output = read_output(sys.executable, "-m", *shlex.split(command))
    lines = output.partition("Averages per node and round")[2].splitlines()
    cells = [re.split(r" {3,}", line.strip()) for line in lines]
    header, *rows = (row for row in cells if len(row) > 1)
    return pd.DataFrame(rows, columns=header)[["arm", "seed", "arrived", "staleness", "consensus left"]]


def finish_run(command: str, commit: str) -> Run:
    """Run ``command``, or resume its run folder from the same commit, and return the finished run."""
    out = RUNS / hashlib.sha256(f"{commit} {command}".encode()).hexdigest()[:12]
    manifest = next(out.glob("*/manifest.json"), None)
    if manifest is None:
        read_output(sys.executable, "-m", *shlex.split(command), "--out", str(out))
    elif not read_run(manifest.parent).complete:
        read_output(sys.executable, "-m", "decentral", "resume", str(manifest.parent), "--no-report")
    (manifest,) = out.glob("*/manifest.json")
    return read_run(manifest.parent)


def store_command(name: str, command: str) -> None:
    """Run one command of the experiment ``name``, and add the results of its jobs to the stored data."""
    commit = read_commit()
    if PREDICT in command:
        table = predict_jobs(command)
    else:
        run = finish_run(command, commit)
        jobs = summarize_jobs(run).dropna(axis="columns", how="all")
        table = label_jobs(run, jobs, list(filter(RESULTS.fullmatch, jobs.columns)))
        if name in LONG_EXPERIMENTS:
            export_curves(run, DATA / name / f"seed-{run.jobs[0].seed}")
    file = DATA / f"{name}.csv"
    earlier = [pd.read_csv(file, dtype={"commit": str})] if file.exists() else []
    table = pd.concat([*earlier, table.assign(commit=commit, command=command)])
    DATA.mkdir(exist_ok=True)
    table.to_csv(file, index=False, float_format="%.6g", lineterminator="\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", help="the experiments to run; by default, all of them")
    parser.add_argument("--list", action="store_true", help="only print the commands that are missing")
    options = parser.parse_args()
    if unknown := set(options.names) - set(EXPERIMENTS):
        parser.error(f"unknown experiments: {', '.join(unknown)}; choose from {', '.join(EXPERIMENTS)}")
    for experiment in options.names or EXPERIMENTS:
        for missing in list_missing_commands(experiment):
            print(f"{experiment}: {missing}", flush=True)
            if not options.list:
                store_command(experiment, missing)
