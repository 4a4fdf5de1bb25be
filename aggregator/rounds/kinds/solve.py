"""Rounds in which devices send feature sums, and the classifier is solved from the sums of all devices.

    due        a device's sums are missing, or its pictures, the classes or the backbone have changed since
    changed    the stored sums differ from those that the newest version was solved from

A round opens only in one of these two cases. It ends when all selected devices have answered, or after `WAIT_S`; sums
that arrive later go into the next version. A device's sums are kept until it sends new ones or is forgotten.
"""

import logging
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final

from sqlalchemy import ColumnElement, delete, func, select
from sqlalchemy.orm import Session

from aggregator import classes
from aggregator.context import JobContext
from aggregator.leaves.messages import RoundTerms
from aggregator.merge import MAX_UPDATES, MergeError
from aggregator.models import backbone, ladder, versions
from aggregator.models.base_models import BaseModel
from aggregator.rounds import gate, planning
from aggregator.rounds.kinds import collected_sums, trials
from aggregator.rounds.kinds.base import Checked, Collect, Due, Occasion, Part, Rejection, RoundKind, Step, Sum, Tally
from aggregator.rounds.moves import move
from aggregator.rounds.planning import Work, terms_of
from aggregator.settings.job import Job
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, DeviceSums, LeafSum, Model, Round, RoundState, Task, Update
from aggregator.tasks import OPEN_TASKS
from protocol.classifier import feature_sums, held_out, ridge
from protocol.classifier.class_names import match
from protocol.classifier.feature_sums import FeatureSums
from protocol.cli.text import plural
from protocol.errors import Malformed
from protocol.model.pooling import roots_of
from protocol.model.precision import FP32
from protocol.wire.messages import Manifest, Offer

WAIT_S: Final = 120.0
"""How long a round waits for slow devices. A small board needs longer for 1,000 photographs; late sums still count."""
PACE_S: Final = 60.0
"""The minimum time between versions, because every device downloads each one."""
LEAF: Final = "leaf aggregator "
"""Tells the name of a leaf from that of a device."""

log = logging.getLogger("bitfleet.aggregator")

_BACKBONE: Final = Round.terms["backbone"].as_string()
IS_SOLVING: Final = func.coalesce(_BACKBONE, "") != ""
"""Whether a round collects sums over pictures."""


class FeatureTotal(Sum):
    """The feature sums of all devices and leaves, except those whose labels contradict the others."""

    def __init__(self, context: JobContext, current: Round) -> None:
        super().__init__(context, current)
        self._all = list[Part]()

    def add(self, update: Part) -> None:
        self._all.append(update)

    def merge(self, of_leaf: Part) -> None:
        self._all.append(of_leaf)

    @cached_property
    def sums(self) -> FeatureSums:
        """The total, in which all aliases of a class share one label."""
        with self.context.store.reading() as session:
            combined = classes.combining(session)
        total, wrong = collected_sums.trusted(self.context, self._all, self.current.opened_at, combined)
        self.parts = [part for part in self._all if (part.leaf, part.device) not in wrong]
        return total

    def to_bytes(self) -> bytes:
        """Empty if the leaf has no sums."""
        key = bytes.fromhex(terms_of(self.current).backbone)
        return feature_sums.encode(self.sums, key, bytes(32)) if self._all else b""

    def record(self, session: Session, current: Round) -> None:
        current.terms = current.terms | {"sums": collected_sums.fingerprint(session, self._all)}
        collected_sums.note_doubts(session, {(part.leaf, part.device) for part in set(self._all) - set(self.parts)})


class Solve(RoundKind):
    """The main kind of a job with a solved classifier."""

    name, sent, failure = "solve", "sums over their pictures", "the classifier was not solved"
    keeps_sums = True

    def settings(self, job: Job) -> frozenset[str]:  # noqa: ARG002
        return frozenset({"deadline_factor"})

    def due(self, now: Occasion) -> Iterator[Due]:
        """Only for the top rung; `score` asks for the sums of other backbones."""
        model = versions.current(now.session)
        invited = lacking_sums(now.session, now.context, model, now.ready)
        if is_useful(now.session, now.context, model, len(invited) + len(now.leaves)):
            yield Step(self, model, invited, now.leaves)

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:  # noqa: ARG002
        return RoundTerms(leaves=dict(step.leaves), backbone=step.model.backbone, ladder=_is_for_trial(step.model))

    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:
        work = with_features(context, base)
        is_fresh = context.job.calibrates_steps(current.number, base.precisions, [backbone.precision_at(base)])
        return dict.fromkeys(rows, replace(work, fields={**work.fields, "calibrate_steps": is_fresh}))

    def deadline(self, job: Job) -> tuple[float, float]:
        return job.deadline_factor, WAIT_S

    def why_unable(self, job: Job, device: Device) -> str:  # noqa: ARG002
        is_able = feature_sums.CAPABILITY in device.birth["codecs"]
        return "" if is_able else "its agent cannot add up features, which this fleet's classifier needs"

    def outdated(self, context: JobContext, current: Round) -> str:
        with context.store.reading() as session:
            base = session.get_one(Model, current.base_version)
        return "" if base.released or base.on_trial else trials.OF_EARLIER_RELEASE

    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:
        sums = collected_sums.require_fitting(context, data, offer.backbone.hex())
        if sums.count != manifest.samples:
            raise Malformed(f"sums over {sums.count} pictures: the manifest says {manifest.samples}")
        return Checked(4 * (sums.products_II.size + sums.inputs * len(sums.labelled)))

    def check_sum(self, context: JobContext, terms: RoundTerms, data: bytes) -> None:
        if data:
            with context.store.reading() as session:
                is_in_use, top = terms.backbone in ladder.backbones(session), versions.current(session).backbone
            collected_sums.require_fitting(context, data, terms.backbone if is_in_use else top)

    def keep(self, session: Session, context: JobContext, received: Update | LeafSum, data: bytes) -> None:
        """A leaf's total is dropped if that of a later round has already arrived."""
        if isinstance(received, LeafSum):
            own = select(_BACKBONE).where(Round.number == received.round)
            later = select(Round.number).where(Round.number > received.round, session.scalar(own) == _BACKBONE)
            if session.scalar(select(LeafSum.round).where(LeafSum.leaf == received.leaf, LeafSum.round.in_(later))):
                return
            if not data:
                session.execute(delete(DeviceSums).where(DeviceSums.leaf == received.leaf))
                return
        collected_sums.keep(session, context, received, data)

    def offer_again(self, session: JobSession, context: JobContext, device: Device) -> None:
        over = select(Round.number).where(Round.closed_at.is_not(None))
        rows = select(Task).where(Task.device == device.id, Task.round.in_(over))
        for task in session.scalars(rows.where(_is_open(context, session.once(versions.current)))).all():
            planning.offer(session, context, task, context.job.deadline_s, awaited=False)

    def still_counts(self, session: Session, job: Job, over: Round) -> bool:
        return terms_of(over).backbone in ladder.backbones(session) and not job.helpers

    def verdict(self, now: Occasion, current: Round, tally: Tally) -> RoundState | Rejection | None:
        if tally.is_waiting:
            return None
        session, base = now.session, now.session.get_one(Model, current.base_version)
        if _is_for_trial(base) and (absent := lacking(session, senders(session, base))):
            return Rejection(f"{absent[0]} has not sent its sums")
        is_asked = now.context.fleet.root is not None and terms_of(current).ladder
        if is_asked or is_changed(session, now.context, base):
            return RoundState.MERGING
        return Rejection("no device has sent sums over its pictures")

    def new_sum(self, context: JobContext, current: Round) -> FeatureTotal:
        return FeatureTotal(context, current)

    def finish(self, context: JobContext, current: Round, collect: Collect) -> None:
        """Solve the classifier, and attach it to the base."""
        collect(total := self.new_sum(context, current))
        with context.store.reading() as session:
            base = session.get_one(Model, current.base_version)
            integers = backbone.integers_of(session, base)
        sums, network = total.sums, context.job.network
        step = backbone.features_step(context.models.read(integers), backbone.precision_at(base))
        try:
            solved = ridge.solve(sums, step, roots_of(network))
        except ValueError as error:
            raise MergeError(str(error)) from error
        log.info(
            "the classifier%s was solved from %s in %d classes, on %s",
            base.rung and f" of {base.rung}",
            plural(sums.count, "picture"),
            len(solved.labels_K),
            plural(len(total.parts), "device"),
        )
        model = context.models.read(base.digest)
        digest = context.models.write(
            backbone.with_classifier(model, solved.labels_K, solved.layer_KJ, network.classes)
        )
        classifiers = context.fleet.blobs.put(held_out.encode(solved.held_out))
        with move(context, RoundState.VALIDATING) as (session, moved):
            moved.candidate, moved.terms = digest, moved.terms | {"held_out": classifiers}
            total.record(session, moved)

    def commit(self, context: JobContext, current: Round, base: Model) -> Rejection | None:
        """Release the top rung. Any other version goes on trial, until devices have measured it."""
        terms, is_leaf = terms_of(current), context.fleet.root is not None
        made = trials.successor(current, base, backbone=terms.backbone, held_out=terms.held_out)
        if is_leaf:
            made.trained = terms.trained
        elif _is_for_trial(base):
            trials.keep(context, made, base)
            return None
        return trials.release(context, current, made, base, lambda: _must_pass(context, current))

    def able(self, now: Occasion) -> int:
        """A leaf that lacks some of its devices cannot send the sums for another backbone."""
        there = self._summing(now)
        return 0 if lacking(now.session, {row.id for row in there}) else len(there)

    def news(self, now: Occasion) -> int:
        """At least 1 if the leaf's stored sums have changed."""
        session, context, model, there = now.session, now.context, versions.current(now.session), self._summing(now)
        if classes.known(session) is None:
            return len(there)  # the root needs their class names
        return len(lacking_sums(session, context, model, there)) or int(is_changed(session, context, model))

    def _summing(self, now: Occasion) -> list[Device]:
        return [row for row in now.with_pictures if not self.why_unable(now.context.job, row)]

    def devices_for(self, now: Occasion, base: Model) -> Sequence[Device]:
        return lacking_sums(now.session, now.context, base, now.ready)


SOLVE: Final = Solve()


def with_features(context: JobContext, model: Model) -> Work:
    """Return work on a version's features, which devices compute with the newest model file for its backbone."""
    with context.store.reading() as session:
        file = backbone.features_file(session, model.backbone)
    assert file is not None, "a round waits for it"
    fields = {"features": bytes.fromhex(file.digest), "backbone": bytes.fromhex(model.backbone)}
    return Work(str(backbone.precision_at(model)), BaseModel(file.digest, file.model_bytes), str(FP32), fields=fields)


def _is_for_trial(base: Model) -> bool:
    return bool(base.rung or base.on_trial)


def lacking_sums(session: Session, context: JobContext, model: Model, rows: Sequence[Device]) -> list[Device]:
    """Return the devices whose sums are missing or out of date."""
    names = classes.known(session)
    if names is None:
        return []
    found = {sums.device: sums for sums in collected_sums.usable(session, model)}
    idle = at_rest(session, context, model, rows)
    return [row for row in idle if _is_due(row, found.get(row.id), names.names)][:MAX_UPDATES]


def at_rest(session: Session, context: JobContext, model: Model, rows: Sequence[Device]) -> list[Device]:
    """Return the devices that are not computing sums. Masked sums are not kept, so masked rounds select them all."""
    working = set(session.scalars(select(Task.device).where(_is_open(context, model))))
    return [row for row in rows if row.id not in working]


def _is_due(device: Device, sums: DeviceSums | None, names: tuple[str, ...]) -> bool:
    if sums is None or sums.source != device.birth.get("source", ""):
        return True
    index = match(classes.own_names(device), names).index
    return any(position >= sums.classes for position in index.values())


def _is_open(context: JobContext, model: Model) -> ColumnElement[bool]:
    """Tasks of earlier rounds that are still being worked on, and will count."""
    since = context.fleet.clock() - context.job.deadline_s
    rounds = select(Round.number).where(model.backbone == _BACKBONE, Round.opened_at > since)
    return Task.state.in_(OPEN_TASKS) & Task.round.in_(rounds)


def is_changed(session: Session, context: JobContext, model: Model) -> bool:
    """Whether the sums have changed since the classifier was last solved."""
    of_these = model.backbone == _BACKBONE
    before = select(Round.terms["sums"].as_string()).where(of_these, Round.terms["sums"].as_string() != "")
    last = session.scalar(before.order_by(Round.number.desc()).limit(1)) or ""
    now = collected_sums.fingerprint(session, collected_sums.usable(session, model))
    return now != last and (bool(now) or context.fleet.root is not None)


def is_useful(session: Session, context: JobContext, model: Model, due: int) -> bool:
    """Whether a round would change anything now. `due` counts the devices and leaves that have new sums.

    A leaf aggregator takes part whenever it has sums to send.
    """
    of_these = select(Round.closed_at).where(model.backbone == _BACKBONE)
    solved_at = session.scalar(of_these.order_by(Round.number.desc()).limit(1))
    is_soon = solved_at is not None and 0 <= context.fleet.clock() - solved_at < PACE_S
    if is_soon and context.fleet.root is None:
        return False
    if backbone.features_file(session, model.backbone) is None:
        return False
    return bool(due) or is_changed(session, context, model)


def has_news(now: Occasion) -> bool:
    """Whether the top rung is out of date: devices or leaves have new sums, or stored ones have come or gone."""
    session, context, model = now.session, now.context, versions.current(now.session)
    return bool(now.leaves or lacking_sums(session, context, model, now.ready)) or is_changed(session, context, model)


def senders(session: Session, model: Model) -> set[str]:
    """Name the devices and leaves whose sums for a version's backbone are stored."""
    return {_sender(row) for row in collected_sums.usable(session, model)}


def leaf_names(leaves: Collection[str]) -> set[str]:
    return {f"{LEAF}{name}" for name in leaves}


def _sender(row: DeviceSums) -> str:
    return row.device or f"{LEAF}{row.leaf}"


def lacking(session: Session, answered: Collection[str]) -> list[str]:
    """Name the devices and leaves that another backbone has to wait for, if only those in `answered` send sums for it.

    It may do without some devices of the top rung, as long as it has every class and half of the pictures.
    """
    sums = [row for row in collected_sums.usable(session, versions.current(session)) if not row.doubt]
    missing = [row for row in sums if _sender(row) not in answered]
    absent = {_sender(row) for row in missing}
    is_much = 2 * sum(row.pictures for row in missing) > sum(row.pictures for row in sums)
    if not absent or is_much or any(row.leaf for row in missing):
        return sorted(absent)
    known, same = classes.known(session), classes.joined(session)
    rows = session.scalars(select(Device).where(Device.id.in_([row.device for row in sums])))
    indices = {row.id: match(classes.own_names(row), known.names if known else ()).index for row in rows}
    labels = {name: {same.get(at, at) for at in index.values()} for name, index in indices.items()}
    present = {label for name in labels.keys() - absent for label in labels[name]}
    return sorted(name for name in absent if labels.get(name, set()) - present)


def _must_pass(context: JobContext, current: Round) -> bool:
    """Whether a solved classifier has a new class, or lacks sums that the released one has.

    Such sums were forgotten, quarantined, or replaced after somebody corrected labels or deleted pictures.
    """
    with context.store.reading() as session:
        released = versions.current(session)
        solved_by = select(Round).where(Round.candidate == released.digest, Round.terms["sums"].as_string() != "")
        made = session.scalar(solved_by.where(Round.number <= released.version).order_by(Round.number.desc()).limit(1))
        unchanged = [row for row in collected_sums.usable(session, released) if row.received_at <= released.made_at]
        if made is None or collected_sums.fingerprint(session, unchanged) != made.terms["sums"]:
            return True
    return bool(gate.new_labels(context, released, current))
