"""The interface of energy meters, and the modelled meter that stands in if there is no sensor."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Protocol, Self

from bitfleet.edge.measure.plain import ADDED_LATER
from bitfleet.protocol.wire.messages import EnergySource

_REGULATOR_GAIN: Final = 1.145
_UNREGULATED_MW: Final = 588.0
"""A fit of an external meter to the power chip of a Raspberry Pi 5 (github.com/jfikar/RPi5-power)."""


class MeterError(Exception):
    """A meter is missing or returned an impossible value. The message gives the details."""


class Absent(MeterError):
    """There is no such meter on this device; the message says where it was looked for."""


class Accuracy(StrEnum):
    """What a meter measures, which limits its accuracy."""

    RAIL = "rail"
    """The supply of the whole board, or the rails that make it up."""
    PACKAGE = "package"
    """Only the processor, from its built-in counter."""
    GPU = "gpu"
    """The GPU of a PC, from its driver. The processor is included only if the meter `covers_gpu`."""
    WALL = "wall"
    """The mains socket, including power supply losses."""
    MODEL = "model"
    """No sensor: CPU time multiplied by the board's power per busy core. Idle power is ignored."""


class Coverage(StrEnum):
    """How much of the board's power passes through a meter."""

    BOARD = "board"
    REGULATORS = "regulators"
    """Those of a Raspberry Pi 5, from which a published fit gives the whole board."""
    PART = "part"
    """An unknown share, such as a processor or a module."""

    def board_mj(self, metered_mj: float, seconds: float) -> float:
        """Return the energy of the whole board. For a `PART`, this is only a lower bound."""
        if self is Coverage.REGULATORS:
            return _REGULATOR_GAIN * metered_mj + _UNREGULATED_MW * seconds
        return metered_mj


@dataclass(frozen=True, slots=True)
class Description:
    """The properties of a meter. Error and rate are 0 for the modelled meter.

    `error_percent` is the error of one reading, from the data sheet or the source cited in the meter's module.
    `includes` says in words what the meter covers. One that does not declare its `coverage` counts as a part.
    `averaging_s` is the interval over which its chip averages, if the driver tells.
    `covers_gpu` says that it sees both the GPU and the processor, so that their energy can be compared.
    """

    name: str
    accuracy: Accuracy
    error_percent: float
    rate_hz: float
    includes: str
    coverage: Coverage = field(default=Coverage.PART, metadata=ADDED_LATER)
    averaging_s: float = field(default=0.0, metadata=ADDED_LATER)
    covers_gpu: bool = field(default=False, metadata=ADDED_LATER)

    @property
    def source(self) -> EnergySource:
        return EnergySource.MODELLED if self.accuracy is Accuracy.MODEL else EnergySource.MEASURED


@dataclass(frozen=True, slots=True)
class Reading:
    """Millijoules since the meter was opened, and the number of gaps for which the energy is unknown.

    `at_s` is the monotonic time of the sample, if the meter knows it. A meter that leaves out idle power cannot resolve
    spans shorter than `shortest_span_s`.
    """

    total_mj: float
    holes: int = 0
    at_s: float = field(default=0.0, compare=False)
    shortest_span_s: float = 0.0


class Meter(Protocol):
    """A context manager that keeps a running total of energy."""

    description: Description

    def __enter__(self) -> Self: ...

    def __exit__(self, *_: object) -> None: ...

    def read(self) -> Reading:
        """Return the current total. Thread-safe.

        Raises MeterError for a missing or impossible value. The next successful reading then has one more hole.
        """
        ...

    def note_work(self, modelled_mj: float) -> None:
        """Add the modelled energy of finished work. Only a meter without a sensor needs it."""
        ...


class Passive:
    """Default methods of a meter that has nothing to open or close, and does not need `note_work`."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def note_work(self, modelled_mj: float) -> None:
        """Does nothing."""


@dataclass(frozen=True, slots=True)
class Energy:
    """An amount of energy and its source. `note` explains why an existing meter could not measure it."""

    mj: float
    source: EnergySource
    note: str = ""


class Span:
    """Measures from its creation to `end`."""

    def __init__(self, meter: Meter) -> None:
        self._meter = meter
        self._before = _read(meter)

    def end(self, modelled_mj: float) -> Energy:
        """Return the energy used since the span began, or `modelled_mj` if the meter did not see all of it."""
        self._meter.note_work(modelled_mj)
        before = self._before
        after = _read(self._meter)
        if isinstance(before, Reading) and isinstance(after, Reading) and before.holes == after.holes:
            used_mj = after.total_mj - before.total_mj
            if before.shortest_span_s and (after.at_s - before.at_s < before.shortest_span_s or used_mj <= 0):
                return Energy(modelled_mj, EnergySource.MODELLED)
            return Energy(max(0.0, used_mj), self._meter.description.source)
        notes = [end for end in (before, after) if isinstance(end, str)]
        note = next(iter(notes), f"meter {self._meter.description.name} was interrupted")
        return Energy(modelled_mj, EnergySource.MODELLED, note)


def _read(meter: Meter) -> Reading | str:
    try:
        return meter.read()
    except MeterError as error:
        return str(error)


DESCRIPTION: Final = Description(
    "none", Accuracy.MODEL, 0.0, 0.0, "the processor time of inference and training, at what such a board draws for it"
)


class ModelledMeter(Passive):
    """The meter for devices without a sensor. It adds up the estimates given to `note_work`."""

    description = DESCRIPTION

    def __init__(self) -> None:
        self._total_mj = 0.0

    def read(self) -> Reading:
        return Reading(self._total_mj)

    def note_work(self, modelled_mj: float) -> None:
        self._total_mj += modelled_mj
