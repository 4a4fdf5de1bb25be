"""Builds the Debian package `bitfleet-edge`, which contains a slot, its launcher and the systemd files.

The slot has its own libraries, since Debian's ONNX Runtime crashes on a Raspberry Pi 3 and 4 (illegal instruction).
Nothing here needs root or dpkg, and the same commit gives the same bytes.
"""

import io
import shutil
import tarfile
from contextlib import suppress
from hashlib import md5
from pathlib import Path
from string import Template
from typing import Final

from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.provisioning.package.libraries import PYTHON, Target
from bitfleet.provisioning.source import ROOT, licence, made_at, version

SYSTEM: Final = ROOT / "edge" / "system"
HOME: Final = "usr/lib/bitfleet-edge"
INTERPRETER: Final = f"{HOME}/python3"
"""A link to the Python that runs the agent. On a Jetson, the package `bitfleet-jetson` replaces it."""
PLACES: Final = {
    "launch.py": f"{HOME}/launch",
    "debian/python_import.py": "usr/lib/python3/dist-packages/bitfleet.py",
    "debian/edge.toml": "usr/share/bitfleet-edge/edge.toml",
    "debian/sysusers.conf": "usr/lib/sysusers.d/bitfleet-edge.conf",
    "debian/tmpfiles.conf": "usr/lib/tmpfiles.d/bitfleet-edge.conf",
    "debian/udev.rules": "usr/lib/udev/rules.d/60-bitfleet-edge.rules",
}
"""Where files of edge/system are installed; units go to systemd's folder."""
UNITS: Final = "usr/lib/systemd/system"
DOCUMENTS: Final = "usr/share/doc/bitfleet-edge"
RELEASE_KEY: Final = "etc/bitfleet/release.pub"
CONTROL_START: Final = 132
"""In a package, the control archive follows the signature, two headers and the format's version (deb(5))."""
XZ_PRESET: Final = 1
"""Higher presets take several times as long, and the user of `flash` waits for them."""


def name_of(target: Target) -> str:
    return f"bitfleet-edge_{version()}_{target.name}.deb"


def build(slot: Path, target: Target, output: Path, release_key: VerifyKey | None = None) -> Path:
    """Write the package of `slot` into the folder `output`.

    Devices accept updates that are signed with `release_key`. Without a key, they accept no updates.
    """
    path = output / name_of(target)
    with temporary_folder(output) as tree:
        pack(_lay_out(tree, slot, release_key), SYSTEM / "debian", target, path)
    return path


def pack(tree: Path, sources: Path, target: Target, path: Path) -> None:
    """Write a package that installs `tree`. The folder `sources` has its control file and its scripts."""
    with temporary_folder(path.parent) as control:
        _describe(control, tree, sources, target)
        members = {"debian-binary": b"2.0\n", "control.tar.xz": _packed(control), "data.tar.xz": _packed(tree)}
    path.write_bytes(_ar(members))


def has_release_key(package: Path) -> bool:
    """Whether `build` has put a key into the package. That is its only configuration file."""
    with package.open("rb") as file, suppress(tarfile.TarError):
        file.seek(CONTROL_START)
        with tarfile.open(fileobj=file, mode="r|*") as control:
            return "./conffiles" in control.getnames()
    return False


def _lay_out(tree: Path, slot: Path, release_key: VerifyKey | None) -> Path:
    """Put every file where it will be on the device."""
    shutil.copytree(slot, tree / HOME / "slot", copy_function=shutil.copyfile)
    for name, place in PLACES.items():
        copy_file(SYSTEM / name, tree / place)
    for unit in sorted(SYSTEM.glob("units/bitfleet-*")):
        copy_file(unit, tree / UNITS / unit.name)
    (tree / DOCUMENTS).mkdir(parents=True)
    (tree / DOCUMENTS / "copyright").write_text(licence(), encoding="utf-8")
    if release_key is not None:
        (tree / RELEASE_KEY).parent.mkdir(parents=True, exist_ok=True)
        (tree / RELEASE_KEY).write_text(f"{release_key.raw.hex()}\n")
    (tree / "usr/bin").mkdir()
    (tree / HOME / "launch").chmod(0o755)
    (tree / INTERPRETER).symlink_to("/usr/bin/python3")
    (tree / "usr/bin/bitfleet").symlink_to("../lib/bitfleet-edge/launch")
    return tree


def _describe(control: Path, tree: Path, sources: Path, target: Target) -> None:
    """Write what dpkg reads about `tree` into the folder `control`: the control file, its scripts, and checksums."""
    files = sorted(path for path in tree.rglob("*") if path.is_file() and not path.is_symlink())
    for script in ("postinst", "prerm", "postrm"):
        if (sources / script).exists():
            copy_file(sources / script, control / script)
            (control / script).chmod(0o755)
    major, minor = PYTHON.split(".")
    values = {
        "version": version(),
        "architecture": target.architecture,
        "glibc": target.glibc,
        "kilobytes": sum(-(-path.stat().st_size // 1024) for path in files),
        "python": PYTHON,
        "next_python": f"{major}.{int(minor) + 1}",
    }
    (control / "control").write_text(Template((sources / "control").read_text()).substitute(values))
    sums = (
        f"{md5(path.read_bytes(), usedforsecurity=False).hexdigest()}  {path.relative_to(tree)}\n" for path in files
    )
    (control / "md5sums").write_text("".join(sums))
    if (tree / RELEASE_KEY).exists():
        (control / "conffiles").write_text(f"/{RELEASE_KEY}\n")


def copy_file(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)


def _packed(folder: Path) -> bytes:
    packed = io.BytesIO()
    # dpkg does not read Python's default format, pax.
    with tarfile.open(fileobj=packed, mode="w:xz", preset=XZ_PRESET, format=tarfile.GNU_FORMAT) as archive:
        archive.add(folder, ".", filter=_of_root)
    return packed.getvalue()


def _of_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Replace the owner, date and permissions, which depend on the build machine."""
    member.uid = member.gid = 0
    member.uname = member.gname = "root"
    member.mtime = made_at()
    member.mode = 0o755 if member.mode & 0o100 else 0o644
    return member


def _ar(members: dict[str, bytes]) -> bytes:
    """Return an archive in the format of ar, which a Debian package is (deb(5))."""
    parts = [b"!<arch>\n"]
    for name, data in members.items():
        header = f"{name:<16}{made_at():<12}{0:<6}{0:<6}{0o100644:<8o}{len(data):<10}`\n"
        parts += [header.encode(), data, b"\n" * (len(data) % 2)]
    return b"".join(parts)
