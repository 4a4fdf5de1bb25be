"""An installation without a C compiler says what it is missing."""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from bitfleet.aggregator import health
from bitfleet.aggregator.health.facts import DeviceFacts, FleetFacts
from bitfleet.edge.system.binaries import COST_WITHOUT_KERNELS, cost_of_missing_kernels
from bitfleet.protocol.wire.messages import Fault
from bitfleet.provisioning.package import slot
from bitfleet.provisioning.package.slot import copy_agent

MACH_O = bytes.fromhex("cffaedfe")
DOCTOR = """
import sys
sys.path.append(sys.argv[1])  # the libraries, but not the installed bitfleet
from bitfleet.edge.commands.doctor import check_runtime
print(*(getattr(check_runtime(), name) for name in ("verdict", "detail", "advice")))
"""


@pytest.mark.processes
def test_doctor_says_what_missing_kernels_cost(tmp_path: Path):
    assert cost_of_missing_kernels() == ""
    copy_agent(tmp_path)
    said = subprocess.check_output(
        [sys.executable, "-S", "-c", DOCTOR, sysconfig.get_path("purelib")], cwd=tmp_path, text=True
    )
    assert said.startswith(
        f"warn bitfleet was installed without compiled kernels: {COST_WITHOUT_KERNELS} install a released wheel"
    )


def test_a_single_extension_that_was_not_built_is_reported(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "bitfleet.protocol.operators._quantized", None)
    assert cost_of_missing_kernels() == "8-bit models take up to twice as long, and fewer bits save no time"


@pytest.mark.processes
@pytest.mark.parametrize("module", slot.extension_modules())
@pytest.mark.slow
def test_the_kernels_compile_for_apple_silicon(module: str, tmp_path: Path):
    """Neither optimized nor linked, which takes minutes. This machine's Python headers stand in for a Mac's."""
    headers = Path(sysconfig.get_path("include"))
    shutil.copytree(headers, tmp_path / "python")
    for own in headers.parent.glob(f"{sysconfig.get_config_var('MULTIARCH')}/{headers.name}/pyconfig.h"):
        shutil.copy(own, tmp_path / "python")  # Debian's usual one only picks this by architecture
    compiler = [sys.executable, "-m", "ziglang", "cc", "-target", "aarch64-macos", *slot.extension_flags(module), "-O0"]
    options = ["-c", "-Werror=implicit-function-declaration", f"-I{slot.NATIVE}", "-Ipython", "-o", "file.o"]
    environment = os.environ | {"ZIG_GLOBAL_CACHE_DIR": str(tmp_path), "ZIG_LOCAL_CACHE_DIR": str(tmp_path)}
    for source in slot.extension_sources(module):
        subprocess.run([*compiler, *options, source], cwd=tmp_path, env=environment, check=True)
        assert (tmp_path / "file.o").read_bytes().startswith(MACH_O)


def test_status_names_devices_and_aggregators_without_kernels():
    device = DeviceFacts("kitchen", "main", faults=[Fault("kernels", COST_WITHOUT_KERNELS)])
    found = health.find(FleetFacts(1000.0, (device,), has_kernels=False))
    assert [problem.summary for problem in found] == [
        "The aggregator was installed without compiled kernels: merging updates and checking models take longer",
        f"kitchen was installed without compiled kernels: {COST_WITHOUT_KERNELS}",
    ]
