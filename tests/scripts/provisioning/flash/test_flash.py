"""scripts/flash as a user runs it, with files as cards. A board's first boot then applies what it wrote."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support.commands.flash_command import AGGREGATOR, flash
from support.fleets.api_contexts import TOKEN, api_context_of, served
from support.fleets.fleet import Fleet
from support.inputs.cards import PI_OS, card, listing, package

from bitfleet import edge
from bitfleet.aggregator.members import joining
from bitfleet.aggregator.storage.tables import Token
from bitfleet.edge.camera.connections import CameraError
from bitfleet.edge.camera.sources import stream
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.system.first_boot import BootFile, take_over
from bitfleet.edge.system.waiting import RUN_FOLDER
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.flash.batch import Card, read_cards
from bitfleet.provisioning.flash.boot_partition import find
from bitfleet.provisioning.flash.login import Person
from bitfleet.provisioning.flash.pi_os import AT_EVERY_BOOT, WiFi

IEEE_TEST_KEY = "f42c6fc52df0ebef9ebb4b90b38a5f902e83fe1b135a70e23aed762e9710a12e"
"""IEEE 802.11-2020, annex J.4.2, the first vector: the password `password` in the network `IEEE`."""


@pytest.mark.processes
def test_from_an_image_to_a_card_that_a_board_takes_its_identity_from(tmp_path: Path) -> None:
    stock, reader = card(tmp_path / "pi-os.img", PI_OS), tmp_path / "card"
    reader.write_bytes(bytes(9 << 20))
    subprocess.run(["gzip", "--keep", stock], check=True)
    agent = ("--package", package(tmp_path / "edge_arm64.deb"))
    who = (*AGGREGATOR, "--token", "bf1.secret.print", "--device", "pi-attic")
    wifi = ("--wifi", "IEEE", "--country", "DE")
    said = flash("card", f"{stock}.gz", reader, *agent, *who, *wifi, sent="password\ny\n")
    assert "Erase" in said
    assert "a file, 0.0 GB" in said

    files = listing(reader)
    assert find(reader).read("edge_arm64.deb") == (tmp_path / "edge_arm64.deb").read_bytes()
    assert files["cmdline.txt"] == PI_OS["cmdline.txt"].strip() + " cgroup_enable=memory cfg80211.ieee80211_regdom=DE\n"
    head, _, body = files["user-data"].partition("\n")
    assert head == "#cloud-config"
    assert json.loads(body)["bootcmd"] == [AT_EVERY_BOOT]
    assert files["bitfleet.sha256"].endswith("  edge_arm64.deb\n")
    points = json.loads(files["network-config"])["network"]["wifis"]["wlan0"]["access-points"]
    assert points == {"IEEE": {"password": IEEE_TEST_KEY}}
    assert json.loads(files["meta-data"])["local-hostname"] == "pi-attic"

    (tmp_path / "boot").mkdir()
    (tmp_path / "boot" / "bitfleet.toml").write_text(files["bitfleet.toml"])
    settings = tmp_path / "edge.toml"
    settings.write_text(f'state_dir = "{tmp_path}"\n')
    take_over(tmp_path / "boot" / "bitfleet.toml", settings)
    assert read_config(settings).device == "pi-attic"
    assert (tmp_path / "token").read_text() == "bf1.secret.print"


@pytest.mark.processes
def test_a_question_shows_names_as_text(tmp_path: Path) -> None:
    stock, reader = card(tmp_path / "pi\x1b[2J.img", PI_OS), tmp_path / "card"
    reader.write_bytes(bytes(9 << 20))
    said = flash("write", stock, reader, sent="n\n", expect=1)
    assert r"write pi\x1b[2J.img onto it?" in said


def test_a_mounted_card_is_written_as_a_folder(tmp_path: Path) -> None:
    (tmp_path / "config.txt").touch()
    (tmp_path / "more.toml").write_text("threads = 2")
    more = ("--settings", tmp_path / "more.toml")
    flash("identity", "--image", tmp_path, *AGGREGATOR, "--token", "x", *more)
    assert BootFile.parse((tmp_path / "bitfleet.toml").read_bytes()) == BootFile(AGGREGATOR[1], "x", "", {"threads": 2})


@pytest.mark.processes
def test_wifi_settings_go_where_the_cards_system_looks_for_them(tmp_path: Path) -> None:
    wifi = ("--wifi", "IEEE", "--wifi-password", "password", "--country", "DE")
    (tmp_path / "config.txt").touch()
    flash("identity", "--image", tmp_path, *AGGREGATOR, "--token", "x", *wifi)
    told = (tmp_path / "bitfleet-wifi.conf").read_text()
    assert told == f"country=DE\nnetwork={{\n\tssid=49454545\n\tpsk={IEEE_TEST_KEY}\n}}\n"
    stock = card(tmp_path / "pi-os.img", PI_OS)
    flash("identity", "--image", stock, *AGGREGATOR, "--token", "x", *wifi)
    files = listing(stock)
    assert "IEEE" in json.loads(files["network-config"])["network"]["wifis"]["wlan0"]["access-points"]
    assert files["cmdline.txt"].endswith(" cfg80211.ieee80211_regdom=DE\n")
    assert "bitfleet-wifi.conf" not in files
    assert "expected two letters" in flash(
        "identity", "--image", tmp_path, *AGGREGATOR, "--token", "x", *wifi[:4], expect=1
    )


@pytest.mark.parametrize("key", [IEEE_TEST_KEY, IEEE_TEST_KEY.upper(), "1" * 64])
def test_a_wifi_key_of_64_digits_is_passed_through(tmp_path: Path, key: str) -> None:
    options = ("identity", "--image", tmp_path, *AGGREGATOR, "--token", "x", "--wifi", "Attic", "--country", "DE")
    (tmp_path / "config.txt").touch()
    flash(*options, "--wifi-password", key)
    assert f"\tpsk={key}\n" in (tmp_path / "bitfleet-wifi.conf").read_text()
    for name, text in PI_OS.items():
        (tmp_path / name).write_text(text)
    flash(*options, sent=f"{key}\n")
    network = json.loads((tmp_path / "network-config").read_text())["network"]
    assert network["wifis"]["wlan0"]["access-points"] == {"Attic": {"password": key}}


@pytest.mark.parametrize("password", ["a" * 7, "a" * 63 + "g", "a" * 63 + "\n", "\uff11" * 64, "a" * 65])
def test_what_is_neither_a_wifi_password_nor_a_key_is_rejected(password: str) -> None:
    with pytest.raises(FlashError, match="a password of 8 to 63 characters, or a key of 64 hexadecimal digits"):
        WiFi("Attic", password, "DE")


@pytest.mark.parametrize(
    ("option", "value", "said"),
    [
        ("--wifi", "x" * 50, "a name of 1 to 32 bytes"),
        ("--wifi", "Attic\nkey_mgmt=NONE", "without control characters"),
        ("--aggregator", "https://10.0.0.2:8700\nx", "expected a URL like"),
    ],
)
def test_unusable_settings_are_rejected_before_anything_is_written(
    tmp_path: Path, option: str, value: str, said: str
) -> None:
    wifi = ("--wifi-password", "password", "--country", "DE")
    assert said in flash("identity", "--image", tmp_path, *AGGREGATOR, "--token", "x", *wifi, option, value, expect=1)
    assert not list(tmp_path.iterdir())


def test_an_invalid_user_name_is_rejected() -> None:
    with pytest.raises(FlashError, match="--user 'ada; rm -rf'"):
        Person("ada; rm -rf", "ssh-ed25519 AAAA ada")


@pytest.mark.processes
def test_the_wrong_image_is_rejected_with_the_reason(tmp_path: Path) -> None:
    package(tmp_path / "a.deb")
    for name, said in {"kernel8.img": "not a 64-bit Raspberry Pi OS", "user-data": "has no cloud-init"}.items():
        image = card(tmp_path / f"without {name}", {key: text for key, text in PI_OS.items() if key != name})
        assert said in flash("pi-os", "--image", image, "--package", tmp_path / "a.deb", expect=1)
    of_32_bits = card(tmp_path / "armhf", {**PI_OS, "kernel7.img": "a kernel of 32 bits"})
    assert "use the arm64 image" in flash("pi-os", "--image", of_32_bits, "--package", tmp_path / "a.deb", expect=1)
    assert "unpack it first" in flash("identity", "--image", "a.img.xz", *AGGREGATOR, "--token", "x", expect=1)
    reader = tmp_path / "small"
    reader.write_bytes(bytes(1000))
    assert "too small" in flash("write", image, reader, "--yes", expect=1)
    assert reader.read_bytes() == bytes(1000)
    reader.write_bytes(bytes(9 << 20))
    flash("write", image, reader, sent="n\n", expect=1)
    assert not any(reader.read_bytes())


@pytest.mark.processes
def test_the_list_for_imager_has_the_checksum_that_it_insists_on(tmp_path: Path) -> None:
    image = card(tmp_path / "pi-os.img", PI_OS)
    package(tmp_path / "a.deb")
    flash("pi-os", "--image", image, "--package", tmp_path / "a.deb", "--manifest", tmp_path / "list.json")
    manifest = json.loads((tmp_path / "list.json").read_text())
    (entry,) = manifest["os_list"]
    assert [tag for board in manifest["imager"]["devices"] for tag in board["tags"]] == entry["devices"] != []
    told = subprocess.run(["sha256sum", image], capture_output=True, text=True, check=True).stdout.split()[0]
    assert (entry["extract_sha256"], entry["extract_size"]) == (told, image.stat().st_size)
    assert entry["url"] == image.as_uri()


@pytest.mark.processes
def test_a_batch_has_a_token_for_each_card_and_resumes(tmp_path: Path) -> None:
    """The tokens come from a real aggregator, which admits each device to its group."""
    table, out, reader = tmp_path / "cards.csv", tmp_path / "cards", tmp_path / "card"
    image = card(tmp_path / "pi-os.img", PI_OS)
    reader.write_bytes(bytes(9 << 20))
    fleet, operator = Fleet(tmp_path), {"BITFLEET_TOKEN": TOKEN}
    with served(api_context_of(fleet)) as url:
        arguments = ("batch", table, "--aggregator", url, "--allow-loopback", "--out", out)
        table.write_text("device,group\npi-1,kitchen\n")
        assert "set BITFLEET_TOKEN" in flash(*arguments, expect=1)
        assert "expected header" in flash(*arguments, more={"BITFLEET_TOKEN": "wrong"}, expect=1)
        (settings := tmp_path / "more.toml").write_text('budget = "5Wh"')
        assert "cannot be kept" in flash(*arguments, "--settings", settings, expect=1)
        flash(*arguments, more=operator)
        table.write_text("device,group\npi-1,kitchen\npi-2,Küche\npi-3,\n")
        flash(*arguments, "--image", image, "--disk", reader, sent="\ny\n" * 3, more=operator)
    assert len(fleet.rows(Token)) == 3
    for name, group in {"pi-1": "kitchen", "pi-2": "Küche", "pi-3": ""}.items():
        file = BootFile.parse((out / name / "bitfleet.toml").read_bytes())
        assert (file.aggregator, file.device) == (url, name)
        joining.join(fleet.shared, device=name, public_key=bytes(32), token=file.token)
        assert fleet.device(name).group == group
    assert listing(reader)["bitfleet.toml"] == (out / "pi-3" / "bitfleet.toml").read_text()
    fleet.context.store.close()


@pytest.mark.parametrize(
    "table",
    [
        "device,group\r\npi-1,kitchen\r\n,\r\npi-2,\r\n".encode("utf-8-sig"),
        b"sep=,\nCards, spring\n\nboard,place\ndevice,group\npi-1,kitchen\ndevice,group\npi-2,",
        "device;group;note\npi-1;kitchen;кухня\npi-2".encode(),
        b"Device;Group\npi-1;kitchen\npi-2;\n",
        "Room\tGroup\tDevice\n1\tkitchen\tpi-1\n\n2\t\tpi-2".encode("utf-16"),
        b'"device", "group"\n"pi-1", " kitchen "\npi-2',
    ],
)
def test_tables_are_read_as_spreadsheets_save_them(tmp_path: Path, table: bytes) -> None:
    (tmp_path / "cards.csv").write_bytes(table)
    assert read_cards(tmp_path / "cards.csv") == [Card("pi-1", "kitchen"), Card("pi-2", "")]


@pytest.mark.parametrize(
    ("rows", "said"),
    [
        ("", "is empty"),
        ("device,group", "only a header"),
        ("name\npi", "expected device,group"),
        ("device,group\nPi 1,a", "line 2"),
        ("device,group\na,\na,", "listed twice"),
    ],
)
def test_a_wrong_table_is_reported_before_any_token_is_made(tmp_path: Path, rows: str, said: str) -> None:
    (tmp_path / "cards.csv").write_text(rows)
    assert said in flash("batch", tmp_path / "cards.csv", *AGGREGATOR, expect=1)


@pytest.mark.parametrize(("group", "code_page"), [("Küche", "cp1252"), ("дз", "cp1251"), ("kuchyň", "cp1250")])
def test_a_code_page_is_never_guessed(tmp_path: Path, group: str, code_page: str) -> None:
    table = tmp_path / "cards.csv"
    table.write_text(f"device,group\npi,{group}", code_page)
    with pytest.raises(FlashError, match=r'cards.csv: line 2 has the byte .* choose "CSV UTF-8"'):
        read_cards(table)


def test_no_card_is_told_to_join_itself() -> None:
    assert "the board itself" in flash("jetson", "--aggregator", "http://127.0.0.1:8700", "--token", "t", expect=1)


def test_the_camera_waits_for_the_first_boot_and_for_what_it_needs() -> None:
    """tests/devices/test_installation.py shows that these work."""
    unit = (Path(edge.__file__).parent / "system" / "units" / "bitfleet-camera.service").read_text()
    wants, after = (set(re.findall(f"(?m)^{key}=(.*)", unit)[0].split()) for key in ("Wants", "After"))
    assert {"bitfleet-first-boot.service", "modprobe@videodev.service", "bitfleet-pyav.path"} == wants & after
    assert "bitfleet-pyav.service" not in wants


def test_a_source_that_lacks_pyav_starts_its_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
    monkeypatch.setitem(sys.modules, "av", None)
    with pytest.raises(CameraError, match="needs PyAV"):
        next(stream.frames("rtsp://127.0.0.1:1"))
    (request,) = tmp_path.iterdir()
    unit = (Path(edge.__file__).parent / "system" / "units" / "bitfleet-pyav.path").read_text()
    assert f"PathChanged={RUN_FOLDER}/{request.name}\n" in unit


def test_one_option_makes_a_card_sleep(tmp_path: Path) -> None:
    (tmp_path / "config.txt").touch()
    options = "identity", "--image", tmp_path, *AGGREGATOR, "--token", "bf1.secret.print", "--sleep"
    assert "sleep_s" in flash(*options, "5", expect=1)
    flash(*options, "600")
    assert BootFile.parse((tmp_path / "bitfleet.toml").read_bytes()).settings == {"sleep_s": 600}


@pytest.mark.processes
@pytest.mark.parametrize("token", ["TOKEN", "<token>", "$TOKEN", "bf1.…"])
def test_a_placeholder_is_not_a_token(token: str, tmp_path: Path) -> None:
    image = card(tmp_path / "pi-os.img", PI_OS)
    assert "stands for a join token" in flash("identity", "--image", image, *AGGREGATOR, "--token", token, expect=2)
    assert "bitfleet.toml" not in listing(image)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("files", "megabytes", "checksum", "message"),
    [
        (PI_OS | {"kernel7.img": ""}, 0, "", "not a 64-bit"),
        ({"kernel8.img": ""}, 0, "", "no cloud-init"),
        (PI_OS, 7, "", "full"),
        (PI_OS, 0, "0" * 64, "does not match SHA256SUMS"),
    ],
)
def test_a_card_is_left_alone_if_a_later_step_would_fail(files, megabytes, checksum, message, tmp_path: Path) -> None:
    image, reader, release = card(tmp_path / "pi-os.img", files), tmp_path / "card", tmp_path / "release"
    reader.write_bytes(before := b"holidays" * (9 << 17))
    release.mkdir()
    with (agent := package(release / "bitfleet-edge_1_arm64.deb")).open("ab") as file:
        file.write(bytes(megabytes << 20))
    (release / "SHA256SUMS").write_text(f"{checksum}  {agent.name}\n" if checksum else "")
    who = (*AGGREGATOR, "--token", "bf1.secret.print")
    assert message in flash("card", image, reader, "--package", release, *who, "--yes", expect=1)
    assert reader.read_bytes() == before
