"""Installs wheels into a container image.

    python3 -m bitfleet.provisioning.package.libraries ARCHITECTURE LOCK|FOLDER PREFIX

It runs on the building machine's processor, with the image's version of Python. A folder holds bitfleet's own wheels.
"""

import compileall
import shutil
import subprocess
import sys
from pathlib import Path
from py_compile import PycInvalidationMode
from typing import Final

from bitfleet.provisioning.package.wheels import PYTHON, TARGETS, PackageError, Target, unpack, unpack_file

SITE: Final = f"lib/python{PYTHON}/dist-packages"
UNUSED: Final = (
    "**/tests",
    "onnxruntime/quantization",
    "onnxruntime/tools",
    "onnxruntime/transformers",
    "onnxruntime/capi/libonnxruntime.so*",
    *(f"**/*.{suffix}" for suffix in ("a", "c", "cc", "h", "pxd", "pyi", "pyx")),
    "nicegui/**/*.map",
    *(
        f"nicegui/elements/{name}/dist/*"  # NiceGUI needs the folders
        for name in ("aggrid", "codemirror", "json_editor", "leaflet", "mermaid", "plotly", "scene", "xterm")
    ),
    "hf_xet*",  # the image downloads pretrained networks over plain HTTPS
    "onnx/backend",
    "scipy/io",
    "scipy/signal",
    "scipy/stats",
    "httptools*",  # the aggregator chooses h11 and asyncio
    "uvloop*",
)
"""Files that bitfleet never loads."""


def install(lock: Path, target: Target, site: Path) -> None:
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
    unpack_file(wheels[0], target, prefix / SITE)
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
        install(source, TARGETS[architecture], prefix / SITE)
        _strip(prefix / SITE)
    # A container with a read-only root would otherwise compile every module at every start.
    unchecked = PycInvalidationMode.UNCHECKED_HASH
    compileall.compile_dir(prefix / SITE, ddir=f"/usr/local/{SITE}", quiet=2, invalidation_mode=unchecked)


if __name__ == "__main__":
    try:
        main()
    except PackageError as error:
        sys.exit(f"error: {error}")
