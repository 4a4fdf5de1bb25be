"""What each round of a fine-tuning has cost and achieved, including the rounds that validate its result.

The totals grow with each update, so reading them takes one row a round, however many devices there are. Other rounds,
and those of earlier releases, have no entry.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Final

from pydantic import BaseModel
from sqlalchemy import delete, select
from sqlalchemy.orm import Session

from bitfleet.aggregator.model_states import Validation
from bitfleet.aggregator.storage.tables import KeyValue
from bitfleet.protocol.wire.messages import EnergySource, Manifest

_KEY: Final = "training-log:"


class Entry(BaseModel):
    """A round's totals. Only the last round of a training has `results`, by rung."""

    sent_bytes: int = 0
    received_bytes: int = 0
    energy_mj: float = 0.0
    is_modelled: bool = False
    samples: int = 0
    loss_sum: float = 0.0
    results: dict[str, Validation] = {}

    def add(self, manifest: Manifest, *, is_accepted: bool) -> None:
        self.sent_bytes += manifest.payload_bytes
        self.received_bytes += manifest.fetched_bytes
        self.energy_mj += manifest.energy_mj
        self.is_modelled |= manifest.energy_source != EnergySource.MEASURED
        if is_accepted:
            self.samples += manifest.samples
            self.loss_sum += manifest.samples * manifest.loss


def _key(job: str, number: int) -> str:
    return f"{_KEY}{job}:{number}"


def begin(session: Session, job: str, number: int) -> None:
    session.merge(KeyValue(name=_key(job, number), value=b"{}"))


@contextmanager
def changing(session: Session, job: str, number: int) -> Iterator[Entry]:
    """Yield a round's entry, and store it afterwards. Changes are dropped if the round has none."""
    with session.no_autoflush:  # so that a hundred updates are written together
        row = session.get(KeyValue, _key(job, number))
    entry = Entry.model_validate_json(row.value) if row else Entry()
    yield entry
    if row:
        row.value = entry.model_dump_json().encode()


def read(session: Session, job: str, numbers: Iterable[int]) -> dict[int, Entry]:
    keys = {_key(job, number): number for number in numbers}
    rows = session.scalars(select(KeyValue).where(KeyValue.name.in_(keys)))
    return {keys[row.name]: Entry.model_validate_json(row.value) for row in rows}


def remove(session: Session, job: str, numbers: Iterable[int]) -> None:
    session.execute(delete(KeyValue).where(KeyValue.name.in_([_key(job, number) for number in numbers])))
