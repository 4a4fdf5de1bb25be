"""Roll out a new agent in stages, starting with 1 % of the devices, and stop if too many fail.

There are no counters: a device's rollout state is always derived from its latest birth message. A device that reverts
days later therefore counts as failed from then on.

The aggregator can neither create nor modify a bundle, because devices check the release key's signature (BF-084).
"""

import io
import logging
import lzma
import tarfile
from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from hashlib import sha256
from math import ceil
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.devices import telemetry_interval_s
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.members.rollout_plan import RolloutPlan
from bitfleet.aggregator.roles import Actor, Role
from bitfleet.aggregator.storage import audit, outbox
from bitfleet.aggregator.storage.audit import AuditedCommand
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import MAIN, Bundle, Device, Trial
from bitfleet.common.spelling import spell
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.wire.messages import AgentOffer, Status
from bitfleet.protocol.wire.release import SLOT_FILE, SlotContents, release_order

SILENT_S: Final = 900.0
"""A device that is silent for this long is lost. An update takes seconds, or three minutes if it fails."""
ITSELF: Final = Actor("rollout", Role.OPERATOR)
"""The actor in the audit log when a rollout stops automatically."""

REASON: Final = 400
"""The maximum length of a reason."""

log = logging.getLogger("bitfleet.aggregator")


class RolloutState(StrEnum):
    """The state of a device in the rollout of the newest agent for its build."""

    CURRENT = "current"
    ASKED = "asked"
    FAILED = "failed"
    LOST = "lost"
    LATER = "later"
    CLOSED = "closed"


@dataclass(frozen=True, slots=True)
class RolloutStatus:
    """A device's state in a rollout, with an explanation."""

    device: Device
    state: RolloutState
    reason: str


def newest(session: JobSession) -> dict[str, Bundle]:
    """Return the current bundle for each build: the highest version and, within that, the last one added."""
    bundles = sorted(session.scalars(select(Bundle)), key=lambda each: (release_order(each.version), each.added_at))
    return {bundle.build: bundle for bundle in bundles}


def statuses(session: JobSession, members: Sequence[Device], now: float) -> list[RolloutStatus]:
    asked = session.scalars(select(Trial).where(Trial.device.in_([device.id for device in members])))
    bundles = newest(session)
    trials = {trial.device: trial for trial in asked}
    silent_since = _silent_since(session, now)
    return [
        _status(device, bundles.get(device.info_or_blank.build), trials.get(device.id), silent_since)
        for device in members
    ]


def _silent_since(session: JobSession, now: float) -> float:
    """Return the time before which an offline device must have been last seen to count as lost."""
    return now - max(SILENT_S, 2 * telemetry_interval_s(session))


def _status(device: Device, bundle: Bundle | None, trial: Trial | None, silent_since: float) -> RolloutStatus:  # noqa: PLR0911 (one per case)
    info = device.info_or_blank
    if not info.build:
        return RolloutStatus(device, RolloutState.CLOSED, info.failure or "does not accept agent updates over the air")
    if bundle is None:
        return RolloutStatus(device, RolloutState.CURRENT, f"nothing newer was added for {info.build}")
    if info.agent == bundle.digest or version_order(info.version) >= version_order(bundle.version):
        return RolloutStatus(device, RolloutState.CURRENT, "")
    if trial is None or trial.bundle != bundle.digest:
        return RolloutStatus(
            device, RolloutState.LATER, bundle.stopped or f"{share(bundle):.0%} of the devices are asked so far"
        )
    if info.failed_agent == bundle.digest and info.failed_attempt >= trial.attempt:
        return RolloutStatus(device, RolloutState.FAILED, info.failure)
    if device.status == Status.OFFLINE and max(trial.asked_at, device.seen_at) < silent_since:
        return RolloutStatus(
            device, RolloutState.LOST, f"was asked to run {bundle.version}, and has not reported since"
        )
    return RolloutStatus(device, RolloutState.ASKED, f"was asked to run {bundle.version}")


def share(bundle: Bundle) -> float:
    """Return the fraction of devices that the current stage covers."""
    return bundle.shares[bundle.stage]


@lru_cache(maxsize=1000)
def version_order(version: str) -> tuple[int, ...]:
    """A sort key for versions, which accepts any text that a device may send."""
    try:
        return release_order(version)
    except Malformed:
        return ()


def advance(fleet: FleetContext) -> None:
    """Offer the agent to the next devices, move to the next stage, or stop."""
    now = fleet.clock()
    with fleet.store.transaction() as session:
        going = [bundle for bundle in newest(session).values() if not bundle.stopped]
        if not going:
            return
        known = statuses(session, devices.members(session), now)
        session.enter(MAIN)  # bundles belong to no job, but every outbox message must
        for bundle in going:
            _advance(
                session,
                fleet,
                bundle,
                [status for status in known if status.device.info_or_blank.build == bundle.build],
            )


def _advance(session: JobSession, fleet: FleetContext, bundle: Bundle, known: list[RolloutStatus]) -> None:
    now = fleet.clock()
    tried = set(session.scalars(select(Trial.device).where(Trial.bundle == bundle.digest)))
    asked = [status for status in known if status.device.id in tried]
    failed = [status for status in asked if status.state in {RolloutState.FAILED, RolloutState.LOST}]
    if len(failed) > bundle.tolerance * len(asked):
        first = failed[0]
        bundle.stopped = f"{len(failed)} of {len(asked)} devices failed; {first.device.id}: {first.reason}"[:REASON]
        audit.record(session, AuditedCommand(ITSELF, "stop_agent", bundle.version, {"reason": bundle.stopped}), now)
        log.warning("agent %s for %s is no longer offered: %s", bundle.version, bundle.build, bundle.stopped)
        return
    there = [
        status.device
        for status in known
        if status.state is RolloutState.LATER and status.device.status != Status.OFFLINE
    ]
    missing = ceil(share(bundle) * (len(asked) + len(there))) - len(asked)
    if missing > 0:
        # Use a stable random order, so that the alphabetically first devices do not always go first.
        there.sort(key=lambda device: sha256(f"{bundle.digest} {device.id}".encode()).digest())
        for device in there[:missing]:
            session.merge(Trial(device=device.id, bundle=bundle.digest, attempt=bundle.attempt, asked_at=now))
            _offer(session, fleet, device, bundle)
        return
    done = sum(status.state is RolloutState.CURRENT for status in asked)
    soaked = now - bundle.stage_at >= bundle.soak_s
    if asked and soaked and done >= (1 - bundle.tolerance) * len(asked) and bundle.stage + 1 < len(bundle.shares):
        bundle.stage = bundle.stage + 1
        bundle.stage_at = now
        log.info("agent %s for %s: %.0f %% of the devices are asked", bundle.version, bundle.build, 100 * share(bundle))


def remind(session: JobSession, fleet: FleetContext, device: Device) -> None:
    """Repeat the offer to a device that has reconnected and may have lost it."""
    trial = session.get(Trial, device.id)
    bundle = None if trial is None else newest(session).get(device.info_or_blank.build)
    if bundle is None or bundle.stopped:
        return
    if _status(device, bundle, trial, _silent_since(session, fleet.clock())).state is RolloutState.ASKED:
        _offer(session, fleet, device, bundle)


def _offer(session: JobSession, fleet: FleetContext, device: Device, bundle: Bundle) -> None:
    message = AgentOffer(
        version=bundle.version,
        build=bundle.build,
        digest=bytes.fromhex(bundle.digest),
        bundle_bytes=bundle.bundle_bytes,
        signature=bundle.signature,
        attempt=bundle.attempt,
    )
    outbox.post(session, fleet.topics.device(device.id, "offer"), message)


# --- operator commands; each is one transaction ---


def contents_of(bundle: bytes) -> SlotContents:
    """Read the manifest of a bundle that `scripts/package bundle` made.

    Raises:
        CommandRefused: INVALID, it is something else.
    """
    try:
        with tarfile.open(fileobj=io.BytesIO(bundle), mode="r|xz") as archive:
            file = next((archive.extractfile(member) for member in archive if member.name == SLOT_FILE), None)
            return SlotContents.parse(file.read() if file else b"")
    except (tarfile.TarError, lzma.LZMAError, EOFError, Malformed) as error:
        problem = f"the file is not an agent bundle ({error}): expected one that 'scripts/package bundle' made"
        raise CommandRefused(Fault.INVALID, problem) from error


def add_agent(
    fleet: FleetContext,
    version: str,
    contents: SlotContents,
    digest: str,
    size_bytes: int,
    signature: bytes,
    plan: RolloutPlan,
) -> None:
    """Roll out a bundle that is already stored. It supersedes older bundles for the same build."""
    if list(plan.shares) != sorted({*plan.shares}) or plan.shares[-1:] != (1.0,):
        raise CommandRefused(Fault.INVALID, f"shares = {list(plan.shares)}: expected increasing values ending in 1")
    now = fleet.clock()
    with fleet.store.transaction() as session:
        if session.get(Bundle, digest) is not None:
            retry = spell("agents resume")
            problem = f"agent {version} for {contents.build} already exists: '{retry}' retries failed devices"
            raise CommandRefused(Fault.CONFLICT, problem)
        session.add(
            Bundle(
                digest=digest,
                version=version,
                build=contents.build,
                commit=contents.commit,
                bundle_bytes=size_bytes,
                signature=signature,
                added_at=now,
                shares=list(plan.shares),
                tolerance=plan.tolerance,
                soak_s=plan.soak_s,
                stage_at=now,
            )
        )


def stop_agent(fleet: FleetContext, version: str) -> None:
    """Stop the rollout of a version; devices that run it keep it."""
    with fleet.store.transaction() as session:
        for bundle in _of_version(session, version):
            bundle.stopped = "stopped by the operator"


def resume_agent(fleet: FleetContext, version: str) -> None:
    """Resume a rollout at its current stage, and retry the devices that do not run the version."""
    with fleet.store.transaction() as session:
        for bundle in _of_version(session, version):
            bundle.stopped = ""
            bundle.attempt = bundle.attempt + 1
            bundle.stage_at = fleet.clock()
            for trial in session.scalars(select(Trial).where(Trial.bundle == bundle.digest)).all():
                if session.get_one(Device, trial.device).info_or_blank.agent != bundle.digest:
                    session.delete(trial)


def _of_version(session: JobSession, version: str) -> list[Bundle]:
    bundles = list(session.scalars(select(Bundle).where(Bundle.version == version)))
    if not bundles:
        raise CommandRefused(Fault.NOT_FOUND, f"agent {version!r} is not known: '{spell('agents')}' lists them")
    return bundles
