"""The reference image in an emulated board, from its first boot to surviving power cuts and bad updates.

    scripts/test --devices

Each step takes minutes, since every instruction is emulated. The image is built once and reused.
"""

import os
import subprocess
import time
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest
from board import HOST, Board, RaspberryPi3
from evidence import Figure, write
from remote_aggregator import RemoteAggregator, pictures
from support.inputs.device_folders import DIES, RELEASE_KEY, bundle, write_slot
from support.servers.mqtt_client import eventually
from support.servers.programs import needs

from bitfleet.edge.agent.slots import SILENT
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.protocol.wire.release import sign_release
from bitfleet.provisioning.flash.pi_os import WIFI_FILE, WiFi, write_identity
from bitfleet.provisioning.image.build import ROOT_START
from bitfleet.provisioning.source import ROOT

pytestmark = [pytest.mark.devices, pytest.mark.timeout(5400)]
DEVICE = "pi-attic"
IMAGE = Path(os.environ.get("BITFLEET_IMAGE", "~/.cache/bitfleet/tested.img")).expanduser()
"""Built if it is missing. Remove it after changing the agent."""


@pytest.fixture(scope="module")
def aggregator(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RemoteAggregator]:
    needs("mosquitto")
    with RemoteAggregator(tmp_path_factory.mktemp("headquarters"), HOST) as found:
        yield found


WIFI = WiFi("Attic, 2nd floor", "correct horse", "DE")
ACCESS_POINT = f"""network={{
    mode=2
    frequency=2412
    key_mgmt=WPA-PSK
    ssid="{WIFI.name}"
    psk="{WIFI.password}"
}}"""


@pytest.fixture(scope="module")
def image() -> Path:
    needs("qemu-system-aarch64")
    if not IMAGE.exists():
        subprocess.run([ROOT / "scripts" / "flash", "image", IMAGE, "--no-trains", "--cache", IMAGE.parent], check=True)
    return IMAGE


@pytest.fixture(scope="module")
def board(aggregator: RemoteAggregator, image: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Board]:
    made = Board(tmp_path_factory.mktemp("board"), image)
    key = made.folder / "release.pub"
    key.write_text(RELEASE_KEY.public.raw.hex())
    put(made, key, "/etc/bitfleet/release.pub")
    introduce(made, aggregator, DEVICE)
    made.power()
    yield made
    made.cut()


def introduce(board: Board, aggregator: RemoteAggregator, name: str) -> None:
    """Give the board its training pictures, its aggregator and its name."""
    put(board, pictures(board.folder / "pictures.npz"), "/srv/pictures.npz")
    token = aggregator.post("/tokens", {"uses": 1})["token"]
    url = f"https://{HOST}:{aggregator.port}"
    write_identity(board.boot, BootFile(url, token, name, {"data": "/srv/pictures.npz"}), WIFI)


def put(board: Board, file: Path, place: str) -> None:
    """Copy a file into the root file system of a board that is off."""
    command = ["debugfs", "-w", "-R", f"write {file} {place}", f"{board.card}?offset={ROOT_START}"]
    subprocess.run(command, check=True, capture_output=True)


def online(aggregator: RemoteAggregator, name: str = DEVICE) -> bool:
    return any(each["id"] == name and each["status"] == "online" for each in aggregator.get("/devices"))


@pytest.fixture(scope="module")
def figures() -> Iterator[list[Figure]]:
    """Collects measurements, and saves them if BITFLEET_EVIDENCE names a file."""
    found, began_s = list[Figure](), time.monotonic()
    yield found
    if path := os.environ.get("BITFLEET_EVIDENCE"):
        wall_s, command = time.monotonic() - began_s, f"BITFLEET_EVIDENCE={path} scripts/test --devices"
        write(Path(path), "devices", found, wall_s=wall_s, packages=("numpy",), command=command)


def timed(name: str, value: float, note: str, limit_s: float | None = None) -> Figure:
    load = f"{note}; qemu-system, 2 cores, machine's load {os.getloadavg()[0]:.1f}"
    met = None if limit_s is None else value <= limit_s
    return Figure(name, round(value, 1), "s", None if limit_s is None else f"<= {limit_s:.0f}", met, 1, None, load)


def test_it_joins_by_itself(board: Board, aggregator: RemoteAggregator, figures: list[Figure]):
    taken_s = board.until(lambda: online(aggregator), "online", 1200)
    figures.append(
        timed("first_boot.online", taken_s, "from power to a member that is online, the card's first boot", 90)
    )
    assert "bitfleet.toml" not in board.boot.names()  # nor its token
    assert board.run("hostname") == DEVICE
    assert board.run("systemctl list-units --failed --no-legend --plain") == ""


def test_a_power_cut_in_a_round_loses_nothing_and_counts_nothing_twice(
    board: Board, aggregator: RemoteAggregator, figures: list[Figure]
):
    board.until(lambda: aggregator.get("/status")["state"] == "collecting", "a round", 600)
    board.cut()
    assert aggregator.get("/updates") == []
    eventually(lambda: not online(aggregator), "the broker's last will", within_s=60)
    board.power()
    taken_s = board.until(lambda: online(aggregator), "online again", 1200)
    figures.append(timed("power_cut.online", taken_s, "from power to online, after a cut while it trained", 90))
    taken_s = board.until(lambda: aggregator.get("/status")["model_version"] == 1, "a model", 600)
    figures.append(timed("power_cut.round", taken_s, "from power to the model of the round that was cut"))
    updates = [(each["device"], each["round"], each["accepted"]) for each in aggregator.get("/updates")]
    assert updates == [(DEVICE, 1, True)]
    figures.append(Figure("power_cut.counted", len(updates), "updates", "== 1", True, 1, None, "merged once"))


def test_it_joins_the_wifi_that_its_card_names(board: Board, aggregator: RemoteAggregator):
    """Uses the kernel's simulated radios: one for the board, and one for an access point that knows the password."""
    board.until(lambda: online(aggregator), "online", 1200)
    assert WIFI_FILE not in board.boot.names()
    board.run("modprobe mac80211_hwsim radios=2; udevadm settle")
    board.run(f"echo '{ACCESS_POINT}' >/run/point.conf; wpa_supplicant -B -i wlan1 -c /run/point.conf")
    board.until(lambda: board.run("cat /sys/class/net/wlan0/carrier") == "1", "the Wi-Fi", 120)
    board.run("systemctl stop wpa_supplicant@wlan0; killall wpa_supplicant; rmmod mac80211_hwsim")


def test_an_agent_that_dies_is_rolled_back(board: Board, aggregator: RemoteAggregator, figures: list[Figure]):
    """The new agent passes its self-test but fails to start. The previous one comes back automatically."""
    write_slot(board.folder / "dies", "9.0", python="3.13", code=DIES)
    data = bundle(board.folder / "dies")
    signature = sign_release(RELEASE_KEY, sha256(data).digest()).hex()
    began_s = time.monotonic()
    aggregator.post(f"/agents?signature={signature}&shares=1&soak_s=0", data)

    def failed() -> bool:
        return any(SILENT in each["reason"] for each in aggregator.get("/agents/devices"))

    board.until(failed, "the way back", 600)
    taken_s = time.monotonic() - began_s
    note = "from the offer of an agent that dies to the old one's word"
    figures.append(timed("update.rolled_back", taken_s, note, 180))
    board.until(lambda: online(aggregator), "the previous agent to be online", 120)  # that follows its birth


def test_a_raspberry_pi_3_joins_from_its_own_card_reader(
    aggregator: RemoteAggregator, image: Path, tmp_path: Path, figures: list[Figure]
):
    """The board has only a Cortex-A53's CPU features and 1 GB, and uses the real board's drivers."""
    three = RaspberryPi3(tmp_path, image)
    introduce(three, aggregator, "pi-three")
    three.power()
    try:
        taken_s = three.until(lambda: online(aggregator, "pi-three"), "online", 1200)
    finally:
        three.cut()
    figures.append(
        timed("raspberry_pi_3.online", taken_s, "the same on QEMU's raspi3b, whose card and network are slow")
    )
