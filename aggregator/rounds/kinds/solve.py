"""Rounds in which devices send feature sums, and the classifier is solved from the sums of all devices.

    due        a device's sums are missing, or its pictures, the classes or the backbone have changed since
    changed    the stored sums differ from those that the newest version was solved from

A round opens only in one of these two cases. It ends when all selected devices have answered, or after `WAIT_S` once
none reports progress; sums that arrive later go into the next version. A device's sums are kept until it sends new
ones, deletes its pictures or is forgotten.
"""

import json
import logging
import math
import random
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, lru_cache
from typing import Final, NamedTuple

from sqlalchemy import ColumnElement, delete, false, func, select
from sqlalchemy.orm import Session

from aggregator import classes, devices
from aggregator.context import JobContext
from aggregator.leaves.messages import RoundTerms
from aggregator.merge import MAX_UPDATES
from aggregator.models import backbone, ladder, versions
from aggregator.models.base_models import BaseModel
from aggregator.rounds import failures, gate, planning
from aggregator.rounds.kinds import collected_sums, total_sums, trials
from aggregator.rounds.kinds.base import Checked, Collect, Due, Occasion, Part, Rejection, RoundKind, Step, Sum, Tally
from aggregator.rounds.kinds.total_sums import Combine, Trusted
from aggregator.rounds.moves import changed, move
from aggregator.rounds.planning import Work, terms_of
from aggregator.settings.job import Job
from aggregator.storage import columns
from aggregator.storage.blobs import BlobError
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, DeviceSums, LeafSum, Model, Round, RoundState, Task, Update
from aggregator.tasks import OPEN_TASKS
from protocol.classifier import confidence, feature_sums, held_out, ridge
from protocol.classifier.class_names import match
from protocol.classifier.estimates import MOST_SITES, at_new_site
from protocol.classifier.feature_sums import FeatureSums
from protocol.cli.heap import release_memory
from protocol.cli.text import plural
from protocol.errors import Malformed
from protocol.model.pooling import roots_of
from protocol.model.precision import FP32
from protocol.wire.messages import Manifest, Offer

WAIT_S: Final = 120.0
"""How long a round waits for devices that report no progress. Late sums still count."""
PACE_S: Final = 60.0
"""The longest pause after rounds that have failed."""
LEAST_PACE_S: Final = 3.0
DEVICE_PACE_S: Final = 0.03
"""The least time between versions, and what each device adds: all of them fetch and evaluate each one."""
MANY_SITES: Final = 100
TOO_FEW: Final = "the fleet no longer has pictures of two classes"
NO_SUMS: Final = "none"
"""The fingerprint of no sums."""
LEAF: Final = "leaf aggregator "
"""Tells the name of a leaf from that of a device."""

log = logging.getLogger("bitfleet.aggregator")

IS_SOLVING: Final = columns.ROUND_BACKBONE != ""
"""Whether a round collects sums over pictures."""


class FeatureTotal(Sum):
    """The feature sums of all devices and leaves, except those whose labels contradict the others."""

    def __init__(self, context: JobContext, current: Round) -> None:
        super().__init__(context, current)
        self._all, self._fingerprint = list[Part](), ""

    def add(self, update: Part) -> None:
        self._all.append(update)

    def merge(self, of_leaf: Part) -> None:
        self._all.append(of_leaf)

    @cached_property
    def _trusted(self) -> Trusted:
        if not self._all:
            return Trusted(FeatureSums.none(1), (), {})
        found = total_sums.trusted(self.context, terms_of(self.current).backbone, self._all, self.combined)
        self.parts = list(found.parts)
        return found

    @cached_property
    def combined(self) -> Combine:
        with self.context.store.reading() as session:
            self._fingerprint = collected_sums.fingerprint(session, self._all)
            return classes.combining(session)

    @property
    def sums(self) -> FeatureSums:
        """The total, in which all aliases of a class share one label."""
        return self._trusted.sums

    def at_new_site(self, before: float | None) -> float | None:
        """Estimate the accuracy on a new device, by leaving out some of the present ones in turn.

        A version hardly changes a large fleet, so there one device is left out, and moves the estimate from `before`.
        """
        if before is None or len(self.parts) <= MANY_SITES:
            return self._without_each(self.parts[:: math.ceil(len(self.parts) / MOST_SITES)])
        found = self._without_each([random.Random(self.current.number).choice(self.parts)])
        return before if found is None else before + (found - before) / MOST_SITES

    def _without_each(self, some: Sequence[Part]) -> float | None:
        sites = (self.combined(total_sums.read(self.context, part.digest)) for part in some)
        return at_new_site(self.sums, sites, roots_of(self.context.job.network))

    def to_bytes(self) -> bytes:
        """Empty if the leaf has no sums."""
        key = bytes.fromhex(terms_of(self.current).backbone)
        return feature_sums.encode(self.sums, key, bytes(32)) if self.sums.count else b""

    def record(self, session: Session, current: Round) -> None:
        current.terms = current.terms | {"sums": self._fingerprint or NO_SUMS}
        total_sums.note_verdicts(session, self.context, terms_of(current).backbone, self._trusted)


class _Solution(NamedTuple):
    """What a round finds in the background. `solved` is None if there are fewer than two classes."""

    total: FeatureTotal
    solved: ridge.Solved | None
    new_site: float | None = None


class Solve(RoundKind):
    """The main kind of a job with a solved classifier."""

    name, sent, failure = "solve", "sums over their pictures", "the classifier was not solved"
    keeps_sums = is_patient = True

    def settings(self, job: Job) -> frozenset[str]:  # noqa: ARG002
        return frozenset({"deadline_factor"})

    def due(self, now: Occasion) -> Iterator[Due]:
        """Only for the top rung; `score` asks for the sums of other backbones."""
        model = versions.current(now.session)
        if is_paced(now.session, now.context, model):
            return
        invited, leaves = self.devices_for(now, model), now.leaves | _lost_leaves(now, model)
        if is_useful(now.session, now.context, model, len(invited) + len(leaves)):
            yield Step(self, model, invited, leaves)

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:  # noqa: ARG002
        """On the ladder, leaves send their sums even if those have not changed."""
        with context.store.reading() as session:
            is_asked = _is_for_trial(step.model) or not _lost_at_leaves(session, step.model).isdisjoint(step.leaves)
        return RoundTerms(leaves=dict(step.leaves), backbone=step.model.backbone, ladder=is_asked)

    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:
        work = with_features(context, base)
        is_fresh = context.job.calibrates_steps(current.number, base.precisions, [backbone.precision_at(base)])
        return dict.fromkeys(rows, replace(work, fields={**work.fields, "calibrate_steps": is_fresh}))

    def deadline(self, job: Job) -> tuple[float, float]:
        return job.deadline_factor, WAIT_S

    def why_unable(self, job: Job, device: Device) -> str:  # noqa: ARG002
        is_able = feature_sums.CAPABILITY in device.info.codecs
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
            own = select(columns.ROUND_BACKBONE).where(Round.number == received.round)
            later = select(Round.number).where(
                Round.number > received.round, columns.ROUND_BACKBONE == session.scalar(own)
            )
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

    def finish(self, context: JobContext, current: Round, collect: Collect) -> Rejection | None:
        """Solve the classifier, and attach it to the base."""
        total, solved, new_site = context.in_background(current.number, lambda: self._solve(context, current, collect))
        with context.store.reading() as session:
            base = session.get_one(Model, current.base_version)
            weights = backbone.weights_of(session, base, context.fleet.blobs.damaged)
        if solved is None:
            return _without_classes(context, current, base, total)
        release_memory()
        sums, network, blobs = total.sums, context.job.network, context.fleet.blobs
        log.info(
            "the classifier%s was solved from %s in %d classes, on %s",
            base.rung and f" of {base.rung}",
            plural(sums.count, "picture"),
            len(solved.labels_K),
            plural(len(total.parts), "device"),
        )
        model = backbone.with_classifier(
            context.models.read(weights), solved.labels_K, solved.layer_KJ, network.classes
        )
        digest, classifiers = context.models.write(model, like=weights), blobs.put(held_out.encode(solved.held_out))
        facts = blobs.put(confidence.encode(sums, roots_of(network)))
        found = Model(pictures=sums.count, confidence=facts, new_site=new_site).solved
        with move(context, RoundState.VALIDATING) as (session, moved):
            moved.candidate, moved.terms = digest, moved.terms | {"held_out": classifiers, "solved": found}
            total.record(session, moved)
        return None

    def _solve(self, context: JobContext, current: Round, collect: Collect) -> _Solution:
        collect(total := self.new_sum(context, current))
        if len(total.sums.labels) < ridge.LEAST_CLASSES:
            return _Solution(total, None)
        with context.store.reading() as session:
            base = session.get_one(Model, current.base_version)
            integers = backbone.integers_of(session, base)
        step = backbone.features_step(context.models.read(integers), backbone.precision_at(base))
        solved = ridge.solve(total.sums, step, roots_of(context.job.network))
        return _Solution(total, solved, None if base.rung else total.at_new_site(base.new_site))

    def commit(self, context: JobContext, current: Round, base: Model) -> Rejection | None:
        """Release the top rung. Any other version goes on trial, until devices have measured it."""
        terms, is_leaf = terms_of(current), context.fleet.root is not None
        made = trials.successor(current, base, backbone=terms.backbone, held_out=terms.held_out, **terms.solved)
        if is_leaf:
            made.trained = terms.trained
        elif _is_for_trial(base):
            trials.keep(context, made, base)
            return None
        else:
            _drop_unused_classes(context, base, made)
        return trials.release(context, current, made, base, lambda: _must_pass(context, current))

    def able(self, now: Occasion) -> int:
        """A leaf that lacks some of its devices cannot send the sums for another backbone."""
        there = now.names_that_can(feature_sums.CAPABILITY)
        return 0 if lacking(now.session, there) else len(there)

    def news(self, now: Occasion) -> int:
        """At least 1 if the leaf's stored sums have changed."""
        session, context, model = now.session, now.context, versions.current(now.session)
        if classes.known(session) is None:
            return len(now.names_that_can(feature_sums.CAPABILITY))  # the root needs their class names
        due = outdated_devices(session, context, model)
        return min(MAX_UPDATES, len(due and due & now.names_that_can(feature_sums.CAPABILITY))) or int(
            is_changed(session, context, model)
        )

    def devices_for(self, now: Occasion, base: Model) -> Sequence[Device]:
        return now.first(MAX_UPDATES, outdated_devices(now.session, now.context, base))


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


def _without_classes(context: JobContext, current: Round, base: Model, total: FeatureTotal) -> Rejection:
    """End a round without a classifier. If pictures were deleted, the model that knows them is withdrawn."""
    with changed(context, current) as (session, moved):
        total.record(session, moved)
        stored = session.scalar(select(func.count()).where(DeviceSums.backbone == base.backbone))
        is_deleted = bool(base.held_out) and not _is_for_trial(base) and stored == len(total.parts)
        origin = backbone.origin(session).version
    if not is_deleted:
        return Rejection(f"pictures of {len(total.sums.labels)} class: expected at least two, to tell them apart")
    classes.drop_unused(context, _labels(context, base) - set(total.sums.labels))
    return Rejection(TOO_FEW, back_to=origin)


def _drop_unused_classes(context: JobContext, before: Model, made: Model) -> None:
    classes.drop_unused(context, _labels(context, before) - _labels(context, made))


def _labels(context: JobContext, row: Model) -> set[int]:
    with suppress(BlobError):
        return set(held_out.decode(context.fleet.blobs.get(row.held_out)).labels_K.tolist()) if row.held_out else set()
    return set()


def _lost_at_leaves(session: Session, model: Model) -> set[str]:
    lost = select(DeviceSums.leaf).where(DeviceSums.is_damaged, DeviceSums.backbone == model.backbone)
    return set(session.scalars(lost)) - {""}


def _lost_leaves(now: Occasion, model: Model) -> dict[str, int]:
    """Return the leaves that have to send their sums again, with their number of devices."""
    lost = _lost_at_leaves(now.session, model)
    return {name: count for name, count in now.leaves_for(SOLVE).items() if name in lost} if lost else {}


def outdated_devices(session: Session, context: JobContext, model: Model) -> set[str]:
    """Name the devices with pictures whose sums are missing or out of date, and that are not computing new ones."""
    known = classes.known(session)
    if known is None:
        return set()
    sums = DeviceSums
    own = (sums.device == Device.id) & (sums.job == Device.job) & (sums.backbone == model.backbone) & ~sums.is_damaged
    is_current = func.coalesce(sums.source == columns.SOURCE, false())
    rows = select(Device.id, is_current, sums.classes, columns.CLASSES).outerjoin(sums, own)
    rows = rows.where(devices.belongs(session), ~is_current | (sums.classes < len(known.names)))
    found = session.execute(rows.where(columns.HAS_SAMPLES))
    due = {
        name
        for name, is_same, summed, own in found
        if not is_same or max(_positions(own, known.names), default=-1) >= summed
    }
    return due and due - set(session.scalars(select(Task.device).where(_is_open(context, model))))


@lru_cache(maxsize=1024)
def _positions(own: str, names: tuple[str, ...]) -> frozenset[int]:
    """Return the positions of a device's classes, which are given as JSON."""
    return frozenset(match(tuple(json.loads(own)), names).index.values())


def at_rest(session: Session, context: JobContext, model: Model, rows: Sequence[Device]) -> list[Device]:
    """Return the devices that are not computing sums. Masked sums are not kept, so masked rounds select them all."""
    working = set(session.scalars(select(Task.device).where(_is_open(context, model))))
    return [row for row in rows if row.id not in working]


def _is_open(context: JobContext, model: Model) -> ColumnElement[bool]:
    """Tasks of earlier rounds that are still being worked on, and will count."""
    since = context.fleet.clock() - context.job.deadline_s
    rounds = select(Round.number).where(columns.ROUND_BACKBONE == model.backbone, Round.opened_at > since)
    return Task.state.in_(OPEN_TASKS) & Task.round.in_(rounds)


def is_changed(session: Session, context: JobContext, model: Model) -> bool:
    """Whether the sums have changed since the classifier was last solved, or its files are damaged."""
    of_these = columns.ROUND_BACKBONE == model.backbone
    before = select(columns.ROUND_SUMS).where(of_these, columns.ROUND_SUMS != "")
    last = session.scalar(before.order_by(Round.number.desc()).limit(1)) or NO_SUMS
    now = collected_sums.fingerprint(session, collected_sums.usable(session, model)) or NO_SUMS
    if context.fleet.root is not None:
        return now != last
    if now == NO_SUMS:
        return now != last and bool(model.held_out) and not (_is_for_trial(model) or context.job.helpers)
    return now != last or (bool(model.held_out) and not context.fleet.blobs.damaged.isdisjoint(model.files))


def is_paced(session: Session, context: JobContext, model: Model) -> bool:
    """Whether it is too soon for another round on this backbone. A leaf takes part whenever it has sums to send."""
    of_these = select(Round.closed_at).where(columns.ROUND_BACKBONE == model.backbone)
    solved_at = session.scalar(of_these.order_by(Round.number.desc()).limit(1))
    if solved_at is None or context.fleet.root is not None:
        return False
    leaves = context.fleet.leaves.all() if context.fleet.leaves else ()
    members = session.scalar(select(func.count()).where(devices.belongs(session))) or 0
    pace_s = max(LEAST_PACE_S, DEVICE_PACE_S * max([members, *(leaf.report.members for leaf in leaves)]))
    backoff_s = min(PACE_S, LEAST_PACE_S * 2 ** len(failures.in_a_row(session)))
    return 0 <= context.fleet.clock() - solved_at < max(pace_s, backoff_s)


def is_useful(session: Session, context: JobContext, model: Model, due: int) -> bool:
    """Whether a round would change anything. `due` counts the devices and leaves that have new sums."""
    if backbone.features_file(session, model.backbone) is None:
        return False
    return bool(due) or is_changed(session, context, model)


def has_news(now: Occasion) -> bool:
    """Whether the top rung is out of date: devices or leaves have new sums, or stored ones have come or gone."""
    session, context, model = now.session, now.context, versions.current(now.session)
    return bool(now.leaves or now.first(1, outdated_devices(session, context, model))) or is_changed(
        session, context, model
    )


def senders(session: Session, model: Model) -> set[str]:
    """Name the devices and leaves whose sums for a version's backbone are stored."""
    return {_sender(row) for row in collected_sums.usable(session, model)}


def leaf_names(leaves: Collection[str]) -> set[str]:
    return {f"{LEAF}{name}" for name in leaves}


def _sender(row: collected_sums.Stored) -> str:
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
    summed, own = {row.device for row in sums}, select(Device.id, columns.CLASSES)
    positions = {
        name: _positions(each, known.names if known else ()) for name, each in session.execute(own) if name in summed
    }
    labels = {name: {same.get(at, at) for at in found} for name, found in positions.items()}
    present = {label for name in labels.keys() - absent for label in labels[name]}
    return sorted(name for name in absent if labels.get(name, set()) - present)


def _must_pass(context: JobContext, current: Round) -> bool:
    """Whether a solved classifier has a new class, or lacks sums that the released one has.

    Such sums were forgotten, quarantined, or replaced after somebody corrected labels or deleted pictures.
    """
    with context.store.reading() as session:
        released = versions.current(session)
        solved_by = select(Round).where(Round.candidate == released.digest, columns.ROUND_SUMS != "")
        made = session.scalar(solved_by.where(Round.number <= released.version).order_by(Round.number.desc()).limit(1))
        unchanged = [row for row in collected_sums.usable(session, released) if row.received_at <= released.made_at]
        if made is None or collected_sums.fingerprint(session, unchanged) != terms_of(made).sums:
            return True
    return bool(gate.new_labels(context, released, current))
