"""Checks independently that the aggregator merged exactly what devices sent.

The devices' ledgers have every update that was announced and every receipt, the aggregator's database has every verdict
and every model. Each announced update must have exactly one outcome:

    merged     journalled once, receipted as accepted, and in the model of its round
    late       rejected because its round was over
    refused    rejected for another reason, which the receipt gives

The model of each round is merged again from its predecessor and the payloads with a receipt, in a different order from
the aggregator's, and must be bit-identical.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from sqlalchemy import Select, select

from bitfleet.aggregator.merge import PartialSum
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.aggregator.storage.state_dir import BLOBS, DATABASE
from bitfleet.aggregator.storage.store import StoreReader
from bitfleet.aggregator.storage.tables import MAIN, Model, Update
from bitfleet.protocol.codec.payload import read as read_payload
from bitfleet.protocol.errors import Refusal
from bitfleet.protocol.wire.messages import Outcome
from virtual.ledger import Event

NEVER: Final = "no receipt"


@dataclass(frozen=True, slots=True)
class Sent:
    """An update as its device announced it."""

    device: str
    round: int
    digest: str
    samples: int


@dataclass
class Verdict:
    """The accountant's findings; `faults` is empty when all is well."""

    sent: int
    merged: int
    late: int
    refused: Counter[str]
    rounds_equal: int
    rounds: int
    latencies_s: list[float]
    faults: list[str] = field(default_factory=list)


def judge(events: Sequence[Event], state: Path, leaves: Sequence[Path] = ()) -> Verdict:
    """Compare the ledgers with the database of the aggregator in the folder `state`, or of its `leaves`.

    Call this when the devices are idle: an update that still waits for its receipt counts as a fault.
    """
    sent = {event.fields[0]: Sent(event.device, *event.fields[1:]) for event in events if event.kind == "sent"}
    latencies_s = list[float]()
    faults = list[str]()
    receipts = _receipts(events, sent, latencies_s, faults)
    journal = {row.task: row for each in leaves or [state] for row in stored_rows(each, select(Update))}
    models = stored_rows(state, select(Model).order_by(Model.version))
    faults += _receipt_faults(sent, receipts, journal)
    accepted = {task for task, (outcome, _) in receipts.items() if outcome == Outcome.ACCEPTED}
    faults += _counted_twice(journal)
    per_round: dict[int, list[Sent]] = {}
    for task in sorted(accepted & sent.keys(), reverse=True):
        per_round.setdefault(sent[task].round, []).append(sent[task])
    differing = list(_differing(models, per_round, [BlobReader(each / BLOBS) for each in (state, *leaves)]))
    refusals = Counter(refusal for outcome, refusal in receipts.values() if outcome == Outcome.REFUSED)
    late = refusals.pop(Refusal.LATE.value, 0)
    made = {model.version for model in models if model.version}
    merged = sum(len(updates) for number, updates in per_round.items() if number in made)
    return Verdict(
        sent=len(sent),
        merged=merged,
        late=late,
        refused=refusals,
        rounds_equal=len(made) - len(differing),
        rounds=len(made),
        latencies_s=latencies_s,
        faults=[*faults, *differing],
    )


def stored_rows(state: Path, wanted: Select[Any]) -> list[Any]:
    """Query the database of the aggregator in the folder `state`."""
    with closing(StoreReader(state / DATABASE).of(MAIN)) as store, store.reading() as session:
        return list(session.scalars(wanted))


def _receipts(
    events: Sequence[Event], sent: dict[str, Sent], latencies_s: list[float], faults: list[str]
) -> dict[str, tuple[str, str]]:
    """Return outcome and rejection code by task, and append each delay since the first manifest to `latencies_s`."""
    found = dict[str, tuple[str, str]]()
    first_s = dict[str, float]()
    for event in events:
        task = event.fields[0] if event.fields else ""
        if event.kind == "sent":
            first_s.setdefault(task, event.at_s)
        if event.kind == "receipt":
            _, _, digest, outcome, refusal, _ = event.fields
            if task in found:
                faults.append(f"task {task}: {event.device} took two receipts")
            if task not in sent or sent[task].digest != digest:
                faults.append(f"task {task}: receipt for {digest}, which {event.device} did not send")
            found[task] = (outcome, refusal)
            latencies_s.append(event.at_s - first_s[task])
    return found


def _receipt_faults(
    sent: dict[str, Sent], receipts: dict[str, tuple[str, str]], journal: dict[str, Update]
) -> Iterator[str]:
    """Report updates that have no receipt, or whose receipt disagrees with the database."""
    for task, update in sent.items():
        outcome, refusal = receipts.get(task, (NEVER, ""))
        row = journal.get(task)
        if outcome == NEVER:
            yield f"task {task} of {update.device}, round {update.round}: no receipt"
        elif outcome == Outcome.ACCEPTED and (row is None or not row.accepted or row.digest != update.digest):
            yield f"task {task} of {update.device}: accepted by its receipt, not in the journal"
        elif outcome == Outcome.REFUSED and not refusal:
            yield f"task {task} of {update.device}: refused without a reason"
        elif outcome == Outcome.REFUSED and row is not None and row.accepted:
            yield f"task {task} of {update.device}: refused ({refusal}) by its receipt, accepted in the journal"
    for task, row in journal.items():
        if task not in sent:
            yield f"task {task} of {row.device}: in the journal, never sent"


def _counted_twice(journal: dict[str, Update]) -> Iterator[str]:
    accepted = Counter((row.round, row.device) for row in journal.values() if row.accepted)
    for (number, device), count in accepted.items():
        if count > 1:
            yield f"round {number}: {count} updates of {device} in the journal"


def _differing(
    models: Sequence[Model], per_round: dict[int, list[Sent]], places: Sequence[BlobReader]
) -> Iterator[str]:
    """Report rounds whose model differs from a new merge of their accepted updates."""
    for before, after in pairwise(models):
        updates = per_round.get(after.version, [])
        base, stored = (_get(places, model.digest) for model in (before, after))
        if not updates:
            yield f"round {after.version}: a model, and no device holds a receipt"
        elif _merged(GlobalModel.from_bytes(base), updates, places) != stored:
            yield f"round {after.version}: merged again, the model has other bits"


def _get(places: Sequence[BlobReader], digest: str) -> bytes:
    return next(each for each in places if digest in each).get(digest)


def _merged(base: GlobalModel, updates: Sequence[Sent], places: Sequence[BlobReader]) -> bytes:
    total = PartialSum(base.architecture)
    for update in updates:
        total.add(read_payload(_get(places, update.digest)), update.samples)
    return total.finish(base).to_bytes()
