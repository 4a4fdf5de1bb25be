"""Packs a slot into one signed file, which devices install over the air.

The aggregator only distributes bundles. Devices trust a bundle because of its signature, so the signing key must not be
on any machine of the fleet.
"""

import os
import tarfile
from hashlib import sha256
from pathlib import Path
from typing import Final

from bitfleet.common.text_files import text_of
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.wire.release import sign_release
from bitfleet.protocol.wire.signing import KEY_BYTES, SigningKey, VerifyKey
from bitfleet.provisioning.package.libraries import PackageError, Target
from bitfleet.provisioning.source import made_at, version

SIGNATURE: Final = ".sig"
"""Suffix of the signature's file, which holds 128 hex digits."""


def build_bundle(slot: Path, target: Target, output: Path, key: SigningKey) -> Path:
    """Write a reproducible bundle of `slot`, and its signature, to the folder `output`."""
    path = output / f"bitfleet-edge_{version()}_{target.name}.tar.xz"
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


# --- The release key ---
# It signs over-the-air updates of the agent. It consists of two files of hexadecimal digits.
#
#     release.key   bitfleet-release-private-key 9d61b19d…   signs; keep it off the fleet's machines
#     release.pub   d75a9801…                                goes to every device
#
# Both keys have 64 digits. The prefix marks the private one, so that it cannot go to the devices by mistake; older keys
# have no prefix and are recognized by their file names.

PRIVATE: Final = "bitfleet-release-private-key"
PUBLIC_SUFFIX: Final = ".pub"


def make_key(path: Path) -> Path:
    """Write a new private key to `path` and its public key next to it. Return the public key's path.

    Existing files are never overwritten, because devices that trust the old key could no longer be updated.
    """
    public = path.with_suffix(PUBLIC_SUFFIX)
    if path == public:
        raise PackageError(f"{path}: this name is needed for the public key; choose another, such as release.key")
    for file in (path, public):
        if file.exists():
            raise PackageError(f"{file} already exists: choose another name, or remove it if no device has that key")
    key = SigningKey.generate()
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as opened:
        opened.write(private_text(key))
    public.write_text(f"{key.public.raw.hex()}\n")
    return public


def private_text(key: SigningKey) -> str:
    return f"{PRIVATE} {key.raw.hex()}\n"


def read_private(path: Path) -> SigningKey:
    match _words(path):
        case [word, digits] if word == PRIVATE:
            return SigningKey(_raw(path, digits))
        case [digits] if path.suffix != PUBLIC_SUFFIX:
            return SigningKey(_raw(path, digits))
    raise PackageError(f"{path}: not the private half of a release key: give the file that scripts/package key wrote")


def read_public(path: Path) -> VerifyKey:
    words = _words(path)
    if PRIVATE in words or (len(words) == 1 and _is_old_private(path, _raw(path, words[0]))):
        public = path.with_suffix(PUBLIC_SUFFIX)
        raise PackageError(f"{path}: the private half of the release key, which no device may have: give {public}")
    return VerifyKey(_raw(path, " ".join(words)))


def _is_old_private(path: Path, raw: bytes) -> bool:
    """Whether a key without the prefix is named like a private key, or has its public key next to it."""
    public = SigningKey(raw).public.raw.hex()
    return path.suffix == ".key" or any(public in _words(other) for other in path.parent.glob(f"*{PUBLIC_SUFFIX}"))


def _words(path: Path) -> list[str]:
    try:
        return text_of(path.read_bytes()).split()
    except ProtocolError as error:
        raise PackageError(f"release key {path}: {error}") from error


def _raw(path: Path, digits: str) -> bytes:
    try:
        raw = bytes.fromhex(digits)
    except ValueError:
        raw = b""
    if len(raw) != KEY_BYTES:
        raise PackageError(f"release key {path}: expected 64 hexadecimal digits")
    return raw
