"""Gives all frames of a source one scale of brightness, if they have more than eight bits."""

import logging
from contextlib import suppress
from pathlib import Path

from PIL import Image

from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.brightness import is_deep, levels_for, to_eight_bits
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.architecture import Levels, covering_levels

log = logging.getLogger(__name__)


class Scale:
    """The levels that hold all frames so far. They are remembered in the file `memory`."""

    def __init__(self, memory: Path | None = None) -> None:
        self._memory = memory
        self._levels: Levels | None = None
        if memory is not None:
            with suppress(OSError, UnicodeError, Malformed):
                self._levels = Levels.parse(memory.read_text(encoding="ascii"))

    def to_rgb(self, frame: Image.Image) -> Image.Image:
        if not is_deep(frame):
            return frame
        levels = covering_levels([self._levels, levels_for(frame)])
        if levels != self._levels:
            self._widen(levels)
        rgb = to_eight_bits(frame, levels).convert("RGB")
        rgb.info = frame.info
        return rgb

    def _widen(self, levels: Levels | None) -> None:
        if self._levels is not None:
            log.warning(
                "the camera's scale of brightness has grown from %s to %s, so earlier pictures look too bright",
                self._levels,
                levels,
            )
        self._levels = levels
        if self._memory is not None:
            with suppress(OSError):  # the camera goes on answering with a full disk
                write_atomic(self._memory, str(levels).encode())
