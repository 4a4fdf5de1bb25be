# Sourced by .ci/run. Installs what the full suite needs besides its environment.

# shellcheck shell=bash

# The environment and scripts/check need these.
install_build_packages() {
    install_debian gcc ccache libc6-dev python3-dev python3-venv shellcheck
    command -v npm >/dev/null || install_debian npm
}

# A broker, a database server with a pooler, a reverse proxy, Prometheus, a browser, a compiler for the devices'
# processor, what runs its programs here, what reads cards and packed images, and libraries for the client in C
# (tests/conformance/client), an RTSP server, an SSH server, batteries, and what builds and runs container images.
install_test_packages() {
    install_debian mosquitto postgresql pgbouncer nginx-light prometheus chromium-headless-shell \
        mtools xz-utils zstd netplan.io \
        gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user systemd curl iproute2 procps \
        make libmosquitto-dev libcurl4-openssl-dev libcjson-dev libsodium-dev libssl-dev \
        gir1.2-gst-rtsp-server-1.0 gstreamer1.0-plugins-good python3-gi nut-server umockdev \
        buildah bubblewrap mmdebstrap debian-archive-keyring gpg openssl openssh-server openssh-client
}

install_debian() {
    dpkg --status "$@" >/dev/null 2>&1 && return
    apt-get update -qq
    apt-get install -y -qq --no-install-recommends "$@" >/dev/null
}

install_test_libraries() {
    local venv=${PYTHON%/bin/python} version
    # A second broker (tests/support/servers/aedes.py).
    npm install --prefix "$venv/aedes" --prefer-offline --fetch-retries 5 --silent aedes@1.2.0
    # The oldest runtimes that exported files name (tests/export/test_oldest_runtimes.py).
    for version in 1.20.0 1.21.0 1.23.0; do
        install_into "$venv/onnxruntime/$version" "onnxruntime==$version"
    done
    # An execution provider that runs without an accelerator (tests/edge/agent/test_providers.py).
    install_into "$venv/onnxruntime/openvino" onnxruntime-openvino==1.24.1
    # Another runtime for exact files (tests/export/test_opencv.py).
    install_into "$venv/opencv" opencv-python-headless==5.1.0.95
}

install_into() {
    uv_install --no-deps --target "$@" || quietly pip_install --no-deps --target "$@"
}
