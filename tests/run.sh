#!/usr/bin/env bash
# Run the checks and tests of this repository. The exit status is non-zero if any of them fails.
#
#   tests/run.sh                  ruff, import-linter and the quick tests: 5 minutes on two cores
#   tests/run.sh --slow           mypy, the documentation build and the tests marked `slow`, `alone` or `lab`
#   tests/run.sh --full           every check and test, including the tests marked `exhaustive`
#   tests/run.sh ARGUMENTS ...    the linters, then pytest with these arguments, such as -k name
#
# Tests that need a dataset look for it in the folder DECENTRAL_DATA, and are skipped if it is not there.
# The tests on emulated hosts (`lab`) are skipped without root. On macOS, the tests that need Linux are skipped.
set -euo pipefail

# Follow symbolic links to this script. `readlink -f` would do that, but older versions of macOS lack it.
script=${BASH_SOURCE[0]}
while target=$(readlink -- "$script"); do
    [[ $target == /* ]] && script=$target || script=$(dirname -- "$script")/$target
done
# shellcheck source=launch/bootstrap.sh
source "$(dirname -- "$script")/../launch/bootstrap.sh"

ensure_venv dev
cd -- "$bootstrap_root"
# Variables such as PYTHONPATH, PYTHONWARNINGS and PYTHONOPTIMIZE would change the outcome of tests.
# tests/conftest.py removes the other variables that would do so.
# shellcheck disable=SC2086
unset ${!PYTHON*}

failed=()
check() {
    printf '== %s (after %d s)\n' "$*" "$SECONDS"
    "$bootstrap_venv/bin/$1" "${@:2}" || failed+=("$*")
}

lint() {
    # Check only the project's files, because users keep their own code and their runs in the checkout.
    local paths=(decentral docs examples launch nodes results tests topologies setup.py README.md CONTRIBUTING.md)
    check ruff check --extend-exclude results/runs "${paths[@]}"
    check ruff format --check --extend-exclude results/runs "${paths[@]}"
    check lint-imports
}

report_failures() {
    ((${#failed[@]} == 0)) || printf '== failed: %s\n' "${failed[@]}"
    ((${#failed[@]} == 0))
}

parallel=(-n logical --maxprocesses 8 --dist worksteal)

# check_side_by_side LAB_MARKERS OTHER_MARKERS [ARGUMENTS ...]: run mypy, mkdocs and two selections of tests.
# mypy and mkdocs use one core, and the tests on emulated hosts mostly wait, so the other tests run at the same time.
# The pipe delays the output of its left side until the other tests have ended.
# A background job is not an option, because it would ignore Ctrl-C, and so would the runs that it starts.
check_side_by_side() {
    local lab_markers=$1 other_markers=$2
    shift 2
    {
        failed=()
        check mypy
        NO_MKDOCS_2_WARNING=1 check mkdocs build --strict --site-dir build/site
        check pytest -m "$lab_markers" "$@"
        report_failures
    } 2>&1 | {
        failed=()
        check pytest -m "$other_markers" "$@" "${parallel[@]}" </dev/null
        cat
        report_failures
    } || failed+=("one of the steps that ran side by side (see above)")
}

case "$*" in
    "")
        lint
        check pytest -m "not (slow or alone or lab or exhaustive)" "${parallel[@]}"
        ;;
    --slow)
        check_side_by_side "lab and not (alone or exhaustive)" "slow and not (alone or lab or exhaustive)"
        check pytest -m "alone and not exhaustive"
        ;;
    --full)
        lint
        check_side_by_side "lab and not alone" "not (alone or lab)" --hypothesis-profile full
        check pytest -m alone --hypothesis-profile full
        ;;
    *)
        lint
        check pytest "$@"
        ;;
esac

printf '== the checks took %d s\n' "$SECONDS"
report_failures
