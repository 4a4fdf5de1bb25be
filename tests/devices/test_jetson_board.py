"""An emulated Jetson follows its tutorial, takes an update, goes back from a broken one, and is set up again.

    scripts/test --devices -k jetson

The tests of a board build on each other.
"""

import json
import os
import re
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path

import jetson
import pytest
from board import HOST
from jetson import NAME, PASSWORD, Jetson
from stock_card import BOOT_S, USER
from support.commands.documents import blocks
from support.inputs.device_folders import RELEASE_KEY, broken_copy, bundle
from support.servers.programs import needs
from tutorial import STATE, Tutorial, check_privacy

from bitfleet.edge.agent.slots import SILENT
from bitfleet.protocol.wire.release import sign_release
from bitfleet.provisioning.package import debian, slot
from bitfleet.provisioning.package import jetson as jetson_package
from bitfleet.provisioning.package.libraries import JETPACK_4, TARGETS

pytestmark = [pytest.mark.devices, pytest.mark.timeout(5400)]
PAGE = "docs/tutorials/jetson.md"
LOGIN = f"{USER}@{NAME}.local"
GST_LAUNCH = """#!/bin/bash
note() { echo "$1" >>/tmp/camera.log; }
[ -e /tmp/argus_socket ] || exit 1
trap 'sleep 0.5; note closed; exit' INT
note opened
output=${*: -1}
while :; do head -c 460800 /dev/urandom >"${output#location=}"; sleep 1; done
"""
OLD_INSTALLATION = """
mkdir -p /opt/bitfleet/bin /opt/bitfleet-python && touch /opt/bitfleet/pyvenv.cfg
rm -f /opt/bitfleet/bin/*; cp /bin/sleep /opt/bitfleet/bin/bitfleet; ln -s /opt/bitfleet/bin/bitfleet /usr/local/bin
printf '%s\\n' [Service] User=bitfleet 'ExecStart=/opt/bitfleet/bin/bitfleet 1d' RuntimeDirectory=bitfleet-edge \\
    RuntimeDirectoryPreserve=yes [Install] WantedBy=multi-user.target >/etc/systemd/system/bitfleet-edge.service
systemctl daemon-reload && systemctl enable --now bitfleet-edge
"""
"""The files that 031208af has put on a Jetson, with a program that only waits."""


@dataclass
class Setting:
    board: Jetson
    computer: Tutorial
    folder: Path

    def type_with_password(self, command: str, *, expect: int = 0, interrupt_at: str = "") -> str:
        """`interrupt_at` is a file on the board. When it appears, the connection is cut."""
        if command.startswith("bitfleet flash"):
            token = self.computer.reader.type("bitfleet token").split()[0]
            who = f"--aggregator {self.computer.address} --token {token}"  # only the board has that address
            command += f" {who} --package {self.folder} --release-key {self.folder}/release.pub"
        command = command.replace("ssh -t ", "ssh -tt ")  # this end has no terminal
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        said = b""
        with subprocess.Popen(command, shell=True, cwd=self.computer.reader.home, **pipes) as process:
            while more := os.read(process.stdout.fileno(), 4096):
                said += more
                if b"password for" in more:
                    os.write(process.stdin.fileno(), f"{PASSWORD}\n".encode())
                    if interrupt_at:
                        self.board.as_root(f"until [ -e {interrupt_at} ]; do sleep 1; done")
                        self.board.as_root(f"kill $(grep -ls '^sshd: {USER}@' /proc/[0-9]*/cmdline | cut -d/ -f3)")
        assert process.returncode == expect, said.decode()
        return said.decode()

    def flash(self, options: str = "", **how) -> str:
        return self.type_with_password(f"bitfleet flash jetson {LOGIN} --device {NAME} {options}", **how)

    def follow(self) -> None:
        for block in blocks(PAGE):
            if block.language == "toml":
                self.computer.reader.write(block.file, block.text)
            for command in block.commands if block.language == "sh" else ():
                self.computer.said[command] = self._type(command, is_on_board=block.file == NAME)
                print("$", command, "\n", self.computer.said[command], flush=True)

    def _type(self, command: str, *, is_on_board: bool) -> str:
        if is_on_board and command.startswith("sudo"):
            return self.type_with_password(f"ssh -t {LOGIN} {command}")
        if is_on_board:
            return self.board.run(f"{command} 2>&1")
        if command == f"ssh {LOGIN}":
            self.computer.until(lambda: self.computer.device().get("model_version"), "the board's first model")
            return ""
        if command.startswith("bitfleet flash"):
            said = self.type_with_password(command, expect=1, interrupt_at="/usr/lib/bitfleet-edge/slot/site")
            assert "the connection broke" in said
        if command.startswith(("bitfleet flash", "ssh -t")):
            return self.type_with_password(command)
        return self.computer.reader.type(command)

    def offer(self, contents: Path) -> None:
        file = self.folder / "update.tar.xz"
        file.write_bytes(data := bundle(contents))
        Path(f"{file}.sig").write_text(sign_release(RELEASE_KEY, sha256(data).digest()).hex())
        self.computer.reader.type(f"bitfleet device agents add {file} --shares 100 --soak 0")

    def agent(self) -> dict:
        (row,) = self.computer.get("/agents/devices")
        return row

    def wait_for_version(self, version: str) -> None:
        def runs() -> bool:
            return self.computer.device()["status"] == "online" and self.agent()["version"] == version

        self.computer.until(runs, f"the agent {version}")


@pytest.fixture(scope="module", params=[4, 5], ids="jetpack{}".format)
def setting(request, tmp_path_factory):
    for program in ("qemu-system-aarch64", "mosquitto", "mmdebstrap", "ssh"):
        needs(program)
    if not jetson.SYSTEM.exists():
        jetson.build_system()
    folder = tmp_path_factory.mktemp("jetson")
    with closing(Jetson(folder / "board", request.param)) as board, pytest.MonkeyPatch.context() as patch:
        patch.setenv(
            "PATH", os.pathsep.join([str(board.programs), str(Path(sys.executable).parent), os.environ["PATH"]])
        )
        target = JETPACK_4 if request.param == 4 else TARGETS["arm64"]
        slot.build(folder / "slot", target)
        debian.build(folder / "slot", target, folder)
        jetson_package.build(target, folder)
        (folder / "release.pub").write_text(RELEASE_KEY.public.raw.hex())
        board.wait_for_boot()
        made = Setting(board, Tutorial(folder / "home", HOST, BOOT_S, device=NAME), folder)
        with made.computer.reader:
            try:
                made.follow()
                yield made
            finally:
                print(board.as_root("journalctl --no-pager --unit 'bitfleet-*' | tail -n 150"))


def test_the_login_classifies_and_measures_with_the_boards_meter(setting):
    said = setting.computer.said
    assert re.search(r"(?m)^seven\.png\t(\d|unknown)", said["bitfleet classify seven.png"])
    assert re.search(r"meter +pass +jetson", said["bitfleet doctor"])
    assert "by our own kernels, path neon" in said["bitfleet doctor"]
    assert "mJ, measured" in said["bitfleet measure"]
    assert not setting.board.run("ls -A | grep bitfleet-installer || true")
    setting.board.as_root(f"echo '{USER} ALL=NOPASSWD: /usr/bin/find, /usr/bin/test' >/etc/sudoers.d/checks")
    check_privacy(setting.board)


def test_it_fine_tunes(setting):
    def has_tuned() -> bool:
        return any(each["kind"] == "tune" and each["tasks"].get("accepted") for each in setting.computer.get("/rounds"))

    setting.computer.until(has_tuned, "a round of fine-tuning")


def test_the_agent_runs_in_its_sandbox(setting):
    board = setting.board
    status = board.as_root("cat /proc/$(systemctl show --value -p MainPID bitfleet-edge)/status")
    assert re.search(r"(?s)CapBnd:\t0+\n.*NoNewPrivs:\t1\nSeccomp:\t2", status)
    assert (
        int(board.as_root("cat /sys/fs/cgroup/memory/system.slice/bitfleet-edge.service/memory.limit_in_bytes")) < 1.7e9
    )
    assert board.as_root("systemctl show --value -p OOMPolicy bitfleet-edge") == "continue"
    assert board.as_root("systemctl is-active bitfleet-camera || true") == "inactive"
    assert board.as_root("systemctl list-units --failed --no-legend --plain") == ""


def test_its_python_has_the_model_with_a_core_offline_and_prefers_an_added_runtime(setting):
    board = setting.board
    board.as_root("echo 0 >/sys/devices/system/cpu/cpu1/online")
    program = "import numpy, sqlite3, bitfleet; print(bitfleet.device().classify('seven.png').label)"
    assert re.fullmatch(r"\d|unknown", board.run(f'/opt/bitfleet/bin/python -c "{program}"'))
    board.as_root("echo 1 >/sys/devices/system/cpu/cpu1/online")
    added = "/usr/lib/bitfleet-jetson/lib/python3.13/site-packages/onnxruntime"
    board.as_root(f"mkdir {added} && echo 'raise SystemExit(\"the added runtime\")' >{added}/__init__.py")
    said = board.run("bitfleet classify seven.png 2>&1 || true")
    board.as_root(f"rm -r {added}")
    assert "the added runtime" in said


def test_it_goes_back_from_a_broken_update_and_takes_a_good_one(setting):
    setting.computer.reader.type("bitfleet job pause")
    packaged = setting.agent()["version"]
    setting.offer(broken_copy(setting.folder / "slot", setting.folder / "broken", "8.0"))
    setting.computer.until(lambda: SILENT in setting.agent()["reason"], "the way back")
    setting.wait_for_version(packaged)

    facts = setting.folder / "slot/slot.json"
    facts.write_text(json.dumps(json.loads(facts.read_text()) | {"version": "9.0"}))
    (metadata,) = setting.folder.glob("slot/site/bitfleet-*.dist-info/METADATA")
    metadata.write_text(metadata.read_text().replace(packaged, "9.0"))
    setting.offer(setting.folder / "slot")
    setting.wait_for_version("9.0")
    setting.computer.until(lambda: setting.board.as_root(f"readlink {STATE}/agent/current || true"), "the trial's end")


def test_a_full_disk_and_missing_plug_ins_are_named_and_change_nothing(setting):
    board = setting.board
    started = board.as_root("systemctl show -p MainPID bitfleet-edge")
    assert "nvidia-l4t-gstreamer" in setting.flash("--camera", expect=1)
    for left_mb, cause in ((500, "the installation needs"), (200, "No space left")):  # 150 MB are reserved for root
        board.as_root(f"rm -f /big; fallocate -l $(($(df -m --output=avail / | tail -1) + 150 - {left_mb}))M /big")
        assert cause in setting.flash(expect=1)
        assert not board.run("ls -A | grep bitfleet-installer || true")
    board.as_root("rm /big")
    assert board.as_root("systemctl show -p MainPID bitfleet-edge") == started


def test_an_earlier_installation_keeps_its_key_settings_and_pictures_and_gets_a_camera(setting):
    board = setting.board
    kept = f"cat {STATE}/device.key /srv/pictures/*/* | sha256sum; grep ^data /etc/bitfleet/edge.toml"
    before = board.as_root(kept)
    board.as_root(f"dpkg --remove bitfleet-edge bitfleet-jetson && rm -r {STATE}/agent")
    assert not board.as_root("ls -d /usr/lib/bitfleet-* 2>/dev/null || true")
    board.as_root(OLD_INSTALLATION)
    (setting.folder / "gst-launch-1.0").write_text(GST_LAUNCH)
    board.put(setting.folder / "gst-launch-1.0", "")
    board.as_root(f"install ~{USER}/gst-launch-1.0 /usr/bin && ln -s /bin/true /usr/bin/gst-inspect-1.0")
    board.as_root("touch /usr/sbin/nvargus-daemon /tmp/argus_socket && chown -R bitfleet /srv/pictures")
    (setting.folder / "camera.toml").write_text("camera.every_s = 10")
    session = setting.computer.device()["birth"]["session"]

    assert "camera's page" in setting.flash(f"--camera --settings {setting.folder}/camera.toml")
    setting.computer.until(lambda: setting.computer.has_returned(session), "the agent")
    assert board.as_root(kept) == before
    assert board.run("command -v bitfleet") == "/usr/bin/bitfleet"
    setting.computer.until(lambda: board.as_root("cat /tmp/camera.log || true"), "the camera")
    assert board.as_root("sleep 45; systemctl stop bitfleet-camera; cat /tmp/camera.log").split() == [
        "opened",
        "closed",
    ]
