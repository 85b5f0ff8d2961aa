# shellcheck shell=bash
# Sourced by launch/run_cluster.sh and tests/run.sh. It makes sure that .venv in this checkout contains the
# packages that setup.cfg and constraints.txt require. An environment that is up to date is not changed.
#
# pip uses your own configuration: PIP_INDEX_URL, PIP_EXTRA_INDEX_URL, PIP_FIND_LINKS and pip.conf all apply.
# On Linux, the default package index serves torch's CUDA build, which is several GB larger than the CPU build.
# If you have no GPU, you can point PIP_EXTRA_INDEX_URL at an index with CPU builds before the first use.
#
# These scripts must work with what macOS ships: bash 3.2 and the BSD tools, without flock and sha256sum.

bootstrap_root=$(CDPATH='' cd -P -- "$(dirname -- "${BASH_SOURCE[0]}")/.." && pwd -P)
bootstrap_venv="$bootstrap_root/.venv"
bootstrap_stamp="$bootstrap_venv/decentral.stamp"
bootstrap_log="$bootstrap_venv/decentral.log"
bootstrap_lock="$bootstrap_root/.venv.lock"

say() { printf '%s: %s\n' "${0##*/}" "$*" >&2; }
refuse() { say "$*" && exit 3; }
version_of() { { "$1" --version 2>&1 || true; } | { read -r _ version && printf '%s' "$version"; } }
checksums() { if command -v sha256sum >/dev/null; then sha256sum "$@"; else shasum -a 256 "$@"; fi; }

# wanted_stamp VERSION: print the stamp file of an up-to-date .venv, without its last line, which names the extra.
# The stamp includes the path, because a virtual environment breaks when it is moved.
wanted_stamp() {
    printf 'python %s\nroot %s\n%s\n' "$1" "$bootstrap_root" \
        "$(cd -- "$bootstrap_root" && checksums setup.cfg pyproject.toml constraints.txt)"
}

# is_ready EXTRA: succeed if .venv is complete and matches the requirement files, this path and this Python.
is_ready() {
    [[ -r $bootstrap_stamp ]] || return 1
    local stamp version
    stamp=$(<"$bootstrap_stamp") version=$(version_of "${PYTHON:-$bootstrap_venv/bin/python}")
    [[ ${stamp%$'\n'*} == "$(wanted_stamp "$version")" && (-z $1 || ${stamp##*$'\n'} == "extra $1") ]]
}

# describe_obstacle PYTHON: print why the packages of constraints.txt do not exist for PYTHON, or nothing if they do.
# The limits are those of torch. Update them, and docs/get-started.md, when its version changes.
describe_obstacle() {
    local system advice='To install other versions, see "Other versions of Python or Linux" in docs/get-started.md.'
    system=$("$1" -I -c 'import platform as p; print(p.system(), p.machine(), *p.libc_ver())')
    case $system in
        "Darwin x86_64"*)
            echo "$1 is a Python for Intel Macs, for which pip has no PyTorch 2.3 or newer. On Apple silicon, install" \
                "a Python for arm64 and set PYTHON=... On an Intel Mac, see \"Intel Macs\" in docs/get-started.md." ;;
        *" glibc 2.1"[0-9] | *" glibc 2.2"[0-7])
            echo "this system has glibc ${system##* }, but the tested version of PyTorch needs glibc 2.28 or newer. $advice" ;;
        Darwin* | *" glibc "*)
            [[ $(version_of "$1") == 3.1[1-4].* ]] ||
                echo "$1 is Python $(version_of "$1"), but the tested version of PyTorch needs Python 3.11 to 3.14." \
                    "Install one of these and set PYTHON=/path/to/python. $advice" ;;
        *) echo "this system has no glibc, which PyTorch needs. Use a system or container with Debian or Ubuntu, for example." ;;
    esac
}

# find_python: set bootstrap_python to an interpreter that can create a virtual environment with the packages.
find_python() {
    local candidates=(python3.13 python3.12 python3.11 python3 python3.14) obstacle=''
    [[ ${PYTHON:-} ]] && candidates=("$PYTHON")
    for bootstrap_python in "${candidates[@]}"; do
        [[ $(version_of "$bootstrap_python") == 3.1[1-9].* ]] || continue
        obstacle=$(describe_obstacle "$bootstrap_python")
        [[ -z $obstacle ]] && "$bootstrap_python" -I -c 'import ensurepip, venv' 2>/dev/null && return
    done
    [[ -z $obstacle ]] || refuse "$obstacle"
    refuse "decentral needs Python 3.11 to 3.14 with venv and pip; ${candidates[*]}: none of these qualifies; install it" \
        "(Debian, Ubuntu: apt install python3-venv; macOS: brew install python@3.13, or the installer from python.org)" \
        "or set PYTHON=..."
}

# call_flock FLAGS: lock file descriptor 9. The lock belongs to the open file, so it outlasts the Python that takes it.
call_flock() { "$bootstrap_python" -I -c "from fcntl import *; flock(9, $1)"; }

# lock: wait until no other process is setting up .venv, and keep the others out until unlock is called.
lock() {
    local error
    : >>"$bootstrap_lock" || refuse "cannot write $bootstrap_lock; use a checkout that belongs to you"
    exec 9>>"$bootstrap_lock"
    bootstrap_lock_folder=''
    error=$(call_flock 'LOCK_EX | LOCK_NB' 2>&1) && return
    if [[ $error == *BlockingIOError* ]]; then
        say "waiting for another set-up of $bootstrap_venv"
        call_flock LOCK_EX || refuse "could not lock $bootstrap_lock; run this again"
    else
        lock_with_folder
    fi
}

# lock_with_folder: lock on a file system without flock. Only one process can create the folder.
lock_with_folder() {
    local folder="$bootstrap_lock.d" waited_s=0
    local advice="if no other set-up is running, remove the folder $folder"
    until mkdir -- "$folder" 2>/dev/null; do
        ((waited_s > 0)) || say "waiting for another set-up of $bootstrap_venv; $advice"
        ((waited_s < 3600)) || refuse "the other set-up has not ended after an hour; $advice"
        sleep 1
        waited_s=$((waited_s + 1))
    done
    bootstrap_lock_folder=$folder
    trap unlock EXIT
}

unlock() {
    exec 9>&-
    [[ -z $bootstrap_lock_folder ]] || rmdir -- "$bootstrap_lock_folder"
    bootstrap_lock_folder=''
}

# logged COMMAND...: run COMMAND with its output in the log. If it fails, print the end of the log and exit.
logged() {
    "$@" >"$bootstrap_log" 2>&1 && return
    tail -n 15 -- "$bootstrap_log" >&2
    refuse "setting up $bootstrap_venv failed (log: $bootstrap_log); correct the cause and run this again"
}

# ensure_venv [EXTRA]: create or update .venv if necessary. Several processes may call this at the same time.
ensure_venv() {
    local extra=${1:-} made_for='' wanted
    is_ready "$extra" && return
    case $OSTYPE in
        msys* | cygwin*) refuse "this script needs Linux or macOS; on Windows, install with pip (docs/get-started.md)" ;;
    esac
    find_python
    lock
    is_ready "$extra" && unlock && return
    [[ -r $bootstrap_stamp ]] && made_for=$(head -n 2 -- "$bootstrap_stamp")
    if [[ $made_for != unfinished && $made_for != python*$'\n'root* && $(ls -A -- "$bootstrap_venv" 2>/dev/null) ]]; then
        refuse "$bootstrap_venv was not made by this script; move it away, then run this again"
    fi
    wanted=$(wanted_stamp "$(version_of "$bootstrap_python")") # hash the files now: they may change while pip runs
    mkdir -p -- "$bootstrap_venv"
    echo unfinished >"$bootstrap_stamp" # if the set-up is killed, the next call recreates the environment
    if [[ $made_for != "$(head -n 2 <<<"$wanted")" ]]; then
        say "making $bootstrap_venv with Python $(version_of "$bootstrap_python") ($bootstrap_python)"
        # Remove only what venv has created. For example, src/ holds the user's checkouts from `pip install -e URL`.
        rm -rf -- "$bootstrap_venv"/{bin,include,lib,lib64,pyvenv.cfg}
        logged "$bootstrap_python" -I -m venv -- "$bootstrap_venv"
    fi
    say "installing the packages of constraints.txt (minutes the first time; log: $bootstrap_log)"
    cd -- "$bootstrap_root" || exit
    # pip inherits the lock. If only this script is killed, the next call still waits for pip to finish.
    PIP_DISABLE_PIP_VERSION_CHECK=1 logged "$bootstrap_venv/bin/python" -I -m pip install --no-input \
        --constraint constraints.txt --editable ".${extra:+[$extra]}"
    cd -- "$OLDPWD" || exit
    printf '%s\nextra %s\n' "$wanted" "${extra:-none}" >"$bootstrap_stamp"
    unlock
    say "ready"
}
