"""The device's measurement history. Plausible results are included in the birth message.

A result that differs from the history by a factor of ten is flagged and ignored, because another program may have used
the CPU or a meter may have failed. It is accepted if the user confirms it, or if a second measurement agrees, which
means that the board has changed.

The history is separate from the journal, which a running agent owns. `bitfleet measure` writes the history, and
the agent only reads it.
"""

import fcntl
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from statistics import median
from typing import Final

from edge.measure.document import Document, Measured, from_plain
from edge.measure.per_call import Latency
from edge.measure.subject import ADDED_LATER, FOREIGN, Kind
from edge.storage.files import set_aside, write_atomic
from protocol.costs.backends import CPU
from protocol.model.precision import FP32
from protocol.wire.messages import Cost, EnergySource

HISTORY_FILE: Final = "measured.json"
SCHEMA: Final = "bitfleet/measured/1"
IMPLAUSIBLE: Final = 10.0
"""A deviation by this factor is more than clock rate or other programs can explain."""
AGREES: Final = 2.0
"""Two measurements within this factor confirm each other."""
KEPT: Final = 200
"""The number of entries kept. They take a few kilobytes and cover years of manual measurements."""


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

    @property
    def cost(self) -> Cost:
        return Cost(self.rung or self.precision, self.latency_ms, self.energy_mj, self.source)


@dataclass(frozen=True, slots=True)
class _File:
    schema: str
    entries: tuple[Entry, ...]


def entries_of(document: Document, threads: int = 1) -> Iterator[Entry]:
    """Yield the results that match how the agent runs models: batch size 1 on `threads` threads.

    Energy is modelled if the meter could not resolve a call. If a model was measured twice, the first result is used.
    """
    seen = set()
    for subject in document.subjects:
        facts = subject.facts
        latency = subject.latency
        if facts.kind is not Kind.INFERENCE or facts.batch != 1 or document.plan.threads != threads or latency is None:
            continue
        if (facts.architecture, facts.precision) in seen or facts.provider != CPU:
            continue
        if facts.architecture.startswith(FOREIGN) or (facts.rung == str(FP32) and not facts.in_use):
            continue
        seen.add((facts.architecture, facts.precision))
        energy_mj, source = _energy(subject, latency)
        entry = Entry(document.when, facts.architecture, facts.precision, latency.p50_ms, energy_mj, source)
        yield replace(entry, threads=threads, rung=facts.rung)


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
    path = state / HISTORY_FILE
    made = []
    with _locked(state):
        past = _load(path)
        if past is None:
            set_aside(path)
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
        write_atomic(path, json.dumps(plain, indent=1, ensure_ascii=False).encode() + b"\n")
    return made


def read_history(state: Path) -> list[Entry]:
    """Every entry, oldest first; none if there is no file or it is damaged."""
    return _load(state / HISTORY_FILE) or []


def costs_for_birth(
    state: Path, installed: Sequence[Cost], architecture: str, rung: str = "", threads: int = 1
) -> tuple[Cost, ...]:
    """The device's costs for the birth message.

    Each precision uses the newest measurement of this network on `threads` threads, or else the agent's own. If the
    network is that of a `rung` with its own input size, its precisions are named like that rung. Measurements of its
    ladder have their names already.
    """
    size = "".join(rung.partition("@")[1:])
    costs = {cost.precision: cost for cost in installed}
    for entry in read_history(state):
        if entry.threads != threads or entry.flag:
            continue
        if entry.architecture == architecture:
            costs[entry.precision + size] = replace(entry.cost, precision=entry.precision + size)
        elif entry.rung and _at_any_size(entry.architecture) == _at_any_size(architecture):
            costs[entry.rung] = entry.cost
    return tuple(costs.values())


def _at_any_size(architecture: str) -> str:
    """Return what all rungs of a ladder have in common, whatever they have learned."""
    return re.sub(r"\b(input|classes)=[\dx]+", "", architecture)


def _energy(subject: Measured, latency: Latency) -> tuple[float, EnergySource]:
    energy = subject.energy
    if energy is None or energy.net_mj is None or energy.net_mj < 0:
        return latency.modelled_mj, EnergySource.MODELLED
    return energy.net_mj, energy.source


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


def _load(path: Path) -> list[Entry] | None:
    """The entries of a file, None if it is damaged."""
    if not path.exists():
        return []
    try:
        return list(from_plain(_File, json.loads(path.read_bytes())).entries)
    except ValueError:
        return None


@contextmanager
def _locked(state: Path) -> Iterator[None]:
    """Lock the history against concurrent `measure` commands."""
    with (state / f"{HISTORY_FILE}.lock").open("wb") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield
