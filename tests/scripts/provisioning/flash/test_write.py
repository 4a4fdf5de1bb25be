"""Writing cards, with files as disks, real compressed images, and real sysfs layouts."""

import os
import subprocess
from pathlib import Path

import pytest
from support.inputs.cards import MEGABYTE, table
from support.servers.programs import needs

from bitfleet.commands import flash
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.flash.boot_partition import boot_partition, read_table
from bitfleet.provisioning.flash.disks import (
    Disk,
    claim_disk,
    create_image_file,
    open_image,
    verify_written,
    write_image,
)

CONTENT = table((0x0C, 2048, 4096), (0x83, 6144, 4096)) + (os.urandom(65_536) * 80)[: 5 * MEGABYTE - 512]
"""More than one block, and quick to compress."""


def disk(folder: Path, size: int = 6 * MEGABYTE) -> Path:
    path = folder / "card"
    path.write_bytes(b"\xff" * size)
    return path


@pytest.mark.processes
@pytest.mark.parametrize("packer", ["", "xz", "zstd", "gzip"])
def test_an_image_arrives_intact_however_it_is_compressed(tmp_path: Path, packer: str) -> None:
    image, target = tmp_path / "system.img", disk(tmp_path)
    image.write_bytes(CONTENT)
    if packer:
        subprocess.run([needs(packer), "-1", "--keep", "--quiet", image], check=True)
        (image,) = (path for path in tmp_path.glob("system.img.*"))
    seen: list[int] = []
    with claim_disk(target) as claim:
        size, digest = write_image(image, claim, seen.append)
        assert seen[-1] == image.stat().st_size
        verify_written(claim, size, digest, seen.append)
        assert seen[-1] == size
    assert target.read_bytes() == CONTENT + b"\xff" * MEGABYTE


def test_a_card_that_does_not_keep_its_data_is_detected(tmp_path: Path) -> None:
    image, target = tmp_path / "system.img", disk(tmp_path)
    image.write_bytes(CONTENT)
    with claim_disk(target) as claim:
        size, digest = write_image(image, claim, lambda _: None)
        claim.seek(3 * MEGABYTE)
        claim.write(b"worn")
        with pytest.raises(FlashError, match="worn out or a fake"):
            verify_written(claim, size, digest, lambda _: None)


@pytest.mark.processes
@pytest.mark.parametrize("packer", ["xz", "zstd", "gzip"])
def test_a_damaged_image_is_reported_and_leaves_no_card_that_looks_whole(tmp_path: Path, packer: str) -> None:
    image, target = tmp_path / "system.img", disk(tmp_path)
    image.write_bytes(CONTENT)
    subprocess.run([needs(packer), "-1", "--quiet", image], check=True)
    (image,) = (path for path in tmp_path.glob("system.img.*"))
    image.write_bytes(image.read_bytes()[:-100])
    with claim_disk(target) as claim, pytest.raises(FlashError, match="damaged, download it again"):
        write_image(image, claim, lambda _: None)
    with pytest.raises(FlashError, match="no partition table"):
        read_table(target.read_bytes()[:512], "the card")


def test_a_file_that_is_not_a_card_image_is_rejected() -> None:
    assert boot_partition(CONTENT, "it").start == MEGABYTE
    for head, said in {
        bytes(512): "no partition table",
        b"PK": "no partition table",
        table((0xEE, 1, 99)): "expected an MBR",
        table(): "expected an MBR",
    }.items():
        with pytest.raises(FlashError, match=said):
            read_table(head, "it")
    with pytest.raises(FlashError, match="no FAT partition"):
        boot_partition(table((0x83, 2048, 10)), "it")


def test_an_archive_and_a_missing_program_are_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, said in {"a.zip": "an archive", "a.xz": "the program xz is not installed"}.items():
        (tmp_path / name).touch()
        monkeypatch.setenv("PATH", "")
        with pytest.raises(FlashError, match=said), open_image(tmp_path / name):
            pass


class Machine:
    """/sys and /proc of a laptop: an encrypted NVMe disk, a card in its slot, a stick, and a disk with btrfs."""

    def __init__(self, folder: Path) -> None:
        self.sysfs, self.proc = folder / "sys", folder / "proc"
        (self.sysfs / "class/block").mkdir(parents=True)
        (self.proc / "self").mkdir(parents=True)
        self.add(
            "pci0000:00/nvme/nvme0/nvme0n1",
            "259:0",
            1000215216,
            {"model": "WD PC SN740 SDDPNQD-512G"},
            nvme0n1p1="259:1",
            nvme0n1p2="259:2",
        )
        self.add(
            "pci0000:00/mmc_host/mmc0/mmc0:59b4/block/mmcblk0",
            "179:0",
            62333952,
            {"name": "SC32G"},
            mmcblk0p1="179:1",
            mmcblk0p2="179:2",
        )
        self.add(
            "pci0000:00/usb1/1-2/1-2:1.0/host1/target1:0:0/1:0:0:0/block/sdb",
            "8:16",
            60549120,
            {"vendor": "Generic-", "model": "SD/MMC/MS PRO"},
            sdb1="8:17",
        )
        self.add(
            "pci0000:00/ata2/host2/target2:0:0/2:0:0:0/block/sdd",
            "8:48",
            976773168,
            {"model": "WDC WD5000"},
            sdd1="8:49",
        )
        self.add(
            "pci0000:00/ata1/host0/target0:0:0/0:0:0:0/block/sdc",
            "8:32",
            976773168,
            {"vendor": "ATA", "model": "Samsung SSD 860"},
            sdc1="8:33",
        )
        crypt = self.add("virtual/block/dm-0", "254:0", 998000000, {})
        (crypt / "dm").mkdir()
        (crypt / "dm/name").write_text("luks-root\n")
        (self.sysfs / "class/block/nvme0n1p2/holders/dm-0").symlink_to(crypt)
        (self.proc / "self/mountinfo").write_text(
            "28 1 254:0 / / rw,relatime shared:1 - ext4 /dev/mapper/luks-root rw\n"
            "94 28 259:1 / /boot/efi rw,relatime shared:48 - vfat /dev/nvme0n1p1 rw\n"
            "97 28 0:41 /@home /home rw,relatime shared:51 - btrfs /dev/sdc1 rw,subvolid=257\n"
            "301 28 8:17 / /media/ada/my\\040card rw,nosuid shared:160 - vfat /dev/sdb1 rw\n"
        )
        (self.proc / "swaps").write_text("Filename Type Size Used Priority\n/dev/dm-0 partition 1 0 -2\n")

    def add(self, way: str, number: str, sectors: int, device: dict[str, str], **parts: str) -> Path:
        """Add a disk under devices, with a link from class/block, as in sysfs."""
        home = self.sysfs / "devices" / way
        for made in (home, *(home / part for part in parts)):
            (made / "holders").mkdir(parents=True)
            (made / "size").write_text(f"{sectors}\n")
            (made / "dev").write_text(f"{parts.get(made.name, number)}\n")
            (self.sysfs / "class/block" / made.name).symlink_to(made)
            if made != home:
                (made / "partition").write_text("1\n")
        if device:
            (home / "device").mkdir()
            for key, value in device.items():
                (home / "device" / key).write_text(f"{value}  \n")
        return home

    def look(self, name: str) -> Disk:
        return Disk.look(Path("/dev") / name, self.sysfs, self.proc)


def test_a_card_is_shown_by_model_and_size(tmp_path: Path) -> None:
    card = Machine(tmp_path).look("mmcblk0")
    assert str(card) == "/dev/mmcblk0 (SC32G, 31.9 GB)"
    card.check(31 * 10**9)
    with pytest.raises(FlashError, match=r"too small, the image needs 64\.0 GB"):
        card.check(64 * 10**9)


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("nvme0n1", "a system disk that holds /, /boot/efi, swap"),
        ("sdc", "a system disk that holds /home"),
        ("sdb", "in use; first umount /media/ada/my card"),
        ("sdd", "built into this machine; expected a card"),
    ],
)
def test_a_disk_in_use_is_rejected_with_the_reason(tmp_path: Path, name: str, said: str) -> None:
    with pytest.raises(FlashError, match=said):
        Machine(tmp_path).look(name).check(1)


def test_a_partition_is_rejected_with_the_name_of_its_card(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    with pytest.raises(FlashError, match="a partition; expected the whole card, /dev/mmcblk0"):
        machine.look("mmcblk0p1")
    with pytest.raises(FlashError, match="a system disk"):
        machine.look("nvme0n1p1")


@pytest.mark.parametrize("name", ["/dev/sdx", "/dev/sdx.img", "sdx", "dev/sdx", "card.img.xz"])
def test_a_mistyped_disk_is_no_new_file_and_only_cards_are_suggested(tmp_path: Path, name: str) -> None:
    machine = Machine(tmp_path)
    with pytest.raises(FlashError, match=r"Cards found: /dev/mmcblk0 \([^)]+\), /dev/sdb \([^)]+\)$"):
        Disk.look(Path(name), machine.sysfs, machine.proc)


def test_an_image_is_written_to_a_new_private_file(tmp_path: Path) -> None:
    image = tmp_path / "system.img"
    image.write_bytes(CONTENT)
    target = tmp_path / "card.img"
    flash.write(image, target)
    assert target.read_bytes() == CONTENT
    assert target.stat().st_mode & 0o077 == 0
    with pytest.raises(FlashError, match="the image itself"):
        flash.write(image, image)
    with pytest.raises(FlashError, match="its folder does not exist"):
        flash.write(image, tmp_path / "missing" / "card.img")


def test_an_unfinished_file_is_removed(tmp_path: Path) -> None:
    with pytest.raises(KeyboardInterrupt), create_image_file(tmp_path / "card.img"):
        raise KeyboardInterrupt
    assert not list(tmp_path.iterdir())


def test_the_disk_that_this_machine_runs_from_is_rejected() -> None:
    """Uses this machine's real /sys and /proc, if it runs from a disk."""
    root = Path("/").stat().st_dev
    found = Path(f"/sys/dev/block/{os.major(root)}:{os.minor(root)}")
    if not found.exists():
        pytest.skip("/ lies on no disk of this machine")
    home = found.resolve()
    name = home.parent.name if (home / "partition").exists() else home.name
    with pytest.raises(FlashError, match="a system disk"):
        Disk.look(Path("/dev") / name).check(1)
