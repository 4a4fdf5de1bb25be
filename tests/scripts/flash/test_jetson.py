"""`flash jetson USER@HOST` against a real SSH server on loopback, and the installer's steps with stand-ins."""

import os
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.commands.flash_command import AGGREGATOR, flash
from support.servers.programs import needs

pytestmark = pytest.mark.processes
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
freeze) echo onnxruntime==1.32.0 ;;
install*gpu*) echo "$*" >>"$LOG"; exit $GPU_STATUS ;;
install*) echo "$*" >>"$LOG" ;;
esac"""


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


def test_the_installer_runs_under_sudo_with_a_terminal_and_is_deleted(orin: Path) -> None:
    program(orin / "remote/sudo", f'[ -t 0 ] && ls -l "$2" >{orin}/listed && cp "$2" {orin}/ran')
    assert "orin: ready" in flash("jetson", "orin", *WHO)
    assert (orin / "ran").read_text() == flash("jetson", *WHO)
    assert (orin / "listed").read_text().startswith("-rw-------")
    assert not left_in_home(orin)


def test_a_broken_connection_leaves_no_token_and_a_second_run_reaches_the_installer(orin: Path, capfd) -> None:
    server_process = "p=$$; until ps -o comm= -p $p | grep -q sshd; do p=$(ps -o ppid= -p $p); done; kill $p; sleep 30"
    program(orin / "remote/sudo", server_process)
    assert "the connection broke during the installer" in flash("jetson", "orin", *WHO, expect=1)
    assert not left_in_home(orin)
    program(orin / "remote/sudo", 'exec "$@"')
    assert "the installer failed" in flash("jetson", "orin", *WHO, expect=1)
    said = capfd.readouterr().out
    assert "this is not a Jetson" in said or "run it as root" in said


def test_no_token_is_requested_if_the_login_fails(orin: Path) -> None:
    (orin / "key.pub").write_text("")
    assert "cannot log in" in flash("jetson", "orin", *AGGREGATOR, expect=1)


def run_step(step: str, *options: str | Path, **environment: str) -> subprocess.CompletedProcess[str]:
    script = flash("jetson", *WHO, *options).removesuffix("main\n") + step
    return subprocess.run(
        ["bash"], input=script, env=os.environ | environment, capture_output=True, text=True, check=True
    )


@pytest.mark.parametrize(
    ("status", "last"), [("0", "onnxruntime-gpu[cuda,cudnn]>=1.29,<1.33"), ("1", "onnxruntime==1.32.0")]
)
def test_the_cpu_runtime_returns_if_that_of_the_gpu_cannot_be_installed(tmp_path: Path, status: str, last: str) -> None:
    program(tmp_path / "bin/pip", PIP)
    program(tmp_path / "bin/python", "")
    ran = run_step(f"PREFIX={tmp_path}; add_gpu_runtime", LOG=str(tmp_path / "log"), GPU_STATUS=status)
    assert (tmp_path / "log").read_text().split()[-1] == last
    assert ("models run on the CPU" in ran.stderr) == (status == "1")


def test_the_container_sees_the_pictures_and_the_cameras(tmp_path: Path) -> None:
    (data := tmp_path / "my pictures").mkdir()
    (settings := tmp_path / "more.toml").write_text(f'data = "{data}"')
    step = f"docker() {{ :; }}; id() {{ echo 7; }}; UNITS={tmp_path} work=.; by_container"
    run_step(step, "--settings", settings, "--camera")
    agent, camera = ((tmp_path / f"bitfleet-{name}.service").read_text() for name in ("edge", "camera"))
    assert all(f'--volume "{data}:{data}"' in unit for unit in (agent, camera))
    assert ["c 81:* rw" in unit for unit in (agent, camera)] == [False, True]
    settings.write_text('data = "/a\'; rm b"')
    assert "expected a full path" in flash("jetson", *WHO, "--settings", settings, expect=1)
