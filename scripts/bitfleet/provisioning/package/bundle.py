"""Packs a slot into one signed file, which devices install over the air.

The aggregator only distributes bundles. Devices trust a bundle because of its signature, so the signing key must not be
on any machine of the fleet.
"""

import tarfile
from hashlib import sha256
from pathlib import Path
from typing import Final

from bitfleet.protocol.wire.release import sign_release
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.provisioning.package.wheels import Target
from bitfleet.provisioning.source import made_at, version

SIGNATURE: Final = ".sig"
"""Suffix of the signature's file, which holds 128 hex digits."""


def build(slot: Path, target: Target, output: Path, key: SigningKey) -> Path:
    """Write a reproducible bundle of `slot`, and its signature, to the folder `output`."""
    path = output / f"bitfleet-edge_{version()}_{target.architecture}.tar.xz"
    with tarfile.open(path, "w:xz") as archive:
        add_all(archive, slot)
    signature = sign_release(key, sha256(path.read_bytes()).digest())
    path.with_name(path.name + SIGNATURE).write_text(f"{signature.hex()}\n")
    return path


def add_all(archive: tarfile.TarFile, folder: Path) -> None:
    """Add the contents of `folder`, in the same way on every machine."""
    for member in sorted(folder.rglob("*")):
        archive.add(member, str(member.relative_to(folder)), recursive=False, filter=_plain)


def _plain(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Remove the owner and date, which depend on the build machine."""
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    member.mtime = made_at()
    member.mode = 0o755 if member.isdir() else 0o644
    return member
