"""What accompanies the released files: lists of their contents, release notes, checksums and their signature."""

import json
import re
from collections.abc import Iterable, Iterator
from email.parser import HeaderParser
from hashlib import file_digest
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from packaging.utils import canonicalize_name

from bitfleet.protocol.wire.release import release_of
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.provisioning.package.libraries import PackageError
from release.programs import run

CHECKSUMS: Final = "SHA256SUMS"
PUBLIC_KEY: Final = "release.pem"
SBOM: Final = ".cdx.json"
_NPM_NAMES: Final = {"echarts": "echarts", "htmx": "htmx.org", "roboto": "@fontsource-variable/roboto"}
"""The packages from which the web page's libraries are copied."""


def notes(changelog: str, version: str) -> str:
    """Return the changelog's section for a release, or its newest section for any other commit."""
    sections = [each.partition("\n") for each in re.split(r"^## ", changelog, flags=re.MULTILINE)[1:]]
    if version == release_of(version):
        sections = [each for each in sections if each[0].split(",")[0] == version and "not released" not in each[0]]
    if not sections:
        raise PackageError(f"CHANGELOG.md has no section '## {version}, DATE': add it, and tag that commit")
    return f"# bitfleet {version}\n\n{sections[0][2].strip()}\n"


def write_sbom(artifact: Path, version: str, *contents: Path) -> None:
    """List the packages in `contents`, the unpacked artifact, as CycloneDX next to `artifact`."""
    subject = {"type": "file", "name": artifact.name, "version": version}
    subject_hashes = {"hashes": [{"alg": "SHA-256", "content": _sha256(artifact)}]}
    finders = _python_packages, _debian_packages, _page_libraries
    packages = (each for root in contents for find in finders for each in find(root))
    components = {each["purl"]: each for each in packages}
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "metadata": {"component": subject | subject_hashes},
        "components": [components[purl] for purl in sorted(components)],
    }
    artifact.with_name(artifact.name + SBOM).write_text(json.dumps(document, indent=1) + "\n")


def _python_packages(folder: Path) -> Iterator[dict[str, Any]]:
    for file in folder.rglob("*.dist-info/METADATA"):
        about = HeaderParser().parsestr(file.read_text(encoding="utf-8"))
        name = canonicalize_name(about["Name"])
        version = about["Version"]
        kind = "generic" if name == "bitfleet" else "pypi"
        licence = {"licenses": [{"expression": about["License-Expression"]}]} if about["License-Expression"] else {}
        yield _component(name, version, f"pkg:{kind}/{name}@{quote(version)}") | licence


def _debian_packages(root: Path) -> Iterator[dict[str, Any]]:
    if (database := root / "var/lib/dpkg").exists():
        form = "--showformat=${Package} ${Version} ${Architecture}\n"
        for name, version, architecture in map(
            str.split, run("dpkg-query", f"--admindir={database}", "--show", form).splitlines()
        ):
            yield _component(name, version, f"pkg:deb/debian/{quote(name)}@{quote(version)}?arch={architecture}")


def _page_libraries(root: Path) -> Iterator[dict[str, Any]]:
    for folder in filter(Path.is_dir, root.rglob("dashboard/static/vendor/*")):
        short_name, _, version = folder.name.rpartition("-")
        name = _NPM_NAMES[short_name]
        yield _component(name, version, f"pkg:npm/{quote(name)}@{version}")


def _component(name: str, version: str, purl: str) -> dict[str, Any]:
    return {"type": "library", "name": name, "version": version, "purl": purl}


def sign(folder: Path, key: SigningKey) -> None:
    """Write the checksums of all files in `folder`, their signature and the public key, as OpenSSL reads them.

    The signed text begins with hexadecimal digits, so its signature cannot pass for that of an agent (BF-084).
    """
    public = Ed25519PublicKey.from_public_bytes(key.public.raw)
    (folder / PUBLIC_KEY).write_bytes(public.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    sums = _checksums(sorted(folder.iterdir())).encode()
    (folder / CHECKSUMS).write_bytes(sums)
    (folder / f"{CHECKSUMS}.sig").write_bytes(key.sign(sums))


def _checksums(files: Iterable[Path]) -> str:
    return "".join(f"{_sha256(file)}  {file.name}\n" for file in files)


def _sha256(path: Path) -> str:
    with path.open("rb") as file:
        return file_digest(file, "sha256").hexdigest()
