"""Finds the wheels of libraries for another machine with uv, pins them with their hashes, and unpacks them.

The Containerfile runs this file without the rest of bitfleet, on the building machine's processor and with the image's
version of Python. FOLDER holds bitfleet's own wheels:

    python3 -m bitfleet.provisioning.package.libraries ARCHITECTURE LOCK|FOLDER PREFIX
"""

import compileall
import os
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
MACOS: Final = "14.0"
"""The oldest macOS for which ONNX Runtime and PyTorch have current wheels."""
PIP_SETTINGS: Final = {"index-url": "UV_DEFAULT_INDEX", "cert": "SSL_CERT_FILE"}
"""uv does not read pip's settings, so these are passed on in its variables."""


@dataclass(frozen=True, slots=True)
class Target:
    """A target machine, with Debian's name for its architecture and the kernel's, which wheels and compilers use."""

    architecture: str
    machine: str


TARGETS: Final = {each.architecture: each for each in (Target("arm64", "aarch64"), Target("amd64", "x86_64"))}


class PackageError(ExpectedError):
    """A package cannot be made; the message says what is missing or wrong."""


def pinned(requirements: Iterable[str], target: Target) -> list[str]:
    """Pin the newest wheels for `requirements` and their dependencies on `target`, as `name==version --hash=…`."""
    found = _uv_for_target(target, "compile", "-", "--format=pylock.toml", stdin="\n".join(requirements))
    return sorted(_pin(package) for package in tomllib.loads(found)["packages"])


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
    platform = [f"--python-version={PYTHON}", f"--python-platform={target.machine}-manylinux_2_{NEWEST_GLIBC}"]
    return _run_uv([*arguments, *platform], f"the libraries for {target.architecture}", stdin)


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


def _pin(package: dict[str, Any]) -> str:
    hashes = sorted(f"--hash=sha256:{wheel['hashes']['sha256']}" for wheel in package["wheels"])
    return " ".join([f"{package['name']}=={package['version']}", *hashes])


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
    for pattern in UNUSED:
        for unused in [*site.glob(pattern)]:
            if unused.is_dir():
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
