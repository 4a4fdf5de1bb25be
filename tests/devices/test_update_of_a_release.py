"""A board with the last release's package takes today's agent over the network, and goes back from broken ones."""

import json
import subprocess
import sys
from hashlib import sha256

import pytest
from board import HOST
from compatibility import release
from pc import new_pc
from remote_aggregator import RemoteAggregator, pictures
from support.fleets.last_release import last_release
from support.inputs.device_folders import RELEASE_KEY, broken_copy, bundle

from bitfleet.edge.agent.slots import SILENT
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.protocol.wire.release import sign_release
from bitfleet.provisioning import source
from bitfleet.provisioning.package import slot
from bitfleet.provisioning.package.libraries import TARGETS

pytestmark = [pytest.mark.devices, pytest.mark.timeout(3600)]
SLOTS = "/var/lib/bitfleet-edge/agent"


def released_package(folder):
    """Let the release build its own package."""
    folder.mkdir()
    environment = release.check_out(last_release(), folder)
    (folder / "release.pub").write_text(RELEASE_KEY.public.raw.hex())
    options = ["--architecture", "amd64", "--release-key", "release.pub", "--output", "."]
    (program,) = folder.glob("scripts/*/package/__main__.py")  # its folder differs between releases
    subprocess.run([sys.executable, "-P", program, "deb", *options], cwd=folder, env=environment, check=True)
    return next(folder.glob("*.deb"))


@pytest.fixture
def aggregator(tmp_path):
    with RemoteAggregator(tmp_path / "headquarters", HOST) as found:
        yield found


@pytest.fixture
def pc(tmp_path, aggregator):
    made = new_pc(tmp_path)
    token = aggregator.post("/tokens", {"uses": 1})["token"]
    boot_file = BootFile(f"https://{HOST}:{aggregator.port}", token, "door", {"data": "/srv/pictures.npz"})
    (tmp_path / "bitfleet.toml").write_bytes(boot_file.dump())
    made.put(tmp_path / "bitfleet.toml", "/boot/bitfleet.toml")
    made.put(pictures(tmp_path / "pictures.npz"), "/srv/pictures.npz")
    made.put(released_package(tmp_path / "release"), "/root/agent.deb")
    made.power()
    try:
        made.until(lambda: "login:" in made.last_words(), "the boot", 600)
        made.run("ip link set eth0 up; ip address add 10.0.2.15/24 dev eth0")
        made.run("dpkg -i /root/agent.deb", 900)
        yield made
        print(made.run("journalctl -u bitfleet-edge --no-pager"))
    finally:
        made.cut()


def test_a_released_board_takes_todays_agent_and_goes_back_from_broken_ones(pc, aggregator, tmp_path):
    def offer(folder):
        data = bundle(folder)
        signature = sign_release(RELEASE_KEY, sha256(data).digest()).hex()
        aggregator.post(f"/agents?signature={signature}&shares=1&soak_s=0", data)

    def runs(version):
        def is_online():
            devices = aggregator.get("/devices")
            return devices and devices[0]["status"] == "online" and devices[0]["model_version"] == 1

        pc.until(lambda: is_online() and agent()["version"] == version, f"the agent {version}", 900)

    def agent():
        (row,) = aggregator.get("/agents/devices")
        return row

    packaged = json.loads(pc.run("cat /usr/lib/bitfleet-edge/slot/slot.json"))["version"]
    runs(packaged)

    slot.build(today := tmp_path / "today", TARGETS["amd64"])
    offer(broken_copy(today, tmp_path / "broken", f"{packaged}.1"))
    pc.until(lambda: SILENT in agent()["reason"], "the way back to the packaged agent", 900)
    runs(packaged)

    offer(today)
    runs(source.version())
    pc.until(lambda: pc.run(f"readlink {SLOTS}/current") in {"a", "b"}, "the end of its trial", 300)
    assert pc.run("runuser -u bitfleet -- bitfleet --version") == f"bitfleet {source.version()}"
    assert "door" in pc.run("bitfleet agent key")  # root runs the packaged agent, on the state that today's has written

    offer(broken_copy(today, tmp_path / "broken-again", "9.0"))
    pc.until(lambda: SILENT in agent()["reason"], "the way back to today's agent", 900)
    runs(source.version())

    pc.run(f"rm {SLOTS}/current; systemctl restart bitfleet-edge")
    runs(packaged)
