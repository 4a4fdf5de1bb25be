"""Secure aggregation in a round: mask votes or feature sums, and unmask their total (`protocol.privacy.masks`).

A helper is a device whose agent has the `helper_least` setting, and sends its key in its birth message. It may be
asleep when a round opens, since only unmasking waits for it.

Nothing can be read without each helper's sum of masks. The set of devices is frozen when the round leaves COLLECTING,
so dropouts cost nothing. A helper that declines lists the devices it does not accept. These are quarantined, and all
helpers get a new request without them. A helper that already summed the first set declines the second, because two sets
that differ by one device would reveal its update. The round is then aborted.
"""

import secrets
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Final, Self

from sqlalchemy import select, update

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.privacy import values_of
from bitfleet.aggregator.rounds import kinds
from bitfleet.aggregator.rounds.kinds.base import Sum
from bitfleet.aggregator.rounds.moves import move
from bitfleet.aggregator.rounds.rollback import abort
from bitfleet.aggregator.scheduler import quarantine
from bitfleet.aggregator.scheduler.tasks import offer_of
from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Device, MaskSum, Round, RoundState, Task, TaskState, Update
from bitfleet.protocol.codec.payload import decode
from bitfleet.protocol.privacy.masked_payloads import terms_of, terms_of_sums
from bitfleet.protocol.privacy.masks import Lanes, MaskedSum
from bitfleet.protocol.privacy.sealing import DeviceSet, Member
from bitfleet.protocol.wire.messages import Helper, MaskRequest, Status
from bitfleet.protocol.wire.schema import pack
from bitfleet.protocol.wire.tasks import TaskKind, kind_of

USUAL_S: Final = 60.0
"""An online helper responds within this time, unless it is training."""


@dataclass(frozen=True, slots=True)
class Masking:
    """The masking parameters in all offers of a round. Helpers unmask only one set of devices per `round_id`.

    `values` is how many numbers a device masks. It is 0 in rounds from older releases, which masked only votes.
    """

    round_id: bytes = b""
    lane_bits: int = 0
    helpers: tuple[Helper, ...] = ()
    values: int = 0

    @classmethod
    def begin(cls, session: JobSession, job: Job, lanes: Lanes | None) -> Self:
        """Create the parameters for a new round, which are empty without `lanes`. No helper may be `absent`."""
        if lanes is None:
            return cls()
        rows = [session.get_one(Device, name) for name in job.helpers]
        return cls(secrets.token_bytes(16), lanes.bits, tuple(map(_helper, rows)), lanes.values)

    @classmethod
    def of(cls, stored: dict[str, Any]) -> Self:
        """Load the parameters stored with a round."""
        if not stored:
            return cls()
        helpers = (Helper(name, *map(bytes.fromhex, keys)) for name, *keys in stored["helpers"])
        return cls(bytes.fromhex(stored["round_id"]), stored["lane_bits"], tuple(helpers), stored.get("values", 0))

    def to_store(self) -> dict[str, Any]:
        """Serialize the parameters for the database. Empty if nothing is masked."""
        if not self.helpers:
            return {}
        helpers = [
            [helper.name, helper.identity.hex(), helper.seeds_key.hex(), helper.signature.hex()]
            for helper in self.helpers
        ]
        lanes = {"lane_bits": self.lane_bits, "values": self.values}
        return {"round_id": self.round_id.hex(), **lanes, "helpers": helpers}

    def add_to(self, tasks: Iterable[Task]) -> None:
        """Add the parameters to the offers of new tasks."""
        for task in tasks if self.helpers else ():
            offer = replace(offer_of(task), helpers=self.helpers, round_id=self.round_id)
            if kind_of(offer) is TaskKind.VOTE:  # feature sums have a fixed lane width
                offer = replace(offer, lane_bits=self.lane_bits)
            task.offer = pack(offer)

    def lanes(self, job: Job) -> Lanes:
        """The layout of what devices send."""
        return Lanes(self.values or values_of(job), self.lane_bits)

    @property
    def most_devices(self) -> int:
        """The maximum number of devices whose votes fit in a lane."""
        return Lanes(1, self.lane_bits).most


def absent(session: JobSession, job: Job) -> dict[str, str]:
    """Find the helpers that prevent a round from opening. Each reason completes "the helper …"."""
    found = {name: _objection(job, session.get(Device, name)) for name in job.helpers}
    return {name: why for name, why in found.items() if why}


def _objection(job: Job, row: Device | None) -> str:
    if row is None or row.revoked:
        return "is not a member of the fleet"
    if not row.info_or_blank.helper_key:
        return "is not a helper: set helper_least in its agent's settings"
    if kinds.main_of(job).helpers_need not in {"", *row.info.codecs}:
        return "can only add up masks of votes: install a newer agent on it"
    least = row.info.helper_least
    if least > job.least:
        return f"requires at least {least} devices (helper_least), and the job accepts rounds of {job.least}"
    return ""


def _helper(row: Device) -> Helper:
    key = bytes.fromhex(row.info.helper_key)
    signature = bytes.fromhex(row.info.helper_signature)
    return Helper(row.id, row.public_key, key, signature)


# --- unmasking ---


def ask(session: JobSession, context: JobContext, current: Round) -> None:
    """Ask each helper for the mask sum over the round's updates."""
    masks = Masking.of(current.masks)
    columns = select(Update.device, Device.public_key, Update.task, Update.digest, Update.seeds)
    joined = columns.join(Device, Device.id == Update.device)
    taken = joined.where(Update.merged == current.number, Device.quarantined == "").order_by(Update.device)
    members = [
        Member(device, key, task, bytes.fromhex(digest), seeds)
        for device, key, task, digest, seeds in session.execute(taken)
    ]
    devices = DeviceSet(
        context.fleet.topics.fleet,
        context.on_wire,
        current.number,
        masks.round_id,
        masks.lanes(context.job).values,
        masks.lane_bits,
        tuple(helper.seeds_key for helper in masks.helpers),
        tuple(members),
        _terms(session, context, current),
    ).to_bytes()
    current.device_set = context.fleet.blobs.put(devices)
    for helper in masks.helpers:
        asked = MaskSum(
            id=secrets.token_hex(16),
            job=context.name,
            round=current.number,
            device=helper.name,
            nonce=secrets.token_bytes(16),
            asked_at=context.fleet.clock(),
            device_set=current.device_set,
            devices=len(members),
            set_bytes=len(devices),
        )
        session.add(asked)
        _post(session, context.fleet, asked)


def _terms(session: JobSession, context: JobContext, current: Round) -> bytes:
    """Compute the terms from any one task. All are equal, and helpers reject a device that used different ones."""
    task = session.scalars(select(Task).where(Task.round == current.number, Task.state == TaskState.ACCEPTED)).first()
    assert task is not None
    offer = offer_of(task)
    if kind_of(offer) is TaskKind.SUM:
        return terms_of_sums(offer)
    return terms_of(offer, decode(context.fleet.blobs.get(task.base)).tensors)


def remind(session: JobSession, fleet: FleetContext, device: Device) -> None:
    """Repeat the unanswered requests of all jobs to a helper that has reconnected."""
    if not device.info_or_blank.helper_key:
        return
    before = session.job
    for asked in session.scalars(select(MaskSum).where(MaskSum.device == device.id, MaskSum.digest == "")).all():
        session.enter(asked.job)
        if asked.job in fleet.jobs and is_awaited(session, asked):
            _post(session, fleet, asked)
    session.enter(before)


def is_awaited(session: JobSession, asked: MaskSum) -> bool:
    """Whether the round is still waiting for this sum. The session must be in the sum's job."""
    current = session.get(Round, asked.round)
    return current is not None and current.state is RoundState.UNMASKING and current.device_set == asked.device_set


def _post(session: JobSession, fleet: FleetContext, asked: MaskSum) -> None:
    request = MaskRequest(
        asked.id, asked.round, bytes.fromhex(asked.device_set), asked.set_bytes, fleet.shard, asked.nonce
    )
    outbox.post(session, fleet.topics.device(asked.device, "offer"), request)


def sums(session: JobSession, current: Round) -> list[MaskSum]:
    """List the round's latest requests to its helpers."""
    meant = MaskSum.job == current.job, MaskSum.round == current.number, MaskSum.device_set == current.device_set
    return list(session.scalars(select(MaskSum).where(*meant).order_by(MaskSum.device)))


def awaited(session: JobSession, current: Round) -> list[MaskSum]:
    """List the requests that the round's helpers have not answered yet."""
    if current.state is not RoundState.UNMASKING:
        return []
    return [asked for asked in sums(session, current) if not asked.digest]


def late(session: JobSession, job: Job, current: Round | None, now: float) -> dict[str, str]:
    """Find the helpers that hold up the current or the next round. Each reason completes "the helper …"."""
    if current is None or current.state in FINISHED:
        return absent(session, job)
    found = dict[str, str]()
    for asked in awaited(session, current):
        row = session.get_one(Device, asked.device)
        if row.revoked:
            found[row.id] = "was revoked"
        elif row.status != Status.ONLINE:
            found[row.id] = f"is {row.status.replace('-', ' ')}"
        elif now > asked.asked_at + USUAL_S:
            found[row.id] = "has not replied yet"
    return found


def unmask(context: JobContext, current: Round) -> bool:
    """UNMASKING → MERGING once all helpers have answered. If one declines, retry with fewer devices or abort."""
    with context.store.reading() as session:
        asked = sums(session, current)
    refused = [each for each in asked if each.refusal]
    if refused:
        _ask_without(context, refused)
        return True
    if not all(each.digest for each in asked):
        return False
    with move(context, RoundState.MERGING) as (session, moved):
        # Delete the seeds, so that a helper's key that leaks later has nothing to decrypt.
        session.execute(update(Update).where(Update.round == moved.number).values(seeds=b""))
    return True


def _ask_without(context: JobContext, refused: list[MaskSum]) -> None:
    """Quarantine the devices that helpers rejected, and retry with the others. Abort if too few remain."""
    why = f"helper {refused[0].device} does not add up the masks: {refused[0].refusal}"
    strangers = {name: each for each in refused for name in each.strangers}
    least = context.job.least
    if not strangers or min(each.devices for each in refused) - len(strangers) < least:
        abort(context, why)
        return
    with move(context, RoundState.UNMASKING) as (session, moved):
        for name, each in strangers.items():
            device = session.get(Device, name)
            if device is not None and not device.quarantined:
                quarantine.shut_out(session, context, device, f"helper {each.device}: {each.refusal}")
        session.flush()
        ask(session, context, moved)


def add_to(total: Sum) -> None:
    """Unmask the total of a round's updates, and add it to a sum."""
    context = total.context
    current = total.current
    numbers = MaskedSum(Masking.of(current.masks).lanes(context.job))
    members = DeviceSet.from_bytes(total.read(current.device_set)).members
    for member in members:
        numbers.add(total.lanes_in(member.device, total.read(member.digest.hex())))
    with context.store.reading() as session:
        answers = [asked.digest for asked in sums(session, current)]
    for digest in answers:
        numbers.subtract(total.read(digest))
    total.add_unmasked(numbers, len(members))


def discard(context: JobContext, current: Round) -> None:
    """Delete all files from which a round's total could be recomputed, if it would reveal a device."""
    if kinds.of_round(current).total_reveals:
        with context.store.reading() as session:
            digests = {*session.scalars(select(Update.digest).where(Update.round == current.number))}
            digests |= {current.device_set, *(asked.digest for asked in sums(session, current))}
        context.fleet.blobs.remove(filter(context.fleet.blobs.__contains__, digests - {""}))
