"""Rounds in which devices send feature sums, and a backbone's classifier is solved from the sums of all devices.

A round ends when all selected devices have answered, or after `WAIT_S` once none reports progress; sums that arrive
later go into the next version. A device's sums are kept until it sends new ones, deletes its pictures or is forgotten.
"""

import json
import logging
import math
import random
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, reduce
from itertools import zip_longest
from operator import or_
from typing import Final, NamedTuple

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.models import backbone, class_thresholds, classes, test_pictures, version_files, versions
from bitfleet.aggregator.models.backbone import feature_shape
from bitfleet.aggregator.models.base_models import BaseModel
from bitfleet.aggregator.models.version_files import feature_scale
from bitfleet.aggregator.planner.next_work import can_release
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import committing, gate
from bitfleet.aggregator.rounds.kinds.base import Checked, Collect, MainKind, Sum, Tally
from bitfleet.aggregator.rounds.moves import changed, move
from bitfleet.aggregator.scheduler import inherited, ladder, tasks
from bitfleet.aggregator.scheduler.ladder import (
    budgeted,
    candidates,
    collected_sums,
    flipping,
    label_check,
    teaching,
    validation,
    wanted_sums,
)
from bitfleet.aggregator.scheduler.ladder.collected_sums import NO_SUMS
from bitfleet.aggregator.scheduler.ladder.label_check import Combine, Trusted
from bitfleet.aggregator.scheduler.ladder.wanted_sums import WAIT_S
from bitfleet.aggregator.scheduler.tasks import Work, terms_of, was_put_off
from bitfleet.aggregator.scheduler.view import Due, FleetView, Part, Rejection, Step
from bitfleet.aggregator.storage import stored_sums, stored_tasks
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, LeafSum, Model, Round, RoundCode, RoundState, Task, Update
from bitfleet.aggregator.transport.leaves.messages import ModelFile, RoundTerms
from bitfleet.common.memory import release_memory
from bitfleet.common.number_formats import plural
from bitfleet.export.errors import ExportError
from bitfleet.protocol.classifier import confidence, feature_sums, flips, held_out, model_labelled, ridge
from bitfleet.protocol.classifier.conflicts import HoldOutCodes
from bitfleet.protocol.classifier.estimates import MOST_SITES, at_new_site
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.held_out_patch import on_grid
from bitfleet.protocol.classifier.metadata import START_FINE_TUNED, LearnedFrom
from bitfleet.protocol.classifier.start import StartClassifier
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import FP32, UInt8
from bitfleet.protocol.wire.messages import Manifest, Offer

MANY_SITES: Final = 100
NEW_SITE_GROWTH: Final = 1.1
"""The accuracy at a new site needs up to six fits. While pictures are added, it is renewed at each power of this."""
TOO_FEW: Final = "the fleet no longer has pictures of two classes"

log = logging.getLogger("bitfleet.aggregator")


class FeatureTotal(Sum):
    """The feature sums of all devices and leaves, except those whose labels are held back."""

    def __init__(self, context: JobContext, current: Round) -> None:
        super().__init__(context, current)
        self._all = list[Part]()
        self._fingerprint = ""
        self.shape = feature_shape(context.network_of(terms_of(current).backbone))
        with context.store.reading() as session:
            self.names = collected_sums.class_names(session)

    def add(self, update: Part) -> None:
        self._all.append(update)

    def merge(self, of_leaf: Part) -> None:
        self._all.append(of_leaf)

    @cached_property
    def _trusted(self) -> Trusted:
        if not self._all:
            return Trusted(FeatureSums.none(1), (), {})
        key = terms_of(self.current).backbone
        found = label_check.trusted_total(self.context, key, self._all, self.combined, self._hold_out())
        self.parts = list(found.parts)
        return found

    def _hold_out(self) -> HoldOutCodes | None:
        """Return the test pictures that judge each device's labels. A fleet of one always follows its owner."""
        if len(self._all) == 1 or not gate.uses_hold_out(self.context):
            return None
        with self.context.store.reading() as session:
            base = session.get_one(Model, self.current.base_version)
        with suppress(ExportError):  # the version's export reports it
            if found := test_pictures.features_for_version(self.context, base):
                return HoldOutCodes(found.features_NI, found.labels_N, self.context.job.gate_points / 100)
        return None

    @cached_property
    def combined(self) -> Combine:
        with self.context.store.reading() as session:
            self._fingerprint = collected_sums.fingerprint(session, (part.digest for part in self._all))
            return classes.combining(session)

    @property
    def sums(self) -> FeatureSums:
        """The total, in which all aliases of a class share one label."""
        return self._trusted.sums

    @property
    def flips(self) -> bytes:
        """The flips that any of the parts has, by label."""
        by_label = zip_longest(*{part.flips for part in self.parts}, fillvalue=0)
        return bytes(reduce(or_, flips) for flips in by_label)

    def at_new_site(self, before: float | None) -> float | None:
        """Estimate the accuracy on a new device, by leaving out some of the present ones in turn.

        A version hardly changes a large fleet, so there one device is left out, and moves the estimate from `before`.
        """
        if before is None or len(self.parts) <= MANY_SITES:
            return self._without_each(self.parts[:: math.ceil(len(self.parts) / MOST_SITES)])
        found = self._without_each([random.Random(self.current.number).choice(self.parts)])
        return before if found is None else before + (found - before) / MOST_SITES

    def _without_each(self, some: Sequence[Part]) -> float | None:
        sites = (self.combined(label_check.read_stored(self.context, part.digest)) for part in some)
        return at_new_site(self.sums, sites, self.shape.roots)

    def to_bytes(self) -> bytes:
        """Empty if the leaf has no sums."""
        key = bytes.fromhex(terms_of(self.current).backbone)
        return feature_sums.encode(self.sums, key, bytes(32)) if self.sums.count else b""

    def record(self, session: JobSession, current: Round) -> None:
        current.terms = current.terms | {"sums": self._fingerprint or NO_SUMS}
        label_check.note_verdicts(session, self.context, terms_of(current).backbone, self._trusted)


class _Solution(NamedTuple):
    """What a round finds in the background. `solved` is None if there are fewer than two classes.

    `facts` say what model-labelled pictures have changed in it. `start` is what it was averaged with.
    """

    total: FeatureTotal
    solved: ridge.Solved | None
    noise_NI: UInt8 | None = None
    new_site: float | None = None
    facts: Mapping[str, str] = {}
    start: StartClassifier | None = None


class Solve(MainKind):
    """The main kind of a job with a solved classifier."""

    name = RoundCode.SOLVE
    sent = "sums over their pictures"
    failure = "the classifier could not be fitted"
    keeps_sums = is_patient = True

    def settings(self, job: Job) -> frozenset[str]:
        return frozenset(
            {"deadline_factor", "turns", "thresholds", *(["unlabelled_pictures"] if job.lower_rungs else [])}
        )

    def due(self, view: FleetView) -> Iterator[Due]:
        """For masked sums and on a leaf, and so only for the top rung."""
        model = candidates.of_next_network(view.session) or versions.current(view.session)
        _, is_paced = wanted_sums.last_turn(view.session, view.context, model)
        if is_paced or not wanted_sums.has_files(view.session, view.context, model):
            return
        invited = self.devices_for(view, model)
        if invited or wanted_sums.has_changed(view.session, view.context, model):
            yield Step(self.name, model, invited)

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:  # noqa: ARG002
        """On the ladder, leaves send their sums even if those have not changed."""
        with context.store.reading() as session:
            is_asked = not wanted_sums.is_main(step.model) or bool(
                wanted_sums.leaves_without_sums(session, context, step.model)
            )
        return RoundTerms(
            leaves=dict(step.leaves),
            backbone=step.model.backbone,
            ladder=is_asked,
            rung=step.rung,
            is_turning=step.is_turning,
        )

    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:
        work = with_features(context, base)
        is_fresh = context.job.calibrates_steps(current.number, base.precisions, [backbone.precision_at(base)])
        work = replace(work, fields={**work.fields, "calibrate_steps": is_fresh})
        found = dict.fromkeys(rows, work)
        for row, teacher in teaching.teachers_for(context, base, rows).items():
            found[row] = replace(work, fields={**work.fields, "teachers": (teacher,)})
        if context.job.helpers:  # a masked total needs every device
            return found
        with context.store.reading() as session:
            found = budgeted.with_flags(found, budgeted.urgency_of_sums(session, base, [row.id for row in rows]))
            found = collected_sums.with_stored_sums(session, base.backbone, found)
            return flipping.with_flips(session, context, base, found, is_turning=terms_of(current).is_turning)

    def deadline(self, job: Job) -> tuple[float, float]:
        return job.deadline_factor, WAIT_S

    def why_unable(self, job: Job, device: Device) -> str:  # noqa: ARG002
        is_able = feature_sums.CAPABILITY in device.info.codecs
        return "" if is_able else "its agent cannot add up features, which this fleet's classifier needs"

    def outdated(self, context: JobContext, current: Round) -> str:
        return candidates.why_outdated(context, current)

    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:
        data = collected_sums.whole_upload(context, offer, data)
        header, _ = feature_sums.read_header(data)
        if (pictures := sum(row.pictures for row in header.rows)) != manifest.samples:
            raise Malformed(f"sums over {pictures} pictures: the manifest says {manifest.samples}")
        flips.probe_in(data)
        collected_sums.check_plain(context, data)
        teaching.check(context, offer.teachers, offer.backbone.hex(), data)
        return Checked(4 * header.inputs * (header.inputs + len(header.rows)), to_keep=data)

    def check_sum(self, context: JobContext, terms: RoundTerms, data: bytes) -> None:
        if data:
            with context.store.reading() as session:
                is_in_use = terms.backbone in ladder.backbones(session)
                top = versions.current(session).backbone
            collected_sums.require_fitting(context, data, terms.backbone if is_in_use else top)

    def keep(self, session: JobSession, context: JobContext, received: Update | LeafSum, data: bytes) -> None:
        """A leaf's total is dropped if that of a later round has already arrived."""
        if isinstance(received, LeafSum):
            if stored_tasks.has_later_total(session, received):
                return
            if not data:
                stored_sums.delete_of_sender(session, "", received.leaf)
                return
        collected_sums.keep(session, context, received, data)

    def offer_again(self, session: JobSession, context: JobContext, device: Device) -> None:
        for task in wanted_sums.open_tasks(session, context, session.once(ladder.backbones), device.id):
            if task.closed_at is not None:
                tasks.post_offer(
                    session, context, session.get_one(Task, task.id), context.job.deadline_s, awaited=False
                )

    def still_counts(self, session: JobSession, job: Job, over: Round) -> bool:
        return terms_of(over).backbone in session.once(ladder.backbones) and not job.helpers

    def verdict(self, view: FleetView, current: Round, tally: Tally) -> RoundState | Rejection | None:
        if tally.is_waiting:
            return None
        base = view.session.get_one(Model, current.base_version)
        if _has_enough(view, current, base):
            return RoundState.MERGING
        if (
            tally.must_yield
            or tally.gone
            or (tally.ready and terms_of(current).is_turning)
            or (tally.ready and base.on_trial)
            or was_put_off(view.session, [current.number])
        ):
            return Rejection("more sums are collected when their devices send them", ending=Ending.PAUSED)
        return Rejection("no device has sent sums over its pictures")

    def new_sum(self, context: JobContext, current: Round) -> FeatureTotal:
        return FeatureTotal(context, current)

    def finish(self, context: JobContext, current: Round, collect: Collect) -> Rejection | None:
        """Solve the classifier, and attach it to the base."""
        solution = context.in_background(current.number, lambda: self._solve(context, current, collect))
        total, solved, _, new_site, taught, start = solution
        with context.store.reading() as session:
            base = session.get_one(Model, current.base_version)
            weights = backbone.weights_of(session, base, context.fleet.blobs.damaged)
        if solved is None:
            return _without_classes(context, current, base, total)
        release_memory()
        sums = total.sums
        blobs = context.fleet.blobs
        log.info(
            "the classifier%s was solved from %s in %d classes, on %s%s",
            "" if base.is_top else f" of {base.rung}",
            plural(sums.count, "picture"),
            len(solved.labels_K),
            plural(len(total.parts), "device"),
            ", and from the start model" if start else "",
        )
        digest = version_files.write_weights(context, weights, solved, total.shape.outputs)
        classifiers = blobs.put(held_out.encode(solved.held_out))
        facts = blobs.put(_file_facts(context, base, solution))
        found = Model(pictures=0 if start else sums.count, confidence=facts, new_site=new_site)
        with move(context, RoundState.VALIDATING) as (session, moved):
            total.record(session, moved)
            found.sums = terms_of(moved).sums
            found.inputs = collected_sums.inputs_record(total.names, solved.labels_K.tolist(), total.flips)
            if start:
                found.inputs |= inherited.lacking_record(start, total.names, sums.labels)
            found.coverage = collected_sums.coverage_of(session, sums)
            if taught:
                rung = context.job.rung_name(base.rung)
                moved.note = f"{rung} has also learned from {taught[model_labelled.COUNT]} model-labelled pictures"
            moved.candidate = digest
            moved.terms = moved.terms | {"held_out": classifiers, "solved": found.solved}
        return None

    def _solve(self, context: JobContext, current: Round, collect: Collect) -> _Solution:
        collect(total := self.new_sum(context, current))
        sums = total.sums
        with context.store.reading() as session:
            base = session.get_one(Model, current.base_version)
            start = inherited.start_for(session, base, sums)
        if len(total.sums.labels) < ridge.LEAST_CLASSES:
            return _Solution(total, start.alone() if start else None, start=start)
        step, noise_NI = feature_scale(context, base)
        roots = total.shape.roots
        solved = ridge.solve(total.sums, step, roots)
        if start:
            solved = start.averaged_with(solved, total.sums)
        solved = replace(solved, held_out=on_grid(solved.held_out, total.sums, step, roots))
        if start:
            return _Solution(total, solved, start=start)
        if base.is_top:
            new_site = base.new_site if _has_hardly_grown(base, total.sums) else total.at_new_site(base.new_site)
            return _Solution(total, solved, noise_NI, new_site)
        guessed = teaching.total(context, total.parts, total.sums)
        if guessed is None:
            return _Solution(total, solved, noise_NI)
        layer_KJ = model_labelled.solve(total.sums, guessed, step, roots)
        facts = model_labelled.facts(guessed, layer_KJ - solved.layer_KJ)
        return _Solution(total, replace(solved, layer_KJ=layer_KJ), noise_NI, facts=facts)

    def commit(self, context: JobContext, current: Round, base: Model) -> Rejection | None:
        """Release a new classifier for a backbone in use. A candidate stays one until the policy lets it go."""
        made = _solved_version(current, base)
        with context.store.reading() as session:
            stays_candidate = base.on_trial and not can_release(*validation.with_candidate(session, context, base))
            top = versions.current(session)
        if stays_candidate:
            committing.keep(context, made)
            return None
        if base.is_top:
            _drop_unused_classes(context, _labels(context, top) - _labels(context, made))
        return committing.release(context, current, made, base, lambda: _must_pass(context, current, base))

    def adopt(self, context: JobContext, current: Round, base: Model, files: Sequence[ModelFile]) -> None:
        made = _solved_version(current, base)
        made.trained = terms_of(current).trained
        committing.adopt(context, current, made, base, files)

    def ready_devices(self, view: FleetView) -> int:
        if classes.known(view.session) is None:
            return len(view.names_that_can(feature_sums.CAPABILITY))  # the root needs their class names
        return wanted_sums.changed_devices(view, versions.current(view.session))

    def devices_for(self, view: FleetView, base: Model) -> Sequence[Device]:
        return wanted_sums.senders(view, base)


SOLVE: Final = Solve()


def with_features(context: JobContext, model: Model) -> Work:
    """Return work on a version's features, which devices compute with the newest model file for its backbone."""
    with context.store.reading() as session:
        file = backbone.features_file(session, model.backbone)
    assert file is not None, "a round waits for it"
    network = context.network_of(model.backbone)
    fields = {
        "features": bytes.fromhex(file.digest),
        "backbone": bytes.fromhex(model.backbone),
        "architecture": network.spec,
        "table": network.digest,
    }
    return Work(str(backbone.precision_at(model)), BaseModel(file.digest, file.model_bytes), str(FP32), fields=fields)


def _solved_version(current: Round, base: Model) -> Model:
    terms = terms_of(current)
    return candidates.successor(current, base, backbone=terms.backbone, held_out=terms.held_out, **terms.solved)


def _has_enough(view: FleetView, current: Round, base: Model) -> bool:
    """Whether the stored sums are worth a new classifier."""
    if view.context.fleet.root is not None:
        return terms_of(current).ladder or wanted_sums.has_changed(view.session, view.context, base)
    if base.on_trial:
        rung, candidate = validation.with_candidate(view.session, view.context, base)
        if candidate.gap.exceeds_tolerance:
            return False
        if can_release(rung, candidate):
            return True
    return wanted_sums.has_changed(view.session, view.context, base)


def _has_hardly_grown(base: Model, sums: FeatureSums) -> bool:
    if base.new_site is None or len(base.coverage) != len(sums.labels) or not 0 < base.pictures < sums.count:
        return False
    return int(math.log(base.pictures, NEW_SITE_GROWTH)) == int(math.log(sums.count, NEW_SITE_GROWTH))


def _file_facts(context: JobContext, base: Model, solution: _Solution) -> bytes:
    """Encode the metadata of a version's files. Their numbers of pictures let them start another fleet."""
    total = solution.total
    start = solution.start
    with context.store.reading() as session:
        facts = {**solution.facts, **flipping.file_facts(session, context, base, total.flips)}
        facts |= class_thresholds.file_facts(session)
        pictures = collected_sums.coverage_of(session, total.sums)
        origin = credit.of_backbone(session, base.backbone)
        is_fine_tuned = backbone.is_trained(session, base) or START_FINE_TUNED in origin
    if start:
        of_start = Counter({name: start.pictures.get(label, 0) for label, name in total.names.items()})
        facts |= LearnedFrom("", dict(of_start | Counter(pictures)), None).facts()
        is_learned = len(total.sums.labels) >= ridge.LEAST_CLASSES
        return json.dumps({**(start.facts_with(total.sums) if is_learned else start.facts), **facts}).encode()
    facts |= LearnedFrom("", pictures, None).facts()
    spec = context.network_of(base.backbone).spec
    return confidence.encode(total.sums, total.shape.roots, facts, solution.noise_NI, spec, is_fine_tuned=is_fine_tuned)


def _without_classes(context: JobContext, current: Round, base: Model, total: FeatureTotal) -> Rejection:
    """End a round without a classifier. If pictures were deleted, the model that knows them is withdrawn."""
    with changed(context, current) as (session, moved):
        total.record(session, moved)
        is_deleted = (
            bool(base.held_out)
            and wanted_sums.is_main(base)
            and stored_sums.count_sums(session, base.backbone) == len(total.parts)
        )
        origin = backbone.origin(session).version
    if not is_deleted:
        found = "pictures of 1 class" if total.sums.labels else "no labelled pictures"
        why = f"{found}: expected at least two classes, to tell them apart"
        return Rejection(why, ending=Ending.TOO_FEW_CLASSES)
    _drop_unused_classes(context, _labels(context, base) - set(total.sums.labels))
    return Rejection(TOO_FEW, back_to=origin, ending=Ending.TOO_FEW_CLASSES)


def _drop_unused_classes(context: JobContext, gone: set[int]) -> None:
    """The classes of a start model stay, so that it can return."""
    if gone:
        with context.store.reading() as session:
            gone = gone.difference(*(start.rows for start in inherited.start_classifiers(session).values()))
    classes.drop_unused(context, gone)


def _labels(context: JobContext, row: Model) -> set[int]:
    with suppress(BlobError):
        return set(held_out.decode(context.fleet.blobs.get(row.held_out)).labels_K.tolist()) if row.held_out else set()
    return set()


def _must_pass(context: JobContext, current: Round, base: Model) -> bool:
    """Whether a solved classifier has a new class, or lacks sums that the released one has.

    Such sums were forgotten, quarantined, or replaced after somebody corrected labels or deleted pictures.
    """
    if not base.released:
        return False
    with context.store.reading() as session:
        stored = stored_sums.usable_sums(session, base.backbone)
        unchanged = [row.digest for row in stored if row.received_at <= base.made_at]
        if not base.sums or collected_sums.fingerprint(session, unchanged) != base.sums:
            return True
    return bool(gate.new_labels(context, base, current))
