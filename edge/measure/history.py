"""The device's measurement history. Plausible results are included in the birth message.

A result that differs from the history by a factor of ten is flagged and ignored, because another program may have used
the CPU or a meter may have failed. It is accepted if the user confirms it, or if a second measurement agrees, which
means that the board has changed.

The history is separate from the journal, which a running agent owns. `bitfleet measure` writes the history, and
the agent only reads it. Users cannot replace files in the state folder, so it is written in place. A power cut at that
moment loses the history, which a new measurement restores.
"""

import json
import os
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from datetime import datetime
from pathlib import Path
from statistics import median
from typing import Final

from bitfleet.common.os_errors import naming
from bitfleet.edge.inference.kernel_choice import describe_machine
from bitfleet.edge.measure.plain import ADDED_LATER, from_plain
from bitfleet.edge.storage import permissions
from bitfleet.edge.storage.permissions import HISTORY_FILE
from bitfleet.protocol.costs.cost_model import at_any_size
from bitfleet.protocol.costs.picture_price import scale_timing
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.wire.messages import Cost, EnergySource
from bitfleet.protocol.wire.schema import to_map

SCHEMA: Final = "bitfleet/measured/1"
IMPLAUSIBLE: Final = 10.0
"""A deviation by this factor is more than clock rate or other programs can explain."""
AGREES: Final = 2.0
"""Two measurements within this factor confirm each other."""
KEPT: Final = 200
"""The number of entries kept. They take a few kilobytes and cover years of manual measurements."""
MAX_BYTES: Final = 1 << 20
"""Ten times what the entries take. A longer file is damaged."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A single-picture measurement of one network at one precision. `flag` explains why it is ignored."""

    when: str
    architecture: str
    precision: str
    latency_ms: float
    energy_mj: float
    source: EnergySource
    flag: str = ""
    threads: int = field(default=1, metadata=ADDED_LATER)
    rung: str = field(default="", metadata=ADDED_LATER)
    machine: str = field(default="", metadata=ADDED_LATER)

    @property
    def cost(self) -> Cost:
        return Cost(self.rung or self.precision, self.latency_ms, self.energy_mj, self.source)


@dataclass(frozen=True, slots=True)
class _File:
    schema: str
    entries: tuple[Entry, ...]


def why_implausible(entry: Entry, past: Sequence[Entry]) -> str:
    """Explain why an entry is implausible given the history. Returns an empty string if it is plausible."""
    trusted = [old for old in past if _key(old) == _key(entry) and not old.flag]
    comparable = [old for old in trusted if old.source is entry.source is EnergySource.MEASURED]
    latency = _odd("latency", "ms", entry.latency_ms, [old.latency_ms for old in trusted])
    energy = _odd("energy", "mJ", entry.energy_mj, [old.energy_mj for old in comparable])
    return "; ".join(filter(None, (latency, energy)))


def confirmed(entry: Entry, past: Sequence[Entry]) -> bool:
    """Whether the last measurement of the same precision and network was flagged and agrees with this one."""
    same = [old for old in past if _key(old) == _key(entry)]
    return bool(same) and bool(same[-1].flag) and _agree(same[-1], entry)


def remember(state: Path, new: Iterable[Entry], *, believe: bool = False) -> list[Entry]:
    """Add the entries of one run to the history and return them, flagged if implausible.

    `new` must have at most one entry per network and precision. With `believe`, nothing is flagged.
    """
    made = []
    with naming(state / HISTORY_FILE), permissions.locked_for_writing(state, HISTORY_FILE) as file:
        stored = os.pread(file, MAX_BYTES, 0)
        past = _decode(stored)
        if past is None:
            with suppress(OSError), permissions.locked_for_writing(state, f"{HISTORY_FILE}.damaged") as copy:
                _overwrite(copy, stored)
            past = []
        for entry in new:
            reason = why_implausible(entry, past)
            if reason and not believe and not confirmed(entry, past):
                made.append(replace(entry, flag=reason))
                continue
            if reason:  # the board has changed, so its earlier figures no longer apply
                past = [old for old in past if _key(old) != _key(entry)]
            made.append(entry)
        plain = asdict(_File(SCHEMA, (*past, *made)[-KEPT:]))
        _overwrite(file, json.dumps(plain, indent=1, ensure_ascii=False).encode() + b"\n")
    return made


def read_history(state: Path) -> list[Entry]:
    """Every entry, oldest first; none if the file is missing, damaged or unreadable."""
    with suppress(OSError), permissions.locked_for_reading(state, HISTORY_FILE) as file:
        return _decode(os.pread(file, MAX_BYTES, 0)) or []
    return []


def costs_for_birth(
    state: Path, installed: Sequence[Cost], architecture: str, rung: str = "", threads: int = 1, timed_at: float = 0.0
) -> tuple[Cost, ...]:
    """The device's costs for the birth message. The agent has timed `installed`, last at the Unix time `timed_at`.

    A later measurement of this network on `threads` threads replaces them. An earlier one only adds the rungs that the
    agent has not run, in proportion to the present `rung`. One from another machine does not count.
    """
    runs: dict[str, dict[str, Cost]] = {}
    for entry in read_history(state):
        is_of_machine = entry.machine in {"", describe_machine()}  # earlier releases did not record it
        if entry.threads == threads and not entry.flag and is_of_machine and (name := _name(entry, architecture, rung)):
            runs.setdefault(entry.when, {})[name] = replace(entry.cost, precision=name)
    own = {cost.precision: cost for cost in installed}
    costs = dict(own)
    for when, run in runs.items():
        if _is_later(when, timed_at):
            costs |= run
        elif rung in run and rung in own:
            scaled = (scale_timing(cost, run[rung], own[rung]) for name, cost in run.items() if name not in own)
            costs |= {cost.precision: cost for cost in filter(None, scaled)}
    return tuple(costs.values())


def _name(entry: Entry, architecture: str, rung: str) -> str:
    """Return an entry's rung, or nothing for another network. The precisions of `architecture` have `rung`'s size."""
    if entry.architecture == architecture:
        return entry.precision + "".join(rung.partition("@")[1:])
    return entry.rung if at_any_size(entry.architecture) == at_any_size(architecture) else ""


def _is_later(when: str, timed_at: float) -> bool:
    """A time in the future is from a wrong clock, and must not outrank the agent until it has come."""
    with suppress(ValueError):
        return timed_at < datetime.fromisoformat(when).timestamp() <= time.time() or not timed_at
    return not timed_at


def _odd(name: str, unit: str, found: float, known: Sequence[float]) -> str:
    if not known:
        return ""
    usual = median(known)
    if usual <= found * IMPLAUSIBLE and found <= usual * IMPLAUSIBLE:
        return ""
    return f"{name} {found:.3g} {unit}, where this device's own history says {usual:.3g} {unit}"


def _agree(a: Entry, b: Entry) -> bool:
    pairs = [(a.latency_ms, b.latency_ms)]
    if a.source is b.source:
        pairs.append((a.energy_mj, b.energy_mj))
    return all(max(pair) <= AGREES * min(pair) for pair in pairs)


def _key(entry: Entry) -> tuple[str, str]:
    return entry.architecture, entry.precision


def _decode(stored: bytes) -> list[Entry] | None:
    """The entries of a file. None if it is damaged, or has a figure that a birth message could not carry."""
    try:
        entries = list(from_plain(_File, json.loads(stored)).entries) if stored else []
        for entry in entries:
            to_map(entry.cost)
    except (ValueError, RecursionError, ProtocolError):
        return None
    return entries


def _overwrite(file: int, data: bytes) -> None:
    """The file first grows by spaces, which JSON ignores. So neither a full disk nor a kill damages it."""
    size = os.fstat(file).st_size
    with os.fdopen(file, "r+b", closefd=False) as opened:
        opened.seek(size)
        opened.write(b" " * (len(data) - size))
        opened.seek(0)
        opened.write(data.ljust(min(size, MAX_BYTES)))
        opened.truncate(len(data))
    os.fsync(file)
