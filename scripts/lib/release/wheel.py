"""Builds bitfleet's wheel for a processor, with compiled kernels. The same commit gives the same bytes."""

import os
import shutil
import sys
import time
import zipfile
from base64 import urlsafe_b64encode
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory

from bitfleet.export.source_version import INSTALLED
from bitfleet.provisioning.package.libraries import Target
from bitfleet.provisioning.package.slot import OLDEST_GLIBC, compile_for, extension_modules
from bitfleet.provisioning.source import ROOT, copy_source, made_at
from release.programs import run


def build(target: Target, version: str, output: Path) -> Path:
    """Write the wheel into the folder `output`. setuptools makes all of it but the cross-compiled kernels."""
    with TemporaryDirectory() as name:
        source = Path(name, "source")
        site = Path(name, "site")
        copy_source(source, *INSTALLED)
        for file in ("README.md", "LICENSE"):
            shutil.copy(ROOT / file, source)
        environment = os.environ | {"BITFLEET_VERSION": version, "CC": "false"}
        run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", name, source, env=environment)
        with zipfile.ZipFile(next(Path(name).glob("*.whl"))) as plain:
            plain.extractall(site)
        for module in extension_modules():
            compile_for(site, target, module)
        tag = f"cp311-abi3-manylinux_2_{OLDEST_GLIBC}_{target.machine}"
        path = output / f"bitfleet-{version}-{tag}.whl"
        _pack(site, tag, path)
    return path


def _pack(site: Path, tag: str, path: Path) -> None:
    about = next(site.glob("*.dist-info")).name
    files = {str(file.relative_to(site)): file.read_bytes() for file in site.rglob("*") if file.is_file()}
    files[f"{about}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: bitfleet\nRoot-Is-Purelib: false\nTag: {tag}\n".encode()
    del files[f"{about}/RECORD"]
    files = dict(sorted(files.items(), key=lambda file: (file[0].startswith(about), file[0])))
    record = [f"{name},sha256={_digest(data)},{len(data)}\n" for name, data in files.items()]
    files[f"{about}/RECORD"] = "".join([*record, f"{about}/RECORD,,\n"]).encode()
    with zipfile.ZipFile(path, "w") as archive:
        for name, data in files.items():
            entry = zipfile.ZipInfo(name, time.gmtime(made_at())[:6])
            entry.external_attr = 0o100644 << 16
            archive.writestr(entry, data, zipfile.ZIP_DEFLATED)


def _digest(data: bytes) -> str:
    return urlsafe_b64encode(sha256(data).digest()).rstrip(b"=").decode()
