"""An installation without a C compiler says what it is missing."""

import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from aggregator import health
from aggregator.health.facts import DeviceFacts, FleetFacts
from edge.machine.kernels import COST, cost_of_missing_kernels
from protocol.wire.messages import Fault

pytestmark = pytest.mark.processes
ROOT = Path(__file__).parents[2]
DOCTOR = """
import sys
sys.path.append(sys.argv[1])  # the libraries, but not the installed bitfleet
from edge.commands.doctor import check_runtime
print(*(getattr(check_runtime(), name) for name in ("verdict", "detail", "advice")))
"""


def test_doctor_says_what_missing_kernels_cost(tmp_path: Path):
    assert cost_of_missing_kernels() == ""
    for package in ("edge", "protocol"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("*.so"))
    said = subprocess.check_output(
        [sys.executable, "-S", "-c", DOCTOR, sysconfig.get_path("purelib")], cwd=tmp_path, text=True
    )
    assert said.startswith(f"warn bitfleet was installed without compiled kernels: {COST} install a released wheel")


def test_status_names_devices_and_aggregators_without_kernels():
    device = DeviceFacts("kitchen", "main", faults=[Fault("kernels", COST)])
    found = health.find(FleetFacts(1000.0, (device,), has_kernels=False))
    assert [problem.summary for problem in found] == [
        "The aggregator was installed without compiled kernels: merging updates and checking models take longer",
        f"kitchen was installed without compiled kernels: {COST}",
    ]
