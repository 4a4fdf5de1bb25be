# Sourced by the scripts. Creates the virtual environment if it is missing, and repairs it after an interruption.
#
#   environment EXTRAS                     installs bitfleet with these extras in .venv; sets $PYTHON
#   flower [with-torch]                    creates a separate environment for Flower; sets BITFLEET_FLOWER
#   converters                             likewise for the converters of accelerators; sets BITFLEET_CONVERTERS
#   cpu_converters                         likewise for pnnx and onnx2tf, and installs LiteRT; sets BITFLEET_CPU_CONVERTERS
#   return_to_caller                       goes back to where the script was started; sets $ROOT to the checkout
#
# Libraries get the versions in scripts/lib/locks. If those cannot be installed, others do, unless $needs_lock is set.
#
# BITFLEET_VENV         another place for the environment
# BITFLEET_FLOWER       a virtual environment that has Flower already, and for with-torch also PyTorch and Pillow
# BITFLEET_TORCH        another torch requirement, for example torch==2.9.1 on a board
# BITFLEET_TORCH_INDEX  fallback index for PyTorch's CPU builds; default: PyTorch's own index

# shellcheck shell=bash
TORCH=2.13.0
LITERT=2.5.1
LOCKS=scripts/lib/locks
TORCH_INDEX=${BITFLEET_TORCH_INDEX:-https://download.pytorch.org/whl/cpu}

case " $* " in # the arguments of the script that sources this
*" --help "* | *" -h "*) wants_help=yes ;;
*) wants_help= ;;
esac

environment() {
    unset PYTHONDONTWRITEBYTECODE # otherwise each of our many processes would recompile all sources
    local extras=$1 venv=${BITFLEET_VENV:-.venv} lock=$LOCKS/environment.txt state warning='' torch=''
    state=$(find aggregator edge protocol bitfleet/datasets -name '*.[ch]' | LC_ALL=C sort | xargs cat pyproject.toml "$lock" | checksum)
    PYTHON="$venv/bin/python"
    if is_ready "$venv/bitfleet-$extras-$state"; then
        return
    fi
    if [[ "$extras" =~ ^(edge|package|local-fleet|demo|fuzz)$ ]] && is_ready "$venv/bitfleet-dev-$state"; then
        return # dev includes everything that these have
    fi
    if [ -n "$wants_help" ]; then
        usage
    fi

    [ -w . ] || stop "this folder is read-only, and the installation writes to it: copy it to a folder of your own"
    virtual_environment "$venv"
    # The marks of other commits must go, or a return to one of them would keep these versions.
    find "$venv/" -maxdepth 1 -type f -name 'bitfleet-*-[0-9]*' ! -name '*.*' ! -name "*-$state" -delete
    if [[ ! "$extras" =~ ^(edge|package|local-fleet|fuzz)$ ]]; then
        has torch || install_torch "$lock"
        torch=$(pin_installed torch) # an installer would rather replace it than break the lock
    fi
    say "installing bitfleet with the extras of '$extras' (about a minute, once)"
    install_locked "$lock" --editable ".[$extras]" ${torch:+"$torch"} || install_unlocked --editable ".[$extras]"
    for module in bitfleet.{edge.commands.agent,cli,commands.demo,aggregator.server.service,edge.training.reference.trainer}; do
        "$PYTHON" -c "import $module" 2>/dev/null & # compiles what most commands use
    done | heartbeat
    printf %s "$warning" >"$venv/bitfleet-$extras-$state"
    say "ready"
}

# The file $1 marks a finished installation. It is empty, or holds the warning that its versions are not locked.
is_ready() {
    if [ ! -s "$1" ]; then
        [ -e "$1" ]
        return
    fi
    [ -z "${needs_lock:-}" ] && say "$(cat "$1")"
}

checksum() {
    cksum | cut -d' ' -f1
}

# Flower pins versions that conflict with ours, so it gets its own environment.
flower() {
    if [ -n "${BITFLEET_FLOWER:-}" ]; then
        return
    fi
    export BITFLEET_FLOWER=$PWD/.venv-flower
    local PYTHON="$BITFLEET_FLOWER/bin/python"
    if [ ! -e "$BITFLEET_FLOWER/ready" ]; then
        virtual_environment "$BITFLEET_FLOWER"
        say "installing Flower for comparison in $BITFLEET_FLOWER (once)"
        quietly pip_install 'flwr==1.41.*' msgpack
        touch "$BITFLEET_FLOWER/ready"
    fi
    if [ "${1:-}" = with-torch ] && [ ! -e "$BITFLEET_FLOWER/ready-with-torch" ]; then
        install_torch "$LOCKS/environment.txt"
        quietly pip_install torch pillow
        touch "$BITFLEET_FLOWER/ready-with-torch"
    fi
}

# RKNN needs old libraries, so the converters get their own environment too.
converters() {
    [ "$(uname -sm)" = "Linux x86_64" ] || stop "the converters of accelerators need Linux on x86-64"
    BITFLEET_CONVERTERS=$(realpath "${BITFLEET_VENV:-.venv}")/converters
    export BITFLEET_CONVERTERS
    local lock=$LOCKS/converters.txt ready
    ready=$BITFLEET_CONVERTERS/ready-$(cat "$LOCKS"/converters* | checksum)
    if ! is_ready "$ready"; then
        local PYTHON="$BITFLEET_CONVERTERS/bin/python" new_environment='' warning=''
        rm -f "$BITFLEET_CONVERTERS"/ready*
        attempt python3.12 -m venv "$BITFLEET_CONVERTERS" || attempt python3.11 -m venv --clear "$BITFLEET_CONVERTERS" ||
            stop "RKNN's converter needs Python 3.11 or 3.12, with its venv module"
        virtual_environment "$BITFLEET_CONVERTERS"
        install_torch "$lock"
        say "installing TensorRT, RKNN and OpenVINO in $BITFLEET_CONVERTERS (2 GB on disk, once)"
        local libraries=("$(pin_installed torch)" --requirement "$LOCKS/converters.in")
        local programs=(--no-deps --requirement "$LOCKS/converters-no-deps.in")
        install_locked "$lock" "${libraries[@]}" || install_unlocked "${libraries[@]}"
        install_locked "$lock" "${programs[@]}" || install_unlocked "${programs[@]}"
        printf %s "$warning" >"$ready"
    fi
}

# onnx2tf needs exact versions of its libraries, including an older LiteRT, and a newer Python than we do.
cpu_converters() {
    BITFLEET_CPU_CONVERTERS=$(realpath "${BITFLEET_VENV:-.venv}")/cpu-converters
    export BITFLEET_CPU_CONVERTERS
    local lock=$LOCKS/cpu-converters.txt ready
    ready=$BITFLEET_CPU_CONVERTERS/ready-$LITERT-$(checksum <"$lock")
    if [ -e "$ready" ] || [ -n "$wants_help" ]; then
        return
    fi
    local litert=(--no-deps "ai-edge-litert==$LITERT") # it needs only NumPy to run a model
    uv_install "${litert[@]}" || quietly pip_install "${litert[@]}"

    local PYTHON="$BITFLEET_CPU_CONVERTERS/bin/python" new_environment=''
    attempt python3.12 -m venv --clear "$BITFLEET_CPU_CONVERTERS" ||
        attempt python3.13 -m venv --clear "$BITFLEET_CPU_CONVERTERS" ||
        stop "onnx2tf needs Python 3.12 or 3.13, with its venv module"
    say "installing pnnx and onnx2tf in $BITFLEET_CPU_CONVERTERS (700 MB on disk, once)"
    install_locked "$lock" --no-deps --requirement "$lock" || stop "$(reason "$output")"
    # The command only starts this program, but imports PyTorch first.
    ln -sf "$BITFLEET_CPU_CONVERTERS"/lib/python*/site-packages/pnnx/pnnx "$BITFLEET_CPU_CONVERTERS/bin/pnnx"
    touch "$ready"
}

# Paths in a script's arguments are relative to the folder that it was started in.
return_to_caller() {
    ROOT=$PWD
    [[ "$PYTHON" = /* ]] || PYTHON="$ROOT/$PYTHON"
    cd "$OLDPWD" || exit
}

# Print the help of the running script without its libraries, and exit.
usage() {
    local python script
    python=$(newest_python)
    script=$(cd "$OLDPWD" && cd "$(dirname "$0")" && pwd)/${0##*/}
    "$python" scripts/lib/usage.py "$script"
    exit
}

# Create a virtual environment with pip in the folder $1, or finish an interrupted one.
virtual_environment() {
    local venv=$1 python package clear=
    if [ -e "$venv/pyvenv.cfg" ]; then
        undo_uv "$venv"
        for package in "$venv"/lib/python*/site-packages/*.dist-info; do
            if [ -d "$package" ] && [ ! -e "$package/RECORD" ]; then
                rm -r "$package" # pip writes RECORD last: without it, the package is half installed
            fi
        done
        rm -rf "$venv"/lib/python*/site-packages/~* # what pip was about to replace
    fi
    if has pip; then
        return
    fi
    if "$PYTHON" -c '' 2>/dev/null; then
        python=$PYTHON
    else
        python=$(newest_python)
        [ ! -e "$venv/pyvenv.cfg" ] || clear=--clear # the Python that it was made with is gone
    fi
    [ -e "$venv" ] || new_environment=$venv
    say "making a virtual environment in $venv"
    quietly "$python" -m venv --without-pip $clear "$venv"
    quietly "$PYTHON" -m ensurepip --default-pip # venv would do it, but hide why it failed
}

# On Linux, the default build of torch brings gigabytes of CUDA; +cpu names the one without it.
# The lock $1 chooses uv. The caller then installs the libraries that torch needs.
install_torch() {
    if [ -n "${BITFLEET_TORCH:-}" ]; then
        say "installing $BITFLEET_TORCH"
        quietly pip_install "$BITFLEET_TORCH"
        return
    fi
    case $("$PYTHON" -c 'import platform; print(platform.system(), platform.machine())') in
    "Darwin x86_64") stop "Intel Macs are not supported: PyTorch 2.2 was the last with packages for them" ;;
    Darwin*) say "installing torch (about 100 MB, once)" ;;
    *)
        say "installing torch, its CPU build (about 200 MB, once)"
        if install_locked "$1" --no-deps "torch==$TORCH+cpu" ||
            attempt pip_install --no-deps --extra-index-url "$TORCH_INDEX" "torch==$TORCH+cpu"; then
            return
        fi
        say "no index offers the CPU build: installing the default one, with CUDA (3 GB to download, 6 GB on disk)"
        ;;
    esac
    quietly pip_install "torch>=2.6,!=2.10.*,<=$TORCH" # macOS before 14 has no newer one than 2.11
}

has() {
    pin_installed "$1" >/dev/null 2>&1
}

# Print a requirement for exactly the installed version of the package $1.
pin_installed() {
    "$PYTHON" -c 'import importlib.metadata as m, sys; print(sys.argv[1], m.version(sys.argv[1]), sep="==")' "$1"
}

# Install the other arguments with the versions of the lock $1. Return false if that fails.
install_locked() {
    local arguments=(--constraint "$@")
    uv_install "${arguments[@]}" || attempt pip_install "${arguments[@]}"
}

# After install_locked has failed, install any versions that the requirements allow, and set $warning.
install_unlocked() {
    local problem="the locked versions cannot be installed here" conflict
    conflict=$(echo "$output" | sed -n 's/.*The user requested (constraint) //p' | tail -n 1)
    [ -z "$conflict" ] || problem="$problem ($conflict)"
    [ -z "${needs_lock:-}" ] || stop "$problem: $(reason "$output")"
    uv_install "$@" || quietly pip_install "$@"
    warning="warning: $problem, so this environment has others that the requirements allow"
    say "$warning"
}

# Install with uv. Return false if pip has to do it, which also explains any failure.
uv_install() {
    local venv=${PYTHON%/bin/python}
    { ls "$venv"/lib/python*/site-packages >"$venv/listing" && mv "$venv/listing" "$venv/before-uv"; } 2>/dev/null || return
    if with_heartbeat "$PYTHON" -P scripts/lib/uv_install.py "$@" >/dev/null; then
        rm "$venv/before-uv"
        return
    fi
    undo_uv "$venv"
    return 1
}

# uv writes a package's files in any order, so all that an unfinished run has added must be installed again.
undo_uv() {
    local venv=$1 package
    [ -e "$venv/before-uv" ] || return 0
    for package in "$venv"/lib/python*/site-packages/*.dist-info; do
        grep -qxF "${package##*/}" "$venv/before-uv" || rm -rf "$package"
    done
    rm "$venv/before-uv"
}

pip_install() {
    "$PYTHON" -m pip install --no-input --disable-pip-version-check --no-compile --retries 2 "$@"
}

newest_python() {
    local candidate found='' check='
import sys, sysconfig
sys.exit(not (3, 11) <= sys.version_info < (3, 15) or bool(sysconfig.get_config_var("Py_GIL_DISABLED")))'
    for candidate in python3.14 python3.13 python3.12 python3.11 python3; do
        if "$candidate" -c "$check" 2>/dev/null; then
            if "$candidate" -c 'import ensurepip, venv' 2>/dev/null; then
                optimized_build "$candidate" || echo "$candidate"
                return
            fi
            found=${found:-$("$candidate" -c 'import sys; print("python%d.%d" % sys.version_info[:2])')}
        fi
    done
    [ -z "$found" ] || stop "$found lacks its venv module: on Debian and Ubuntu, sudo apt install $found-venv"
    if [[ $(python3 -VV 2>&1) == *free-threading* ]]; then
        stop "python3 is free-threaded, which bitfleet does not support: install the standard build of Python 3.13"
    fi
    stop "Python 3.11 to 3.14 is needed, and python3 is '$(python3 --version 2>&1 | tail -n 1)': install Python 3.13." \
        "If your system has no such package, like Ubuntu 22.04, get uv and run 'uv python install 3.13'"
}

# Print the first Python of the name $1 that was built with profiles, and can compile the kernels.
# Those of Linux distributions are, although Debian's does not say so. Those of pyenv take up to twice as long.
optimized_build() {
    local python check='
import ensurepip, os, sys, sysconfig, venv
assert (3, 11) <= sys.version_info < (3, 15) and not sysconfig.get_config_var("Py_GIL_DISABLED")
assert os.path.exists(os.path.join(sysconfig.get_path("include"), "Python.h"))
assert "--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS") or sys.base_prefix == "/usr"'
    while read -r python; do
        if "$python" -c "$check" 2>/dev/null; then
            echo "$python"
            return
        fi
    done < <(type -ap "$1")
    return 1
}

# Run a command and show its output only if it fails, which ends the script.
quietly() {
    attempt "$@" || stop "$(reason "$output")"
}

# Run a command silently; return false if it failed and another package source might work.
attempt() {
    output=$(with_heartbeat "$@") && return
    case $output in
    *"No space left"* | *"quota exceeded"* | *"No usable temporary"* | *"Permission denied"* | *"Read-only file system"*)
        stop "$(reason "$output")"
        ;;
    esac
    return 1
}

# Run a command with its errors in its output. A second pipe closes when it ends, which stops the heartbeat.
with_heartbeat() (
    set -o pipefail
    exec 3>&1
    { "$@" >&3 2>&3 || exit; } | heartbeat
)

# Print a line every ten seconds until standard input closes. The `read` of macOS gives both the same status.
heartbeat() {
    local since=$SECONDS
    until read -r -t 10 || ((SECONDS - since < 9)); do
        say "still installing ($SECONDS s so far)"
        since=$SECONDS
    done
}

# Explain a known pip or venv failure in one sentence, with its fix. Print any other output in full.
reason() {
    case $1 in
    *"No space left"* | *"quota exceeded"* | *"No usable temporary"*)
        echo "the disk is full: free 3 GB, or name folders on another disk in BITFLEET_VENV and TMPDIR"
        ;;
    *"Permission denied"* | *"Read-only file system"*)
        echo "not allowed to write: $(echo "$1" | grep -E 'Permission denied|Read-only file system' | tail -n 1)"
        ;;
    *"requires a different Python"*)
        echo "$PYTHON is older than Python 3.11: delete that environment, or name another in BITFLEET_VENV"
        ;;
    *"connection broken by"* | *"Max retries exceeded"*)
        echo "pip cannot reach its package index: connect to the network, or set HTTPS_PROXY if there is a proxy"
        ;;
    *"No matching distribution found for "*)
        echo "pip finds no ${1##*No matching distribution found for } for this machine: is a proxy blocking an index?"
        ;;
    *) echo "$1" ;;
    esac
}

# Exit with a message, and remove the environment if this run created it.
stop() {
    echo "${0##*/}: $*" >&2
    [ -z "${new_environment:-}" ] || rm -rf "$new_environment"
    exit 1
}

say() {
    echo "[bitfleet] $*" >&2
}
