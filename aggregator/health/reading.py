"""Read the health snapshot from the database.

Device rows hold long JSON documents, and a fleet may have thousands. The database therefore scans them once and returns
a few columns of only those devices that may have a problem.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from sqlalchemy import case, exists, func, or_, select
from sqlalchemy.orm import aliased, load_only

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.devices import liveness
from bitfleet.aggregator.health.facts import (
    CLOCK_OFF_S,
    DeviceFacts,
    FleetFacts,
    GroupFacts,
    JobFacts,
    LeafFacts,
    RoundFacts,
)
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.merge import kernel
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.planner import capabilities
from bitfleet.aggregator.planner.records import DeviceChoice, read_fault
from bitfleet.aggregator.planner.rungs.reasons import PREPARING, Code
from bitfleet.aggregator.planner.selection import UNABLE
from bitfleet.aggregator.problems import Exclusion
from bitfleet.aggregator.rounds import eligibility, leaves, masked
from bitfleet.aggregator.scheduler import balance, tasks
from bitfleet.aggregator.scheduler.tasks import count_by_state, declined, has_ended, newest_round
from bitfleet.aggregator.storage import audit, columns, stored_devices
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import (
    FINISHED,
    Applicant,
    Audit,
    Certificate,
    Device,
    DeviceSums,
    LeafSum,
    Pause,
    PrunedUpdates,
    Round,
    TaskState,
    Update,
)
from bitfleet.common.installation import installed_version
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.model.rungs import LISTED_FAMILIES
from bitfleet.protocol.wire.messages import NEEDS_OPERATOR, Status
from bitfleet.protocol.wire.release import release_of

ROUNDS: Final = 10
"""Rejected updates are counted over this many rounds."""
REFUSED: Final = 3
"""This many rejected updates, without an accepted one, are a problem."""
MANY: Final = 100
"""Loading more devices than this noticeably slows down each refresh of the page."""
ENDING: Final = 0.25
"""A certificate is reported when this fraction of its lifetime is left. Devices renew at one half."""


def read(session: JobSession, fleet: FleetContext) -> FleetFacts:
    """Take a snapshot of all jobs."""
    now = fleet.clock()
    before = session.job
    session.enter(None)
    waiting = select(Applicant.device, Applicant.asked_at).where(~Applicant.rejected).order_by(Applicant.asked_at)
    found = _devices(session, fleet, now)
    members = _members(session)
    asleep = select(Device.id, Device.job).where(~Device.revoked, liveness.are_asleep(now))
    facts = FleetFacts(
        now=now,
        devices=tuple(found),
        groups=(*_offline(session, now), *_by_version(found)),
        applicants=dict(session.execute(waiting).all()),
        disk=fleet.space.complaint,
        rollouts={bundle.version: bundle.stopped for bundle in rollout.newest(session).values() if bundle.stopped},
        version=installed_version(),
        leaves=_leaves(fleet, now),
        is_leaf=fleet.root is not None,
        exchange=fleet.peers.complaint,
        without_clock=_without_clock(session, found),
        is_settling=fleet.presence.is_settling,
        broker_is_down=fleet.broker_is_down(),
        rival=fleet.rival.warning,
        has_kernels="native" in kernel.available(),
        asleep=dict(session.execute(asleep).all()),
        jobs=tuple(_job(session, context, members[name]) for name, context in fleet.jobs.items()),
    )
    session.enter(before)
    return facts


def _leaves(fleet: FleetContext, now: float) -> tuple[LeafFacts, ...]:
    known = fleet.peers.all()
    return tuple(LeafFacts(leaf.name, leaf.report.members, leaf.is_there, now - leaf.seen_s) for leaf in known)


def _members(session: JobSession) -> Counter[str]:
    """Count the devices of each job."""
    counted = select(Device.job, func.count()).where(~Device.revoked).group_by(Device.job)
    return Counter(dict(session.execute(counted).all()))


def _without_clock(session: JobSession, found: Iterable[DeviceFacts]) -> int:
    if not any(abs(device.clock_ahead_s or 0.0) > CLOCK_OFF_S for device in found):
        return 0
    connected = select(func.count()).select_from(Device).where(~Device.revoked, Device.status != Status.OFFLINE.value)
    return session.scalar(connected.where(columns.CLOCK_AHEAD_S.is_(None))) or 0


def _offline(session: JobSession, now: float) -> Iterator[GroupFacts]:
    """Group offline devices by job, by whether they ever connected, by quarantine, and by having a camera."""
    connected = Device.session >= 0
    since = case((connected, Device.seen_at), else_=Device.joined_at)
    kind = (Device.job, connected, Device.quarantined != "", columns.HAS_CAMERA, columns.SYNC_S > 0)
    offline = select(func.aggregate_strings(Device.id, ","), *kind, func.min(since)).where(
        ~Device.revoked, Device.status == Status.OFFLINE.value, ~liveness.are_asleep(now)
    )
    for names, job, was_connected, quarantined, camera, sleeps, first in session.execute(offline.group_by(*kind)):
        group = GroupFacts(tuple(names.split(",")), job, connected=was_connected, quarantined=quarantined, since=first)
        yield replace(group, has_cameras=bool(camera), sleeps=bool(sleeps))


def _by_version(found: Iterable[DeviceFacts]) -> Iterator[GroupFacts]:
    """Group the devices that run another release than the aggregator."""
    names = defaultdict[tuple[str, str], list[str]](list)
    for device in found:
        if release_of(device.version) != release_of(installed_version()) and device.status != Status.OFFLINE:
            names[device.job, device.version].append(device.name)
    for (job, version), of_version in names.items():
        yield GroupFacts(tuple(of_version), job, is_offline=False, version=version)


def _devices(session: JobSession, fleet: FleetContext, now: float) -> list[DeviceFacts]:
    """Read the devices that may have a problem."""
    certificates = _ending_certificates(session, now) if fleet.keyring else {}
    refused = {name: why for context in fleet.jobs.values() for name, why in _refused(session, context).items()}
    limits = devices.training_budgets(session)
    contradicting = _contradicting(session)
    too_old = [name for context in fleet.jobs.values() for name in _lacking_network(session, context)]
    status = case((liveness.are_asleep(now), Status.ONLINE.value), else_=Device.status)
    selected = select(
        Device.id,
        Device.job,
        status,
        Device.quarantined,
        Device.quarantined_at,
        Device.quarantined_until,
        case((Device.train_retry_at > Device.retry_at, Device.train_retry_at), else_=Device.retry_at),
        columns.NOTE,
        columns.ERROR,
        columns.ERROR_AT,
        columns.FAULTS.label("faults"),
        columns.HAS_ONE_CLASS,
        columns.CLOCK_AHEAD_S,
        Device.reason,
        columns.FEASIBLE,
        columns.TRAINING_BUDGET_J_PER_DAY,
        columns.SAMPLES,
        columns.VERSION,
        ~capabilities.rests(Device.retry_at, now),
    )
    suspect = or_(
        status != Status.ONLINE.value,
        Device.quarantined != "",
        capabilities.rests(Device.retry_at, now),
        capabilities.rests(Device.train_retry_at, now),
        columns.NOTE.startswith(NEEDS_OPERATOR),
        columns.ERROR_AT > now - DAY_S,
        columns.HAS_FAULTS,
        columns.HAS_ONE_CLASS,
        func.abs(columns.CLOCK_AHEAD_S) > CLOCK_OFF_S,
        columns.FEASIBLE.is_(False),
        columns.TRAINING_BUDGET_J_PER_DAY > 0,
        columns.SAMPLES == 0,
        ~(columns.VERSION + ".").startswith(f"{release_of(installed_version())}."),
        Device.id.in_({*certificates, *refused, *limits, *contradicting, *too_old}),
    )
    told_in_groups = (status == Status.OFFLINE.value) & (Device.quarantined == "")
    rows = [_facts(row) for row in session.execute(selected.where(~Device.revoked, ~told_in_groups, suspect))]
    found: dict[str, Mapping[str, Any]] = {
        "declined": _reasons_for_resting(session, [row for row in rows if capabilities.rests(row.retry_at, now)]),
        "delivered_at": last_updates(session, [row.name for row in rows if row.error_at > now - DAY_S]),
        "refused": refused,
        **_exceeded(session, [row.name for row in rows if row.feasible is False]),
        "certificate_until": certificates,
        "contradicts": dict.fromkeys(contradicting, True),
        "lacks_network": dict.fromkeys(too_old, True),
        "rests_until": _spent(
            session, now, [row.name for row in rows if row.training_budget_j_per_day or row.name in limits]
        ),
    }
    more = defaultdict[str, dict[str, Any]](dict)
    for name, values in found.items():
        for device, value in values.items():
            more[device][name] = value
    return [replace(row, **more[row.name]) if row.name in more else row for row in rows]


def _reasons_for_resting(session: JobSession, resting: Sequence[DeviceFacts]) -> dict[str, str]:
    """A device that has declined to fine-tune may have sent sums since."""
    from_tuning = [row.name for row in resting if row.only_skips_tuning]
    from_all = [row.name for row in resting if not row.only_skips_tuning]
    return declined(session, from_tuning, only_tuning=True) | declined(session, from_all)


def _lacking_network(session: JobSession, context: JobContext) -> Sequence[str]:
    family = context.configured_job.architecture.partition(":")[0]
    if family not in LISTED_FAMILIES:
        return ()
    lacking = select(Device.id).where(Device.job == context.name, ~stored_devices.has_capability(family))
    return session.scalars(lacking if context.move else lacking.where(Device.precision == "")).all()


def _facts(row: Any) -> DeviceFacts:
    *leading, only_skips_tuning = row
    faults = [read_fault(each) for each in row.faults or ()]
    return replace(DeviceFacts(*leading), faults=faults, only_skips_tuning=only_skips_tuning)


def last_updates(session: JobSession, names: Collection[str]) -> dict[str, float]:
    """Return the time of each device's last accepted update, omitting devices that have none."""
    if not names:
        return {}
    of_device = select(Update.received_at).where(Update.device == Device.id, Update.accepted)
    newest = of_device.order_by(Update.received_at.desc()).limit(1).scalar_subquery()  # one index lookup each
    pruned = select(func.max(PrunedUpdates.last_at)).where(
        PrunedUpdates.device == Device.id, PrunedUpdates.refusal == ""
    )
    found = session.execute(
        select(Device.id, func.coalesce(newest, pruned.scalar_subquery())).where(Device.id.in_(names))
    )
    return {name: received_at for name, received_at in found if received_at is not None}


def _exceeded(session: JobSession, names: Collection[str]) -> dict[str, dict[str, Any]]:
    """Return the limits that each device exceeds, the rung that it awaits, and whether its own is fixed or pinned."""
    rows = select(Device.id, Device.precision, columns.NEEDS, columns.WHY)
    found: dict[str, dict[str, Any]] = {"exceeds": {}, "awaits": {}, "has_fixed_rung": {}, "is_pinned": {}}
    for name, precision, needs, why in session.execute(rows.where(Device.id.in_(names))) if names else ():
        choice = DeviceChoice.view({"needs": needs or (), "why": why or {}})
        if chosen := choice.alternative(precision):
            found["exceeds"][name] = chosen.exceeds
        if choice.code in PREPARING:
            found["awaits"][name] = choice.why["rung"]
        found["has_fixed_rung"][name] = choice.code == Code.FIXED_EXCEEDS
        found["is_pinned"][name] = choice.code == Code.PINNED_EXCEEDS
    return found


def _refused(session: JobSession, context: JobContext) -> dict[str, str]:
    """Find the devices whose recent updates were all rejected, with a reason for each."""
    of_job = select(func.max(Round.number)).where(Round.job == context.name)
    newest = session.scalar(of_job) or 0
    last = range(max(1, newest - ROUNDS + 1), newest + 1)  # an explicit list makes the database use its index
    accepted = func.count().filter(Update.accepted)
    judged = select(Update.device, func.max(Update.reason)).where(Update.job == context.name, Update.round.in_(last))
    return dict(session.execute(judged.group_by(Update.device).having(accepted == 0, func.count() >= REFUSED)).all())


def _ending_certificates(session: JobSession, now: float) -> dict[str, float]:
    """Return the expiry time for each device that should have renewed its certificate by now."""
    newer = aliased(Certificate)
    renewed = exists().where(newer.device == Certificate.device, newer.expires_at > Certificate.expires_at)
    ends = Certificate.expires_at - now < ENDING * (Certificate.expires_at - Certificate.issued_at)
    held = select(Certificate.device, Certificate.expires_at).where(ends, Certificate.revoked_at.is_(None), ~renewed)
    return dict(session.execute(held).all())


def _contradicting(session: JobSession) -> Sequence[str]:
    """List the devices whose feature sums are left out when the classifier is solved."""
    of_job = exists().where(Device.id == DeviceSums.device, Device.job == DeviceSums.job)
    return session.scalars(select(DeviceSums.device).where(DeviceSums.doubt != "", of_job)).all()


def _spent(session: JobSession, now: float, names: Collection[str]) -> dict[str, float]:
    """Find the devices that have used up their training budget, and when each can train again."""
    if not names:
        return {}
    rows = session.scalars(select(Device).where(Device.id.in_(names)).options(load_only(Device.birth))).all()
    accounts = balance.training_accounts(session, rows, now)
    return {name: account.until for name, account in accounts.items() if account.until}


def _job(session: JobSession, context: JobContext, members: int) -> JobFacts:
    session.enter(context.name)
    paused = session.get(Pause, ())
    newest = newest_round(session)
    question = classes.open_question(session, context)
    return JobFacts(
        context.name,
        members,
        context.job.least,
        _round(session, context, newest) if newest else None,
        has_ended(context.job, newest),
        paused is not None,
        paused.because if paused else "",
        question,
        masked.late(session, context.job, newest, context.fleet.clock()),
        _at_leaves(context),
        _refused_sums(session, newest.number if newest else 0),
        context.job.strategy.classes_grow,
        _unable(session, context, newest, members),
        paused.since if paused else 0.0,
        _paused_by(session, paused) if paused and paused.since else "",
        bool(tasks.resumes_at(context)),
        context.waits,
        context.job.strategy.takes_late_answers,
        named=context.job.rung_name,
        needs_answer=bool(question) and classes.needs_answer(session, context),
    )


def _paused_by(session: JobSession, pause: Pause) -> str:
    by = select(Audit.who).where(Audit.action == "pause", Audit.outcome == audit.DONE, Audit.at >= pause.since)
    return session.scalar(by.order_by(Audit.id).limit(1)) or ""


def _at_leaves(context: JobContext) -> int | None:
    """Count the ready devices at leaves.

    Online devices count even if their leaf offers none: it may be waiting for more devices or for new pictures.
    """
    leaves = context.fleet.peers
    if not leaves.all():
        return None
    reports = [
        leaf.report.jobs[context.name] for leaf in leaves.all() if leaf.is_there and context.name in leaf.report.jobs
    ]
    return sum(max(each.devices, each.summary.get("states", {}).get(Status.ONLINE, 0)) for each in reports)


def _unable(session: JobSession, context: JobContext, newest: Round | None, members: int) -> Mapping[str, Exclusion]:
    """Find the devices that cannot take part in a first round. Empty as soon as enough others can."""
    if MANY < members < context.job.least and not context.fleet.peers.expects_sums:
        return {}  # a large fleet is still joining, and is reported as too small anyway
    model = versions.newest(session)
    if model is None or model.version or (newest is not None and newest.state not in FINISHED):
        return {}
    found = dict[str, Exclusion]()
    examined = 0
    for some in devices.in_portions(session):
        rows = [row for row in some if row.info.samples]  # others are reported separately
        found |= eligibility.excluded(session, context, rows, newest.number + 1 if newest else 1)
        examined += len(rows)
        if examined - len(found) >= context.job.least:
            return {}
    return {name: exclusion for name, exclusion in found.items() if exclusion.code in UNABLE}


def _refused_sums(session: JobSession, newest: int) -> dict[str, str]:
    wrong = LeafSum.refusal.not_in(["", leaves.TOO_LATE])
    last = select(LeafSum).where(LeafSum.round > newest - ROUNDS, wrong).order_by(LeafSum.round)
    return {row.leaf: f"round {row.round}, {row.refusal}" for row in session.scalars(last)}


def _round(session: JobSession, context: JobContext, row: Round) -> RoundFacts:
    counts = count_by_state(session, row.number)
    at_leaves = leaves.tally(session, context, row)
    due_at = row.opened_at + row.deadline_s + context.job.extension_s
    asked = counts.total() - counts[TaskState.MISSED] + at_leaves.devices
    needed = max(row.votes.get("least", 1), context.job.quorum_of(asked))
    accepted = counts[TaskState.ACCEPTED] + at_leaves.updates
    return RoundFacts(row.number, row.state.value, row.opened_at, due_at, accepted, needed)
