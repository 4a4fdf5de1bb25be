"""The result of a measurement, in memory and as JSON. `schema.json` beside this file describes every value."""

import json
from dataclasses import asdict, dataclass, field, fields, is_dataclass
from enum import StrEnum
from math import isfinite
from pathlib import Path
from statistics import fmean
from types import NoneType, UnionType
from typing import Any, Final, TypeVar, get_args, get_origin, get_type_hints

from bitfleet.common.files.formats import JSON
from bitfleet.edge.measure.conditions import Conditions
from bitfleet.edge.measure.meters.base import ADDED_LATER, Description
from bitfleet.edge.measure.per_call import Baseline, CallEnergy, Latency, WarmUp
from bitfleet.edge.measure.quick import is_disturbed
from bitfleet.edge.measure.subject import Facts
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.costs.day import Day
from bitfleet.protocol.errors import ExpectedError
from bitfleet.protocol.wire.messages import EnergySource

SCHEMA: Final = "bitfleet/measure/1"
SCHEMA_FILE: Final = Path(__file__).with_name("schema.json")
T = TypeVar("T")


class DocumentError(ExpectedError, ValueError):
    """A file is not a valid measurement. The message gives the file, the field, its value and what was expected."""


@dataclass(frozen=True, slots=True)
class Plan:
    """Settings of a measurement."""

    windows: int = 10
    window_s: float = 3.0
    warm_up_s: float = 20.0
    baseline_s: float = 60.0
    threads: int = 1
    seed: int = 0

    def __post_init__(self) -> None:
        bounds = {
            "windows": (self.windows, 1, 10_000),
            "seconds": (self.window_s, 0.01, 3600),
            "threads": (self.threads, 1, 1024),
        }
        for name, (value, low, high) in bounds.items():
            if not low <= value <= high:
                raise DocumentError(f"--{name} {value}: expected {low} to {high}")


@dataclass(frozen=True, slots=True)
class Window:
    """One subject's window in one turn. `rejected` gives the reason if it is excluded."""

    turn: int
    calls: int
    wall_s: float
    p50_ms: float
    cpu_p50_ms: float
    gross_mj: float
    source: EnergySource
    rejected: str
    waited: float = field(default=0.0, metadata=ADDED_LATER)

    def __post_init__(self) -> None:
        for name in ("p50_ms", "cpu_p50_ms"):
            if getattr(self, name) < 0:
                raise DocumentError(f"{name} {getattr(self, name)}: expected no time below 0")


@dataclass(frozen=True, slots=True)
class Measured:
    """The measurement of one subject. Latency and energy cover all valid windows, and are None if there are none.

    If most windows were throttled, those are the valid ones, and `throttled` gives the reason.
    """

    label: str
    facts: Facts
    load_ms: float
    first_call_ms: float
    warm_up: WarmUp
    latency: Latency | None
    energy: CallEnergy | None
    windows: tuple[Window, ...]
    throttled: str = field(default="", metadata=ADDED_LATER)
    after_pause_ms: float | None = field(default=None, metadata=ADDED_LATER)
    peak_bytes: int | None = field(default=None, metadata=ADDED_LATER)
    reading_ms: float | None = field(default=None, metadata=ADDED_LATER)
    day: Day | None = field(default=None, metadata=ADDED_LATER)
    """The device's whole day with this model. Only the rows of a ladder have one."""

    @property
    def marked_label(self) -> str:
        return f"{self.label} (throttled)" if self.throttled else self.label

    @property
    def counted(self) -> tuple[Window, ...]:
        return tuple(window for window in self.windows if not window.rejected)

    @property
    def waited(self) -> float:
        """The share of the time spent waiting for a core. Measurements of earlier releases have only medians."""
        if self.latency is None or not self.latency.p50_ms or self.facts.provider != CPU:
            return 0.0
        of_medians = 1 - self.latency.cpu_p50_ms / self.latency.p50_ms
        return max(of_medians, fmean([window.waited for window in self.counted] or [0.0]))

    @property
    def is_disturbed(self) -> bool:
        return is_disturbed(self.waited)


@dataclass(frozen=True, slots=True)
class Limits:
    """What chooses a rung."""

    pictures_per_day: int
    budget_j: float | None
    """What the total of a row's day may be."""
    max_latency_ms: float | None
    smallest_budget: str = field(default="", metadata=ADDED_LATER)
    """What the device's aggregator advises; empty without a fleet."""


@dataclass(frozen=True, slots=True)
class Document:
    """A measurement. The first subject is what the others are compared with. Only a ladder has `limits`."""

    schema: str
    when: str
    complete: bool
    plan: Plan
    conditions: Conditions
    meter: Description
    baseline: Baseline | None
    yardstick_ms: tuple[float, ...]
    subjects: tuple[Measured, ...]
    limits: Limits | None = field(default=None, metadata=ADDED_LATER)


def write_document(path: Path, document: Document) -> None:
    from bitfleet.common.files.outputs import write_output  # noqa: PLC0415 (a running agent writes none)

    write_output(path, json.dumps(asdict(document), indent=1, ensure_ascii=False).encode() + b"\n", JSON)


def read_document(path: Path) -> Document:
    """Read a document. Raises DocumentError if it is missing, not JSON, of another schema, or has a wrong value."""
    try:
        plain = json.loads(path.read_bytes())
    except OSError as error:
        raise DocumentError(f"{path}: {error.strerror}; expected a file that measure --json wrote") from error
    except ValueError as error:
        raise DocumentError(f"{path}: no JSON ({error}); expected a file that measure --json wrote") from error
    schema = plain.get("schema") if isinstance(plain, dict) else None
    if schema != SCHEMA:
        raise DocumentError(f"{path}: schema {schema!r}, expected {SCHEMA!r}")
    _convert_old_budget(plain.get("limits"))
    try:
        return from_plain(Document, plain)
    except PlainError as error:
        raise DocumentError(f"{path}: {error}") from error


def _convert_old_budget(limits: object) -> None:
    """In documents without `budget_j`, a day is only the network, and `j_per_day` is its limit."""
    if isinstance(limits, dict) and "j_per_day" in limits:
        limits.setdefault("budget_j", limits["j_per_day"])


class PlainError(ValueError):
    """A value has the wrong type. The message gives the field, its value and what was expected."""


def from_plain(kind: type[T], value: Any) -> T:
    """Build a dataclass from a JSON object, using its annotations. The inverse is `dataclasses.asdict`.

    Unknown keys are ignored, since a later version may have more. Raises PlainError.
    """
    return _convert(kind, value, "document")


def _convert(kind: Any, value: Any, where: str) -> Any:
    """Convert a value to its annotated type: an optional, a uniform tuple, a string-keyed dict or a single value."""
    origin = get_origin(kind)
    inner = get_args(kind)
    if origin is UnionType:
        return None if value is None and NoneType in inner else _convert(inner[0], value, where)
    if origin is tuple:
        return tuple(_convert(inner[0], item, f"{where}[{n}]") for n, item in enumerate(_expect(list, value, where)))
    if origin is dict:
        return {key: _convert(inner[1], item, f"{where}.{key}") for key, item in _expect(dict, value, where).items()}
    return _single(kind, value, where)


def _single(kind: Any, value: Any, where: str) -> Any:
    if is_dataclass(kind):
        return _dataclass(kind, _expect(dict, value, where), where)
    if kind is float:
        return _finite(_expect((int, float), value, where), where)
    if issubclass(kind, StrEnum):
        return _member(kind, value, where)
    return _expect(kind, value, where)


def _dataclass(kind: Any, value: dict[str, Any], where: str) -> Any:
    hints = get_type_hints(kind)
    names = [each.name for each in fields(kind) if each.name in value or each.metadata != ADDED_LATER]
    for name in names:
        if name not in value:
            raise PlainError(f"{where} has no {name!r}: expected {', '.join(names)}")
    try:
        return kind(**{name: _convert(hints[name], value[name], f"{where}.{name}") for name in names})
    except PlainError:
        raise
    except ValueError as error:  # a dataclass checks its own bounds
        raise PlainError(f"{where}: {error}") from error


def _member(kind: type[StrEnum], value: Any, where: str) -> StrEnum:
    try:
        return kind(value)
    except ValueError as error:
        raise PlainError(f"{where} is {value!r}: expected one of {', '.join(kind)}") from error


def _finite(value: float, where: str) -> float:
    """Reject NaN and Infinity, which are not JSON but which Python's parser accepts."""
    if not isfinite(value):
        raise PlainError(f"{where} is {value}: expected a finite number")
    return float(value)


def _expect(kind: type | tuple[type, ...], value: Any, where: str) -> Any:
    """Return `value` if it has this type. A bool does not count as a number."""
    if not isinstance(value, kind) or (isinstance(value, bool) and kind is not bool):
        kinds = kind if isinstance(kind, tuple) else (kind,)
        expected = " or ".join(each.__name__ for each in kinds)
        raise PlainError(f"{where} is {str(value)[:60]!r}: expected {expected}")
    return value
