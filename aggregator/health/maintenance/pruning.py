"""Delete the rows of a pretrained fleet's old rounds and versions, since every label adds some.

A round or version is old when it is older than `KEPT_S`, and `KEPT_ROUNDS` rounds have followed it. Old ones stay if
something still reads them (`_needed_rounds`, `_needed_versions`). The newest round always stays, so numbers never
repeat. Totals do not fall: energy moves to round `EARLIER` of the ledger, and updates are added to `PrunedUpdates`.

A job that trains from scratch keeps all rows. Its schedules and its privacy account read every round.
"""

from collections import defaultdict
from collections.abc import Collection
from typing import Final

from sqlalchemy import delete, func, select

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import backbone, pins, ratings, versions
from bitfleet.aggregator.planner import runs
from bitfleet.aggregator.planner.round_cost import COST_KNOWN_S
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.tasks import mark_missed
from bitfleet.aggregator.storage import columns, history, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_rounds import IS_TUNING
from bitfleet.aggregator.storage.tables import (
    BaseStep,
    Device,
    Energy,
    Export,
    LeafSum,
    MaskSum,
    Model,
    PrunedUpdates,
    Round,
    RoundCode,
    RoundState,
    Task,
    Update,
)
from bitfleet.protocol.costs.budget import DAY_S

KEPT_S: Final = COST_KNOWN_S + DAY_S
"""Training budgets read the energy of rounds for `COST_KNOWN_S`."""
KEPT_ROUNDS: Final = 100
"""More than the selection of devices, the policy and the health checks look back."""
AT_ONCE: Final = 100
"""The most rounds and versions to delete after one round, so that an upgraded database does not block the fleet."""
EVERY_S: Final = 3600.0
"""Finding the rows reads all rounds, so it is repeated sooner only if it has found `AT_ONCE`."""
EARLIER: Final = 0
"""The round under which the ledger has the energy of all deleted rounds."""

_FROM_SCRATCH: Final = (RoundCode.TRAIN, RoundCode.CALIBRATE, RoundCode.VOTE)


def end_overdue_tasks(context: JobContext) -> None:
    """Mark the tasks of sums and scores as missed once nothing waits for them. An answer would still be accepted."""
    before = context.fleet.clock() - context.job.deadline_s
    with context.store.reading() as session:
        tasks = [task for task in stored_tasks.open_tasks(session) if task.kind in {RoundCode.SOLVE, RoundCode.SCORE}]
    overdue = {task.round for task in tasks if task.closed_at is not None and task.opened_at < before}
    if overdue:
        with context.store.transaction() as session:
            mark_missed(session, Task.round.in_(overdue))


def prune(context: JobContext, newest: int) -> None:
    """Delete old rounds and versions. Call this between rounds, after old files have been removed."""
    if context.fleet.monotonic() < context.pruned_s + EVERY_S:
        return
    with context.store.reading() as session:
        numbers, models = _unneeded(session, context, newest - KEPT_ROUNDS)
    if max(len(numbers), len(models)) < AT_ONCE:
        context.pruned_s = context.fleet.monotonic()
    if numbers or models:
        with context.store.transaction() as session:
            _delete_rounds(session, numbers)
            history.remove_totals(session, context.name, numbers)
            session.execute(delete(Export).where(Export.version.in_(models)))
            session.execute(delete(Model).where(Model.version.in_(models)))


def _unneeded(session: JobSession, context: JobContext, last_old: int) -> tuple[list[int], list[int]]:
    """Return the rounds and versions to delete. A version that stays keeps the rounds that have made and trained it."""
    before = context.fleet.clock() - KEPT_S
    is_old = (Round.number <= last_old) & (Round.opened_at < before) & Round.kind.not_in(_FROM_SCRATCH)
    old_rounds = set(session.scalars(select(Round.number).where(is_old)))
    if not old_rounds:
        return [], []
    old_rounds -= _needed_rounds(session, context)
    old_models = set(session.scalars(select(Model.version).where(Model.version <= last_old, Model.made_at < before)))
    old_models -= _needed_versions(session, context)
    for number, base in session.execute(select(Round.number, Round.base_version)):
        if number not in old_rounds:
            old_models -= {number, base}
    models = sorted(old_models)[:AT_ONCE]
    trained = set[int]()
    staying = select(Model.version, Model.trained_in).where(Model.version.not_in(models))
    for version, trained_in in session.execute(staying):
        old_rounds.discard(version)
        trained.update(trained_in)
    return sorted(old_rounds - _with_pauses(session, trained))[:AT_ONCE], models


def _needed_rounds(session: JobSession, context: JobContext) -> set[int]:
    """List the rounds that decisions read, however old they are."""
    newest = select(func.max(Round.number))
    sums = newest.where(columns.ROUND_SUMS != "").group_by(Round.ending)  # rejected sums are not tried again
    has_struck = (Update.doubt != "") | ~Update.accepted
    quarantined = select(Device.id).where(Device.quarantined != "")
    queries = (
        newest.where(columns.ROUND_HELD_OUT != "").group_by(Round.job),  # shows that a classifier was ever solved
        *(sums.where(columns.ROUND_BACKBONE == key) for key in ladder.backbones(session)),
        newest.where(Round.kind == RoundCode.MAKE, columns.ROUND_SCORED != "").group_by(columns.ROUND_RUNG),
        newest.where(Round.kind == RoundCode.MAKE).group_by(columns.ROUND_RUNG),
        select(Update.round).where(has_struck, Update.device.in_(quarantined)),
    )
    found = {number for query in queries for number in session.scalars(query)}
    return found | _needed_training(session, context)


def _needed_training(session: JobSession, context: JobContext) -> set[int]:
    """List the newest round of training, which may be paused, and those of each rung's last training."""
    if context.fleet.root is not None:  # only the root knows which of them the layers in use come from
        return set(session.scalars(select(Round.number).where(IS_TUNING)))
    tuning = select(Round.number, Round.state, columns.ROUND_RUNG).where(IS_TUNING)
    rows = session.execute(tuning.order_by(Round.number)).all()
    merged = defaultdict[str, list[int]](list)
    for number, state, rung in rows:
        if state is RoundState.ANNOUNCED:
            merged[rung].append(number)
    found = {number for numbers in merged.values() for number in numbers[-runs.ROUNDS :]}
    found.update(number for number, _, _ in rows[-1:])
    return _with_pauses(session, found)


def _with_pauses(session: JobSession, numbers: Collection[int]) -> set[int]:
    """Add the paused rounds that belong to these rounds of training. They have some of the updates."""
    rows = session.execute(select(Round.number, columns.ROUND_FIRST).where(IS_TUNING))
    first_of = {number: first or number for number, first in rows}
    firsts = {first_of.get(number) for number in numbers}
    return {number for number, first in first_of.items() if first in firsts}


def _needed_versions(session: JobSession, context: JobContext) -> set[int]:
    """List the versions that are in use, that others are compared with, or that can still be restored or run."""
    in_use = versions.released_and_candidates(session)
    found = {0, backbone.origin(session).version, *(row.version for row in in_use)}
    found.update(file.version for file in pins.all_files(session))
    found.update(file.version for row in in_use if (file := backbone.features_file(session, row.backbone)))
    for precision in (ratings.BY_DEVICES, *session.scalars(select(Export.precision).distinct())):
        compared = (ratings.best(session, precision), ratings.latest(session, precision))
        found.update(rating.version for rating in compared if rating is not None)
    newest = select(func.max(Model.version)).where(Model.released)
    found.update(session.scalars(newest.where(Model.trained == 0).group_by(Model.backbone)))  # a rung may go back to it
    stored = context.fleet.blobs.sizes()
    models = newest.add_columns(Model.digest).group_by(Model.digest)
    exports = select(func.max(Export.version), Export.digest).group_by(Export.digest)
    found.update(version for rows in (models, exports) for version, digest in session.execute(rows) if digest in stored)
    return found


def _delete_rounds(session: JobSession, numbers: Collection[int]) -> None:
    _carry_energy(session, numbers)
    _carry_updates(session, numbers)
    for table in (Energy, Update, Task, LeafSum, BaseStep):
        session.execute(delete(table).where(table.round.in_(numbers)))
    session.execute(delete(MaskSum).where(MaskSum.job == session.job, MaskSum.round.in_(numbers)))
    session.execute(delete(Round).where(Round.number.in_(numbers)))


def _carry_energy(session: JobSession, numbers: Collection[int]) -> None:
    is_pruned = Energy.round.in_(numbers)
    key = (Energy.device, Energy.purpose, Energy.source)
    earlier = select(Energy).where(Energy.round == EARLIER, Energy.device.in_(select(Energy.device).where(is_pruned)))
    totals = {(row.device, row.purpose, row.source): row for row in session.scalars(earlier)}
    sums = session.execute(select(*key, func.sum(Energy.energy_mj)).where(is_pruned).group_by(*key)).all()
    for device, purpose, source, energy_mj in sums:
        if total := totals.get((device, purpose, source)):
            total.energy_mj += energy_mj
        else:
            session.add(Energy(round=EARLIER, device=device, purpose=purpose, source=source, energy_mj=energy_mj))


def _carry_updates(session: JobSession, numbers: Collection[int]) -> None:
    is_pruned = Update.round.in_(numbers)
    earlier = select(PrunedUpdates).where(PrunedUpdates.device.in_(select(Update.device).where(is_pruned)))
    totals = {(row.device, row.refusal): row for row in session.scalars(earlier)}
    rows = select(Update.device, Update.refusal, Update.payload_bytes, Update.fp32_bytes, Update.received_at)
    for device, refusal, payload_bytes, fp32_bytes, received_at in session.execute(rows.where(is_pruned)).all():
        total = totals.get((device, refusal))
        if total is None:
            total = PrunedUpdates(device=device, refusal=refusal, count=0, payload_bytes=0, fp32_bytes=0, last_at=0.0)
            totals[device, refusal] = total
            session.add(total)
        total.count += 1
        total.payload_bytes += payload_bytes
        total.fp32_bytes += fp32_bytes
        total.last_at = max(total.last_at, received_at)
