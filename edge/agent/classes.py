"""Matches the device's classes to the fleet's, and finds conflicts that the user has to resolve (BF-105)."""

import logging

from bitfleet.datasets import DataError, stored_folds
from bitfleet.datasets.dataset import index_names
from bitfleet.edge.agent.context import Device
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import WORK_FOLDER
from bitfleet.edge.storage.journal import Record
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.class_names import MAX_BYTES, ask_about_unknown, listed, match, sendable, vacant
from bitfleet.protocol.wire.messages import MAX_CLASSES, ClassSource, Offer

log = logging.getLogger(__name__)


def announced(config: Config, record: Record) -> tuple[tuple[str, ...], str]:
    """Return the device's class names and where they come from."""
    if not record.samples or record.own_classes is None:
        return (), ""
    if config.classes:
        return sendable(config.classes), ClassSource.SETTINGS
    return sendable(record.own_classes), ClassSource.FOLDERS if record.own_classes else ClassSource.NUMBERS


def learn(device: Device, names: tuple[str, ...], asked: str = "", order: int = 0) -> None:
    """Store the fleet's class names, or the question that the user has to answer first. `order` is for folds."""
    journal = device.journal
    if (names, asked) == (journal.record.classes, journal.record.question):
        return
    if not journal.record.classes:  # otherwise the fleet may have trained on the present folds
        stored_folds.offer_fold_order(device.config.state_dir / WORK_FOLDER, order)
    journal.change(classes=names, question=asked)
    if names and journal.record.own_classes:
        learned = _without_removed(names)
        lacking = match(journal.record.own_classes, learned).lacking
        none_of = f", and none of {listed(lacking)}" if lacking else ""
        has = len(learned) - len(lacking)
        log.info("device %s: has pictures of %d of the fleet's %d classes%s", device.name, has, len(learned), none_of)


def open_question(record: Record, configured: tuple[str, ...] | None = None) -> str:
    """Return what the user has to decide about the device's classes, or an empty string.

    The aggregator asks about the names that it is sent, since it may also accept them. It is not sent a name that is
    too long, or missing from the `configured` classes.
    """
    own = record.own_classes or ()
    if not record.classes:
        return record.question
    if not match(own, record.classes).unknown:
        return ""
    if unsent := own[len(sendable(own)) :]:
        limit = f"a device can have {MAX_CLASSES:,} classes, whose names take up to {MAX_BYTES:,} bytes"
        return f"not learned: {listed(unsent)}, because {limit}. Merge or remove some picture folders."
    if record.question or _without_removed(record.classes) != record.classes:
        return record.question  # the aggregator knows more of the cause, and which classes it has removed
    is_sent = not match(own, sendable(configured or own)).unknown
    return "" if is_sent else ask_about_unknown(own, record.classes)


def awaited(record: Record, configured: tuple[str, ...] | None = None) -> str:
    """Say which classes the aggregator has neither accepted nor asked about. Empty if there are none."""
    has_removed = _without_removed(record.classes) != record.classes  # an offer hides their names
    if not record.classes or has_removed or open_question(record, configured):
        return ""
    unknown = match(record.own_classes or (), record.classes).unknown
    return f"the aggregator to accept {listed(unknown)}" if unknown else ""


def _without_removed(names: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(name for at, name in enumerate(names) if name != vacant(at))


def objection(config: Config, record: Record, offer: Offer) -> str:
    """Explain why the device has no pictures for an offer. Returns an empty string if it has some, or might."""
    found = record.own_classes
    if not found:
        return ""
    if offer.classes:
        return "" if match(found, offer.classes).index else ask_about_unknown(found, offer.classes)
    try:
        index_names(found, config.classes or networks.parse(offer.architecture).classes, str(config.data))
    except DataError as error:
        return str(error)
    return ""
