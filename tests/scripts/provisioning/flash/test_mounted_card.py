"""`flash card` on a mounted card that Raspberry Pi Imager has written."""

import json
import platform
import shutil
from pathlib import Path

import pytest
from support.commands.flash_command import AGGREGATOR, flash
from support.inputs.cards import PI_OS, card, jetson_packages, package
from support.inputs.photographs import photographs

from bitfleet.datasets.load import open_source
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.flash import FlashError, pictures
from bitfleet.provisioning.flash.boot_partition import find
from bitfleet.provisioning.flash.identity import Fleet
from bitfleet.provisioning.flash.pi_os import AT_EVERY_BOOT
from bitfleet.provisioning.package.bundle import make_key
from bitfleet.simulation.local.photo_fleet import link

USER_DATA = """#cloud-config
hostname: raspberrypi
timezone: Europe/Berlin
users:
- name: ada
  passwd: "$y$j9T$salt$hash"
ssh_pwauth: true
runcmd:
  - [ rfkill, unblock, wifi ]
  - echo hello
"""
NETWORK = """network:
  version: 2
  wifis:
    wlan0:
      access-points:
        "Küche":
          password: 01234567
"""


@pytest.fixture
def boot(tmp_path: Path) -> Path:
    (folder := tmp_path / "bootfs").mkdir()
    for name, text in PI_OS.items():
        (folder / name).write_text(text)
    return folder


def prepare(boot: Path, *options: str | Path, expect: int = 0, zone: str = "America/Los_Angeles") -> str:
    agent = boot.with_name("edge_arm64.deb")
    given = (
        "--package",
        agent if agent.exists() else package(agent),
        "--token",
        "bf1.secret.print",
        "--device",
        "door",
    )
    return flash("card", boot, *AGGREGATOR, *given, *options, expect=expect, more={"TZ": zone})


def user_data(boot: Path) -> dict:
    return json.loads((boot / "user-data").read_text().removeprefix("#cloud-config"))


def files(boot: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in boot.iterdir()}


@pytest.mark.processes
def test_a_stock_card_gets_its_owners_time_zone_and_what_it_lacks_is_named(boot: Path) -> None:
    said = prepare(boot)
    assert user_data(boot)["timezone"] == "America/Los_Angeles"
    assert all(f"{what}: none" in said for what in ("pictures", "Wi-Fi", "login"))
    assert "expected a name like" in prepare(boot, "--time-zone", "Pacific", expect=1)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("old", "new"), [("US/Pacific", "America/Los_Angeles"), ("PRC", "Asia/Shanghai"), ("posix/GB", "Europe/London")]
)
def test_an_old_zone_name_is_replaced_wherever_it_comes_from(boot: Path, old: str, new: str) -> None:
    prepare(boot, zone=old)
    assert user_data(boot)["timezone"] == new
    prepare(boot, "--time-zone", old)
    assert user_data(boot)["timezone"] == new
    (boot / "user-data").write_text(f"timezone: {old}")
    prepare(boot, zone="UTC")
    assert user_data(boot)["timezone"] == new


@pytest.mark.processes
@pytest.mark.parametrize("word", ["ds=nocloud;i={}", "ds=nocloud;instance-id={};h=a"])
def test_every_change_makes_cloud_init_read_a_booted_card_again(boot: Path, word: str) -> None:
    def instance() -> str:
        found = json.loads((boot / "meta-data").read_text())
        assert found["local-hostname"] == "door"
        assert (boot / "cmdline.txt").read_text().split()[:3] == ["ro", word.format(found["instance-id"]), "quiet"]
        return found["instance-id"]

    (boot / "cmdline.txt").write_text(f"ro {word.format('rpi-imager-1')} quiet")
    prepare(boot)
    first = instance()
    wifi = ("--wifi", "Attic", "--wifi-password", "corrected", "--country", "DE")
    flash("identity", "--image", boot, *AGGREGATOR, "--token", "bf1.secret.print", *wifi)
    assert len({"rpi-imager-1", first, instance()}) == 3


@pytest.mark.processes
def test_a_card_gets_the_public_release_key_that_is_given_or_that_the_page_uses(boot: Path, tmp_path: Path) -> None:
    assert "accepts no updates" in prepare(boot)
    given = make_key(tmp_path / "own.key")
    assert "the private half" in prepare(boot, "--release-key", tmp_path / "own.key", expect=1)
    prepare(boot, "--release-key", given)
    assert (boot / "release.pub").read_text() == given.read_text()
    stored = make_key(tmp_path / "release.key")
    flash("pi-os", "--image", boot, "--package", tmp_path / "edge_arm64.deb", more={"BITFLEET_STATE": str(tmp_path)})
    assert (boot / "release.pub").read_text() == stored.read_text()


@pytest.mark.processes
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_the_settings_of_imager_stay_even_if_windows_has_saved_them(boot: Path, encoding: str) -> None:
    for name, text in (("user-data", USER_DATA), ("network-config", NETWORK)):
        (boot / name).write_text(text, encoding, newline="\r\n")
    prepare(boot)
    said = prepare(boot)
    found = user_data(boot)
    assert (found["timezone"], found["hostname"], found["ssh_pwauth"]) == ("Europe/Berlin", "door", True)
    assert found["users"] == [{"name": "ada", "passwd": "$y$j9T$salt$hash"}]
    assert found["runcmd"] == [["rfkill", "unblock", "wifi"], "echo hello"]
    assert found["bootcmd"] == [AT_EVERY_BOOT]
    assert (boot / "network-config").read_text() == NETWORK
    assert "Wi-Fi: set" in said
    assert "login: set" in said


@pytest.mark.processes
def test_pictures_that_do_not_fit_on_an_image_are_rejected_with_the_excess(tmp_path: Path) -> None:
    boot = find(card(tmp_path / "card.img", PI_OS))
    (archive := tmp_path / "pictures.zip").write_bytes(bytes(boot.free_bytes() + 2_500_000))
    with pytest.raises(FlashError, match="--data does not fit: the boot partition is 3 MB too small"):
        pictures.put_pictures(boot, archive, BootFile("https://192.168.1.9:8700", "bf1.secret.print"))


@pytest.mark.processes
def test_damaged_settings_stop_the_command_and_their_passwords_are_not_shown(boot: Path) -> None:
    (boot / "network-config").write_text('password: "hunter2\n')
    before = files(boot)
    said = prepare(boot, expect=1)
    assert ("network-config is not valid YAML" in said, "hunter2" in said, files(boot)) == (True, False, before)


@pytest.mark.processes
def test_pictures_are_copied_in_a_form_that_the_agent_reads(boot: Path, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    link(tmp_path / "data", {"what: a flower?": photographs("flower")[:3], "pagoda": photographs("pagoda")[:2]})
    (tmp_path / "data/owners.pdf").write_text("%PDF")
    said = " ".join(prepare(boot, "--data", tmp_path / "data").split())
    assert "1 file left off the card, which the agent does not need: owners.pdf" in said
    assert BootFile.parse((boot / "bitfleet.toml").read_bytes()).settings == {"data": "/boot/firmware/pictures.zip"}
    assert open_source(boot / "pictures.zip").overview() == open_source(tmp_path / "data").overview()
    assert "have pictures already" in prepare(boot, "--data", tmp_path / "data", "--camera", expect=1)
    assert "expected one folder of pictures" in prepare(boot, "--data", tmp_path / "data/pagoda", expect=1)


@pytest.mark.processes
def test_a_partition_that_is_too_small_is_left_as_it_was(boot: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    usage = shutil.disk_usage(boot)._replace(free=100)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    before = files(boot)
    assert "too small" in prepare(boot, expect=1)
    assert files(boot) == before


def test_an_address_inside_wsl_is_rejected_unless_it_was_given(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "release", lambda: "6.6.87.2-microsoft-standard-WSL2")
    inside, mirrored, here = (f"https://{host}:8700" for host in ("172.22.4.9", "192.168.1.9", "127.0.0.1"))
    Fleet(mirrored, here, {}).check_reachable()
    Fleet(inside, inside, {}).check_reachable()
    with pytest.raises(FlashError, match="inside WSL"):
        Fleet(inside, here, {}).check_reachable()


@pytest.mark.processes
def test_a_budget_that_idle_power_exceeds_is_named_with_its_board(boot: Path) -> None:
    said = prepare(boot, "--budget", "88Wh for 30 days")
    assert all(part in said for part in ("Zero 2 W", "14.4 Wh a day", "6.1 days", "--sleep 600"))
    assert "on a Raspberry Pi 4 or" in prepare(boot, "--budget", "50Wh")
    assert "while asleep" in prepare(boot, "--budget", "0.3Wh", "--sleep", "600")
    assert "cannot be kept" not in prepare(boot, "--budget", "88Wh for 30 days", "--sleep", "600")


@pytest.mark.processes
def test_the_other_commands_check_the_budget_too(boot: Path, tmp_path: Path) -> None:
    prepare(boot)
    (settings := tmp_path / "more.toml").write_text('budget = "5Wh"')
    given = (*AGGREGATOR, "--token", "bf1.secret.print", "--settings", settings)
    assert "cannot be kept" in flash("identity", "--image", boot, *given)
    assert "on a Jetson Orin Nano" in flash("jetson", "--package", jetson_packages(tmp_path), *given)
