"""Check the labels of devices and leaf aggregators against each other, and add up the sums that pass."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial, reduce
from itertools import chain
from operator import add, sub
from typing import Final

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.models.backbone import feature_shape
from bitfleet.aggregator.planner.judging import MissingData, Pictures, has_other_flips
from bitfleet.aggregator.planner.records import Acceptances, Objection
from bitfleet.aggregator.planner.waits import LEAF
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import collected_sums, flipping
from bitfleet.aggregator.scheduler.view import Part
from bitfleet.aggregator.storage import stored_sums
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.entries import ACCEPTED_LABELS, OBJECTIONS
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import DeviceSums, Model
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.class_names import question_of
from bitfleet.protocol.classifier.conflicts import PAIR, Cause, Conflict, Examiner, HoldOutCodes, Sides, Standing
from bitfleet.protocol.classifier.feature_sums import FeatureSums, is_positive_definite
from bitfleet.protocol.model.rungs import DEFAULT_RUNG_COUNT

# --- the verdicts, and the owner's answers to them ---


def sender_of(device: str, leaf: str) -> str:
    return device or f"{LEAF}{leaf}"


@dataclass(frozen=True)
class _History:
    """What earlier checks have found, by sender: for one backbone, and for the top rung's."""

    objections: Mapping[str, Objection]
    of_top: Mapping[str, Objection]
    accepted: Acceptances

    def standing(self, part: Part) -> Standing:
        """Of two devices that disagree and are both learned, neither becomes the newer one by adding a picture."""
        sender = sender_of(part.device, part.leaf)
        if part.checked_at:
            return Standing.HELD_BACK if part.doubt else Standing.LEARNED
        earlier = self.objections.get(sender) or self.of_top.get(sender)
        if earlier is None:
            return Standing.CHANGED
        return Standing.HELD_BACK if earlier.is_held_back else Standing.LEARNED

    def needs_review(self, part: Part) -> bool:
        """Whether a part is left out by a verdict whose reason is unknown, or by one that the owner has overruled."""
        objection = self.objections.get(sender_of(part.device, part.leaf))
        return bool(part.doubt) and (objection is None or self.accepted.covers(objection))

    def accepted_labels(self, part: Part) -> tuple[int, ...]:
        return self.accepted.labels.get(sender_of(part.device, part.leaf), ())


def _read_history(session: JobSession, backbone: str) -> _History:
    stored = _stored(session)
    own, of_top = ({each.sender: each for each in stored.get(key, ())} for key in (backbone, _top(session)))
    return _History(own, of_top, _acceptances(session))


def _questions_by_label(session: JobSession) -> dict[int, str]:
    known = classes.known(session)
    return {label: question_of(name) for label, name in known.classes.items()} if known else {}


def _store_objections(
    session: JobSession, backbone: str, found: Iterable[Objection], unchecked: Collection[str]
) -> None:
    """Replace a backbone's objections, except those to the `unchecked` senders.

    An acceptance ends with its conflict on the top rung, so that it does not excuse a later mistake.
    """
    stored = _stored(session)
    before = {each.sender: each for each in stored.get(backbone, ())}
    objections = [each for each in before.values() if each.sender in unchecked]
    objections += [replace(each, since=before.get(each.sender, each).since) for each in found]
    if objections == list(before.values()):
        return
    in_use = {backbone, *ladder.backbones(session)}
    kept = {key: each for key, each in {**stored, backbone: objections}.items() if each and key in in_use}
    OBJECTIONS.put(session, kept)
    if backbone == _top(session):
        _end_acceptances(session, before.keys() - {each.sender for each in objections})


def open_objections(session: JobSession) -> list[Objection]:
    """List one objection for each sender whose sums count. A lower rung's matters only while it holds them back."""
    stored = _stored(session)
    if not stored:
        return []
    top = _top(session)
    accepted = _acceptances(session)
    found = dict[str, Objection]()
    for backbone in sorted(stored, key=lambda key: key != top):
        rows = stored_sums.usable_sums(session, backbone)
        senders = {sender_of(row.device, row.leaf) for row in rows if row.doubt or backbone == top}
        for objection in stored[backbone]:
            earlier = found.get(objection.sender)
            is_graver = earlier is None or objection.is_held_back > earlier.is_held_back
            if is_graver and objection.sender in senders and not accepted.covers(objection):
                found[objection.sender] = objection
    return list(found.values())


def lost_labels(session: JobSession, sender: str) -> dict[str, set[int]]:
    """List the classes that each rung in use lacks, because the sender's labels are held back."""
    in_use = {row.backbone: row for row in versions.released(session).values() if ladder.is_in_use(session, row)}
    same = classes.joined(session)
    lost = dict[str, set[int]]()
    for sums in stored_sums.held_back_sums(session):
        if sender_of(sums.device, sums.leaf) == sender and (model := in_use.get(sums.backbone)):
            own = {same.get(int(label), int(label)) for label in sums.labels}
            lost[model.rung] = own.difference(collected_sums.recorded_inputs(model).names or own)
    return lost


def accept(session: JobSession, sender: str) -> None:
    """Learn a sender's labels on every rung. This changes the fingerprint of the sums, so they are solved again."""
    before = _acceptances(session)
    labels = set(before.labels.get(sender, ()))
    for objection in chain.from_iterable(_stored(session).values()):
        if objection.sender == sender:
            affects_all = objection.cause is Cause.TEST_PICTURES  # the classes that suffer most may change
            labels.update(_questions_by_label(session) if affects_all else objection.labels)
    accepted = {**before.labels, sender: tuple(sorted(labels))}
    ACCEPTED_LABELS.put(session, Acceptances(before.count + 1, accepted))


def _end_acceptances(session: JobSession, ended: Collection[str]) -> None:
    accepted = _acceptances(session)
    if not accepted.labels.keys().isdisjoint(ended):
        labels = {sender: each for sender, each in accepted.labels.items() if sender not in ended}
        ACCEPTED_LABELS.put(session, replace(accepted, labels=labels))


def _stored(session: JobSession) -> dict[str, list[Objection]]:
    return OBJECTIONS.get(session) or {}


def _acceptances(session: JobSession) -> Acceptances:
    return ACCEPTED_LABELS.get(session) or Acceptances()


def _top(session: JobSession) -> str:
    return versions.current(session).backbone


# --- a sender's last accepted sums, which count in place of newer ones that are held back ---
# They are dropped if the newer ones lack any of their pictures, because a deletion is never held back. They also exist
# only for the backbones of their time, so a new backbone would lose them.

ROUNDING: Final = 1e-3
"""Far above the error of an eigenvalue, and far below the square of a feature."""


def _accepted_part(held_back: Part, row: DeviceSums) -> Part | None:
    """Return a row's accepted sums. Flips that the newer sums lack may have been forbidden, and are left out."""
    digest = row.accepted_digest
    flips = flipping.flips_of_classes(row.accepted_labels, bytes.fromhex(row.accepted_turns))
    if has_other_flips(flips, held_back.flips):
        digest = row.accepted_plain_digest
        flips = b""
    if not digest:
        return None
    return Part(digest, sum(row.accepted_labels.values()), row.device, row.leaf, flips=flips, is_substitute=True)


def _has_all_accepted_pictures(row: DeviceSums, read: Callable[[str], FeatureSums]) -> bool:
    """Whether a row's newest sums are known to have all pictures of its accepted ones, under any labels.

    P does not depend on labels. A deleted picture gives its change a negative eigenvalue, unless the added pictures
    span its features. That is out of the question only while they are few.
    """
    before = read(row.accepted_plain_digest or row.accepted_digest)
    after = read(row.plain_digest or row.digest)
    has_few_more = 0 <= after.count - before.count <= after.inputs // 2
    change_II = after.products_II - before.products_II
    return has_few_more and is_positive_definite(change_II + ROUNDING * np.eye(after.inputs))


def coverage_without_substitutes(session: JobSession, model: Model) -> dict[str, int]:
    """Count those of a version's pictures that any other backbone can learn too."""
    return _without(model, _learned_from_held_back(session, model, model.backbone))


def lost_by_replacing(session: JobSession, released: Model, backbone: str = "") -> MissingData:
    """Find the classes that a rung would lose with another backbone, by default a new one. Forgetting comes first."""
    at_stake = _learned_from_held_back(session, released, backbone or released.backbone)
    if not at_stake or ladder.is_withdrawn(session, released):
        return MissingData()
    lost = released.coverage.keys() - _without(released, at_stake).keys()
    by_name = collected_sums.naming(session)
    for _, labels in stored_sums.learned_labels(session, backbone):
        lost -= by_name(labels).keys()
    holders = sorted(sender for sender, pictures in at_stake.items() if not lost.isdisjoint(pictures))
    return MissingData(classes=tuple(sorted(lost)), holders=tuple(holders), is_held_back=True)


def _learned_from_held_back(session: JobSession, model: Model, backbone: str) -> dict[str, Pictures]:
    """Count what a version learns from each sender that is held back on some backbone."""
    by_sender = dict[str, Pictures]()
    for held_back in stored_sums.held_back_sums(session):
        key = held_back.device, held_back.leaf, model.backbone
        if held_back.backbone == backbone and (row := session.get(DeviceSums, key)):
            labels = row.accepted_labels if row.doubt or not row.checked_at else row.labels
            by_sender[sender_of(row.device, row.leaf)] = collected_sums.naming(session)(labels)
    return by_sender


def _without(model: Model, by_sender: Mapping[str, Pictures]) -> dict[str, int]:
    rest = Counter(model.coverage)
    for pictures in by_sender.values():
        rest -= Counter(pictures)
    return dict(rest)


# --- the total of all sums whose labels are not held back; this runs in the background ---
# A version reads only the sums that have changed: the total is kept, and so is each verdict on a device's labels.

CONTRADICTS: Final = "its labels contradict those of the other devices"
STALE_SHARE: Final = 0.25
"""A verdict is reached again when this share of the devices has sent new sums since."""
KEPT_TOTALS: Final = DEFAULT_RUNG_COUNT
"""One for each rung of the default ladder. Each takes 8 MB."""

Combine = Callable[[FeatureSums], FeatureSums]


@dataclass(frozen=True)
class Trusted:
    """The total of `parts`. `verdicts` says of the parts that were checked whether they are held back.

    `conflicts` has the reasons, and those that are only reported. `all_parts` includes the parts that are held back,
    and `parts` has their substitutes.
    """

    sums: FeatureSums
    parts: Sequence[Part]
    verdicts: dict[Part, bool]
    conflicts: Mapping[Part, Conflict] = field(default_factory=dict)
    all_parts: Sequence[Part] = ()


def trusted_total(
    context: JobContext, backbone: str, parts: Sequence[Part], combined: Combine, hold_out: HoldOutCodes | None = None
) -> Trusted:
    """Add up at least one part, with substitutes for those that are held back. `combined` is `classes.combining`.

    Raises:
        BlobError: sums are missing or damaged.
    """
    with context.store.reading() as session:
        history = _read_history(session, backbone)
        questions = _questions_by_label(session)
    suspects = _to_check(parts) | dict.fromkeys(filter(history.needs_review, parts))
    read_sums = lru_cache(PAIR)(partial(read_stored, context))  # new sums are added to the total, and then judged
    sides = Sides(
        standings={part: history.standing(part) for part in parts},
        load=lambda part: combined(read_sums(part.digest)),
        add_up=lambda some: combined(_total(context, backbone, some, read_sums)),
        examiner=Examiner(feature_shape(context.network_of(backbone)).roots, questions, hold_out),
        accepted={part: labels for part in parts if (labels := history.accepted_labels(part))},
    )
    found = sides.decide(suspects)
    held_back = set(found.held_back)
    included = [part for part in parts if part not in held_back]
    readmitted = [part for part in included if part.doubt]
    verdicts = {part: part in held_back for part in (*suspects, *found.conflicts, *readmitted)}
    learned = Trusted(sides.add_up(included), included, verdicts, found.conflicts, parts)
    substitutes = (_substitute(context, backbone, sides, learned, part) for part in found.held_back)
    counting = [*included, *filter(None, substitutes)]
    return learned if counting == included else replace(learned, sums=sides.add_up(counting), parts=counting)


def _substitute(context: JobContext, backbone: str, sides: Sides[Part], learned: Trusted, part: Part) -> Part | None:
    """Return a sender's accepted sums, unless they have deleted pictures, or conflict with what is learned now."""
    with context.store.reading() as session:
        row = session.get(DeviceSums, (part.device, part.leaf, backbone))
    if row is None or not (substitute := _accepted_part(part, row)):
        return None
    if part not in learned.verdicts:  # they were checked with its last verdict
        return substitute if context.fleet.blobs.is_intact(substitute.digest) else None
    with suppress(BlobError):
        is_complete = _has_all_accepted_pictures(row, partial(read_stored, context))
        if is_complete and sides.admits(substitute, part, learned.sums):
            return substitute
    return None


def _to_check(parts: Sequence[Part]) -> dict[Part, None]:
    """Select the parts that have no verdict, or one that may no longer hold."""
    arrivals = sorted(part.received_at for part in parts)
    is_disputed = 2 * sum(bool(part.doubt) for part in parts) >= len(parts)

    def is_stale(part: Part) -> bool:
        return len(parts) - bisect_right(arrivals, part.checked_at) >= STALE_SHARE * len(parts)

    return dict.fromkeys(part for part in parts if not part.checked_at or is_stale(part) or is_disputed)


def note_verdicts(session: JobSession, context: JobContext, backbone: str, found: Trusted) -> None:
    """Store the verdicts, except for sums that have been replaced meanwhile."""
    verdicts = found.verdicts.items()
    doubts = {(part.device, part.leaf, part.digest): CONTRADICTS if is_wrong else "" for part, is_wrong in verdicts}
    stored_sums.note_doubts(session, backbone, doubts, context.fleet.clock())
    substituted = {_sender(part) for part in found.parts if part.is_substitute}
    judged = (part for part in found.all_parts if part.doubt or part in found.verdicts)
    replaced = [(part.device, part.leaf, part.digest) for part in judged if _sender(part) not in substituted]
    stored_sums.drop_accepted(session, backbone, replaced)
    unchecked = {_sender(part) for part in found.all_parts if part not in found.verdicts}
    _store_objections(session, backbone, _objections(found, context.fleet.clock()), unchecked)


def _objections(found: Trusted, now: float) -> Iterator[Objection]:
    for part, conflict in found.conflicts.items():
        opponent = (
            next(_sender(each) for each in found.all_parts if each != part) if len(found.all_parts) == PAIR else ""
        )
        yield Objection(_sender(part), conflict.cause, conflict.labels, found.verdicts[part], now, opponent)


def _sender(part: Part) -> str:
    return sender_of(part.device, part.leaf)


def read_stored(context: JobContext, digest: str) -> FeatureSums:
    return feature_sums.read(context.fleet.blobs.get(digest))[1]


def _total(
    context: JobContext, backbone: str, parts: Collection[Part], read_sums: Callable[[str], FeatureSums]
) -> FeatureSums:
    """Add up sums, starting from the previous total if possible. The result is exact either way.

    All intact sums are added before an error is raised, so that one round finds every damaged file.
    """
    totals = context.feature_totals
    wanted = Counter(part.digest for part in parts)
    held, total = totals.pop(backbone, (Counter[str](), None))
    try:
        if total is not None:
            total = reduce(sub, map(partial(read_stored, context), (held - wanted).elements()), total)
            held = held & wanted
    except BlobError:  # it was deleted
        held = Counter[str]()
        total = None
    for digest, count in (wanted - held).items():
        with suppress(BlobError):
            total = reduce(add, [*([total] if total else []), *[read_sums(digest)] * count])
            held[digest] += count
    if total is not None:
        totals[backbone] = held, total
    for oldest in list(totals)[:-KEPT_TOTALS]:
        del totals[oldest]
    if total is None or held != wanted:
        raise BlobError(f"the sums in blob {min(wanted - held)} are missing or damaged")
    return total
