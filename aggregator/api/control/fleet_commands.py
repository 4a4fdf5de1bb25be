"""Operator commands, shared by the HTTP API and the web page. Their names appear in the audit log."""

from typing import Final

from sqlalchemy import select

from bitfleet.aggregator import rounds
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.api.queries.models import restore_answer
from bitfleet.aggregator.api.views.changes import Release, Revoke, SetGroup, SetQuarantine, UndoAnswer
from bitfleet.aggregator.api.views.members import AgentAnswer, RolloutRequest
from bitfleet.aggregator.context import LOG_WAIT_S, FleetContext, JobContext
from bitfleet.aggregator.devices import suggestion
from bitfleet.aggregator.errors import Busy, CommandRefused, Fault
from bitfleet.aggregator.health import Kind, accuracy
from bitfleet.aggregator.health.accuracy import Incident
from bitfleet.aggregator.health.maintenance import retention
from bitfleet.aggregator.members import display_names, joining, rollout
from bitfleet.aggregator.members.rollout_plan import RolloutPlan
from bitfleet.aggregator.models import ratings
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import gate, schedulers
from bitfleet.aggregator.scheduler import quarantine
from bitfleet.aggregator.scheduler.ladder import forgetting, label_check
from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Pause, RoundState
from bitfleet.common.spelling import spell
from bitfleet.protocol.wire.messages import LogRequest, Status

BY_OPERATOR: Final = "an operator restored it"


# --- devices ---


def rename(fleet: FleetContext, device: str, name: str) -> None:
    """Set a device's display name, or remove it if `name` is empty."""
    name = display_names.checked(name, "name")
    with fleet.store.transaction() as session:
        member = _member(session, device)
        if member.revoked:
            raise device_changes.no_longer_members([device])
        same = select(Device).where(Device.id != device, (Device.display_name == name) | (Device.id == name))
        for other in session.scalars(same) if name else ():
            if not other.revoked:
                raise CommandRefused(
                    Fault.CONFLICT, f"device {other.id} is already called {name!r}: choose another name"
                )
            other.display_name = ""
        member.display_name = name


def set_group(fleet: FleetContext, device: str, group: str) -> None:
    """Move a device to a group and that group's job; an empty name means no group."""
    device_changes.apply(fleet, [device], SetGroup(action="set_group", group=group))


def revoke(fleet: FleetContext, device: str) -> None:
    """Remove a device from the fleet and reject its messages from now on.

    Any device can reuse its id with a token created afterwards.
    """
    device_changes.apply(fleet, [device], Revoke(action="revoke"))


def forget(fleet: FleetContext, device: str) -> forgetting.Forgotten:
    """Revoke a device if necessary, and remove what was learned from its pictures."""
    with fleet.store.transaction() as session:
        member = _member(session, device)
        context = joining.enter_job_of(session, fleet, member)
        if not member.revoked:
            device_changes.revoke(session, fleet, member)
        forgotten = forgetting.forget(session, context, member)
    device_changes.disconnect(fleet, [member])
    return forgotten


def shut_out(fleet: FleetContext, device: str, reason: str) -> None:
    """Quarantine a device: it keeps its model but does not train, and its updates are rejected."""
    device_changes.apply(fleet, [device], SetQuarantine(action="quarantine", reason=reason))


def release(fleet: FleetContext, device: str) -> None:
    """Release a device from quarantine and clear its record of suspicious updates."""
    device_changes.apply(fleet, [device], Release(action="release"))


def request_log(fleet: FleetContext, device: str, request: str) -> None:
    """Ask a device for the last lines of its log. `request` is the id that `log_requests` waits for."""
    with fleet.store.transaction() as session:
        member = _member(session, device)
        if member.status == Status.OFFLINE or member.revoked:
            state = "revoked" if member.revoked else "offline"
            raise CommandRefused(
                Fault.CONFLICT, f"{device} is {state}; on the device itself, journalctl -u bitfleet-edge shows its log"
            )
        if not member.info_or_blank.sends_log:
            version = member.info_or_blank.version or "of an unknown version"
            raise CommandRefused(Fault.CONFLICT, f"the agent of {device}, {version}, is too old to send its log")
        joining.enter_job_of(session, fleet, member)
        expires_at = fleet.clock() + LOG_WAIT_S
        outbox.post(session, fleet.topics.device(device, "offer"), LogRequest(request), expires_at=expires_at)


def fetch_log(api: ApiContext, device: str) -> list[str]:
    """Fetch the last lines of a device's log, oldest first. They are not stored.

    Raises:
        CommandRefused: the device is unknown or offline, or its agent is too old.
        Busy: it did not respond.
    """
    requests = api.fleet.log_requests
    request, answer = requests.begin(device)
    try:
        api.command(request_log, device, request)
        return list(answer.result(LOG_WAIT_S))
    except TimeoutError as error:
        raise Busy(f"{device} did not respond within {LOG_WAIT_S:g} s; try again") from error
    finally:
        requests.end(device, request)


def _member(session: JobSession, device: str) -> Device:
    member = session.get(Device, device)
    if member is None:
        raise device_changes.not_members([device], suggestion(session, device))
    return member


# --- rounds and models ---


def pause(context: JobContext) -> None:
    with context.store.transaction() as session:
        session.merge(Pause(job=context.name, because="", since=context.fleet.clock()))


def resume(context: JobContext) -> None:
    """Resume rounds, skipping any wait after a failed or aborted round."""
    rounds.end_rest(context)
    schedulers.end_hold(context)
    with context.store.transaction() as session:
        pause = session.get(Pause, ())
        if pause is not None:
            session.delete(pause)


def abort_round(context: JobContext) -> int:
    """Abort the current round and return its number. The next one begins after `extension_s`, or at `resume`.

    A training that goes on in the background counts as the current round.
    """
    if (training := schedulers.abort_training(context)) is not None:
        return training
    current = rounds.newest(context)
    if current is None or RoundState.ABORTED not in rounds.MOVES[current.state]:
        raise CommandRefused(Fault.CONFLICT, "no round is running: there is nothing to abort")
    rounds.abort(context, schedulers.BY_OPERATOR, Ending.ABORTED_BY_OPERATOR)
    return current.number


def go_back(context: JobContext, version: int) -> int:
    """Make an older version of the model the current one, and return its new number; a running round is aborted."""
    try:
        return rounds.roll_back(context, version, BY_OPERATOR, Ending.RESTORED_BY_OPERATOR)
    except KeyError as error:
        raise CommandRefused(Fault.NOT_FOUND, f"model version {version} is not known") from error
    except BlobError as error:
        raise CommandRefused(Fault.NOT_FOUND, str(error)) from error
    except rounds.IllegalMove as error:
        raise CommandRefused(
            Fault.CONFLICT, "a new version is being sent to the devices: try again in a moment"
        ) from error


def reset_model(context: JobContext, rung: str | None = None) -> list[str]:
    """Return one rung or all to the pretrained network, and name those that change."""
    return rounds.reset(context, rung)


def open_incident(context: JobContext) -> Incident:
    """Return the job's open incident; raise CommandRefused if there is none."""
    with context.store.reading() as session:
        incident = accuracy.current_incident(session, context)
    if incident is None:
        raise CommandRefused(Fault.CONFLICT, f"job {context.name} has no fall in accuracy to undo or accept")
    return incident


def undo_fall(context: JobContext, version: int | None, devices: tuple[str, ...]) -> UndoAnswer:
    """Roll back to a version and quarantine devices, provided that this is still what the incident calls for."""
    incident = open_incident(context)
    if not incident.can_undo:
        raise CommandRefused(Fault.CONFLICT, "there is no suspected device and no version to roll back to")
    if (version, devices) != (incident.back_to, incident.suspects):
        raise CommandRefused(Fault.CONFLICT, "the problem has changed in the meantime: check it and try again")
    number = None if version is None else go_back(context, version)  # first, because it may be rejected
    with context.store.transaction() as session:
        for name in devices:
            reason = f"suspected of lowering the accuracy in round {incident.round}"
            quarantine.shut_out(session, context, session.get_one(Device, name), reason)
    rounds.end_rest(context)
    with context.store.reading() as session:
        restore = None if number is None else restore_answer(session, context, number)
    return UndoAnswer(restored=version, version=number, restore=restore, quarantined=list(devices))


def accept_fall(context: JobContext) -> None:
    """Stop comparing new versions with those from before the drop."""
    incident = open_incident(context)
    if incident.kind is Kind.HARMFUL:
        raise CommandRefused(Fault.CONFLICT, "accuracy did not fall, since the harmful updates were left out")
    with context.store.transaction() as session:
        if incident.kind is Kind.HELD_BACK:
            gate.let_next_pass(session, incident.drop.after.version)
        else:
            ratings.set_baseline(session, incident.drop.after.version)
    rounds.end_rest(context)


def accept_labels(context: JobContext, device: str) -> None:
    """Learn the labels of a device, or of the leaf aggregator of that name, although they conflict with others."""
    with context.store.transaction() as session:
        senders = {objection.sender for objection in label_check.open_objections(session)}
        sender = device if device in senders else label_check.sender_of("", device)
        if sender not in senders:
            raise CommandRefused(Fault.CONFLICT, f"job {context.name} does not object to the labels of {device!r}")
        label_check.accept(session, sender)
    rounds.end_rest(context)


# --- the service ---


def roll_out(api: ApiContext, bundle: bytes, plan: RolloutRequest) -> AgentAnswer:
    """Store a bundle and offer it to the devices in the first stage of `plan`.

    Raises:
        CommandRefused: the bundle is invalid or already exists.
    """
    contents = rollout.contents_of(bundle)
    stages = RolloutPlan(tuple(plan.shares), plan.tolerance, plan.soak_s)
    with api.fleet.blobs.held():  # prevents pruning until a row refers to the file
        digest = api.fleet.blobs.put(bundle)
        api.command(
            rollout.add_agent, contents.version, contents, digest, len(bundle), bytes.fromhex(plan.signature), stages
        )
    return AgentAnswer(version=contents.version, build=contents.build, digest=digest)


def forget_leaf(fleet: FleetContext, name: str) -> None:
    """Remove a leaf aggregator that will not come back."""
    leaf = fleet.peers.get(name)
    if leaf is None:
        raise CommandRefused(Fault.NOT_FOUND, f"leaf aggregator {name!r} is not known")
    if leaf.is_there:
        raise CommandRefused(Fault.CONFLICT, f"leaf aggregator {name} is running: stop it first")
    fleet.peers.forget(name)


def prune(fleet: FleetContext) -> tuple[int, int]:
    """Remove unneeded files, and return their number and total bytes."""
    removed = retention.remove_old(fleet)
    if fleet.blobs.awaited:
        raise CommandRefused(Fault.CONFLICT, f"clean-up is suspended while files are missing: see {spell('status')}")
    return removed
