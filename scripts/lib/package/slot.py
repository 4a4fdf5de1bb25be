"""A slot: a whole agent for one kind of machine, as `edge/system/launch.py` runs it.

    site/          Python's path: bitfleet's own packages, their C extensions, and every library, unpacked from wheels
    slot.json      version, architecture, Python and commit

Files that the agent never imports are left out, which saves a sixth.
"""

import json
import os
import shutil
import subprocess
import tomllib
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from typing import Any, Final

from machine.extension import ROOT, compile_into, in_checkout, modules
from packaging.requirements import Requirement

from export import source_version
from package import libraries
from package.wheels import PYTHON, PackageError, Target, pinned

PACKAGES: Final = ("edge", "protocol")
OUTPUT: Final = in_checkout("dist")
"""The default folder of packages and images, which git ignores."""
LOCKS: Final = Path(__file__).with_name("locks")
EXTRAS: Final = {"": ("edge",), "aggregator-": ("leaves", "notify")}
"""The extras of the agent and of the aggregator's image, by the prefix of their lock files."""


def lock(target: Target, prefix: str = "") -> Path:
    """Pin the newest libraries that the agent or the aggregator runs with on `target`."""
    path = LOCKS / f"{prefix}{target.architecture}.txt"
    path.write_text("".join(f"{line}\n" for line in pinned(requirements(EXTRAS[prefix]), target)))
    return path


def requirements(extras: Iterable[str]) -> list[str]:
    """The libraries that bitfleet needs with these extras."""
    found: list[str] = _project()["dependencies"]
    for extra in extras:
        for line in _project()["optional-dependencies"][extra]:
            found += requirements(Requirement(line).extras) if line.startswith("bitfleet[") else [line]
    return found


def build(folder: Path, target: Target) -> None:
    """Make the slot in `folder`, which is emptied first."""
    shutil.rmtree(folder, ignore_errors=True)
    libraries.install(LOCKS / f"{target.architecture}.txt", target, folder / "site")
    build_own(folder, target)


def build_own(folder: Path, target: Target) -> None:
    """Add bitfleet's own packages and `slot.json`."""
    site = folder / "site"
    copy_source(site, *PACKAGES)
    for module in modules():
        if module.startswith(PACKAGES):
            compile_for(site, target, module)
    facts = {"version": version(), "architecture": target.architecture, "python": PYTHON, "commit": commit()}
    # importlib.metadata reads this file when the agent reports its version.
    metadata = site / f"bitfleet-{version()}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: bitfleet\nVersion: {version()}\n")
    (folder / "slot.json").write_text(json.dumps(facts, indent=1) + "\n")


def copy_source(folder: Path, *paths: str) -> None:
    """Copy these files and folders of the checkout into `folder`, without what git ignores."""
    for name in _git("ls-files", "--cached", "--others", "--exclude-standard", *paths).splitlines():
        if (ROOT / name).is_file():  # a file may be deleted and not yet committed
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(ROOT / name, folder / name)


@cache
def version() -> str:
    return source_version.version()


@cache
def made_at() -> int:
    """Return the time of all built files in seconds since 1970: SOURCE_DATE_EPOCH, or else the commit time."""
    return int(os.environ.get("SOURCE_DATE_EPOCH") or _git("log", "-1", "--format=%ct"))


def compile_for(site: Path, target: Target, module: str) -> None:
    try:
        compile_into(site, target.compiler, module)
    except FileNotFoundError:
        package = f"gcc-{target.machine.replace('_', '-')}-linux-gnu"
        raise PackageError(f"{target.compiler} is not installed: on Debian, apt-get install {package}") from None


def commit() -> str:
    """The working tree's commit, marked if files were changed since."""
    return _git("describe", "--always", "--dirty", "--abbrev=40", "--exclude=*")


def _git(*arguments: str) -> str:
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, text=True, check=True).stdout.strip()  # noqa: S607


def _project() -> dict[str, Any]:
    project: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return project
