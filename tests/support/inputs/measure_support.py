"""Synthetic measurement documents, for cases that real runs rarely produce: known noise, meters and history."""

import json
import time
from collections.abc import Sequence
from dataclasses import replace

from bitfleet.edge.measure.conditions import Conditions, Moment
from bitfleet.edge.measure.document import SCHEMA, SCHEMA_FILE, Document, Measured, Plan, Window
from bitfleet.edge.measure.meters.base import DESCRIPTION, Accuracy, Description, MeterError, Passive, Reading
from bitfleet.edge.measure.per_call import CallEnergy, Latency, WarmUp
from bitfleet.edge.measure.subject import Facts, Kind
from bitfleet.edge.system.stopwatch import Calls, repeat
from bitfleet.protocol.wire.messages import EnergySource

MOMENT = Moment(1500.0, 50.0, 0.1, None)
CONDITIONS = Conditions("Pi 4", "aarch64", "Linux 6", 4, 1, "performance", 0, {"python": "3.13"}, MOMENT, MOMENT)
FACTS = Facts(Kind.INFERENCE, "resnet18:width=0.0625,stem=3x3,input=1x32x32,classes=10", "W8A8", 1, "0" * 64, None, 0.5)
IDLE_MW = 2000.0
WORK_MW = 3000.0
SENSOR = Description("board", Accuracy.RAIL, 1.0, 200.0, "the whole board")


class BoardMeter(Passive):
    """A board that draws more during `run`, and shows it 0.3 s longer. Its clock moves a second with each reading."""

    description = SENSOR

    def __init__(self, *, is_broken: bool = False) -> None:
        self.is_busy = False
        self._is_broken = is_broken
        self._busy_until_s = 0.0
        self._last = Reading(0.0)

    def run(self, for_s: float, at_least: int) -> Calls:
        self.is_busy = True
        calls = repeat(lambda: time.sleep(0.01), for_s, at_least)
        self._busy_until_s = time.monotonic() + 0.3
        self.is_busy = False
        return calls

    def read(self) -> Reading:
        if self._is_broken:
            raise MeterError("meter board: no answer")
        mw = IDLE_MW + WORK_MW * (self.is_busy or time.monotonic() < self._busy_until_s)
        self._last = Reading(self._last.total_mj + mw, at_s=self._last.at_s + 1)
        return self._last


def measured(
    p50s_ms: Sequence[float], label: str = "W8A8, batch 1", cpu: Sequence[float] | None = None, **facts: object
) -> Measured:
    """Build a subject whose windows have these medians. CPU time defaults to the same values."""
    windows = tuple(
        Window(turn, 100, 1.0, p50_ms, cpu_ms, 50.0, EnergySource.MODELLED, "")
        for turn, (p50_ms, cpu_ms) in enumerate(zip(p50s_ms, p50s_ms if cpu is None else cpu, strict=True))
    )
    latency = Latency(500, p50s_ms[0], p50s_ms[0], None, p50s_ms[0], p50s_ms[0]) if len(p50s_ms) else None
    energy = CallEnergy(EnergySource.MODELLED, 0.5, 0.5, 0.5, 0.5, "")
    return Measured(label, replace(FACTS, **facts), 1.0, 1.0, WarmUp(9, 1.0, steady=True), latency, energy, windows)


def document(*subjects: Measured, yardstick_ms: Sequence[float] = (), **changes: object) -> Document:
    """Build a run from these subjects."""
    made = Document(
        SCHEMA, "2026-01-01T00:00:00+00:00", True, Plan(), CONDITIONS, DESCRIPTION, None, tuple(yardstick_ms), subjects
    )
    return replace(made, **changes)


def closed_schema() -> dict:
    """The schema of `measure --json`, made to reject the keys that it does not describe."""

    def closed(node: dict) -> dict:
        return {"additionalProperties": False} | node if "properties" in node else node

    return json.loads(SCHEMA_FILE.read_bytes(), object_hook=closed)
