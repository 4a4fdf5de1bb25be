"""Properties of a device, from its birth message and telemetry."""

from collections.abc import Iterable, Iterator, Sequence
from difflib import get_close_matches
from functools import lru_cache
from math import prod
from typing import Any, Final

from sqlalchemy import ColumnElement, func, select, true
from sqlalchemy.orm import defer

from bitfleet.aggregator.allocation import days
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.job_state import stored_devices
from bitfleet.aggregator.storage.records import DeviceInfo, DeviceReport
from bitfleet.aggregator.storage.store import JobSession, per_job
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol import networks
from bitfleet.protocol.costs.limits import Limits
from bitfleet.protocol.costs.training_memory import AGENT_BYTES, ENGINE, TORCH_MEMORY_BYTES, peak_bytes
from bitfleet.protocol.model import rungs
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.wire.messages import TELEMETRY_S, Birth, Cost, State, Status, Telemetry

MODEL_MEMORY: Final = 0.5
"""The fraction of a device's memory that a model may use. The agent, trainer and pictures need the rest."""
PICTURE_SHARE: Final = 4
"""A device loads pictures into at most a quarter of its memory."""
SUGGESTED_FROM: Final = 1000
"""Comparing a mistyped name with more devices would hold up other commands."""
PORTION: Final = 500
"""Devices that are loaded at a time. Each takes about 20 kB."""
PER_TURN: Final = 50
"""Devices that get a new rung in one turn of the coordinator. Each takes 3 to 8 ms."""
SAME_ERROR_S: Final = 30.0
"""The tolerance for recognizing a repeated error. Telemetry is buffered, so the computed start time varies."""
MAX_RETRY_S: Final = 24 * 3600.0
"""The longest pause that a device can request. It also limits the effect of a clock that jumps back."""
MAX_TELEMETRY_PER_S: Final = 100
"""The maximum telemetry rate of the whole fleet. Handling it takes about 5 % of a core."""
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
    report = DeviceReport.of(telemetry) | _account(device, telemetry, now)
    device.report = report | DeviceReport(
        received_at=now,
        error=error,
        error_at=error_at,
        clock_ahead_s=clock_s and clock_s - now,
        moved_at=now if has_moved else before.moved_at,
    )


def _account(device: Device, telemetry: Telemetry, now: float) -> DeviceReport:
    """An older agent has no account. If it runs for a while, the newer one later continues from the same totals."""
    before = device.report
    if not telemetry.account.seconds:
        return DeviceReport(account=dict(before.account), account_at=before.account_at, account_since=0.0)
    began_at = max(now - telemetry.account.seconds, device.joined_at)
    return DeviceReport(account_at=now, account_since=before.account_since or began_at)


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


def rests(retry_at: Any, now: float) -> Any:
    """Whether a device's requested pause is still running. `retry_at` may be a time or a column."""
    return (retry_at > now) & (retry_at <= now + MAX_RETRY_S)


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


def why_classifier(job: Job, device: Device) -> str:
    """Say why a device trains only the classifier. Empty if it trains more or nothing."""
    info = device.info_or_blank
    if not info.trains_classifier or not info.samples:
        return ""
    if not info.trains:
        return "it has neither compiled kernels nor PyTorch"
    memory_bytes = info.memory_bytes
    if ENGINE not in info.codecs:
        return (
            f"{memory_bytes >> 20} MB of memory is too little for PyTorch" if memory_bytes < TORCH_MEMORY_BYTES else ""
        )
    if job.rungs:  # the memory that fine-tuning needs depends on the rung
        return ""
    return lacks_memory(device, job.network, job.precisions, job.method, job.batch)


def lacks_memory(
    device: Device, network: Architecture, precisions: tuple[Precision, ...], method: str, batch: int
) -> str:
    """Say how much memory the engine needs for a task. Empty if the device has enough."""
    samples = device.info.samples
    memory_bytes = device.info.memory_bytes
    needed_bytes = _training_bytes(network.spec, precisions, method, min(batch, samples))
    needed_bytes += min(samples * prod(network.input_shape), memory_bytes // PICTURE_SHARE)
    too_little = f"{memory_bytes >> 20} MB of memory is too little; training needs {needed_bytes >> 20} MB"
    return too_little if memory_bytes < needed_bytes else ""


@lru_cache(maxsize=256)
def _training_bytes(architecture: str, precisions: tuple[Precision, ...], method: str, batch: int) -> int:
    parsed = Method.parse(method)
    trained = (FP32,) if parsed.base == "fp32" else precisions
    return AGENT_BYTES + peak_bytes(networks.parse(architecture), trained, parsed, batch)


def trains_everything(job: Job, device: Device) -> bool:
    return device.info.trains and not why_classifier(job, device)


def part(job: Job, device: Device) -> str:
    why = why_classifier(job, device) if device.has_info else ""
    if why:
        return f"the classifier alone: {why}"
    return "everything" if device.info_or_blank.trains else "nothing"


def runnable(device: Device, precisions: Iterable[Precision]) -> list[Precision]:
    known = (each for each in precisions if knows_rungs(device) or not isinstance(each, rungs.Resized))
    return [each for each in known if str(rungs.precision_of(each)) in device.info.precisions]


def knows_rungs(device: Device) -> bool:
    return rungs.CAPABILITY in device.info.codecs


def knows_network(job: Job, device: Device) -> bool:
    lacks_layout = job.needs_layout and not knows_rungs(device)
    return knows_family(device, job.architecture) and not lacks_layout


def knows_family(device: Device, spec: str) -> bool:
    family = spec.partition(":")[0]
    return family not in rungs.LISTED_FAMILIES or family in device.info.codecs


def capability_for(job: Job) -> str:
    """Return what an agent lists among its codecs if it knows a job's pretrained network with its layout."""
    family = job.architecture.partition(":")[0]
    return family if family in rungs.LISTED_FAMILIES else rungs.CAPABILITY


def limits(device: Device) -> Limits:
    """Return a device's limits. A 0 from the device means no limit, whereas a 0 from the operator means zero."""
    info = device.info
    return Limits(
        j_per_day=days.limit_j(device),
        latency_ms=info.max_latency_ms or None,
        memory_bytes=MODEL_MEMORY * info.memory_bytes or None,
    )


def training_budgets(session: JobSession) -> dict[str, float]:
    """Return the daily joules for training that operators have set, by device."""
    return entries.TRAINING_BUDGET_J.by_owner(session)


def costs(device: Device) -> list[Cost]:
    return list(device.info.costs)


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
