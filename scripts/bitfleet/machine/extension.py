"""Builds the C extensions for another processor, with the sources and flags of pyproject.toml."""

import os
import subprocess
import sysconfig
import tempfile
from pathlib import Path
from typing import Any, Final

from bitfleet.package.source import IS_CLONE, ROOT, project

NATIVE: Final = ROOT / "protocol" / "operators" / "native"
BINARY: Final = "protocol.operators._binary"
QUANTIZED: Final = "protocol.operators._quantized"
ENGINE: Final = "edge.training.engine._kernels"


def in_checkout(*names: str) -> Path:
    """A path in this checkout, relative to the current folder. An installation uses the current folder itself."""
    return Path(os.path.relpath(ROOT.joinpath(*names))) if IS_CLONE else Path(*names)


def flags(module: str = BINARY) -> list[str]:
    return list(_extension(module)["extra-compile-args"])


def sources(module: str = BINARY) -> list[Path]:
    return [ROOT / name for name in _extension(module)["sources"]]


def modules() -> list[str]:
    return [each["name"] for each in _extensions()]


def compile_into(site: Path, compiler: str, module: str) -> None:
    """Build `module` for the processor of `compiler`, where Python finds it below `site`.

    The headers of any Python will do: extensions use only the stable ABI. The same sources give the same bytes in any
    folder.
    """
    target = site.joinpath(*module.split(".")).with_suffix(".abi3.so")
    command = [compiler, *flags(module), "-shared", "-fPIC", "-s", f"-ffile-prefix-map={ROOT}=."]
    headers = Path(sysconfig.get_path("include"))
    command += [f"-I{NATIVE}", f"-I{headers}", "-o", str(target), *map(str, sources(module)), "-lm"]
    with tempfile.TemporaryDirectory() as folder:
        # Debian keeps some headers in a folder named after the architecture, and installs only this machine's.
        own, asked = sysconfig.get_config_var("MULTIARCH"), compiler.removesuffix("-gcc")
        Path(folder, asked).symlink_to(headers.parent / str(own))
        subprocess.run([*command, f"-I{folder}"], check=True)


def _extension(module: str) -> dict[str, Any]:
    return next(each for each in _extensions() if each["name"] == module)


def _extensions() -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = project()["tool"]["setuptools"]["ext-modules"]
    return found
