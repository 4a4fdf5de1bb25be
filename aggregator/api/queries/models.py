"""Reads a job's versions, the models that devices run, what the fleet adds, and the classes."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Final

from sqlalchemy import ColumnElement, func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.queries import ALL, Page, Window, page_of, rung_namer_at, view
from bitfleet.aggregator.api.queries.pins import owners_by_version
from bitfleet.aggregator.api.views.changes import RestoreAnswer
from bitfleet.aggregator.api.views.models import (
    AccuracyView,
    ClassAccuracyView,
    ClassesView,
    ClassView,
    DoubtView,
    EvaluationView,
    ExportView,
    GainView,
    ModelView,
    RunningModel,
)
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.model_states import Deployed
from bitfleet.aggregator.models import (
    backbone,
    classes,
    deployed,
    device_accuracy,
    evaluation,
    exports,
    forgotten,
    pins,
    versions,
)
from bitfleet.aggregator.models.classes.lists import ClassList
from bitfleet.aggregator.models.evaluation import Evaluation, fine_tuned_without
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds.kinds import masked_solve
from bitfleet.aggregator.rounds.rollback import Restored, what_was_restored, why_not_restorable
from bitfleet.aggregator.storage import stored_models, stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Export, Model, Pause, Round
from bitfleet.common.number_formats import plural
from bitfleet.protocol.classifier.accuracy import APPLIES_TO, Claim
from bitfleet.protocol.classifier.gain import Gain, Verdict
from bitfleet.protocol.model.rungs import model_name, parse_rung
from bitfleet.protocol.wire.messages import ClassSource, Stage

LISTED = (
    Model.released.is_(True),
    Model.version.in_(select(Export.version)),
    (Model.backbone == "") | (Model.held_out != ""),
)
"""The conditions for a released version that has files, and is a complete model rather than just a backbone."""

_VERDICTS: Final = {
    Verdict.HELPS: "The fleet adds {points} points to a classifier from one device's own pictures.",
    Verdict.TOO_FEW: "Too few pictures to tell what the fleet adds. Add more days or objects.",
    Verdict.MAY_HELP: "The gain from the fleet is within the uncertainty.",
    Verdict.NO_HELP: "The fleet does not raise the accuracy.",
    Verdict.ONE_CLASS: "With only one class, a device could not classify anything alone.",
    Verdict.ONLY_DEVICE: "Only one device has labelled pictures, so there is no gain from a fleet yet.",
    Verdict.MASKED: "With masked sums, devices do not report their accuracy. Each writes it to its own log.",
    Verdict.UNKNOWN: "The gain from the fleet is not measured yet.",
}


# --- versions ---


def model_views(
    session: JobSession, context: JobContext, window: Window = ALL, *, exported: bool = False
) -> Page[ModelView]:
    """List released versions, newest first. With `exported`, list only those that have ONNX files."""
    conditions: list[ColumnElement[bool]] = [*LISTED] if exported else [Model.released.is_(True)]
    rows = page_of(session, Model, conditions, [Model.version], window, newest_first=True)
    evaluated = evaluation.by_version(session, context)
    return rows.map(lambda row: _model(session, context, row, evaluated.get(row.version)))


def model_view(session: JobSession, context: JobContext, version: int) -> ModelView | None:
    row = session.get(Model, version)
    return _model(session, context, row, evaluation.by_version(session, context).get(version)) if row else None


def evaluation_view(found: Evaluation | None) -> EvaluationView | None:
    if found is None:
        return None
    classes = [view(ClassAccuracyView, each) for each in found.accuracy.classes]
    record = found.record if found.record and found.record.predicts_new_pictures else None
    return view(
        EvaluationView,
        found,
        pictures=found.accuracy.pictures,
        right=found.accuracy.right,
        classes=classes,
        summary=str(found),
        confusions=found.accuracy.confusions,
        applies_to=record.applies_to if record else "",
        accuracy=record and record.value,
        range=record and record.range,
    )


def _model(session: JobSession, context: JobContext, row: Model, evaluated: Evaluation | None) -> ModelView:
    exports = select(Export).where(Export.of_job(session), Export.version == row.version).order_by(Export.precision)
    named = rung_namer_at(session, context.job, row.version)
    files = [view(ExportView, export, name=named(export.precision)) for export in session.scalars(exports)]
    is_current = row.version in session.once(_current_versions)
    is_kept = row.released and row.digest in context.fleet.blobs
    return view(
        ModelView,
        row,
        is_current=is_current,
        can_restore=is_kept and not is_current and not why_not_restorable(session, row),
        can_pin=bool(files) and not pins.why_not_pinnable(session, context.fleet.blobs, row),
        pinned_by=session.once(owners_by_version).get(row.version, []),
        rung=row.lower_rung,
        steps_digest=_steps_digest(session, row) if is_current else "",
        is_withheld=forgotten.is_withheld(session, row),
        exports=files if row.held_out or not row.backbone else [],
        evaluation=evaluation_view(evaluated),
        accuracy_record=evaluation.accuracy_of(session, context, row),
    )


def _steps_digest(session: JobSession, row: Model) -> str:
    """Until it is fine-tuned, the top rung has the pretrained network's weights, which were quantized separately."""
    is_pretrained = row.backbone and row.is_top and not row.trained
    return backbone.quantized(session, row.backbone).get(row.rung, "") if is_pretrained else ""


def _current_versions(session: JobSession) -> set[int | None]:
    """From scratch, the newest version may have no files, and devices then keep an earlier one."""
    if versions.current(session).backbone:
        return {row.version for row in versions.released(session).values()}
    return {versions.exported(session)}


def restore_answer(session: JobSession, context: JobContext, number: int) -> RestoreAnswer:
    """Describe the version that a restore has just made, and how far it has come."""
    before = session.get(Round, number - 1)
    made = session.get_one(Model, number)
    restored = what_was_restored(session, number)
    digests = [file.digest for file in exports.of_version(session, number)] if made.released else []
    counts = select(func.count(), func.count().filter(Device.model_digest.in_(digests)))
    following = counts.where(devices.belongs(session), Device.pinned_version.is_(None))
    if made.backbone:
        following = following.where(Device.precision.in_(made.precisions))
    followers, arrived = session.execute(following).one()
    return RestoreAnswer(
        round=number,
        aborted=number - 1 if before is not None and before.ending == Ending.ABORTED_FOR_RESTORE else 0,
        is_solved=bool(made.backbone),
        is_pending=restored is Restored.LAYERS,
        is_unchanged=restored is Restored.NOTHING,
        is_paused=session.get(Pause, ()) is not None,
        devices=followers,
        arrived=arrived,
        pinned=sum(each.devices for each in pins.arrivals(session, context)),
    )


def newest_version(session: JobSession) -> int:
    return session.scalar(select(func.max(Model.version)).where(Model.of_job(session), Model.released)) or 0


def weight_bits(precision: str) -> int:
    return parse_rung(precision).weight_bits


# --- what devices run ---


def running_models(session: JobSession, context: JobContext, running: Sequence[Deployed]) -> list[RunningModel]:
    """Describe each pinned version, and the most common other one of each rung. Empty for a job from scratch."""
    pinned = session.once(owners_by_version)
    by_rung = dict[tuple[str, int | None], RunningModel]()
    for file in running:
        row = session.get(Model, file.version)
        key = file.precision, file.version if file.version in pinned else None
        if key in by_rung:
            by_rung[key].devices += file.devices
        elif row is not None and row.held_out:
            name = model_name(file.precision, context.job.network)
            if row.version < credit.last_move(session):
                name = "The previous network"
            by_rung[key] = RunningModel(
                name=name,
                rung=file.precision,
                version=row.version,
                fine_tuned=bool(row.trained),
                devices=file.devices,
                accuracy_record=evaluation.accuracy_of(session, context, row),
                fine_tuned_without=fine_tuned_without(session, row),
                is_pinned=file.version in pinned,
            )
    return list(by_rung.values())


def model_on(session: JobSession, context: JobContext, device: Device, precision: str) -> RunningModel | None:
    """Describe the model that a device runs at `precision`. While it switches, it may announce another file."""
    version = stored_models.newest_with_file(session, device.model_digest)
    if version is None:
        return None
    if session.get(Export, (version, precision)) is None:
        version = device.report.model_version
    return next(iter(running_models(session, context, [Deployed(version, precision, 1, None)])), None)


def accuracy_on(session: JobSession, device: Device, model: RunningModel | None) -> str:
    """Describe the accuracy of the model that a device runs. Empty if it is not measured."""
    if model is None:
        return ""
    return device_accuracy.describe_accuracy_on(device, session.get_one(Model, model.version), model.accuracy_record)


def accuracies_for(session: JobSession, context: JobContext, device: Device) -> dict[str, ModelAccuracy]:
    """Return the accuracy of the file that a device has or would get at each rung."""
    if pin := pins.holding(session, device):
        rows = {rung: session.get(Model, file.version) for rung, file in pin.files.items()}
        figures = {rung: evaluation.accuracy_of(session, context, row) for rung, row in rows.items() if row}
    else:
        figures = dict(evaluation.of_rungs(session, context))
    if held := pins.held_version(session, device):
        figures[held.rung] = evaluation.accuracy_of(session, context, held)
    return {rung: figure for rung, figure in figures.items() if figure}


# --- what the fleet adds ---


def fleet_gain(session: JobSession, context: JobContext) -> GainView | None:
    """None if no device has any figure, or the job trains from scratch."""
    if not context.job.rungs:  # a device that has come from a pretrained job may still report its figures
        return None
    if found := deployed.gain_in_fleet(session, context):
        return _gain_view(found)
    return _masked() if _has_masks(context) else None


def device_gain(session: JobSession, context: JobContext, device: Device) -> GainView | None:
    """None if the device has no labelled pictures, or the job trains from scratch."""
    info = device.info_or_blank
    if not (context.job.rungs and info.samples):
        return None
    if info.stages or not _has_masks(context):
        return _gain_view(Gain.of(info.stages, info.held_back))
    known = classes.known(session)
    if known is None or info.class_source != ClassSource.FOLDERS:
        return _masked()
    return _masked(len(info.classes), len(known.classes))


def _has_masks(context: JobContext) -> bool:
    return "masked_solve" in context.job.strategy.kinds


def _masked(alone: int | None = None, with_fleet: int | None = None) -> GainView:
    summary = _VERDICTS[Verdict.MASKED] + _classes(alone, with_fleet, devices=1)
    return GainView(classes_alone=alone, classes_with_fleet=with_fleet, verdict=Verdict.MASKED, summary=summary)


def _gain_view(gain: Gain) -> GainView:
    claims = gain.claims
    shared = claims.get("fine_tuned") or claims.get("fleet")
    points = None
    if shared and "alone" in claims and gain.verdict is not Verdict.TOO_FEW:
        points = round(100 * (shared.accuracy - claims["alone"].accuracy))
    return GainView(
        points=points,
        alone=_accuracy_view(claims.get("alone")),
        fleet=_accuracy_view(claims.get("fleet")),
        fine_tuned=_accuracy_view(claims.get("fine_tuned")),
        classes_alone=gain.classes_alone,
        classes_with_fleet=gain.classes_with_fleet,
        devices=gain.devices,
        proven=gain.is_proven,
        verdict=gain.verdict,
        summary=_VERDICTS[gain.verdict].format(points=points)
        + _classes(gain.classes_alone, gain.classes_with_fleet, gain.devices),
        notes=list(_notes(gain)),
    )


def _accuracy_view(claim: Claim | None) -> AccuracyView | None:
    if claim is None:
        return None
    return AccuracyView(accuracy=claim.accuracy, range=claim.range, right=claim.right, pictures=claim.pictures)


def _classes(alone: int | None, with_fleet: int | None, devices: int) -> str:
    if alone is None or with_fleet in {None, alone}:
        return ""
    return f" Classes known: {alone:,} alone{' on average' if devices > 1 else ''}, {with_fleet:,} with the fleet."


def _notes(gain: Gain) -> Iterator[str]:
    claims = gain.claims
    if claims:
        pictures = plural(max(each.pictures for each in claims.values()), "validation picture")
        applies_to = APPLIES_TO.get(gain.held_back, "on similar pictures")
        yield f"Compared {applies_to}, with {pictures} on {plural(gain.devices, 'device')}."
    if gain.unhelped and gain.devices > 1:
        yield f"The fleet does not raise the accuracy of {gain.unhelped:,} of these devices."
    if gain.verdict is Verdict.NO_HELP and gain.classes_alone != gain.classes_with_fleet:
        yield "Alone, a device has fewer classes to confuse, and cannot recognize the others."
    if "fine_tuned" not in claims:
        if Stage.FINE_TUNED in gain.stages:
            yield "Fine-tuning has left no validation pictures here. Add pictures of another day or object."
        return
    if Stage.OWN_CLASSIFIER in gain.stages:
        yield "The figure alone already benefits from the fleet's fine-tuned backbone."
    elif "alone" in claims:
        yield "The figure alone is without fine-tuning, which a device could also do by itself."


# --- classes ---


def classes_view(session: JobSession, context: JobContext) -> ClassesView:
    found = classes.standing(session, context)
    named = classes.known(session)
    listed = found if isinstance(found, ClassList) else named
    doubts = classes.doubts(session, context)
    if isinstance(found, str):
        questions = [found[:1].upper() + found[1:]] if found else []
    else:
        asked = {row.id: found.question(row) for some in devices.in_portions(session) for row in some}
        questions = [f"{name}: {question}" for name, question in asked.items() if question]
    titles = listed.classes if listed else {}
    pictures = _pictures(session, context) if context.job.strategy.classes_grow else None
    return ClassesView(
        names=list(titles.values()),
        confirmed=listed is not None and listed.confirmed,
        questions=questions,
        grows=pictures is not None,
        classes=[
            ClassView(position=at, name=name, pictures=None if pictures is None else pictures[at])
            for at, name in titles.items()
        ],
        doubts=[DoubtView(name=doubt.name, near=doubt.near, device=proposal.device) for proposal, doubt in doubts],
    )


def _pictures(session: JobSession, context: JobContext) -> Counter[int]:
    """Count the pictures per class in the feature sums that the classifier is solved from."""
    if context.job.helpers:
        return masked_solve.pictures(session)
    joined = classes.joined(session)
    counts = Counter[int]()
    if (newest := versions.newest(session)) is not None:
        stored = [row.labels for row in stored_sums.learned_labels(session, newest.backbone)]
        for labels in stored:
            for label, pictures in labels.items():
                counts[joined.get(int(label), int(label))] += pictures
    return counts
