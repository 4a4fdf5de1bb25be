"""The total of all feature sums whose labels are not held back. This runs in the background.

A version reads only the sums that have changed: the total is kept, and so is each verdict on a device's labels.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache, partial, reduce
from operator import add, sub
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models.features import feature_shape
from bitfleet.aggregator.planner.versions.objections import Objection
from bitfleet.aggregator.scheduler.ladder.sums import accepted_sums, label_check
from bitfleet.aggregator.scheduler.tasks.view import Part
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.job_state import stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import DeviceSums
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.conflicts import Conflict, Examiner, HoldOutCodes
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.sides import PAIR, Sides
from bitfleet.protocol.model.rungs import DEFAULT_RUNG_COUNT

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


def trusted(
    context: JobContext, backbone: str, parts: Sequence[Part], combined: Combine, hold_out: HoldOutCodes | None = None
) -> Trusted:
    """Add up at least one part, with substitutes for those that are held back. `combined` is `classes.combining`.

    Raises:
        BlobError: sums are missing or damaged.
    """
    with context.store.reading() as session:
        history = label_check.read_history(session, backbone)
        questions = label_check.questions_by_label(session)
    suspects = _to_check(parts) | dict.fromkeys(filter(history.needs_review, parts))
    read_sums = lru_cache(PAIR)(partial(read, context))  # new sums are added to the total, and then judged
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
    if row is None or not (substitute := accepted_sums.substitute_for(part, row)):
        return None
    if part not in learned.verdicts:  # they were checked with its last verdict
        return substitute if context.fleet.blobs.is_intact(substitute.digest) else None
    with suppress(BlobError):
        is_complete = accepted_sums.has_all_accepted_pictures(row, partial(read, context))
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
    label_check.store_objections(session, backbone, _objections(found, context.fleet.clock()), unchecked)


def _objections(found: Trusted, now: float) -> Iterator[Objection]:
    for part, conflict in found.conflicts.items():
        opponent = (
            next(_sender(each) for each in found.all_parts if each != part) if len(found.all_parts) == PAIR else ""
        )
        yield Objection(_sender(part), conflict.cause, conflict.labels, found.verdicts[part], now, opponent)


def _sender(part: Part) -> str:
    return label_check.sender_of(part.device, part.leaf)


def read(context: JobContext, digest: str) -> FeatureSums:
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
            total = reduce(sub, map(partial(read, context), (held - wanted).elements()), total)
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
