"""Join tokens, joining the fleet with them, and a member's place in a job. Each command is one transaction.

Only the SHA-256 of a token's secret is stored. Its first digits are the token's name.
"""

import secrets
from base64 import urlsafe_b64encode
from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from math import isfinite
from typing import Final

from sqlalchemy import delete, select

from bitfleet.aggregator.context import MANUAL, FleetContext, JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members import credentials, display_names
from bitfleet.aggregator.models import classes, exports
from bitfleet.aggregator.planner.records import DeviceChoice, DeviceInfo, DeviceReport
from bitfleet.aggregator.scheduler import decisions, quarantine
from bitfleet.aggregator.scheduler.tasks import cancel
from bitfleet.aggregator.storage import audit
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Applicant, Device, Task, Token, TokenUse
from bitfleet.aggregator.transport.leaves.exchange import Invitation
from bitfleet.aggregator.transport.mqtt.logins import Login
from bitfleet.common.spelling import spell
from bitfleet.protocol.errors import Forged, ProtocolError
from bitfleet.protocol.wire.membership import join_bytes, join_token, proof_bytes, split_token
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.topics import check_name

NAME_DIGITS: Final = 12
"""The number of hex digits in a token's name: enough to distinguish a million tokens, but useless for joining."""
INVITED_FOR_S: Final = 3600.0
REFUSED: Final = "join token is unknown, spent or expired, or another device has this name"
"""All these cases share one message, so that outsiders cannot discover device names."""


@dataclass(frozen=True, slots=True)
class LeafToken:
    """The token secret and the group with which one device joins a leaf aggregator."""

    secret: str
    group: str


@dataclass(frozen=True, slots=True)
class JoinResult:
    """The response to a join request. The API adds the addresses.

    Attributes:
        certificate: the device's own, as PEM; empty without a request or an authority.
        waits: whether an operator still has to approve it.
        leaf: its token for joining a leaf aggregator; None if it is a member here.
        duplicate: whether another device uses its name and key.
        login: its own at the aggregator's broker, if that asks for one.
    """

    certificate: str = ""
    waits: bool = False
    duplicate: bool = False
    leaf: LeafToken | None = None
    login: Login | None = None


def join(
    fleet: FleetContext,
    *,
    device: str,
    public_key: bytes,
    token: str,
    request: bytes = b"",
    proof: bytes = b"",
    signature: bytes = b"",
) -> JoinResult:
    """Add a device to the token's group, and issue its certificate or its login (BF-097, BF-104).

    A device that proves its key can ask again without a valid token, since its first answer may be lost or its
    certificate due. With a token that it has not used yet it starts over: sessions, stamps and measurements are
    cleared, and it moves into the token's group. Without a proof, a request for a name in use learns nothing about it.

    The name of a revoked device is free for any device with a token that was made later.

    Raises:
        CommandRefused: FORBIDDEN token, signature, or revoked or rejected device; CONFLICT name in use; INVALID name,
            key or request.
    """
    try:
        check_name(device, "device")
        key = VerifyKey(public_key)
    except (ProtocolError, ValueError) as error:
        raise CommandRefused(Fault.INVALID, str(error)) from error
    secret = split_token(token)[0]
    proven = _is_proven(key, device, secret, request, proof, signature)
    with fleet.store.transaction() as session:
        known = session.get(Device, device)
        revoked = known if known is not None and known.revoked else None
        good = _good_token(session, fleet, secret, since=revoked.released_at if revoked else 0.0)
        used = _has_used(session, secret, device, public_key)
        holder = _holder(session, device, public_key)
        if holder is not None:
            own = holder.public_key == public_key
            if good and proven and not own:
                raise CommandRefused(
                    Fault.CONFLICT, f"device name {device!r} is taken by another key: choose another name"
                )
            if not own or not (proven or (used and _is_new(fleet, holder))):
                raise CommandRefused(Fault.FORBIDDEN, REFUSED)
        if holder is None and (shown := _for_a_leaf(session, fleet, secret, good, used=used)) is not None:
            _spend(session, shown, device, public_key)
            leaf = LeafToken(_secret_at_leaf(secret, device), shown.group)
            return JoinResult(leaf=leaf)
        if good is not None and not used:
            _spend(session, good, device, public_key)
            if fleet.approve == MANUAL and not isinstance(holder, Device):
                _apply(session, fleet, device, public_key, good.group)
                return JoinResult(waits=True)
            _enter(session, fleet, device, public_key, good.group)
            if isinstance(holder, Applicant):
                session.delete(holder)
            audit.by_device(session, device, "join", fleet.clock(), group=good.group)
        elif holder is None:
            was_member = revoked is not None and proven and revoked.public_key == public_key
            raise CommandRefused(Fault.FORBIDDEN, f"device {device!r} was revoked" if was_member else REFUSED)
        elif isinstance(holder, Applicant):
            if holder.rejected:
                raise CommandRefused(Fault.FORBIDDEN, f"device {device!r} was rejected by an operator")
            return JoinResult(waits=True)
        certificate = credentials.issue_certificate(session, fleet, device, request) if request else ""
    duplicate = fleet.duplicates.recently(device, fleet.monotonic())
    login = fleet.logins.admit(device, public_key) if fleet.logins else None
    return JoinResult(certificate, duplicate=duplicate, login=login)


def _for_a_leaf(
    session: JobSession, fleet: FleetContext, secret: str, good: Token | None, *, used: bool
) -> Token | None:
    """Return the token if this new device should be sent to a leaf. None if it joins here or may not join."""
    if not fleet.peers.take_devices or not (good or used):
        return None
    return good or session.get(Token, _digest(secret))


def _secret_at_leaf(secret: str, device: str) -> str:
    """Derive the secret deterministically, so that a device revoked by its leaf cannot rejoin with an old token."""
    return urlsafe_b64encode(sha256(f"bitfleet/1 leaf/{device}/{secret}".encode()).digest()).decode().rstrip("=")


def _is_proven(key: VerifyKey, device: str, secret: str, request: bytes, proof: bytes, signature: bytes) -> bool:
    """Whether the device signed its request. A `proof` signs only a certificate request (BF-104).

    Raises:
        CommandRefused: FORBIDDEN, the signature is not this key's.
    """
    if not (signature or request):
        return False
    signed = join_bytes(device, secret, request) if signature else proof_bytes(device, request)
    try:
        key.verify(signature or proof, signed)
    except Forged as error:
        raise CommandRefused(
            Fault.FORBIDDEN, f"join of {device!r}: the proof is not signed by the device's key"
        ) from error
    return True


def _holder(session: JobSession, device: str, public_key: bytes) -> Device | Applicant | None:
    """Find the member or pending applicant that has this name. Revoking or rejecting a device frees its name."""
    member = session.get(Device, device)
    if member is not None and not member.revoked:
        return member
    applicant = session.get(Applicant, device)
    if applicant is not None and applicant.rejected and applicant.public_key != public_key:
        return None
    return applicant


def _is_new(fleet: FleetContext, holder: Device | Applicant) -> bool:
    """Whether the device's join token can stand in for a signature, which it can until the device first connects.

    An agent that sends no `signature` has no other proof in a fleet without certificates.
    """
    return fleet.keyring is None and (isinstance(holder, Applicant) or holder.session < 0)


def _apply(session: JobSession, fleet: FleetContext, device: str, public_key: bytes, group: str) -> None:
    session.merge(Applicant(device=device, public_key=public_key, group=group, asked_at=fleet.clock(), rejected=False))
    audit.by_device(session, device, "apply", fleet.clock(), group=group)


def approve(fleet: FleetContext, device: str) -> None:
    with fleet.store.transaction() as session:
        row = _waiting(session, device)
        _enter(session, fleet, device, row.public_key, row.group)
        session.delete(row)


def reject(fleet: FleetContext, device: str) -> None:
    """Reject a pending device. Its agent stops. It can apply again with another token, or be approved after all."""
    with fleet.store.transaction() as session:
        _waiting(session, device).rejected = True


def _waiting(session: JobSession, device: str) -> Applicant:
    row = session.get(Applicant, device)
    if row is None:
        raise CommandRefused(Fault.NOT_FOUND, f"device {device!r} is not waiting for approval")
    return row


def _good_token(session: JobSession, fleet: FleetContext, secret: str, since: float) -> Token | None:
    """Return the token for this secret, if it is still valid and not older than `since`."""
    row = session.get(Token, _digest(secret))
    if row is None or row.uses_left < 1 or row.expires_at < fleet.clock() or row.made_at < since:
        return None
    return row


def _has_used(session: JobSession, secret: str, device: str, public_key: bytes) -> bool:
    use = session.get(TokenUse, (_digest(secret), device))
    return use is not None and use.public_key == public_key


def _spend(session: JobSession, token: Token, device: str, public_key: bytes) -> None:
    """Count one use of a token. Repeated requests from the same device count once."""
    use = session.get(TokenUse, (token.digest, device))
    if use is None or use.public_key != public_key:
        token.uses_left -= 1
        session.merge(TokenUse(token=token.digest, device=device, public_key=public_key))


def _enter(session: JobSession, fleet: FleetContext, device: str, public_key: bytes, group: str) -> None:
    member = session.get(Device, device)
    if member is None:
        job = fleet.job_of_group(group)
        session.add(Device(id=device, public_key=public_key, group=group, job=job, joined_at=fleet.clock()))
    else:
        if member.revoked:
            _take_over(member, public_key, fleet.clock())
        member.session = -1
        member.stamps = {}
        member.choice = DeviceChoice()
        member.group = group or member.group
        place(session, fleet, member)


def _take_over(member: Device, public_key: bytes, now: float) -> None:
    """Reassign a revoked device's name to a joining device, which keeps its display name, group, budgets and pin.

    A fixed rung was chosen for the old board, and would win over the budget on the new one.
    """
    quarantine.release(member, now)
    member.public_key = public_key
    member.revoked = False
    member.joined_at = now
    member.info = DeviceInfo()
    member.report = DeviceReport()
    member.fixed_rung = ""
    member.planned_work_j = None
    member.precision = ""
    member.reason = ""
    member.status = "offline"
    member.seen_at = 0.0
    member.retry_at = 0.0
    member.train_retry_at = 0.0


def create_token(fleet: FleetContext, uses: int, ttl_s: float, note: str = "", group: str = "") -> str:
    """Make a join token for `uses` devices that expires in `ttl_s` seconds; only its SHA-256 is stored."""
    if uses < 1:
        raise CommandRefused(Fault.INVALID, f"token uses = {uses}: expected 1 or more")
    if not (isfinite(ttl_s) and ttl_s > 0):
        raise CommandRefused(Fault.INVALID, f"token ttl_s = {ttl_s}: expected more than 0 seconds")
    group = display_names.checked(group, "group")
    secret = secrets.token_urlsafe(24)
    digest = _digest(secret)
    now = fleet.clock()
    with fleet.store.transaction() as session:
        session.add(Token(digest=digest, uses_left=uses, made_at=now, expires_at=now + ttl_s, note=note, group=group))
    return join_token(secret, fleet.keyring.authority.fingerprint) if fleet.keyring else secret


def expect(fleet: FleetContext, invitation: Invitation) -> None:
    """Register a join token that the root aggregator gave to one device, unless it is already known."""
    now = fleet.clock()
    with fleet.store.transaction() as session:
        if session.get(Token, invitation.digest) is None:
            session.add(
                Token(
                    digest=invitation.digest,
                    uses_left=1,
                    made_at=now,
                    expires_at=now + INVITED_FOR_S,
                    note="from the root aggregator",
                    group=invitation.group,
                )
            )


def revoke_token(fleet: FleetContext, name: str) -> None:
    """Revoke a join token. Devices that joined with it are not affected."""
    with fleet.store.transaction() as session:
        row = next((row for row in session.scalars(select(Token)) if token_name(row) == name), None)
        if row is None:
            raise CommandRefused(Fault.NOT_FOUND, f"token {name!r} is not known: {spell('tokens')} lists them")
        session.execute(delete(TokenUse).where(TokenUse.token == row.digest))
        session.delete(row)


def stored_token(session: JobSession, token: str) -> Token | None:
    """Find the row of a token that `create_token` has returned. None if it was revoked."""
    return session.get(Token, _digest(split_token(token)[0]))


def token_name(row: Token) -> str:
    return row.digest.hex()[:NAME_DIGITS]


def _digest(secret: str) -> bytes:
    return sha256(secret.encode()).digest()


# --- placing each device in the job that lists its group, or else in the main job ---

WELCOME_BATCH: Final = 100
"""Devices between two flushes. `JobSession.get` is slow with thousands of pending rows."""


def enter_job_of(session: JobSession, fleet: FleetContext, device: Device) -> JobContext:
    """Restrict a session to a device's job, and return that job's context."""
    session.enter(device.job)
    return fleet.jobs[device.job]


def place(session: JobSession, fleet: FleetContext, device: Device) -> bool:
    """Move a device and the session to the job of the device's group. Return whether the device moved.

    Its open tasks are cancelled. Call `welcome` afterwards.
    """
    session.enter(device.job)
    job = fleet.job_of_group(device.group)
    if job == device.job:
        return False
    cancel(session, fleet, Task.device == device.id)
    if device.job in fleet.jobs:
        fleet.jobs[device.job].uploads.drop(device.id)
    start_afresh(device, job)
    session.flush()
    session.enter(job)
    return True


def start_afresh(device: Device, job: str) -> None:
    """Put a device's row into a job, without what its old job has decided."""
    device.job = job
    device.pin = None
    device.pinned_file = None
    device.precision = ""
    device.reason = ""
    device.choice = DeviceChoice()
    device.planned_work_j = None


def welcome(session: JobSession, fleet: FleetContext, moved: Sequence[Device]) -> None:
    """Give devices that have moved their new job's precision, model and classes, as if they had just connected."""
    for name, context in fleet.jobs.items():
        members = [row for row in moved if row.job == name and row.has_info and not row.revoked]
        session.enter(name)
        if members:
            decisions.assign(session, context.job, *members)
        for count, row in enumerate(members, 1):
            exports.offer_model(session, context, row)
            classes.send_class_names(session, context, row)
            if not count % WELCOME_BATCH:
                session.flush()


def place_all(fleet: FleetContext) -> None:
    """Reassign all devices, because the jobs have changed, or may have since the last start."""
    with fleet.store.of(None).transaction() as session:
        rows = session.execute(select(Device.id, Device.group, Device.job)).all()
        moved = [session.get_one(Device, name) for name, group, job in rows if fleet.job_of_group(group) != job]
        for device in moved:
            place(session, fleet, device)
        welcome(session, fleet, moved)
