"""Judge a fine-tuned backbone again when better evidence arrives: test pictures, or labels of other days.

The pretrained network then becomes the rung's candidate, and is released only if it is clearly better.
"""

from dataclasses import replace
from hashlib import sha256

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import scores
from bitfleet.aggregator.planner.site_tests import Evidence, are_enough, has_new_evidence, pictures_in
from bitfleet.aggregator.storage.entries import JUDGED_ON
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model


def is_due(session: JobSession, context: JobContext, released: Model) -> bool:
    """An earlier release has not recorded what it judged on. It has used the validation pictures, but no tests."""
    if not released.trained_in:
        return False
    now = _evidence(session, context, released)
    judged = (JUDGED_ON.get(session) or {}).get(released.rung, Evidence(validated=now.validated))
    return has_new_evidence(judged, now)


def record(session: JobSession, context: JobContext, row: Model) -> None:
    """Note that a fine-tuned version is judged on what is known now."""
    JUDGED_ON.put(session, (JUDGED_ON.get(session) or {}) | {row.rung: _evidence(session, context, row)})


def _evidence(session: JobSession, context: JobContext, row: Model) -> Evidence:
    measured = scores.of_backbone(session, row.backbone)
    found = Evidence(validated=scores.count_grouped(measured), at=context.fleet.clock())
    tests = scores.site_results(row, measured)
    if not are_enough(tests, len(row.coverage)):
        return found
    sources = sha256(" ".join(sorted(each.source for each in tests.values())).encode()).hexdigest()
    return replace(found, tested=pictures_in(tests), sources=sources)
