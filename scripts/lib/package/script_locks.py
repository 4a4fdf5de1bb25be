"""The versions that the scripts of a clone and CI install, as files of constraints for pip and uv.

Each platform is resolved on its own, so every version has a wheel wherever it applies. PyTorch and its CUDA libraries
are left out, because `scripts/lib/environment.sh` chooses their build.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from packaging.version import Version

from bitfleet.provisioning.package import slot
from bitfleet.provisioning.package.libraries import NEWEST_GLIBC, resolve_versions
from bitfleet.provisioning.source import ROOT, project

FOLDER: Final = ROOT / "scripts" / "lib" / "locks"
ENVIRONMENT: Final = FOLDER / "environment.txt"
CONVERTERS: Final = FOLDER / "converters.txt"
HEADER: Final = "# Written by `scripts/package lock`.\n"
TORCH_AND_CUDA: Final = re.compile(r"torch|triton|cuda-.*|nvidia-(?!ml-py).*")
Versions = Mapping[str, str]
"""Versions by the normalized name of a library."""


@dataclass(frozen=True)
class Platform:
    """A system, a processor and a Python, spelled as in the markers of requirements."""

    system: str
    machine: str
    python: str

    @property
    def name_in_uv(self) -> str:
        system = "apple-darwin" if self.system == "darwin" else f"manylinux_2_{NEWEST_GLIBC}"
        return f"{self.machine.replace('arm64', 'aarch64')}-{system}"

    @property
    def has_torch(self) -> bool:
        return (self.system, self.machine) != ("darwin", "x86_64")


PYTHONS: Final = ("3.11", "3.12", "3.13", "3.14")
PLATFORMS: Final = (
    *(Platform("linux", "x86_64", python) for python in PYTHONS),
    *(Platform("linux", "aarch64", python) for python in PYTHONS),
    *(Platform("darwin", "arm64", python) for python in PYTHONS),
    *(Platform("darwin", "x86_64", python) for python in PYTHONS[:3]),  # ONNX Runtime has no wheel for 3.14 there
)
CONVERTER_PLATFORMS: Final = (Platform("linux", "x86_64", "3.11"), Platform("linux", "x86_64", "3.12"))


def write_script_locks() -> Iterator[Path]:
    """Pin the versions that we ship wherever they install, and the newest of all other libraries."""
    ENVIRONMENT.write_text(format_lock({platform: _resolve_environment(platform) for platform in PLATFORMS}))
    yield ENVIRONMENT
    CONVERTERS.write_text(format_lock({platform: _resolve_converters(platform) for platform in CONVERTER_PLATFORMS}))
    yield CONVERTERS


def script_requirements(platform: Platform) -> list[str]:
    """Return all that a script may install on `platform`, including the build backend."""
    extras = project()["project"]["optional-dependencies"] if platform.has_torch else ["all", "leaves", "notify"]
    return [*project()["build-system"]["requires"], *slot.requirements(extras)]


def shipped_versions() -> Versions:
    """Return the versions in our packages and images. Where those differ, the newest counts."""
    pins = [line.split()[0].split("==") for lock in slot.LOCKS.glob("*.txt") for line in lock.read_text().splitlines()]
    return dict(sorted(pins, key=lambda pin: Version(pin[1])))


def format_lock(resolved: Mapping[Platform, Versions]) -> str:
    """Merge the versions of all platforms. Only a library with several versions gets markers."""
    by_library = defaultdict[str, dict[Platform, str]](dict)
    for platform, versions in resolved.items():
        for name, version in versions.items():
            by_library[name][platform] = version
    names = sorted(name for name in by_library if not TORCH_AND_CUDA.fullmatch(name))
    return HEADER + "".join(f"{line}\n" for name in names for line in _constraint_lines(name, by_library[name]))


def _resolve_environment(platform: Platform) -> Versions:
    requirements = script_requirements(platform)
    if platform.has_torch:
        requirements.append(_torch_requirement())
    return resolve_versions(requirements, platform.name_in_uv, platform.python, preferred=shipped_versions())


def _resolve_converters(platform: Platform) -> Versions:
    def resolve(requirements: Iterable[str], *options: str) -> dict[str, str]:
        return resolve_versions(requirements, platform.name_in_uv, platform.python, *options, preferred={})

    libraries = (FOLDER / "converters.in").read_text().splitlines()
    converters = (FOLDER / "converters-no-deps.in").read_text().splitlines()
    return resolve([*libraries, _torch_requirement(), "uv"]) | resolve(converters, "--no-deps")


def _torch_requirement() -> str:
    (version,) = re.findall(r"(?m)^TORCH=(.+)", (FOLDER.parent / "environment.sh").read_text())
    return f"torch=={version}"


def _constraint_lines(name: str, versions: Mapping[Platform, str]) -> Sequence[str]:
    distinct = sorted(set(versions.values()), key=Version)
    if len(distinct) == 1:
        return [f"{name}=={distinct[0]}"]
    marker_for = _simplest_marker(versions)
    lines = []
    for version in distinct:
        markers = {marker_for(platform) for platform in versions if versions[platform] == version}
        lines.append(f"{name}=={version}; {' or '.join(sorted(markers))}")
    return lines


def _simplest_marker(versions: Mapping[Platform, str]) -> Callable[[Platform], str]:
    """Choose a kind of marker that no two platforms with different versions share."""
    for marker_for in (_python_marker, _machine_marker):
        pairs = {(marker_for(platform), version) for platform, version in versions.items()}
        if len(pairs) == len(dict(pairs)):
            return marker_for
    return lambda platform: f"{_machine_marker(platform)} and {_python_marker(platform)}"


def _python_marker(platform: Platform) -> str:
    return f"python_version == '{platform.python}'"


def _machine_marker(platform: Platform) -> str:
    return f"sys_platform == '{platform.system}' and platform_machine == '{platform.machine}'"
