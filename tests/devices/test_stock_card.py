"""A stock card brings an emulated board into the fleet, with the web page's files and with `bitfleet flash`.

    scripts/test --devices -k stock

BITFLEET_PACKAGE names the agent's .deb for arm64; without it, one is built.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
import stock_card
from board import HOST
from card_page import card_page
from PIL import Image
from remote_aggregator import PICTURES, RemoteAggregator
from stock_card import StockBoard, write_card
from support.commands.flash_command import flash
from support.servers.programs import needs
from tutorial import Tutorial, check_answers, check_privacy, check_reports

from bitfleet.provisioning.flash import agent_package
from bitfleet.simulation.samples import handwritten

pytestmark = [pytest.mark.devices, pytest.mark.timeout(5400)]
DEVICE = "pi-kitchen"
ZONE = "Asia/Kolkata"
CLASSES = ("Äpfel", "Öl", "Größe", "кошка", "птица", "ёж", "猫", "犬", "小鸟", "pear")
BOOTED = "finished at"
RESTARTS = "reboot: Restarting system"
PROFILE = f"netplan-wlan0-{stock_card.WIFI}"


@pytest.fixture(scope="module")
def package() -> Path:
    given = os.environ.get("BITFLEET_PACKAGE")
    return agent_package.obtain([Path(given)] if given else [], print)[0]


@pytest.fixture
def public_key(tmp_path: Path) -> Path:
    """Also builds the system."""
    for program in ("qemu-system-aarch64", "mcopy", "ssh"):
        needs(program)
    if not stock_card.SYSTEM.exists():
        needs("mmdebstrap")
        stock_card.build_system()
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", tmp_path / "key"], check=True)
    return tmp_path / "key.pub"


@pytest.fixture
def board(tmp_path: Path, public_key: Path) -> Iterator[StockBoard]:
    made = StockBoard(tmp_path, write_card(tmp_path, public_key.read_text().strip()), cores=1)
    yield made
    made.cut()


@pytest.fixture
def aggregator(package: Path, tmp_path: Path) -> Iterator[RemoteAggregator]:
    needs("mosquitto")
    with RemoteAggregator(tmp_path / "headquarters", HOST, package=package) as found:
        yield found


def copy_pictures(folder: Path) -> None:
    digits = handwritten()
    for index in range(PICTURES):
        path = folder / CLASSES[index % len(CLASSES)] / f"{index}.png"
        path.parent.mkdir(exist_ok=True)
        Image.fromarray(digits.pictures_NCHW[index, 0]).save(path)


def check_system(board: StockBoard, host_name: str) -> None:
    """Imager's login and Wi-Fi are there, beside our time zone and memory limits."""
    asked = "hostname; readlink /etc/localtime; cat /sys/fs/cgroup/cgroup.controllers; nmcli -g name connection"
    host, zone, controllers, *connections = board.run(asked).splitlines()
    assert (host, zone.partition("zoneinfo/")[2]) == (host_name, ZONE)
    assert "memory" in controllers.split()
    assert f"{PROFILE}-spare" in connections
    assert board.run("test -r /boot/firmware/network-config || echo closed") == "closed"
    assert board.run("sudo ls /boot/firmware | grep -c 'bitfleet.toml\\|bitfleet-error' || true") == "0"


def cut_while_unpacking(board: StockBoard) -> None:
    """Also empty netplan's files, as a power cut does on Raspberry Pi OS."""
    unpacking = "until [ -d /usr/lib/bitfleet-edge/slot/site ]; do sleep 1; done"
    said = board.run(f"sudo truncate -s 0 /etc/netplan/*; {unpacking}; sync; dpkg --status bitfleet-edge")
    board.cut()
    assert "half-" in said


def test_the_files_of_the_page_work_after_a_wrong_boot_and_a_power_cut(
    board: StockBoard, aggregator: RemoteAggregator, tmp_path: Path
) -> None:
    with card_page(aggregator.url, aggregator.admin_token, ZONE) as window:
        window.press("Add a Raspberry Pi")
        window.order(DEVICE, f"https://{HOST}:{aggregator.port}")
        window.download(files := tmp_path / "download" / "subfolder")
        copy_pictures(files / "pictures")
        board.copy(files.parent)
        board.boot_until(BOOTED)
        seen = board.run("ls /boot/firmware/subfolder/pictures; nmcli -g name connection; sync").splitlines()
        assert {"?pfel", "?????", PROFILE} <= set(seen)
        board.cut()

        window.sees("delete the word that begins with “ds=nocloud”")
        board.boot.write("cmdline.txt", stock_card.COMMAND_LINE.replace(stock_card.IMAGER_INSTANCE, "").encode())
        board.copy(files)
        board.boot_until(RESTARTS)
        board.boot_until("bitfleet: installing the agent")
        cut_while_unpacking(board)

        board.boot_until("bitfleet: the agent is installed")
        assert board.process
        while not aggregator.get("/updates"):
            assert board.process.poll() is None, board.last_words()
            window.page.wait_for_timeout(3000)
        window.sees("online")
    assert [(each["device"], each["samples"]) for each in aggregator.get("/updates")] == [(DEVICE, PICTURES)]
    assert aggregator.get("/tokens") == []
    assert sorted(aggregator.get("/classes")["names"]) == sorted(CLASSES)
    assert board.run("cat /etc/bitfleet/release.pub") == (aggregator.state / "release.pub").read_text().strip()
    check_system(board, "kitchen")


def test_the_commands_make_a_board_join_that_has_booted_before(
    board: StockBoard, aggregator: RemoteAggregator, package: Path
) -> None:
    board.boot_until(BOOTED)
    board.run("sync")
    board.cut()
    token = aggregator.post("/tokens", {"uses": 1})["token"]
    who = ("--aggregator", f"https://{HOST}:{aggregator.port}", "--token", token, "--device", DEVICE)
    flash("pi-os", "--image", board.card, "--package", package, "--time-zone", ZONE)
    flash("identity", "--image", board.card, *who)
    board.boot_until(RESTARTS)
    board.cut()
    board.power()
    board.until(lambda: [each["status"] for each in aggregator.get("/devices")] == ["online"], "online", 2400)
    assert PROFILE in board.run("nmcli -g name connection").splitlines()
    check_system(board, DEVICE)


def test_the_login_of_a_flashed_card_follows_the_tutorial(package: Path, public_key: Path, tmp_path: Path) -> None:
    needs("mosquitto")
    image = write_card(tmp_path, None)
    board = StockBoard(tmp_path, image, cores=1)
    computer = Tutorial(tmp_path / "home", HOST, stock_card.BOOT_S)
    computer.reader.variables["BITFLEET_WIFI_PASSWORD"] = "5a" * 32

    def flash_and_switch_on(command: str) -> None:
        board.card.unlink()
        files = {"raspios-lite-arm64.img.xz": image, "/dev/sdX": board.card, "~/.ssh/id_ed25519.pub": public_key}
        words = [str(files.get(word, word)) for word in command.split()]
        who = f"--aggregator {computer.address} --token {computer.reader.token}"  # only the board has that address
        computer.reader.type(f"{' '.join(words)} {who} --package {package}")
        board.boot_until(RESTARTS)
        board.cut()
        board.power()

    with computer.reader, ExitStack() as stack:
        stack.callback(board.cut)
        computer.follow(board, flash_and_switch_on)
        print(*computer.said.values(), sep="\n")
        check_answers(computer)
        check_privacy(board)
        assert "the agent is running" in computer.said["bitfleet doctor"]
        assert board.run("bitfleet agent meters").startswith("no meter")  # the sampler has answered

        session = computer.device()["birth"]["session"]
        board.run("sudo systemctl restart bitfleet-edge")
        computer.until(lambda: computer.has_returned(session), "the agent's restart")
        check_reports(computer)

        session = computer.device()["birth"]["session"]
        board.run("sudo systemd-run --on-active=1 systemctl reboot")
        assert board.process is not None
        board.process.wait(stock_card.BOOT_S)
        board.cut()
        board.power()
        computer.until(lambda: computer.has_returned(session), "the reboot")
        check_reports(computer)
        check_privacy(board)
        assert "seven.png" in board.run("bitfleet classify seven.png")
        assert board.run("systemctl show --value -p NRestarts bitfleet-edge") == "0"
