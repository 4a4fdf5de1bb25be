"""The parts of scripts/package that need no network: packaging our own code."""

import hashlib
import json
import os
import subprocess
import tarfile
import tomllib
import zipfile
from pathlib import Path

import pytest
from bitfleet.machine.extension import flags
from bitfleet.package import bundle, debian, slot, source
from bitfleet.package.source import ROOT
from bitfleet.package.wheels import TARGETS, PackageError, pinned, unpack
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version
from support.servers.programs import needs

from edge.updating.slots import FailedBundle, Launch, Role, Slots
from protocol.wire.release import check_release
from protocol.wire.signing import SigningKey, VerifyKey

pytestmark = pytest.mark.processes
ARM = TARGETS["arm64"]
MAX_EXPOSURE = 2.5


@pytest.fixture(scope="module")
def own(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A slot without libraries. Its kernels are never run, and optimizing them is slow."""
    needs(ARM.compiler)
    folder = tmp_path_factory.mktemp("slot")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("bitfleet.machine.extension.flags", lambda module: [*flags(module), "-O0"])
        slot.build_own(folder, ARM)
    return folder


@pytest.fixture(scope="module")
def installed(own: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The slot's Debian package, unpacked. `control` holds what dpkg reads."""
    needs("dpkg-deb")
    folder = tmp_path_factory.mktemp("package")
    package = debian.build(own, ARM, folder, VerifyKey(bytes(32)))
    subprocess.run(["dpkg-deb", "--raw-extract", package, folder / "root"], check=True)
    return folder / "root"


def test_a_slot_is_a_python_path_for_the_device(own: Path):
    said = json.loads((own / "slot.json").read_text())
    assert (said["version"], said["architecture"], said["python"]) == (source.version(), "arm64", "3.13")
    assert len(said["commit"].removesuffix("-dirty")) == 40
    assert (own / "site/edge/cli.py").read_bytes() == (ROOT / "edge/cli.py").read_bytes()
    assert not list(own.rglob("__pycache__"))
    assert not (own / "site/aggregator").exists()
    for kernel in ("protocol/operators/_binary", "edge/training/engine/_kernels"):
        machine = (own / f"site/{kernel}.abi3.so").read_bytes()[18:20]
        assert machine == b"\xb7\x00"  # EM_AARCH64


def test_a_package_puts_everything_in_its_place(installed: Path):
    home = installed / "usr/lib/bitfleet-edge"
    assert (home / "slot/slot.json").exists()
    assert os.access(home / "launch", os.X_OK)
    assert (installed / "usr/bin/bitfleet-edge").resolve() == home / "launch"
    units = {path.name for path in (installed / "usr/lib/systemd/system").iterdir()}
    assert {"bitfleet-edge.service", "bitfleet-sensors.service", "bitfleet-sensors.socket"} <= units
    assert tomllib.loads((installed / "usr/share/bitfleet-edge/edge.toml").read_text())
    assert (installed / "DEBIAN/conffiles").read_text() == "/etc/bitfleet/release.pub\n"
    control = (installed / "DEBIAN/control").read_text()
    assert "$" not in control
    assert "Architecture: arm64\n" in control
    assert "python3 (>= 3.13~), python3 (<< 3.14~)" in control
    subprocess.run(["md5sum", "--check", "--quiet", "DEBIAN/md5sums"], cwd=installed, check=True)
    for script in ("postinst", "prerm", "postrm"):
        subprocess.run(["sh", "-n", installed / "DEBIAN" / script], check=True)


def test_the_same_commit_gives_the_same_package(own: Path, tmp_path: Path):
    needs("dpkg-deb")
    key = VerifyKey(bytes(32))
    first = debian.build(own, ARM, tmp_path, key).read_bytes()
    usual = os.umask(0o077)
    try:
        assert debian.build(own, ARM, tmp_path, key).read_bytes() == first
    finally:
        os.umask(usual)


def test_a_bundle_is_a_slot_that_the_release_key_signed(own: Path, tmp_path: Path):
    key = SigningKey.generate()
    path = bundle.build(own, ARM, tmp_path, key)
    signature = bytes.fromhex(path.with_name(path.name + bundle.SIGNATURE).read_text())
    check_release(key.public, hashlib.sha256(path.read_bytes()).digest(), signature)
    with tarfile.open(path) as archive:
        assert {(member.uid, member.uname, member.mtime) for member in archive} == {(0, "", source.made_at())}
    device = Slots(Launch(tmp_path / "launch", tmp_path / "agent", own, Role.PROVEN))
    assert (device.unpack(path, FailedBundle()) / "slot.json").read_bytes() == (own / "slot.json").read_bytes()


@pytest.mark.parametrize("unit", ["bitfleet-edge.service", "bitfleet-sensors.service"])
def test_a_service_is_exposed_no_more_than_it_must(unit: str):
    command = [needs("systemd-analyze"), "security", "--offline=true", "--no-pager", debian.SYSTEM / unit]
    subprocess.run([*command, f"--threshold={MAX_EXPOSURE * 10:.0f}"], check=True, capture_output=True)


def test_systemd_understands_every_unit(installed: Path):
    units = sorted((installed / "usr/lib/systemd/system").iterdir())
    command = [needs("systemd-analyze"), "verify", "--man=no", *units]
    said = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    # The programs are in the package, not on this machine.
    assert [line for line in said.splitlines() if "is not executable: No such file" not in line] == []


@pytest.mark.parametrize("prefix", slot.EXTRAS)
@pytest.mark.parametrize("architecture", TARGETS)
def test_a_lock_matches_the_projects_requirements(architecture: str, prefix: str):
    """If this fails, run `scripts/package lock`."""
    lines = (slot.LOCKS / f"{prefix}{architecture}.txt").read_text().splitlines()
    have = dict(line.split(" --hash=sha256:")[0].split("==") for line in lines)
    for line in slot.requirements(slot.EXTRAS[prefix]):
        wanted = Requirement(line)
        if wanted.marker is None or wanted.marker.evaluate(dict(TARGETS[architecture].markers)):
            assert Version(have[canonicalize_name(wanted.name)]) in wanted.specifier


@pytest.fixture
def checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only folder in which pip looks for wheels."""
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    wheel(tmp_path, "lamp", "1.0", "bulb>=2; platform_machine == 'aarch64'", "wick; platform_machine == 'x86_64'")
    wheel(tmp_path, "bulb", "2.0")
    wheel(tmp_path, "bulb", "3.0")
    wheel(tmp_path, "wick", "1.0")
    return tmp_path


def wheel(folder: Path, name: str, version: str, *needs: str) -> None:
    about = f"{name}-{version}.dist-info"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n"
    with zipfile.ZipFile(folder / f"{name}-{version}-py3-none-any.whl", "w") as archive:
        archive.writestr(f"{name}.py", f"VERSION = {version!r}\n")
        archive.writestr(f"{about}/METADATA", metadata + "".join(f"Requires-Dist: {need}\n" for need in needs))
        archive.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        archive.writestr(f"{about}/RECORD", "")


def test_libraries_are_chosen_for_the_device_not_for_this_machine(checkpoints: Path, tmp_path: Path):
    chosen = pinned(["lamp"], ARM)
    assert [line.split()[0] for line in chosen] == ["bulb==3.0", "lamp==1.0"]
    lock = tmp_path / "lock.txt"
    lock.write_text("\n".join(chosen))
    unpack(lock, ARM, tmp_path / "site")
    assert (tmp_path / "site/bulb.py").read_text() == "VERSION = '3.0'\n"


def test_an_extra_brings_its_libraries(checkpoints: Path):
    wheel(checkpoints, "shade", "1.0", "wick; extra == 'candle'", "bulb; extra == 'electric'")
    wheel(checkpoints, "room", "1.0", "shade[candle]")
    assert [line.partition("==")[0] for line in pinned(["shade", "room"], ARM)] == ["room", "shade", "wick"]


def test_a_library_with_other_bytes_is_rejected(checkpoints: Path, tmp_path: Path):
    lock = tmp_path / "lock.txt"
    lock.write_text(f"bulb==3.0 --hash=sha256:{'0' * 64}")
    with pytest.raises(PackageError, match="HASHES"):
        unpack(lock, ARM, tmp_path / "site")


def test_conflicting_versions_are_reported(checkpoints: Path):
    wheel(checkpoints, "torch", "1.0", "bulb<3")
    with pytest.raises(PackageError, match=r"bulb 3\.0 was chosen, but bulb<3 is needed too"):
        pinned(["bulb", "torch"], ARM)
