#!/usr/bin/env bash
# Makes a Jetson a member of a bitfleet fleet. Written by bitfleet flash jetson; run it there as root.
#
# The packages follow the last line. Only the GPU's libraries are downloaded. Run it again to repair or upgrade.
set -euo pipefail
umask 022

BOOT_FILE='@BOOT_FILE@'
RELEASE_KEY='@RELEASE_KEY@'
CAMERA_SOURCE='@SOURCE@'
WANTS_GPU='@WANTS_GPU@'
GPU_FAILED='@GPU_FAILED@'
SCRIPT=${BASH_SOURCE[0]:--}
SETTINGS=/etc/bitfleet/edge.toml
STATE=/var/lib/bitfleet-edge
UNITS=/etc/systemd/system
PYTHON=/usr/lib/bitfleet-edge/python3
STARTED=(bitfleet-sensors.socket bitfleet-waiting.path bitfleet-edge.service bitfleet-camera.service)
GPU_LIBRARIES=(libcudart.so.13 libcublas.so.13 libcublasLt.so.13 libnvrtc.so.13 libcurand.so.10 libcufft.so.12 libcudnn.so.9)
L4T_OF_JETPACK_6=36
L4T_OF_JETPACK_7=38
NEEDED_MB=700

main() {
    check_board
    check_camera
    wait_for_others
    echo "bitfleet: installing the agent, which can take a few minutes"
    install_packages
    replace_environment
    add_gpu_runtime
    join
    prepare_pictures
    [ "${SUDO_USER:-root}" = root ] || usermod --append --groups bitfleet-users "$SUDO_USER"
    echo "bitfleet: starting the agent"
    systemctl daemon-reload
    systemctl enable --quiet "${STARTED[@]}"
    systemctl restart "${STARTED[@]}" || fail "the agent is installed, but has not started: journalctl -u bitfleet-edge says why"
    echo "bitfleet: installed; journalctl -fu bitfleet-edge shows what it does"
    [ -z "$WANTS_GPU" ] || add_gpu_trainer
}

check_board() {
    [ "$(id -u)" = 0 ] || fail "run it as root: sudo bash $0"
    [ -r /etc/nv_tegra_release ] || fail "this is not a Jetson with JetPack: /etc/nv_tegra_release is missing"
    release=$(sed -n 's/^# R\([0-9]*\).*/\1/p' /etc/nv_tegra_release)
    local free_mb
    free_mb=$(df --block-size=1M --output=avail /usr/lib | tail -n 1)
    ((free_mb >= NEEDED_MB)) || fail "the disk has $((free_mb)) MB free, and the installation needs $NEEDED_MB MB"
    if grep -sE '^\s*state_dir\s*=' "$SETTINGS" | grep -qvE "[\"']$STATE/?[\"']"; then
        fail "$SETTINGS has a state_dir of its own: move or mount that folder to $STATE, and delete the setting"
    fi
}

# The package is only named, since installing it can upgrade the kernel.
check_camera() {
    case $CAMERA_SOURCE in
    jetson) ;;
    auto) ! compgen -G '/dev/v4l/by-id/*-video-index0' >/dev/null || return 0 ;; # a USB camera
    *) return 0 ;;
    esac
    local advice="on the board (that may upgrade its kernel), attach a USB camera, or leave out --camera"
    command -v gst-inspect-1.0 >/dev/null ||
        fail "the Jetson's camera needs GStreamer: install gstreamer1.0-tools and nvidia-l4t-gstreamer $advice"
    for element in nvarguscamerasrc nvvidconv; do
        gst-inspect-1.0 "$element" &>/dev/null ||
            fail "the Jetson's camera needs $element: install nvidia-l4t-gstreamer $advice"
    done
}

# An earlier run may have outlived its connection, and a new board installs updates by itself.
wait_for_others() {
    exec 9>/run/bitfleet-installer.lock
    if ! flock --nonblock 9 || is_dpkg_locked; then
        echo "bitfleet: waiting for another installation on this board"
        flock 9
        while is_dpkg_locked; do sleep 2; done
    fi
}

is_dpkg_locked() {
    [[ $(lslocks --noheadings --notruncate --output PATH) == */var/lib/dpkg/lock* ]]
}

install_packages() {
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    sed '0,/^# The packages:$/d' "$SCRIPT" | base64 --decode | tar --extract --directory "$work" ||
        fail "the packages cannot be unpacked into $work: the disk is full, or this file is incomplete"
    local needed found
    found=$(getconf GNU_LIBC_VERSION)
    for package in "$work"/*.deb; do
        needed=$(dpkg-deb --field "$package" Depends | sed -n 's/.*libc6 (>= \([0-9.]*\)).*/\1/p')
        dpkg --compare-versions "${found#glibc }" ge "$needed" ||
            fail "these packages need glibc $needed, and this board has $found: give 'flash jetson' its USER@HOST, and no --package"
    done
    SYSTEMD_LOG_LEVEL=warning dpkg --force-confnew --install "$work"/*.deb </dev/null
    [ -z "$RELEASE_KEY" ] || echo "$RELEASE_KEY" >/etc/bitfleet/release.pub
}

# An agent in a virtual environment has its own units, which would hide the package's.
replace_environment() {
    for unit in bitfleet-edge.service bitfleet-camera.service; do
        if [ -f "$UNITS/$unit" ] && ! grep -q /usr/lib/bitfleet-edge "$UNITS/$unit"; then
            systemctl disable --quiet --now "$unit"
            rm "$UNITS/$unit"
        fi
    done
    if [ -e /opt/bitfleet/pyvenv.cfg ]; then
        echo "bitfleet: the Python in /opt/bitfleet is replaced; install any plug-ins or PyTorch into it again"
        rm -rf /usr/local/bin/bitfleet /opt/bitfleet-python /opt/bitfleet/{bin,include,lib,lib64,pyvenv.cfg}
    fi
    install -d /opt/bitfleet/bin
    ln -sf /usr/lib/bitfleet-jetson/bin/{pip,python} /opt/bitfleet/bin
}

# In the same version as the package's runtime for the CPU, which remains.
add_gpu_runtime() {
    local version known library pip=("$PYTHON" -I -m pip --quiet --disable-pip-version-check)
    ((release >= L4T_OF_JETPACK_7)) || return 0
    known=$(ldconfig -p)
    for library in "${GPU_LIBRARIES[@]}"; do
        if [[ $known != *"$library "* ]]; then
            echo "bitfleet: models run on the CPU, since $library is missing: install nvidia-jetpack, and run this again"
            return 0
        fi
    done
    version=$("$PYTHON" -Ic 'from importlib.metadata import version; print(version("onnxruntime"))')
    export PIP_ROOT_USER_ACTION=ignore
    if "${pip[@]}" install --no-deps --no-cache-dir "onnxruntime-gpu==$version"; then
        "$PYTHON" -Ic 'import onnxruntime' && return
        "${pip[@]}" uninstall --yes onnxruntime-gpu
    fi
    echo "bitfleet: the GPU's runtime could not be installed; run this again to retry" >&2
}

# Last, so that the agent runs whatever happens here.
add_gpu_trainer() {
    if ((release < L4T_OF_JETPACK_6)); then
        echo "bitfleet: this board trains on the CPU: --gpu needs JetPack 6 or later"
        return
    fi
    local source=pypi status=0
    ((release >= L4T_OF_JETPACK_7)) || source=conda-forge
    "$PYTHON" -Im bitfleet.edge.system.install_gpu "$source" </dev/null || status=$GPU_FAILED
    systemctl try-restart bitfleet-edge.service # it keeps its choice of trainer until then
    ((status == 0)) || echo "bitfleet: the agent is installed, but setting up the GPU failed" >&2
    return "$status"
}

# The agent imports the identity as it does from a card: settings to edge.toml, the token to its state.
join() {
    systemctl stop bitfleet-edge.service
    (umask 077 && printf '%s' "$BOOT_FILE" >"$work/bitfleet.toml")
    bitfleet agent first-boot --config "$SETTINGS" --boot "$work" >/dev/null
}

# The camera's unit cannot write to home folders, unless they are named.
prepare_pictures() {
    local data
    data=$("$PYTHON" -Ic 'import sys, tomllib; print(tomllib.load(sys.stdin.buffer).get("data", ""))' <"$SETTINGS")
    [ -n "$data" ] || return 0
    [ -e "$data" ] || install -d -o bitfleet -g bitfleet "$data"
    install -d "$UNITS/bitfleet-camera.service.d"
    printf '[Service]\nReadWritePaths="-%s"\n' "${data//%/%%}" >"$UNITS/bitfleet-camera.service.d/pictures.conf"
}

fail() {
    echo "bitfleet: $*" >&2
    exit 1
}

# On one line, so that a shell that reads this from a pipe leaves the rest to main.
main; exit
# The packages:
