"""Finds wheels for another machine, pins them with their hashes, and unpacks them into a folder for Python's path.

pip evaluates markers such as `platform_machine` for the machine that it runs on. So it is only asked for named wheels,
and their requirements are read from their metadata here.
"""

import subprocess
import sys
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from email.parser import HeaderParser
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name, parse_wheel_filename

PYTHON: Final = "3.13"
"""The Python of Debian 13 and Raspberry Pi OS: the package has libraries for it, but no interpreter."""
GLIBCS: Final = ("2014", "_2_17", "_2_26", "_2_27", "_2_28", "_2_31", "_2_34", "_2_35")
"""Suffixes of the manylinux tags of wheels, up to Debian 13's C library."""


@dataclass(frozen=True, slots=True)
class Target:
    """A target machine, with Debian's name for its architecture and the kernel's, which wheels and compilers use."""

    architecture: str
    machine: str

    @property
    def compiler(self) -> str:
        return f"{self.machine}-linux-gnu-gcc"

    @property
    def platforms(self) -> list[str]:
        return [f"--platform=manylinux{glibc}_{self.machine}" for glibc in GLIBCS]

    @property
    def pip(self) -> list[str]:
        """Options for pip to download wheels for this machine only."""
        abis = [f"--abi={abi}" for abi in (f"cp{PYTHON.replace('.', '')}", "abi3", "none")]
        return [*self.platforms, *abis, f"--python-version={PYTHON}", "--only-binary=:all:", "--no-deps"]

    @property
    def markers(self) -> Mapping[str, str]:
        """Values of the markers in requirements."""
        return {
            "extra": "",
            "implementation_name": "cpython",
            "os_name": "posix",
            "platform_machine": self.machine,
            "platform_python_implementation": "CPython",
            "platform_system": "Linux",
            "python_full_version": f"{PYTHON}.0",
            "python_version": PYTHON,
            "sys_platform": "linux",
        }


TARGETS: Final = {each.architecture: each for each in (Target("arm64", "aarch64"), Target("amd64", "x86_64"))}


class PackageError(Exception):
    """A package cannot be made; the message says what is missing or wrong."""


def pinned(requirements: Iterable[str], target: Target) -> list[str]:
    """Pin the newest wheels for `requirements` and their dependencies on `target`, as `name==version --hash=…`."""
    with TemporaryDirectory() as name:
        folder, every = Path(name), set[Requirement]()
        new = _applying(requirements, target, ())
        while new:
            every |= new
            if missing := sorted(map(str, _unmet(every, folder))):
                _download(missing, folder, target)
            wheels = {parse_wheel_filename(wheel.name)[0]: wheel for wheel in folder.glob("*.whl")}
            needs = (_applying(_needs(wheels[canonicalize_name(each.name)]), target, each.extras) for each in new)
            new = set[Requirement]().union(*needs) - every
        return sorted(_pin(wheel) for wheel in folder.glob("*.whl"))


def unpack(lock: Path, target: Target, site: Path) -> None:
    """Fetch the wheels that `lock` names, check their hashes, and unpack them into `site`."""
    with TemporaryDirectory() as name:
        _download(["--require-hashes", f"--requirement={lock}"], Path(name), target)
        for wheel in sorted(Path(name).glob("*.whl")):
            with zipfile.ZipFile(wheel) as archive:
                archive.extractall(site)


def _download(what: list[str], folder: Path, target: Target) -> None:
    python = sys.executable if find_spec("pip") else "python3"  # uv and pipx leave pip out of their environments
    command = [python, "-m", "pip", "download", "--quiet", f"--dest={folder}", *target.pip, *what]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode != 0 and "connection broken by" in ran.stderr:
        raise PackageError(f"pip cannot reach its index for the libraries of {target.architecture}: is there internet?")
    if ran.returncode != 0:
        raise PackageError(f"pip found no wheels for {target.architecture}:\n{ran.stderr.strip()[-2000:]}")


def _applying(lines: Iterable[str], target: Target, extras: Iterable[str]) -> set[Requirement]:
    """The requirements that apply to `target` with these extras, without their markers."""
    found, environments = set(), [{**target.markers, "extra": extra} for extra in ("", *extras)]
    for each in map(Requirement, lines):
        if each.marker is None or any(map(each.marker.evaluate, environments)):
            each.marker = None
            found.add(each)
    return found


def _unmet(requirements: Iterable[Requirement], folder: Path) -> Iterator[Requirement]:
    """The requirements that `folder` does not meet yet."""
    have = {name: version for name, version, *_ in (parse_wheel_filename(wheel.name) for wheel in folder.glob("*.whl"))}
    for each in requirements:
        version = have.get(canonicalize_name(each.name))
        if version is None:
            yield each
        elif version not in each.specifier:
            raise PackageError(f"{each.name} {version} was chosen, but {each} is needed too: pin it in pyproject.toml")


def _needs(wheel: Path) -> list[str]:
    with zipfile.ZipFile(wheel) as archive:
        metadata = next(name for name in archive.namelist() if name.endswith(".dist-info/METADATA"))
        headers = HeaderParser().parsestr(archive.read(metadata).decode())
    return headers.get_all("Requires-Dist", [])


def _pin(wheel: Path) -> str:
    name, version, *_ = parse_wheel_filename(wheel.name)
    return f"{name}=={version} --hash=sha256:{sha256(wheel.read_bytes()).hexdigest()}"
