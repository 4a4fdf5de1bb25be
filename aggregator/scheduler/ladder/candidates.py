"""Candidates: the steps that make them, and that drop them.

A candidate is never changed. Each round stores its result as a new version, and retires its base.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any, Final

from bitfleet.aggregator.background import Lane
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import backbone, exports, ratings, versions
from bitfleet.aggregator.models.exports import keep_in_lane
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.judging import Outcome
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import fine_tuning, second_opinions, stages
from bitfleet.aggregator.scheduler.tasks import announce_state, committed, terms_of
from bitfleet.aggregator.scheduler.view import Rejection
from bitfleet.aggregator.storage import entries, stored_models, stored_rounds
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, QuantizedBackbone, Round, RoundCode, RoundState
from bitfleet.aggregator.transport.leaves.messages import ModelFile
from bitfleet.export.calibration.refit import can_refit
from bitfleet.protocol.model.rungs import at_four_bits, needs_training, network_of, parse_rung, precision_of

OF_EARLIER_RELEASE: Final = "this release trains layers in another way"
SUPERSEDED: Final = "what it worked on was forgotten, reset or replaced meanwhile"


def why_outdated(context: JobContext, current: Round) -> str:
    """Say why a round of sums or scores cannot go on. Empty if it can."""
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
        is_withdrawn = session.get_one(Round, current.number).is_withdrawn
    return SUPERSEDED if is_withdrawn or stages.of(base) is Stage.RETIRED else ""


def make_rung(context: JobContext, number: int, rung: str, *, competes: bool = False) -> None:
    """Make the pretrained network a rung's candidate, and record that as a round without devices.

    Unless it `competes` with the rung's released version, that one's training was withdrawn or the job is moving, so
    nothing is compared.

    Raises:
        BlobError, ModelError, ExportError: it is damaged, or differs from its reference.
    """
    row = Model(version=number, rung=rung, trained=0, held_out="")
    with context.store.reading() as session:
        origin = origin_for(session, rung)
        first = backbone.origin(session)
        released = versions.released(session)
        row.digest = origin.digest if row.is_top else backbone.quantized(session, origin.backbone)[rung]
    row.is_approved = row.rung in released and not competes
    if not row.is_top:
        file = with_new_backbone(context, row)
    else:
        row.backbone = origin.backbone
        file = export_backbone(context, origin, number, Lane.EXPORT)
    if origin.backbone != first.backbone:
        note = "the fleet moves to another network, or to new features"
    elif competes:
        note = f"{context.job.rung_name(rung)} is compared with the pretrained network again, on new pictures"
        with context.store.transaction() as session:
            second_opinions.record(session, context, session.get_one(Model, released[rung].version))
    elif row.is_approved:
        note = f"{context.job.rung_name(rung)} returned to the pretrained network"
    else:
        note = f"{context.job.rung_name(rung)} was made from the pretrained network"
    record_made(context, Round(note=note, base_version=first.version, terms={"rung": rung}), row, file)


def _make_from_trained(context: JobContext, number: int, rung: str, digest: str, source: Model, note: str) -> None:
    """Make weights that come from another rung a candidate. It inherits the training of that rung's version."""
    row = Model(version=number, rung=rung, digest=digest, held_out="", is_approved=False)
    row.trained = source.trained
    row.trained_in = source.trained_in
    made = Round(note=note, base_version=source.version, terms={"rung": rung, "scored": source.backbone})
    record_made(context, made, row, with_new_backbone(context, row))


def record_made(context: JobContext, made: Round, row: Model, file: ModelFile) -> None:
    """Store a candidate that no device has worked on. `made` has the note and the base of its round."""
    name = row.rung
    row.precisions = [name]
    made.number = row.version
    made.kind = RoundCode.MAKE
    made.state = RoundState.ANNOUNCED
    made.candidate = row.digest
    made.opened_at = made.closed_at = row.made_at = context.fleet.clock()
    with context.store.transaction() as session:
        session.add(made)
        if not row.is_top:
            session.merge(QuantizedBackbone(backbone=row.backbone, precision=name, digest=row.digest))
        add(session, context, row, [file])
        announce_state(session, context, made, versions.released(session)[TOP_RUNG].version)
    committed(context, made)


def with_new_backbone(context: JobContext, row: Model) -> ModelFile:
    """Give a version the key of its new backbone, and export the file that computes its features.

    Raises:
        NotYet: the export is running in the background.
    """
    row.backbone = backbone.key_of(context.models.read(row.digest), row.lower_rung)
    return export_backbone(context, row, row.version, Lane.EXPORT)


def features_of(context: JobContext, row: Model, version: int) -> ModelFile:
    """Export a version's backbone under a version number. The file has no classes, since they may be outdated."""
    return export_backbone(context, row, version, None)


def export_backbone(context: JobContext, row: Model, version: int, lane: Lane | None) -> ModelFile:
    bare = Model(version=version, digest=row.digest, backbone=row.backbone, rung=row.rung, trained=row.trained)
    (file,) = keep_in_lane(
        context, lane, bare, [bare.rung], lambda: backbone.without_classes(context.models.read(bare.digest))
    )
    return file


def add(
    session: JobSession, context: JobContext, row: Model, files: Collection[ModelFile], base: Model | None = None
) -> None:
    """Store a candidate with its files. `base` is the version that devices have worked on, if they have."""
    stages.add_candidate(session, row, base)
    session.flush()
    exports.register(session, context, row.version, files)


def successor(current: Round, base: Model, *, backbone: str, held_out: str, **solved: Any) -> Model:
    """Return the version that a round makes of its base. `solved` is as in `Model`."""
    made = Model(version=current.number, digest=current.candidate, backbone=backbone, held_out=held_out, **solved)
    made.rung = base.rung
    made.precisions = base.precisions
    made.trained = base.trained
    made.trained_in = base.trained_in
    made.is_approved = base.is_approved
    return made


def drop(context: JobContext, current: Round, why: str, ending: Ending) -> Rejection:
    """Retire a round's base before the round fails, so that a restart does not try it again."""
    with context.store.transaction() as session:
        stages.retire(session, version=current.base_version)
        forget_others(session)
    return Rejection(why, ending=ending)


def forget_others(session: JobSession) -> None:
    """Delete what is stored for backbones that no rung has. Pretrained networks keep their sums and weights."""
    used = ladder.backbones(session)
    stored_models.delete_other_scores(session, used)
    stored_models.delete_other_backbones(session, used | {row.backbone for row in backbone.all_origins(session)})


# --- layers that a lower rung has trained together with the top rung; they are checked like any others ---


def has_untried_layers(session: JobSession, top: Model, own: Model | None) -> bool:
    """Whether the top rung has trained layers that were never tried for the rung whose released version is `own`."""
    if own is None or not top.trained_in or top.trained_in[-1] in own.trained_in or ladder.is_withdrawn(session, top):
        return False
    return not stored_rounds.was_made_from(session, own.rung, top.backbone, top.trained_in[-1])


def make_from_shared_layers(context: JobContext, number: int, rung: str) -> None:
    """Make a rung's version from the top rung's weights. If it was not part of their training, its steps are derived.

    Raises:
        BlobError, ModelError, ExportError: a model is damaged, or differs from its reference.
    """
    with context.store.reading() as session:
        released = versions.released(session)
        top = released[TOP_RUNG]
        integers = backbone.integers_of(session, top)
    precision = precision_of(parse_rung(rung))
    whole = fine_tuning.with_precision(context, context.models.read(integers), precision, released[rung])
    network = network_of(parse_rung(rung), whole.network)
    own = GlobalModel(network.spec, whole.shared, {str(precision): whole.profiles[str(precision)]})
    note = f"{context.job.rung_name(rung)} was made from the fine-tuned layers"
    _make_from_trained(context, number, rung, context.models.write(own), top, note)


# --- rungs below four bits, which are fitted to a teacher (`export.calibration.refit`) ---
# The first teacher is the pretrained network. Whenever the four-bit rung of the same size has been trained, it teaches
# a candidate. That inherits its rounds of training, so it is withdrawn together with them. The teacher's runs take the
# place of the rung's own second run.
#
# Devices do not run the teacher. Matching its features on their pictures adds less than two points to the refit, and
# would cost each of them a download and a third more time a step.


def teacher_of(job: Job, rung: str) -> str:
    """Name the four-bit rung that can teach a rung. Empty if it takes no teacher."""
    precision = parse_rung(rung)
    return str(at_four_bits(precision)) if needs_training(precision) and can_refit(job.network) else ""


def untried_teacher(session: JobSession, job: Job, rung: str) -> Model | None:
    """Return the trained four-bit version that a rung is due to be fitted to, if there is one."""
    if not (name := teacher_of(job, rung)):
        return None
    released = versions.released(session)
    own = released.get(rung)
    teacher = released.get(name)
    if own is None or teacher is None or not teacher.trained_in or teacher.trained_in[-1] in own.trained_in:
        return None
    if ladder.is_withdrawn(session, teacher) or ladder.is_withdrawn(session, own):
        return None
    training = fine_tuning.under_way(session)
    if training is not None and terms_of(training).rung == own.rung:
        return None
    made = stored_rounds.last_making(session, own.rung)
    return teacher if made is not None and terms_of(made).scored != teacher.backbone else None


def make_from_teacher(context: JobContext, number: int, rung: str) -> None:
    """Make a rung's candidate from the weights that were fitted to its teacher.

    Raises:
        BlobError, ModelError, ExportError: they are damaged, or differ from their reference.
    """
    with context.store.reading() as session:
        teacher = untried_teacher(session, context.job, rung)
        if teacher is None:  # it has just been withdrawn
            return
        digest = backbone.quantized(session, teacher.backbone)[rung]
    named = context.job.rung_name
    note = f"{named(rung)} was refitted to the fine-tuned {named(teacher.rung)}"
    _make_from_trained(context, number, rung, digest, teacher, note)


def is_derived(session: JobSession, row: Model) -> bool:
    """Whether a version has the weights that were fitted to its trained teacher, with no training of its own."""
    return (
        bool(row.trained_in) and needs_training(parse_rung(row.rung)) and not fine_tuning.own_last_round(session, row)
    )


def awaits_training(session: JobSession, rung: str) -> bool:
    """Whether an untrained rung can expect much from fine-tuning: it has few bits, and no attempt has failed."""
    if not needs_training(parse_rung(rung)):
        return False
    outcomes = {terms_of(last).outcome for last in fine_tuning.last_rounds(session, rung, 1) if not last.is_withdrawn}
    return outcomes.isdisjoint({Outcome.WORSE, Outcome.RUINED})


def discard_old_rounding(session: JobSession, rung: str) -> bool:
    """If an earlier release has made a rung, delete its untrained weights, and return True. It is then fitted again."""
    if not _is_of_earlier_release(session, rung):
        return False
    stored_models.delete_quantized(session, backbone.origin(session).backbone, rung)
    return True


def is_discarded(session: JobSession, row: Model) -> bool:
    """Whether a version has untrained weights that `discard_old_rounding` has deleted."""
    if row.trained or not _is_of_earlier_release(session, row.rung):
        return False
    pretrained = backbone.quantized(session, backbone.origin(session).backbone)
    return pretrained.get(row.rung) != backbone.integers_of(session, row)


def _is_of_earlier_release(session: JobSession, rung: str) -> bool:
    return needs_training(parse_rung(rung)) and stored_rounds.last_making(session, rung) is None


# --- the network that a job is moving to is the top rung's candidate (`aggregator.rounds.new_features`) ---


def origin_for(session: JobSession, rung: str) -> Model:
    """Return the pretrained network that a rung is made from. Withdrawn layers are replaced before a move goes on."""
    next_origin = backbone.next_origin(session) if rung == TOP_RUNG else None
    if next_origin is None or ladder.is_withdrawn(session, versions.current(session)):
        return backbone.origin(session)
    return next_origin


def of_next_network(session: JobSession) -> Model | None:
    move = entries.NEXT_NETWORK.get(session)
    if move is None:
        return None
    return next((row for row in versions.candidates(session) if row.backbone == move.backbone), None)


def complete_move(session: JobSession, context: JobContext, version: int) -> None:
    """Make the next network the job's own, from this version on."""
    move = entries.NEXT_NETWORK.get(session)
    assert move is not None
    origin = stored_models.newest_without_classes(session, move.backbone)
    assert origin is not None, "its candidate began with one"
    stages.retire(session)
    stages.release_as_origin(origin)
    credit.note_move(session, version)
    credit.store(session, context.name, move.credit, move.origin)
    entries.NEXT_NETWORK.delete(session)
    ratings.set_baseline(session, version)
    session.flush()


@contextmanager
def with_new_settings(context: JobContext) -> Iterator[None]:
    """Give a job the network and rungs that it is moving to. It gets the old ones back if the block fails."""
    old = context.job, context.move
    context.job = context.configured_job
    context.move = context.chosen_for = None
    try:
        yield
    except BaseException:
        context.job, context.move = old
        raise
    ratings.record_settings(context)
