"""A sender's last accepted sums, which count in place of newer ones that are held back.

They are dropped if the newer ones lack any of their pictures, because a deletion is never held back. They also exist
only for the backbones of their time, so a new backbone would lose them.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import numpy as np

from aggregator import ladder
from aggregator.ladder.sums import collected_sums, wanted_turns
from aggregator.policy.coverage import MissingData
from aggregator.policy.freshness import has_other_flips
from aggregator.policy.reasons import LEAF
from aggregator.storage.job_state import stored_sums
from aggregator.storage.store import JobSession
from aggregator.storage.tables import DeviceSums, Model
from aggregator.tasks.view import Part
from protocol.classifier.feature_sums import FeatureSums

ROUNDING: Final = 1e-3
"""Far above the error of an eigenvalue, and far below the square of a feature."""


def substitute_for(held_back: Part, row: DeviceSums) -> Part | None:
    """Return a row's accepted sums. Flips that the newer sums lack may have been forbidden, and are left out."""
    digest = row.accepted_digest
    flips = wanted_turns.flips_of_classes(row.accepted_labels, bytes.fromhex(row.accepted_turns))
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
    if 0 <= after.count - before.count <= after.inputs // 2:
        with suppress(np.linalg.LinAlgError):
            np.linalg.cholesky(after.products_II - before.products_II + ROUNDING * np.eye(after.inputs))
            return True
    return False


def coverage_without_substitutes(session: JobSession, model: Model) -> dict[str, int]:
    """Count those of a version's pictures that any other backbone can learn too."""
    substitutes = sum(_substitutes(session, model.backbone).values(), Counter[str]())
    return dict(Counter(model.coverage) - substitutes)


def lost_by_replacing(session: JobSession, released: Model, backbone: str = "") -> MissingData:
    """Find the classes that a rung would lose with another backbone, by default a new one. Forgetting comes first."""
    substitutes = _substitutes(session, released.backbone)
    if not substitutes or ladder.is_withdrawn(session, released):
        return MissingData()
    lost = released.coverage.keys() - coverage_without_substitutes(session, released).keys()
    by_name = collected_sums.naming(session)
    for _, labels in stored_sums.learned_labels(session, backbone):
        lost -= by_name(labels).keys()
    holders = sorted(sender for sender, pictures in substitutes.items() if not lost.isdisjoint(pictures))
    return MissingData(classes=tuple(sorted(lost)), holders=tuple(holders), is_held_back=True)


def _substitutes(session: JobSession, backbone: str) -> dict[str, Counter[str]]:
    """Count the pictures in the accepted sums of senders that are held back, by class name."""
    rows = (row for row in stored_sums.held_back_sums(session) if row.backbone == backbone)
    return {
        row.device or f"{LEAF}{row.leaf}": Counter(collected_sums.naming(session)(row.accepted_labels)) for row in rows
    }
