"""Finds the wheels of libraries for another machine with uv, pins them with their hashes, and unpacks them.

The Containerfile runs this file without the rest of bitfleet, on the building machine's processor and with the image's
version of Python. FOLDER holds bitfleet's own wheels:

    python3 -m bitfleet.provisioning.package.libraries ARCHITECTURE LOCK|FOLDER PREFIX
"""

import compileall
import os
import re
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from py_compile import PycInvalidationMode
from tempfile import TemporaryDirectory
from typing import Any, Final

from bitfleet.protocol.errors import ExpectedError

PYTHON: Final = "3.13"
"""The Python of Debian 13 and Raspberry Pi OS: the package has libraries for it, but no interpreter."""
NEWEST_GLIBC: Final = 35
"""The minor version of the newest C library that a wheel may need."""
OLDEST_GLIBC_OF_UV: Final = 28
"""uv cannot choose wheels for 2.27. It takes those whose hashes a lock has."""
MACOS: Final = "14.0"
"""The oldest macOS for which ONNX Runtime and PyTorch have current wheels."""
PIP_SETTINGS: Final = {"index-url": "UV_DEFAULT_INDEX", "cert": "SSL_CERT_FILE"}
"""uv does not read pip's settings, so these are passed on in its variables."""


@dataclass(frozen=True, slots=True)
class Target:
    """A kind of machine that an agent is built for.

    Attributes:
        name: appears in the names of files, and tells which updates a device takes.
        architecture: Debian's name for its processor.
        machine: the kernel's name for it, which wheels and compilers use.
        glibc: the minor version of the oldest C library that it may have.
        limits: requirements that exclude the libraries that need a newer one.
    """

    name: str
    architecture: str
    machine: str
    glibc: int
    limits: tuple[str, ...] = ()


TARGETS: Final = {
    "arm64": Target("arm64", "arm64", "aarch64", 31),  # JetPack 5 has that C library
    "amd64": Target("amd64", "amd64", "x86_64", NEWEST_GLIBC),
}
JETPACK_4: Final = Target("jetpack4", "arm64", "aarch64", 27, ("numpy<2.5", "onnxruntime<1.29"))
"""It gets only an agent, with older libraries."""
AGENT_TARGETS: Final = TARGETS | {JETPACK_4.name: JETPACK_4}


class PackageError(ExpectedError):
    """A package cannot be made; the message says what is missing or wrong."""


def pinned(requirements: Iterable[str], target: Target) -> list[str]:
    """Pin the newest wheels for `requirements` and their dependencies on `target`, as `name==version --hash=…`."""
    wanted = "\n".join([*requirements, *target.limits])
    found = _uv_for_target(target, "compile", "-", "--format=pylock.toml", stdin=wanted)
    return sorted(_pin(package, target) for package in tomllib.loads(found)["packages"])


def resolve_versions(
    requirements: Iterable[str], platform: str, python: str, *options: str, preferred: Mapping[str, str]
) -> dict[str, str]:
    """Choose versions with wheels for one of uv's platforms: the `preferred` ones where they fit, else the newest."""
    with TemporaryDirectory() as folder:
        pins = Path(folder, "pins.txt")  # uv prefers the versions that its output file already has
        pins.write_text("".join(f"{name}=={version}\n" for name, version in preferred.items()))
        arguments = ["compile", "-", f"--output-file={pins}", "--no-header", "--no-annotate", *options]
        arguments += [f"--python-version={python}", f"--python-platform={platform}"]
        _run_uv(arguments, f"the libraries for Python {python} on {platform}", "\n".join(requirements))
        return dict(line.split("==") for line in pins.read_text().splitlines())


def unpack(lock: Path, target: Target, site: Path) -> None:
    """Fetch the wheels that `lock` names, check their hashes, and unpack them into `site`."""
    _unpack(target, site, "--require-hashes", f"--requirements={lock.absolute()}")
    # Scripts name this machine's Python, and records list the scripts.
    shutil.rmtree(site / "bin", ignore_errors=True)
    for record in site.glob("*.dist-info/RECORD"):
        record.unlink()


def _unpack_file(wheel: Path, target: Target, site: Path) -> None:
    """Unpack one wheel into `site`. Its scripts go to the folder `bin` there, and run with this Python."""
    _unpack(target, site, "--no-index", str(wheel.absolute()))


def pip_settings() -> dict[str, str]:
    """Return pip's index and certificates, where they are set. uv and pipx make environments without pip."""
    command = [sys.executable, "-m", "pip", "config", "list"]
    lines = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
    found: dict[str, str] = {}
    for line in lines:  # those from the environment come first, and take precedence
        key, _, value = line.partition("=")
        found.setdefault(key.rpartition(".")[2], value.strip("'"))
    return {key: found[key] for key in PIP_SETTINGS if key in found}


def _unpack(target: Target, site: Path, *what: str) -> None:
    only_their_files = ["--no-deps", "--no-compile-bytecode", "--no-installer-metadata", "--link-mode=copy"]
    _uv_for_target(target, "install", f"--target={site.absolute()}", *only_their_files, *what)
    (site / ".lock").unlink(missing_ok=True)


def _uv_for_target(target: Target, *arguments: str, stdin: str = "") -> str:
    glibc = max(target.glibc, OLDEST_GLIBC_OF_UV)
    platform = [f"--python-version={PYTHON}", f"--python-platform={target.machine}-manylinux_2_{glibc}"]
    return _run_uv([*arguments, *platform], f"the libraries for {target.name}", stdin)


def _run_uv(arguments: Iterable[str], libraries: str, stdin: str) -> str:
    """Run `uv pip`, and return its output. `libraries` describes them in an error."""
    command = [sys.executable, "-m", "uv", "pip", *arguments, "--quiet", "--color=never", "--only-binary=:all:"]
    command.append(f"--python={sys.executable}")
    like_pip = {PIP_SETTINGS[key]: value for key, value in pip_settings().items()}
    environment = {"UV_SYSTEM_CERTS": "true", "MACOSX_DEPLOYMENT_TARGET": MACOS, **like_pip, **os.environ}
    with TemporaryDirectory() as empty:  # uv would apply the settings of a project in the current folder
        ran = subprocess.run(
            command, input=stdin, cwd=empty, env=environment, capture_output=True, text=True, check=False
        )
    if ran.returncode == 0:
        return ran.stdout
    if "error sending request" in ran.stderr:
        cause = ran.stderr.strip().rpartition(": ")[2]
        raise PackageError(f"cannot download {libraries} ({cause}): check the internet connection, or set HTTPS_PROXY")
    raise PackageError(f"uv cannot provide {libraries}:\n{ran.stderr.strip()[-2000:]}")


def _pin(package: dict[str, Any], target: Target) -> str:
    pin = f"{package['name']}=={package['version']}"
    fitting = [wheel for wheel in package["wheels"] if _needed_glibc(wheel.get("url", "")) <= target.glibc]
    if not fitting:
        raise PackageError(f"{pin} has no wheel for the C library 2.{target.glibc}: add a limit to {target.name}")
    return " ".join([pin, *sorted(f"--hash=sha256:{wheel['hashes']['sha256']}" for wheel in fitting)])


def _needed_glibc(wheel: str) -> int:
    return min(map(int, re.findall(r"manylinux_2_(\d+)_", wheel)), default=0)


# --- Installing them without their unused files ---

SITE: Final = f"lib/python{PYTHON}/dist-packages"
UNUSED: Final = (
    "**/tests",
    "onnxruntime/quantization",
    "onnxruntime/tools",
    "onnxruntime/transformers",
    "onnxruntime/capi/libonnxruntime.so*",
    *(f"**/*.{suffix}" for suffix in ("a", "c", "cc", "h", "pxd", "pyi", "pyx")),
    "hf_xet*",  # the image downloads pretrained networks over plain HTTPS
    "onnx/backend",
    "scipy/io",
    "scipy/signal",
    "scipy/stats",
)
"""Files that bitfleet never loads."""


def install_libraries(lock: Path, target: Target, site: Path) -> None:
    """Unpack the libraries that `lock` names into `site`, without their unused files."""
    unpack(lock, target, site)
    remove_unused(site, UNUSED)


def remove_unused(folder: Path, patterns: Iterable[str]) -> None:
    for pattern in patterns:
        for unused in [*folder.glob(pattern)]:
            if unused.is_dir() and not unused.is_symlink():
                shutil.rmtree(unused)
            else:
                unused.unlink()


def _strip(site: Path) -> None:
    """Remove symbols from extension modules. Files that auditwheel has patched are skipped, as strip can break them."""
    modules = [path for path in site.rglob("*.so") if path.parent.suffix != ".libs"]
    unpatched = [path for path in modules if b".libs" not in path.read_bytes()]
    subprocess.run(["strip", "--strip-unneeded", *unpatched], check=True)  # noqa: S607


def _install_own(folder: Path, target: Target, prefix: Path) -> None:
    wheels = sorted(folder.glob(f"bitfleet-*_{target.machine}.whl"))
    if len(wheels) != 1:
        raise PackageError(f"expected one wheel of bitfleet for {target.machine} in dist, found {len(wheels)}")
    _unpack_file(wheels[0], target, prefix / SITE)
    (prefix / SITE / "bin").rename(prefix / "bin")


def main() -> None:
    architecture = sys.argv[1]
    source = Path(sys.argv[2])
    prefix = Path(sys.argv[3])
    if architecture not in TARGETS:
        raise PackageError(f"bitfleet does not run on {architecture}: expected a 64-bit system, {' or '.join(TARGETS)}")
    if source.is_dir():
        _install_own(source, TARGETS[architecture], prefix)
    else:
        install_libraries(source, TARGETS[architecture], prefix / SITE)
        _strip(prefix / SITE)
    # A container with a read-only root would otherwise compile every module at every start.
    unchecked = PycInvalidationMode.UNCHECKED_HASH
    compileall.compile_dir(prefix / SITE, ddir=f"/usr/local/{SITE}", quiet=2, invalidation_mode=unchecked)


if __name__ == "__main__":
    try:
        main()
    except PackageError as error:
        sys.exit(f"error: {error}")
