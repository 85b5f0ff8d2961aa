#!/usr/bin/env bash
# Runs an experiment; sets up .venv in this checkout on first use. Works from any directory.
#
#   launch/run_cluster.sh [EXPERIMENT] [--set key=value ...] [--seeds 1,2,3] [--out DIR]
#                         [--executor processes|inline] [--strict] [--detach] [--dry-run [--predict]]
#                         [--hosts FILE | --slurm | --ray ADDRESS] [--spread runs|nodes] [--send-data] [--part I/N]
#                         [--cores N] [--memory SIZE]
#   launch/run_cluster.sh --resume RUN [--hosts FILE | --slurm | --ray ADDRESS] [--send-data] [--strict] [--detach]
#
# EXPERIMENT is a file, or the name of a file in launch/experiments/. Without it, the experiment quickstart runs.
# --hosts runs the experiment over ssh on the machines in FILE, which is a list of names or a TOML file. The code
# and missing packages are copied to the hosts. A host needs the launcher's Python version, or access to a package
# index. Built-in datasets are copied too, and --send-data copies the whole data folder.
# --slurm uses the current allocation of salloc; for sbatch, use cluster.sbatch.
# --resume continues a run that was stopped. --detach lets the run continue in the background.
#
# PYTHON selects the Python for .venv (3.11 to 3.14). bootstrap.sh describes what pip installs, and from where.
# Exit codes: 0 done, 2 wrong usage or configuration, 3 a requirement is not met, 4 a node or host failed,
# 5 interrupted, 6 a real-time run could not keep pace (--strict).
set -euo pipefail

# Follow symbolic links to this script. `readlink -f` would do that, but older versions of macOS lack it.
script=${BASH_SOURCE[0]}
while target=$(readlink -- "$script"); do
    [[ $target == /* ]] && script=$target || script=$(dirname -- "$script")/$target
done
# shellcheck source=launch/bootstrap.sh
source "$(dirname -- "$script")/bootstrap.sh"

ensure_venv

# As with `python -P`: a file of the current directory named like a module must never be imported.
export PYTHONSAFEPATH=1
exec "$bootstrap_venv/bin/decentral" run "$@"
