"""A slot: a whole agent for one kind of machine, as `edge/system/launch.py` runs it.

    site/          Python's path: the agent's part of bitfleet, its two entry points, and every library
    slot.json      version, architecture, Python and commit

Files that the agent never imports are left out, which saves a sixth.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

from packaging.requirements import Requirement

from bitfleet.common.entry import how_to_install
from bitfleet.provisioning.package import libraries
from bitfleet.provisioning.package.libraries import PYTHON, PackageError, Target, pinned
from bitfleet.provisioning.source import OWN_IN_CLONE, ROOT, commit, files, in_checkout, locate, project, version

# --- The C extensions ---
# They are built for another processor, with the sources and flags of pyproject.toml.

NATIVE: Final = ROOT / "protocol" / "operators" / "native"
SUPPORT: Final = Path(__file__).resolve().with_name("native")
"""What Zig's compiler lacks for our extensions."""
OLDEST_GLIBC: Final = 17
"""The minor version of the C library of manylinux2014. The extensions run with it, and with all later ones."""
BINARY: Final = "bitfleet.protocol.operators._binary"
QUANTIZED: Final = "bitfleet.protocol.operators._quantized"
ENGINE: Final = "bitfleet.edge.training.engine._kernels"


def extension_flags(module: str = BINARY) -> list[str]:
    return list(_extension(module)["extra-compile-args"])


def extension_sources(module: str = BINARY) -> list[Path]:
    return [locate(name) for name in _extension(module)["sources"]]


def extension_modules() -> list[str]:
    return [each["name"] for each in _extensions()]


def compile_for(site: Path, target: Target, module: str) -> None:
    """Build `module` with Zig's C compiler for every processor of the target's kind, where Python finds it in `site`.

    The same sources and compiler give the same bytes on any computer, in any folder.
    """
    library = site.joinpath(*module.split(".")).with_suffix(".abi3.so")
    compiler = [sys.executable, "-m", "ziglang", "cc", "-target", f"{target.machine}-linux-gnu.2.{OLDEST_GLIBC}"]
    command = [*compiler, *extension_flags(module), "-shared", "-fPIC", "-s", f"-ffile-prefix-map={ROOT}=."]
    sources = [*extension_sources(module), SUPPORT / "x86_features.c"]
    command += [f"-I{NATIVE}", f"-I{SUPPORT}", "-o", str(library), *map(str, sources), "-lm"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    if ran.returncode != 0:
        raise PackageError(f"cannot compile {module} for {target.architecture}:\n{ran.stderr[-2000:]}")


def _extension(module: str) -> dict[str, Any]:
    return next(each for each in _extensions() if each["name"] == module)


def _extensions() -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = project()["tool"]["setuptools"]["ext-modules"]
    return found


# --- The slot ---

PACKAGES: Final = ("bitfleet.common", "bitfleet.datasets", "bitfleet.edge", "bitfleet.protocol")
MODULES: Final = (
    "__init__.py",
    "__main__.py",
    "cli.py",
    "errors.py",
    "evaluation.py",
    "installed.py",
    "methods.py",
    "model.py",
    "pickled_names.py",
    "selection.py",
    "commands/__init__.py",
    "commands/outline.json",
    "commands/outline.py",
    "commands/table.py",
    "commands/with_model.py",
)
"""What the agent's commands and `bitfleet.device` need beside those packages."""
ENTRY_POINTS: Final = {
    "edge/cli.py": "bitfleet.__main__",
    "edge/updating/self_test.py": "bitfleet.edge.agent.self_test",
}
"""Part of a slot's format: what the launchers and updaters on boards run, and the module whose `main` each calls."""
TOOLS: Final = ("ziglang", "uv")
"""The libraries of the extra `package`, which compile for other machines and fetch their wheels."""
OUTPUT: Final = in_checkout("dist")
"""The default folder of packages and images, which git ignores."""
LOCKS: Final = Path(__file__).with_name("locks")
EXTRAS: Final = {"": ("edge",), "aggregator-": ("leaves", "notify")}
"""The extras of the agent and of the aggregator's image, by the prefix of their lock files."""


def require_tools(*tools: str) -> None:
    if missing := [tool for tool in tools if find_spec(tool) is None]:
        reason = f"building the agent needs the extra 'package' ({missing[0]} is not installed)"
        raise PackageError(f"{reason}; {how_to_install('package')}")


def lock(target: Target, prefix: str = "") -> Path:
    """Pin the newest libraries that the agent or the aggregator runs with on `target`."""
    path = LOCKS / f"{prefix}{target.name}.txt"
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
    require_tools(*TOOLS)
    shutil.rmtree(folder, ignore_errors=True)
    libraries.install_libraries(LOCKS / f"{target.name}.txt", target, folder / "site")
    build_own(folder, target)


def build_own(folder: Path, target: Target) -> None:
    """Add bitfleet's own packages and `slot.json`."""
    site = folder / "site"
    copy_agent(site)
    for module in extension_modules():
        if module.startswith(PACKAGES):
            compile_for(site, target, module)
    facts = {"version": version(), "architecture": target.name, "python": PYTHON, "commit": commit()}
    # importlib.metadata reads this file when the agent reports its version.
    metadata = site / f"bitfleet-{version()}.dist-info" / "METADATA"
    metadata.parent.mkdir()
    metadata.write_text(f"Metadata-Version: 2.1\nName: bitfleet\nVersion: {version()}\n")
    (folder / "slot.json").write_text(json.dumps(facts, indent=1) + "\n")


def copy_agent(site: Path) -> None:
    """Copy the agent's sources to where Python imports them, and add the entry points."""
    own = (f"{OWN_IN_CLONE}/{name}" for name in ("common", "datasets", *MODULES))
    for name, file in files("edge", "protocol", *own):
        _write(site / "bitfleet" / name.removeprefix(f"{OWN_IN_CLONE}/"), file.read_bytes())
    for name, module in ENTRY_POINTS.items():
        _write(site / name, f"from {module} import main\n\nmain()\n".encode())
        (site / name).with_name("__init__.py").touch()


def _write(path: Path, data: bytes) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
