"""A card's installer below a folder, with stand-ins for systemd and dpkg. `tests/devices` boots it."""

import os
import re
import subprocess
from configparser import ConfigParser
from pathlib import Path

import pytest
from support.servers.programs import needs

from bitfleet.provisioning.flash import pi_os
from bitfleet.provisioning.flash.pi_os import MEMORY_LIMITS, WiFi, network_config
from bitfleet.provisioning.package.debian import SYSTEM

pytestmark = [pytest.mark.processes, pytest.mark.linux]
FSTAB = "PARTUUID=1-01  /boot/firmware  vfat    defaults{}    0  2\nPARTUUID=1-02  /  ext4  defaults,noatime  0  1\n"
STAND_INS = {
    **dict.fromkeys(("systemctl", "rfkill", "nmcli"), ""),
    "sync": 'eval "$SYNC"',
    "systemd-run": 'until [ "$1" = sh ]; do shift; done; "$@" "$FOLDER"',
    "dpkg": 'case $1 in --print*) echo "${SYSTEM:-arm64}" ;; *) eval "$DPKG" ;; esac',
    "apt-get": "exit 100",
}
INSTALLS = "--install ./the agent.deb"


class Card:
    """A card with the installer's files."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.files = root / "boot/firmware"
        self.error = self.files / "bitfleet-error.txt"
        needs("systemd-sysusers")
        for folder in ("boot/firmware", "etc", "var/lib", "proc", "bin"):
            (root / folder).mkdir(parents=True)
        for name, text in STAND_INS.items():
            (root / "bin" / name).write_text(f'#!/bin/sh\necho {name} "$*" >>"$FOLDER/log"\n{text}\n')
            (root / "bin" / name).chmod(0o755)
        (root / "etc/fstab").write_text(FSTAB.format(""))
        (self.files / "cmdline.txt").write_text("rootwait\r\n")
        (self.files / "bitfleet.toml").write_text("token = 'x'")
        self.copy("version 1")

    def copy(self, package: str, release_key: str = "") -> None:
        (source := self.root / "package").write_text(package)
        for name, content in pi_os.installer_files({"the agent.deb": source}, release_key).items():
            (self.files / name).write_bytes(content)

    @property
    def closed_fstab(self) -> str:
        """Only root and the agent's group may read the partition."""
        (group,) = re.findall(r"^bitfleet:x:(\d+):", (self.root / "etc/group").read_text(), re.MULTILINE)
        return FSTAB.format(f",utf8,gid={group},fmask=0027,dmask=0027")

    def boot(self, **variables: str) -> str:
        """Run cloud-init's command, and return the calls of the stand-ins."""
        (log := self.root / "log").write_text("")
        command = pi_os.AT_EVERY_BOOT.replace(pi_os.BOARD_FOLDER, str(self.files))
        command = command.replace(" boot;", f" boot {self.root};").replace(" /usr/", f" {self.root}/usr/")
        own = {"FOLDER": str(self.root), "PATH": f"{self.root}/bin:{os.environ['PATH']}"}
        subprocess.run(["sh", "-c", command], env=own | variables, start_new_session=True, check=False)
        return log.read_text()


@pytest.fixture
def card(tmp_path: Path) -> Card:
    """A card after its first boot, which only prepares the system."""
    made = Card(tmp_path)
    assert made.boot().endswith("systemctl reboot\n")
    return made


def test_each_package_is_installed_once_on_a_prepared_system(card: Card) -> None:
    log = card.boot()
    assert log.index("nmcli radio wifi on") < log.index(INSTALLS)
    assert (card.root / "etc/fstab").read_text() == card.closed_fstab
    assert (card.files / "cmdline.txt").read_bytes() == f"rootwait {MEMORY_LIMITS}\n".encode()
    assert card.boot() == ""
    card.copy("version 2")
    assert INSTALLS in card.boot()
    assert not card.error.exists()


def test_the_agents_user_gets_the_group_that_may_read_the_partition(card: Card) -> None:
    subprocess.run(["systemd-sysusers", f"--root={card.root}", SYSTEM / "debian/sysusers.conf"], check=True)
    (group,) = re.findall(r"^bitfleet:x:\d+:(\d+):", (card.root / "etc/passwd").read_text(), re.MULTILINE)
    assert f",gid={group}," in (card.root / "etc/fstab").read_text()


@pytest.mark.parametrize("options", [",utf8", ",utf8,gid=7,fmask=0027,dmask=0027"])
def test_a_new_package_closes_the_partition_of_an_installed_board_and_moves_nothing(card: Card, options: str) -> None:
    card.boot()
    (card.root / "etc/fstab").write_text(FSTAB.format(options))
    (card.root / "etc/group").write_text("bitfleet-users:x:990:ada\nbitfleet:x:991:\n")
    (card.files / "pictures.zip").write_text("pictures")
    card.copy("version 2")
    before = {file: file.read_bytes() for file in card.files.iterdir()}
    assert card.boot().endswith("systemctl reboot\n")
    assert INSTALLS in card.boot()
    assert (card.root / "etc/fstab").read_text() == FSTAB.format(",utf8,gid=991,fmask=0027,dmask=0027")
    assert {file: file.read_bytes() for file in card.files.iterdir()} == before


@pytest.mark.parametrize("step", range(1, 8))
def test_a_power_cut_while_the_system_is_prepared_does_no_harm(tmp_path: Path, step: int) -> None:
    """The power fails at one `sync` after another."""
    card = Card(tmp_path)
    assert "reboot" not in card.boot(SYNC=f'[ "$(grep -c ^sync "$FOLDER/log")" != {step} ] || kill -9 0')
    assert INSTALLS in card.boot() + card.boot()
    assert (card.root / "etc/fstab").read_text() == card.closed_fstab


def test_it_tries_again_after_a_power_cut_and_after_an_error(card: Card) -> None:
    assert card.boot(DPKG="kill -9 0").endswith(f"{INSTALLS}\n")
    card.boot(DPKG="echo No space left on device; exit 1")
    assert "No space left" in card.error.read_text()
    assert INSTALLS in card.boot()
    assert not card.error.exists()


@pytest.mark.parametrize(
    ("file", "text", "said"),
    [
        ("boot/firmware/the agent.deb", "vers", "package is missing or incomplete"),
        ("boot/firmware/bitfleet.sha256", "", "package is missing or incomplete"),
        ("boot/firmware/bitfleet-install.sh", "#!/bin/sh\nmain() {", "install.sh is missing or incomplete"),
        ("boot/firmware/bitfleet.toml", "", "bitfleet.toml is missing"),
        ("boot/firmware/pictures/?pfel/1.jpg", "", "with the option utf8"),
        ("proc/mounts", "overlayroot / overlay rw 0 0", "overlay file system"),
    ],
)
def test_the_board_says_what_is_wrong_with_its_card(card: Card, file: str, text: str, said: str) -> None:
    (card.root / file).parent.mkdir(parents=True, exist_ok=True)
    (card.root / file).write_text(text)
    card.boot()
    assert said in card.error.read_text()


def test_a_system_of_32_bits_installs_nothing(card: Card) -> None:
    assert INSTALLS not in card.boot(SYSTEM="armhf")
    assert "this system is for armhf: write the card again" in card.error.read_text()


def test_an_installed_board_takes_a_release_key_from_its_card(card: Card) -> None:
    card.boot()
    card.copy("version 1", "ab" * 32)
    card.boot()
    assert (card.root / "etc/bitfleet/release.pub").read_text().strip() == "ab" * 32
    assert not (card.files / "release.pub").exists()


def test_every_boot_has_a_wifi_profile_from_the_card(card: Card) -> None:
    needs("netplan")
    card.boot()
    wifi = WiFi("My Attic", "password", "DE")
    (card.files / "network-config").write_bytes(network_config(wifi))
    card.boot()
    (file,) = (card.root / "run/NetworkManager/system-connections").iterdir()
    profile = ConfigParser()
    profile.read(file)
    assert (profile["wifi"]["ssid"], profile["wifi-security"]["psk"]) == (wifi.name, wifi.key)
    assert profile["connection"]["autoconnect-priority"] == "-1"
    assert file.stat().st_mode & 0o777 == 0o600
