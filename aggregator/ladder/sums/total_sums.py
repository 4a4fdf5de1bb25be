"""The total of all feature sums whose labels do not contradict the others. This runs in the background.

A version reads only the sums that have changed: the total is kept, and so is each verdict on a device's labels.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial, reduce
from operator import add, sub
from typing import Final

from aggregator.context import JobContext
from aggregator.models.features import feature_shape
from aggregator.storage.blobs import BlobError
from aggregator.storage.job_state import stored_sums
from aggregator.storage.store import JobSession
from aggregator.tasks.view import Part
from protocol.classifier import feature_sums
from protocol.classifier.feature_sums import FeatureSums
from protocol.classifier.ridge import contradicting

CONTRADICTS: Final = "its labels contradict those of the other devices"
STALE_SHARE: Final = 0.25
"""A verdict is reached again when this share of the devices has sent new sums since."""
KEPT_TOTALS: Final = 4
"""One for each rung of the default ladder. Each takes 8 MB."""

Combine = Callable[[FeatureSums], FeatureSums]


@dataclass(frozen=True)
class Trusted:
    """The total of `parts`. `verdicts` says of the parts that were checked whether they contradict the others."""

    sums: FeatureSums
    parts: Sequence[Part]
    verdicts: dict[Part, bool]


def trusted(context: JobContext, backbone: str, parts: Sequence[Part], combined: Combine) -> Trusted:
    """Add up at least one part, except those with contradicting labels. `combined` is `classes.combining`.

    Raises:
        BlobError: sums are missing or damaged.
    """
    suspects = _to_check(parts)
    included = [part for part in parts if part in suspects or not part.doubt]
    devices = 2 * len(included) - len(parts)  # those that are left out already must stay a minority too
    total = combined(_total(context, backbone, included))
    roots = feature_shape(context.network_of(backbone)).roots
    wrong = set(contradicting(total, devices, list(suspects), lambda part: combined(read(context, part.digest)), roots))
    if wrong:
        included = [part for part in included if part not in wrong]
        total = combined(_total(context, backbone, included))
    return Trusted(total, included, {part: part in wrong for part in suspects})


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


def read(context: JobContext, digest: str) -> FeatureSums:
    return feature_sums.read(context.fleet.blobs.get(digest))[1]


def _total(context: JobContext, backbone: str, parts: Collection[Part]) -> FeatureSums:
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
            total = reduce(add, [*([total] if total else []), *[read(context, digest)] * count])
            held[digest] += count
    if total is not None:
        totals[backbone] = held, total
    for oldest in list(totals)[:-KEPT_TOTALS]:
        del totals[oldest]
    if total is None or held != wanted:
        raise BlobError(f"the sums in blob {min(wanted - held)} are missing or damaged")
    return total
