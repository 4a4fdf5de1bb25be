"""The subjects of a measurement, inference and training steps, which are loaded once and then called repeatedly."""

import json
import re
import sys
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import StrEnum
from hashlib import sha256
from itertools import cycle
from pathlib import Path
from queue import Empty
from typing import Any, Final, NamedTuple, Protocol, Self

import numpy as np
import numpy.typing as npt

from bitfleet.edge.inference.models import read_models
from bitfleet.edge.inference.providers import ProviderFailed
from bitfleet.edge.inference.session import (
    INPUT_NAME,
    OUTPUT_NAME,
    ModelRefused,
    Opener,
    Pictures,
    fixed_batch,
    identify,
    metadata,
    session_at,
    session_of,
)
from bitfleet.edge.measure.pictures import batches_of, pictures_or_noise
from bitfleet.edge.measure.plain import ADDED_LATER
from bitfleet.edge.measure.trial import Trial
from bitfleet.edge.system.gpu import gpu_python
from bitfleet.edge.system.stopwatch import MS_PER_S, NS_PER_MS, Calls, repeat
from bitfleet.edge.training.process import TRAINABLE, TrainerChild
from bitfleet.edge.training.task import TrainerError
from bitfleet.protocol import networks
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.costs.energy import inference_energy, training_energy_mj
from bitfleet.protocol.errors import ExpectedError, ProtocolError
from bitfleet.protocol.model.architecture import Architecture, Shape
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.operators.provenance import FOREIGN, has_changed_graph

PATIENCE_S: Final = 600.0
"""Allowed on top of the window length. Small boards run out of memory before a single step takes this long."""
GPU: Final = "gpu"
"""The trainer on the GPU, as `edge.training.stepping` names it."""


class MeasureError(ExpectedError):
    """Something cannot be measured. The message gives the offending value and what was expected."""


class Kind(StrEnum):
    """What one call does."""

    INFERENCE = "inference"
    """One batch through a model file in ONNX Runtime."""
    TRAINING = "training"
    """One step of the trainer: forward, backward, optimizer."""


@dataclass(frozen=True, slots=True)
class Facts:
    """The description of a subject.

    `modelled_mj` is the energy per call on a 45 nm reference chip (`protocol.costs.energy`), not on this device.
    `rung` is the name in the ladder, if one was measured.
    """

    kind: Kind
    architecture: str
    precision: str
    batch: int
    digest: str
    accuracy: float | None
    modelled_mj: float
    provider: str = field(default=CPU, metadata=ADDED_LATER)
    agreement: float | None = field(default=None, metadata=ADDED_LATER)
    file: str = field(default="", metadata=ADDED_LATER)
    rung: str = field(default="", metadata=ADDED_LATER)
    in_use: bool = field(default=False, metadata=ADDED_LATER)

    @property
    def is_gpu_step(self) -> bool:
        return self.kind is Kind.TRAINING and self.provider != CPU

    @property
    def network(self) -> str:
        """The network's title or family; nothing for another program's model."""
        if pretrained := networks.pretrained_of(self.architecture):
            return pretrained.title
        return "" if self.architecture.startswith(FOREIGN) else self.architecture.partition(":")[0]

    @property
    def label(self) -> str:
        """The name shown in tables, for example `W8A8, batch 1` or `training fp32, batch 32`."""
        training = "training " if self.kind is Kind.TRAINING else ""
        where = "" if self.provider == CPU else f" on {self.provider}"
        return f"{training}{self.precision}{where}, batch {self.batch}"

    @property
    def input_shape(self) -> Shape:
        """(C, H, W), or nothing if the architecture does not state it."""
        found = re.search(r"input=(\d+)x(\d+)x(\d+)", self.architecture)
        return tuple(map(int, found.groups())) if found else ()

    @property
    def pixels(self) -> str:
        """The width of the input, or nothing."""
        return str(self.input_shape[-1]) if self.input_shape else ""

    @property
    def label_with_size(self) -> str:
        """The label with the name of a rung, for example `W4A4@96, batch 1`."""
        return replace(self, precision=f"{self.precision}@{self.pixels}").label


class Subject(Protocol):
    """A context manager that loads the subject on entry and sets `load_ms` and `first_call_ms`."""

    facts: Facts
    load_ms: float
    first_call_ms: float

    def __enter__(self) -> Self: ...

    def __exit__(self, *_: object) -> None: ...

    def run(self, for_s: float, at_least: int) -> Calls:
        """Call for `for_s` seconds, and at least `at_least` times. Raises MeasureError if it fails."""
        ...


class InProcess:
    """The part of a subject that repeats a call in this process. The subject sets `_call` on entry."""

    _threads: int
    _call: Callable[[], object] | None = None

    def __exit__(self, *_: object) -> None:
        self._call = None

    def run(self, for_s: float, at_least: int) -> Calls:
        assert self._call is not None, "a subject runs inside its block"
        return repeat(self._call, for_s, at_least, self._threads)


class ModelFile(InProcess):
    """Inference of one batch with a model file, using the same session options as the agent's runtime.

    It runs on a few of `pictures`, or on noise if there are none.

    Raises MeasureError if it is not a model, or its metadata is incomplete.
    """

    def __init__(
        self,
        data: bytes,
        name: str,
        batch: int,
        threads: int = 1,
        pictures: Path | None = None,
        opener: Opener = session_of,
    ) -> None:
        self.data = data
        self._name = name
        self._threads = threads
        self._opener = opener
        session = self._session()
        network, precision, accuracy = _identify(session, name)
        if (fixed := fixed_batch(session)) not in {None, batch}:
            raise MeasureError(f"model {name}: it takes only batches of {fixed}: give --batch {fixed}")
        modelled_mj = batch * inference_energy(network, precision).total_mj
        digest = sha256(data).hexdigest()
        self.facts = Facts(
            Kind.INFERENCE, network.spec, str(precision), batch, digest, accuracy, modelled_mj, file=name
        )
        self.load_ms = self.first_call_ms = 0.0
        self._batches = cycle(batches_of(pictures_or_noise(network.input_shape, pictures), batch))

    def __enter__(self) -> Self:
        began_ns = time.perf_counter_ns()
        session = self._session()
        self.load_ms = (time.perf_counter_ns() - began_ns) / NS_PER_MS
        self._call = lambda: session.run([OUTPUT_NAME], {INPUT_NAME: next(self._batches)})
        self.first_call_ms = self.run(0, 1).p50_ms
        return self

    def _session(self) -> Any:
        try:
            return self._opener(self.data, self._threads)
        except ModelRefused as error:
            raise MeasureError(f"model {self._name}: {error}") from error


def models_in(path: Path, precisions: Collection[str] = ()) -> list[tuple[str, bytes]]:
    """Name and bytes of every model in a file (`read_models`). Raises MeasureError if it cannot be read."""
    try:
        return list(read_models(path, precisions))
    except OSError as error:
        raise MeasureError(f"model {path}: {error.strerror}; expected a file that bitfleet wrote") from error
    except ProtocolError as error:
        raise MeasureError(f"model {path}: {error}") from error


def _stated_accuracy(values: Mapping[str, str]) -> float | None:
    """Return the figure that the file's card shows. Raises ValueError."""
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        return float(json.loads(values["learned_accuracy"])["value"])
    accuracy = values.get("fleet_accuracy", values.get("accuracy"))
    return None if accuracy is None else float(accuracy)


def _identify(session: Any, name: str) -> tuple[Architecture, Precision, float | None]:
    values = metadata(session)
    try:
        return *identify(values), _stated_accuracy(values)
    except ModelRefused as error:
        raise MeasureError(f"model {name}: {error}") from error
    except ValueError as error:
        raise MeasureError(f"model {name}: its metadata: {error}") from error


class TrainingStep:
    """One training step, run in a child process like the agent's trainer. `trainer` is `CPU` or `GPU`.

    Raises MeasureError if the network is unknown or cannot be trained at that precision.
    """

    def __init__(self, architecture: str, precision: str, batch: int, threads: int = 1, trainer: str = CPU) -> None:
        try:
            network = networks.parse(architecture)
        except ProtocolError as error:
            raise MeasureError(f"--train {architecture}: {error}") from error
        if precision not in TRAINABLE:
            raise MeasureError(f"training at precision {precision!r}: expected one of {', '.join(TRAINABLE)}")
        modelled_mj = training_energy_mj(network, samples=batch)
        self.facts = Facts(Kind.TRAINING, network.spec, precision, batch, "", None, modelled_mj, provider=trainer)
        self.load_ms = self.first_call_ms = 0.0
        self._threads = threads
        self._child: TrainerChild | None = None

    def __enter__(self) -> Self:
        began_ns = time.perf_counter_ns()
        facts = self.facts
        options = {"threads": self._threads, "nice": 0}
        python = gpu_python() if facts.is_gpu_step else sys.executable
        trainer = {"trainer": facts.provider} if facts.is_gpu_step else {}
        try:
            self._child = TrainerChild("bitfleet.edge.training.stepping", options, python=python)
        except (TrainerError, OSError) as error:
            raise MeasureError(f"{facts.label}: {error}") from error
        try:
            self._ask(architecture=facts.architecture, precision=facts.precision, batch=facts.batch, **trainer)
            self.load_ms = (time.perf_counter_ns() - began_ns) / NS_PER_MS
            self.first_call_ms = self.run(0, 1).p50_ms
        except BaseException:
            self._child.stop()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if self._child is not None:
            self._child.stop()

    def run(self, for_s: float, at_least: int) -> Calls:
        return Calls.from_plain(self._ask(for_s=for_s, at_least=at_least))

    def _ask(self, **request: Any) -> dict[str, Any]:
        assert self._child is not None, "a subject runs inside its block"
        try:
            self._child.send(json.dumps(request))
            answer = self._child.answer(PATIENCE_S + request.get("for_s", 0))
        except TrainerError as error:
            raise MeasureError(f"{self.facts.label}: {error}") from error
        except Empty:
            raise MeasureError(f"{self.facts.label}: no response within {PATIENCE_S:g} s") from None
        if answer["event"] == "error":
            raise MeasureError(f"{self.facts.label}: {answer['message']}")
        return answer


class OnProvider:
    """A `Subject` for a trial that has begun, which took from `began_s` until now."""

    def __init__(self, trial: Trial, facts: Facts, began_s: float) -> None:
        self._trial = trial
        self.facts = facts
        self.load_ms = (time.monotonic() - began_s) * MS_PER_S
        self.first_call_ms = 0.0

    def __enter__(self) -> Self:
        self.first_call_ms = self.run(0, 1).p50_ms
        return self

    def __exit__(self, *_: object) -> None:
        self._trial.close()

    def run(self, for_s: float, at_least: int) -> Calls:
        try:
            return self._trial.run(for_s, at_least)
        except ProviderFailed as error:
            raise MeasureError(f"{self.facts.label}: {error}") from error


# --- Other programs' models ---
# Only their time and energy are of interest, so pictures are scaled to the range of their type but not normalized.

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
