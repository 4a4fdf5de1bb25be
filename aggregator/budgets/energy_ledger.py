"""The energy ledger: an entry for each round, device, purpose and source.

Devices report training, inference and idling with their updates. Communication is modelled from the bytes that were
sent (`protocol.costs.link_energy`): updates and HTTP downloads for each device, broadcasts for all devices of the
round. Measured and modelled energy of one purpose are separate entries. Each entry also counts in the history, by the
hour.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from sqlalchemy import select
from sqlalchemy.orm import Session

from aggregator.settings.job import Job
from aggregator.storage import history
from aggregator.storage.tables import Energy, Task
from aggregator.tasks import offer_of
from protocol.wire.messages import EnergySource, Manifest, Purpose

AIR = frozenset({Purpose.UP, Purpose.DOWN})
TOLD_BY_DEVICES = frozenset(Purpose) - AIR


def book_update(session: Session, job: Job, task: Task, manifest: Manifest, now: float) -> None:
    """Add the energy of an accepted or rejected update to the ledger."""
    link, modelled = job.link, EnergySource.MODELLED
    books = _Ledger.of(session, now, task.round, task.device)
    books.add(task, Purpose.UP, link.up_mj(manifest.payload_bytes), modelled)
    books.add(task, Purpose.DOWN, link.down_mj(manifest.fetched_bytes), modelled)
    books.add(task, Purpose.TRAINING, manifest.energy_mj, manifest.energy_source)
    for spent in manifest.spent:
        books.add(task, spent.purpose, spent.energy_mj, spent.source)


def book_broadcast(session: Session, job: Job, number: int, tasks: Iterable[Task], now: float) -> None:
    """Add a broadcast to the ledger, for all open tasks of a round."""
    sharing: dict[bytes, list[tuple[Task, int]]] = {}
    for task in tasks:
        offer = offer_of(task)
        if offer.broadcast:
            sharing.setdefault(offer.newest.digest, []).append((task, offer.newest.payload_bytes))
    books = _Ledger.of(session, now, number)
    for equals in sharing.values():
        each_mj = job.link.down_mj(equals[0][1], len(equals))
        for task, _ in equals:
            books.add(task, Purpose.DOWN, each_mj, EnergySource.MODELLED)


@dataclass(frozen=True, slots=True)
class _Ledger:
    """One round's energy entries, for one device or all, loaded with a single query."""

    session: Session
    now: float
    entries: dict[tuple[str, str, str], Energy]

    @classmethod
    def of(cls, session: Session, now: float, number: int, device: str | None = None) -> "_Ledger":
        rows = select(Energy).where(Energy.round == number)
        if device is not None:
            rows = rows.where(Energy.device == device)
        with session.no_autoflush:  # so that the entries of a hundred updates are written together
            entries = [*session.scalars(rows), *(row for row in session.new if isinstance(row, Energy))]
        same = (entry for entry in entries if entry.round == number and device in {None, entry.device})
        return cls(session, now, {(entry.device, entry.purpose, entry.source): entry for entry in same})

    def add(self, task: Task, purpose: Purpose, energy_mj: float, source: EnergySource) -> None:
        if not energy_mj:
            return
        key = (task.device, purpose.value, source.value)
        if key not in self.entries:
            self.entries[key] = Energy(round=task.round, device=key[0], purpose=key[1], source=key[2], energy_mj=0.0)
            self.session.add(self.entries[key])
        self.entries[key].energy_mj += energy_mj
        history.add(self.session, self.now, task.job, task.device, **{f"{purpose}_{source}_mj": energy_mj})
