"""Remove what the fleet has learned from a device, or all of its training.

Feature sums are deleted, and the next classifier is solved without them. Training cannot be subtracted, so its rounds
are marked as withdrawn. The planner then replaces every rung that descends from one with the pretrained network.
The versions that it has taught until then are withheld (`aggregator.models.forgotten`).
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Final

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.models import backbone, classes, forgotten, pins, scores, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import candidates, collected_sums, stages
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage import (
    entries,
    stored_devices,
    stored_installations,
    stored_models,
    stored_rounds,
    stored_sums,
    stored_tasks,
)
from bitfleet.aggregator.storage.entries import WITHDRAWALS, Withdrawal
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, MAIN, Device, Model, Pause, RoundCode
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES


@dataclass(frozen=True, slots=True)
class Forgotten:
    """What forgetting a device removed, and what remains.

    Attributes:
        pictures: how many pictures the next version no longer uses.
        trained_rounds: how many rounds trained a model from scratch with its updates; their effect remains.
        before: the newest version from before those rounds; None if there is none, or no such round.
        rungs: those that were trained with its updates, and return to the pretrained network.
        first_version: the oldest version that it may have taught; None if there is none.
        waits_for_resume: whether the current version is withheld, and paused rounds make no successor.
        ended_pins: how many pins of the job, its groups and its devices have ended, because it has taught their files.
    """

    pictures: int
    trained_rounds: int
    before: int | None
    rungs: tuple[str, ...] = ()
    first_version: int | None = None
    waits_for_resume: bool = False
    ended_pins: int = 0


def delete_sums(session: JobSession, context: JobContext, member: Device) -> int:
    """Delete a device's feature sums in all jobs, and return their pictures."""
    job = session.job
    session.enter(None)
    rows = stored_sums.of_sender(session, member.id)
    if rows:
        used_before = stored_models.files_of_sums(session)
        stored_sums.delete_of_sender(session, member.id)
        unused = used_before - stored_models.files_of_sums(session)
        context.fleet.blobs.remove(digest for digest in unused if digest in context.fleet.blobs)
        if context.fleet.root is None:
            _solve_again(session, context.fleet, {row.job for row in rows})
    session.enter(job)
    _leave_out(session, member.id)
    return rows[0].pictures if rows else 0


def _solve_again(session: JobSession, fleet: FleetContext, jobs: Collection[str]) -> None:
    """Outdate all classifiers of these jobs, including any that is being solved."""
    stored_rounds.withdraw_solving(session, jobs)
    for name in jobs:
        entries.SUMS_DELETED_AT.put(session, fleet.clock(), name)


def _leave_out(session: JobSession, device: str) -> None:
    """Delete a device's scores, and stop counting its pictures as missing."""
    scores.forget_references(session, device)
    for row in versions.released_and_candidates(session):
        scores.remove_devices(session, row, [device])
        if device in row.missing:
            row.missing = {name: each for name, each in row.missing.items() if name != device}


def forget(session: JobSession, context: JobContext, member: Device) -> Forgotten:
    """Forget a device in every job that it has worked for."""
    pictures = delete_sums(session, context, member)
    stored_installations.delete_of_device(session, member.id)
    session.enter(None)
    jobs = stored_tasks.jobs_with_updates(session, member.id)
    rungs = list[str]()
    first_versions = dict[str, int | None]()
    ended_pins = 0
    for job in sorted(jobs):
        session.enter(job)
        if versions.current(session).backbone:
            rungs += _withdraw_updates(session, context.fleet, member.id)
        first_versions[job] = _withhold_taught(session, context.fleet, member.id)
        ended_pins += pins.end_taught(session)
    entries.DEVICE_FORGOTTEN_AT.put(session, context.fleet.clock(), member.id)
    session.enter(context.name)
    trained = stored_tasks.rounds_that_merged(session, member.id, RoundCode.TRAIN, RoundCode.CALIBRATE, RoundCode.VOTE)
    before = stored_models.released_before(session, TOP_RUNG, trained[0]) if trained else None
    first = first_versions.get(context.name)
    waits = first is not None and waits_for_resume(session)
    return Forgotten(pictures, len(trained), before, tuple(dict.fromkeys(rungs)), first, waits, ended_pins)


def waits_for_resume(session: JobSession) -> bool:
    """Whether a pause would delay the successor of a withheld version. A model from scratch needs none."""
    return bool(session.get(Pause, ()) and versions.current(session).backbone)


def rungs_tuned_by(session: JobSession, names: Collection[str]) -> list[str]:
    """Name the job's released rungs that any of these devices has helped to fine-tune."""
    tuned = (row for row in versions.released(session).values() if row.backbone and row.trained_in)
    return [
        row.rung
        for row in tuned
        if not stored_tasks.devices_merged_in(session, tuple(row.trained_in)).isdisjoint(names)
    ]


def first_taught(session: JobSession, names: Sequence[str]) -> int | None:
    """Return the job's first version that any of these devices may have taught since it was last forgotten."""
    forgotten_at = entries.DEVICE_FORGOTTEN_AT.by_owner(session)
    by_time = defaultdict[float, list[str]](list)
    for name in names:
        by_time[forgotten_at.get(name, 0.0)].append(name)
    rounds = [
        stored_tasks.first_taught(session, same[begin : begin + devices.PORTION], after)
        for after, same in by_time.items()
        for begin in range(0, len(same), devices.PORTION)
    ]
    newest = forgotten.newest_version(session)
    return min((number for number in rounds if number is not None and number <= newest), default=None)


def _withhold_taught(session: JobSession, fleet: FleetContext, device: str) -> int | None:
    """Withhold the job's versions that a device has taught since it was last forgotten, and return the first."""
    first = stored_tasks.first_taught(session, [device], entries.DEVICE_FORGOTTEN_AT.get(session, device) or 0.0)
    if first is None or first > forgotten.newest_version(session):
        return None
    _withhold_from(session, fleet, first)
    return max(first, 1)


def _withhold_from(session: JobSession, fleet: FleetContext, first: int) -> None:
    """Withhold all versions from `first` on. The newest needs a successor even if the sums are as before."""
    job = session.job or MAIN
    forgotten.add_spans(session, {forgotten.newest_version(session): first})
    if fleet.root is None and versions.current(session).backbone:
        _solve_again(session, fleet, [job])
    if context := fleet.jobs.get(job):
        context.tidied_after = -1


def _withdraw_updates(session: JobSession, fleet: FleetContext, device: str) -> list[str]:
    stored_tasks.reject_unmerged(session, device, "its device was forgotten")
    _leave_out(session, device)
    _withdraw_masked_round(session, device)
    return withdraw(session, fleet, stored_tasks.rounds_that_merged(session, device, RoundCode.TUNE))


def _withdraw_masked_round(session: JobSession, device: str) -> None:
    """Masked sums are not stored, so only their open round has them."""
    current = newest_round(session)
    if current is None or not current.masks or current.state in FINISHED:
        return
    if device in stored_tasks.accepted_digests(session, current.number):
        current.is_withdrawn = True


def reset(session: JobSession, fleet: FleetContext, rung: str | None = None) -> list[str]:
    """Withdraw the training of one rung or of all, and return the rungs that go back to the pretrained network."""
    found = withdraw(session, fleet, stored_rounds.tuning_numbers(session, rung))
    for name in versions.released(session):
        if rung in {None, name} and name not in found and candidates.discard_old_rounding(session, name):
            found.append(name)
    return found


def withdraw(session: JobSession, fleet: FleetContext, numbers: Collection[int]) -> list[str]:
    """Withdraw training rounds, and drop the candidates that descend from them. Return the rungs that lose layers."""
    if not numbers:
        return []
    kept = [row for row in kept_backbones(session) if not set(numbers).isdisjoint(row.trained_in)]
    stored_rounds.withdraw_tuning(session, numbers)
    for row in versions.candidates(session):
        if ladder.is_withdrawn(session, row):
            stages.retire(session, version=row.version)
    affected = [row for row in versions.released(session).values() if not set(numbers).isdisjoint(row.trained_in)]
    in_use = stored_devices.run_or_wanted(session) | ladder.wanted_at_leaves(fleet, session.job or MAIN)
    for row in affected:
        candidates.discard_old_rounding(session, row.rung)
        if row.is_top and (of_move := candidates.of_next_network(session)):  # forgetting comes first
            stages.retire(session, version=of_move.version)
        if not row.is_top and row.rung not in in_use:
            scores.store_for(session, row.backbone, {})  # so that no device moves there before it is replaced
    candidates.forget_others(session)
    return list(dict.fromkeys(row.rung for row in (*affected, *kept)))


def follow_leaves(context: JobContext) -> None:
    """On a root, forget what the leaves have forgotten."""
    _withdraw_like_leaves(context)
    _withhold_like_leaves(context)


def _withhold_like_leaves(context: JobContext) -> None:
    """Only an online leaf counts, since the next version must get its new total.

    Its old total is deleted, because a report may name the forgotten versions before it announces new sums.
    """
    reported = {name: dict(each.forgotten) for name, each in context.leaf_ladders().items() if each.forgotten}
    if not reported:
        return
    with context.store.reading() as session:
        known = entries.FORGOTTEN_AT_LEAVES.get(session) or {}
    new = [(name, first) for name, own in reported.items() for _, first in own.items() - known.get(name, {}).items()]
    if new:
        with context.store.transaction() as session:
            for name, _ in new:
                stored_sums.delete_of_sender(session, "", name)
            _withhold_from(session, context.fleet, min(first for _, first in new))
            pins.end_taught(session)
            entries.FORGOTTEN_AT_LEAVES.put(session, known | reported)


def follow_root(context: JobContext, reported: Sequence[tuple[int, int]]) -> None:
    """On a leaf, withhold the versions that its root withholds."""
    if not reported:
        return
    with context.store.reading() as session:
        known = entries.FORGOTTEN_AT_ROOT.get(session) or {}
    found = forgotten.united(known, dict(reported))
    if found != known:
        with context.store.transaction() as session:
            entries.FORGOTTEN_AT_ROOT.put(session, found)
            session.flush()
            pins.end_taught(session)
        context.tidied_after = -1


def _withdraw_like_leaves(context: JobContext) -> None:
    """Withdraw the rounds that have merged, or would merge, what a leaf has withdrawn."""
    ladders = context.leaf_ladders(online=False)
    numbers = set[int]()
    with context.store.reading() as session:
        for leaf, reported in ((name, each.withdrawn) for name, each in ladders.items() if each.withdrawn):
            sums = stored_tasks.leaf_sums(session, tuple(reported))
            numbers.update(row.merged or row.round for row in sums if row.leaf == leaf and row.digest)
        numbers -= stored_rounds.withdrawn_tuning(session) if numbers else set()
    if numbers:
        with context.store.transaction() as session:
            withdraw(session, context.fleet, numbers)


# --- fine-tuned backbones outlast their withdrawn model by a day: pictures are often deleted and copied in again ---
# No device is offered one meanwhile. If the pictures return, `aggregator.rounds.rollback` makes each a candidate of
# its rung. Otherwise `aggregator.health.maintenance.retention` removes them.

KEPT_S: Final = 86_400.0
"""Long enough to copy or sort pictures overnight. `docs/concepts/privacy.md` promises that it is no longer."""


def withdrawals(session: JobSession) -> list[Withdrawal]:
    """List the withdrawals whose fine-tuning has neither returned nor been erased, oldest first."""
    return WITHDRAWALS.get(session) or []


def keep_backbones(session: JobSession, version: int, now: float) -> None:
    """Note the backbones that devices run or are about to get, before `version` replaces all rungs."""
    approved = {row.rung: row for row in versions.candidates(session) if row.is_approved}
    tuned = [row for row in (versions.released(session) | approved).values() if row.trained_in]
    tuned.sort(key=lambda row: not row.is_top)
    known = classes.known(session)
    withdrawal = Withdrawal(
        version=version,
        until=now + KEPT_S,
        labels=len(known.names) if known else 0,
        kept=tuple(row.version for row in tuned),
    )
    earlier = [other for other in withdrawals(session) if other.version != version]  # a crash may repeat this
    _store_withdrawals(session, [*earlier, withdrawal])


def kept_backbones(session: JobSession) -> list[Model]:
    """List the versions whose backbones can still return."""
    rows = (session.get(Model, version) for withdrawal in withdrawals(session) for version in withdrawal.kept)
    return [row for row in rows if row is not None and not ladder.is_withdrawn(session, row)]


def is_erased(session: JobSession, row: Model) -> bool:
    """Whether a version was fine-tuned before its model was withdrawn, and can never be used again."""
    return ladder.is_withdrawn(session, row) and row.version < backbone.origin(session).version


def with_returned_pictures(session: JobSession, now: float) -> Withdrawal | None:
    """Return the newest withdrawal whose classes are back. A fleet that begins again with others has none."""
    for withdrawal in reversed(withdrawals(session)):
        learned = collected_sums.recorded_inputs(versions.current(session)).names or {}
        returned = [label for label in learned if label < withdrawal.labels]
        if now < withdrawal.until and len(returned) >= LEAST_CLASSES:
            return withdrawal
    return None


def drop_first_kept(session: JobSession, withdrawal: Withdrawal) -> None:
    """Stop keeping a withdrawal's first version. It ends with its last one."""
    if rest := withdrawal.kept[1:]:
        shorter = replace(withdrawal, kept=rest)
        _store_withdrawals(session, [shorter if other == withdrawal else other for other in withdrawals(session)])
    else:
        end_withdrawal(session, withdrawal)


def end_withdrawal(session: JobSession, withdrawal: Withdrawal) -> None:
    _store_withdrawals(session, [other for other in withdrawals(session) if other != withdrawal])


def _store_withdrawals(session: JobSession, remaining: Sequence[Withdrawal]) -> None:
    if remaining:
        WITHDRAWALS.put(session, list(remaining))
    else:
        WITHDRAWALS.delete(session)
