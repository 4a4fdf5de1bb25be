"""The contents of the reference image, as far as they can be checked without booting it. tests/devices boots it."""

import filecmp
import subprocess
from pathlib import Path

import pytest
from support.servers.programs import needs

from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.flash.boot_partition import Inside, find, read_table
from bitfleet.provisioning.flash.pi_os import write_identity
from bitfleet.provisioning.image.build import BOOT_BYTES, BOOT_START, HERE, LINUX, MEGABYTE, ROOT_START, file_of, finish

FILES = HERE / "files"
EPOCH = 1_760_000_000


@pytest.fixture
def boot(tmp_path: Path) -> Path:
    folder = tmp_path / "boot"
    (folder / "overlays").mkdir(parents=True)
    (folder / "overlays" / "disable-wifi.dtbo").write_bytes(b"overlay")
    (folder / "vmlinuz-6").write_bytes(bytes(range(256)) * 99)
    return folder


def card(path: Path, boot: Path) -> Path:
    needs("mcopy")
    with path.open("wb") as file:
        file.truncate(ROOT_START + 8 * MEGABYTE)
        file.seek(ROOT_START)
        file.write(b"root")
    finish(path, boot, EPOCH)
    return path


@pytest.mark.processes
def test_a_card_has_a_partition_to_boot_from_and_the_root_behind_it(boot: Path, tmp_path: Path):
    image = card(tmp_path / "card.img", boot)
    with image.open("rb") as file:
        first, second = read_table(file.read(512), "image")
        file.seek(second.start)
        assert file.read(4) == b"root"
    assert (first.start, first.size, first.end) == (BOOT_START, BOOT_BYTES, second.start)
    assert (second.kind, second.end) == (LINUX, image.stat().st_size)
    inside = find(image)
    assert inside.names() == {"vmlinuz-6", "overlays"}
    assert inside.read("vmlinuz-6") == (boot / "vmlinuz-6").read_bytes()


@pytest.mark.processes
def test_it_accepts_an_identity_afterwards(boot: Path, tmp_path: Path):
    inside = find(card(tmp_path / "card.img", boot))
    assert isinstance(inside, Inside)
    file = BootFile("https://10.0.0.2:8700", "bf1.token", "pi-attic")
    write_identity(inside, file)
    assert BootFile.parse(inside.read("bitfleet.toml")) == file


@pytest.mark.processes
def test_the_same_files_give_the_same_card(boot: Path, tmp_path: Path):
    first = card(tmp_path / "first.img", boot)
    (boot / "vmlinuz-6").touch()
    assert filecmp.cmp(card(tmp_path / "second.img", boot), first, shallow=False)


@pytest.mark.processes
def test_systemd_understands_its_units():
    units = sorted(unit for unit in (FILES / "etc/systemd/system").iterdir() if unit.is_file())
    command = [needs("systemd-analyze"), "verify", "--man=no", *units]
    said = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    # The programs are in the image, not on this machine.
    assert [line for line in said.splitlines() if "is not executable: No such file" not in line] == []


@pytest.mark.processes
@pytest.mark.parametrize("script", ["root.sh", "init", "files/usr/lib/bitfleet-card/first-start"])
def test_scripts_are_scripts(script: str):
    subprocess.run(["sh", "-n", HERE / script], check=True)


def test_no_server_is_contacted():
    """No time server, name server or package mirror is contacted unless the network or the user names it."""
    assert "FallbackNTP=\n" in (FILES / "etc/systemd/timesyncd.conf.d/50-bitfleet.conf").read_text()
    assert "FallbackDNS=\n" in (FILES / "etc/systemd/resolved.conf.d/50-bitfleet.conf").read_text()
    root = (HERE / "root.sh").read_text()
    assert "mask $NEVER\n" in root
    assert '\nNEVER="apt-daily.timer apt-daily-upgrade.timer systemd-networkd-wait-online.service ' in root


@pytest.mark.parametrize(
    ("line", "file"),
    [
        ("Inst python3 (3.13.5-1 Debian:13.8/stable [arm64])", "python3_3.13.5-1_arm64.deb"),
        (
            "Inst zlib1g (1:1.3.1-1+deb13u1 Debian:13.8/stable, S:13/s [arm64]) []",
            "zlib1g_1%3a1.3.1-1+deb13u1_arm64.deb",
        ),
        ("Inst tzdata (2026f-0 Debian:13/stable [all])", "tzdata_2026f-0_all.deb"),
    ],
)
def test_apt_says_which_files_it_fetched(line: str, file: str):
    assert file_of(line) == file
