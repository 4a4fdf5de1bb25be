"""Builds a card's image from Debian's packages and ours.

A card has a partition table, a FAT boot partition and the root file system. The table is an MBR, because a Raspberry
Pi 3 does not boot from GPT.
"""

import os
import re
import shutil
import struct
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final
from uuid import NAMESPACE_URL, uuid5

from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.errors import Error
from bitfleet.provisioning import machine
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.flash.boot_partition import SECTOR_BYTES

# --- Debian's packages ---
# This machine's apt downloads them for another architecture, without installing them.

RELEASE: Final = "trixie"
"""The Debian release whose Python our package targets."""


class ArchiveError(Error):
    """apt finds no packages, or cannot fetch them."""


@dataclass(frozen=True)
class Archive:
    """Packages for `architecture`. apt keeps a separate state and cache for them under `folder`."""

    folder: Path
    architecture: str
    sources: Sequence[str]

    @property
    def packages(self) -> Path:
        return self.folder / "cache" / "archives"

    def update(self) -> None:
        """Read the index of packages."""
        for name in ("state/lists/partial", "cache/archives/partial"):
            (self.folder / name).mkdir(parents=True, exist_ok=True)
        (self.folder / "status").touch()
        (self.folder / "sources").write_text("".join(f"{line}\n" for line in self.sources))
        self._apt("update", "--error-on=any")

    def fetch(self, *wanted: str) -> list[str]:
        """Download packages with their dependencies, and return the file names."""
        self._apt("install", "--download-only", *wanted)
        output = self._apt("install", "--simulate", *wanted).splitlines()
        return sorted(file_of(line) for line in output if line.startswith("Inst "))

    def _apt(self, *command: str) -> str:
        settings = {
            "Dir::State": self.folder / "state",
            "Dir::State::status": self.folder / "status",
            "Dir::Cache": self.folder / "cache",
            "Dir::Cache::pkgcache": "pkgcache.bin",  # containers disable it, and then each query takes ten seconds
            "Dir::Etc::sourcelist": self.folder / "sources",
            "Dir::Etc::sourceparts": "-",
            "APT::Architecture": self.architecture,
            "APT::Architectures::": self.architecture,
            "APT::Install-Recommends": "false",
            "Debug::NoLocking": "true",
        }
        options = [f"-o{name}={value}" for name, value in settings.items()]
        line = ["apt-get", "-qq", "-y", *options, *command]
        ran = subprocess.run(line, capture_output=True, text=True, check=False)
        if ran.returncode != 0:
            raise ArchiveError(f"apt-get {command[0]} for {self.architecture}: {ran.stderr.strip()[-2000:]}")
        return ran.stdout


def own_mirror() -> str:
    """Return the Debian mirror that this machine uses."""
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Created-By: Packages"]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    return next((line for line in lines if line.rstrip("/").endswith("/debian")), "http://deb.debian.org/debian")


def file_of(line: str) -> str:
    """The file's name, from `Inst python3 (3.13.5-1 Debian:13.0/stable [arm64])`."""
    name, version, architecture = re.findall(r"^Inst (\S+) .*?\((\S+) .*?\[(\w+)\]\)", line)[0]
    return f"{name.partition(':')[0]}_{version.replace(':', '%3a')}_{architecture}.deb"


# --- The image ---

HERE: Final = Path(__file__).parent
ARCHITECTURE: Final = "arm64"
SYSTEM: Final = (
    *("apt", "systemd-sysv", "systemd-timesyncd", "systemd-resolved", "udev", "dbus", "kmod", "iproute2"),
    *("linux-image-arm64", "initramfs-tools", "zstd", "busybox-static", "raspi-firmware", "firmware-brcm80211"),
    *("wpasupplicant", "e2fsprogs", "dosfstools", "fdisk", "ca-certificates", "python3", "libstdc++6"),
)
TRAINER: Final = ("python3-torch", "libopenblas0-pthread")
"""Debian's PyTorch, which also runs on a Raspberry Pi 4, and OpenBLAS for its convolutions (`reference.blas`)."""
PROGRAMS: Final = {
    "dpkg-deb": "dpkg",
    "unshare": "util-linux",
    "mke2fs": "e2fsprogs",
    "mcopy": "mtools",
    "modprobe": "kmod",
    "cpio": "cpio",
    "zstd": "zstd",
    "systemctl": "systemd",
}
"""The required programs, and the Debian packages that provide them."""
EMULATOR: Final = "qemu-user-static"
STEP: Final = re.compile(r"(Unpacking|Setting up|Making|Keeping|Compiling) [^(]+")
"""Lines with which dpkg and `root.sh` announce a step."""

OnStep = Callable[[str], None]

MEGABYTE: Final = 1 << 20
BOOT_START: Final = MEGABYTE
"""Partitions are aligned to this."""
BOOT_BYTES: Final = 256 * MEGABYTE
"""Enough space for the firmware and two kernels with Debian's own initrds."""
ROOT_START: Final = BOOT_START + BOOT_BYTES
BOOT_LABEL: Final = "BITFLEET"
SIGNATURE: Final = 0xB17F1EE7
FAT32 = 0x0C
LINUX = 0x83


def build_image(
    image: Path, agent: Path, cache: Path, mirror: str, made_at: int, *, trains: bool, on_step: OnStep
) -> None:
    """Build the image. The packages and the date determine all but a few dozen of its bytes.

    Args:
        image: the output file.
        agent: the agent's Debian package.
        cache: the folder that caches Debian's packages and the base system.
        mirror: the Debian mirror.
        made_at: the latest file time in the image, in seconds since 1970.
        trains: whether to install PyTorch.
        on_step: called with a short description of each step.
    """
    check_programs()
    wanted = [*SYSTEM, *(TRAINER if trains else ())]
    recipe = "\n".join([mirror, *wanted, *(_text(name) for name in ("debian.sh", "init", "modules"))])
    base = cache / f"debian-{sha256(recipe.encode()).hexdigest()[:16]}.tar"
    archive = Archive(cache / "apt", ARCHITECTURE, _sources(mirror))
    with temporary_folder(cache) as out:
        if not base.exists():
            on_step("updating the package index")
            archive.update()
            on_step("fetching Debian's packages")
            essential = archive.fetch("?essential")
            (out / "essential").write_text("\n".join(essential))
            (out / "packages").write_text("\n".join(archive.fetch("?essential", *wanted)))
        variables = {
            "ARCHIVES": archive.packages,
            "ESSENTIAL": out / "essential",
            "PACKAGES": out / "packages",
            "BASE": base,
            "AGENT": agent.resolve(),
            "PYTHON": _python(cache / "python", mirror, on_step),
            "HERE": HERE,
            "OUT": out,
            "START": ROOT_START,
            "UUID": uuid5(NAMESPACE_URL, f"bitfleet:{base.name}"),
            "SOURCE_DATE_EPOCH": made_at,
        }
        _as_root(HERE / "root.sh", {name: str(value) for name, value in variables.items()}, on_step)
        on_step("making the boot partition")
        finish(out / "card.img", out / "boot", made_at)
        shutil.move(out / "card.img", image)


def _python(folder: Path, mirror: str, on_step: OnStep) -> Path:
    """Unpack Debian's Python for this machine. It compiles bytecode for the device without emulation."""
    root = folder / "root"
    if not root.exists():
        on_step("fetching Debian's Python for this machine")
        architecture = subprocess.run(["dpkg", "--print-architecture"], capture_output=True, text=True, check=True)  # noqa: S607
        archive = Archive(folder, architecture.stdout.strip(), _sources(mirror)[:1])
        archive.update()
        partial = folder / "partial"
        shutil.rmtree(partial, ignore_errors=True)
        for name in ("lib", "lib64"):
            (partial / "usr" / name).mkdir(parents=True)
            (partial / name).symlink_to(f"usr/{name}")
        for package in archive.fetch("python3.13-minimal", "libpython3.13-stdlib"):
            subprocess.run(["dpkg-deb", "-x", archive.packages / package, partial], check=True)  # noqa: S607
        partial.rename(root)
    return root


def check_programs() -> None:
    """Fail if a required program is missing. The message says what to install."""
    wanted = PROGRAMS if os.geteuid() == 0 else PROGRAMS | {"newuidmap": "uidmap"}
    missing = [package for program, package in wanted.items() if machine.find_program(program) is None]
    emulators = Path("/proc/sys/fs/binfmt_misc").glob("*aarch64*")
    runs_arm = os.uname().machine == "aarch64" or any("F" in _flags(each) for each in emulators)
    if not runs_arm and machine.find_program("qemu-aarch64-static") is None:
        missing.append(EMULATOR)
    if missing:
        raise FlashError(f"required programs are missing: on Debian, apt-get install {' '.join(missing)}")
    if not runs_arm:
        raise FlashError(
            f"{EMULATOR} is installed, but not registered with flag F in /proc/sys/fs/binfmt_misc: run"
            " 'sudo systemctl restart systemd-binfmt' (for a container, on its host), or build on an ARM machine"
        )


def _as_root(script: Path, variables: dict[str, str], on_step: OnStep) -> None:
    """Run a script as root in new namespaces, which needs no root privileges on the host."""
    mapped = [] if os.geteuid() == 0 else ["--map-root-user", "--map-auto"]
    command = ["unshare", *mapped, "--mount", "--pid", "--fork", "--kill-child", "sh", str(script)]
    lines: list[str] = []
    with subprocess.Popen(
        command, env={**os.environ, **variables}, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if step := STEP.match(line):
                on_step(step[0].strip())
            lines.append(line)
    if process.returncode != 0:
        raise FlashError(f"could not build the root file system:\n{''.join(lines[-20:]).strip()}")


def _sources(mirror: str) -> list[str]:
    parts = "main non-free-firmware"
    security = mirror.rstrip("/").removesuffix("/debian") + "/debian-security"
    return [
        f"deb {mirror} {RELEASE} {parts}",
        f"deb {mirror} {RELEASE}-updates {parts}",
        f"deb {security} {RELEASE}-security {parts}",
    ]


def _text(name: str) -> str:
    return (HERE / name).read_text()


def _flags(emulator: Path) -> str:
    """Return an emulator's flags. With F the kernel keeps it open, so the root file system need not contain it."""
    return next((line for line in emulator.read_text().splitlines() if line.startswith("flags:")), "").upper()[6:]


def finish(image: Path, boot: Path, made_at: int) -> None:
    """Add the partition table and boot partition to `image`, whose root file system starts at `ROOT_START`.

    The files of the folder `boot` are dated `made_at`, in seconds since 1970.
    """
    for path in boot.rglob("*"):
        os.utime(path, (made_at, made_at))
    with image.open("r+b") as file:
        file.write(_table(image.stat().st_size))
    place = f"{image}@@{BOOT_START}"
    size = ["-T", str(BOOT_BYTES // SECTOR_BYTES), "-h", "64", "-s", "32", "-H", str(BOOT_START // SECTOR_BYTES)]
    run("mformat", "-i", place, "-F", *size, "-N", f"{SIGNATURE:08x}", "-v", BOOT_LABEL, "::", made_at=made_at)
    run("mcopy", "-i", place, "-s", "-m", *map(str, sorted(boot.iterdir())), "::/", made_at=made_at)


def run(*command: str, made_at: int) -> None:
    """Run a program that makes file systems, with `made_at` as its clock."""
    environment = os.environ | {"SOURCE_DATE_EPOCH": str(made_at), "TZ": "UTC", "MTOOLS_SKIP_CHECK": "1"}
    try:
        ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise FlashError(f"{command[0]} is not installed: on Debian, apt-get install mtools") from None
    if ran.returncode != 0:
        raise FlashError(f"{command[0]} ended with {ran.returncode}: {ran.stderr.strip()}")


def _table(size: int) -> bytes:
    """Return the first sector, with the partition table. A board's firmware boots from the first FAT partition."""
    parts = ((0x80, FAT32, BOOT_START, BOOT_BYTES), (0, LINUX, ROOT_START, size - ROOT_START))
    entries = b"".join(
        struct.pack("<B3xB3xII", flag, kind, start // SECTOR_BYTES, length // SECTOR_BYTES)
        for flag, kind, start, length in parts
    )
    return bytes(440) + struct.pack("<I2x", SIGNATURE) + entries.ljust(64, b"\0") + b"\x55\xaa"
