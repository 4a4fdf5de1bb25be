"""SD card images like those of Raspberry Pi OS, with a FAT partition made by mtools."""

import struct
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from support.servers.programs import needs

from bitfleet.provisioning.package import debian, jetson
from bitfleet.provisioning.package.libraries import JETPACK_4, TARGETS

MEGABYTE = 1 << 20
START = MEGABYTE
PI_OS = {
    "kernel8.img": "a kernel",
    "cmdline.txt": "console=serial0,115200 console=tty1 root=PARTUUID=1-02 rootwait\n",
    "user-data": "#cloud-config\n",
    "network-config": "",
    "meta-data": "instance_id: rpios-image\n",
}
"""The relevant files of the Raspberry Pi OS boot partition, as of December 2025."""


def table(*parts: tuple[int, int, int]) -> bytes:
    """Build a partition table from (kind, first sector, sectors) entries."""
    entries = b"".join(struct.pack("<4xB3xII", *part) for part in parts)
    return bytes(446) + entries.ljust(64, b"\0") + b"\x55\xaa"


def card(path: Path, files: dict[str, str], megabytes: int = 8) -> Path:
    """Build an image with a FAT partition that holds `files`, followed by a small Linux partition."""
    sectors = (megabytes - 2) * MEGABYTE // 512
    needs("mcopy")
    with path.open("wb") as file:
        file.write(table((0x0C, START // 512, sectors), (0x83, START // 512 + sectors, MEGABYTE // 512)))
        file.truncate(megabytes * MEGABYTE)
    mtools("mformat", path, "-T", str(sectors), "-h", "64", "-s", "32", "::")
    for name, content in files.items():
        mtools("mcopy", path, "-", f"::/{name}", sent=content)
    return path


def jetson_packages(folder: Path) -> Path:
    """Fill a folder with empty packages for every JetPack, and return it."""
    for target in (TARGETS["arm64"], JETPACK_4):
        for name in (debian.name_of(target), jetson.name_of(target)):
            package(folder / name, depends=f"libc6 (>= 2.{target.glibc})")
    return folder


def package(path: Path, architecture: str = "arm64", depends: str = "") -> Path:
    """Build an empty Debian package."""
    needs("dpkg-deb")
    with TemporaryDirectory() as name:
        control = Path(name, "DEBIAN", "control")
        control.parent.mkdir(mode=0o755)
        fields = {
            "Package": "edge",
            "Version": "1",
            "Architecture": architecture,
            "Depends": depends,
            "Maintainer": "a",
            "Description": "b",
        }
        control.write_text("".join(f"{key}: {value}\n" for key, value in fields.items() if value))
        subprocess.run(["dpkg-deb", "--build", name, path], check=True, capture_output=True)
    return path


def listing(path: Path) -> dict[str, str]:
    """Every text file of the boot partition, read by mtools."""
    names = mtools("mdir", path, "-b", "::/").split()
    return {name.removeprefix("::/"): mtools("mtype", path, name) for name in names if not name.endswith(".deb")}


def mtools(program: str, path: Path, *arguments: str, sent: str = "") -> str:
    command = [needs(program), "-i", f"{path}@@{START}", *arguments]
    ran = subprocess.run(command, input=sent, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stderr
    return ran.stdout
