"""A rung's run of fine-tuning: its schedule, the models that it starts from, and its pauses."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import sqrt
from typing import Final

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge.global_model import GlobalModel, profile_specs, shared_specs
from bitfleet.aggregator.models import backbone, base_models, classes, versions
from bitfleet.aggregator.models.backbone import trainable
from bitfleet.aggregator.models.base_models import BaseModel
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.planner.runs import Run, RunKind, Schedule
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler import balance, ladder
from bitfleet.aggregator.scheduler.tasks import cancel, offer_of, post_offer, seed_of, terms_of, was_put_off
from bitfleet.aggregator.scheduler.view import Rejection
from bitfleet.aggregator.storage import stored_devices, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OpenTask
from bitfleet.aggregator.storage.tables import FINISHED, Device, Model, Round, RoundCode, RoundState, Task
from bitfleet.aggregator.transport.leaves.messages import RoundTerms, TrainingProgress
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import held_out
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.classifier.ridge import SHARPNESS
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.initial import derive_profile
from bitfleet.protocol.model.precision import Float32, Precision
from bitfleet.protocol.model.rungs import Resized, parse_rung, precision_of
from bitfleet.protocol.wire.messages import MAX_CLASSES, Status
from bitfleet.protocol.wire.schema import pack

# --- a round's place in its run, which its terms keep ---


def with_schedule(terms: RoundTerms, place: Schedule) -> RoundTerms:
    return replace(
        terms,
        rounds=place.rounds,
        rounds_done=place.done,
        rate_share=place.run.rate_share,
        round_passes=place.round_passes,
        run=place.run.kind.value,
        length=place.run.length,
        goes_on=place.run.plans_second,
    )


def schedule_of(row: Round) -> Schedule:
    """Return a training round's schedule."""
    terms = terms_of(row)
    run = Run(RunKind(terms.run), terms.rate_share, terms.goes_on)
    return Schedule(run, terms.rounds, terms.rounds_done, terms.round_passes)


def next_schedule(session: JobSession, base: Model) -> Schedule:
    """Return the schedule of the next round for a version that is in training."""
    before = schedule_of(session.get_one(Round, base.version))
    return replace(before, done=before.done + 1)


def last_rounds(session: JobSession, rung: str, count: int) -> list[Round]:
    """List a rung's newest rounds of training that were merged or have diverged, newest first."""
    after = backbone.first_version(session)
    in_use = versions.released(session).get(rung)
    if in_use is not None and in_use.trained_in:  # it may have returned with its pictures
        after = min(after, min(in_use.trained_in) - 1)
    return stored_rounds.decided_tuning(session, rung, after, count)


def began_at(session: JobSession, row: Round) -> float:
    """A round of training may continue one that was paused."""
    return (session.get(Round, terms_of(row).first_round) or row).opened_at


def own_last_round(session: JobSession, row: Model) -> Round | None:
    """Return the last round that trained a version, unless its layers come from another rung."""
    last = session.get(Round, row.trained_in[-1]) if row.trained_in else None
    return last if last is not None and terms_of(last).rung == row.rung else None


# --- the model with which a run begins: a backbone, under classifiers that stay fixed ---
# Rungs that share a training each have their own classifier, since their features differ too much for a common one.
# The last layer then has the outputs of one rung after another.

LOGIT_SCALE: Final = 3.0
"""Times √classes, this scale of the classifier's scores gives probabilities that match its accuracy."""


def sharing_versions(context: JobContext, top: Model) -> dict[str, Model]:
    """Return the rungs that train together with the top rung, each with the version whose classifier it uses.

    A rung that differs from the top only in its weights' bits needs no version of its own.
    """
    with context.store.reading() as session:
        released = versions.released(session)
        wanted = ladder.in_demand(session, context)
    labels = _labels(context, top)
    found = dict[str, Model]()
    for precision in context.job.sharing_rungs[: MAX_CLASSES // _outputs(context, top)]:
        rung = str(precision)
        own = released.get(rung)
        if rung in wanted and own is not None and own.held_out and _labels(context, own) == labels:
            found[rung] = own
        elif not isinstance(precision, Resized) and precision.activation_bits == TOP.activation_bits:
            found[rung] = top
    return found


def start_model(context: JobContext, row: Model, rungs: Mapping[str, Model], *, centres: bool = False) -> GlobalModel:
    """Return the model with which the training of a released version begins.

    `rungs` is empty, or from `sharing_versions`.
    """
    rungs = rungs or {row.rung: row}
    with context.store.reading() as session:
        integers = backbone.integers_of(session, row)
    outputs = _outputs(context, row)
    heads = [_classifier(context, each) for each in rungs.values()]
    labels_K = np.concatenate([at * outputs + labels_K for at, (labels_K, _) in enumerate(heads)])
    layer_KJ = np.concatenate([layer_KJ for _, layer_KJ in heads])
    model = backbone.with_classifier(context.models.read(integers), labels_K, layer_KJ, len(heads) * outputs)
    if not row.trained or (centres and len(rungs) == 1):  # rungs that share weights need their places within levels
        model = _trainable(model, backbone.precision_at(row), centres=centres)
    trained = {str(precision_of(parse_rung(each))) for each in rungs}  # other profiles would not follow the weights
    model = replace(model, profiles={name: each for name, each in model.profiles.items() if name in trained})
    for each, own in rungs.items():
        model = with_precision(context, model, precision_of(parse_rung(each)), own)
    return model


def with_precision(context: JobContext, model: GlobalModel, precision: Precision, like: Model) -> GlobalModel:
    """Give the top rung's model a profile for another precision, with the activation steps of the version `like`."""
    if str(precision) in model.profiles:
        return model
    with context.store.reading() as session:
        digest = backbone.integers_of(session, like)
    own = context.models.read(digest).profiles[str(backbone.precision_at(like))]
    steps = {name: values for name, values in own.items() if name.endswith(f".{Role.ACTIVATION_LOG_STEP}")}
    profile = derive_profile(model.network, precision, model.shared, model.profiles[str(TOP)] | steps)
    return replace(model, profiles={**model.profiles, str(precision): profile})


def _trainable(model: GlobalModel, precision: Precision, *, centres: bool) -> GlobalModel:
    network = model.network
    tensors = trainable(network, precision, model.tensors(precision), centres=centres)
    shared = {spec.name: tensors[spec.name] for spec in shared_specs(network)}
    profile = {spec.name: tensors[spec.name] for spec in profile_specs(network, precision)}
    return GlobalModel(network.spec, shared, {str(precision): profile})


def _classifier(context: JobContext, row: Model) -> tuple[Int64, Float32]:
    """Return the labels and weights of a version's classifier without the pictures that training holds back."""
    with context.store.reading() as session:
        same = classes.joined(session)
    classifiers = held_out.decode(context.fleet.blobs.get(row.held_out))
    labels = classifiers.labels_K.tolist()
    layer_KJ = classifiers.for_training() * (LOGIT_SCALE * sqrt(len(labels)) / SHARPNESS)
    aliases = {at: labels.index(to) for at, to in same.items() if to in labels}  # devices label with either name
    return np.array([*labels, *aliases]), np.concatenate([layer_KJ, layer_KJ[[*aliases.values()]]])


def _labels(context: JobContext, row: Model) -> Sequence[int]:
    return list(_classifier(context, row)[0].tolist())


def _outputs(context: JobContext, row: Model) -> int:
    return max(_labels(context, row)) + 1


# --- the base model of a round; one chain of steps lasts the whole run, even across pauses ---

FIRST_STEP_RECIPE: Final = Recipe.parse("ef+uniform:8")
"""Rounded to nearest and without an entropy coder, the first step follows from the rung's file by a weight patch."""


def base_model(context: JobContext, current: Round, base: Model, names: str, downlink: Downlink) -> BaseModel:
    """Devices keep only the base of their last round, so only the job's newest chain can go on.

    Another method begins a new chain, since an agent without `centres` cannot follow steps of centres.
    """
    terms = terms_of(current)
    with context.store.reading() as session:
        newest = stored_rounds.newest_base_step(session)
        sent_in = session.get(Round, newest.round) if newest and newest.precision == names else None
        if sent_in is not None and terms_of(sent_in).method != terms.method:
            sent_in = None
        trained_in = None if base.released else session.get(Round, base.version)
        is_repeated = (
            sent_in is not None and sent_in.number != current.number and terms_of(sent_in).start == terms.start
        )
        if newest and is_repeated and downlink.by_steps and context.fleet.blobs.is_intact(newest.state):
            return base_models.stored(session, newest, is_new=False)
    has_same_start = (
        sent_in is not None and trained_in is not None and terms_of(sent_in).start == terms_of(trained_in).start
    )
    seed = seed_of(context.job, current.number, names)
    trained = networks.parse(terms.update_architecture)
    return base_models.make(
        context,
        current.number,
        names,
        terms.start,
        seed,
        downlink,
        anew=not has_same_start,
        whole=FIRST_STEP_RECIPE,
        trained=trained,
    )


# --- pauses: a step of fine-tuning outlasts the round that began it ---
# When other work is due, the open round ends as paused, and its devices go on training. A later round with the same
# `first_round` merges their updates, or asks other devices if they have all gone away.


def newest_tuning(session: JobSession) -> Round | None:
    return next(iter(stored_rounds.newest_tuning(session, 1)), None)


@once_per_reading
def under_way(session: JobSession) -> Round | None:
    """Return the training round that is open or paused, unless its result would be of no use."""
    row = newest_tuning(session)
    if row is None or (row.state in FINISHED and row.ending != Ending.PAUSED):
        return None
    return row if is_of_use(session, row) else None


def held_s(context: JobContext, row: Round | None) -> float:
    """Return how much longer training waits, because an operator has aborted this round."""
    if row is None or row.state is not RoundState.ABORTED or row.deadline_at <= (row.closed_at or 0.0):
        return 0.0
    now = context.fleet.clock()
    return row.deadline_at - now if now < row.deadline_at <= now + context.job.extension_s else 0.0


def must_stop(session: JobSession, context: JobContext, row: Round) -> bool:
    """Whether a round's devices stop: it was aborted, nobody needs its rung, or the fleet's energy is used up."""
    if held_s(context, row) or not balance.fleet_left_j(session, context):
        return True
    return not _is_wanted(session, context, row)


def _is_wanted(session: JobSession, context: JobContext, row: Round) -> bool:
    return terms_of(row).rung in ladder.to_train(session, context)


def is_of_use(session: JobSession, row: Round) -> bool:
    """Whether a training round still starts from the rung's newest layers, and none of them is withdrawn."""
    base = session.get_one(Model, row.base_version)
    withdrawn = stored_rounds.withdrawn_tuning(session)
    if not withdrawn.isdisjoint([row.number, terms_of(row).first_round, *base.trained_in]):
        return False
    if not base.released:
        return base.on_trial
    in_use = versions.released(session).get(base.rung)
    has_candidate = any(candidate.rung == base.rung for candidate in versions.candidates(session))
    return in_use is not None and in_use.backbone == base.backbone and not has_candidate


def accepting_rounds(session: JobSession) -> set[int]:
    """Return the training rounds whose updates can still be merged."""
    current = under_way(session)
    if current is None or current.state in {RoundState.MERGING, RoundState.VALIDATING, RoundState.COMMITTED}:
        return set()
    return set(stored_rounds.with_pauses(session, current))


def own_progress(session: JobSession, context: JobContext, row: Round) -> TrainingProgress:
    """Count this aggregator's devices in a round of training, and the updates that leaves have submitted for it.

    A device that has just gone offline still counts as working, so that a restart does not waste its training.
    """
    rounds = stored_rounds.with_pauses(session, row)
    training = stored_tasks.owing_devices(session, rounds)
    working = sum(_is_working(context, name, status) for name, status, _ in training)
    return TrainingProgress(
        first_round=terms_of(row).first_round,
        updates=stored_tasks.count_unmerged(session, rounds),
        working=working,
        away=len(training) - working,
        can_pause=bool(terms_of(row).first_round) and all(in_background for _, _, in_background in training),
        was_put_off=not working and was_put_off(session, rounds),
    )


def _is_working(context: JobContext, device: str, status: str) -> bool:
    if status == Status.OFFLINE.value:
        return context.fleet.presence.grace_left_s(device) > 0
    return status == Status.ONLINE.value


def progress_at_leaves(context: JobContext, row: Round) -> dict[str, TrainingProgress]:
    """Return what the online leaves report of a round of training."""
    ladders = context.leaf_ladders()
    first = terms_of(row).first_round
    return {name: each.training for name, each in ladders.items() if first and each.training.first_round == first}


def fleet_progress(session: JobSession, context: JobContext, row: Round) -> TrainingProgress:
    """Add up `own_progress` and `progress_at_leaves`.

    A leaf that has yet to submit or report anything counts as away.
    """
    reports = progress_at_leaves(context, row)
    answered = {submitted.leaf for submitted in stored_tasks.leaf_sums(session, (row.number,))}
    silent = terms_of(row).leaves.keys() - reports.keys() - answered
    is_heard = not any(map(context.fleet.peers.is_there, silent))
    parts = [own_progress(session, context, row), *reports.values()]
    return TrainingProgress(
        first_round=terms_of(row).first_round,
        updates=sum(each.updates for each in parts),
        working=sum(each.working for each in parts),
        away=sum(each.away for each in parts) + len(silent),
        can_pause=is_heard and all(each.can_pause for each in parts),
        was_put_off=any(each.was_put_off for each in parts),
    )


def offer_again(session: JobSession, context: JobContext, device: Device) -> None:
    """Repeat a paused round's offer to a device that has reconnected."""
    tasks = [task for task in stored_tasks.open_tasks(session, device.id) if task.ending == Ending.PAUSED]
    current = under_way(session) if tasks else None
    wanted = stored_rounds.with_pauses(session, current) if current else ()
    for task in tasks:
        if task.round in wanted:
            post_offer(session, context, session.get_one(Task, task.id), context.job.deadline_s, awaited=False)


def end_energy_pauses(context: JobContext, row: Round) -> None:
    """Once a round has an update, ask the devices that are saving up energy for it to send what they have."""
    with context.store.reading() as session:
        rounds = stored_rounds.with_pauses(session, row)
        tasks = [task.id for task in stored_tasks.saving_energy(session, rounds) if not offer_of(task).may_wait]
        if not (tasks and stored_tasks.count_unmerged(session, rounds)):
            return
    with context.store.transaction() as session:
        for task in (session.get_one(Task, each) for each in tasks):
            task.offer = pack(replace(offer_of(task), may_wait=True))
            left_s = task.offered_at + context.job.deadline_s - context.fleet.clock()
            post_offer(session, context, task, max(left_s, 1.0), awaited=False)


def settle(context: JobContext) -> None:
    """Between rounds, cancel unwanted tasks, and end a paused round that has nothing."""
    if current := cancel_unwanted(context):
        _end_if_empty(context, current)


def cancel_unwanted(context: JobContext) -> Round | None:
    """Cancel training that is overdue or no longer needed. Return the round that is still under way."""
    with context.store.reading() as session:
        current = under_way(session)
        wanted = stored_rounds.with_pauses(session, current) if current else ()
        tuning = (task for task in stored_tasks.open_tasks(session) if task.kind == RoundCode.TUNE)
        tasks = [task.id for task in tuning if task.round not in wanted or _is_overdue(session, context, task)]
        unwanted_rounds = stored_tasks.tuning_with_leaf_sums(session).difference(wanted)
    if tasks or unwanted_rounds:
        with context.store.transaction() as session:
            cancel(session, context.fleet, Task.id.in_(tasks))
            stored_tasks.discard_leaf_sums(session, unwanted_rounds)
    if current is not None:
        end_energy_pauses(context, current)
    return current


def _is_overdue(session: JobSession, context: JobContext, task: OpenTask) -> bool:
    is_old = task.offered_at < context.fleet.clock() - context.job.deadline_s
    return is_old and task.device in session.once(stored_devices.online_members)


def _end_if_empty(context: JobContext, paused: Round) -> None:
    with context.store.reading() as session:
        found = fleet_progress(session, context, paused)
        is_wanted = _is_wanted(session, context, paused)
    if found.updates or found.working:
        return
    if not is_wanted:  # it would keep other rungs from training until its devices are back
        rung = context.job.rung_name(terms_of(paused).rung)
        end_paused(context, paused, Ending.SUPERSEDED, f"no device needed {rung} any more")
    elif not found.away:
        why = without_updates(found)
        end_paused(context, paused, why.ending, why.note)


def without_updates(found: TrainingProgress) -> Rejection:
    """Say why a round of training ends with nothing to merge."""
    if found.was_put_off:
        return Rejection("fine-tuning was stopped to save energy", ending=Ending.SUPERSEDED)
    return Rejection("no device has sent an update")


def end_paused(context: JobContext, paused: Round, ending: Ending, note: str) -> None:
    """Change why a paused round has ended."""
    with context.store.transaction() as session:
        row = session.get_one(Round, paused.number)
        row.ending = ending
        row.note = note
        row.closed_at = context.fleet.clock()
    context.newest_round = None  # it may be this one
