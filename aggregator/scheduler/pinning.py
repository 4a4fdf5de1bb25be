"""Set and end pins. Devices get their files with the next choice of their rungs (`aggregator.scheduler.decisions`)."""

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.models import exports, pins, versions
from bitfleet.aggregator.planner.pins import Pin
from bitfleet.aggregator.scheduler import decisions
from bitfleet.aggregator.scheduler.ladder import forgetting, requests
from bitfleet.aggregator.scheduler.leaf_ladder import model_of
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.aggregator.transport.leaves.messages import JobState, ModelFile, Version
from bitfleet.protocol.model.rungs import parse_rung


def set_own(context: JobContext, device: Device, pin: Pin | None) -> None:
    """Change a device's pin in its row. Raises CommandRefused if the device can run none of the pin's files."""
    if pin is not None and pin.files and not pin.rung_of(device.model_digest):
        reasons = [requests.why_unable_to_run(context.job, device, parse_rung(rung)) for rung in pin.files]
        if all(reasons):
            raise CommandRefused(Fault.CONFLICT, f"{device.id} cannot run model version {pin.version}: {reasons[0]}")
    device.pin = pin


def set_shared(context: JobContext, group: str, pin: Pin | None) -> None:
    """Change the pin of a group or of the job. A large fleet follows in several turns. Raises CommandRefused."""
    context.fleet.peers.refuse_at_leaf("this is a leaf aggregator: pin a job or a group at its root")
    with context.store.transaction() as session:
        pins.assume(session, group, pin)
        pins.store_shared(session, pins.shared(session))
    if context.job.chooses_together:  # the others get what is left
        context.has_new_scores = True
        context.chosen_for = None
    decisions.choose_next_rungs(context)


def is_spreading(session: JobSession) -> bool:
    """Whether some devices of a large fleet may have yet to be given the newest pins."""
    return entries.CHOSEN_UP_TO.get(session) is not None


# --- on a leaf ---


def follow_root(context: JobContext, state: JobState) -> bool:
    """Adopt the root's pins, and the old versions that they name. Return whether anything has changed."""
    if any(pin.is_forgotten for pin in state.pins.values()):  # their devices must not get a withheld version
        forgetting.follow_root(context, state.forgotten)
    with context.store.reading() as session:
        wanted = {group: pins.ended_if_taught(session, pin) for group, pin in state.pins.items()}
        missing = [version for version in state.pinned if _must_add(session, state, version)]
        if wanted == pins.shared(session) and not missing:
            return False
    with context.store.transaction() as session:
        for version in missing:
            _add(session, context, version)
        pins.store_shared(session, wanted)
    return True


def _must_add(session: JobSession, state: JobState, version: Version) -> bool:
    """The versions in use arrive with the root's rounds. No other may take their place as the newest meanwhile."""
    is_in_use = any(version.number == other.number for other in (*state.versions, *state.rungs))
    is_ahead = not version.rung and version.number > versions.current(session).version
    return not (is_in_use or is_ahead) and bool(_new_files(session, version))


def _new_files(session: JobSession, version: Version) -> list[ModelFile]:
    known = {file.precision for file in exports.of_version(session, version.number)}
    return [file for file in version.files if file.precision not in known]


def _add(session: JobSession, context: JobContext, version: Version) -> None:
    if session.get(Model, version.number) is None:
        session.add(model_of(context, version))
        session.flush()
    exports.register(session, context, version.number, _new_files(session, version))
