"""A PC's GPU behind a stand-in for its driver, alone and together with RAPL."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pynvml
import pytest
import trees
from support.contracts.meter_contract import MeterContract, Rig
from support.inputs.nvml_driver import Driver, Gpu

from bitfleet.edge.measure.meters import nvml, sampled
from bitfleet.edge.measure.meters.base import Accuracy, MeterError
from bitfleet.edge.measure.meters.choose import Host, open_gpu_meter, open_meter, parse_meter
from bitfleet.edge.measure.meters.sampled import Differences


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Driver]:
    yield (installed := Driver().install(monkeypatch))
    assert installed.users == 0


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    """A machine whose counters may stand still."""
    monkeypatch.setattr(sampled, "STILL_STEPS", 1e9)
    return Host(tmp_path / "sys", tmp_path / "device-tree")


class TestContract(MeterContract):
    @pytest.fixture(params=["counter", "power", "with rapl"])
    def rig(self, request: pytest.FixtureRequest, driver: Driver, host: Host) -> Rig:
        (gpu,) = driver.gpus
        trees.rapl(host.sysfs)
        if request.param == "power":
            gpu.energy_mj = None

        def move() -> None:
            if gpu.energy_mj is not None:
                gpu.energy_mj += 10

        return Rig(
            parse_meter("nvml", host)[0] if request.param == "with rapl" else nvml.find,
            lambda: setattr(gpu, "error", pynvml.NVML_ERROR_GPU_IS_LOST),
            lambda: setattr(gpu, "error", pynvml.NVML_SUCCESS),
            move,
        )


def test_the_setting_adds_the_gpu_to_the_processor(driver: Driver, host: Host):
    package = trees.rapl(host.sysfs, package_uj=1000)
    with open_meter("nvml", host) as opened:
        driver.gpus[0].energy_mj += 7500
        trees.write(package, partial=1500)
        (package / "partial").replace(package / "energy_uj")
        assert opened.meter.read().total_mj == pytest.approx(7500.5)
    what = opened.meter.description
    assert (what.name, what.covers_gpu) == ("rapl+nvml", True)
    assert what.includes.startswith("the GPU NVIDIA H200 and its memory, package-0")


@pytest.mark.usefixtures("driver")
def test_the_setting_never_measures_the_gpu_alone(host: Host):
    with open_meter("nvml", host) as opened:
        assert opened.meter.description.accuracy is Accuracy.MODEL
        assert "sees only the GPU, so it also needs meter rapl" in opened.notes[0]


@pytest.mark.usefixtures("driver")
@pytest.mark.parametrize(
    ("board", "spec", "usual", "for_gpu"),
    [
        (None, "auto", ("none", False), ("nvml", False)),
        (trees.rapl, "auto", ("rapl", False), ("rapl+nvml", True)),
        (trees.rapl, "none", ("none", False), ("none", False)),
        (trees.orin_nano, "auto", ("jetson", True), ("jetson", True)),
    ],
)
def test_only_work_on_the_gpu_gets_its_meter_unasked(host: Host, board, spec: str, usual: tuple, for_gpu: tuple):
    if board:
        board(host.sysfs)
    with open_meter(spec, host) as opened, open_gpu_meter(spec, opened.meter, host) as on_gpu:
        found = [(each.meter.description.name, each.meter.description.covers_gpu) for each in (opened, on_gpu)]
    assert found == [usual, for_gpu]


def test_a_counter_that_moves_in_steps_has_no_gaps_until_it_freezes():
    tally = Differences("nvml", nvml.MAX_MW, (2**64,), nvml.COUNTER_STEP_S)
    for at_s, count_uj in [(0.0, 0), (0.199, 0), (0.2, 70_000_000)]:
        tally.add(at_s, (count_uj,))
    assert (tally.total_mj, tally.holes) == (70_000, 0)
    with pytest.raises(MeterError, match="expected a counter that moves"):
        tally.add(6.0, (70_000_000,))


def test_a_reloaded_driver_leaves_a_gap(driver: Driver):
    with nvml.find() as meter:
        driver.gpus[0].energy_mj = 20
        reading = meter.read()
    assert (reading.total_mj, reading.holes) == (0.0, 1)


@pytest.mark.parametrize(("visible", "name"), [("0", "A"), ("1,0", "B"), ("GPU-b", "B")])
def test_it_reads_the_first_visible_gpu(driver: Driver, monkeypatch: pytest.MonkeyPatch, visible: str, name: str):
    driver.gpus = [Gpu(error=pynvml.NVML_ERROR_NO_PERMISSION), Gpu("A", "GPU-a1"), Gpu("B", "GPU-b2")]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    monkeypatch.setenv("CUDA_DEVICE_ORDER", "PCI_BUS_ID")
    assert nvml.find().description.includes == f"the GPU {name} and its memory"


@pytest.mark.parametrize(
    ("visible", "problem"),
    [("0", "set CUDA_DEVICE_ORDER"), *((visible, "no GPU") for visible in ("", "-1", "2", "GPU-", "MIG-a1"))],
)
def test_it_does_not_guess_the_gpu(driver: Driver, monkeypatch: pytest.MonkeyPatch, visible: str, problem: str):
    driver.gpus = [Gpu("A", "GPU-a1"), Gpu("B", "GPU-b2")]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    with pytest.raises(MeterError, match=problem):
        nvml.find()


def test_a_gpu_without_a_sensor_is_reported(driver: Driver):
    driver.gpus = [Gpu(energy_mj=None, power_mw=None)]
    with pytest.raises(MeterError, match="meter nvml: Not Supported"):
        nvml.find().read()


def test_a_missing_library_names_its_extra(host: Host, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "pynvml", None)
    monkeypatch.delitem(sys.modules, nvml.__name__)
    with open_meter("nvml", host) as opened:
        assert "the extra 'edge-train'" in opened.notes[0]
