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
from bitfleet.provisioning.package import debian, jetson, slot
from bitfleet.provisioning.package.libraries import TARGETS, Target

TARGET: Final = TARGETS["arm64"]
CHECKSUMS: Final = "SHA256SUMS"
PACKAGE_HEAD: Final = b"!<arch>\ndebian-binary"
"""The first bytes of every Debian package (deb(5))."""
FITTING: Final = frozenset({"arm64", "all"})


def _cache() -> Path:
    return hold_entry(working_folder(PACKAGES) / f"agent-{source.version()}")


def obtain(given: Sequence[Path], on_step: Callable[[str], object], target: Target = TARGET) -> list[Path]:
    """Return the packages that were named, as files or as a release's folder. Without any, find or build one."""
    found = [_in_folder(path, target) if path.is_dir() else path for path in given]
    found = found or [_built_earlier(debian.name_of(target)) or build(_cache(), None, on_step, target)]
    for package in found:
        check_package(package)
        _check_sum(package)
    return found


def jetson_package(given: Sequence[Path], on_step: Callable[[str], object], target: Target) -> Path:
    """Return the package that a Jetson needs beside the agent's. It may lie next to one of those that are `given`."""
    name = jetson.name_of(target)
    beside = (path.with_name(path.name.replace("-edge_", "-jetson_")) for path in given if "-edge_" in path.name)
    if found := next(filter(Path.is_file, beside), None) or _built_earlier(name):
        check_package(found)
        return found
    on_step("fetching Python for the Jetson")
    _cache().mkdir(parents=True, exist_ok=True)
    with temporary_folder(_cache()) as scratch:
        return jetson.build(target, scratch).replace(_cache() / name)


def _in_folder(folder: Path, target: Target) -> Path:
    match sorted(folder.glob(f"bitfleet-edge_*_{target.name}.deb")):
        case [only]:
            return only
        case several:
            raise FlashError(f"--package {folder}: {len(several)} packages for {target.name}: expected one")


def _built_earlier(name: str) -> Path | None:
    is_exact = "+" not in source.version()  # otherwise the version does not tell which files a package has
    places = (folder / name for folder in _places()) if is_exact else ()
    return next(filter(Path.is_file, places), None)


def _places() -> Iterator[Path]:
    """Yield the folders that may have this version's package, first the one that its wheel was installed from."""
    origin = json.loads(distribution("bitfleet").read_text("direct_url.json") or "{}")
    if "archive_info" in origin and origin["url"].startswith("file:"):
        yield Path(unquote(urlsplit(origin["url"]).path)).parent
    yield from (slot.OUTPUT / source.version(), slot.OUTPUT)
    yield _cache()


def build(
    folder: Path, release_key: VerifyKey | None, on_step: Callable[[str], object], target: Target = TARGET
) -> Path:
    """Build the package into `folder`, where it appears only when it is complete."""
    on_step(f"building the agent for {target.name}, which takes a few minutes")
    folder.mkdir(parents=True, exist_ok=True)
    with temporary_folder(folder) as scratch:
        slot.build(contents := scratch / "slot", target)
        made = debian.build(contents, target, scratch, release_key)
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
