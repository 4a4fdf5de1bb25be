"""The package is installed into a running Debian, as on a card's first boot, and the printed link is opened.

The system is a PC in QEMU, with the kernel's test camera. It needs root, and a Debian mirror for PyAV.
"""

import json
import shutil
import socket
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from board import HOST, Board
from support.commands.flash_command import flash
from support.servers.programs import needs

from bitfleet.aggregator.addresses import ports
from bitfleet.machine.debian_archive import RELEASE, mirror
from bitfleet.package import debian, slot
from bitfleet.package.wheels import TARGETS

pytestmark = [pytest.mark.devices, pytest.mark.timeout(3600)]
SYSTEM = Path("~/.cache/bitfleet/tested-pc.img").expanduser()
"""A Debian without bitfleet. Built if it is missing."""
PACKAGES = "systemd-sysv,udev,dbus,kmod,iproute2,linux-image-amd64,python3,libstdc++6,ca-certificates"


class Pc(Board):
    """Its port for the camera's page is reachable at `port`."""

    def __post_init__(self) -> None:
        subprocess.run(["cp", "--sparse=always", self.image, self.card], check=True)
        subprocess.run(["resize2fs", "-f", self.card, "4G"], check=True, capture_output=True)
        self.port = ports.quiet_port("127.0.0.1")

    def put(self, file: Path, place: str) -> None:
        subprocess.run(["debugfs", "-w", "-R", f"write {file} {place}", self.card], check=True, capture_output=True)

    def power(self) -> None:
        words = "root=/dev/vda rw console=ttyS0 net.ifnames=0 systemd.debug_shell=hvc0"
        command = [
            *("qemu-system-x86_64", "-cpu", "max", "-m", "1536", "-display", "none", "-monitor", "none"),
            *("-kernel", self.image.with_suffix(".vmlinuz"), "-initrd", self.image.with_suffix(".initrd")),
            *("-append", f"{words} systemd.mask=serial-getty@hvc0.service"),
            *("-drive", f"if=virtio,format=raw,cache=unsafe,file={self.card}", "-device", "virtio-rng-pci"),
            *("-nic", f"user,model=virtio-net-pci,hostfwd=tcp:127.0.0.1:{self.port}-:8710"),
            *("-serial", f"file:{self.console}", "-device", "virtio-serial-pci"),
            *("-chardev", f"socket,id=shell,path={self.folder / 'shell'},server=on,wait=off"),
            *("-device", "virtconsole,chardev=shell"),
        ]
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL)


def build_system() -> None:
    SYSTEM.parent.mkdir(parents=True, exist_ok=True)
    tree, partial = SYSTEM.with_suffix(".tree"), SYSTEM.with_suffix(".partial")
    shutil.rmtree(tree, ignore_errors=True)
    subprocess.run(["mmdebstrap", "-q", "--variant=apt", f"--include={PACKAGES}", RELEASE, tree, mirror()], check=True)
    for name in ("vmlinuz", "initrd"):
        shutil.copy(next((tree / "boot").glob(f"{name}*")), SYSTEM.with_suffix(f".{name}"))
    subprocess.run(["mke2fs", "-qF", "-t", "ext4", "-d", tree, partial, "1G"], check=True)
    shutil.rmtree(tree)
    partial.rename(SYSTEM)


@pytest.fixture
def pc(tmp_path: Path) -> Iterator[Pc]:
    needs("qemu-system-x86_64")
    if not SYSTEM.exists():
        build_system()
    made = Pc(tmp_path, SYSTEM)
    slot.build(tmp_path / "slot", TARGETS["amd64"])
    made.put(debian.build(tmp_path / "slot", TARGETS["amd64"], tmp_path), "/root/agent.deb")
    yield made
    made.cut()


def page(pc: Pc, link: str) -> dict:
    """Return what the page shows, or nothing while it cannot be opened."""
    context, parts = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), urlsplit(link)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    line = HTTPSConnection("127.0.0.1", pc.port, timeout=20, context=context)
    try:
        with suppress(OSError, HTTPException):
            line.request("GET", "/now", headers={"Host": parts.netloc, "Authorization": f"Bearer {parts.fragment}"})
            return json.load(line.getresponse())
        return {}
    finally:
        line.close()


def test_the_printed_link_shows_a_usb_camera_that_is_plugged_in_later(pc: Pc, tmp_path: Path) -> None:
    (boot := tmp_path / "boot").mkdir()
    (boot / "cmdline.txt").touch()
    (settings := tmp_path / "more.toml").write_text('[camera]\nsource = "/dev/video0"\n')
    who = "--aggregator", "https://127.0.0.1:1", "--allow-loopback", "--token", "bf1.secret.print", "--device", "door"
    said = flash("identity", "--image", boot, *who, "--camera", "--settings", settings)
    link = next(word for word in said.split() if word.startswith("https://door.local"))
    pc.put(boot / "bitfleet.toml", "/boot/bitfleet.toml")
    pc.power()
    pc.until(lambda: "login:" in pc.last_words(), "the boot", 600)
    pc.run("hostname door; ip link set eth0 up; ip address add 10.0.2.15/24 dev eth0")
    pc.run("dpkg -i /root/agent.deb", 900)
    pc.until(lambda: "needs PyAV" in str(page(pc, link).get("problems")), "the page", 600)

    state = "systemctl show --value -p SubState bitfleet-pyav"
    pc.until(lambda: pc.run(state) == "auto-restart", "the failure without internet", 600)
    name = str(urlsplit(mirror()).hostname)
    address = HOST if (found := socket.gethostbyname(name)).startswith("127.") else found
    pc.run(f"ip route add default via {HOST}; echo {address} {name} >>/etc/hosts")
    pc.until(lambda: pc.run(state) == "dead", "the installation of PyAV", 2400)
    pc.run("modprobe vivid")
    pc.until(lambda: bool(page(pc, link).get("live")), "a live picture", 600)
