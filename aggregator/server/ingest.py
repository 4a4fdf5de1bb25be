"""Check incoming updates in the following order, and store one verdict for each.

    task, nonce, round, base → size → chunks → digest → header → decode → finite → norm → journal → receipt

(`handlers` checks topic, device, signature and replay before.) A manifest that fails is answered and the task stays
open. An upload that fails gets a verdict, which is stored and repeated if the manifest comes again. An accepted update
is first a blob, then a row, a task state and a receipt in one transaction: if the process is killed in between, the
device sends again and nothing is counted twice.

Mask sums from helpers arrive like updates, and share `expect`, `payload_of` and `answer`.
"""

import math
from typing import Final

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.rounds import ACCEPTING, kinds
from bitfleet.aggregator.rounds.kinds.base import RoundKind
from bitfleet.aggregator.scheduler import energy_ledger, quarantine
from bitfleet.aggregator.scheduler.tasks import offer_of
from bitfleet.aggregator.storage import history, outbox
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.tables import Device, RefusalCount, Round, Task, TaskState, Update
from bitfleet.aggregator.storage.uploads import Upload
from bitfleet.protocol.errors import Malformed, Refusal, RemoteProtocolError
from bitfleet.protocol.privacy.sealing import require_boxes
from bitfleet.protocol.wire.messages import Manifest, Need, Outcome, Receipt
from bitfleet.protocol.wire.tasks import is_private

JUDGED: Final = frozenset({TaskState.ACCEPTED, TaskState.REFUSED})
"""A task has a row in the journal if, and only if, it is in one of these states."""
REASON: Final = 400
"""The maximum length of the reason in a receipt."""
OVERHEAD_BYTES: Final = 4096
"""The allowance beyond four bytes per value, for the header and each tensor's range or scale."""


def on_manifest(session: JobSession, context: JobContext, device: str, manifest: Manifest, at_s: float) -> None:
    """Answer a manifest with the missing chunks, or with the verdict if there is one.

    Raises:
        RemoteProtocolError: it does not belong to an open task of this device; the task stays as it is.
    """
    task = _task_of(session, device, manifest)
    if _answer_again(session, context, task, manifest):
        return
    kind = _require_open(session, context, task)
    _require_trusted(session, task.device)
    _check_energy(manifest)
    try:
        _check_size(context, kind, task, manifest)
        if expect(session, context, device, manifest, at_s, queue=kind.name if kind.uploads_take_turns else ""):
            task.state = TaskState.UPLOADING
    except RemoteProtocolError as error:
        _reject(session, context, task, manifest, error)


def _task_of(session: JobSession, device: str, manifest: Manifest) -> Task:
    """Return the manifest's task, after checking its nonce, round and base."""
    task = session.get(Task, manifest.task)
    if task is None or task.device != device or task.nonce != manifest.nonce:
        raise RemoteProtocolError(
            f"task {manifest.task} with nonce {manifest.nonce.hex()} was not offered to {device}", Refusal.UNKNOWN_TASK
        )
    if manifest.round != task.round:
        raise RemoteProtocolError(
            f"update for round {manifest.round}: task {task.id} is of round {task.round}", Refusal.WRONG_ROUND
        )
    if manifest.base.hex() != task.base:
        raise RemoteProtocolError(
            f"update against base {manifest.base.hex()}: task {task.id} has base {task.base}", Refusal.WRONG_BASE
        )
    return task


def _answer_again(session: JobSession, context: JobContext, task: Task, manifest: Manifest) -> bool:
    if task.state not in JUDGED:
        return False
    verdict = session.get(Update, task.id)
    if verdict is None:
        session.flush()  # it may have been added in this transaction
        verdict = session.get(Update, task.id)
    if verdict is None:
        return False
    if verdict.digest != manifest.digest.hex():
        raise RemoteProtocolError(
            f"task {task.id} already has a verdict for payload {verdict.digest}, not {manifest.digest.hex()}",
            Refusal.LATE,
        )
    answer(session, context.fleet, task.device, manifest, verdict.refusal, verdict.reason)
    return True


def _require_open(session: JobSession, context: JobContext, task: Task) -> RoundKind:
    """Return the kind of the task's round."""
    current = session.get_one(Round, task.round)
    kind = kinds.of_round(current)
    if current.state not in ACCEPTING and not kind.still_counts(session, context.job, current):
        if task.state in OPEN_TASKS:  # masked sums: frees the device for a new task
            task.state = TaskState.MISSED
        raise RemoteProtocolError(f"round {current.number} is {current.state}: too late for an update", Refusal.LATE)
    if task.state is TaskState.DECLINED:
        raise RemoteProtocolError(f"task {task.id} was declined: {task.note}", Refusal.UNKNOWN_TASK)
    return kind


def _require_trusted(session: JobSession, name: str) -> None:
    device = session.get_one(Device, name)
    if device.quarantined:
        raise RemoteProtocolError(f"device {name} is in quarantine: {device.quarantined}", Refusal.QUARANTINED)


def _check_energy(manifest: Manifest) -> None:
    purposes = [spent.purpose for spent in manifest.spent]
    unknown = set(purposes) - energy_ledger.TOLD_BY_DEVICES
    if unknown or len(set(purposes)) < len(purposes):
        expected = ", ".join(sorted(energy_ledger.TOLD_BY_DEVICES))
        raise Malformed(f"manifest reports energy for {', '.join(purposes)}: expected {expected}, once")


def _check_size(context: JobContext, kind: RoundKind, task: Task, manifest: Manifest) -> None:
    network = context.job.network
    limit = kind.most_bytes(context.job, offer_of(task)) + OVERHEAD_BYTES
    if manifest.payload_bytes > limit:
        raise RemoteProtocolError(
            f"payload of {manifest.payload_bytes} bytes: {network.spec} needs at most {limit}", Refusal.TOO_LARGE
        )


def expect(
    session: JobSession, context: JobContext, device: str, manifest: Manifest, at_s: float, *, queue: str = ""
) -> bool:
    """Start or continue an upload, and request its missing chunks. Return False if memory is short right now.

    A waiting device repeats its manifest. Copies that arrived (`at_s`) before our last reply are not answered, because
    every chunk would then be sent twice. Neither are manifests whose chunks follow without a request.

    Uploads of one `queue` take turns. Each kind of round has its own, so that sums do not wait for trained layers.
    """
    upload = context.uploads.begin(device, manifest)
    if upload is not None:
        upload.announced_s = at_s
        upload.queue = queue
    if upload is not None and at_s >= upload.asked_s and not manifest.unasked:
        may_wait = bool(queue) and upload.asked_s == -math.inf
        upload.waits = may_wait and context.uploads.is_crowded(queue, context.fleet.monotonic())
        if not upload.waits:
            _ask(session, context, device, upload)
    return upload is not None


def payload_of(session: JobSession, context: JobContext, device: str, upload: Upload) -> bytes | None:
    """Return the payload of a complete upload, or None if it is corrupt and has been requested again.

    Raises:
        RemoteProtocolError: it was damaged too often.
    """
    try:
        data = upload.payload()
    except RemoteProtocolError:
        context.uploads.drop(device, upload.manifest.task)
        raise
    if data is None:
        _ask(session, context, device, upload)
    else:
        context.uploads.drop(device, upload.manifest.task)
        while waiting := context.uploads.next_waiting(upload.queue, context.fleet.monotonic()):
            _ask(session, context, *waiting)
    return data


def _ask(session: JobSession, context: JobContext, device: str, upload: Upload) -> None:
    """Ask a device for the chunks that have not arrived."""
    upload.asked_s = context.fleet.monotonic()
    upload.waits = False
    task = upload.manifest.task
    outbox.post(session, context.fleet.topics.receipt(device, task), Need(task, upload.assembly.missing))


# --- verdicts ---


def finish(session: JobSession, context: JobContext, task: Task, upload: Upload) -> None:
    """Accept or reject a complete upload."""
    try:
        data = payload_of(session, context, task.device, upload)
        if data is None:
            return
        kind = _require_open(session, context, task)
        offer = offer_of(task)
        checked = kind.check(context, offer, upload.manifest, data)
        if offer.helpers:
            require_boxes(upload.manifest.seeds, len(offer.helpers), task.device)
    except RemoteProtocolError as error:
        if error.refusal is Refusal.LATE:
            raise
        _reject(session, context, task, upload.manifest, error)
    else:
        if not checked.to_keep:
            context.fleet.blobs.put(data, upload.manifest.digest.hex())
        accepted = _accept(session, context, task, upload.manifest, checked.whole_bytes, checked.norm)
        kind.keep(session, context, accepted, checked.to_keep or data)


def _accept(
    session: JobSession, context: JobContext, task: Task, manifest: Manifest, whole_bytes: int, norm: float
) -> Update:
    verdict = _verdict(context, task, manifest)
    verdict.accepted = True
    verdict.fp32_bytes = whole_bytes
    verdict.norm = norm
    task.state = TaskState.ACCEPTED
    session.add(verdict)
    energy_ledger.book_update(session, context.job, task, manifest, verdict.received_at)
    accuracy = verdict.accuracy if kinds.main_of(context.job).has_accuracy else 0.0
    history.add(session, verdict.received_at, task.job, task.device, updates=1, accuracy=accuracy)
    answer(session, context.fleet, task.device, manifest)
    return verdict


def _reject(
    session: JobSession, context: JobContext, task: Task, manifest: Manifest, error: RemoteProtocolError
) -> None:
    verdict = _verdict(context, task, manifest)
    verdict.accepted = False
    verdict.refusal = error.refusal.value
    verdict.reason = str(error)[:REASON]
    task.state = TaskState.REFUSED
    task.note = verdict.reason
    session.add(verdict)
    energy_ledger.book_update(session, context.job, task, manifest, verdict.received_at)
    count_refusal(session, task.device, error.refusal)
    answer(session, context.fleet, task.device, manifest, verdict.refusal, verdict.reason)
    quarantine.judge(session, context, session.get_one(Device, task.device))


def _verdict(context: JobContext, task: Task, manifest: Manifest) -> Update:
    private = is_private(offer_of(task))
    return Update(
        task=task.id,
        round=task.round,
        device=task.device,
        refusal="",
        reason="",
        digest=manifest.digest.hex(),
        payload_bytes=manifest.payload_bytes,
        samples=1 if private else manifest.samples,
        loss=0.0 if private else manifest.loss,
        accuracy=0.0 if private else manifest.accuracy,
        train_s=manifest.train_s,
        energy_mj=manifest.energy_mj,
        energy_source=manifest.energy_source.value,
        seeds=manifest.seeds,
        received_at=context.fleet.clock(),
    )


def answer(
    session: JobSession, fleet: FleetContext, device: str, manifest: Manifest, refusal: str = "", reason: str = ""
) -> None:
    """Send the final receipt for an upload, after which the device can delete it. A `refusal` code rejects it."""
    outcome = Outcome.REFUSED if refusal else Outcome.ACCEPTED
    receipt = Receipt(manifest.task, manifest.round, manifest.digest, outcome, refusal, reason[:REASON])
    outbox.post(session, fleet.topics.receipt(device, manifest.task), receipt)


UNKNOWN = ""
"""The name under which all non-members are counted, so that made-up names cannot fill the table."""


def count_refusal(session: JobSession, device: str, refusal: Refusal) -> None:
    name = device if session.get(Device, device) is not None else UNKNOWN
    row = session.get(RefusalCount, (name, refusal.value))
    if row is None:
        session.add(RefusalCount(device=name, refusal=refusal.value, count=1))
        session.flush()
    else:
        row.count += 1
