"""Fine-tuned backbones outlast their withdrawn model by a day, since pictures are often deleted and copied in again.

No device is offered one meanwhile. If the pictures return, `aggregator.rounds.restoring` makes each a candidate of its
rung. Otherwise `aggregator.health.maintenance.erasing` removes them.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from bitfleet.aggregator.models import backbone, classes, versions
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder.sums import inputs
from bitfleet.aggregator.storage.entries import _WITHDRAWALS, _Withdrawal
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES

KEPT_S: Final = 86_400.0
"""Long enough to copy or sort pictures overnight. `docs/concepts/privacy.md` promises that it is no longer."""


def withdrawals(session: JobSession) -> list[_Withdrawal]:
    """List the withdrawals whose fine-tuning has neither returned nor been erased, oldest first."""
    return _WITHDRAWALS.get(session) or []


def keep(session: JobSession, version: int, now: float) -> None:
    """Note the backbones that devices run or are about to get, before `version` replaces all rungs."""
    approved = {row.rung: row for row in versions.candidates(session) if row.is_approved}
    tuned = [row for row in (versions.released(session) | approved).values() if row.trained_in]
    tuned.sort(key=lambda row: not row.is_top)
    known = classes.known(session)
    withdrawal = _Withdrawal(
        version=version,
        until=now + KEPT_S,
        labels=len(known.names) if known else 0,
        kept=tuple(row.version for row in tuned),
    )
    earlier = [other for other in withdrawals(session) if other.version != version]  # a crash may repeat this
    _store(session, [*earlier, withdrawal])


def kept(session: JobSession) -> list[Model]:
    """List the versions whose backbones can still return."""
    rows = (session.get(Model, version) for withdrawal in withdrawals(session) for version in withdrawal.kept)
    return [row for row in rows if row is not None and not ladder.is_withdrawn(session, row)]


def is_erased(session: JobSession, row: Model) -> bool:
    """Whether a version was fine-tuned before its model was withdrawn, and can never be used again."""
    return ladder.is_withdrawn(session, row) and row.version < backbone.origin(session).version


def with_returned_pictures(session: JobSession, now: float) -> _Withdrawal | None:
    """Return the newest withdrawal whose classes are back. A fleet that begins again with others has none."""
    for withdrawal in reversed(withdrawals(session)):
        learned = inputs.recorded_inputs(versions.current(session)).names or {}
        returned = [label for label in learned if label < withdrawal.labels]
        if now < withdrawal.until and len(returned) >= LEAST_CLASSES:
            return withdrawal
    return None


def drop_first(session: JobSession, withdrawal: _Withdrawal) -> None:
    """Stop keeping a withdrawal's first version. It ends with its last one."""
    if rest := withdrawal.kept[1:]:
        shorter = replace(withdrawal, kept=rest)
        _store(session, [shorter if other == withdrawal else other for other in withdrawals(session)])
    else:
        end(session, withdrawal)


def end(session: JobSession, withdrawal: _Withdrawal) -> None:
    _store(session, [other for other in withdrawals(session) if other != withdrawal])


def _store(session: JobSession, remaining: Sequence[_Withdrawal]) -> None:
    if remaining:
        _WITHDRAWALS.put(session, list(remaining))
    else:
        _WITHDRAWALS.delete(session)
