"""Runs the programs that a release needs, and says which are missing."""

import os
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from bitfleet.provisioning import machine
from bitfleet.provisioning.package.libraries import PackageError, Target

PACKAGES: Final = {"buildah": "buildah", "mmdebstrap": "mmdebstrap", "bwrap": "bubblewrap", "ip": "iproute2"}
"""Debian's packages, by program."""


def run(*command: str | Path, env: Mapping[str, str] | None = None) -> str:
    """Return a program's output. Raises PackageError with its last lines if it fails."""
    ran = subprocess.run(command, env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        raise PackageError(f"{command[0]} ended with {ran.returncode}:\n{ran.stdout[-2000:]}{ran.stderr[-2000:]}")
    return ran.stdout.strip()


def check(targets: Iterable[Target]) -> None:
    """Raise PackageError unless this machine can build and run images for `targets`."""
    if os.geteuid() != 0:
        raise PackageError("building and running images without a container engine needs root: use sudo")
    missing = [package for program, package in PACKAGES.items() if machine.find_program(program) is None]
    if missing:
        raise PackageError(f"required programs are missing: on Debian, apt-get install {' '.join(missing)}")
    for target in targets:
        if target.machine != os.uname().machine and not any(
            Path("/proc/sys/fs/binfmt_misc").glob(f"*{target.machine}")
        ):
            raise PackageError(
                f"this machine cannot run programs for {target.machine}: on Debian, apt-get install qemu-user-static,"
                " or choose only this machine's --architecture"
            )
