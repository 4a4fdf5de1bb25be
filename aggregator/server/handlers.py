"""Validate MQTT messages from devices, and dispatch them by type."""

import logging
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from sqlalchemy import select, tuple_

from bitfleet.aggregator import devices, rounds
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.devices import installations, liveness
from bitfleet.aggregator.members import joining, rollout
from bitfleet.aggregator.models import classes, deployed, exports, pins
from bitfleet.aggregator.models.classes.lists import own_names
from bitfleet.aggregator.planner import capabilities
from bitfleet.aggregator.planner.records import DeviceChoice, DeviceInfo, DeviceReport
from bitfleet.aggregator.rounds import kinds, masked
from bitfleet.aggregator.rounds.masked import Masking
from bitfleet.aggregator.scheduler import decisions, energy_ledger, tasks
from bitfleet.aggregator.scheduler.ladder import forgetting, validation
from bitfleet.aggregator.scheduler.ladder.collected_sums import has_no_labels
from bitfleet.aggregator.scheduler.tasks import has_open_task, offer_of
from bitfleet.aggregator.server import ingest
from bitfleet.aggregator.storage import outbox, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OPEN_TASKS, OpenTask
from bitfleet.aggregator.storage.tables import Device, MaskSum, Round, RoundCode, Task, TaskState
from bitfleet.aggregator.storage.uploads import Upload
from bitfleet.aggregator.transport.mqtt import presence
from bitfleet.protocol.errors import Malformed, Refusal, RemoteProtocolError
from bitfleet.protocol.privacy.masks import check_size
from bitfleet.protocol.wire.envelope import Envelope, Stamp, admit, only, open_envelope
from bitfleet.protocol.wire.messages import (
    TELEMETRY_S,
    Birth,
    Decline,
    DeclineReason,
    Log,
    Manifest,
    Outcome,
    Receipt,
    State,
    Telemetry,
)
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.topics import TopicKind, UplinkTopic

log = logging.getLogger("bitfleet.aggregator")

NO_TASK: Final = "0" * 32
IDLE: Final = "idle"
ACCEPTED_WITHIN_S: Final = 15.0
"""A device that reports no task this long after an offer has lost it. Telemetry may be buffered for 5 s."""
_CARRIED: Final[dict[TopicKind, tuple[type, ...]]] = {
    TopicKind.STATE: (State,),
    TopicKind.BIRTH: (Birth,),
    TopicKind.TELEMETRY: (Telemetry,),
    TopicKind.RESPONSE: (Decline, Log),
    TopicKind.MANIFEST: (Manifest,),
}


def on_message(
    fleet: FleetContext, topic: str, data: bytes, at_s: float | None = None, *, retained: bool = False
) -> None:
    """Handle an MQTT message in one transaction. Rejections are counted, and rejected uploads get a receipt.

    `at_s` is when it arrived, by the fleet's monotonic clock; None for now. A `retained` message may be of any age.

    Raises:
        OSError, sqlalchemy.exc.OperationalError: the disk is full or failing; the message counts as not received.
    """
    device = ingest.UNKNOWN
    try:
        where = fleet.topics.parse_upward(topic)
        device = where.device
        if where.door is TopicKind.CHUNK:
            _on_chunk(fleet, where, data)
            return
    except RemoteProtocolError as error:
        with fleet.store.transaction() as session:
            ingest.count_refusal(session, device, error.refusal)
        return
    with fleet.store.transaction() as session:
        _on_envelope(session, fleet, where, topic, data, fleet.monotonic() if at_s is None else at_s, retained=retained)


def add_chunk(fleet: FleetContext, topic: str, data: bytes) -> bool:
    """Handle any chunk but the last of an upload, which needs no transaction. Return False for other messages."""
    with suppress(RemoteProtocolError):  # `on_message` counts the error
        where = fleet.topics.parse_upward(topic)
        if where.door is TopicKind.CHUNK:
            for _, upload in _uploads(fleet, where):
                if upload.assembly.left > 1:
                    upload.assembly.add(where.chunk, data)
                    return True
    return False


def _on_chunk(fleet: FleetContext, where: UplinkTopic, data: bytes) -> None:
    """Store a chunk, and finish the upload if it is complete. Chunks without a manifest are dropped and resent."""
    for context, upload in _uploads(fleet, where):
        upload.assembly.add(where.chunk, data)
        if upload.assembly.complete:
            with context.store.transaction() as session:
                if (asked := session.get(MaskSum, where.task)) is not None:
                    finish_mask_sum(session, context, asked, upload)
                else:
                    ingest.finish(session, context, session.get_one(Task, where.task), upload)


def _uploads(fleet: FleetContext, where: UplinkTopic) -> Iterator[tuple[JobContext, Upload]]:
    """Yield the open upload that a chunk belongs to, with its job, if there is one."""
    for context in fleet.jobs.values():
        if (upload := context.uploads.of(where.device, where.task)) is not None:
            yield context, upload


def prefetch(session: JobSession, fleet: FleetContext, topics: Iterable[str]) -> None:
    """Prefetch the rows for messages on these topics, with three queries instead of several per message."""
    devices = set[str]()
    tasks = set[str]()
    for topic in topics:
        with suppress(RemoteProtocolError):  # `on_message` counts the error
            where = fleet.topics.parse_upward(topic)
            devices.add(where.device)
            tasks.add(where.task)
    members = session.scalars(select(Device).where(Device.id.in_(devices))).all()
    asked = session.scalars(select(Task).where(Task.id.in_(tasks))).all()
    rounds_of = {(task.job, task.round) for task in asked}
    running = session.scalars(select(Round).where(tuple_(Round.job, Round.number).in_(rounds_of))).all()
    session.remember(*members, *asked, *running)


def _on_envelope(
    session: JobSession,
    fleet: FleetContext,
    where: UplinkTopic,
    topic: str,
    data: bytes,
    at_s: float,
    *,
    retained: bool,
) -> None:
    known = session.get(Device, where.device)
    try:
        key = None if known is None else VerifyKey(known.public_key)
        envelope = open_envelope(data, topic=topic, key_of=only(where.device, key))
        device = session.get_one(Device, envelope.sender)
        if fleet.duplicates.found_by(envelope, at_s):
            device.report |= DeviceReport(note=presence.DUPLICATE_NOTE)
        _require_new(device, envelope)
        context = joining.enter_job_of(session, fleet, device)
    except RemoteProtocolError as error:
        # No receipt: a forged or repeated manifest must not make a device delete its update.
        ingest.count_refusal(session, where.device, error.refusal)
        return
    try:
        _require_member(session, fleet, device, envelope)
        if isinstance(envelope.message, _CARRIED[where.door]):
            liveness.on_message(fleet, device, envelope.message, at_s, retained=retained)
        _dispatch(session, context, where, device, envelope, at_s, retained=retained)
    except RemoteProtocolError as error:
        ingest.count_refusal(session, device.id, error.refusal)
        if isinstance(envelope.message, Manifest) and where.door is TopicKind.MANIFEST:
            manifest = replace(envelope.message, task=where.task)
            ingest.answer(session, context.fleet, where.device, manifest, error.refusal.value, str(error))


def _require_new(device: Device, envelope: Envelope) -> None:
    """Reject a replayed message, or else record its stamp."""
    seen = {int(number): Stamp(*stamp) for number, stamp in device.stamps.items()}
    seen_now = admit(seen, envelope)
    device.stamps = {str(number): [stamp.boot, stamp.sequence] for number, stamp in seen_now.items()}


def _require_member(session: JobSession, fleet: FleetContext, device: Device, envelope: Envelope) -> None:
    """Reject the messages of a revoked device, and tell it why: without TLS it can still connect."""
    if not device.revoked:
        return
    reason = f"device {device.id} was revoked"
    if isinstance(envelope.message, Birth | Telemetry):
        receipt = Receipt(NO_TASK, 0, bytes(32), Outcome.REFUSED, Refusal.REVOKED.value, reason)
        outbox.post(session, fleet.topics.receipt(device.id, NO_TASK), receipt, expires_at=fleet.clock() + TELEMETRY_S)
    raise RemoteProtocolError(reason, Refusal.REVOKED)


def _dispatch(
    session: JobSession,
    context: JobContext,
    where: UplinkTopic,
    device: Device,
    envelope: Envelope,
    at_s: float,
    *,
    retained: bool,
) -> None:
    match where.door, envelope.message:
        case TopicKind.STATE, State():
            pass  # `liveness` has stored it
        case TopicKind.BIRTH, Birth() as birth:
            _on_birth(session, context, device, birth, envelope.time_ms / 1000 if retained else 0.0)
        case TopicKind.TELEMETRY, Telemetry() as telemetry:
            _on_telemetry(session, context, device, telemetry, envelope.time_ms / 1000)
        case TopicKind.RESPONSE, Decline() as decline:
            _require_task(where, decline.task)
            _on_decline(session, context, device, decline)
        case TopicKind.RESPONSE, Log(request=request, lines=lines):
            _require_task(where, request)
            context.fleet.log_requests.answer(device.id, request, lines)
        case TopicKind.MANIFEST, Manifest() as manifest:
            _require_task(where, manifest.task)
            _on_manifest(session, context, device, manifest, at_s)
        case door, message:
            raise Malformed(f"{type(message).__name__} on topic {door}: this topic carries something else")
    if not isinstance(envelope.message, State | Birth):
        device.seen_at = context.fleet.clock()


def _require_task(where: UplinkTopic, task: str) -> None:
    if task != where.task:
        raise Malformed(f"message for task {task!r} on the topic of {where.task!r}")


def _on_birth(session: JobSession, context: JobContext, device: Device, birth: Birth, clock_s: float) -> None:
    """Assign a precision to a connecting device, offer its model, and repeat its open offer.

    The model comes first, because a device that trains only the classifier needs it for the task.
    """
    returned = devices.returns(device, birth)
    before = device.info_or_blank
    named = own_names(device)
    if not devices.on_birth(device, birth, context.fleet.clock()):
        return
    installations.record(session, device, birth, before, context.fleet.clock(), clock_s)
    _end_energy_pauses(device, before)
    if birth.levels or before.levels:
        context.has_new_levels = True
    has_changed = returned or device.info.source != before.source
    if has_changed and has_no_labels(session, device) and forgetting.delete_sums(session, context, device):
        log.info("device %s has no usable label left, so its sums are deleted", device.id)
    _forget_other_energy(session, device, before)
    validation.take_from_birth(session, context, device)
    has_new_inputs = device.info.inputs_to_choice != before.inputs_to_choice
    if not device.choice.code or has_new_inputs or pins.is_outdated(session, device):
        decisions.assign(session, context.job, device)
    exports.offer_model(session, context, device)
    if returned or own_names(device) != named:
        classes.send_class_names(session, context, device)
    if returned:
        _repeat_offers(session, context, device)
        rollout.remind(session, context.fleet, device)
        masked.remind(session, context.fleet, device)


def _on_telemetry(
    session: JobSession, context: JobContext, device: Device, telemetry: Telemetry, clock_s: float
) -> None:
    now = context.fleet.clock()
    before = device.report
    energy_ledger.book_telemetry(session, context.job, device, telemetry, now)
    devices.on_telemetry(device, telemetry, now, clock_s)
    if energy_ledger.follow_usage(session, device, before, now):
        decisions.assign(session, context.job, device)
        exports.offer_model(session, context, device)
    offered = session.once(_offered_tasks).get(device.id, [])
    if _has_lost_offer(telemetry, [task for task in offered if task.offered_at <= now - ACCEPTED_WITHIN_S]):
        _repeat_offers(session, context, device, with_tuning=not telemetry.task)


def _offered_tasks(session: JobSession) -> dict[str, list[OpenTask]]:
    by_device = defaultdict[str, list[OpenTask]](list)
    for task in stored_tasks.open_tasks(session):
        if task.state is TaskState.OFFERED:
            by_device[task.device].append(task)
    return by_device


def _has_lost_offer(telemetry: Telemetry, offered: Sequence[OpenTask]) -> bool:
    """Telemetry names fine-tuning only while the device has no other task."""
    if not telemetry.task:
        return bool(offered) and telemetry.lifecycle == IDLE
    is_tuning = any(task.id == telemetry.task and task.kind == RoundCode.TUNE for task in offered)
    return is_tuning and any(task.kind != RoundCode.TUNE for task in offered)


def _repeat_offers(session: JobSession, context: JobContext, device: Device, *, with_tuning: bool = True) -> None:
    if device.quarantined:
        return
    tasks.repeat_open_offer(session, context, device)
    for kind in kinds.of_job(context.job) if has_open_task(session, device.id) else ():
        if with_tuning or kind.name != RoundCode.TUNE:  # a repeated offer would extend its deadline
            kind.offer_again(session, context, device)


def _forget_other_energy(session: JobSession, device: Device, before: DeviceInfo) -> None:
    """What a device has measured with another network must not make its new measurements implausible."""
    is_replaced = before.model_digest not in {"", device.info.model_digest}
    if is_replaced and device.choice.history_mj and not deployed.has_present_network(session, before.model_digest):
        device.choice = DeviceChoice()


def _end_energy_pauses(device: Device, before: DeviceInfo) -> None:
    """A birth message says whether the device lacks energy now, and with a new budget it may train again."""
    if device.report.has_put_off:
        device.report |= DeviceReport(has_put_off=False)
    if _budgets(device.info) != _budgets(before):
        device.retry_at = device.train_retry_at = 0.0


def _budgets(info: DeviceInfo) -> tuple[object, ...]:
    return info.budget, info.training_budget_j_per_day, info.offered_budget, info.offered_training_budget


def _on_manifest(session: JobSession, context: JobContext, device: Device, manifest: Manifest, at_s: float) -> None:
    if (asked := mask_request(session, manifest.task, device)) is not None:
        on_mask_manifest(session, context.fleet, asked, manifest, at_s)
    else:
        ingest.on_manifest(session, context, device.id, manifest, at_s)


def _on_decline(session: JobSession, context: JobContext, device: Device, decline: Decline) -> None:
    if (asked := mask_request(session, decline.task, device)) is not None:
        on_mask_decline(asked, decline)
        return
    task = session.get(Task, decline.task)
    if task is None or task.device != device.id:
        raise RemoteProtocolError(f"task {decline.task} was not offered to {device.id}", Refusal.UNKNOWN_TASK)
    asked_in = session.get_one(Round, task.round)
    retry_at = context.fleet.clock() + min(decline.retry_after_s, capabilities.MAX_RETRY_S)
    if asked_in.kind == RoundCode.TUNE:
        device.train_retry_at = retry_at
    elif decline.reason is DeclineReason.THROTTLED and offer_of(task).may_wait:
        device.report |= DeviceReport(has_put_off=True)  # a pause would hold up its labels too
    else:
        device.retry_at = retry_at
    kind = kinds.of_round(asked_in)
    if task.state in OPEN_TASKS and (asked_in.state in rounds.ACCEPTING or kind.keeps_sums or kind.outlasts):
        task.state = TaskState.DECLINED
        task.note = f"{decline.reason}: {decline.detail}"
        context.uploads.drop(device.id, task.id)


# --- mask sums, which helpers upload like updates: manifest, missing chunks, receipt ---


def mask_request(session: JobSession, task: str, device: Device) -> MaskSum | None:
    """Return the helper's request with this task id, and switch the session to its job. None for other tasks."""
    asked = session.get(MaskSum, task) if device.info_or_blank.helper_key else None
    if asked is None or asked.device != device.id:
        return None
    session.enter(asked.job)
    return asked


def on_mask_manifest(session: JobSession, fleet: FleetContext, asked: MaskSum, manifest: Manifest, at_s: float) -> None:
    """Request the missing chunks, or repeat the receipt if the sum is already stored.

    Raises:
        RemoteProtocolError: it is a different sum, or the round is no longer waiting for it.
    """
    if asked.digest:
        if asked.digest != manifest.digest.hex():
            raise RemoteProtocolError(f"helper {asked.device} has replied with {asked.digest}", Refusal.LATE)
        ingest.answer(session, fleet, asked.device, manifest)
        return
    context = _require_awaited(session, fleet, asked)
    if (manifest.nonce, manifest.base.hex()) != (asked.nonce, asked.device_set):
        raise RemoteProtocolError(
            f"sum of masks for task {asked.id}: it was asked for other devices", Refusal.UNKNOWN_TASK
        )
    ingest.expect(session, context, asked.device, manifest, at_s)


def finish_mask_sum(session: JobSession, context: JobContext, asked: MaskSum, upload: Upload) -> None:
    """Check and store a completely uploaded sum."""
    try:
        data = ingest.payload_of(session, context, asked.device, upload)
        if data is None:
            return
        _require_awaited(session, context.fleet, asked)
        masks = Masking.of(session.get_one(Round, asked.round).masks)
        check_size(data, masks.lanes(context.job))
    except RemoteProtocolError as error:
        asked.refusal = f"its sum was rejected: {error}"
        ingest.answer(session, context.fleet, asked.device, upload.manifest, error.refusal.value, str(error))
        return
    asked.digest = context.fleet.blobs.put(data, upload.manifest.digest.hex())
    ingest.answer(session, context.fleet, asked.device, upload.manifest)


def on_mask_decline(asked: MaskSum, decline: Decline) -> None:
    """Record that a helper declined this set of devices. `masked.unmask` decides what happens next."""
    if not asked.digest:
        asked.refusal = decline.detail or decline.reason.value
        asked.strangers = list(decline.devices)


def _require_awaited(session: JobSession, fleet: FleetContext, asked: MaskSum) -> JobContext:
    if asked.job not in fleet.jobs or not masked.is_awaited(session, asked):
        raise RemoteProtocolError(f"round {asked.round} no longer waits for a sum of masks", Refusal.LATE)
    return fleet.jobs[asked.job]
