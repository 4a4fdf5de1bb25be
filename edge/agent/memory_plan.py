"""How the agent, its trainer, its other work and a camera share the device's memory."""

import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import prod
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.common.memory import usable_memory_bytes
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.temporary import remove_abandoned, temporary_folder
from bitfleet.edge.system.cores import usable_cores
from bitfleet.protocol import networks
from bitfleet.protocol.costs.training_memory import AGENT_BYTES, PROCESS_BYTES, peak_bytes
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import parse_several
from bitfleet.protocol.wire.messages import Offer

# --- Files that only pass between the agent and its trainer ---
# They stay in memory if they fit, which spares the SD card.

SHARED_MEMORY: Final = Path("/dev/shm")  # noqa: S108 (each use creates a private folder in it)
FREE_FACTOR: Final = 2
"""The files take at most half of the free space, because other programs use it too."""


def _fit_in_memory(file_bytes: int, trainer_bytes: int) -> bool:
    return AGENT_BYTES + trainer_bytes + file_bytes <= usable_memory_bytes()


@contextmanager
def transient_folder(fallback: Path, file_bytes: int, trainer_bytes: int = 0) -> Iterator[Path]:
    """Yield a temporary folder in memory, or `fallback` if the files would not fit beside the trainer."""
    with ExitStack() as stack:
        folder = fallback
        with suppress(OSError):  # macOS has no such file system
            remove_abandoned(SHARED_MEMORY)  # a killed agent's files would count as used space
            has_space = FREE_FACTOR * file_bytes <= shutil.disk_usage(SHARED_MEMORY).free
            if has_space and _fit_in_memory(file_bytes, trainer_bytes):
                folder = stack.enter_context(temporary_folder(SHARED_MEMORY))
        yield folder


CAMERA_BYTES: Final = 96 << 20
"""A camera's process, without the libraries that it shares with the agent."""
PICTURE_BYTES: Final = 16 << 20
"""What a thread needs to decode a photograph and compute its features."""


def agent_memory_bytes(config: Config) -> int:
    """Return the memory for the agent and its children. A camera is a service of its own on the same machine."""
    return usable_memory_bytes(reserved_bytes=CAMERA_BYTES if config.camera else 0)


def trainer_bytes(offer: Offer, pictures: int) -> int:
    """Predict the peak memory of the process that trains for an offer."""
    network = networks.parse(offer.architecture)
    engine_bytes = peak_bytes(network, parse_several(offer.precision), Method.parse(offer.method), offer.batch)
    return engine_bytes + pictures * prod(network.input_shape)


def weight_files_bytes(offer: Offer) -> int:
    """The base model and the result are each at most as large as the network in floats."""
    return 2 * _float_weights_bytes(offer)


def paused_trainer_limit_bytes(config: Config, offer: Offer, pictures: int) -> int | None:
    """Return how much memory the trainer may keep while the agent does other work, or None if it may keep all."""
    needed_bytes = trainer_bytes(offer, pictures)
    left_bytes = agent_memory_bytes(config) - AGENT_BYTES - _other_work_bytes(config, offer)
    if _fit_in_memory(weight_files_bytes(offer), needed_bytes):
        left_bytes -= weight_files_bytes(offer)
    return None if needed_bytes <= left_bytes else max(0, left_bytes)


def _other_work_bytes(config: Config, offer: Offer) -> int:
    """The process that computes features needs the most, when it loads a model. Installing or timing one needs less."""
    threads = config.trainer_threads or config.threads or usable_cores()
    return PROCESS_BYTES + _float_weights_bytes(offer) + threads * PICTURE_BYTES


def _float_weights_bytes(offer: Offer) -> int:
    return np.float32().nbytes * networks.parse(offer.architecture).parameters
