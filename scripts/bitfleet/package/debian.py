"""Builds the Debian package `bitfleet-edge`, which contains a slot, its launcher and the systemd files.

The slot has its own libraries, since Debian's ONNX Runtime crashes on a Raspberry Pi 3 and 4 (illegal instruction).
Nothing here needs root, and the same commit gives the same bytes.
"""

import os
import shutil
import subprocess
from hashlib import md5
from pathlib import Path
from string import Template
from tempfile import TemporaryDirectory
from typing import Final

from bitfleet.package.source import ROOT, licence, made_at, version
from bitfleet.package.wheels import PYTHON, PackageError, Target
from protocol.wire.signing import VerifyKey

SYSTEM: Final = ROOT / "edge" / "system"
HOME: Final = "usr/lib/bitfleet-edge"
PLACES: Final = {
    "launch.py": f"{HOME}/launch",
    "edge.toml": "usr/share/bitfleet-edge/edge.toml",
    "sysusers.conf": "usr/lib/sysusers.d/bitfleet-edge.conf",
    "tmpfiles.conf": "usr/lib/tmpfiles.d/bitfleet-edge.conf",
    "udev.rules": "usr/lib/udev/rules.d/60-bitfleet-edge.rules",
}
"""Where files of edge/system are installed; units go to systemd's folder."""
DOCUMENTS: Final = "usr/share/doc/bitfleet-edge"
RELEASE_KEY: Final = "etc/bitfleet/release.pub"
COMPRESSION: Final = ("-Zzstd", "-z9", "--threads-max=1")
"""xz would save a quarter of the bytes, but take twenty times as long. One thread gives reproducible bytes."""


def name_of(target: Target) -> str:
    return f"bitfleet-edge_{version()}_{target.architecture}.deb"


def build(slot: Path, target: Target, output: Path, release_key: VerifyKey | None = None) -> Path:
    """Write the package of `slot` into the folder `output`.

    Devices accept updates that are signed with `release_key`. Without a key, they accept no updates.
    """
    path = output / name_of(target)
    with TemporaryDirectory(dir=output) as name:
        tree = Path(name)
        tree.chmod(0o755)
        _lay_out(tree, slot, release_key)
        _describe(tree, target)
        _run("dpkg-deb", "--root-owner-group", *COMPRESSION, "--build", name, str(path))
    return path


def _lay_out(tree: Path, slot: Path, release_key: VerifyKey | None) -> None:
    """Put every file where it will be on the device."""
    shutil.copytree(slot, tree / HOME / "slot")
    for name, place in PLACES.items():
        _copy(SYSTEM / name, tree / place)
    for unit in sorted(SYSTEM.glob("bitfleet-*")):
        _copy(unit, tree / "usr/lib/systemd/system" / unit.name)
    (tree / DOCUMENTS).mkdir(parents=True)
    (tree / DOCUMENTS / "copyright").write_text(licence(), encoding="utf-8")
    if release_key is not None:
        (tree / RELEASE_KEY).parent.mkdir(parents=True, exist_ok=True)
        (tree / RELEASE_KEY).write_text(f"{release_key.raw.hex()}\n")
    (tree / "usr/bin").mkdir()
    for path in tree.rglob("*"):
        path.chmod(0o755 if path.is_dir() else 0o644)
    (tree / HOME / "launch").chmod(0o755)
    (tree / "usr/bin/bitfleet-edge").symlink_to("../lib/bitfleet-edge/launch")


def _describe(tree: Path, target: Target) -> None:
    """Write what dpkg reads: the control file, the scripts it runs, and checksums."""
    files = sorted(path for path in tree.rglob("*") if path.is_file() and not path.is_symlink())
    control = tree / "DEBIAN"
    shutil.copytree(SYSTEM / "debian", control)
    for path in (control, *control.iterdir()):
        path.chmod(0o755)
    major, minor = PYTHON.split(".")
    values = {
        "version": version(),
        "architecture": target.architecture,
        "kilobytes": sum(-(-path.stat().st_size // 1024) for path in files),
        "python": PYTHON,
        "next_python": f"{major}.{int(minor) + 1}",
    }
    (control / "control").write_text(Template((SYSTEM / "debian" / "control").read_text()).substitute(values))
    sums = (
        f"{md5(path.read_bytes(), usedforsecurity=False).hexdigest()}  {path.relative_to(tree)}\n" for path in files
    )
    (control / "md5sums").write_text("".join(sums))
    (control / "md5sums").chmod(0o644)
    if (tree / RELEASE_KEY).exists():
        (control / "conffiles").write_text(f"/{RELEASE_KEY}\n")
        (control / "conffiles").chmod(0o644)


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)


def _run(*command: str) -> None:
    environment = os.environ | {"SOURCE_DATE_EPOCH": str(made_at())}
    try:
        ran = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        raise PackageError(f"{command[0]} is not installed: it comes with Debian's dpkg") from None
    if ran.returncode != 0:
        raise PackageError(f"{command[0]} ended with {ran.returncode}: {ran.stderr.strip()}")
