"""Downloads Debian packages for another architecture with this machine's apt, without installing them."""

import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bitfleet.errors import Error

RELEASE: Final = "trixie"
"""The Debian release whose Python our package targets."""


class ArchiveError(Error):
    """apt finds no packages, or cannot fetch them."""


@dataclass(frozen=True)
class Archive:
    """Packages for `architecture`. apt keeps a separate state and cache for them under `folder`."""

    folder: Path
    architecture: str
    sources: Sequence[str]

    @property
    def packages(self) -> Path:
        return self.folder / "cache" / "archives"

    def update(self) -> None:
        """Read the index of packages."""
        for name in ("state/lists/partial", "cache/archives/partial"):
            (self.folder / name).mkdir(parents=True, exist_ok=True)
        (self.folder / "status").touch()
        (self.folder / "sources").write_text("".join(f"{line}\n" for line in self.sources))
        self._apt("update", "--error-on=any")

    def fetch(self, *wanted: str) -> list[str]:
        """Download packages with their dependencies, and return the file names."""
        self._apt("install", "--download-only", *wanted)
        output = self._apt("install", "--simulate", *wanted).splitlines()
        return sorted(file_of(line) for line in output if line.startswith("Inst "))

    def _apt(self, *command: str) -> str:
        settings = {
            "Dir::State": self.folder / "state",
            "Dir::State::status": self.folder / "status",
            "Dir::Cache": self.folder / "cache",
            "Dir::Cache::pkgcache": "pkgcache.bin",  # containers disable it, and then each query takes ten seconds
            "Dir::Etc::sourcelist": self.folder / "sources",
            "Dir::Etc::sourceparts": "-",
            "APT::Architecture": self.architecture,
            "APT::Architectures::": self.architecture,
            "APT::Install-Recommends": "false",
            "Debug::NoLocking": "true",
        }
        options = [f"-o{name}={value}" for name, value in settings.items()]
        line = ["apt-get", "-qq", "-y", *options, *command]
        ran = subprocess.run(line, capture_output=True, text=True, check=False)
        if ran.returncode != 0:
            raise ArchiveError(f"apt-get {command[0]} for {self.architecture}: {ran.stderr.strip()[-2000:]}")
        return ran.stdout


def mirror() -> str:
    """Return the Debian mirror that this machine uses."""
    command = ["apt-get", "indextargets", "--format", "$(REPO_URI)", "Created-By: Packages"]
    lines = subprocess.run(command, capture_output=True, text=True, check=True).stdout.splitlines()
    return next((line for line in lines if line.rstrip("/").endswith("/debian")), "http://deb.debian.org/debian")


def file_of(line: str) -> str:
    """The file's name, from `Inst python3 (3.13.5-1 Debian:13.0/stable [arm64])`."""
    name, version, architecture = re.findall(r"^Inst (\S+) .*?\((\S+) .*?\[(\w+)\]\)", line)[0]
    return f"{name.partition(':')[0]}_{version.replace(':', '%3a')}_{architecture}.deb"
