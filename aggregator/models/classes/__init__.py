"""A job's class names, in the order of the network's outputs (BF-105).

Devices report their class names, and the list is created as soon as it is unambiguous. Otherwise the operator decides,
in the settings, with `bitfleet model classes` or on the web page. After the first round no name can move, because
the classifier's weights are tied to positions.

With a solved classifier, the list starts with the existing names and grows (`growing`) whenever a device with a
new class connects. A root also adds the classes reported by its leaves before each round.

`lists` has the list that is fixed before training.
"""

import json
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import asdict, fields
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet
from zlib import crc32

from pydantic import TypeAdapter
from sqlalchemy import Executable, Select, delete, exists, func, select, update

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import AggregatorError, CommandRefused, Fault
from bitfleet.aggregator.models.classes.growing import Doubt, GrowingList, begun
from bitfleet.aggregator.models.classes.lists import ClassList, Proposal, agreed, own_names
from bitfleet.aggregator.storage import columns, entries, outbox
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession, per_job
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Round
from bitfleet.protocol.classifier import class_names
from bitfleet.protocol.classifier.class_names import (
    ask_about_unknown,
    class_list_error,
    listed,
    match,
    positions,
    quoted,
    same_names,
    simplified,
    vacant,
)
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.wire.messages import FOLD_ORDERS, Classes, ClassSource

log = logging.getLogger(__name__)

_ASKED: Final = WeakKeyDictionary[JobContext, dict[str, str]]()
"""The last question sent to each device while its job had no class list."""
_GROWN: Final = WeakSet[JobContext]()
"""Jobs whose list has grown since it was last sent to all devices."""
_FIELDS: Final = {kind: TypeAdapter[ClassList](kind) for kind in (ClassList, GrowingList)}
_REPORTED: Final = WeakKeyDictionary[JobContext, list[dict[str, Any]]]()
"""The classes that the leaves had reported when a growing list was last checked against all devices."""


@once_per_reading
def known(session: JobSession) -> ClassList | None:
    """Return the class list of the session's job, if it has one."""
    stored = entries.CLASS_LIST.get(session)
    return None if stored is None else _list_of(stored)


def _list_of(values: Mapping[str, Any]) -> ClassList:
    """Build a list from stored fields, ignoring any that a newer release added."""
    kind = GrowingList if "outputs" in values else ClassList
    known = {each.name: values[each.name] for each in fields(kind) if each.name in values}
    return _FIELDS[kind].validate_python(known)


def names_of(context: JobContext) -> tuple[str, ...]:
    """Return the class names for offers. Empty if there is no list yet."""
    with context.store.reading() as session:
        found = known(session)
    return found.summed() if isinstance(found, GrowingList) else found.names if found else ()


def for_models(session: JobSession) -> tuple[str, ...] | None:
    """Return the class names for model files. None if there is no list, or if the names are just the positions.

    In a growing list, unused outputs have empty names, and trailing ones are omitted. The result is None until a
    classifier has been solved, because the initial model has different classes.
    """
    found = known(session)
    if isinstance(found, GrowingList):
        is_solved = exists().where(columns.ROUND_HELD_OUT != "")
        return found.titles[: max(found.classes, default=-1) + 1] if session.scalar(select(is_solved)) else None
    return None if found is None or found.names == positions(len(found.names)) else found.names


def grows(session: JobSession) -> bool:
    """Whether classes can be added to the list of the session's job."""
    return isinstance(known(session), GrowingList)


def doubts(session: JobSession, context: JobContext) -> list[tuple[Proposal, Doubt]]:
    """List the class names that were not added automatically, each with the devices that use it."""
    found = known(session)
    proposed = _all_proposals(session, context)
    if not context.job.strategy.classes_grow:
        return []
    names = found if isinstance(found, GrowingList) else _with_all(proposed, context)
    doubted = {doubt: each for each in reversed(proposed) for doubt in names.doubts(each.names)}
    return [(doubted[doubt], doubt) for doubt in sorted(doubted, key=lambda doubt: doubt.name)]


def _with_all(proposed: Sequence[Proposal], context: JobContext) -> GrowingList:
    """Build a provisional list from all proposals, for when the first list needs an operator's decision."""
    found = GrowingList.of((), context.job.network.classes)
    for each in proposed:
        found = found.with_names(each.names, adds_ambiguous=True)
    return found


def combining(session: JobSession) -> Callable[[FeatureSums], FeatureSums]:
    """Return a function that relabels feature sums so that all aliases of a class share one label."""
    found = known(session)
    return found.combined if isinstance(found, GrowingList) else lambda sums: sums


def joined(session: JobSession) -> dict[int, int]:
    """Map the position of each alias to the position of its class."""
    found = known(session)
    return {at: to for at, to in enumerate(found.same) if at != to} if isinstance(found, GrowingList) else {}


def same_facts(session: JobSession) -> dict[str, str]:
    """Return the metadata from which a camera learns of merged and removed classes."""
    return class_names.encode_same(joined(session) | dict.fromkeys(ignored(session), class_names.REMOVED))


def ignored(session: JobSession) -> tuple[int, ...]:
    """List the positions of removed classes that stored sums may still have."""
    found = known(session)
    return found.ignored if isinstance(found, GrowingList) else ()


def hides_classes(session: JobSession, offered: Sequence[str]) -> bool:
    """Whether an offer's names had a placeholder for a class that is back. Sums for that offer lack the class."""
    found = known(session)
    if not isinstance(found, GrowingList):
        return False
    return any(name == vacant(at) and at not in found.removed for at, name in enumerate(offered))


def drop_unused(context: JobContext, gone: Collection[int]) -> None:
    """Set aside the classes whose pictures are `gone`, and removed ones, unless a device or the settings name them."""
    with context.store.reading() as session:
        before = known(session)
        if not isinstance(before, GrowingList) or not (gone or before.ignored):
            return
        in_use = {name for each in _all_proposals(session, context) for name in each.names}
    if (found := before.without_unused(gone, sorted({*in_use, *context.job.classes}))) != before:
        _store(context, found)


def standing(session: JobSession, context: JobContext) -> ClassList | str:
    """Return the existing or upcoming list, or a question for the operator. Empty if no device has class names."""
    found = known(session) or _first(session, context)
    return (isinstance(found, GrowingList) and found.lacks) or found


def _first(session: JobSession, context: JobContext) -> ClassList | str:
    """Derive the first list from all devices' names. Otherwise return a question, or an empty string."""
    make = begun if context.job.strategy.classes_grow else agreed
    return make(_all_proposals(session, context), context.job.network.classes)


def open_question(session: JobSession, context: JobContext) -> str:
    """Say what the operator must decide or add before training can start. Empty if nothing."""
    found = known(session)
    if found is None:
        return next(iter(_ASKED.get(context, {}).values()), "")
    return found.lacks if isinstance(found, GrowingList) else ""


def needs_answer(session: JobSession, context: JobContext) -> bool:
    """Whether the first list waits for the operator, because names are doubtful or only numbers."""
    if known(session) is not None:
        return False
    proposed = _all_proposals(session, context)
    if any(each.names for each in proposed):
        return bool(doubts(session, context))
    return any(each.source == ClassSource.NUMBERS for each in proposed)


def adopt(context: JobContext, given: Mapping[str, Any]) -> None:
    """Store the root aggregator's list. `given` holds the fields of a `ClassList`, or is empty if there is none."""
    if given:
        new = _list_of(given)
        with context.store.reading() as session:
            before = known(session)
        if new != before:
            _store(context, new)


def settle(context: JobContext) -> None:
    """Create the list if it is unambiguous, or else send devices the open question. Call before planning a round.

    A growing list is extended with new classes from leaf aggregators and sent to all devices.
    """
    with context.store.reading() as session:
        found = known(session)
    if found is None:
        _begin(context)
    elif isinstance(found, GrowingList):
        _grow(context, found)


def _begin(context: JobContext) -> None:
    with context.store.reading() as session:
        found = _first(session, context)
        listeners = session.scalars(_listeners(session)).all()
    if isinstance(found, ClassList):
        _store(context, found)
        return
    asked = _ASKED.setdefault(context, {})
    uninformed = [name for name in listeners if found != asked.get(name, "")]
    if not uninformed:  # a commit would immediately trigger another pass over the rounds
        return
    if found and found not in asked.values():
        log.warning("job %s is waiting for its classes: %s", context.name, found)
    with context.store.transaction() as session:
        for name in uninformed:
            _tell(session, context, name, Classes((), found[:400]))
            asked[name] = found


def _grow(context: JobContext, before: GrowingList) -> None:
    """Check all devices for new classes, after startup and when leaves report. Each is also checked as it connects."""
    reported = context.fleet.peers.classes(context.name)
    found = before
    if _REPORTED.get(context) != reported:
        with context.store.reading() as session:
            for each in _all_proposals(session, context):
                found = found.with_names(each.names)
    if found != before or context in _GROWN:
        _store(context, found)
    _REPORTED[context] = reported


def name_classes(context: JobContext, names: Sequence[str]) -> None:
    """Set the list, or rename all classes of a growing list.

    Raises:
        CommandRefused: the network cannot have these classes, or one that was trained would move.
    """
    names = tuple(name.strip() for name in names)
    outputs = context.job.network.classes
    if wrong := class_list_error(names, outputs, spare=context.job.strategy.classes_grow):
        raise CommandRefused(Fault.CONFLICT, f"classes: {wrong}")
    with context.store.reading() as session:
        before = known(session)
        has_begun = session.scalar(select(exists().select_from(Round)))
    new = (
        GrowingList.of(names, outputs, confirmed=True)
        if context.job.strategy.classes_grow
        else ClassList(names, confirmed=True)
    )
    if isinstance(before, GrowingList):
        new = _allowed(partial(before.called, names))
    elif before and has_begun:
        _require_order(before.names, new.names)
    if new != before:
        _store(context, new)


def change_class(context: JobContext, name: str, same_as: str = "", new_name: str = "", remove: bool = False) -> None:
    """Make a name in a growing list a separate class or an alias of another class, or rename or remove it.

    Raises:
        CommandRefused: the job's list does not grow, no device has such a class, or the change is invalid.
    """
    if not context.job.strategy.classes_grow:
        raise CommandRefused(Fault.CONFLICT, "this job's classes are fixed: name all of them, in order")
    context.fleet.peers.refuse_at_leaf("this is a leaf aggregator: manage classes at its root")
    with context.store.reading() as session:
        before = known(session)
        proposed = _all_proposals(session, context)
    found = before if isinstance(before, GrowingList) else _with_all(proposed, context)
    if not (same_as or new_name or remove):  # a device reads `fox/DCIM` as a class only while the list has it
        found = found.with_absent(name)
    if found.place(name) is None:
        own = {simplified(other): other for each in proposed for other in each.names}
        if simplified(name) not in own:
            raise CommandRefused(Fault.NOT_FOUND, f"no device has a class {quoted(name)}")
        name = name if any(name in each.names for each in proposed) else own[simplified(name)]
    if remove:
        new = _allowed(partial(found.without, name))
    elif new_name:
        new = _allowed(partial(found.renamed, name, new_name))
    elif same_as:
        new = _allowed(partial(found.joined, name, same_as))
    else:
        new = _allowed(partial(found.split, name)).with_accepted(name)
    if new != before:
        _store(context, new)


def _allowed(change: Callable[[], GrowingList]) -> GrowingList:
    try:
        return change()
    except ValueError as error:
        raise CommandRefused(Fault.CONFLICT, f"classes: {error}") from error


def _require_order(before: tuple[str, ...], after: tuple[str, ...]) -> None:
    for name, at in same_names(before, after).items():
        if at != before.index(name):
            raise CommandRefused(
                Fault.CONFLICT,
                f"classes: {quoted(name)} would move from position {before.index(name)} to {at}, where the model has"
                " learned another class; rename classes in their old order, or start another job",
            )


def adopt_setting(context: JobContext) -> None:
    """Apply the job's `classes` setting, if it has one.

    Raises:
        AggregatorError: a class that was trained would move.
    """
    if context.job.classes:
        with context.store.reading() as session:
            before = known(session)
        if isinstance(before, GrowingList):  # operators may have renamed the initial classes
            if (new := before.with_names(context.job.classes, adds_ambiguous=True)) != before:
                _store(context, new)
            return
        try:
            name_classes(context, context.job.classes)
        except CommandRefused as error:
            raise AggregatorError(f"job {error}") from error


def send_class_names(session: JobSession, context: JobContext, device: Device) -> None:
    """Send a device the class list, after adding its new classes. Without a list, send the open question."""
    if not device.info_or_blank.class_source:
        return
    fold_order = _assign_fold_order(session, device.id) if context.job.strategy.classes_grow else 0
    found = known(session)
    own = own_names(device)
    if found is None:
        _tell(session, context, device.id, Classes((), _ASKED.get(context, {}).get(device.id, "")[:400]))
        return
    if isinstance(found, GrowingList) and context.fleet.root is None and (new := found.with_names(own)) != found:
        added = tuple(name for name in new.names if name not in found.names)
        log.info("device %s has new classes: %s", device.id, listed(added))
        found = new
        _write(session, found)
        _GROWN.add(context)
    _tell(session, context, device.id, _message(found, own, fold_order))


def _store(context: JobContext, found: ClassList) -> None:
    with context.store.transaction() as session:
        before = known(session)
        if isinstance(before, GrowingList) and isinstance(found, GrowingList):
            _outdate_sums(session, before, found)
        _write(session, found)
        rows = session.execute(_listeners(session).add_columns(columns.CLASSES))
        topics = context.fleet.topics
        first = with_fold_orders(session)
        messages = {
            topics.device(name, "offer"): _message(found, tuple(json.loads(own)), fold_order_of(name, first))
            for name, own in rows
        }
        outbox.post_many(session, messages)
    _GROWN.discard(context)
    log.info("the classes of job %s are %s", context.name, listed(tuple(found.classes.values())))


def _outdate_sums(session: JobSession, before: GrowingList, after: GrowingList) -> None:
    """After a merge, all labels are checked again. The devices of a class that is removed or back send new sums."""
    if before.same != after.same[: len(before.same)]:
        session.execute(update(DeviceSums).values(checked_at=0.0))
    positions = set(before.removed) ^ set(after.removed)  # a leaf may first hear of a class after its removal
    names = enumerate(zip(before.names, after.names, strict=False))
    changed = tuple(new if old == vacant(at) else old for at, (old, new) in names if at in positions)
    if not changed:
        return
    for name, stored in session.execute(_listeners(session).add_columns(columns.CLASSES)).all():
        own = json.loads(stored)
        if match(tuple(own), changed).index:
            if match(tuple(own), after.summed()).index:
                session.execute(update(DeviceSums).where(DeviceSums.device == name).values(source=""))
            else:
                session.execute(delete(DeviceSums).where(DeviceSums.device == name))


def _write(session: JobSession, found: ClassList) -> None:
    entries.CLASS_LIST.put(session, asdict(found))


def _message(found: ClassList, own: tuple[str, ...], fold_order: int) -> Classes:
    """Build the message for a device with these names. Only here is it known whether the list can grow."""
    if isinstance(found, GrowingList):
        return Classes(found.summed(own), found.asked(own)[:400], fold_order)
    return Classes(found.names, ask_about_unknown(own, found.names)[:400])


def _tell(session: JobSession, context: JobContext, device: str, message: Classes) -> None:
    outbox.post(session, context.fleet.topics.device(device, "offer"), message)


def _listeners(session: JobSession) -> Select[str]:
    """Select the devices that understand the `Classes` message."""
    listens = columns.CLASS_SOURCE != ""
    return select(Device.id).where(devices.belongs(session), listens).order_by(Device.id)


def _all_proposals(session: JobSession, context: JobContext) -> tuple[Proposal, ...]:
    """Combine the proposals of local devices with those from leaf aggregators."""
    others = context.fleet.peers.classes(context.name)
    return tuple(
        sorted([*proposals(session), *(Proposal(**{**each, "names": tuple(each["names"])}) for each in others)])
    )


def proposals(session: JobSession) -> tuple[Proposal, ...]:
    """List the class names of the job's devices. The database groups them, since thousands are mostly equal."""
    found = [
        Proposal(device, source, tuple(json.loads(names)), count)
        for device, source, names, count in session.execute(_grouped_names(session))
    ]
    return tuple(sorted(found))


@per_job
def _grouped_names(session: JobSession) -> Executable:
    proposed = select(Device.id, columns.CLASS_SOURCE.label("source"), columns.CLASSES.label("names"))
    each = proposed.where(devices.belongs(session)).subquery()
    return select(func.min(each.c.id), each.c.source, each.c.names, func.count()).group_by(each.c.source, each.c.names)


# --- fold orders, which devices with pictures get in turn, with the class names (BF-240) ---

MOST_LISTED: Final = 4 * FOLD_ORDERS
"""Further devices get their order by chance, which spreads that many well enough."""


def with_fold_orders(session: JobSession) -> list[str]:
    """Name the job's first devices with pictures."""
    return entries.FOLD_ORDERS.get(session) or []


def fold_order_of(device: str, first: Sequence[str]) -> int:
    """`first` is from `with_fold_orders`."""
    return (first.index(device) if device in first else crc32(device.encode())) % FOLD_ORDERS


def _assign_fold_order(session: JobSession, device: str) -> int:
    """Return a device's order. In a small fleet, a new device takes over the order of one that has left."""
    first = with_fold_orders(session)
    if device not in first and len(first) < MOST_LISTED:
        members = set(session.scalars(select(Device.id).where(Device.id.in_(first), devices.belongs(session))))
        free = next((at for at, name in enumerate(first) if name not in members), len(first))
        first[free : free + 1] = [device]
        entries.FOLD_ORDERS.put(session, first)
    return fold_order_of(device, first)
