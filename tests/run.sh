#!/usr/bin/env bash
# Every check of this repository: ruff, mypy, import-linter, the documentation, then tests. Non-zero where any of them fails.
#
#   tests/run.sh                  tests of units, algorithms, engines and whole runs: 30 to 45 minutes on two cores
#   tests/run.sh --full           all tests, over an hour; as root also those of emulated hosts (tests/lab)
#   tests/run.sh ARGUMENTS ...    the tests that pytest chooses by them, such as tests/integration or -k name
#
# Tests that need a data set look for it in the folder DECENTRAL_DATA; where it is unset they are skipped,
# with the reason.
set -euo pipefail

# shellcheck source=launch/bootstrap.sh
source "$(dirname -- "$(readlink -f -- "${BASH_SOURCE[0]}")")/../launch/bootstrap.sh"

ensure_venv dev
cd -- "$bootstrap_root"

failed=()
check() {
    printf '== %s\n' "$*"
    "$bootstrap_venv/bin/$1" "${@:2}" || failed+=("$*")
}

check ruff check .
check ruff format --check .
check mypy
check lint-imports
NO_MKDOCS_2_WARNING=1 check mkdocs build --strict --quiet --site-dir build/site

case "$*" in
    "")
        quick=(tests/unit tests/conformance tests/differential tests/e2e)
        check pytest "${quick[@]}" -m "not slow and not alone" -n logical --maxprocesses 8
        check pytest "${quick[@]}" -m "alone and not slow"
        ;;
    --full) check pytest --hypothesis-profile full ;;
    *) check pytest "$@" ;;
esac

((${#failed[@]} == 0)) || printf '== failed: %s\n' "${failed[@]}"
((${#failed[@]} == 0))
