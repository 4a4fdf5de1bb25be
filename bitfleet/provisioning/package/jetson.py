"""Builds the Debian package `bitfleet-jetson`, with all that a Jetson needs beside the agent's package.

That is Python, since no JetPack has the agent's, and changes to the agent's units. The Python is conda-forge's, which
needs only version 2.17 of the C library.
"""

import asyncio
import re
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.provisioning.package import debian, slot
from bitfleet.provisioning.package.libraries import JETPACK_4, PYTHON, PackageError, Target, remove_unused
from bitfleet.provisioning.source import version

if TYPE_CHECKING:
    from rattler import RepoDataRecord

SOURCES: Final = debian.SYSTEM / "jetson"
HOME: Final = "usr/lib/bitfleet-jetson"
CHANGES: Final = {"camera.conf": ("camera",), "pyav.conf": ("pyav",), "sensors.conf": ("sensors",)}
"""The services that each file changes."""
CHANGES_ON_JETPACK_4: Final = {
    "old-camera.conf": ("camera",),
    "old-filter.conf": ("camera", "edge", "first-boot", "sensors", "waiting"),
    "old-sleep.conf": ("sleep",),
}
LATER_CHANGES: Final = {"gpu.conf": ("edge",)}


def name_of(target: Target) -> str:
    return f"bitfleet-jetson_{version()}_{target.name}.deb"


def build(target: Target, output: Path) -> Path:
    """Write the package into the folder `output`."""
    path = output / name_of(target)
    with temporary_folder(output) as tree:
        install_python(tree / HOME)
        lay_out(tree, target)
        debian.pack(tree, SOURCES, target, path)
    return path


def lay_out(tree: Path, target: Target) -> None:
    """Put our own files where they will be on the Jetson."""
    for name, services in (CHANGES | (CHANGES_ON_JETPACK_4 if target is JETPACK_4 else LATER_CHANGES)).items():
        for service in services:
            debian.copy_file(SOURCES / name, tree / debian.UNITS / f"bitfleet-{service}.service.d" / name)
    debian.copy_file(SOURCES / "sitecustomize.py", tree / HOME / f"lib/python{PYTHON}/site-packages/sitecustomize.py")
    for folder in (debian.HOME, "etc/tmpfiles.d"):
        (tree / folder).mkdir(parents=True)
    (tree / debian.INTERPRETER).symlink_to(f"/{HOME}/bin/python3")
    # A colon before a mode needs systemd 252. The agent's package sets these modes when it is installed.
    folders = re.sub(r" :\d+ ", " - ", (debian.SYSTEM / "debian/tmpfiles.conf").read_text())
    (tree / "etc/tmpfiles.d/bitfleet-edge.conf").write_text(folders)


# --- Python ---

LOCK: Final = slot.LOCKS / "jetson-python.specs"
PLATFORM: Final = "linux-aarch64"
UNUSED: Final = (
    "**/__pycache__",
    *("CACHEDIR.TAG", "aarch64-*", "conda-meta", "etc", "man", "share/doc", "share/info", "share/man", "ssl/*.pem"),
    *("bin/[!p]*", "bin/pkgdata", "lib/libpython*", "lib/pkgconfig", "lib/*.a"),
    *("lib/*tcl*", "lib/tk*", "lib/libtk*", "lib/tdbc*", "lib/thread*", "lib/sqlite3*", "lib/**/_tkinter*"),
    *(f"lib/python{PYTHON}/{name}" for name in ("idlelib", "pydoc_data", "test", "tkinter", "turtledemo")),
)


def lock_python() -> Path:
    """Pin the newest Python, with pip and the libraries that they need."""
    records = asyncio.run(_solve([f"python {PYTHON}.* *_cp{PYTHON.replace('.', '')}", "pip"]))
    lines = (f"{each.name.normalized}=={each.version}[sha256={(each.sha256 or b'').hex()}]\n" for each in records)
    LOCK.write_text("".join(sorted(lines)))
    return LOCK


def install_python(folder: Path) -> None:
    """Unpack the locked Python into `folder`, ready to run in `HOME`."""
    slot.require_tools("rattler")
    from rattler import Subdir, exceptions, install  # noqa: PLC0415 (only in the extra `package`)

    async def fetch(cache: Path) -> None:
        records = await _solve(LOCK.read_text().splitlines())
        await install(
            records,
            folder,
            cache_dir=cache,
            platform=Subdir(PLATFORM),
            alternative_target_prefix=f"/{HOME}",
            execute_link_scripts=False,
            show_progress=False,
        )

    try:
        with temporary_folder() as cache:
            asyncio.run(fetch(cache))
    except (exceptions.GatewayError, exceptions.InstallerError, exceptions.SolverError) as error:
        advice = "check the internet connection, or set HTTPS_PROXY"
        raise PackageError(f"cannot fetch Python from conda-forge ({str(error).splitlines()[0]}): {advice}") from error
    remove_unused(folder, UNUSED)
    (folder / "ssl/cert.pem").symlink_to("/etc/ssl/certs/ca-certificates.crt")  # the board's are kept up to date


async def _solve(specs: Sequence[str]) -> "list[RepoDataRecord]":
    from rattler import GenericVirtualPackage, PackageName, Version, solve  # noqa: PLC0415
    from rattler.package import BuildString  # noqa: PLC0415

    system = [
        GenericVirtualPackage(PackageName(name), Version(number), BuildString("0"))
        for name, number in (("__unix", "0"), ("__glibc", f"2.{JETPACK_4.glibc}"))
    ]
    return await solve(["conda-forge"], specs, platforms=[PLATFORM, "noarch"], virtual_packages=system)
