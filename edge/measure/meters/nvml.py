"""The NVIDIA GPU of a PC, read through the driver's library NVML, alone or together with the processor.

GPUs from Volta on count their energy, but update the counter only every 20 to 100 ms. Others report only their power,
which some average over a second. Both cover the GPU with its memory, and all programs that use it.

Source: NVIDIA's NVML API reference, `nvmlDeviceGetTotalEnergyConsumption` and `nvmlDeviceGetPowerUsage`. It states an
error, of 5 %, only for older GPUs.
"""

import os
from contextlib import ExitStack, suppress
from dataclasses import replace
from typing import Any, Final, Self

import pynvml

from bitfleet.edge.measure.meters.base import Absent, Accuracy, Description, Meter, MeterError, Passive, Reading
from bitfleet.edge.measure.meters.sampled import Differences, PowerMeter, SampledMeter

NAME: Final = "nvml"
ERROR_PERCENT: Final = 5.0
COUNTER_STEP_S: Final = 0.1
POWER_AVERAGING_S: Final = 1.0
RATE_HZ: Final = 2.0
"""Five steps of the counter for each reading. Faster readings would mostly show whether it has just stepped."""
MAX_MW: Final = 3_000_000.0
"""Twice the power of the largest GPUs."""
_UJ_PER_MJ: Final = 1000
_RANGE_UJ: Final = 2**64 * _UJ_PER_MJ


def find() -> Meter:
    """The meter of the GPU alone. Raises Absent without a driver, and MeterError if the GPU cannot be read."""
    try:
        pynvml.nvmlInit()
    except pynvml.NVMLError as error:
        raise Absent(f"meter {NAME}: {error}") from error
    try:
        return _meter_of(_training_gpu())
    except pynvml.NVMLError as error:
        raise MeterError(f"meter {NAME}: {error}") from error
    finally:
        _shut_down()


def _meter_of(gpu: Any) -> Meter:
    try:
        pynvml.nvmlDeviceGetTotalEnergyConsumption(gpu)
    except pynvml.NVMLError_NotSupported:
        return PowerMeter(_PowerSensor(gpu, POWER_AVERAGING_S))
    return SampledMeter(_EnergySensor(gpu, COUNTER_STEP_S), Differences(NAME, MAX_MW, (_RANGE_UJ,), COUNTER_STEP_S))


def _training_gpu() -> Any:
    """Return the handle of CUDA's first GPU. NVML itself ignores CUDA_VISIBLE_DEVICES."""
    gpus = []
    for index in range(pynvml.nvmlDeviceGetCount()):
        with suppress(pynvml.NVMLError_NoPermission):  # another container's, which CUDA skips too
            gpus.append(pynvml.nvmlDeviceGetHandleByIndex(index))
    first = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0].strip()
    if first.isdecimal() and int(first) < len(gpus):
        are_alike = len({pynvml.nvmlDeviceGetName(gpu) for gpu in gpus}) == 1
        if not are_alike and os.environ.get("CUDA_DEVICE_ORDER") != "PCI_BUS_ID":
            raise MeterError(f"meter {NAME}: CUDA may number these GPUs differently; set CUDA_DEVICE_ORDER=PCI_BUS_ID")
        return gpus[int(first)]
    matching = [gpu for gpu in gpus if first and pynvml.nvmlDeviceGetUUID(gpu).startswith(first)]
    if len(matching) != 1:
        raise Absent(f"meter {NAME}: no GPU {first!r}; expected a whole GPU's index or UUID in CUDA_VISIBLE_DEVICES")
    return matching[0]


def _shut_down() -> None:
    """End one `nvmlInit`. The library counts them, so other users are not affected."""
    with suppress(pynvml.NVMLError):
        pynvml.nvmlShutdown()


class _Sensor:
    max_mw = MAX_MW

    def __init__(self, gpu: Any, averaging_s: float) -> None:
        includes = f"the GPU {pynvml.nvmlDeviceGetName(gpu)} and its memory"
        self.description = Description(NAME, Accuracy.GPU, ERROR_PERCENT, RATE_HZ, includes, averaging_s=averaging_s)
        self._uuid = pynvml.nvmlDeviceGetUUID(gpu)
        self._gpu: Any = None
        self._opened = ExitStack()

    def open(self) -> None:
        pynvml.nvmlInit()
        self._opened.callback(_shut_down)
        self._gpu = pynvml.nvmlDeviceGetHandleByUUID(self._uuid)

    def close(self) -> None:
        self._opened.close()


class _EnergySensor(_Sensor):
    def read(self) -> tuple[int, ...]:
        return (pynvml.nvmlDeviceGetTotalEnergyConsumption(self._gpu) * _UJ_PER_MJ,)


class _PowerSensor(_Sensor):
    def read(self) -> float:
        return float(pynvml.nvmlDeviceGetPowerUsage(self._gpu))


class ProcessorAndGpu(Passive):
    """The sum of the processor's meter and the GPU's, which misses the work of neither trainer."""

    def __init__(self, processor: Meter, gpu: Meter) -> None:
        self._processor = processor
        self._gpu = gpu
        self._opened = ExitStack()
        self.description = replace(
            gpu.description,
            name=f"{processor.description.name}+{NAME}",
            includes=f"{gpu.description.includes}, {processor.description.includes}",
            covers_gpu=True,
        )

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.enter_context(self._processor)
            stack.enter_context(self._gpu)
            self._opened = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._opened.close()

    def read(self) -> Reading:
        gpu = self._gpu.read()
        processor = self._processor.read()
        return Reading(gpu.total_mj + processor.total_mj, gpu.holes + processor.holes, gpu.at_s)
