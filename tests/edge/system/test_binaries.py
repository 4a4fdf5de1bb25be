"""The CPU features that the kernel reports decide which builds are used."""

from pathlib import Path

import pytest

from bitfleet.edge.system.binaries import OTHER, PROCESSORS, processor
from bitfleet.edge.system.memory import limits_memory

PI_4 = "processor\t: 0\nCPU implementer\t: 0x41\nCPU architecture: 8\nCPU variant\t: 0x0\nCPU part\t: 0xd08\n"
PC = "processor\t: 0\nvendor_id\t: GenuineIntel\nmodel name\t: Intel(R) Xeon(R)\n"


def test_a_processor_is_identified_by_its_numbers(tmp_path: Path):
    cpuinfo = tmp_path / "cpuinfo"
    cpuinfo.write_text(4 * PI_4)
    assert processor(cpuinfo).boards == "Raspberry Pi 4"
    cpuinfo.write_text(PC)
    assert processor(cpuinfo) is OTHER
    assert processor(tmp_path / "absent") is OTHER


@pytest.mark.parametrize(
    ("core", "runs", "dies"),
    [
        ((0x41, 0xD03), ["2.6.0+debian", "2.9.1"], ["2.10.0", "2.13.0", "not installed"]),
        ((0x41, 0xD08), ["2.6.0+debian", "2.9.1+cpu"], ["2.10.0", "2.5.1"]),
        ((0x41, 0xD0B), ["2.10.0"], ["2.11.0"]),
        ((0x41, 0xD42), ["2.15.0", "2.16.0+cu132"], ["2.6.0", "2.14.1"]),
    ],
)
def test_builds_of_torch_that_do_not_suit_a_board_are_out_of_range(
    core: tuple[int, int], runs: list[str], dies: list[str]
):
    wanted = PROCESSORS[core].torch
    assert all(version in wanted for version in runs)
    assert not any(version in wanted for version in dies)


def test_no_processor_gets_a_runtime_that_was_not_tried_on_it():
    for core in (OTHER, *PROCESSORS.values()):
        assert "1.32.0" in core.onnxruntime
        assert "1.33.0" not in core.onnxruntime
        assert str(core.onnxruntime) == ">=1.23,<1.33"


@pytest.mark.parametrize(
    ("controllers", "limited"), [("cpuset cpu io memory pids\n", True), ("cpuset cpu io pids\n", False), (None, True)]
)
def test_a_kernel_without_memory_limits_is_detected_by_its_controllers(
    tmp_path: Path, controllers: str | None, limited: bool
):
    if controllers is not None:
        (tmp_path / "cgroup.controllers").write_text(controllers)
    assert limits_memory(tmp_path / "cgroup.controllers") is limited
