"""Turn birth messages into entries of the record of installations (BF-310 to BF-312).

A device dates each change by its age, so its clock need not be right. Only a retained message, which may have waited at
the broker, is dated by that clock. A change lies between the message that reports it and the one before.
"""

from collections.abc import Iterator, Sequence

from bitfleet.aggregator.planner.records import DeviceInfo
from bitfleet.aggregator.storage import stored_installations
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_installations import NewInstallation
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.wire.installations import Cause, Installed
from bitfleet.protocol.wire.messages import Birth


def record(session: JobSession, device: Device, birth: Birth, before: DeviceInfo, now: float, clock_s: float) -> None:
    """Record what is new in a birth message. `clock_s` is the device's time in a retained one, and otherwise 0."""
    earliest = min(max(device.announced_at, device.joined_at), now)
    sent_at = min(max(clock_s - device.report.clock_ahead_s, earliest), now) if clock_s else now
    if birth.installations:
        entries = list(_from_log(birth.installations, device.last_installation, before, earliest, sent_at))
        device.last_installation = birth.installations[-1].number
    else:
        entries = list(_from_digest(birth, before, sent_at)) if birth.model_digest or device.installations else []
    for entry in entries:
        stored_installations.add(session, device, entry, now)
    device.announced_at = sent_at


def _from_log(
    log: Sequence[Installed], last: int, before: DeviceInfo, earliest: float, sent_at: float
) -> Iterator[NewInstallation]:
    """Yield the changes after number `last`. A log that ends before it is from another card, or from a copy."""
    new = log[-1:] if log[-1].number < last else [each for each in log if each.number > last]
    if new and last and before.model_digest and new[0].number != last + 1:
        yield NewInstallation(earliest, Cause.UNKNOWN)
    for each in new:
        earliest = max(earliest, sent_at - each.age_s)
        version = each.version if each.digest else None
        yield NewInstallation(earliest, each.cause, each.digest.hex(), each.own_digest.hex(), version, each.precision)


def _from_digest(birth: Birth, before: DeviceInfo, sent_at: float) -> Iterator[NewInstallation]:
    """A birth without `installations` names only the offered file (BF-310). The device's own file is then unknown."""
    digest = birth.model_digest.hex()
    if digest != before.model_digest or birth.version != before.version:
        yield NewInstallation(sent_at, Cause.REPORTED if digest else Cause.REMOVED, digest)
