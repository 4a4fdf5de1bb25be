"""The parts of scripts/package that need no network: packaging our own code."""

import hashlib
import json
import os
import re
import socket
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
import zipfile
from itertools import product
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version
from support.servers.programs import needs

from bitfleet.edge.agent.slots import FailedBundle, Launch, Role, Slots
from bitfleet.edge.training.engine import _kernels
from bitfleet.protocol.wire.release import check_release
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey
from bitfleet.provisioning import source
from bitfleet.provisioning.package import bundle, debian, slot
from bitfleet.provisioning.package.libraries import AGENT_TARGETS, PYTHON, TARGETS, PackageError, Target, pinned, unpack
from bitfleet.provisioning.package.slot import SUPPORT, extension_flags
from bitfleet.provisioning.source import ROOT

ARM = TARGETS["arm64"]
NATIVE = next(
    (each for each in TARGETS.values() if (sys.platform, os.uname().machine) == ("linux", each.machine)), None
)
MAX_EXPOSURE = 2.5


def without_libraries(folder: Path, target: Target) -> Path:
    """Build a slot with nothing but Git on the PATH. Optimizing its kernels would be slow."""
    (programs := folder / "bin").mkdir()
    (programs / "git").symlink_to(needs("git"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(programs))
        patch.setattr(
            "bitfleet.provisioning.package.slot.extension_flags",
            lambda module: [*extension_flags(module), "-O0", "-fno-sanitize=all"],
        )
        slot.build_own(folder / "slot", target)
    return folder / "slot"


@pytest.fixture(scope="module")
def own(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return without_libraries(tmp_path_factory.mktemp("slot"), ARM)


@pytest.fixture(scope="module")
def installed(own: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The slot's Debian package, unpacked. `control` holds what dpkg reads."""
    needs("dpkg-deb")
    folder = tmp_path_factory.mktemp("package")
    package = debian.build(own, ARM, folder, VerifyKey(bytes(32)))
    subprocess.run(["dpkg-deb", "--raw-extract", package, folder / "root"], check=True)
    return folder / "root"


@pytest.mark.processes
def test_a_slot_is_a_python_path_for_the_device(own: Path):
    said = json.loads((own / "slot.json").read_text())
    assert (said["version"], said["architecture"], said["python"]) == (source.version(), "arm64", "3.13")
    assert len(said["commit"].removesuffix("-dirty")) == 40
    assert (own / "site/bitfleet/edge/cli.py").read_bytes() == (ROOT / "edge/cli.py").read_bytes()
    assert not list(own.rglob("__pycache__"))
    assert {path.parent.name for path in own.glob("site/*/__init__.py")} == {"bitfleet", "edge"}
    assert [kernel.read_bytes()[18:20] for kernel in own.rglob("*.so")] == [b"\xb7\x00"] * 4  # EM_AARCH64
    assert b"neon-dot" in (own / "site/bitfleet/edge/training/engine/_kernels.abi3.so").read_bytes()


def test_a_missing_extra_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    monkeypatch.setitem(sys.modules, "ziglang", None)
    with pytest.raises(PackageError, match=r"the extra 'package' \(ziglang is not installed\).*pip install"):
        slot.build(tmp_path, ARM)


LAYOUT = """
#define Py_LIMITED_API 0x030b0000
#include <Python.h>
#include <stddef.h>
typedef struct PyModuleDef Module;
const long facts[] = {
    sizeof(PyObject), offsetof(PyObject, ob_type), Py_TPFLAGS_TUPLE_SUBCLASS, PYTHON_ABI_VERSION,
    sizeof(Py_buffer), offsetof(Py_buffer, buf), offsetof(Py_buffer, len), PyBUF_SIMPLE, PyBUF_WRITABLE,
    offsetof(Py_buffer, itemsize), offsetof(Py_buffer, ndim), offsetof(Py_buffer, shape), offsetof(Py_buffer, strides),
    PyBUF_ND, PyBUF_STRIDES,
    sizeof(PyMethodDef), offsetof(PyMethodDef, ml_flags), METH_VARARGS, METH_NOARGS, METH_O,
    sizeof(Module), offsetof(Module, m_name), offsetof(Module, m_size), offsetof(Module, m_methods),
};
"""


@pytest.mark.processes
def test_our_header_agrees_with_pythons():
    def facts(folder: Path | str) -> list[str]:
        command = [needs("gcc"), f"-I{folder}", "-S", "-xc", "-", "-o-"]
        return subprocess.run(command, input=LAYOUT, capture_output=True, text=True, check=True).stdout.splitlines()

    if not Path(real := sysconfig.get_path("include"), "Python.h").exists():
        pytest.skip("needs Python's headers")
    assert facts(SUPPORT) == facts(real)


@pytest.mark.processes
def test_every_feature_that_the_kernels_ask_for_is_detected():
    files = [file for _, file in source.files(*source.PACKAGES, "bitfleet/datasets") if file.suffix in {".c", ".h"}]
    asked = re.findall(r'(?:cpu_supports|target_clones)\("(\w+)"', "".join(file.read_text() for file in files))
    detected = re.findall(r"set\(([A-Z0-9]+),", (SUPPORT / "x86_features.c").read_text())
    assert set(asked) == {name.lower() for name in detected}


@pytest.mark.processes
@pytest.mark.skipif(NATIVE is None, reason="packages are for Linux")
@pytest.mark.slow
def test_the_packages_commands_run_with_its_kernels(tmp_path: Path):
    """The package is for this processor, and borrows this environment's libraries."""
    needs("dpkg-deb")
    package = debian.build(without_libraries(tmp_path, NATIVE), NATIVE, tmp_path)
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path / "root"], check=True)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "python"], check=True)
    next(tmp_path.glob("python/lib/*/site-packages")).joinpath("libraries.pth").write_text(
        sysconfig.get_path("platlib")
    )

    def says(*arguments: str) -> str:
        line = [tmp_path / "python/bin/python", "-I", tmp_path / "root/usr/bin/bitfleet", *arguments]
        ran = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, check=False)
        return ran.stdout + ran.stderr

    assert says("--version") == f"bitfleet {source.version()}\n"
    assert "bitfleet classify" in says("classify", "--help")
    assert len(says("serve").splitlines()) == 1
    report = " ".join(says("doctor").split())
    assert "by our own kernels" in report
    if " avx2 " in Path("/proc/cpuinfo").read_text():
        assert f"the engine with {_kernels.use()} kernels" in report
        assert "path portable" not in report


@pytest.mark.processes
def test_a_package_puts_everything_in_its_place(installed: Path):
    home = installed / "usr/lib/bitfleet-edge"
    assert (home / "slot/slot.json").exists()
    assert os.access(home / "launch", os.X_OK)
    commands = {path.name: path.resolve() for path in (installed / "usr/bin").iterdir()}
    assert commands == {"bitfleet": home / "launch"}
    units = {path.name for path in (installed / "usr/lib/systemd/system").iterdir()}
    assert {"bitfleet-edge.service", "bitfleet-sensors.service", "bitfleet-sensors.socket"} <= units
    assert tomllib.loads((installed / "usr/share/bitfleet-edge/edge.toml").read_text())
    assert (installed / "DEBIAN/conffiles").read_text() == "/etc/bitfleet/release.pub\n"
    control = (installed / "DEBIAN/control").read_text()
    assert "$" not in control
    assert "Architecture: arm64\n" in control
    assert "python3 (>= 3.13~) | bitfleet-jetson, python3 (<< 3.14~) | bitfleet-jetson, libc6 (>= 2.31)" in control
    subprocess.run(["md5sum", "--check", "--quiet", "DEBIAN/md5sums"], cwd=installed, check=True)
    for script in ("postinst", "prerm", "postrm"):
        subprocess.run(["sh", "-n", installed / "DEBIAN" / script], check=True)


@pytest.mark.processes
def test_the_same_commit_gives_the_same_package(own: Path, tmp_path: Path):
    key = VerifyKey(bytes(32))
    first = debian.build(own, ARM, tmp_path, key).read_bytes()
    usual = os.umask(0o077)
    try:
        assert debian.build(own, ARM, tmp_path, key).read_bytes() == first
    finally:
        os.umask(usual)


@pytest.mark.processes
def test_a_bundle_is_a_slot_that_the_release_key_signed(own: Path, tmp_path: Path):
    key = SigningKey.generate()
    path = bundle.build_bundle(own, ARM, tmp_path, key)
    signature = bytes.fromhex(path.with_name(path.name + bundle.SIGNATURE).read_text())
    check_release(key.public, hashlib.sha256(path.read_bytes()).digest(), signature)
    with tarfile.open(path) as archive:
        assert {(member.uid, member.uname, member.mtime) for member in archive} == {(0, "", source.made_at())}
    device = Slots(Launch(tmp_path / "launch", tmp_path / "agent", own, Role.PROVEN))
    assert (device.unpack(path, FailedBundle()) / "slot.json").read_bytes() == (own / "slot.json").read_bytes()


@pytest.mark.processes
@pytest.mark.parametrize("unit", ["bitfleet-edge.service", "bitfleet-sensors.service"])
def test_a_service_is_exposed_no_more_than_it_must(unit: str):
    command = [needs("systemd-analyze"), "security", "--offline=true", "--no-pager", debian.SYSTEM / "units" / unit]
    subprocess.run([*command, f"--threshold={MAX_EXPOSURE * 10:.0f}"], check=True, capture_output=True)


@pytest.mark.processes
def test_systemd_understands_every_unit(installed: Path):
    units = sorted((installed / "usr/lib/systemd/system").iterdir())
    command = [needs("systemd-analyze"), "verify", "--man=no", *units]
    said = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    # The programs are in the package, not on this machine.
    assert [line for line in said.splitlines() if "is not executable: No such file" not in line] == []


@pytest.mark.parametrize(("architecture", "prefix"), [*product(TARGETS, slot.EXTRAS), ("jetpack4", "")])
def test_a_lock_matches_the_projects_requirements(architecture: str, prefix: str):
    """If this fails, run `scripts/package lock`."""
    lines = (slot.LOCKS / f"{prefix}{architecture}.txt").read_text().splitlines()
    have = dict(line.split(" --hash=sha256:")[0].split("==") for line in lines)
    machine = {"platform_machine": AGENT_TARGETS[architecture].machine, "python_full_version": f"{PYTHON}.0"}
    for line in slot.requirements(slot.EXTRAS[prefix]):
        wanted = Requirement(line)
        if wanted.marker is None or wanted.marker.evaluate(machine):
            assert Version(have[canonicalize_name(wanted.name)]) in wanted.specifier


@pytest.fixture
def checkpoints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The only folder in which uv looks for wheels."""
    (tmp_path / "uv.toml").write_text(f"no-cache = true\nno-index = true\nfind-links = ['{tmp_path}']\n")
    monkeypatch.setenv("UV_CONFIG_FILE", str(tmp_path / "uv.toml"))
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


@pytest.mark.processes
def test_libraries_are_chosen_for_the_device_not_for_this_machine(checkpoints: Path, tmp_path: Path):
    chosen = pinned(["lamp"], ARM)
    assert [line.split()[0] for line in chosen] == ["bulb==3.0", "lamp==1.0"]
    lock = tmp_path / "lock.txt"
    lock.write_text("\n".join(chosen))
    unpack(lock, ARM, tmp_path / "site")
    assert {path.name for path in (tmp_path / "site").rglob("*") if path.is_file()} == {
        "bulb.py",
        "lamp.py",
        "METADATA",
        "WHEEL",
    }
    assert (tmp_path / "site/bulb.py").read_text() == "VERSION = '3.0'\n"


@pytest.mark.processes
def test_a_library_with_other_bytes_is_rejected(checkpoints: Path, tmp_path: Path):
    lock = tmp_path / "lock.txt"
    lock.write_text(f"bulb==3.0 --hash=sha256:{'0' * 64}")
    with pytest.raises(PackageError, match="Hash mismatch"):
        unpack(lock, ARM, tmp_path / "site")


@pytest.mark.processes
def test_libraries_come_from_pips_index_and_an_unreachable_one_is_reported(monkeypatch: pytest.MonkeyPatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("PIP_INDEX_URL", f"http://127.0.0.1:{closed.getsockname()[1]}/simple")
        monkeypatch.setenv("UV_HTTP_RETRIES", "0")
        monkeypatch.delenv("UV_DEFAULT_INDEX", raising=False)
        with pytest.raises(PackageError, match=r"cannot download the libraries for arm64 \(Connection refused"):
            pinned(["numpy"], ARM)
