#!/usr/bin/env bash
# Runs an experiment on the nodes of a Slurm job. From the checkout, on a login node:
#
#   sbatch -N 3 launch/cluster.sbatch [EXPERIMENT] [options of launch/run_cluster.sh]
#
# Options for sbatch go before the script's name and override the lines below. DECENTRAL_DATA, if set, is
# passed on. The run folder is results/runs/ in the checkout; --out names another place. After a time limit or
# scancel, `sbatch ... launch/cluster.sbatch --resume RUN` continues the run.
#
# With --array=1-10 or --array=0-9, and -N 1, each of ten array tasks runs a tenth of the jobs. The same command without
# --array and with --reuse then writes the full report. To repeat the failed tasks 3 and 7 alone, give the size of
# the whole array: PARTS=10 sbatch --array=3,7 ...

#SBATCH --job-name=decentral
#SBATCH --nodes=3
#SBATCH --time=04:00:00
#SBATCH --output=decentral-%j.log
#SBATCH --open-mode=append
# Use all cores. The experiment's nodes are spread over the hosts in proportion to their cores.
#SBATCH --exclusive
# Use all memory, instead of the site's default amount.
#SBATCH --mem=0
# Keep the allocation if a host fails, so that its jobs can continue on the other hosts.
#SBATCH --no-kill
# Stop the run a minute before the time limit, so that the logs, checkpoints and report are complete.
#SBATCH --signal=B:TERM@60
# If your site requires these options, remove one # or give them on the command line:
##SBATCH --partition=NAME
##SBATCH --account=NAME
##SBATCH --constraint=NAME
# Request GPUs per host for train.device = "cuda" or "auto". --exclusive alone provides no GPUs.
##SBATCH --gres=gpu:4
# Where Python 3.11 to 3.14 comes from a module, load it here, for example:
# module load python/3.11

set -euo pipefail

# Slurm runs a copy of this script from another folder, so look for the checkout where sbatch was called.
program=("${SLURM_SUBMIT_DIR:-}/launch/run_cluster.sh")
if [[ ! -x ${program[0]} ]]; then
    program=(decentral run)
    if ! command -v decentral >/dev/null; then
        printf 'cluster.sbatch: %s holds no launch/run_cluster.sh, and decentral is not installed; %s\n' \
            "${SLURM_SUBMIT_DIR:-the folder that sbatch was called in}" \
            'call it in the checkout, or with the environment active: sbatch -N 3 launch/cluster.sbatch' >&2
        exit 2
    fi
fi

# Every task of a job array runs one part. Task 0 runs the last part, so an index always means the same part,
# whether the array counts from 0 or from 1. That matters when a single task is repeated.
part=()
if [[ -n ${SLURM_ARRAY_TASK_ID:-} ]]; then
    index=$SLURM_ARRAY_TASK_ID first=$SLURM_ARRAY_TASK_MIN last=$SLURM_ARRAY_TASK_MAX count=$SLURM_ARRAY_TASK_COUNT
    if [[ -z ${PARTS:-} ]] && ((first > 1 || last == 0 || last - first + 1 != count)); then
        printf 'cluster.sbatch: %s %s %s\n' \
            "the number of parts is unknown, because the array's indices are not 1-N or 0-(N-1)." \
            "To split the experiment into $count part(s), use --array=1-$count." \
            "To repeat tasks of an earlier array, give the size of that array: PARTS=N sbatch --array=$index ..." >&2
        exit 2
    fi
    parts=${PARTS:-$count}
    if ((index == 0)); then
        index=$parts
    fi
    part=(--part "$index/$parts" --no-report)
fi

# Start the run in the background, because bash delays traps until a foreground command has ended. A signal
# interrupts `wait`, so wait in a loop. A signal that arrives before the run has a pid is forwarded afterwards.
run='' signaled=''
trap 'signaled=yes; [[ -z $run ]] || kill -TERM "$run" 2>/dev/null || true' TERM INT
"${program[@]}" "$@" ${part[@]+"${part[@]}"} --slurm &
run=$!
[[ -z $signaled ]] || kill -TERM "$run" 2>/dev/null || true
while kill -0 "$run" 2>/dev/null; do
    wait "$run" || true
done
code=0
wait "$run" || code=$?
exit "$code"
