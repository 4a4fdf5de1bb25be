"""bitfleet's own source files, in a clone or in an installation. Packages for devices are built from them."""

import os
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any, Final

from bitfleet import edge
from bitfleet.export import source_version

ROOT: Final = Path(edge.__file__).resolve().parents[1]
"""The folder that holds `PACKAGES`: a clone, or the installed package."""
OWN: Final = Path(__file__).resolve().parents[1]
"""The package `bitfleet`, which a clone keeps beside them."""
IS_CLONE: Final = OWN != ROOT
PROJECT: Final = Path(__file__).with_name("project.toml")
"""A link to pyproject.toml, so that wheels have a copy."""
PACKAGES: Final = ("aggregator", "edge", "export", "protocol")
OWN_IN_CLONE: Final = "bitfleet"
_LINKED: Final = tuple(f"{OWN_IN_CLONE}/{package}/" for package in PACKAGES)
"""A clone has links here, and an installation has the packages themselves."""
_BUILT: Final = (".so", ".pyc")


@cache
def project() -> dict[str, Any]:
    return tomllib.loads(PROJECT.read_text(encoding="utf-8"))


def files(*paths: str) -> Iterator[tuple[str, Path]]:
    """Yield the source files below these paths of a clone, each with its name there."""
    if _has_git():
        names = _git("ls-files", "--cached", "--others", "--exclude-standard", *paths).splitlines()
        yield from ((name, ROOT / name) for name in names if (ROOT / name).is_file())  # one may be deleted
        return
    for path in paths:
        place = locate(path)
        for file in [place] if place.is_file() else sorted(place.rglob("*")):
            name = Path(path, file.relative_to(place)).as_posix()
            if file.is_file() and file.suffix not in _BUILT and not name.startswith(_LINKED):
                yield name, file


def locate(name: str) -> Path:
    """Return where a file or folder of a clone is in this installation."""
    if name == "pyproject.toml":
        return PROJECT
    return OWN / Path(name).relative_to(OWN_IN_CLONE) if name.startswith(OWN_IN_CLONE) else ROOT / name


def in_checkout(*names: str) -> Path:
    """A path in this checkout, relative to the current folder. An installation uses the current folder itself."""
    return Path(os.path.relpath(ROOT.joinpath(*names))) if IS_CLONE else Path(*names)


def copy_source(folder: Path, *paths: str) -> None:
    for name, file in files(*paths):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(file, folder / name)


def licence() -> str:
    if IS_CLONE:
        return (ROOT / "LICENSE").read_text(encoding="utf-8")
    return metadata.distribution("bitfleet").read_text("licenses/LICENSE") or ""


@cache
def version() -> str:
    return source_version.version() if IS_CLONE else metadata.version("bitfleet")


@cache
def made_at() -> int:
    """Return the time of all built files: SOURCE_DATE_EPOCH, or else that of the commit or the installation."""
    given = os.environ.get("SOURCE_DATE_EPOCH")
    return int(given or (_git("log", "-1", "--format=%ct") if _has_git() else PROJECT.stat().st_mtime))


def commit() -> str:
    """The working tree's commit, marked if files were changed since."""
    return _git("describe", "--always", "--dirty", "--abbrev=40", "--exclude=*") if _has_git() else "unknown"


def _has_git() -> bool:
    return IS_CLONE and (ROOT / ".git").exists()


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()  # noqa: S607
