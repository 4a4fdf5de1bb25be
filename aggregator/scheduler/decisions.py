"""Carry out what the planner decides: write each device's rung, and turn the next action into a round."""

import logging
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple, Self, assert_never

from bitfleet.aggregator import devices, draft
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import backbone, exports, quantizing, versions
from bitfleet.aggregator.planner import next_work
from bitfleet.aggregator.planner.backlog import backlog
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.next_work import Action, WorkPlan, next_action, reasons
from bitfleet.aggregator.planner.rungs import choice, ranking
from bitfleet.aggregator.planner.rungs.choice import Assignment
from bitfleet.aggregator.planner.rungs.ladder import LadderMenu
from bitfleet.aggregator.planner.rungs.profiles import Profiles
from bitfleet.aggregator.scheduler import ladder, snapshot, trainers
from bitfleet.aggregator.scheduler.ladder import (
    candidates,
    fine_tuning,
    flipping,
    forgetting,
    requests,
    status,
    validation,
    wanted_sums,
)
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.scheduler.view import Due, FleetView, Step
from bitfleet.aggregator.storage import columns, entries, stored_devices
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode

# --- the devices' rungs, and the offers of models that follow from them ---

NOTICEABLE: Final = 0.02
"""A change in a rung's accuracy that makes a large fleet choose again."""

log = logging.getLogger("bitfleet.aggregator")

Choices = list[tuple[Device, Assignment]]


def assign(session: JobSession, job: Job, *rows: Device) -> None:
    """Choose rungs for some devices. The others keep theirs, and their share of the fleet's limits."""
    with _reporting_duration(job, rows):
        fleet = snapshot.read_rungs(session, job, rows)
        apply(zip(rows, choice.choose_rungs(fleet), strict=True))
    if fleet.others and isinstance(fleet.menu, LadderMenu):
        session.once(snapshot.read_plans).update(fleet.others, rows)


def choose_all(session: JobSession, job: Job, trained: Collection[str], *, over: bool) -> Choices:
    """Choose for all devices together, for a model with `trained` precisions. Nothing is written until `apply`."""
    rows = devices.members(session)
    fleet = snapshot.read_rungs(session, job, rows, is_everyone=True, model=Profiles(job, trained, over))
    return list(zip(rows, choice.choose_rungs(fleet), strict=True))


def apply(choices: Iterable[tuple[Device, Assignment]]) -> list[Device]:
    """Write the choices to the device rows, and return the rows that changed."""
    changed = []
    for device, new in choices:
        old = device.precision, device.reason, device.choice.stored, device.pinned_file
        if (new.precision, new.reason, new.choice.stored, new.pinned) != old:
            device.pinned_file = new.pinned
            device.precision = new.precision
            device.reason = new.reason
            device.choice = new.choice
            device.planned_work_j = new.day.work_j if new.day else None
            changed.append(device)
    return changed


def choose_all_again(session: JobSession, context: JobContext) -> set[str]:
    """Choose every device's rung again, and return the rungs of those whose choice has changed.

    A large fleet chooses only if the ladder has changed much. Unless its devices share a limit, this only asks
    `choose_next_rungs` to do so.
    """
    job = context.job
    # Choosing again also passes on what others have left of a shared limit, which is worth more time.
    is_large = stored_devices.count_members(session) > (devices.PORTION if job.chooses_together else devices.PER_TURN)
    statuses = status.of_rungs(session, job, requests.unlisted_fixed_rungs(session, job))
    shape: list[object] = [each.rating and round(each.rating.accuracy / NOTICEABLE) for each in statuses.values()]
    shape += [(name, ranking.objections_for(statuses, name)) for name in statuses]
    shape += [(each.leads, each.is_trained) for each in statuses.values()]
    if is_large and shape == context.chosen_for:
        return set()
    moved = set[str]()
    if is_large and not job.chooses_together:
        entries.CHOSEN_UP_TO.put(session, "")
    else:
        moved = _choose_again(session, job, devices.members(session))
    context.chosen_for = shape
    return moved


def choose_next_rungs(context: JobContext) -> bool:
    """Choose and offer the files of the next few devices, in a large fleet or after a pin. Return if that was due."""
    with context.store.reading() as session:
        after = entries.CHOSEN_UP_TO.get(session)
        if after is None:
            return False
        names = stored_devices.names_after(session, after, devices.PER_TURN)
    with context.store.transaction() as session:
        if names:
            _choose_and_offer(session, context, Device.id.between(names[0], names[-1]))
        if len(names) < devices.PER_TURN:
            entries.CHOSEN_UP_TO.delete(session)
        else:
            entries.CHOSEN_UP_TO.put(session, names[-1])
    return True


def _choose_and_offer(session: JobSession, context: JobContext, among: columns.Condition) -> None:
    rows = devices.members(session, among)
    if not rows:
        return
    before = {row.id: row.pinned_file for row in rows}
    assign(session, context.job, *rows)
    session.flush()
    repinned = [row for row in rows if row.pinned_file != before[row.id]]
    for row in repinned:
        exports.offer_model(session, context, row, is_overriding=True)
    others = among & Device.id.not_in([row.id for row in repinned])
    for version in versions.release_rule(context.job).on_offer(session):
        exports.offer_to_members(session, context, version, among=others)


def _choose_again(session: JobSession, job: Job, rows: Sequence[Device]) -> set[str]:
    """Return the rungs of the devices that need a new offer."""
    if not rows:
        return set()
    before = {row.id: _offered_with(row) for row in rows}
    snapshot.forget_rungs(session)
    with _reporting_duration(job, rows):
        fleet = snapshot.read_rungs(session, job, rows, is_everyone=True)
        changed = apply(zip(rows, choice.choose_rungs(fleet), strict=True))
        session.flush()
    return {row.precision for row in changed if _offered_with(row) != before[row.id]}


@contextmanager
def _reporting_duration(job: Job, rows: Sequence[Device]) -> Iterator[None]:
    """A joint choice cannot be divided into turns, so the log says how long it has held up the fleet."""
    began_s = time.monotonic()
    yield
    if job.chooses_together and len(rows) > devices.PER_TURN:
        log.info("chose the rungs of %d devices together, in %.1f s", len(rows), time.monotonic() - began_s)


def offer_rungs(session: JobSession, context: JobContext, number: int | None = None, made: Model | None = None) -> None:
    """Choose rungs again, and offer what has changed, or was just `made`. Round `number` waits for the offers."""
    session.flush()
    moved = choose_all_again(session, context)
    if entries.CHOSEN_UP_TO.get(session) == "":  # each device gets its offer together with its rung
        return
    for row in versions.released(session).values():
        if row is made or not moved.isdisjoint(row.precisions):
            exports.offer_to_members(session, context, row.version, round=number)


def _offered_with(row: Device) -> tuple[str, int, str]:
    return row.precision, row.choice.most_per_day, row.choice.backend


# --- a pretrained fleet's next work ---

TURN_S: Final = 10.0
"""How long a round of sums or scores may keep other work waiting. Answers that come later count too."""
_MAKERS: Final[Mapping[type, Callable[[JobContext, int, str], None]]] = {
    next_work.JudgeAgain: partial(candidates.make_rung, competes=True),
    next_work.MakeRung: candidates.make_rung,
    next_work.ShareLayers: candidates.make_from_shared_layers,
    next_work.Derive: candidates.make_from_teacher,
}


class _Standing(NamedTuple):
    """The versions and the paused round that an action may refer to. The planner is asked again if they change."""

    versions: tuple[int, ...]
    paused: int | None

    @classmethod
    def of(cls, session: JobSession) -> Self:
        rows = versions.released_and_candidates(session)
        paused = fine_tuning.under_way(session)
        return cls(tuple(row.version for row in rows), paused.number if paused else None)


def settle_ladder(context: JobContext) -> None:
    """Bring the stored state up to date with what leaves and devices have done since the last round."""
    forgetting.follow_leaves(context)
    fine_tuning.settle(context)
    flipping.settle(context)
    requests.end_failed(context)
    if context.has_new_scores:
        _follow_new_scores(context)


def _follow_new_scores(context: JobContext) -> None:
    with context.store.reading() as session:
        if any(validation.evaluating(session, context, row) for row in versions.released(session).values()):
            return
    with context.store.transaction() as session:
        offer_rungs(session, context)
    context.has_new_scores = False


def prepare_masked_move(view: FleetView) -> Due | None:
    """Make the candidate of the next network for a job with masked sums, which has no planner."""
    move = view.context.move
    if move is None or candidates.of_next_network(view.session):
        return None
    if TOP_RUNG in backbone.quantized(view.session, move.backbone):
        return _carry_out(view, next_work.MakeRung(TOP_RUNG))
    _quantize(view, TOP_RUNG)
    return None


def due_work(view: FleetView) -> Due | None:
    standing = _Standing.of(view.session)
    found = _due_for(view, standing)
    if _lacks_devices(view, found) and draft.forget(standing):
        snapshot.forget_work()
        return _due_for(view, standing)
    return found


def _due_for(view: FleetView, standing: _Standing) -> Due | None:
    action = draft.once(standing, lambda: _plan(view, trains=True).action)
    if action is None:
        return None
    draft.end_turn_if_long(after="the action")
    return _carry_out(view, action)


def _lacks_devices(view: FleetView, found: Due | None) -> bool:
    """Devices may have left since an earlier turn chose the action. Stored sums and updates need none."""
    if not isinstance(found, Step) or found.only_merges or (found.kind == RoundCode.SOLVE and not found.is_turning):
        return False
    least = view.context.job.least if found.kind == RoundCode.TUNE else 1
    return len(found.devices) + sum(found.leaves.values()) < least


def must_yield(view: FleetView, current: Round) -> bool:
    """Whether an open round stops waiting for its devices, because other work is due."""
    if current.kind == RoundCode.TUNE:
        can_pause = fine_tuning.fleet_progress(view.session, view.context, current).can_pause
        return can_pause and _plan(view, trains=False).action is not None
    if terms_of(current).is_turning:
        return _plan(view, trains=False).action is not None
    base = view.session.get_one(Model, current.base_version)
    brings_labels = current.kind == RoundCode.SOLVE and ladder.carries_labels(base)
    if brings_labels or abs(view.context.fleet.clock() - current.opened_at) < TURN_S:
        return False
    plan = _plan(view, trains=False)
    if isinstance(plan.action, next_work.Solve):
        return plan.action.version != base.version or current.kind == RoundCode.SCORE
    return plan.action is not None and plan.action.rung in plan.awaited and base.rung not in plan.awaited


def _plan(view: FleetView, *, trains: bool) -> WorkPlan:
    fleet = snapshot.read_work(view, trains=trains)
    plan = next_action(fleet, trains=trains)
    view.context.waits = plan.waits
    if trains:
        view.context.reasons = reasons(fleet)
        has_second_runs = bool(view.context.job.passes_per_picture)
        view.context.backlog = backlog(fleet, view.context.fleet.clock(), has_second_runs=has_second_runs)
    for rung in plan.to_quantize:
        _quantize(view, rung)
    return plan


def _quantize(view: FleetView, rung: str) -> None:
    if teacher := candidates.untried_teacher(view.session, view.context.job, rung):
        source = backbone.integers_of(view.session, teacher)
        quantizing.request(view.context, teacher.backbone, source, rung, is_teacher=True)
        return
    origin = candidates.origin_for(view.session, rung)
    damaged = backbone.quantized(view.session, origin.backbone).get(rung, "")
    source = origin.digest if damaged or rung == TOP_RUNG else backbone.integers_of(view.session, origin)
    quantizing.request(view.context, origin.backbone, source, rung, expected=damaged)


def _carry_out(view: FleetView, action: Action) -> Due:
    rung = action.rung
    if isinstance(action, next_work.MakeRung | next_work.JudgeAgain | next_work.ShareLayers | next_work.Derive):
        return partial(_MAKERS[type(action)], view.context, view.number, rung)
    base = view.session.get_one(Model, action.version)
    match action:
        case next_work.Solve():
            leaves = wanted_sums.leaves_for(view, base)
            return Step(RoundCode.SOLVE, base, wanted_sums.senders(view, base), leaves, rung)
        case next_work.FlipPictures():
            return Step(RoundCode.SOLVE, base, wanted_sums.flip_senders(view, base), rung=rung, is_turning=True)
        case next_work.Measure():
            leaves = validation.leaves_for(view, base)
            return Step(RoundCode.SCORE, base, validation.scorers(view, base), leaves, rung)
        case next_work.Train():
            paused = fine_tuning.under_way(view.session)
            team = trainers.current_team(view, rung)
            rows = view.select(team.devices)
            return Step(RoundCode.TUNE, base, rows, team.leaves, rung, paused, left_out=team.left_out, run=action.run)
        case next_work.Merge():
            paused = fine_tuning.under_way(view.session)
            assert paused is not None, "the snapshot has it"
            reports = fine_tuning.progress_at_leaves(view.context, paused)
            leaves = {name: each.updates for name, each in reports.items() if each.updates}
            return Step(RoundCode.TUNE, base, (), leaves, rung, paused, only_merges=True)
        case _:
            assert_never(action)
