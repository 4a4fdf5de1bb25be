"""`flash jetson USER@HOST` against a real SSH server on loopback, and the installer's steps with stand-ins."""

import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.commands.flash_command import AGGREGATOR, flash
from support.servers.programs import needs

from bitfleet.edge.settings.config import read_config

WHO = (*AGGREGATOR, "--token", "bf1.secret.print", "--device", "orin", "--source", "https://a.lan/b.whl")
SERVER = """ListenAddress 127.0.0.1:{port}
HostKey {folder}/key
AuthorizedKeysFile {folder}/key.pub
PidFile none
StrictModes no
ForceCommand cd {folder}/home && PATH={folder}/remote:$PATH && eval "$SSH_ORIGINAL_COMMAND"
"""
CLIENT = """Host orin
HostName 127.0.0.1
Port {port}
IdentityFile {folder}/key
UserKnownHostsFile {folder}/known
StrictHostKeyChecking accept-new
BatchMode yes
"""
PIP = """case "$*" in
freeze) echo onnxruntime==1.32.0; echo nvidia-cublas==13.5 ;;
install*gpu*) exit ${GPU_STATUS:-0} ;;
esac"""
CUDA = "libcudart.so.13 libcublas.so.13 libcublasLt.so.13 libnvrtc.so.13 libcurand.so.10 libcufft.so.12"
MAKES_FOLDER = 'for last; do :; done; mkdir -p "$last"'
MAKES_ENVIRONMENT = f'{MAKES_FOLDER}; cp -r "$ROOT/bin" "$last"'
STAND_INS = {
    **dict.fromkeys(("apt-get", "groupadd", "usermod", "python"), ""),
    "id": "echo 0",
    "install": MAKES_FOLDER,
    "python3": MAKES_ENVIRONMENT,
    "uv": f'[ -z "$OFFLINE" ] || exit 2; {MAKES_ENVIRONMENT}',
    "pip": PIP,
    "ldconfig": 'printf "%s (libc6,AArch64)\\n" $LIBRARIES',
    "systemctl": '[ "$2" != is-enabled ] || [ -e "$ROOT/etc/systemd/system/$3" ]',
    "bitfleet": f'exec {sys.executable} -m bitfleet "$@"',
}


def program(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.fixture
def orin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Run an SSH server that ssh knows as `orin`. Its sessions look for programs in the folder `remote` first."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    subprocess.run([needs("ssh-keygen"), "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    for name, text in (("server", SERVER), ("client", CLIENT)):
        (tmp_path / name).write_text(text.format(port=port, folder=tmp_path))
    (tmp_path / "home").mkdir()
    program(tmp_path / "local/ssh", f'exec {needs("ssh")} -F {tmp_path}/client "$@"')
    monkeypatch.setenv("PATH", f"{tmp_path}/local{os.pathsep}{os.environ['PATH']}")
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)
    with subprocess.Popen([needs("sshd"), "-D", "-f", tmp_path / "server"]) as server:
        try:
            while subprocess.run(["ssh", "-n", "orin", "true"], capture_output=True, check=False).returncode:
                assert server.poll() is None
                time.sleep(0.1)
            yield tmp_path
        finally:
            server.terminate()


def left_in_home(orin: Path) -> list[Path]:
    """Wait until the remote shell has cleaned up, which it may do after the connection has gone."""
    for _ in range(100):
        if not (left := list((orin / "home").iterdir())):
            break
        time.sleep(0.1)
    return left


@pytest.mark.processes
def test_the_installer_runs_under_sudo_with_a_terminal_and_is_deleted(orin: Path) -> None:
    program(orin / "remote/sudo", f'[ -t 0 ] && ls -l "$2" >{orin}/listed && cp "$2" {orin}/ran')
    assert "orin: ready" in flash("jetson", "orin", *WHO)
    assert (orin / "ran").read_text() == flash("jetson", *WHO)
    assert (orin / "listed").read_text().startswith("-rw-------")
    assert not left_in_home(orin)


@pytest.mark.processes
def test_a_broken_connection_leaves_no_token_and_a_second_run_reaches_the_installer(orin: Path, capfd) -> None:
    server_process = "p=$$; until ps -o comm= -p $p | grep -q sshd; do p=$(ps -o ppid= -p $p); done; kill $p; sleep 30"
    program(orin / "remote/sudo", server_process)
    assert "the connection broke during the installer" in flash("jetson", "orin", *WHO, expect=1)
    assert not left_in_home(orin)
    program(orin / "remote/sudo", 'exec "$@"')
    assert "the installer failed" in flash("jetson", "orin", *WHO, expect=1)
    said = capfd.readouterr().out
    assert "this is not a Jetson" in said or "run it as root" in said


@pytest.mark.processes
def test_no_token_is_requested_if_the_login_fails(orin: Path) -> None:
    (orin / "key.pub").write_text("")
    assert "cannot log in" in flash("jetson", "orin", *AGGREGATOR, expect=1)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A Jetson's root folder. Its programs write their arguments to the file `log`."""
    for folder in ("etc/systemd/system", "etc/bitfleet", "usr/local/bin", "var/lib/bitfleet-edge"):
        (tmp_path / folder).mkdir(parents=True)
    for name, text in STAND_INS.items():
        program(tmp_path / "bin" / name, f'echo {name} "$*" >>"$ROOT/log"\n{text}')
    return tmp_path


def install(root: Path, release: int, *options: str, expect: int = 0, **variables: str) -> str:
    """Run the whole installer below `root`, and return its commands and errors."""
    (root / "etc/nv_tegra_release").write_text(f"# R{release} (release), REVISION: 4.7\n")
    (root / "log").write_text("")
    script = re.sub(r"(?<=[ =>])/(etc|var|opt|run|usr/local)/", rf"{root}/\1/", flash("jetson", *WHO, *options))
    environment = os.environ | variables | {"ROOT": str(root), "PATH": f"{root}/bin:{os.environ['PATH']}"}
    ran = subprocess.run(["bash"], input=script, env=environment, capture_output=True, text=True, check=False)
    assert ran.returncode == expect, ran.stderr
    return (root / "log").read_text() + ran.stderr


@pytest.mark.processes
def test_jetpack_7_prefers_its_own_cuda_then_a_download_then_the_cpu(root: Path) -> None:
    log = install(root, 38, "--camera", LIBRARIES=f"{CUDA} libcudnn.so.9")
    assert "pip install --quiet onnxruntime-gpu>=" in log
    assert "pip uninstall --quiet --yes nvidia-cublas" in log
    assert "onnxruntime==" not in log
    assert "systemctl restart bitfleet-edge.service bitfleet-camera.service" in log
    log = install(root, 38, LIBRARIES=CUDA, GPU_STATUS="1")
    assert log.index("onnxruntime-gpu[cuda,cudnn]>=") < log.index("pip install --quiet onnxruntime==1.32.0")
    assert "models run on the CPU" in log


@pytest.mark.processes
def test_whoever_installs_may_use_the_model(root: Path) -> None:
    log = install(root, 36, SUDO_USER="ada")
    steps = (
        "bitfleet agent first-boot",
        "--groups bitfleet-users ada",
        "bitfleet.edge.system.share_state",
        "systemctl restart",
    )
    assert sorted(steps, key=log.index) == list(steps)


@pytest.mark.processes
def test_an_upgrade_keeps_the_libraries_that_other_packages_require(root: Path) -> None:
    for name, requires in (("torch", "cuda_toolkit[cublas]==13"), ("cuda-toolkit", "NVIDIA-cublas; extra == 'cublas'")):
        (info := root / "site" / f"{name.replace('-', '_')}-1.dist-info").mkdir(parents=True)
        (info / "METADATA").write_text(f"Name: {name}\nVersion: 1\nRequires-Dist: {requires}\n")
    program(root / "bin" / "python", f'[ "$1" = -c ] || PYTHONPATH="$ROOT/site" exec {sys.executable} -SP -')
    log = install(root, 38, LIBRARIES=f"{CUDA} libcudnn.so.9")
    assert "pip install --quiet onnxruntime-gpu>=" in log
    assert "nvidia-cublas" not in log


@pytest.mark.processes
def test_jetpack_6_is_upgraded_with_its_state_and_camera(root: Path) -> None:
    units = {"run": root / "etc/systemd/system/bitfleet-edge.service"}
    units["camera"] = units["run"].with_stem("bitfleet-camera")
    for unit in units.values():
        unit.write_text("ExecStart=/an/earlier/agent")
    (key := root / "var/lib/bitfleet-edge/device.key").write_text("its own")
    (settings := root / "etc/bitfleet/edge.toml").write_text(f'state_dir = "{key.parent}"\nthreads = 3\n[camera]')

    log = install(root, 36, expect=1, OFFLINE="yes")
    assert "Python 3.12 could not be fetched" in log
    assert "systemctl restart" not in log

    log = install(root, 36)
    assert log.index("bitfleet[camera]@") < log.index("systemctl restart")
    assert "onnxruntime-gpu" not in log
    for command, unit in units.items():
        assert f"ExecStart={root}/opt/bitfleet/bin/bitfleet {command} --config {settings}" in unit.read_text()
    assert (key.read_text(), read_config(settings).threads) == ("its own", 3)
    assert (root / "usr/local/bin/bitfleet").exists()


def test_options_that_the_installer_cannot_use_are_named(tmp_path: Path) -> None:
    assert "--container has no effect" in flash("jetson", *WHO, "--container", "python:3.13")
    (settings := tmp_path / "more.toml").write_text('data = "/a\'; rm b"')
    assert "expected a full path" in flash("jetson", *WHO, "--settings", settings, expect=1)
