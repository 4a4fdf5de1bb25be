"""Run a script of this folder in an emulated Python for arm64, with the agent's package."""

import os
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from bench.harness import console

from bitfleet.provisioning.image.build import RELEASE, Archive, own_mirror
from bitfleet.provisioning.package import slot
from bitfleet.provisioning.package.libraries import PYTHON, TARGETS
from bitfleet.provisioning.source import ROOT

BOARDS: Final = ROOT / ".boards"
PROGRAMS: Final = ("apt-get", "dpkg-deb", "unshare", "qemu-aarch64")
DEBS: Final = ("python3", "python3-torch")
LIBRARIES: Final = "usr/lib/aarch64-linux-gnu"
SITE: Final = BOARDS / "slot" / "site"
HIDDEN: Final = 'mount -t tmpfs none /sys && exec "$@"'
"""Hides /sys. Otherwise ONNX Runtime would detect the host's processor there and crash."""


def prepare_emulator() -> None:
    missing = [program for program in PROGRAMS if shutil.which(program) is None]
    if missing:
        sys.exit(f"emulation needs {', '.join(missing)}: on Debian, apt-get install qemu-user")
    if not (BOARDS / "ready").exists():
        with console.status("fetching and unpacking Python and PyTorch for arm64"):
            _unpack()
    with console.status("building the agent for arm64"):
        slot.build(SITE.parent, TARGETS["arm64"])


def _unpack() -> None:
    """Unpack Debian's Python and PyTorch under `BOARDS`, without installing them."""
    shutil.rmtree(BOARDS, ignore_errors=True)
    (BOARDS / "root" / "usr" / "lib").mkdir(parents=True)
    (BOARDS / "root" / "lib").symlink_to("usr/lib")
    archive = Archive(BOARDS / "apt", "arm64", [f"deb {own_mirror()} {RELEASE} main"])
    archive.update()
    for package in archive.fetch(*DEBS):
        output_of("dpkg-deb", "-x", str(archive.packages / package), str(BOARDS / "root"))
    (BOARDS / "ready").touch()


def run_emulated(emulator: Sequence[str], script: str, *arguments: str) -> str:
    root = BOARDS / "root"
    packages = root / "usr/lib/python3/dist-packages"
    libraries = root / LIBRARIES
    environment = {
        "PYTHONPATH": f"{SITE}:{packages}:{Path(__file__).parents[1]}",
        "PYTHONDONTWRITEBYTECODE": "1",
        "PATH": os.environ["PATH"],
    }
    # Debian's alternatives would link these when it is installed.
    linked = f"LD_LIBRARY_PATH={libraries / 'blas'}:{libraries / 'lapack'}"
    program = [str(root / f"usr/bin/python{PYTHON}"), str(Path(__file__).with_name(script)), *arguments]
    emulated = [*emulator, "-E", linked, "-L", str(root), *program]
    return output_of(
        "unshare", "--map-root-user", "--mount", "sh", "-c", HIDDEN, "sh", *emulated, environment=environment
    )


def output_of(*command: str, environment: Mapping[str, str] | None = None) -> str:
    ran = subprocess.run(command, capture_output=True, text=True, check=False, env=environment)
    if ran.returncode != 0:
        sys.exit(f"{' '.join(command[:3])} … ended with {ran.returncode}:\n{ran.stderr.strip()[-2000:]}")
    return ran.stdout
