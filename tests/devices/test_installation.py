"""The package is installed into a running Debian, as on a card's first boot, and the printed link is opened.

The system is a PC in QEMU, with the kernel's test camera. It needs root, and a Debian mirror for PyAV.
"""

import json
import socket
import ssl
from collections.abc import Iterator
from contextlib import suppress
from http.client import HTTPException, HTTPSConnection
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from board import HOST
from pc import Pc, new_pc
from support.commands.flash_command import flash

from bitfleet.provisioning.image.build import own_mirror
from bitfleet.provisioning.package import debian, slot
from bitfleet.provisioning.package.libraries import TARGETS

pytestmark = [pytest.mark.devices, pytest.mark.timeout(3600)]


@pytest.fixture
def pc(tmp_path: Path) -> Iterator[Pc]:
    made = new_pc(tmp_path)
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
    name = str(urlsplit(own_mirror()).hostname)
    address = HOST if (found := socket.gethostbyname(name)).startswith("127.") else found
    pc.run(f"ip route add default via {HOST}; echo {address} {name} >>/etc/hosts")
    pc.until(lambda: pc.run(state) == "dead", "the installation of PyAV", 2400)
    pc.run("modprobe vivid")
    pc.until(lambda: bool(page(pc, link).get("live")), "a live picture", 600)
