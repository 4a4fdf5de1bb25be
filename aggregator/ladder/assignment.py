"""Allocate precisions: read devices from the store, and write decisions back."""

import logging
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from typing import Final

from bitfleet.aggregator import devices
from bitfleet.aggregator.allocation import advice, allowance, backends, days, pins, rungs
from bitfleet.aggregator.allocation.accuracy import Expected, beaten, expected
from bitfleet.aggregator.allocation.decisions import Decision, with_choice, with_reason
from bitfleet.aggregator.allocation.options import Common, Member, Previous, filter_measurements, latencies, modelled
from bitfleet.aggregator.allocation.reasons import PREPARING, Code, Reason
from bitfleet.aggregator.allocation.rules import POLICIES, BestThatFits
from bitfleet.aggregator.allocation.training_options import TrainingOption, trial
from bitfleet.aggregator.allocation.wording import FLEET_ENERGY, FLEET_UPLINK, describe
from bitfleet.aggregator.budgets import training_budget
from bitfleet.aggregator.budgets.downloads import with_downloads
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.ladder import fixed_rungs, status
from bitfleet.aggregator.ladder.places import Ladder, Place
from bitfleet.aggregator.models import exports, versions
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.settings.mains import MAINS_J_PER_DAY
from bitfleet.aggregator.settings.strategies import TOP
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.job_state import stored_devices, stored_models, stored_tasks
from bitfleet.aggregator.storage.records import DeviceChoice
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.aggregator.tasks import has_ended, newest_round, offer_of, trains_everything
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.energy import MJ_PER_J, passes_of
from bitfleet.protocol.costs.inference import Source
from bitfleet.protocol.costs.limits import ENERGY, Limits
from bitfleet.protocol.costs.training_memory import ENGINE
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rung_names import RungNamer
from bitfleet.protocol.wire.messages import EnergySource
from bitfleet.protocol.wire.tasks import is_private

RATED_VERSIONS: Final = 3
"""Accuracy is averaged over this many versions. A single one is noisy, and older ones are less well trained."""

log = logging.getLogger("bitfleet.aggregator")


class NoPrecision(Enum):
    """Why a device has none of the fleet's precisions."""

    UNTRAINED = auto()
    TOO_OLD = auto()
    UNSUPPORTED = auto()


_SENTENCES: Final = {
    NoPrecision.UNTRAINED: "it trains the classifier alone, and no device has trained the whole network yet",
    NoPrecision.TOO_OLD: "its agent is too old for this job's network",
    NoPrecision.UNSUPPORTED: "it runs none of the fleet's precisions: {offered}",
}

Choices = list[tuple[Device, Decision | str]]
"""The decision for each device, or the reason why it cannot run any of the fleet's precisions."""


@dataclass(frozen=True, slots=True)
class _Others:
    """What the devices that keep their precisions take of the fleet's limits, and the pictures that they train on."""

    running: Counter[str] = field(default_factory=Counter)
    work_j: float = 0.0
    uplink_bytes: float = 0.0
    samples: Sequence[int] = ()


@dataclass(slots=True)
class _Plans:
    """How many devices run each rung, and the work that they plan. Whoever changes a plan must keep this up to date."""

    running: Counter[str]
    work_j: float

    def add(self, rows: Sequence[Device]) -> None:
        self.running.update(row.precision for row in rows)
        self.work_j += sum(row.planned_work_j or 0.0 for row in rows)

    def remove(self, rows: Sequence[Device]) -> None:
        self.running.subtract(row.precision for row in rows)
        self.work_j -= sum(row.planned_work_j or 0.0 for row in rows)


NOTICEABLE: Final = 0.02
"""A change in a rung's accuracy that makes a large fleet choose again."""


def choose_all(session: JobSession, job: Job, trained: Collection[str], *, over: bool) -> Choices:
    """Choose precisions for all devices together.

    Devices that train everything can get any precision of the job. Others, and all devices once the job is over, get
    one with a trained profile: activation steps and moments of another precision make a poor model.
    """
    least = {str(precision): job.min_per_precision for precision in job.precisions if job.min_per_precision}
    return _chosen(session, job, devices.members(session), _Others(), least, trained, over=over)


def choose_rungs(session: JobSession, context: JobContext) -> set[str]:
    """Choose every device's rung again, and return the rungs of those whose choice has changed.

    A large fleet chooses only if the ladder has changed much. Unless its devices share a limit, this only asks
    `choose_next_rungs` to do so.
    """
    job = context.job
    # Choosing again also passes on what others have left of a shared limit, which is worth more time.
    is_large = stored_devices.count_members(session) > (devices.PORTION if job.chooses_together else devices.PER_TURN)
    statuses = status.of_rungs(session, job, fixed_rungs.unlisted(session, job))
    shape: list[object] = [each.rating and round(each.rating.accuracy / NOTICEABLE) for each in statuses.values()]
    shape += [(name, status.objections_for(statuses, name)) for name in statuses]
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
    """Choose and offer the rungs of a large fleet's next few devices. Return whether that was due."""
    with context.store.reading() as session:
        after = entries.CHOSEN_UP_TO.get(session)
        if after is None:
            return False
        names = stored_devices.names_after(session, after, devices.PER_TURN)
    with context.store.transaction() as session:
        if not names:
            entries.CHOSEN_UP_TO.delete(session)
            return True
        among = Device.id.between(names[0], names[-1])
        _choose_again(session, context.job, devices.members(session, among))
        for row in versions.released(session).values():
            exports.offer_to_members(session, context, row.version, among=among)
        entries.CHOSEN_UP_TO.put(session, names[-1])
    return True


def _choose_again(session: JobSession, job: Job, rows: Sequence[Device]) -> set[str]:
    least = {str(precision): job.min_per_precision for precision in job.precisions if job.min_per_precision}
    before = {row.id: _offered_with(row) for row in rows}
    session.forget(_known_ladders)
    session.forget(_read_plans)
    with _reporting_duration(job, rows):
        changed = apply(_on_ladder(session, job, rows, _Others(), least), job.rung_name) if rows else []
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
    moved = choose_rungs(session, context)
    if entries.CHOSEN_UP_TO.get(session) == "":  # each device gets its offer together with its rung
        return
    for row in versions.released(session).values():
        if row is made or not moved.isdisjoint(row.precisions):
            exports.offer_to_members(session, context, row.version, round=number)


def _offered_with(row: Device) -> tuple[str, int, str]:
    return row.precision, row.choice.most_per_day, row.choice.backend


def assign(session: JobSession, job: Job, *rows: Device) -> None:
    """Choose precisions for some devices. The others keep theirs, and their share of the fleet's limits."""
    trained = session.once(versions.current).precisions
    over = has_ended(job, session.once(newest_round))
    with _share_of_others(session, job, rows) as others, _reporting_duration(job, rows):
        running = others.running
        wanted = [str(each) for each in job.precisions if running[str(each)] < job.min_per_precision]
        held = Counter(row.precision or wanted[0] for row in rows if wanted)
        least = {name: min(held[name], job.min_per_precision - running[name]) for name in wanted if held[name]}
        apply(_chosen(session, job, rows, others, least, trained, over=over), job.rung_name)


@contextmanager
def _share_of_others(session: JobSession, job: Job, chosen: Sequence[Device]) -> Iterator[_Others]:
    """On a ladder, an index has all that matters, and the messages that share a session read it once."""
    if not job.chooses_together:
        yield _Others()
    elif not job.solves:
        yield _other_trainers(session, job, chosen)
    else:
        plans = session.once(_read_plans)
        plans.remove(chosen)
        try:
            yield _Others(plans.running, plans.work_j)
        finally:
            plans.add(chosen)


def _other_trainers(session: JobSession, job: Job, chosen: Sequence[Device]) -> _Others:
    names = {row.id for row in chosen}
    rows = [each for each in devices.members(session) if each.id not in names]
    return _Others(
        running=Counter(each.precision for each in rows),
        work_j=sum(each.choice.uses.get(FLEET_ENERGY, 0.0) for each in rows),
        uplink_bytes=sum(each.choice.uses.get(FLEET_UPLINK, 0.0) for each in rows),
        samples=[_samples(job, each) for each in rows],
    )


def _read_plans(session: JobSession) -> _Plans:
    session.flush()
    plans = stored_devices.plans_by_rung(session)
    return _Plans(Counter({rung: count for rung, count, _ in plans}), sum(work_j or 0.0 for _, _, work_j in plans))


def apply(choices: Choices, named: RungNamer = str) -> list[Device]:
    """Write the choices to the device rows, and return the rows that changed."""
    changed = []
    for device, choice in choices:
        precision, reason, basis = _columns(choice)
        if basis.code in {Code.BEST, Code.BETTER_EXCEEDS, Code.NOTHING_FITS} and allowance.is_below_idle(device):
            basis |= DeviceChoice(why={"code": Code.BELOW_IDLE.value})
            reason = describe(Reason(Code.BELOW_IDLE), named)
        before = device.precision, device.reason, device.choice.stored
        basis = _with_outgrown(device, precision, basis)
        device.precision = precision
        basis = advice.with_upkeep(device, precision, basis)
        if (precision, reason, basis.stored) != before:
            device.reason = reason
            device.choice = basis
            day = days.planned_day(device)
            device.planned_work_j = day.work_j if day else None
            changed.append(device)
    return changed


def _with_outgrown(device: Device, precision: str, choice: DeviceChoice) -> DeviceChoice:
    """Record the precisions that a device has outgrown under its budget. Another budget starts afresh."""
    budget = allowance.budget_of(device)
    if budget.is_mains or not precision:
        return choice
    outgrown = set[str]()
    if _has_same_budget(device):
        outgrown.update(device.choice.outgrown)
        did_fit = not _is_over_budget(device.choice, device.precision)
        moves_closer = precision != device.precision and _is_over_budget(choice, precision)
        if _is_over_budget(choice, device.precision) and (did_fit or moves_closer):
            outgrown.add(device.precision)
    return choice | DeviceChoice(budget=str(budget), outgrown=sorted(outgrown))


def _is_over_budget(choice: DeviceChoice, precision: str) -> bool:
    need = choice.alternative(precision)
    return need is not None and ENERGY in need.exceeds


def _has_settled(device: Device) -> bool:
    """Whether its last choice left it over its budget, for want of a rung that would help."""
    is_passing = device.choice.code in {*PREPARING, Code.FIXED_EXCEEDS}
    return not is_passing and _is_over_budget(device.choice, device.precision)


def _has_same_budget(device: Device) -> bool:
    """Whether its last choice was made for the budget that it has now."""
    return device.choice.budget == str(allowance.budget_of(device))


def _columns(choice: Decision | str) -> tuple[str, str, DeviceChoice]:
    """Return the values for `Device.precision`, `reason` and `choice`."""
    if isinstance(choice, str):
        return "", choice, DeviceChoice()
    return str(choice.option.precision), choice.reason, DeviceChoice.view(dict(choice.inputs))


def _chosen(
    session: JobSession,
    job: Job,
    rows: Sequence[Device],
    others: _Others,
    least: Mapping[str, int],
    trained: Collection[str],
    *,
    over: bool,
) -> Choices:
    if job.solves:
        return _on_ladder(session, job, rows, others, least)
    offered = {row.id: _offered(job, row, trained, over=over) for row in rows}
    runnable = {row.id: devices.runnable(row, offered[row.id]) for row in rows if devices.knows_network(job, row)}
    members = [_trainer(session, job, row, runnable[row.id]) for row in rows if runnable.get(row.id)]
    rated = session.once(_rated)
    common = replace(_common(job, rows, others, least, expected(job.precisions, rated)), beats=beaten(rated))
    decided = _decided(job, common, members)
    return [(row, decided.get(row.id) or _describe_none(job, row, offered[row.id])) for row in rows]


def _decided(job: Job, common: Common, members: Sequence[Member]) -> dict[str, Decision]:
    return dict(zip([each.name for each in members], POLICIES[job.allocate]().choose(common, members), strict=True))


def _on_ladder(
    session: JobSession, job: Job, rows: Sequence[Device], others: _Others, least: Mapping[str, int]
) -> Choices:
    """Choose among the rungs that devices may run. One that has none of the job's runs the top rung."""
    able = [row for row in rows if devices.knows_network(job, row) and devices.runnable(row, [TOP])]
    fixed = {row.id: rung for row in able if (rung := fixed_rungs.in_force(job, row))}
    ladder = _ladder(session, job, frozenset(fixed.values()) | fixed_rungs.still_run(job, able))
    common = replace(_common(job, rows, others, least, ladder.expected), tie=0.0, beats=ladder.beats)
    places = {row.id: ladder.place_of(row, fixed.get(row.id)) for row in able}
    members = {row.id: _on_rungs(session, job, row, places[row.id], common) for row in able}
    decided = _decided(job, common, list(members.values()))
    for row in able:
        decision = _without_detour(decided[row.id], common, members[row.id], places[row.id], row, ladder)
        decided[row.id] = _completed(decision, common, members[row.id], places[row.id], row, ladder)
    return [(row, decided.get(row.id) or _describe_none(job, row, [TOP])) for row in rows]


def _ladder(session: JobSession, job: Job, also: frozenset[Precision]) -> Ladder:
    """Messages that share a session also share this. If their scores change it, all rungs are chosen again."""
    known = session.once(_known_ladders)
    if also not in known:
        known[also] = Ladder.read(session, job, also)
    return known[also]


def _known_ladders(_: JobSession) -> dict[frozenset[Precision], Ladder]:
    return {}


def _on_rungs(session: JobSession, job: Job, row: Device, place: Place, common: Common) -> Member:
    """Like `_member`, for a device on a ladder."""
    member = replace(_member(session, job, row, place.usable), worse=() if common.least else place.worse)
    member = replace(member, reading_mj={name: row.info.frame_mj_at(side) for name, side in place.sides.items()})
    if row.info.metered_mb_per_month:
        member = with_downloads(session, job, row, member, common.file_bytes)
    return pins.with_fixed_rung(member, place.fixed, place.own) if place.fixed else member


def _without_detour(
    decision: Decision, common: Common, member: Member, place: Place, row: Device, ladder: Ladder
) -> Decision:
    """Add the rungs that a device waits for, and keep it on its own until then. Shared limits cannot wait."""
    with_others = partial(
        rungs.with_others, common=common, member=member, rungs=place.runnable, objections=place.objections
    )
    decision = with_others(decision, fixed=place.fixed)
    chosen = str(decision.option.precision)
    heard_at = max(row.seen_at, row.report.received_at)
    since = row.choice.waits_since or heard_at
    may_wait = common.j_per_day is None and not common.least and heard_at - since < pins.LONGEST_WAIT_S
    if place.fixed or place.own is None or chosen == row.precision or not may_wait:
        return decision
    is_early = pins.is_first_choice(decision, row.precision) and ladder.is_only_ahead(chosen, row.precision)
    if not (is_early or pins.would_pass_through(decision, place.objections)):
        return decision
    (staying,) = BestThatFits().choose(common, [pins.staying_on(member, place.own)])
    if not pins.can_wait(staying, member):
        return decision
    staying = with_choice(with_others(staying), DeviceChoice(waits_since=since))
    return with_reason(staying, Reason(Code.AWAITS_TUNING, chosen)) if is_early else staying


def _completed(
    decision: Decision, common: Common, member: Member, place: Place, row: Device, ladder: Ladder
) -> Decision:
    if place.fixed:
        decision = pins.as_fixed(decision, member, place.fixed)
    else:
        decision = rungs.with_trial(decision, common, member, TOP, backends.untried(row.birth, str(TOP)))
    decision = rungs.with_savings(decision, common, member, TOP, place.runnable)
    decision = rungs.with_passed_over(decision, member, ladder.measured)
    decision = rungs.with_losses(decision, ladder.lost_points)
    decision = rungs.as_measured(decision, ladder.measured)
    if not (row.info.camera and devices.knows_rungs(row)):
        return decision
    reading_mj = member.reading_mj[str(decision.option.precision)]
    return rungs.with_pace(decision, member, allowance.for_answers_j(row), reading_mj)


def why_none(session: JobSession, job: Job, row: Device) -> NoPrecision:
    """Say why a device that has no precision cannot get one."""
    over = has_ended(job, session.once(newest_round))
    return _why_none(job, row, _offered(job, row, session.once(versions.current).precisions, over=over))


def _why_none(job: Job, row: Device, offered: Sequence[Precision]) -> NoPrecision:
    if not devices.knows_network(job, row):
        return NoPrecision.TOO_OLD
    return NoPrecision.UNSUPPORTED if job.solves or offered else NoPrecision.UNTRAINED


def _describe_none(job: Job, row: Device, offered: Sequence[Precision]) -> str:
    return _SENTENCES[_why_none(job, row, offered)].format(offered=", ".join(map(str, offered)))


def _offered(job: Job, row: Device, trained: Collection[str], *, over: bool) -> tuple[Precision, ...]:
    offered = job.precisions
    if trained and (over or not trains_everything(job, row)):
        return tuple(precision for precision in offered if str(precision) in trained)
    return offered


def _common(
    job: Job,
    rows: Sequence[Device],
    others: _Others,
    least: Mapping[str, int],
    accuracy: Mapping[str, Expected],
) -> Common:
    samples = list(filter(None, (*(_samples(job, row) for row in rows), *others.samples)))

    def left(limit: float, used: float) -> float | None:
        return max(0.0, limit - used) if limit else None

    return Common(
        network=job.network,
        accuracy=accuracy,
        rounds_per_day=job.rounds_per_day,
        mean_samples=sum(samples) / len(samples) if samples else 0.0,
        uplink_mj=job.link.up_mj,
        j_per_day=left(job.fleet_j_per_day, others.work_j),
        uplink_bytes=left(job.fleet_uplink_bytes, others.uplink_bytes),
        least=least,
        named=job.rung_name,
    )


def _rated(session: JobSession) -> dict[str, list[float]]:
    rated = defaultdict[str, list[float]](list)
    for precision, accuracy in stored_models.file_accuracies(session):
        if len(rated[precision]) < RATED_VERSIONS:
            rated[precision].append(accuracy)
    return rated


def _trainer(session: JobSession, job: Job, row: Device, precisions: Sequence[Precision]) -> Member:
    """Like `_member`, for a device whose training is allocated together with its precision."""
    member = replace(_member(session, job, row, precisions), ways=_ways(job, row))
    training = _training(session, row) if job.rounds_per_day else None
    return replace(member, training_mj=training[0], training_source=training[1]) if training else member


def _saves_energy(session: JobSession, job: Job, row: Device) -> bool:
    """Whether any energy budget applies to a device."""
    own_j = training_budget.stated(row) or MAINS_J_PER_DAY
    operators_j = entries.TRAINING_BUDGET_J.look_up(session, row.id)
    training_j = own_j if operators_j is None else operators_j
    return devices.limits(row).j_per_day is not None or training_j < MAINS_J_PER_DAY or bool(job.fleet_j_per_day)


def _member(session: JobSession, job: Job, row: Device, precisions: Sequence[Precision]) -> Member:
    info = row.info
    chosen = backends.choices(row.birth, saves_energy=_saves_energy(session, job, row)) if info.backends else {}
    costs = backends.costs_with(row.birth, info.costs, chosen)
    names = {at: str(chosen[at]) for at in chosen}
    before = row.choice.backends
    history = row.choice.history_mj
    # Another backend may well take a tenth of the energy.
    comparable_mj = {at: mj for at, mj in history.items() if before.get(at) == names.get(at)}
    believed = filter_measurements(costs, comparable_mj, job.rung_name)
    return Member(
        name=row.id,
        precisions=tuple(precisions),
        inferences_per_day=allowance.pictures_per_day(row),
        limits=devices.limits(row),
        costs=believed.energy_mj,
        latency_ms=latencies(costs),
        samples=_samples(job, row),
        training_mj=None,
        training_source=Source.PREDICTED,
        ways=(TrainingOption("", 0),),
        previous=_previous(row),
        doubts=believed.doubts,
        processor=row.info.processor,
        kernels=info.kernels,
        backends=names,
        has_upkeep=allowance.keeps_budget(row),
        outgrown=[name for name in row.choice.outgrown if name != row.precision and _has_same_budget(row)],
        idle=days.idle_day(row),
        reading_mj=dict.fromkeys(map(str, precisions), info.frame_mj),
        has_settled=_has_settled(row),
        paces_itself=allowance.paces_itself(row),
        has_engine=ENGINE in row.info.codecs,
        modelled_mj=modelled(costs) if devices.knows_rungs(row) else {},  # others count time spent waiting for a core
    )


def _training(session: JobSession, row: Device) -> tuple[float, Source] | None:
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


def _samples(job: Job, row: Device) -> int:
    return row.info.samples if devices.trains_everything(job, row) else 0


def _ways(job: Job, row: Device) -> tuple[TrainingOption, ...]:
    """List a device's training options: each recipe that it supports, with each of the job's epoch counts."""
    usual = TrainingOption(job.recipe, job.epochs)
    if not _samples(job, row):
        return (TrainingOption("", 0),)
    if not (job.recipes or job.epoch_choices or job.rounds_per_day or job.fleet_uplink_bytes):
        return (usual,)
    known = [each for each in job.all_recipes if Recipe.parse(each).stages <= set(row.info.codecs)]
    ways = [_way(job.architecture, recipe, epochs) for recipe in known for epochs in job.all_epochs]
    return tuple(ways) or (usual,)


def _way(architecture: str, recipe: str, epochs: int) -> TrainingOption:
    tried = trial(architecture, recipe)
    return TrainingOption(recipe, epochs, tried.payload_bytes, tried.error)


def _previous(row: Device) -> Previous | None:
    choice = row.choice
    if not row.precision or choice.limits is None:
        return None
    return Previous(
        precision=row.precision,
        recipe=choice.recipe,
        epochs=choice.epochs,
        limits=replace(Limits.from_names(choice.limits), j_per_day=choice.limit_j),
        inferences_per_day=choice.inferences_per_day,
    )
