"""`flash jetson USER@HOST` against a real SSH server on loopback, and the installer's steps with stand-ins."""

import base64
import io
import os
import re
import socket
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.commands.flash_command import AGGREGATOR, flash
from support.inputs.cards import jetson_packages
from support.servers.programs import needs

from bitfleet.edge.settings.config import read_config
from bitfleet.edge.system.gpu import OWN_PYTHON
from bitfleet.provisioning.flash.jetson import GPU_FAILED

SERVER = """ListenAddress 127.0.0.1:{port}
HostKey {folder}/key
AuthorizedKeysFile {folder}/key.pub
PidFile none
StrictModes no
ForceCommand cd {folder}/home && PATH={folder}/remote:$PATH && eval "$(echo "$SSH_ORIGINAL_COMMAND" | sed s,/etc/,../,)"
"""
CLIENT = """Host orin
HostName 127.0.0.1
Port {port}
IdentityFile {folder}/key
UserKnownHostsFile {folder}/known
StrictHostKeyChecking accept-new
BatchMode yes
"""
CUDA = "libcudart.so.13 libcublas.so.13 libcublasLt.so.13 libnvrtc.so.13 libcurand.so.10 libcufft.so.12 libcudnn.so.9"
STAND_INS = {
    **dict.fromkeys(("usermod", "systemctl"), ""),
    "id": "echo 0",
    "lslocks": '[ "$(grep -c lslocks "$ROOT/log")" -gt "${LOCKED:-0}" ] || echo /var/lib/dpkg/lock-frontend',
    "install": 'for last; do :; done; mkdir -p "$last"',
    "df": "echo ${FREE_MB:-5000}",
    "getconf": "echo glibc ${GLIBC:-2.35}",
    "dpkg": '[ "$1" != --compare-versions ] || exec /usr/bin/dpkg "$@"',
    "gst-inspect-1.0": '[ "$1" != "$LACKS" ]',
    "python3": f"""case "$*" in
*tomllib*) exec {sys.executable} "$@" ;;
*metadata*) echo 1.32.0 ;;
*install_gpu*) exit ${{GPU_STATUS:-0}} ;;
*" install "*) exit ${{PIP_STATUS:-0}} ;;
*"import onnxruntime") exit ${{IMPORT_STATUS:-0}} ;;
esac""",
    "ldconfig": 'printf "%s (libc6,AArch64)\\n" $LIBRARIES',
    "bitfleet": f'exec {sys.executable} -m bitfleet "$@"',
}


@pytest.fixture(scope="module")
def who(tmp_path_factory):
    packages = jetson_packages(tmp_path_factory.mktemp("packages"))
    return *AGGREGATOR, "--token", "bf1.secret.print", "--device", "orin", "--package", packages


def program(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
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
    (tmp_path / "nv_tegra_release").touch()
    program(tmp_path / "remote/getconf", "echo glibc 2.35")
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


def carried(script: str) -> list[bytes]:
    with tarfile.open(fileobj=io.BytesIO(base64.b64decode(script.rpartition("# The packages:")[2]))) as archive:
        return [archive.extractfile(member).read() for member in archive]


@pytest.mark.processes
def test_the_installer_runs_under_sudo_with_a_terminal_and_is_deleted(orin, who):
    program(orin / "remote/sudo", f'[ -t 0 ] && ls -l "$2" >{orin}/listed && cp "$2" {orin}/ran')
    assert "orin: ready" in flash("jetson", "orin", *who)
    assert (orin / "ran").read_text() in flash("jetson", *who)
    assert (orin / "listed").read_text().startswith("-rw-------")
    assert not left_in_home(orin)


@pytest.mark.processes
@pytest.mark.parametrize(("glibc", "build"), [("2.27", "jetpack4"), ("2.31", "arm64"), ("2.43", "arm64")])
def test_the_c_library_decides_on_the_packages(orin, who, glibc, build):
    program(orin / "remote/getconf", f"echo glibc {glibc}")
    program(orin / "remote/sudo", f'cp "$2" {orin}/ran')
    flash("jetson", "orin", *who)
    expected = [next(who[-1].glob(f"bitfleet-{name}_*_{build}.deb")).read_bytes() for name in ("jetson", "edge")]
    assert carried((orin / "ran").read_text()) == expected


@pytest.mark.processes
def test_no_token_is_requested_for_a_board_that_cannot_be_used(orin):
    program(orin / "remote/getconf", "echo glibc 2.23")
    assert "glibc 2.23, and ONNX Runtime needs 2.27" in flash("jetson", "orin", *AGGREGATOR, expect=1)
    (orin / "nv_tegra_release").unlink()
    assert "not a Jetson" in flash("jetson", "orin", *AGGREGATOR, expect=1)
    (orin / "key.pub").write_text("")
    assert "cannot log in" in flash("jetson", "orin", *AGGREGATOR, expect=1)


@pytest.mark.processes
def test_a_broken_connection_leaves_no_token_and_a_second_run_reaches_the_installer(orin, who, capfd):
    server_process = "p=$$; until ps -o comm= -p $p | grep -q sshd; do p=$(ps -o ppid= -p $p); done; kill $p; sleep 30"
    program(orin / "remote/sudo", server_process)
    assert "the connection broke during the installer" in flash("jetson", "orin", *who, expect=1)
    assert not left_in_home(orin)
    program(orin / "remote/sudo", 'exec "$@"')
    assert "the installer failed" in flash("jetson", "orin", *who, expect=1)
    said = capfd.readouterr().out
    assert "this is not a Jetson" in said or "run it as root" in said


@pytest.mark.processes
def test_an_incomplete_copy_is_deleted_and_not_run(orin, who):
    program(orin / "remote/cat", "head -c 3000; exec /bin/cat >/dev/null")
    assert "copying the installer failed" in flash("jetson", "orin", *who, expect=1)
    assert not left_in_home(orin)


@pytest.mark.processes
def test_a_failure_of_the_gpu_alone_is_an_error_that_says_so(orin, who):
    program(orin / "remote/sudo", f"exit {GPU_FAILED}")
    said = flash("jetson", "orin", *who, "--gpu", expect=1)
    assert "orin: ready" in said
    assert "--gpu failed" in said
    assert not left_in_home(orin)


@pytest.fixture
def root(tmp_path):
    """A Jetson's root folder. Its programs write their arguments to the file `log`."""
    for folder in (
        "etc/systemd/system",
        "etc/bitfleet",
        "usr/local/bin",
        "usr/lib/bitfleet-edge",
        "var/lib/bitfleet-edge",
    ):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "run").mkdir()
    (tmp_path / "etc/bitfleet/edge.toml").write_text(f'state_dir = "{tmp_path}/var/lib/bitfleet-edge"\nthreads = 3\n')
    for name, text in STAND_INS.items():
        program(tmp_path / "bin" / name, f'echo {name} "$*" >>"$ROOT/log"\n{text}')
    (tmp_path / "usr/lib/bitfleet-edge/python3").symlink_to(tmp_path / "bin/python3")
    return tmp_path


@pytest.fixture
def install(root, who):
    def run(release: int, *options: object, expect: int = 0, **variables: str) -> str:
        """Run the whole installer below `root`, and return its commands and output."""
        (root / "etc/nv_tegra_release").write_text(f"# R{release} (release), REVISION: 4.7\n")
        (root / "log").write_text("")
        said = flash("jetson", *who, *options)
        script = re.search(r"(?s)#!/usr/bin/env bash.*# The packages:\n([A-Za-z0-9+/=]+\n)*", said)[0]
        script = re.sub(r"(?<=[ =>'])/(etc|var|opt|run|dev/v4l|usr/lib|usr/local)/", rf"{root}/\1/", script)
        environment = os.environ | variables | {"ROOT": str(root), "PATH": f"{root}/bin:{os.environ['PATH']}"}
        ran = subprocess.run(["bash"], input=script, env=environment, capture_output=True, text=True, check=False)
        assert ran.returncode == expect, ran.stderr
        return (root / "log").read_text() + ran.stdout + ran.stderr

    return run


@pytest.mark.processes
def test_from_jetpack_7_on_the_gpu_gets_a_runtime_if_that_can_work(install):
    assert "install --no-deps --no-cache-dir onnxruntime-gpu==1.32.0" in install(41, LIBRARIES=CUDA)
    assert "onnxruntime-gpu" not in install(36, LIBRARIES=CUDA)
    assert "libcudnn.so.9 is missing: install nvidia-jetpack" in install(38, LIBRARIES=CUDA.rpartition(" ")[0])
    assert "could not be installed" in install(38, LIBRARIES=CUDA, PIP_STATUS="1")
    assert "uninstall --yes onnxruntime-gpu" in install(38, LIBRARIES=CUDA, IMPORT_STATUS="1")


@pytest.mark.processes
def test_only_the_option_lets_the_gpu_train(who):
    assert 'trainer = "auto"' in flash("jetson", *who, "--gpu")
    assert "trainer =" not in flash("jetson", *who)


@pytest.mark.processes
@pytest.mark.parametrize(("release", "source"), [(36, "conda-forge"), (38, "pypi"), (39, "pypi")])
def test_the_jetpack_decides_where_pytorch_comes_from(install, release, source):
    before, _, after = install(release, "--gpu").partition(f"install_gpu {source}\n")
    assert "systemctl restart" in before
    assert "systemctl try-restart bitfleet-edge" in after


@pytest.mark.processes
@pytest.mark.parametrize("release", [32, 35])
def test_jetpack_4_and_5_stay_on_the_cpu(install, release):
    said = install(release, "--gpu")
    assert "this board trains on the CPU" in said
    assert "install_gpu" not in said


@pytest.mark.processes
def test_the_agent_runs_although_the_gpu_has_failed(install):
    said = install(38, "--gpu", expect=GPU_FAILED, LIBRARIES=CUDA, PIP_STATUS="1", GPU_STATUS="1")
    assert "systemctl restart" in said
    assert "the agent is installed, but setting up the GPU failed" in said


@pytest.mark.processes
def test_a_run_without_the_option_leaves_pytorch_alone(install, root):
    program(python := root / OWN_PYTHON.relative_to("/"), "")
    program(root / "opt/bitfleet/pyvenv.cfg", "")
    assert "install_gpu" not in install(38)
    assert python.exists()


@pytest.mark.processes
@pytest.mark.parametrize(
    ("options", "variables", "cause"),
    [
        (["--camera"], {"LACKS": "nvarguscamerasrc"}, "needs nvarguscamerasrc: install nvidia-l4t-gstreamer"),
        (["--camera"], {"LACKS": "nvvidconv"}, "needs nvvidconv"),
        ([], {"FREE_MB": "120"}, "the disk has 120 MB free"),
        ([], {"GLIBC": "2.27"}, "need glibc 2.31"),
    ],
)
def test_what_a_board_lacks_is_named_before_anything_changes(install, options, variables, cause):
    said = install(36, *options, expect=1, **variables)
    assert cause in said
    assert "--install" not in said


@pytest.mark.processes
def test_it_waits_for_the_boards_own_updates(install):
    said = install(36, LOCKED="2")
    assert "waiting for another installation" in said
    assert said[: said.index("--install")].count("lslocks") == 3


@pytest.mark.processes
def test_other_cameras_need_no_plug_ins(install, root):
    (settings := root / "more.toml").write_text('camera.source = "rtsp://10.0.0.5/it\'s"')
    install(36, "--settings", settings, LACKS="nvvidconv")
    assert read_config(root / "etc/bitfleet/edge.toml").camera.source.endswith("/it's")
    program(root / "dev/v4l/by-id/usb-camera-video-index0", "")
    install(36, "--camera", LACKS="nvvidconv")


@pytest.mark.processes
def test_a_virtual_environment_is_replaced_and_all_else_is_kept(install, root):
    gone = ["etc/systemd/system/bitfleet-edge.service", "usr/local/bin/bitfleet", "opt/bitfleet/pyvenv.cfg"]
    gone += ["opt/bitfleet/lib/python3.12/torch.py", "opt/bitfleet-python/python"]
    kept = ["var/lib/bitfleet-edge/device.key", "opt/bitfleet/pictures/cat/1.png"]
    for name in (*gone, *kept):
        program(root / name, "ExecStart=/opt/bitfleet/bin/bitfleet")
    own_unit = root / "etc/systemd/system/bitfleet-camera.service"
    own_unit.write_text(f"ExecStart={root}/usr/lib/bitfleet-edge/launch camera")
    for _ in range(2):
        assert "--groups bitfleet-users ada" in install(36, SUDO_USER="ada")
        assert [name for name in (*gone, *kept) if (root / name).exists()] == kept
        assert own_unit.exists()
        assert read_config(root / "etc/bitfleet/edge.toml").threads == 3


@pytest.mark.processes
def test_a_state_in_another_folder_is_not_abandoned(install, root):
    (root / "etc/bitfleet/edge.toml").write_text('state_dir = "/ssd/state"')
    assert "move or mount that folder" in install(36, expect=1)


@pytest.mark.processes
def test_options_that_the_installer_cannot_use_are_named(who, tmp_path):
    said = flash("jetson", *who, "--container", "python:3.13", "--source", "a.whl")
    assert "--container has no effect" in said
    assert "--source has no effect" in said
    for line, advice in (('data = "pictures"', "expected a full path"), ('state_dir = "/ssd"', "mount that at")):
        (settings := tmp_path / "more.toml").write_text(line)
        assert advice in flash("jetson", *who, "--settings", settings, expect=1)
