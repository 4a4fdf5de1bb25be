"""Properties of a device, from its birth message and telemetry."""

from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from enum import Enum, auto
from typing import Final

from sqlalchemy import ColumnElement, exists, func, or_, select, true
from sqlalchemy.orm import defer

from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.planner.capabilities import rests, why_classifier
from bitfleet.aggregator.planner.records import DeviceInfo, DeviceReport
from bitfleet.aggregator.roles import PRINTED_BY_SERVE
from bitfleet.aggregator.storage import entries, stored_devices
from bitfleet.aggregator.storage.store import JobSession, per_job
from bitfleet.aggregator.storage.tables import Applicant, Device, Token
from bitfleet.protocol.model import rungs
from bitfleet.protocol.wire.messages import TELEMETRY_S, Birth, DeclineReason, State, Status, Telemetry

SUGGESTED_FROM: Final = 1000
"""Comparing a mistyped name with more devices would hold up other commands."""
PORTION: Final = 500
"""Devices that are loaded at a time. Each takes about 20 kB."""
PER_TURN: Final = 50
"""Devices that get a new rung in one turn of the coordinator. Each takes 3 to 8 ms."""
SAME_ERROR_S: Final = 30.0
"""The tolerance for recognizing a repeated error. Telemetry is buffered, so the computed start time varies."""
MAX_TELEMETRY_PER_S: Final = 100
"""The maximum telemetry rate of the whole fleet. Handling it takes about 5 % of a core."""
CONFIDENCE_HALF_LIFE_S: Final = 12 * 3600.0
"""Long enough that one dark hour does not decide a device's mean confidence."""
_ALL: Final = true()


def on_state(device: Device, state: State) -> None:
    """Store a state or a last will, unless it is from an older session."""
    if state.session >= device.session:
        device.session = state.session
        device.status = state.status.value


def returns(device: Device, birth: Birth) -> bool:
    """Whether this is the first birth message of a connection. The accompanying state may arrive before it."""
    return birth.session > device.info_or_blank.session


def on_birth(device: Device, birth: Birth, now: float) -> bool:
    """Store a birth message. Return False, and store nothing, if it is from an older session."""
    if birth.session < device.session:
        return False
    if returns(device, birth):
        device.seen_at = now
    if device.report.day_answers and birth.source.hex() != device.info_or_blank.source:
        device.report |= DeviceReport(day_answers=0.0)  # new labels are the remedy for a low confidence
    device.session = birth.session
    device.info = DeviceInfo.of(birth)
    return True


def on_telemetry(device: Device, telemetry: Telemetry, now: float, clock_s: float) -> None:
    """Store telemetry and the device's clock offset. `clock_s` is the device's own time, or 0 if unknown.

    The last error is carried over, because devices include it only occasionally (BF-113).
    """
    error, error_at = last_error(device)
    error_began_at = now - telemetry.error_age_s
    if telemetry.error and (telemetry.error != error or error_began_at > error_at + SAME_ERROR_S):
        error = telemetry.error
        error_at = error_began_at
    before = device.report
    has_moved = telemetry.task and (telemetry.task, telemetry.progress) != (before.task, before.progress)
    report = DeviceReport.of(telemetry) | _account(device, telemetry, now) | _confidence(before, telemetry, now)
    device.report = report | DeviceReport(
        received_at=now,
        error=error,
        error_at=error_at,
        clock_ahead_s=clock_s and clock_s - now,
        moved_at=now if has_moved else before.moved_at,
    )


def _account(device: Device, telemetry: Telemetry, now: float) -> DeviceReport:
    """Telemetry without an account keeps the stored totals, from which a later account continues."""
    before = device.report
    if not telemetry.account.seconds:
        return DeviceReport(account=dict(before.account), account_at=before.account_at, account_since=0.0)
    began_at = max(now - telemetry.account.seconds, device.joined_at)
    return DeviceReport(account_at=now, account_since=before.account_since or began_at)


def new_answers(before: DeviceReport, telemetry: Telemetry) -> tuple[int, float]:
    """Return the number of answers since the last report, and the sum of their confidences.

    Totals that do not follow from the last ones add nothing, as after a power cut or with a new card.
    """
    answers = telemetry.answered - before.answered
    confidence = telemetry.confidence - before.confidence
    if answers <= 0 or not 0 < confidence <= answers + 1:
        return 0, 0.0
    return answers, min(confidence, answers)


def _confidence(before: DeviceReport, telemetry: Telemetry, now: float) -> DeviceReport:
    answers, confidence = new_answers(before, telemetry)
    kept = before.day_answers * 0.5 ** (max(0.0, now - before.received_at) / CONFIDENCE_HALF_LIFE_S)
    if not kept + answers:
        return DeviceReport()
    mean = (kept * before.day_confidence + confidence) / (kept + answers)
    return DeviceReport(day_answers=kept + answers, day_confidence=mean)


def last_error(device: Device) -> tuple[str, float]:
    """Return the device's last error and its time, or `("", 0.0)`."""
    return device.report.error, device.report.error_at


def in_portions(session: JobSession, size: int = PORTION, among: ColumnElement[bool] = _ALL) -> Iterator[list[Device]]:
    """Yield `members` a few at a time. Python keeps much of the memory that loading all of a large fleet takes."""
    names = session.scalars(select(Device.id).where(belongs(session)).order_by(Device.id)).all()
    for start in range(0, len(names), size):
        yield members(session, Device.id.between(names[start], names[start : start + size][-1]), among)


def by_id(session: JobSession, ids: Sequence[str], *, is_brief: bool = False) -> Sequence[Device]:
    """List those of these devices that exist, of any job, sorted by id. Brief rows read their long columns on use."""
    rows = select(Device).where(Device.id.in_(ids)).order_by(Device.id)
    if is_brief:
        rows = rows.options(*map(defer, (Device.birth, Device.telemetry, Device.decision, Device.stamps)))
    return session.scalars(rows).all()


def by_id_in_portions(session: JobSession, ids: Sequence[str]) -> Iterator[Sequence[Device]]:
    for start in range(0, len(ids), PORTION):
        yield by_id(session, ids[start : start + PORTION])


def members(session: JobSession, *conditions: ColumnElement[bool]) -> list[Device]:
    """List the devices that match `belongs` and `conditions`, and have sent a birth message, sorted by name."""
    rows = session.scalars(select(Device).where(belongs(session), *conditions).order_by(Device.id))
    return [device for device in rows if device.has_info]


@per_job
def belongs(session: JobSession) -> ColumnElement[bool]:
    """SQL condition: the device is not revoked, and is in the session's job if the session has one."""
    job = session.info.get("job")
    return ~Device.revoked & ((Device.job == job) if job else true())


def precisions_in_use(session: JobSession) -> set[str]:
    """Return the assigned precisions without loading device rows, since the coordinator calls this on every turn."""
    rows = select(Device.precision).where(belongs(session), Device.precision != "").distinct()
    return set(session.scalars(rows))


def are_there(session: JobSession, now: float) -> ColumnElement[bool]:
    """SQL condition: the device is online and has not requested a pause."""
    is_online = Device.status == Status.ONLINE.value
    return belongs(session) & is_online & ~rests(Device.retry_at, now)


def names_there(session: JobSession, now: float, *, with_pictures: bool = False) -> set[str]:
    """Name the devices that meet `are_there`."""
    online = stored_devices.online_members(session, with_pictures=with_pictures)
    return {name for name, retry_at in online.items() if not (retry_at and rests(retry_at, now))}


def may_be_available(session: JobSession, now: float, most: int | None = None) -> int:
    """Count up to `most` devices that are online and not pausing. This is an upper bound on the eligible ones."""
    some = select(Device.id).where(are_there(session, now)).limit(most)
    return session.scalar(select(func.count()).select_from(some.subquery())) or 0


def newest_joined_at(session: JobSession) -> float:
    """Return the Unix time at which the last device joined, or 0 if there is none."""
    return session.scalar(select(func.max(Device.joined_at)).where(belongs(session))) or 0.0


def are_more_expected(session: JobSession, now: float) -> bool:
    """Whether a device has yet to use a token that somebody asked for, to be approved, or to connect."""
    awaited = (
        exists().where(Token.uses_left > 0, Token.expires_at >= now, Token.note != PRINTED_BY_SERVE),
        exists().where(~Applicant.rejected),
        exists().where(Device.session < 0, ~Device.revoked),
    )
    return bool(session.scalar(select(or_(*awaited))))


def part(job: Job, device: Device) -> str:
    why = why_classifier(job, device) if device.has_info else ""
    if why:
        return f"the classifier alone: {why}"
    return "everything" if device.info_or_blank.trains else "nothing"


def capability_for(job: Job) -> str:
    """Return what an agent lists among its codecs if it knows a job's pretrained network with its layout."""
    family = job.architecture.partition(":")[0]
    return family if family in rungs.LISTED_FAMILIES else rungs.CAPABILITY


def training_budgets(session: JobSession) -> dict[str, float]:
    """Return the daily joules for training that operators have set, by device."""
    return entries.TRAINING_BUDGET_J.by_owner(session)


def telemetry_interval_s(session: JobSession) -> float:
    """Return the default telemetry interval, doubled until the fleet stays within `MAX_TELEMETRY_PER_S`."""
    members = session.scalar(select(func.count()).select_from(Device).where(~Device.revoked)) or 0
    interval_s = TELEMETRY_S
    while members > MAX_TELEMETRY_PER_S * interval_s:
        interval_s *= 2
    return interval_s


def suggestion(session: JobSession, mistyped: str) -> str:
    """Return the end of an error that names the most similar member. Empty if there is none."""
    close = get_close_matches(
        mistyped, session.scalars(select(Device.id).where(~Device.revoked).limit(SUGGESTED_FROM)).all(), 1
    )
    return f"; did you mean {close[0]}?" if close else ""


# --- codes for what a device reports of a failure; the rest of the aggregator only shows the text ---


class Shortage(Enum):
    """What a device has run out of."""

    DISK = auto()
    MEMORY = auto()


_SIGNS: Final = {
    Shortage.DISK: (DeclineReason.NO_SPACE.value, "no space left"),
    Shortage.MEMORY: ("out of memory", "memory runs out", "not enough memory"),
}
"""An error has no code on the wire. These are the words of released agents, their libraries and Linux: only add."""


def shortage_in(error: str) -> Shortage | None:
    error = error.lower()
    return next((each for each, signs in _SIGNS.items() if any(sign in error for sign in signs)), None)


def decline_reason(note: str) -> DeclineReason | None:
    """Return the code with which the note on a declined task begins."""
    code = note.partition(":")[0]
    return DeclineReason(code) if code in set(DeclineReason) else None


def decline_detail(note: str) -> str:
    """Return the device's own words in the note on a declined task, or else its code."""
    code, _, detail = note.partition(": ")
    return detail or code
