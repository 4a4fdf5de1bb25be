"""The result of a measurement, in memory and as JSON. `schema.json` beside this file describes every value."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Final

from bitfleet.common.files.formats import JSON
from bitfleet.edge.measure.conditions import Conditions
from bitfleet.edge.measure.meters.base import Description
from bitfleet.edge.measure.per_call import Baseline, CallEnergy, Latency, WarmUp
from bitfleet.edge.measure.plain import ADDED_LATER, PlainError, from_plain
from bitfleet.edge.measure.quick import is_disturbed
from bitfleet.edge.measure.subject import Facts
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.costs.day import Day
from bitfleet.protocol.errors import ExpectedError
from bitfleet.protocol.wire.messages import EnergySource

SCHEMA: Final = "bitfleet/measure/1"
SCHEMA_FILE: Final = Path(__file__).with_name("schema.json")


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
    meter: Description | None = field(default=None, metadata=ADDED_LATER)
    baseline: Baseline | None = field(default=None, metadata=ADDED_LATER)
    """A step on the GPU is measured after the other subjects, with its own meter and idle power."""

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
    gpu_problems: tuple[str, ...] = field(default=(), metadata=ADDED_LATER)
    """Why a step on the GPU, or its energy, is missing."""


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
