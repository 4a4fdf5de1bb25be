"""Rounds in which devices send feature sums, and the classifier is solved from the sums of all devices.

    due        a device's sums are missing, or its pictures, the classes or the backbone have changed since
    changed    the stored sums differ from those that the newest version was solved from

A round opens only in one of these two cases. It ends when all selected devices have answered, or after `WAIT_S`; sums
that arrive later go into the next version. A device's sums are kept until it sends new ones or is forgotten.
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from hashlib import sha256
from typing import Final, NamedTuple

from sqlalchemy import ColumnElement, delete, func, select
from sqlalchemy.orm import Session

from aggregator import classes, devices
from aggregator.context import JobContext
from aggregator.leaves.messages import SumNote
from aggregator.merge import MergeError, solved_classifier
from aggregator.merge.global_model import GlobalModel
from aggregator.models import backbone, versions
from aggregator.rounds import collected_sums, masked_solving, planning
from aggregator.rounds.moves import changed
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, DeviceSums, LeafSum, Model, Round, Task, TaskState
from protocol import feature_sums, held_out
from protocol.class_names import match
from protocol.pooling import roots_of
from protocol.text import plural

WAIT_S: Final = 120.0
"""How long a round waits for slow devices. A small board needs longer for 1,000 photographs; late sums still count."""
PACE_S: Final = 60.0
"""The minimum time between versions, because every device downloads each one."""

log = logging.getLogger("bitfleet.aggregator")

IS_SOLVING: Final = func.coalesce(Round.terms["backbone"].as_string(), "") != ""
"""Whether a round collects sums over pictures."""


def is_solving(current: Round) -> bool:
    """`IS_SOLVING` for a loaded round."""
    return bool(current.terms.get("backbone"))


def due(session: Session, context: JobContext, model: Model, rows: Sequence[Device]) -> list[Device]:
    """Return the devices whose sums are missing or out of date."""
    names = classes.known(session)
    if names is None:
        return []
    found = {sums.device: sums for sums in collected_sums.usable(session, model)}
    return [row for row in at_rest(session, context, model, rows) if _is_due(row, found.get(row.id), names.names)]


def at_rest(session: Session, context: JobContext, model: Model, rows: Sequence[Device]) -> list[Device]:
    """Return the devices that are not computing sums. Masked sums are not kept, so masked rounds select them all."""
    working = set(session.scalars(select(Task.device).where(_is_open(context, model))))
    return [row for row in rows if row.id not in working]


def _is_due(device: Device, sums: DeviceSums | None, names: tuple[str, ...]) -> bool:
    if sums is None or sums.source != device.birth.get("source", ""):
        return True
    index = match(classes.own_names(device), names).index
    return any(position >= sums.classes for position in index.values())


def offer_again(session: JobSession, context: JobContext, device: Device) -> None:
    """Resend a device's offers from closed rounds whose answers would still count."""
    if context.job.solves and not context.job.helpers:  # an old offer could ask for unmasked sums
        over = select(Round.number).where(Round.closed_at.is_not(None))
        rows = select(Task).where(Task.device == device.id, Task.round.in_(over))
        for task in session.scalars(rows.where(_is_open(context, session.once(versions.current)))).all():
            planning.offer(session, context, task, context.job.deadline_s, awaited=False)


def _is_open(context: JobContext, model: Model) -> ColumnElement[bool]:
    """Tasks of earlier rounds that are still being worked on, and will count."""
    since = context.fleet.clock() - context.job.deadline_s
    rounds = select(Round.number).where(Round.terms["backbone"].as_string() == model.backbone, Round.opened_at > since)
    return Task.state.in_([TaskState.OFFERED, TaskState.UPLOADING]) & Task.round.in_(rounds)


def is_changed(session: Session, context: JobContext, model: Model) -> bool:
    """Whether the sums have changed since the classifier was last solved."""
    of_these = Round.terms["backbone"].as_string() == model.backbone
    before = select(Round.terms["sums"].as_string()).where(of_these, Round.terms["sums"].as_string() != "")
    last = session.scalar(before.order_by(Round.number.desc()).limit(1)) or ""
    now = collected_sums.fingerprint(session, collected_sums.usable(session, model))
    return now != last and (bool(now) or context.fleet.root is not None)


def news(session: Session, context: JobContext) -> int:
    """Count a leaf's devices that are due; at least 1 if its stored sums have changed."""
    model, rows = versions.current(session), select(Device).where(devices.are_there(session, context.fleet.clock()))
    there = [
        row for row in session.scalars(rows) if row.birth["samples"] and feature_sums.CAPABILITY in row.birth["codecs"]
    ]
    if classes.known(session) is None:
        return len(there)  # the root needs their class names
    return len(due(session, context, model, there)) or int(is_changed(session, context, model))


def is_useful(session: Session, context: JobContext, model: Model, due: int) -> bool:
    """Whether a round would change anything now. `due` counts the devices and leaves that have new sums.

    A leaf aggregator takes part whenever it has sums to send.
    """
    of_these = select(Round.closed_at).where(Round.terms["backbone"].as_string() == model.backbone)
    solved_at = session.scalar(of_these.order_by(Round.number.desc()).limit(1))
    is_soon = solved_at is not None and 0 <= context.fleet.clock() - solved_at < PACE_S
    if is_soon and context.fleet.root is None:
        return False
    if backbone.features_file(session, model.backbone) is None:
        return False
    return has_news(session, context, model, due)


def has_news(session: Session, context: JobContext, model: Model, due: int | Sequence[Device]) -> bool:
    """Whether devices are due, or others' sums have come or gone since the last version."""
    return bool(due) or is_changed(session, context, model)


class Found(NamedTuple):
    """A model with a solved classifier.

    Attributes:
        sums: fingerprint of the sums that it was solved from.
        held_out: digest of the classifiers that evaluate it.
        doubted: names of leaf and device whose sums were left out.
        rows: the sums of all devices.
        pictures: the number of pictures by class index.
    """

    model: GlobalModel
    sums: str
    held_out: str
    doubted: Sequence[tuple[str, str]]
    rows: Sequence[DeviceSums]
    pictures: Mapping[str, int]


def solve(context: JobContext, current: Round) -> Found:
    """Solve the classifier from all sums and put it into the base model.

    Raises:
        MergeError: all pictures are of one class.
        BlobError, RemoteProtocolError: sums are missing or damaged.
    """
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
        rows, combined = collected_sums.usable(session, base), classes.combining(session)
        integers = backbone.integers_of(session, base)
    wrong = list[tuple[str, str]]()
    if current.masks:
        total, rows = masked_solving.total(context, current)
        total = combined(total)
    else:
        total, wrong = collected_sums.trusted(context, rows, current.opened_at, combined)
    with context.store.reading() as session:
        fingerprint = collected_sums.fingerprint(session, rows)
    step = backbone.features_step(context.models.read(integers), backbone.precision_at(base))
    try:
        solved = solved_classifier.solve(total, step, roots_of(context.job.network))
    except ValueError as error:
        raise MergeError(str(error)) from error
    log.info(
        "the classifier%s was solved from %s in %d classes, on %s",
        base.rung and f" of {base.rung}",
        plural(total.count, "picture"),
        len(solved.labels_K),
        plural(len(rows) - len(wrong), "device"),
    )
    outputs = context.job.network.classes
    model = backbone.with_classifier(context.models.read(base.digest), solved.labels_K, solved.layer_KJ, outputs)
    held_out_digest = context.fleet.blobs.put(held_out.encode(solved.held_out))
    pictures = {str(label): total.of_label(label) for label in total.labels}
    return Found(model, fingerprint, held_out_digest, wrong, rows, pictures)


def lacking(session: Session, answered: Collection[str]) -> list[str]:
    """Name the devices that another backbone has to wait for, if only those in `answered` send sums for it.

    It may do without some devices of the top rung, as long as it has every class and half of the pictures.
    """
    sums = [row for row in collected_sums.usable(session, versions.current(session)) if not row.doubt]
    absent = {row.device for row in sums if row.device not in answered}
    if not absent:
        return []
    if 2 * sum(row.pictures for row in sums if row.device in absent) > sum(row.pictures for row in sums):
        return sorted(absent)
    known, same = classes.known(session), classes.joined(session)
    rows = session.scalars(select(Device).where(Device.id.in_([row.device for row in sums])))
    indices = {row.id: match(classes.own_names(row), known.names if known else ()).index for row in rows}
    labels = {name: {same.get(at, at) for at in index.values()} for name, index in indices.items()}
    present = {label for name in labels.keys() - absent for label in labels[name]}
    return sorted(name for name in absent if labels.get(name, set()) - present)


def lacking_for(session: Session, model: Model) -> list[str]:
    """Name the devices whose sums a version still needs. The top rung is solved from whatever sums it has."""
    if model.released and not model.rung:
        return []
    return lacking(session, {row.device for row in collected_sums.usable(session, model)})


# --- leaf aggregators ---


def for_root(context: JobContext, leaf: str, current: Round) -> tuple[SumNote, bytes]:
    """Return the total of a leaf's devices for its root. The payload is empty if there are no sums."""
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
        rows, combined = collected_sums.usable(session, base), classes.combining(session)
        fingerprint = collected_sums.fingerprint(session, rows)
    data, pictures, wrong = b"", 0, list[tuple[str, str]]()
    if rows:
        total, wrong = collected_sums.trusted(context, rows, current.opened_at, combined)
        data, pictures = feature_sums.encode(total, bytes.fromhex(base.backbone), bytes(32)), total.count
    with changed(context, current) as (session, handed_in):
        handed_in.terms = handed_in.terms | {"sums": fingerprint}
        collected_sums.note_doubts(session, wrong)
    note = SumNote(
        job=context.name,
        leaf=leaf,
        round=current.number,
        digest=sha256(data).hexdigest(),
        updates=len(rows) - len(wrong),
        samples=pictures,
        loss=0.0,
        classifier_alone=False,
    )
    return note, data


def require_fitting(context: JobContext, data: bytes) -> None:
    """Check the total that a leaf has sent.

    Raises:
        RemoteProtocolError: the total belongs to another backbone, or no set of pictures can produce it.
    """
    if data:
        with context.store.reading() as session:
            wanted = versions.current(session).backbone
        collected_sums.require_fitting(context, data, wanted)


def keep(session: Session, context: JobContext, handed_in: LeafSum, data: bytes) -> None:
    """Store a leaf's total, unless that of a later round has already arrived."""
    later = select(LeafSum.round).where(LeafSum.leaf == handed_in.leaf, LeafSum.round > handed_in.round)
    if session.scalar(later.limit(1)) is not None:
        return
    if data:
        collected_sums.keep(session, context, handed_in, data)
    else:
        session.execute(delete(DeviceSums).where(DeviceSums.leaf == handed_in.leaf))
