"""A sender's last accepted sums, which count in place of newer ones that are held back.

They are dropped if the newer ones lack any of their pictures, because a deletion is never held back. They also exist
only for the backbones of their time, so a new backbone would lose them.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Final

import numpy as np

from bitfleet.aggregator.planner.versions.coverage import MissingData, Pictures
from bitfleet.aggregator.planner.versions.freshness import has_other_flips
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder.sums import collected_sums, wanted_flips
from bitfleet.aggregator.scheduler.ladder.sums.label_check import sender_of
from bitfleet.aggregator.scheduler.tasks.view import Part
from bitfleet.aggregator.storage.job_state import stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import DeviceSums, Model
from bitfleet.protocol.classifier.feature_sums import FeatureSums, is_positive_definite

ROUNDING: Final = 1e-3
"""Far above the error of an eigenvalue, and far below the square of a feature."""


def substitute_for(held_back: Part, row: DeviceSums) -> Part | None:
    """Return a row's accepted sums. Flips that the newer sums lack may have been forbidden, and are left out."""
    digest = row.accepted_digest
    flips = wanted_flips.flips_of_classes(row.accepted_labels, bytes.fromhex(row.accepted_turns))
    if has_other_flips(flips, held_back.flips):
        digest = row.accepted_plain_digest
        flips = b""
    if not digest:
        return None
    return Part(digest, sum(row.accepted_labels.values()), row.device, row.leaf, flips=flips, is_substitute=True)


def has_all_accepted_pictures(row: DeviceSums, read: Callable[[str], FeatureSums]) -> bool:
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
