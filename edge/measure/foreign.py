"""Any ONNX image classifier as a subject of measurements, so that it can be compared with bitfleet's models.

Only its time and energy are of interest, so pictures are scaled to the range of its type but not normalized.
"""

import re
import time
from hashlib import sha256
from itertools import cycle
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from bitfleet.edge.inference.session import ModelRefused, Pictures, fixed_batch, session_at
from bitfleet.edge.measure.pictures import batches_of, pictures_or_noise
from bitfleet.edge.measure.subject import Facts, InProcess, Kind, MeasureError
from bitfleet.edge.system.stopwatch import NS_PER_MS
from bitfleet.protocol.model.architecture import Shape
from bitfleet.protocol.operators.provenance import FOREIGN, has_changed_graph

USUAL_PIXELS: Final = 224
"""The width and height for a model that takes any."""
CHANNELS: Final = (1, 3)
TYPES: Final[dict[str, type[np.generic]]] = {
    "tensor(float)": np.float32,
    "tensor(float16)": np.float16,
    "tensor(double)": np.float64,
    "tensor(uint8)": np.uint8,
    "tensor(int8)": np.int8,
}


def is_foreign(model: bytes) -> bool:
    """A file for an accelerator counts as foreign, because it has another input than the exact one."""
    return b"bitfleet.architecture" not in model or b"bitfleet.target" in model or has_changed_graph(model)


class ForeignFile(InProcess):
    """Inference of one batch on the CPU, with the session options of bitfleet's own models.

    `size` is the width and height for an input that leaves them free.

    Raises MeasureError if it is not a model, or does not take one batch of pictures.
    """

    def __init__(
        self,
        path: Path,
        batch: int,
        threads: int = 1,
        pictures: Path | None = None,
        size: tuple[int, int] | None = None,
    ) -> None:
        self._path = path
        self._threads = threads
        self._input = self._only_input(batch)
        shape, has_channels_last = self._layout(*size or (USUAL_PIXELS, USUAL_PIXELS))
        batches = batches_of(pictures_or_noise(shape, pictures), batch)
        kind = TYPES[self._input.type]
        self._batches = cycle([_converted(each, kind, channels_last=has_channels_last) for each in batches])
        architecture = f"{FOREIGN}input={'x'.join(map(str, shape))}"
        name = re.sub(r"[^\w.-]", "-", path.name)  # it goes into Markdown
        digest = sha256(path.read_bytes()).hexdigest()
        self.facts = Facts(Kind.INFERENCE, architecture, name, batch, digest, None, 0.0, file=path.name)
        self.load_ms = self.first_call_ms = 0.0

    def __enter__(self) -> Self:
        began_ns = time.perf_counter_ns()
        session = self._session()
        self.load_ms = (time.perf_counter_ns() - began_ns) / NS_PER_MS
        self._call = lambda: session.run(None, {self._input.name: next(self._batches)})
        try:
            self.first_call_ms = self.run(0, 1).p50_ms
        except Exception as error:  # ONNX Runtime's exceptions have no common base class
            reason = str(error).strip().partition("\n")[0]
            raise self._error(f"it fails on pictures of {self.facts.pixels} pixels: {reason}") from error
        return self

    def _session(self) -> Any:
        try:
            return session_at(self._path, self._threads)
        except ModelRefused as error:
            raise self._error(str(error)) from error

    def _only_input(self, batch: int) -> "_Input":
        session = self._session()
        inputs = [_Input(each.name, each.type, tuple(each.shape)) for each in session.get_inputs()]
        if len(inputs) != 1 or inputs[0].type not in TYPES or len(inputs[0].shape) != 4:
            found = ", ".join(map(str, inputs)) or "nothing"
            raise self._error(f"it takes {found}: expected one input, of pictures [N, C, H, W] or [N, H, W, C]")
        fixed = fixed_batch(session) or batch
        if fixed != batch:
            raise self._error(f"it takes only batches of {fixed}: give --batch {fixed}")
        return inputs[0]

    def _layout(self, width: int, height: int) -> tuple[Shape, bool]:
        """Return the shape (C, H, W) of a picture, and whether the model takes the channels last."""
        _, first, middle, last = self._input.shape
        if first not in CHANNELS and last in CHANNELS:
            return (last, _size(first, height), _size(middle, width)), True
        if (channels := _size(first, 3)) not in CHANNELS:
            raise self._error(f"it takes {self._input}: expected pictures with 1 or 3 channels")
        return (channels, _size(middle, height), _size(last, width)), False

    def _error(self, problem: str) -> MeasureError:
        return MeasureError(f"model {self._path.name}: {problem}")


class _Input(NamedTuple):
    """A free size in `shape` is a name or None."""

    name: str
    type: str
    shape: tuple[Any, ...]

    def __str__(self) -> str:
        return f"{self.name} {self.type}{list(self.shape)}"


def _size(declared: object, if_free: int) -> int:
    return declared if isinstance(declared, int) and declared > 0 else if_free


def _converted(pictures_NCHW: Pictures, kind: type[np.generic], *, channels_last: bool) -> npt.NDArray[Any]:
    values = pictures_NCHW.transpose(0, 2, 3, 1) if channels_last else pictures_NCHW
    if kind is np.int8:
        return np.ascontiguousarray(values.astype(np.int16) - 128, kind)
    return np.ascontiguousarray(values if kind is np.uint8 else values / 255, kind)
