"""Read the planner's snapshots: `read_work` for a pretrained job's next work, and `read_rungs` for devices' rungs.

Queries are narrow, since a fleet may be large. The slow ones about trainers wait in `trainers` until they are needed.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from math import ceil, inf
from statistics import fmean
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import devices, draft
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import backbone, classes, pins, quantizing, versions
from bitfleet.aggregator.planner import capabilities, runs
from bitfleet.aggregator.planner.inputs import TOP, TOP_RUNG
from bitfleet.aggregator.planner.judging import Outcome
from bitfleet.aggregator.planner.pins import Hold, Pin, hold_of
from bitfleet.aggregator.planner.rungs.choice import Menu, Others, RungSnapshot
from bitfleet.aggregator.planner.rungs.ladder import Ladder, LadderMenu
from bitfleet.aggregator.planner.rungs.profiles import Profiles
from bitfleet.aggregator.planner.rungs.reasons import FLEET_ENERGY, FLEET_UPLINK
from bitfleet.aggregator.planner.rungs.traffic import MONTH_DAYS, Month, OwnLabels, Traffic
from bitfleet.aggregator.planner.runs import LastRun
from bitfleet.aggregator.planner.snapshot import EnergyWaits, PausedRound, RungState, Snapshot, Version
from bitfleet.aggregator.planner.waits import LEAF, Ending
from bitfleet.aggregator.scheduler import ladder, trainers
from bitfleet.aggregator.scheduler.ladder import (
    candidates,
    carries_labels,
    fine_tuning,
    requests,
    second_opinions,
    status,
    validation,
    wanted_sums,
)
from bitfleet.aggregator.scheduler.tasks import has_ended, newest_round, offer_of, terms_of
from bitfleet.aggregator.scheduler.view import FleetView
from bitfleet.aggregator.storage import (
    columns,
    entries,
    stored_devices,
    stored_installations,
    stored_models,
    stored_rounds,
    stored_tasks,
)
from bitfleet.aggregator.storage.entries import START_TRAINING
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_rounds import IS_ROUND_OF_UPDATE
from bitfleet.aggregator.storage.tables import FINISHED, Device, Model, Round, RoundCode, Update
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.energy import MJ_PER_J, passes_of
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import needs_training, parse_rung
from bitfleet.protocol.wire.messages import EnergySource
from bitfleet.protocol.wire.tasks import is_private

RECENT_ROUNDS: Final = 20
"""More than one turn of all rungs and their candidates."""
_INSTALLING_S: Final = wanted_sums.PACE_S
"""How long flips wait for devices to install a new version. One that fails to must not hold them up."""

RATED_VERSIONS: Final = 3
"""Accuracy is averaged over this many versions. A single one is noisy, and older ones are less well trained."""
_RUNG_STATES: Final = "the states of the rungs"


def read_work(view: FleetView, *, trains: bool = True) -> Snapshot:
    """Read the snapshot. Unless the planner `trains`, leave out the state of training."""
    session = view.session
    context = view.context
    released = versions.released(session)
    top = released[TOP_RUNG]
    unreleased = {row.rung: row for row in versions.candidates(session)}
    wanted = ladder.in_demand(session, context) if top.held_out else []
    carriers = filter(carries_labels, [*released.values(), *unreleased.values()])
    known = classes.known(session)
    found = Snapshot(
        rungs=_rungs(view, released, unreleased, wanted),
        find_trainers=cache(partial(trainers.count_trainers, view)),
        pictures=top.fleet_pictures,
        classes=len(known.classes) if known else 0,
        training_share=context.job.training_share,
        least_trainers=context.job.least,
        is_quantizing=quantizing.is_running(context),
        other_work_in=_other_work_in(view, {row.backbone for row in carriers}),
        is_inherited=top.is_inherited and len(top.coverage) < LEAST_CLASSES,
        lacking_classes=tuple(top.inputs["lacks"]) if top.is_inherited else (),
    )
    if trains and any(rung.released and rung.released.lacks_flips for rung in found.rungs):
        found = replace(found, is_installing=any(_is_being_installed(view, row) for row in released.values()))
    if not (trains and found.training_share and top.held_out):
        return found
    return replace(
        found,
        paused=_paused(view),
        gone=wanted_sums.gone(session, context),
        failures=_failures(view),
        held_s=fine_tuning.held_s(context, fine_tuning.newest_tuning(session)),
    )


def _rungs(
    view: FleetView, released: Mapping[str, Model], unreleased: Mapping[str, Model], wanted: Sequence[str]
) -> list[RungState]:
    """Each rung compares the sums of all devices, so a large plan may end its turn between two of them."""
    known = draft.once(_RUNG_STATES, dict[Hashable, RungState])
    numbers = tuple(row.version for row in (*released.values(), *unreleased.values()))
    found = []
    for rung in (*(name for name in wanted if name != TOP_RUNG), TOP_RUNG):
        if (rung, numbers) not in known:
            draft.end_turn_if_long(after=("the rungs before", rung))
            known[rung, numbers] = _rung(view, rung, released, unreleased, is_wanted=rung in wanted)
        found.append(known[rung, numbers])
    return found


def forget_work() -> None:
    """Make `read_work` read the rungs again, although an earlier turn of this plan has done so."""
    draft.forget(_RUNG_STATES)


def _rung(
    view: FleetView, rung: str, released: Mapping[str, Model], unreleased: Mapping[str, Model], *, is_wanted: bool
) -> RungState:
    row = released.get(rung)
    candidate = unreleased.get(rung)
    teacher = candidates.untried_teacher(view.session, view.context.job, rung)
    source = teacher or candidates.origin_for(view.session, rung)
    integers = backbone.quantized(view.session, source.backbone).get(rung)
    shares_training = rung != TOP_RUNG and rung in map(str, view.context.job.sharing_rungs)
    is_moving = rung == TOP_RUNG and view.context.move is not None
    return RungState(
        rung,
        released=_version(view, row) if row else None,
        candidate=_version(view, candidate, row) if candidate else None,
        is_top=rung == TOP_RUNG,
        is_wanted=is_wanted,
        may_train=rung in ladder.to_train(view.session, view.context),
        is_training_requested=view.session.once(requests.requested_rungs).get(rung, False),
        needs_training=_needs_training(view, rung),
        is_quantized=integers is not None and integers not in view.context.fleet.blobs.damaged,
        failure=quantizing.failure(view.context, rung),
        last_training=_last_training(view, rung, row),
        shares_training=shares_training,
        lacks_shared_layers=shares_training and candidates.has_untried_layers(view.session, released[TOP_RUNG], row),
        has_start=row is not None and row.is_inherited,
        is_refit_due=teacher is not None,
        is_superseded=is_moving or (row is not None and candidates.is_discarded(view.session, row)),
        teacher=candidates.teacher_of(view.context.job, rung),
        has_new_evidence=row is not None and second_opinions.is_due(view.session, view.context, row),
    )


def _is_being_installed(view: FleetView, row: Model) -> bool:
    is_new = 0 <= view.context.fleet.clock() - row.made_at < _INSTALLING_S
    return is_new and row.rung in stored_devices.rungs_being_installed(view.session)


def _needs_training(view: FleetView, rung: str) -> bool:
    """Leaves do not learn that a training has lost, so their devices wait for one that is released."""
    is_awaited_at_leaves = rung in ladder.wanted_at_leaves(view.context.fleet, view.context.name)
    return needs_training(parse_rung(rung)) if is_awaited_at_leaves else candidates.awaits_training(view.session, rung)


def _version(view: FleetView, row: Model, baseline: Model | None = None) -> Version:
    found = replace(
        validation.read_version(view.session, view.context, row, baseline), just_failed=_just_failed(view, row)
    )
    if found.is_in_training:
        return found
    solved_in, is_paced = wanted_sums.last_turn(view.session, view.context, row)
    # A large fleet is paced nearly always, and comparing sums reads every device. Only first scores ask meanwhile.
    compares_sums = not (is_paced and found.score.pictures)
    return replace(
        found,
        has_files=wanted_sums.has_files(view.session, view.context, row),
        has_changed=compares_sums and wanted_sums.has_changed(view.session, view.context, row),
        can_ask=compares_sums and wanted_sums.can_ask(view, row),
        is_paced=is_paced,
        can_measure=validation.can_measure(view, row),
        solved_in=solved_in,
        lacks_flips=row.released and bool(wanted_sums.flip_senders(view, row, 1)),
        energy=_energy_waits(view, row),
    )


def _energy_waits(view: FleetView, row: Model) -> EnergyWaits:
    sums = {name: [name] for name in sorted(wanted_sums.waiting_for_energy(view.session, row))}
    scores = sorted(validation.waiting_for_energy(view, row))
    for name, part in view.context.leaf_backbones(row.backbone).items():
        scores += part.waiting_to_score
        if part.waiting_to_sum:
            sums[f"{LEAF}{name}"] = part.waiting_to_sum
    return EnergyWaits(sums, scores)


def _just_failed(view: FleetView, row: Model) -> bool:
    now = view.context.fleet.clock()
    failures = stored_rounds.failures_from(view.session, row.version)
    return any(0 <= now - (failed.closed_at or 0.0) <= wanted_sums.PACE_S for failed in failures)


def _other_work_in(view: FleetView, in_use: set[str]) -> int:
    recent = stored_rounds.labelled_backbones(view.session, RECENT_ROUNDS)
    return next((number for number, labelled in recent.items() if labelled not in in_use), 0)


def _last_training(view: FleetView, rung: str, released: Model | None) -> LastRun | None:
    """A run that was withdrawn or dropped half-way does not count, so that the rung is trained again."""
    rounds = fine_tuning.last_rounds(view.session, rung, runs.ROUNDS)
    if not rounds:
        return _training_of_start(view.session, rung)
    last = rounds[0]
    place = fine_tuning.schedule_of(last)
    if last.ending != Ending.DIVERGED:
        made = view.session.get(Model, last.number)
        if made is None or ladder.is_withdrawn(view.session, made) or not place.is_last:
            return None
    durations_s = ((row.closed_at or 0.0) - fine_tuning.began_at(view.session, row) for row in rounds[: place.done + 1])
    took_s = max(runs.LEAST_RUN_S, (place.done + 1) * fmean(durations_s))
    age_s = abs(view.context.fleet.clock() - (last.closed_at or 0.0))
    terms = terms_of(last)
    trained_in = released.trained_in if released else []
    is_released = last.number in trained_in
    in_use = ladder.run_or_requested(view.session, view.context) if is_released else set()
    return LastRun(
        terms.trained_pictures,
        terms.trained_classes,
        took_s,
        age_s,
        place.run,
        has_diverged=last.ending == Ending.DIVERGED or terms.outcome == Outcome.RUINED,
        is_released=is_released,
        has_gained=terms.outcome == Outcome.GAINED,
        is_refitted=needs_training(parse_rung(rung)) and max(trained_in, default=0) > last.number,
        is_in_use=not in_use.isdisjoint([terms.rung, *terms.rungs]),
        has_fixed_length=not view.context.job.passes_per_picture,
        has_metered_links=place.run.plans_second and bool(stored_devices.count_metered(view.session)),
    )


def _training_of_start(session: JobSession, rung: str) -> LastRun | None:
    """Describe the start file's fine-tuning, so that the job does not repeat it on the same pictures."""
    training = START_TRAINING.get(session)
    if training is None or rung not in training.rungs or training.backbone != backbone.origin(session).backbone:
        return None
    return LastRun(training.pictures, training.classes, took_s=0.0, age_s=0.0)


def _paused(view: FleetView) -> PausedRound | None:
    row = fine_tuning.under_way(view.session)
    if row is None or row.state not in FINISHED:
        return None
    found = fine_tuning.fleet_progress(view.session, view.context, row)
    return PausedRound(terms_of(row).rung, row.base_version, found.updates, found.working)


def _failures(view: FleetView) -> list[str]:
    since = view.context.fleet.clock() - DAY_S
    return [row.note for row in stored_rounds.failed_tuning(view.session) if (row.closed_at or 0.0) > since]


# --- rungs ---


def read_rungs(
    session: JobSession, job: Job, rows: Sequence[Device], *, is_everyone: bool = False, model: Profiles | None = None
) -> RungSnapshot:
    """Read what the choice for some devices depends on. Without a ladder, `model` replaces the current one."""
    shares_limits = job.chooses_together and not is_everyone
    holds = _read_holds(session, job, rows)
    pinned = {name: list(map(parse_rung, hold.rungs)) for name, hold in holds.items()}
    menu: Menu
    if job.rungs:
        menu = _read_ladder_menu(session, job, rows, pinned)
        others = session.once(read_plans).without(rows) if shares_limits else None
    else:
        profiles = replace(model or current_profiles(session, job), pinned=pinned)
        menu = _with_measurements(session, job, profiles, rows)
        others = _read_other_trainers(session, job, rows) if shares_limits else None
    budgets_j = {row.id: entries.TRAINING_BUDGET_J.look_up(session, row.id) for row in rows if row.info.backends}
    return RungSnapshot(job, rows, menu, others, budgets_j, holds)


def _read_holds(session: JobSession, job: Job, rows: Sequence[Device]) -> dict[str, Hold]:
    holds = {}
    for row in rows:
        if pin := pins.holding(session, row):
            possible = [rung for rung in pin.files if requests.can_be_given(job, row, rung)]
            holds[row.id] = hold_of(
                pin, row, possible, _earlier_rung(session, pin, row), _tried_rung(session, pin, row)
            )
    return holds


def _earlier_rung(session: JobSession, pin: Pin, row: Device) -> str:
    """It matters only when a device is first given one of several files."""
    if len(pin.files) == 1 or pin.rung_of(row.pinned_digest):
        return ""
    newest = max(file.version for file in pin.files.values())
    return stored_installations.rung_until(session, row, newest)


def _tried_rung(session: JobSession, pin: Pin, row: Device) -> str:
    """It matters only when the pin is new to a device. Pinning the latest versions must not move one that runs them."""
    assert pin.version is not None
    is_up_to_date = row.pinned_version is None and pin.rung_of(row.model_digest)
    if len(pin.files) == 1 or row.choice.pinned_to == pin.version or is_up_to_date:
        return ""
    return stored_installations.rung_of_version(session, row, pin.version)


def _read_ladder_menu(
    session: JobSession, job: Job, rows: Sequence[Device], pinned: Mapping[str, Sequence[Precision]]
) -> LadderMenu:
    able = [row for row in rows if capabilities.knows_network(job, row) and capabilities.runnable(row, [TOP])]
    fixed = {row.id: rung for row in able if (rung := requests.fixed_rung_of(job, row))}
    also = frozenset(fixed.values()).union(requests.still_run(job, able), *pinned.values())
    known = session.once(_known_ladders)
    if also not in known:
        unlisted = sorted(also - {TOP, *job.precisions}, key=str)
        statuses = status.of_rungs(session, job, map(str, unlisted))
        known[also] = Ladder.of(job, statuses, unlisted, partial(_awaits_first_run, session))
    is_metered = any(row.info.metered_mb_per_month for row in able)
    return LadderMenu(known[also], fixed, pinned, session.once(_read_traffic) if is_metered else None)


def _known_ladders(_: JobSession) -> dict[frozenset[Precision], Ladder]:
    """Messages that share a session also share these. If their scores change one, all rungs are chosen again."""
    return {}


def forget_rungs(session: JobSession) -> None:
    """Let the next snapshot see what has changed in this session."""
    session.forget(_known_ladders)
    session.forget(read_plans)


def _awaits_first_run(session: JobSession, rung: str) -> bool:
    is_under_way = any(row.rung == rung for row in session.once(versions.candidates))
    return is_under_way or not stored_rounds.tuning_numbers(session, rung)


@dataclass(slots=True)
class Plans:
    """How many devices run each rung, and the work that they plan. Whoever changes a plan must keep this up to date."""

    running: Counter[str]
    work_j: float

    def without(self, rows: Sequence[Device]) -> Others:
        running = self.running - Counter(row.precision for row in rows)
        return Others(running, self.work_j - sum(row.planned_work_j or 0.0 for row in rows))

    def update(self, others: Others, rows: Sequence[Device]) -> None:
        self.running = others.running + Counter(row.precision for row in rows)
        self.work_j = others.work_j + sum(row.planned_work_j or 0.0 for row in rows)


def read_plans(session: JobSession) -> Plans:
    """An index has all that matters, and the messages that share a session read it once."""
    session.flush()
    plans = stored_devices.plans_by_rung(session)
    return Plans(Counter({rung: count for rung, count, _ in plans}), sum(work_j or 0.0 for _, _, work_j in plans))


def _read_other_trainers(session: JobSession, job: Job, chosen: Sequence[Device]) -> Others:
    names = {row.id for row in chosen}
    rows = [row for row in devices.members(session) if row.id not in names]
    return Others(
        running=Counter(row.precision for row in rows),
        work_j=sum(row.choice.uses.get(FLEET_ENERGY, 0.0) for row in rows),
        uplink_bytes=sum(row.choice.uses.get(FLEET_UPLINK, 0.0) for row in rows),
        samples=[row.info.samples for row in rows if capabilities.trains_everything(job, row)],
    )


def current_profiles(session: JobSession, job: Job) -> Profiles:
    return Profiles(job, session.once(versions.current).precisions, has_ended(job, session.once(newest_round)))


def _with_measurements(session: JobSession, job: Job, model: Profiles, rows: Sequence[Device]) -> Profiles:
    passes_mj = {row.id: found for row in rows if job.rounds_per_day and (found := _pass_mj(session, row))}
    return replace(model, rated=session.once(_rated), training_mj=passes_mj)


def _rated(session: JobSession) -> dict[str, list[float]]:
    rated = defaultdict[str, list[float]](list)
    for precision, accuracy in stored_models.file_accuracies(session):
        if len(rated[precision]) < RATED_VERSIONS:
            rated[precision].append(accuracy)
    return rated


def _pass_mj(session: JobSession, row: Device) -> tuple[float, Source] | None:
    """Estimate the mJ for one training pass over one picture from the newest update, preferring a measured one."""
    newest = stored_tasks.best_energy_sample(session, row.id)
    if newest is None:
        return None
    update, task = newest
    samples = row.info.samples if is_private(offer_of(task)) else update.samples
    pictures = samples * passes_of(offer_of(task).epochs, samples)
    if update.energy_source == EnergySource.MEASURED.value:
        return float(update.energy_mj / pictures), Source.MEASURED
    return float(MJ_PER_J * update.train_s * board_of(row.info.processor).core_w / pictures), Source.MODELLED


# --- the last month's traffic, for metered links ---


def _read_traffic(session: JobSession) -> Traffic:
    return Traffic(_last_month(session), _largest_limits(session), _labels_by_device(session))


def _labels_by_device(session: JobSession) -> dict[str, OwnLabels]:
    """Count the labels of metered devices in the month before the newest round."""
    newest = newest_round(session)
    since = (newest.opened_at if newest else 0.0) - MONTH_DAYS * DAY_S
    metered = select(Device.id).where(columns.METERED_MB_PER_MONTH > 0)
    is_its_round = IS_ROUND_OF_UPDATE & (Round.kind == RoundCode.SOLVE)
    repeats = func.count() / func.count(columns.ROUND_BACKBONE.distinct()) - 1
    counts = select(Update.device, repeats, func.max(Update.samples) - func.min(Update.samples)).join(
        Round, is_its_round
    )
    recent = counts.where(Update.device.in_(metered), Update.received_at > since)
    rows = session.execute(recent.group_by(Update.device))
    return {name: OwnLabels(ceil(uploads), added) for name, uploads, added in rows}


def _last_month(session: JobSession) -> Month:
    """Count the changes of the busiest rung in the month before the newest version."""
    solved = Model.of_job(session), Model.released, Model.held_out != ""
    newest = session.scalar(select(Model).where(*solved).order_by(Model.version.desc()).limit(1))
    if newest is None:
        return Month(0, 0, 0)
    since = newest.made_at - MONTH_DAYS * DAY_S
    counts = select(func.count(Model.backbone.distinct()), func.count()).where(*solved, Model.made_at > since)
    rungs = session.execute(counts.group_by(Model.rung)).all()
    return Month(
        trainings=max(backbones - 1 for backbones, _ in rungs),
        labels=max(versions - backbones for backbones, versions in rungs),
        classes=len(newest.coverage),
    )


def _largest_limits(session: JobSession) -> dict[str, float]:
    """Return the largest monthly limit among the devices of each rung, in MB."""
    limit_mb = columns.METERED_MB_PER_MONTH
    rows = select(Device.precision, func.min(limit_mb), func.max(limit_mb)).where(devices.belongs(session))
    return {name: most if least else inf for name, least, most in session.execute(rows.group_by(Device.precision))}
