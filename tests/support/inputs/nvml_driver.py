"""A stand-in for NVIDIA's driver, behind the functions of the real pynvml."""

from dataclasses import dataclass, field

import pynvml
import pytest


@dataclass
class Gpu:
    """`energy_mj` or `power_mw` is None if the GPU does not report it."""

    name: str = "NVIDIA H200"
    uuid: str = "GPU-8932f937-d72c"
    energy_mj: int | None = 5_000_000
    power_mw: int | None = 75_000
    error: int = pynvml.NVML_SUCCESS


@dataclass
class Driver:
    gpus: list[Gpu] = field(default_factory=lambda: [Gpu()])
    users: int = 0

    def install(self, monkeypatch: pytest.MonkeyPatch) -> "Driver":
        functions = {
            "nvmlInit": lambda: setattr(self, "users", self.users + 1),
            "nvmlShutdown": lambda: setattr(self, "users", self.users - 1),
            "nvmlDeviceGetCount": lambda: len(self.gpus),
            "nvmlDeviceGetHandleByIndex": lambda index: self._reach(self.gpus[index]),
            "nvmlDeviceGetHandleByUUID": lambda uuid: next(self._reach(gpu) for gpu in self.gpus if gpu.uuid == uuid),
            "nvmlDeviceGetName": lambda gpu: self._reach(gpu).name,
            "nvmlDeviceGetUUID": lambda gpu: self._reach(gpu).uuid,
            "nvmlDeviceGetTotalEnergyConsumption": lambda gpu: _supported(self._reach(gpu).energy_mj),
            "nvmlDeviceGetPowerUsage": lambda gpu: _supported(self._reach(gpu).power_mw),
        }
        for name, function in functions.items():
            monkeypatch.setattr(pynvml, name, function)
        monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
        monkeypatch.delenv("CUDA_DEVICE_ORDER", raising=False)
        return self

    def _reach(self, gpu: Gpu) -> Gpu:
        error = gpu.error if self.users else pynvml.NVML_ERROR_UNINITIALIZED
        if error:
            raise pynvml.NVMLError(error)
        return gpu


def _supported(value: int | None) -> int:
    if value is None:
        raise pynvml.NVMLError(pynvml.NVML_ERROR_NOT_SUPPORTED)
    return value
