"""Merge the stored updates of a round into a candidate, or add them up for a root aggregator."""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from sqlalchemy import select

from aggregator.context import JobContext
from aggregator.merge import MergeError, PartialSum
from aggregator.merge.global_model import GlobalModel
from aggregator.merge.robust import Entry, Merging, merge_robustly
from aggregator.merge.vote_sum import VoteSum
from aggregator.models.falls import Fall
from aggregator.privacy.accountant import Noise
from aggregator.rates.base import Reach, Spreads
from aggregator.rounds import classifier_only, gate, leaf_sums, masking, tuning
from aggregator.rounds.collecting import late_weight
from aggregator.storage.tables import Device, Model, Round, Task, Update
from protocol.codec.payload import CodedPayload, Content, Header, read
from protocol.initial import derive_profile
from protocol.precision import FP32
from protocol.privacy import votes
from protocol.text import plural


class Merged(NamedTuple):
    """A candidate model, the spreads of the updates if needed, and the reason for each outlier by task."""

    candidate: GlobalModel
    spreads: Spreads
    doubts: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class _Row:
    """An accepted update; `samples` is its weight, which is reduced if it is late."""

    task: str
    digest: str
    samples: int
    norm: float
    precision: str


class Summed(NamedTuple):
    """The sum of a round's updates. `alone` has the classifier-only tasks, and `doubts` the outliers by task."""

    total: PartialSum
    alone: frozenset[str]
    updates: int
    samples: int
    doubts: Mapping[str, str]


def merge_journal(context: JobContext, current: Round, without: Collection[str] = ()) -> Merged:
    """Merge a round's updates, except for the tasks in `without` and those of devices quarantined since.

    They are read from disk when the round closes, not added up as they arrive: a restart needs no partial sum, and
    memory does not grow with the number of devices.

    Raises:
        MergeError: no update, or too few for the rule.
        BlobError, ModelError, RemoteProtocolError: a file is missing or damaged.
        OSError: the disk is full; nothing is left on it.
    """
    base, rows = base_of(context, current), [row for row in _rows(context, current) if row.task not in without]
    if (noise := Noise.stored(current.votes)) is not None:
        return Merged(_voted(context, base, current, [row.digest for row in rows], noise), (), {})
    reach, merging = Reach(), Merging.parse(context.job.merge)

    def measure(update: CodedPayload) -> None:
        if current.coding and update.header.content is not Content.HEAD:
            reach.add(update)

    if merging.is_plain:
        total, alone = _added(context, base, rows, measure)
        others_alone = leaf_sums.add_to(total, context, current)
        model = total.finish(base)
        covered = classifier_only.covered(model) if alone or others_alone else model
        return Merged(covered, reach.mean, _doubts(rows, {}, alone))
    entries = [Entry(row.task, row.digest, row.samples) for row in rows]
    settled = merge_robustly(base, merging, entries, context.fleet.blobs.get, context.fleet.blobs.folder, measure)
    model = classifier_only.covered(settled.model) if settled.alone else settled.model
    return Merged(model, reach.mean, _doubts(rows, settled.distances, settled.alone))


def without_harm(context: JobContext, current: Round, merged: Merged) -> tuple[Merged, Fall | None]:
    """Merge again without the outliers, and use that model if it is much more accurate."""
    tasks = gate.most_suspect(merged.doubts)
    if not tasks or not gate.uses_hold_out(context) or tuning.is_tuning(current):
        return merged, None
    with_them = gate.rate(context, merged.candidate, current.number)
    if with_them is None or not (gate.FAR_LARGER in merged.doubts.values() or gate.lost(context, [with_them])):
        return merged, None
    try:
        others = merge_journal(context, current, without=set(tasks))
    except MergeError:  # too few are left for the merge rule
        return merged, None
    without_them = gate.rate(context, others.candidate, current.number)
    if without_them is None or not Fall(without_them, with_them).exceeds(context.job.gate_points):
        return merged, None
    with context.store.reading() as session:
        names = sorted(set(session.scalars(select(Update.device).where(Update.task.in_(tasks)))))
    return others._replace(doubts=merged.doubts), Fall(without_them, with_them, tuple(names))


def summed(context: JobContext, current: Round) -> Summed:
    """Add up the updates that `merge_journal` would merge, for a root aggregator. Raises the same errors."""
    rows = _rows(context, current)
    if not rows:
        raise MergeError("no update to add up: expected at least one")
    total, alone = _added(context, base_of(context, current), rows, lambda _: None)
    return Summed(total, alone, len(rows), sum(row.samples for row in rows), _doubts(rows, {}, alone))


def base_of(context: JobContext, current: Round) -> GlobalModel:
    if tuning.is_tuning(current):
        return context.models.read(current.terms["start"])
    with context.store.reading() as session:
        return context.models.read(session.get_one(Model, current.base_version).digest)


def _rows(context: JobContext, current: Round) -> list[_Row]:
    with context.store.reading() as session:
        columns = select(Update.task, Update.digest, Update.samples, Update.norm, Task.precision, Round.base_version)
        of_round = (Round.job == Update.job) & (Round.number == Update.round)
        joined = (
            columns.join(Task, Task.id == Update.task).join(Device, Device.id == Update.device).join(Round, of_round)
        )
        mine = joined.where(Update.merged == current.number, Device.quarantined == "")
        return [
            _Row(task, digest, late_weight(samples, current.base_version - version), norm, precision)
            for task, digest, samples, norm, precision, version in session.execute(mine.order_by(Update.task))
        ]


def _added(
    context: JobContext, base: GlobalModel, rows: Sequence[_Row], measure: Callable[[CodedPayload], None]
) -> tuple[PartialSum, frozenset[str]]:
    """Return the sum, and the tasks whose updates contain only the classifier."""
    total, alone = PartialSum(base.architecture, vote=context.job.vote), set()
    for row in rows:
        update = read(context.fleet.blobs.get(row.digest))
        total.add(update, row.samples)
        measure(update)
        if update.header.content is Content.HEAD:
            alone.add(row.task)
    return total, frozenset(alone)


def _voted(context: JobContext, base: GlobalModel, current: Round, digests: Sequence[str], noise: Noise) -> GlobalModel:
    """Apply a round's votes to the base. Fewer votes than planned would weaken privacy, so they are not merged."""
    content = Content.HEAD_VOTES if context.job.trains_classifier_alone else Content.VOTES
    total = VoteSum(Header(base.architecture, votes.RECIPE, str(FP32), content, pictures=0).layout)
    if current.masks:
        total.add_counts(*masking.counted(context, current))
    else:
        for digest in digests:
            total.add(votes.read(context.fleet.blobs.get(digest))[1])
    if total.devices < noise.least:
        raise MergeError(f"{plural(total.devices, 'vote')}: expected at least {noise.least}")
    shared = base.shared | total.moved(base.shared, noise.step)
    if context.job.trains_classifier_alone:
        return classifier_only.covered(GlobalModel(base.architecture, shared, base.profiles))
    profiles = {  # profiles are not learned: weight steps are derived from the weights, and the rest is kept
        str(precision): derive_profile(base.network, precision, shared, base.profiles.get(str(precision)))
        for precision in context.job.precisions
    }
    return GlobalModel(base.architecture, shared, profiles)


def _doubts(rows: Sequence[_Row], distances: Mapping[str, float], alone: Collection[str]) -> dict[str, str]:
    sizes = {
        row.task: gate.Size(row.norm, row.samples, gate.HEAD_KIND if row.task in alone else row.precision)
        for row in rows
    }
    return gate.outliers(sizes, distances)
