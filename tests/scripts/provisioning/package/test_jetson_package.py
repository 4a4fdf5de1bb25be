"""What a Jetson gets must work with each JetPack's systemd and C library."""

import re
import subprocess
from collections import defaultdict
from pathlib import Path

import pytest
from support.servers.programs import needs

from bitfleet.provisioning.package import debian, jetson, slot
from bitfleet.provisioning.package.libraries import JETPACK_4, TARGETS, PackageError, pinned

JETPACKS = {"4.6": (JETPACK_4, 237), "5": (TARGETS["arm64"], 245), "6": (TARGETS["arm64"], 249)}
"""The build and the version of systemd."""
IN_237 = """
After Before CPUWeight CapabilityBoundingSet ConditionPathExists Description DeviceAllow DevicePolicy Environment
EnvironmentFile ExecStart ExecStartPre InaccessiblePaths KillMode KillSignal ListenStream LockPersonality
MemoryDenyWriteExecute MemoryHigh MemoryMax Nice NoNewPrivileges PathChanged PathExists PrivateDevices PrivateNetwork
PrivateTmp PrivateUsers ProtectControlGroups ProtectHome ProtectKernelModules ProtectKernelTunables ProtectSystem
ReadOnlyPaths ReadWritePaths RemoveIPC Requires RequiresMountsFor Restart RestartPreventExitStatus RestartSec
RestrictAddressFamilies RestrictNamespaces RestrictRealtime RuntimeDirectory SocketGroup SocketMode SocketUser
StandardError StandardOutput StartLimitIntervalSec StateDirectory SupplementaryGroups SystemCallArchitectures
SystemCallErrorNumber SystemCallFilter TasksMax TimeoutStartSec TimeoutStopSec Type UMask User WantedBy Wants
WatchdogSec
"""
"""If a unit needs another directive, look it up in systemd.directives(7) of that version."""
ADDED_IN = {
    "LogRateLimitBurst": 240,
    "LogRateLimitIntervalSec": 240,
    "ProtectHostname": 242,
    "RestrictSUIDSGID": 242,
    "OOMPolicy": 243,  # before, systemd never stopped a service because its child ran out of memory
    "ProtectKernelLogs": 244,
    "ProtectClock": 245,
    "ProtectProc": 247,
}
"""Directives that a service without capabilities is safe without."""
LIBSTDCXX = {27: 25, 31: 28}
"""The last number of GLIBCXX_3.4.… on the JetPack with each C library."""


def units_on(target, tree: Path) -> dict[str, dict[str, list[str]]]:
    """Return the values of each unit's directives, after the Jetson's changes."""
    jetson.lay_out(tree, target)
    found = {}
    for unit in (debian.SYSTEM / "units").iterdir():
        values = found[unit.name] = defaultdict(list)
        for file in (unit, *sorted((tree / debian.UNITS).glob(f"{unit.name}.d/*"))):
            for key, value in re.findall(r"(?m)^(\w+)=(.*)", file.read_text().replace("\\\n", "")):
                values[key] = [*values[key], value] if value else []
    return found


@pytest.mark.parametrize("jetpack", JETPACKS)
def test_systemd_knows_the_directives_on_which_safety_depends(jetpack, tmp_path):
    target, version = JETPACKS[jetpack]
    units = units_on(target, tmp_path)
    for name, values in units.items():
        assert values.keys() <= {*IN_237.split(), *ADDED_IN, "ExecCondition"}, name
        is_never_started = "!/etc/nv_tegra_release" in values["ConditionPathExists"]
        assert version >= 243 or not values["ExecCondition"] or is_never_started, name
        assert version >= 239 or "@system-service" not in values["SystemCallFilter"], name
    for name in ("bitfleet-edge.service", "bitfleet-camera.service", "bitfleet-sensors.service"):
        values = units[name]
        assert (values["CapabilityBoundingSet"], values["NoNewPrivileges"]) == ([], ["yes"])
        assert all(values[key] for key in ("User", "MemoryMax", "ProtectSystem", "SystemCallFilter"))
    assert units["bitfleet-edge.service"]["OOMPolicy"] == ["continue"]
    assert not re.search(r" :\d", (tmp_path / "etc/tmpfiles.d/bitfleet-edge.conf").read_text())


def test_jetpack_4_starts_the_camera_under_the_same_condition(tmp_path):
    usual, old = (
        units_on(target, tmp_path / target.name)["bitfleet-camera.service"] for target in (TARGETS["arm64"], JETPACK_4)
    )
    (command,) = old["ExecStart"]
    assert f"{usual['ExecCondition'][0].removeprefix('/bin/')} || exit 0" in command
    assert usual["ExecStart"][0].removesuffix(" $ONCE") in command


def test_a_library_without_a_wheel_for_jetpack_4_is_named(tmp_path, monkeypatch):
    lock = (
        'packages = [{name = "lamp", version = "2", wheels = [{url = "lamp-2-py3-none-manylinux_2_28_aarch64.whl"}]}]'
    )
    monkeypatch.setattr("bitfleet.provisioning.package.libraries._run_uv", lambda *_: lock)
    with pytest.raises(PackageError, match=r"lamp==2 has no wheel for the C library 2\.27"):
        pinned(["lamp"], JETPACK_4)


def newest_needed(folder: Path, library: str) -> int:
    """Return the last number of the newest version of a library that the binaries in a folder ask for."""
    files = [file for file in folder.rglob("*") if file.is_file() and not file.is_symlink()]
    binaries = [file for file in files if file.read_bytes()[:4] == b"\x7fELF"]
    assert {file.read_bytes()[18:20] for file in binaries} == {b"\xb7\x00"}  # EM_AARCH64
    listed = subprocess.check_output([needs("readelf"), "--version-info", "--wide", *binaries], text=True)
    assert "GLIBC_ABI" not in listed
    return max(map(int, re.findall(rf"Name: {library}\.(\d+)\S* +Flags", listed)))


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.timeout(900)
@pytest.mark.parametrize("target", [JETPACK_4, TARGETS["arm64"]], ids=lambda target: target.name)
def test_no_binary_of_the_agent_needs_a_newer_c_library(target, tmp_path):
    slot.build(tmp_path, target)
    assert newest_needed(tmp_path, "GLIBC_2") <= target.glibc
    assert newest_needed(tmp_path, "GLIBCXX_3.4") <= LIBSTDCXX[target.glibc]


@pytest.mark.slow
@pytest.mark.processes
def test_no_binary_of_its_python_needs_a_newer_c_library(tmp_path):
    jetson.install_python(tmp_path / "python")
    assert newest_needed(tmp_path / "python", "GLIBC_2") <= JETPACK_4.glibc
