"""Make pins from versions, and read those that are stored. `aggregator.scheduler.pinning` sets them."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from sqlalchemy import func, select, update

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.models import forgotten, versions
from bitfleet.aggregator.planner.pins import (
    Arrival,
    Pin,
    PinnedFile,
    Scope,
    decode_pin,
    encode_pin,
    has_lost_pin,
    strongest_pin,
)
from bitfleet.aggregator.storage import entries, stored_devices, stored_models
from bitfleet.aggregator.storage.blobs import BlobReader
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Export, Model
from bitfleet.protocol.model.rungs import needs_training, parse_rung
from bitfleet.protocol.wire.messages import Status

# --- making a pin; each function raises CommandRefused if it cannot ---


def for_device(session: JobSession, context: JobContext, version: int) -> Pin:
    """Pin to a version's own files, and so to its rung."""
    row = _pinnable_version(session, context, version)
    return Pin(version, _files_of(session, context.fleet.blobs, row))


def of_running_file(session: JobSession, context: JobContext, device: Device) -> Pin:
    """Pin a device to the file that it has last reported."""
    version = stored_models.newest_with_file(session, device.model_digest)
    if version is None:
        raise CommandRefused(Fault.CONFLICT, f"{device.id} runs no model of job {context.name} yet: name a version")
    pin = for_device(session, context, version)
    rung = pin.rung_of(device.model_digest)
    if not rung:
        raise CommandRefused(Fault.NOT_FOUND, _no_longer_kept(version))
    return Pin(version, {rung: pin.files[rung]})


def for_job(session: JobSession, context: JobContext, version: int | None, *, is_rollback: bool = False) -> Pin:
    """Pin a job or a group to a version, and its other rungs to theirs of that time. None stands for the newest."""
    blobs = context.fleet.blobs
    row = _pinnable_version(session, context, _newest(session, context) if version is None else version)
    files = _files_of(session, blobs, row)
    for other in _of_other_rungs(session, row):
        if not why_not_pinnable(session, blobs, other) and _is_usable(session, other):
            files |= _files_of(session, blobs, other)
    return Pin(row.version, files, is_rollback)


def why_not_pinnable(session: JobSession, blobs: BlobReader, row: Model) -> str:
    """Say why no device can be pinned to a version. Empty if one can."""
    if not row.released:
        return f"model version {row.version} was never released"
    if row.backbone and not row.held_out:
        return f"model version {row.version} knows no classes"
    if forgotten.is_taught(session, row):
        return forgotten.why_withheld(session, row)
    if not _files_of(session, blobs, row):
        return _no_longer_kept(row.version)
    return ""


def _no_longer_kept(version: int) -> str:
    return f"no file of model version {version} is kept: see keep_rounds and keep_mb, or a backup"


def _pinnable_version(session: JobSession, context: JobContext, version: int) -> Model:
    row = session.get(Model, version) if 0 <= version <= forgotten.newest_version(session) else None
    if row is None:
        raise CommandRefused(Fault.NOT_FOUND, f"model version {version} is not known")
    if why := why_not_pinnable(session, context.fleet.blobs, row):
        raise CommandRefused(Fault.CONFLICT, why)
    return row


def _files_of(session: JobSession, blobs: BlobReader, row: Model) -> dict[str, PinnedFile]:
    made = session.scalars(select(Export).where(Export.version == row.version))
    return {file.precision: PinnedFile(row.version, file.digest) for file in made if is_available(blobs, file.digest)}


def is_available(blobs: BlobReader, digest: str) -> bool:
    return bool(digest) and digest in blobs and digest not in blobs.damaged


def _newest(session: JobSession, context: JobContext) -> int:
    """Return the newest version that devices get. All others in use must be pinnable too, or their devices move."""
    if not context.job.rungs:
        return versions.exported(session) or 0
    in_use = [row for row in versions.released(session).values() if forgotten.is_in_service(session, row)]
    return max(_pinnable_version(session, context, row.version).version for row in in_use)


def _of_other_rungs(session: JobSession, row: Model) -> list[Model]:
    """Return the version that each other rung had at the time of a version.

    Rungs learn new labels in turn. So a rung that was still behind counts with its next version, if that caught up.
    """
    if not row.backbone:
        return []
    of_others = select(Model.rung, func.max(Model.version)).where(Model.released, Model.rung != row.rung)
    until_then = of_others.where(Model.version < row.version).group_by(Model.rung)
    afterwards = of_others.with_only_columns(Model.rung, func.min(Model.version)).where(Model.version > row.version)
    found = {rung: session.get_one(Model, version) for rung, version in session.execute(until_then).all()}
    for rung, version in session.execute(afterwards.group_by(Model.rung)).all():
        following = session.get_one(Model, version)
        was_behind = rung not in found or found[rung].coverage != row.coverage
        if was_behind and following.coverage == row.coverage:
            found[rung] = following
    moves = credit.moves_until(session, row.version)
    return [other for other in found.values() if credit.moves_until(session, other.version) == moves]


def _is_usable(session: JobSession, row: Model) -> bool:
    """A rung that only guesses until it is fine-tuned is left out, unless devices have been given it all the same."""
    is_guessing = needs_training(parse_rung(row.rung)) and not row.trained
    return not is_guessing or forgotten.is_in_service(session, row)


# --- the stored pins ---


def shared(session: JobSession) -> dict[str, Pin]:
    """Return the pins of the job and its groups, including those that have ended."""
    return session.once(_read_shared)


def _read_shared(session: JobSession) -> dict[str, Pin]:
    return entries.PINS.get(session) or {}


def assume(session: JobSession, group: str, pin: Pin | None) -> None:
    """Change the pin of a group or of the job for this session only."""
    if pin is None:
        shared(session).pop(group, None)
    else:
        shared(session)[group] = pin


def store_shared(session: JobSession, pins: dict[str, Pin]) -> None:
    """Replace the pins of the job and its groups."""
    entries.PINS.put(session, pins)
    entries.CHOSEN_UP_TO.put(session, "")  # no round advances until every device has its file
    session.flush()
    session.forget(_read_shared)


def own_pins(session: JobSession) -> list[Pin]:
    """List the different pins of the job's devices. A removed device leaves its pin to its replacement."""
    return [decode_pin(text) for text in stored_devices.own_pins(session)]


def in_force(session: JobSession, device: Device) -> tuple[Scope, Pin] | None:
    """Return the pin that decides for a device, which may say to follow the latest."""
    return strongest_pin(device.pin, device.group, shared(session))


def holding(session: JobSession, device: Device) -> Pin | None:
    """Like `in_force`, but None for any device that follows the latest."""
    found = in_force(session, device)
    return found[1] if found and found[1].version is not None else None


def is_or_was_pinned(session: JobSession, device: Device) -> bool:
    """Whether a device may still run the file of a pin. Not every agent reports that."""
    if device.pinned_version is not None or device.holds_pin:
        return True
    return has_lost_pin(device.pin, device.group, shared(session))


def held_version(session: JobSession, device: Device) -> Model | None:
    """Return the version that such a device runs, or is to get first. None for any other device."""
    if not is_or_was_pinned(session, device):
        return None
    number = stored_models.newest_with_file(session, device.model_digest or device.pinned_digest)
    return None if number is None else session.get(Model, number)


def is_outdated(session: JobSession, device: Device) -> bool:
    """Whether a device's file was chosen under another pin, as after it has joined another group."""
    pin = holding(session, device)
    return device.pinned_version is not None if pin is None else not pin.rung_of(device.pinned_digest)


def all_files(session: JobSession) -> set[PinnedFile]:
    """Return the files of all pins of the job, whether or not a device runs them."""
    return files_in([*shared(session).values(), *own_pins(session)])


def files_in(pins: Iterable[Pin]) -> set[PinnedFile]:
    return {file for pin in pins if not pin.is_forgotten for file in pin.files.values()}


def pinned_export(session: JobSession, device: Device) -> Export | None:
    """Return the file that a device is pinned to. None if there is none, or a leaf has yet to adopt it."""
    files = select(Export).where(Export.version == device.pinned_version, Export.digest == device.pinned_digest)
    return session.scalar(files) if device.pinned_digest else None


def ended_if_taught(session: JobSession, pin: Pin) -> Pin:
    """Return the pin, marked as ended if a forgotten device has taught any of its files."""
    rows = (session.get(Model, file.version) for file in pin.files.values())
    is_taught = any(row is not None and forgotten.is_taught(session, row) for row in rows)
    return replace(pin, is_forgotten=True) if is_taught else pin


def end_taught(session: JobSession) -> int:
    """End the pins whose files a forgotten device has taught, and count those of the job, its groups and members."""
    before = shared(session)
    after = {group: ended_if_taught(session, pin) for group, pin in before.items()}
    count = sum(after[group] != pin for group, pin in before.items())
    for pin in own_pins(session):
        if (ended := ended_if_taught(session, pin)) != pin:
            has_it = (Device.job == session.job) & (Device.own_pin == encode_pin(pin))
            count += session.scalar(select(func.count()).where(has_it, ~Device.revoked)) or 0
            session.execute(update(Device).where(has_it).values(own_pin=encode_pin(ended)))
    if count:
        store_shared(session, after)
    return count


def keeps_file_instead_of(session: JobSession, device: Device, version: int) -> bool:
    """Whether a device that was pinned waits for the successor of a withheld version."""
    if device.pinned_version is not None or not device.model_digest:
        return False
    return is_or_was_pinned(session, device) and forgotten.is_withheld(session, session.get_one(Model, version))


def names_keeping_file_instead_of(session: JobSession, names: Sequence[str], version: int) -> set[str]:
    """Name those of the devices for which `keeps_file_instead_of` is true."""
    if not names or not forgotten.is_withheld(session, session.get_one(Model, version)):
        return set()
    rows = (row for portion in devices.by_id_in_portions(session, names) for row in portion)
    return {row.id for row in rows if keeps_file_instead_of(session, row, version)}


def names_with_forgotten_pin(session: JobSession) -> list[str]:
    """Name the members whose own pin has ended."""
    ended = [text for text in stored_devices.own_pins(session) if decode_pin(text).is_forgotten]
    names = select(Device.id).where(devices.belongs(session), Device.own_pin.in_(ended)).order_by(Device.id)
    return list(session.scalars(names)) if ended else []


# --- facts for the operator ---


def lacking_classes(session: JobSession, version: int) -> list[str]:
    """Name the classes that the newest version has learned, and this one has not."""
    row = session.get(Model, version)
    if row is None or not row.coverage:
        return []
    return sorted(versions.current(session).coverage.keys() - row.coverage.keys())


def arrivals_here(session: JobSession) -> list[Arrival]:
    """Count this aggregator's pinned devices by their file."""
    has_arrived = Device.has_pinned_file
    counts = select(
        Device.pinned_version,
        Device.precision,
        func.count(),
        func.count().filter(has_arrived),
        func.count().filter(~has_arrived & (Device.status == Status.OFFLINE.value)),
        func.count().filter(~Device.knows_pins & (Device.model_digest != "")),
    )
    pinned = counts.where(devices.belongs(session), Device.pinned_version >= 0)
    rows = session.execute(pinned.group_by(Device.pinned_version, Device.precision))
    return [Arrival(version or 0, rung, *numbers) for version, rung, *numbers in rows]


def arrivals(session: JobSession, context: JobContext) -> list[Arrival]:
    """Like `arrivals_here`, with the devices of all leaves. The oldest version comes first."""
    totals = dict[tuple[int, str], Arrival]()
    for each in (*arrivals_here(session), *context.fleet.peers.arrivals(context.name)):
        key = each.version, each.rung
        totals[key] = totals[key] + each if key in totals else each
    return [totals[key] for key in sorted(totals)]
