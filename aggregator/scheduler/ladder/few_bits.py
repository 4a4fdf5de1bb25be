"""Rungs below four bits, which are fitted to a teacher (`export.calibration.refit`).

The first teacher is the pretrained network. Whenever the four-bit rung of the same size has been trained, it teaches a
candidate. That inherits its rounds of training, so it is withdrawn together with them. The teacher's runs take the
place of the rung's own second run.

Devices do not run the teacher. Matching its features on their pictures adds less than two points to the refit, and
would cost each of them a download and a third more time a step.
"""

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.planner.versions.candidates import Outcome
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import candidates
from bitfleet.aggregator.scheduler.ladder.training import paused_training, schedule
from bitfleet.aggregator.scheduler.tasks.planning import terms_of
from bitfleet.aggregator.storage.job_state import stored_models, stored_rounds
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.export.calibration.refit import can_refit
from bitfleet.protocol.model.rungs import at_four_bits, needs_training, parse_rung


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
    training = paused_training.under_way(session)
    if training is not None and terms_of(training).rung == own.rung:
        return None
    made = stored_rounds.last_making(session, own.rung)
    return teacher if made is not None and terms_of(made).scored != teacher.backbone else None


def derive(context: JobContext, number: int, rung: str) -> None:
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
    candidates.make_from_trained(context, number, rung, digest, teacher, note)


def is_derived(session: JobSession, row: Model) -> bool:
    """Whether a version has the weights that were fitted to its trained teacher, with no training of its own."""
    return bool(row.trained_in) and needs_training(parse_rung(row.rung)) and not schedule.own_last_round(session, row)


def awaits_training(session: JobSession, rung: str) -> bool:
    """Whether an untrained rung can expect much from fine-tuning: it has few bits, and no attempt has failed."""
    if not needs_training(parse_rung(rung)):
        return False
    outcomes = {terms_of(last).outcome for last in schedule.last_rounds(session, rung, 1) if not last.is_withdrawn}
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
