"""Builds the C extensions for another processor, with the sources and flags of pyproject.toml."""

import os
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

from bitfleet.provisioning.source import IS_CLONE, ROOT, locate, project

NATIVE: Final = ROOT / "protocol" / "operators" / "native"
SUPPORT: Final = Path(__file__).resolve().with_name("native")
"""What Zig's compiler lacks for our extensions."""
OLDEST_GLIBC: Final = 17
"""The minor version of the C library of manylinux2014. The extensions run with it, and with all later ones."""
BINARY: Final = "bitfleet.protocol.operators._binary"
QUANTIZED: Final = "bitfleet.protocol.operators._quantized"
ENGINE: Final = "bitfleet.edge.training.engine._kernels"


def in_checkout(*names: str) -> Path:
    """A path in this checkout, relative to the current folder. An installation uses the current folder itself."""
    return Path(os.path.relpath(ROOT.joinpath(*names))) if IS_CLONE else Path(*names)


def flags(module: str = BINARY) -> list[str]:
    return list(_extension(module)["extra-compile-args"])


def sources(module: str = BINARY) -> list[Path]:
    return [locate(name) for name in _extension(module)["sources"]]


def modules() -> list[str]:
    return [each["name"] for each in _extensions()]


def compiler(machine: str) -> list[str]:
    """Return the command of Zig's C compiler for Linux on every processor of the kind `machine`, such as aarch64."""
    return [sys.executable, "-m", "ziglang", "cc", "-target", f"{machine}-linux-gnu.2.{OLDEST_GLIBC}"]


def compile_into(site: Path, machine: str, module: str) -> None:
    """Build `module` for `machine`, where Python finds it below `site`. Raises CalledProcessError with the messages.

    The same sources and compiler give the same bytes on any computer, in any folder.
    """
    target = site.joinpath(*module.split(".")).with_suffix(".abi3.so")
    command = [*compiler(machine), *flags(module), "-shared", "-fPIC", "-s", f"-ffile-prefix-map={ROOT}=."]
    files = [*sources(module), SUPPORT / "x86_features.c"]
    command += [f"-I{NATIVE}", f"-I{SUPPORT}", "-o", str(target), *map(str, files), "-lm"]
    subprocess.run(command, capture_output=True, text=True, check=True)


def _extension(module: str) -> dict[str, Any]:
    return next(each for each in _extensions() if each["name"] == module)


def _extensions() -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = project()["tool"]["setuptools"]["ext-modules"]
    return found
