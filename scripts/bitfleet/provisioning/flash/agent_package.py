"""Obtains the agent's Debian package for boards: from a release's files, or by building it."""

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator, Sequence
from hashlib import file_digest
from importlib.metadata import distribution
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from bitfleet.common.files.cache import PACKAGES, hold_entry, working_folder
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.provisioning import source
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.package import debian, slot
from bitfleet.provisioning.package.libraries import TARGETS

TARGET: Final = TARGETS["arm64"]
CHECKSUMS: Final = "SHA256SUMS"
PACKAGE_HEAD: Final = b"!<arch>\ndebian-binary"
"""The first bytes of every Debian package (deb(5))."""
FITTING: Final = frozenset({"arm64", "all"})


def _cache() -> Path:
    return hold_entry(working_folder(PACKAGES) / f"agent-{source.version()}")


def obtain(given: Sequence[Path], on_step: Callable[[str], object]) -> list[Path]:
    """Return the packages that were named, as files or as a release's folder. Without any, find or build one."""
    found = [_in_folder(path) if path.is_dir() else path for path in given] or [_own(on_step)]
    for package in found:
        check_package(package)
        _check_sum(package)
    return found


def _in_folder(folder: Path) -> Path:
    match sorted(folder.glob(f"bitfleet-edge_*_{TARGET.architecture}.deb")):
        case [only]:
            return only
        case several:
            raise FlashError(f"--package {folder}: {len(several)} packages for {TARGET.architecture}: expected one")


def _own(on_step: Callable[[str], object]) -> Path:
    is_exact = "+" not in source.version()  # otherwise the version does not tell which files a package has
    places = (folder / debian.name_of(TARGET) for folder in _places()) if is_exact else ()
    return next((path for path in places if path.is_file()), None) or build(_cache(), None, on_step)


def _places() -> Iterator[Path]:
    """Yield the folders that may have this version's package, first the one that its wheel was installed from."""
    origin = json.loads(distribution("bitfleet").read_text("direct_url.json") or "{}")
    if "archive_info" in origin and origin["url"].startswith("file:"):
        yield Path(unquote(urlsplit(origin["url"]).path)).parent
    yield from (slot.OUTPUT / source.version(), slot.OUTPUT)
    yield _cache()


def build(folder: Path, release_key: VerifyKey | None, on_step: Callable[[str], object]) -> Path:
    """Build the package into `folder`, where it appears only when it is complete."""
    on_step(f"building the agent for {TARGET.architecture}, which takes a few minutes")
    folder.mkdir(parents=True, exist_ok=True)
    with temporary_folder(folder) as scratch:
        slot.build(contents := scratch / "slot", TARGET)
        made = debian.build(contents, TARGET, scratch, release_key)
        return made.replace(folder / made.name)


def check_package(path: Path) -> None:
    """Reject a file that a 64-bit board cannot install."""
    with path.open("rb") as file:
        if file.read(len(PACKAGE_HEAD)) != PACKAGE_HEAD:
            raise FlashError(f"--package {path}: not a Debian package: expected the agent's .deb")
    found = _architecture(path)
    if found not in FITTING:
        raise FlashError(f"--package {path}: made for {found}, and boards need arm64")


def _architecture(path: Path) -> str:
    """Read the architecture from the package, or from its file name if dpkg is missing."""
    if shutil.which("dpkg-deb") is None:
        return path.stem.rpartition("_")[2]
    command = ["dpkg-deb", "--field", str(path), "Architecture"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        raise FlashError(f"--package {path}: damaged ({ran.stderr.strip()}): build it again")
    return ran.stdout.strip()


def _check_sum(package: Path) -> None:
    """Compare a package with its release's checksums, if they are next to it."""
    if not (listed := package.with_name(CHECKSUMS)).is_file():
        return
    with package.open("rb") as file:
        digest = file_digest(file, "sha256").hexdigest()
    for line in listed.read_text(errors="replace").splitlines():
        expected, _, name = line.partition(" ")
        if name.strip(" *") == package.name and expected != digest:
            raise FlashError(f"{package}: does not match {CHECKSUMS}: download it again")
