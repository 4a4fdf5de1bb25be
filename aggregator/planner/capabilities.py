"""What a device can run and train, from its birth message."""

from collections.abc import Iterable
from functools import lru_cache
from math import prod
from typing import Any, Final

from bitfleet.aggregator.planner.inputs import DeviceState, JobSettings
from bitfleet.protocol import networks
from bitfleet.protocol.costs.training_memory import AGENT_BYTES, ENGINE, TORCH_MEMORY_BYTES, peak_bytes
from bitfleet.protocol.model import rungs
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import FP32, Precision

PICTURE_SHARE: Final = 4
"""A device loads pictures into at most a quarter of its memory."""
MAX_RETRY_S: Final = 24 * 3600.0
"""The longest pause that a device can request. It also limits the effect of a clock that jumps back."""


def rests(retry_at: Any, now: float) -> Any:
    """Whether a device's requested pause is still running. `retry_at` may be a time or a column."""
    return (retry_at > now) & (retry_at <= now + MAX_RETRY_S)


def why_classifier(job: JobSettings, device: DeviceState) -> str:
    """Say why a device trains only the classifier. Empty if it trains more or nothing."""
    info = device.info_or_blank
    if not info.trains_classifier or not info.samples:
        return ""
    if not info.trains:
        return "it has neither compiled kernels nor PyTorch"
    memory_bytes = info.memory_bytes
    if ENGINE not in info.codecs:
        return (
            f"{memory_bytes >> 20} MB of memory is too little for PyTorch" if memory_bytes < TORCH_MEMORY_BYTES else ""
        )
    if job.rungs:  # the memory that fine-tuning needs depends on the rung
        return ""
    return lacks_memory(device, job.network, job.precisions, job.method, job.batch)


def lacks_memory(
    device: DeviceState, network: Architecture, precisions: tuple[Precision, ...], method: str, batch: int
) -> str:
    """Say how much memory the engine needs for a task. Empty if the device has enough."""
    samples = device.info.samples
    memory_bytes = device.info.memory_bytes
    needed_bytes = _training_bytes(network.spec, precisions, method, min(batch, samples))
    needed_bytes += min(samples * prod(network.input_shape), memory_bytes // PICTURE_SHARE)
    too_little = f"{memory_bytes >> 20} MB of memory is too little; training needs {needed_bytes >> 20} MB"
    return too_little if memory_bytes < needed_bytes else ""


@lru_cache(maxsize=256)
def _training_bytes(architecture: str, precisions: tuple[Precision, ...], method: str, batch: int) -> int:
    parsed = Method.parse(method)
    trained = (FP32,) if parsed.base == "fp32" else precisions
    return AGENT_BYTES + peak_bytes(networks.parse(architecture), trained, parsed, batch)


def trains_everything(job: JobSettings, device: DeviceState) -> bool:
    return device.info.trains and not why_classifier(job, device)


def runnable(device: DeviceState, precisions: Iterable[Precision]) -> list[Precision]:
    known = (each for each in precisions if knows_rungs(device) or not isinstance(each, rungs.Resized))
    return [each for each in known if str(rungs.precision_of(each)) in device.info.precisions]


def knows_rungs(device: DeviceState) -> bool:
    return rungs.CAPABILITY in device.info.codecs


def knows_network(job: JobSettings, device: DeviceState) -> bool:
    lacks_layout = job.needs_layout and not knows_rungs(device)
    return knows_family(device, job.architecture) and not lacks_layout


def knows_family(device: DeviceState, spec: str) -> bool:
    family = spec.partition(":")[0]
    return family not in rungs.LISTED_FAMILIES or family in device.info.codecs
