"""A slot: a whole agent for one kind of machine, as `edge/system/launch.py` runs it.

    site/          Python's path: bitfleet's own packages, their C extensions, and every library, unpacked from wheels
    slot.json      version, architecture, Python and commit

Files that the agent never imports are left out, which saves a sixth.
"""

import json
import shutil
import subprocess
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from packaging.requirements import Requirement

from bitfleet.commands.table import AGENT_FILES
from bitfleet.machine.extension import compile_into, in_checkout, modules
from bitfleet.package import libraries
from bitfleet.package.source import OWN, commit, copy_source, project, version
from bitfleet.package.wheels import PYTHON, PackageError, Target, pinned
from protocol.cli.entry import how_to_install

PACKAGES: Final = ("edge", "protocol")
TOOLS: Final = ("ziglang", "uv")
"""The libraries of the extra `package`, which compile for other machines and fetch their wheels."""
OUTPUT: Final = in_checkout("dist")
"""The default folder of packages and images, which git ignores."""
LOCKS: Final = Path(__file__).with_name("locks")
EXTRAS: Final = {"": ("edge",), "aggregator-": ("leaves", "notify")}
"""The extras of the agent and of the aggregator's image, by the prefix of their lock files."""


def check_tools() -> None:
    if missing := [tool for tool in TOOLS if find_spec(tool) is None]:
        reason = f"building the agent needs the extra 'package' ({missing[0]} is not installed)"
        raise PackageError(f"{reason}; {how_to_install('package')}")


def lock(target: Target, prefix: str = "") -> Path:
    """Pin the newest libraries that the agent or the aggregator runs with on `target`."""
    path = LOCKS / f"{prefix}{target.architecture}.txt"
    path.write_text("".join(f"{line}\n" for line in pinned(requirements(EXTRAS[prefix]), target)))
    return path


def requirements(extras: Iterable[str]) -> list[str]:
    """The libraries that bitfleet needs with these extras."""
    found: list[str] = list(project()["project"]["dependencies"])
    for extra in extras:
        for line in project()["project"]["optional-dependencies"][extra]:
            found += requirements(Requirement(line).extras) if line.startswith("bitfleet[") else [line]
    return found


def build(folder: Path, target: Target) -> None:
    """Make the slot in `folder`, which is emptied first."""
    check_tools()
    shutil.rmtree(folder, ignore_errors=True)
    libraries.install(LOCKS / f"{target.architecture}.txt", target, folder / "site")
    build_own(folder, target)


def build_own(folder: Path, target: Target) -> None:
    """Add bitfleet's own packages and `slot.json`."""
    site = folder / "site"
    copy_source(site, *PACKAGES)
    for name in AGENT_FILES:
        (site / "bitfleet" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(OWN / name, site / "bitfleet" / name)
    for module in modules():
        if module.startswith(PACKAGES):
            compile_for(site, target, module)
    facts = {"version": version(), "architecture": target.architecture, "python": PYTHON, "commit": commit()}
    # importlib.metadata reads this file when the agent reports its version.
    metadata = site / f"bitfleet-{version()}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: bitfleet\nVersion: {version()}\n")
    (folder / "slot.json").write_text(json.dumps(facts, indent=1) + "\n")


def compile_for(site: Path, target: Target, module: str) -> None:
    try:
        compile_into(site, target.machine, module)
    except subprocess.CalledProcessError as error:
        raise PackageError(f"cannot compile {module} for {target.architecture}:\n{error.stderr[-2000:]}") from None
