"""This machine: its processor and software, for the record of a run, and its programs."""

import os
import platform
import shutil
from collections.abc import Sequence
from functools import cache
from hashlib import sha256
from importlib.metadata import distributions
from itertools import islice
from pathlib import Path
from typing import Any, Final

from bitfleet.provisioning import source

FAST_INTEGERS: Final = frozenset({"avx2", "avx512_vnni", "avx_vnni", "asimddp", "i8mm"})
PACKAGES: Final = ("bitfleet", "numpy", "torch")
SOURCES: Final = {source.OWN, *(source.ROOT / name for name in source.PACKAGES)}


def describe_machine(packages: Sequence[str]) -> dict[str, Any]:
    """Describe the machine: its processor, its cores, and the versions of Python and `packages`."""
    return {
        "cpu": _processor(),
        "cores": os.cpu_count(),
        "versions": {"python": platform.python_version()} | installed_versions(packages),
    }


def installed_versions(packages: Sequence[str]) -> dict[str, str]:
    """Return the versions of those packages that are installed."""
    return {name: found.version for name in packages for found in islice(distributions(name=name), 1)}


@cache
def software() -> str:
    """Describe this process's software: package versions and a digest of the sources."""
    digest = sha256()
    for path in sorted({path for folder in SOURCES for path in folder.rglob("*.py")}):
        digest.update(path.read_bytes())
    packages = [f"{name} {version}" for name, version in installed_versions(PACKAGES).items()]
    return ", ".join([*packages, f"sources {digest.hexdigest()[:8]}"])


def _processor() -> str:
    """Return the CPU model that Linux reports, with the extensions that speed up integer arithmetic."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        return platform.processor()
    facts = dict(line.split(":", 1) for line in reversed(lines) if ":" in line)
    facts = {name.strip(): value.strip() for name, value in facts.items()}
    flags = set((facts.get("flags") or facts.get("Features") or "").split())
    return " ".join([facts.get("model name", platform.machine()), *sorted(flags & FAST_INTEGERS)])


def find_program(program: str) -> str | None:
    """Look for a program on the PATH, in the sbin folders, and in Debian's folder of PostgreSQL commands."""
    elsewhere = ["/usr/sbin", "/usr/local/sbin", *map(str, Path("/usr/lib/postgresql").glob("*/bin"))]
    return shutil.which(program) or shutil.which(program, path=os.pathsep.join(elsewhere))
