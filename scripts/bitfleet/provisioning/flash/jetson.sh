#!/usr/bin/env bash
# Makes a Jetson a member of a bitfleet fleet. Written by bitfleet flash jetson; run it there as root.
#
# The agent runs in a virtual environment. JetPack 6 has only Python 3.10, so uv fetches a newer one there.
# Run the script again to repair or upgrade. It carries bitfleet itself, and downloads only its libraries.
set -euo pipefail
umask 022

BOOT_FILE=$(cat <<'IDENTITY'
@BOOT_FILE@
IDENTITY
)
SOURCE='@SOURCE@'
CARRIED='@CARRIED@'
CAMERA='@CAMERA@'
DATA='@DATA@'
GPU_RUNTIME='onnxruntime-gpu>=1.29,<1.33'
GPU_LIBRARIES=(libcudart.so.13 libcublas.so.13 libcublasLt.so.13 libnvrtc.so.13 libcurand.so.10 libcufft.so.12 libcudnn.so.9)
UV='uv>=0.13,<1'
PYTHON=3.12
SETTINGS=/etc/bitfleet/edge.toml
STATE=/var/lib/bitfleet-edge
PREFIX=/opt/bitfleet
UNITS=/etc/systemd/system

main() {
    [ "$(id -u)" = 0 ] || fail "run it as root: sudo bash $0"
    [ -r /etc/nv_tegra_release ] || fail "this is not a Jetson with JetPack: /etc/nv_tegra_release is missing"
    local release jetpack
    release=$(sed -n 's/^# R\([0-9]*\) .*/\1/p' /etc/nv_tegra_release)
    case "$release" in
    36) jetpack=6 ;;
    38 | 39) jetpack=7 ;;
    *) fail "JetPack with L4T R$release: expected R36 (JetPack 6) or R38 and later (JetPack 7); older ones are not supported" ;;
    esac
    id bitfleet >/dev/null 2>&1 || useradd --system --home-dir "$STATE" --shell /usr/sbin/nologin bitfleet
    for group in i2c video render; do # sensors and the GPU, if this JetPack has groups for them
        if getent group "$group" >/dev/null; then usermod --append --groups "$group" bitfleet; fi
    done
    [ -d "$STATE" ] || install -d -m 700 -o bitfleet -g bitfleet "$STATE"
    install -d /etc/bitfleet
    [ -e "$SETTINGS" ] || echo "state_dir = \"$STATE\"" >"$SETTINGS"
    [ -z "$DATA" ] || [ -e "$DATA" ] || install -d -o bitfleet -g bitfleet "$DATA"
    keep_camera
    unpack
    apt-get update -qq
    apt-get install -y -qq python3-venv python3-dev gcc # a source that is not a wheel compiles its kernels
    "$PREFIX/bin/pip" --version >/dev/null 2>&1 || "environment_on_$jetpack"
    (cd "$work" && "$PREFIX/bin/pip" install --quiet --upgrade "$SOURCE")
    [ "$jetpack" = 6 ] || add_gpu_runtime
    ln -sf "$PREFIX/bin/bitfleet" /usr/local/bin/bitfleet
    unit edge run
    [ -z "$CAMERA" ] || unit camera camera
    join
    share
    systemctl daemon-reload
    systemctl enable bitfleet-edge.service ${CAMERA:+bitfleet-camera.service}
    systemctl restart bitfleet-edge.service ${CAMERA:+bitfleet-camera.service}
    echo "bitfleet: installed; journalctl -fu bitfleet-edge shows what it does"
    [ -z "$CAMERA" ] || echo "bitfleet: for a link to the camera's page: sudo bitfleet agent open"
}

# An upgrade need not repeat --camera.
keep_camera() {
    if systemctl --quiet is-enabled bitfleet-camera.service 2>/dev/null; then
        CAMERA=yes
        SOURCE=${SOURCE/\[edge\]/[camera]}
    fi
}

# pip runs in $work, where $SOURCE finds the file that this script carries.
unpack() {
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    [ -z "$CARRIED" ] || archive | base64 --decode >"$work/$CARRIED"
}

# By default, uv would put Python in root's home folder, which the agent cannot read.
environment_on_6() {
    python3 -m venv "$work/uv"
    "$work/uv/bin/pip" install --quiet "$UV"
    UV_PYTHON_INSTALL_DIR=$PREFIX-python "$work/uv/bin/uv" venv --quiet --no-project --no-cache --allow-existing \
        --managed-python --python "$PYTHON" "$PREFIX" ||
        fail "Python $PYTHON could not be fetched: check the internet connection, or set python-install-mirror in /etc/uv/uv.toml"
    "$PREFIX/bin/python" -m ensurepip --default-pip >/dev/null
}

environment_on_7() {
    python3 -m venv "$PREFIX"
}

# Both builds of ONNX Runtime own the same files, and every upgrade of bitfleet brings the CPU's back.
add_gpu_runtime() {
    local pip=$PREFIX/bin/pip gpu_runtime=$GPU_RUNTIME cpu_runtime required package
    cpu_runtime=$("$pip" freeze | grep '^onnxruntime==')
    if has_gpu_libraries; then # they match its driver, but ONNX Runtime would prefer those that pip has installed
        required=$(required_packages)
        for package in $("$pip" freeze | tr '[:upper:]_' '[:lower:]-' | sed -nE 's/^(nvidia-(cu|nvjitlink).*)==.*/\1/p'); do
            grep -qxF "$package" <<<"$required" || "$pip" uninstall --quiet --yes "$package"
        done
    else
        echo "bitfleet: this board lacks CUDA 13 or cuDNN 9, so they are downloaded, which takes a few GB."
        echo "bitfleet: to use JetPack's own instead, install the package nvidia-jetpack and run this again"
        gpu_runtime=${GPU_RUNTIME/>/[cuda,cudnn]>}
    fi
    "$pip" uninstall --quiet --yes onnxruntime onnxruntime-gpu 2>/dev/null
    if "$pip" install --quiet "$gpu_runtime" && "$PREFIX/bin/python" -c 'import onnxruntime'; then
        return
    fi
    "$pip" uninstall --quiet --yes onnxruntime-gpu 2>/dev/null
    "$pip" install --quiet "$cpu_runtime"
    echo "bitfleet: the GPU's runtime could not be installed, so models run on the CPU; run this again to retry" >&2
}

# Prints what packages such as PyTorch require, directly or not. ONNX Runtime and NVIDIA's own libraries do not count.
required_packages() {
    "$PREFIX/bin/python" -I - <<'PYTHON'
import re
from importlib.metadata import distributions

def name_in(text):
    return re.sub(r"[-_.]+", "-", re.match(r"[\w.-]*", text)[0]).lower()

needs = {name_in(each.metadata["Name"] or ""): set(map(name_in, each.requires or ())) for each in distributions()}
waiting = {name for name in needs if not name.startswith(("nvidia-", "onnxruntime"))}
required = set()
while waiting:
    name = waiting.pop()
    required.add(name)
    if not name.startswith("onnxruntime"):
        waiting |= needs.get(name, set()) - required
print("\n".join(required))
PYTHON
}

has_gpu_libraries() {
    local known library
    known=$(ldconfig -p)
    for library in "${GPU_LIBRARIES[@]}"; do
        [[ $known == *"$library "* ]] || return 1
    done
}

# The agent imports the identity as it does from a card: settings to edge.toml, the token to its state.
join() {
    install -d -m 700 /run/bitfleet-join
    (umask 077 && printf '%s\n' "$BOOT_FILE" >/run/bitfleet-join/bitfleet.toml)
    "$PREFIX/bin/bitfleet" agent first-boot --config "$SETTINGS" --boot /run/bitfleet-join
}

# The group may run the model. Whoever has started this script with sudo joins it.
share() {
    groupadd --force --system bitfleet-users
    [ "${SUDO_USER:-root}" = root ] || usermod --append --groups bitfleet-users "$SUDO_USER"
    "$PREFIX/bin/python" -I -m bitfleet.edge.system.share_state || true # it says why, and the agent still runs
}

# Writes the unit bitfleet-$1, which runs the agent's command $2.
unit() {
    local name=bitfleet-$1
    {
        printf '[Unit]\nDescription=%s\nWants=network-online.target\nAfter=network-online.target\n\n[Service]\n' "$name"
        printf '%s\n' User=bitfleet "ExecStart=$PREFIX/bin/bitfleet $2 --config $SETTINGS" \
            Environment=ORT_DISABLE_TELEMETRY=1 RuntimeDirectory=bitfleet-edge RuntimeDirectoryPreserve=yes \
            Restart=always RestartSec=10 RestartPreventExitStatus=78 NoNewPrivileges=yes
        printf '\n[Install]\nWantedBy=multi-user.target\n'
    } >"$UNITS/$name.service"
}

fail() {
    echo "bitfleet: $*" >&2
    exit 1
}

archive() {
    cat <<'ARCHIVE'
@ARCHIVE@
ARCHIVE
}

main
