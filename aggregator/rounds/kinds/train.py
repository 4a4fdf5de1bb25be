"""Rounds in which devices train a whole model, or its classifier alone, and their updates are merged.

J. Nguyen, K. Malik, H. Zhan, A. Yousefpour, M. Rabbat, M. Malek, D. Huba, "Federated Learning with Buffered
Asynchronous Aggregation", AISTATS 2022, arXiv 2106.06639 (FedBuff). With `max_staleness`, a late update is merged with
the next round's. With `buffer` K a round ends as soon as it has K updates, including late ones, and devices that are
still training are not asked again, so no device waits for another.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from typing import Any, Final

from sqlalchemy import ColumnElement, false, select

from bitfleet.aggregator import background
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs import privacy
from bitfleet.aggregator.jobs.job import SETTLE, Job, usable_recipe
from bitfleet.aggregator.jobs.privacy import Noise
from bitfleet.aggregator.merge import MergeError, optimizers
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.robust import Entry
from bitfleet.aggregator.merge.rules import Merging
from bitfleet.aggregator.models import base_models, exports, versions
from bitfleet.aggregator.planner import capabilities
from bitfleet.aggregator.planner.accuracy import Drop
from bitfleet.aggregator.planner.bits.policy import Downlink
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import gate
from bitfleet.aggregator.rounds.kinds import weights
from bitfleet.aggregator.rounds.kinds.base import Checked, Collect, MainKind, Sum, Tally
from bitfleet.aggregator.rounds.kinds.weights import WeightKind, WeightSum, base_of
from bitfleet.aggregator.rounds.merging import VoteCounts, announced_steps, with_derived_profiles
from bitfleet.aggregator.rounds.moves import ACCEPTING, releasing
from bitfleet.aggregator.scheduler import decisions, tasks
from bitfleet.aggregator.scheduler.tasks import (
    Coding,
    Work,
    at_work,
    mark_missed,
    mean_loss,
    seed_of,
    terms_of,
    trains_everything,
)
from bitfleet.aggregator.scheduler.view import Due, FleetView, Part, Rejection, Step
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import (
    CALIBRATION,
    Device,
    LeafSum,
    Model,
    Round,
    RoundCode,
    RoundState,
    Task,
    Update,
)
from bitfleet.aggregator.transport.leaves.messages import ModelFile, RoundTerms
from bitfleet.protocol.codec.payload import fp32_bytes
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.method import STORED, Method
from bitfleet.protocol.model.precision import Precision, join, parse_several
from bitfleet.protocol.privacy import masked_payloads, votes
from bitfleet.protocol.privacy.masks import Lanes, MaskedSum, lane_bits
from bitfleet.protocol.wire.messages import Manifest, Offer


class Train(WeightKind, MainKind):
    """The main kind of a job that trains its classifier."""

    name = RoundCode.TRAIN
    uploads_take_turns = False
    has_accuracy = True
    sent = "what they learned"
    carries_over = trains_classifier = True

    def settings(self, job: Job) -> frozenset[str]:  # noqa: ARG002
        return weights.SETTINGS.union(
            {"learning_rate_decay", "learning_rate_schedule", "calibrate_first", "recipes", "epoch_choices"},
            {"rounds_per_day", "quorum", "deadline_factor", "max_staleness", "buffer", "export_every", "gate"},
        )

    def due(self, view: FleetView) -> Iterator[Due]:
        job = view.context.job
        if self._has_turn(job, view.number):
            busy = at_work(view.session, job, view.number)
            invited = [device for device in view.select(view.ready) if device.id not in busy]
            if len(invited) + len(busy) + sum(view.leaves.values()) >= job.least:
                yield Step(self.name, versions.current(view.session), invited, view.leaves)

    def _has_turn(self, job: Job, number: int) -> bool:
        return not job.calibrates(number)

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:
        return RoundTerms(_learning_rate(context, number), list(_codec_steps(context, step.model)), dict(step.leaves))

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:
        """Choose the codecs. Devices that train only the classifier are ignored: they send very little."""
        job = context.job
        number = current.number
        weights.require_merge_rule(job)
        if job.rates != FIXED:
            whole = [device for device in step.devices if capabilities.trains_everything(job, device)]
            names = max((_profiles_of(job, number, device, step.model) for device in whole), key=len, default="")
            current.coding = weights.decide_rates(context, number, context.models.read(step.model.digest), whole, names)

    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:
        job = context.job
        number = current.number
        master = context.models.read(base.digest)
        coding = Coding.of(job, number, current.coding)
        steps = tuple(terms_of(current).steps)
        profiles = {row: _profiles_of(job, number, row, base) for row in rows if trains_everything(job, row)}
        sharing = Counter(profiles.values())
        work = dict[Device, Work]()
        bases = {
            names: base_models.make(context, number, names, base.digest, seed_of(job, number, names), coding.downlink)
            for names in sorted(sharing)
        }

        def fields(row: Device, names: str, **more: Any) -> dict[str, Any]:
            is_fresh = job.calibrates_steps(number, base.precisions, parse_several(names))
            epochs = job.epochs_for(number, row.choice.epochs)
            return {"epochs": epochs, "calibrate_steps": is_fresh, **self._fields(current), **more}

        for row, names in profiles.items():
            own = fields(row, names, codec_steps=steps)
            work[row] = Work(names, bases[names], coding.recipe(row), sharing[names] > 1, own)
        if light := [row for row in rows if row not in profiles]:
            head = tasks.classifier_base(context, master)
            recipe = job.recipe if job.private else tasks.CLASSIFIER_RECIPE
            with context.store.reading() as session:
                files = tasks.feature_files(session)
            for row in light:
                own = fields(row, row.precision, features=files[row.precision])
                work[row] = Work(row.precision, head, recipe, fields=own)
        return {row: work[row] for row in rows}

    def _fields(self, current: Round) -> dict[str, Any]:  # noqa: ARG002
        """Return more fields for every offer."""
        return {}

    def why_unable(self, job: Job, device: Device) -> str:
        """Training only the classifier needs no codec, but the features of the installed model."""
        if not capabilities.trains_everything(job, device):
            return "" if device.pinned_version is None else "it is pinned, and could train only on the newest version"
        codecs = set(device.info.codecs)
        recipes = (Recipe.parse(usable_recipe(recipe, codecs)) for recipe in job.all_recipes)
        of_recipe = min((recipe.stages - codecs for recipe in recipes), key=len)
        if Method.parse(job.method).stored and STORED not in codecs:
            return f"its agent does not know the job's method {job.method}"
        if lacking := of_recipe or Downlink.parse(job.downlink).stages - codecs:
            unknown = f"recipe {job.recipe}" if of_recipe else f"downlink {job.downlink}"
            return f"its agent does not know {unknown}: its codecs lack {' and '.join(sorted(lacking))}"
        return ""

    def outdated(self, context: JobContext, current: Round) -> str:
        """Leaves and substitutes would get their work from the new settings."""
        is_open = current.state is RoundState.STARVED or (
            terms_of(current).leaves and current.state in ACCEPTING | {RoundState.PLANNED}
        )
        has_changed = is_open and not self._has_turn(context.job, current.number)
        return "the settings for calibration changed during the round" if has_changed else ""

    def still_counts(self, session: JobSession, job: Job, over: Round) -> bool:
        if over.state is RoundState.ABORTED or not (self.carries_over and job.max_staleness):
            return False
        return versions.current(session).version - over.base_version <= job.max_staleness

    def late(self, job: Job, current: Round) -> ColumnElement[bool]:
        if not (self.carries_over and job.max_staleness):
            return false()
        is_recent = Round.base_version >= current.base_version - job.max_staleness
        return Update.round.in_(select(Round.number).where(is_recent, Round.state != RoundState.ABORTED))

    def verdict(self, view: FleetView, current: Round, tally: Tally) -> RoundState | Rejection | None:
        job = view.context.job
        least = current.votes.get("least", 1)
        extended = current.state is RoundState.EXTENDED
        enough = tally.ready >= max(least, job.quorum_of(tally.offered))
        if not (tally.open or tally.at_work):
            return RoundState.MERGING if enough or (tally.ready >= least and not tally.gone) else RoundState.STARVED
        has_all = least <= tally.ready and 0 < (job.buffer or job.per_round) <= tally.ready and not tally.open_leaves
        if has_all or (enough and (extended or tally.time_is_up)):
            return RoundState.MERGING
        if not tally.time_is_up:
            return None
        return RoundState.STARVED if extended else RoundState.EXTENDED

    def new_sum(self, context: JobContext, current: Round) -> Sum:
        return WeightSum(context, current, base_of(context, current))

    def finish(self, context: JobContext, current: Round, collect: Collect) -> Rejection | None:
        """If devices report that the base is worse than its predecessor, roll back instead."""
        if (worse := gate.voted_down(context, current)) is not None:
            return Rejection(worse.why, back_to=worse.better)

        def merge() -> tuple[WeightSum, GlobalModel, Drop | None]:
            collect(total := WeightSum(context, current, base_of(context, current)))
            return total, *_without_harm(total, total.model(), collect)

        if Merging.parse(context.job.merge).is_plugin or gate.uses_hold_out(context):  # either may take any time
            total, merged, harm = background.result_of(context, background.Lane.WEIGHTS, current.number, merge)
        else:
            total, merged, harm = merge()
        weights.propose(context, total, *weights.stepped(context, current, total.base, merged), harm)
        return None

    def commit(self, context: JobContext, current: Round, base: Model) -> Rejection | None:  # noqa: ARG002
        """Export the candidate if it is its turn, and offer it to devices unless the gate holds it back."""
        made, choices, to_run = _next_version(context, current)
        chosen = {each.precision for _, each in choices if each.precision}
        kept = exports.for_release(context, made, chosen) if to_run == made.version else []
        if (drop := gate.lost_on_hold_out(context, current, kept)) is not None:
            return Rejection(gate.note(context, drop), drop, ending=Ending.HELD_BACK)
        _release(context, made, kept, choices, to_run)
        return None

    def adopt(self, context: JobContext, current: Round, base: Model, files: Sequence[ModelFile]) -> None:  # noqa: ARG002
        """A version that the root has exported, or restored, is released immediately."""
        made, choices, to_run = _next_version(context, current)
        _release(context, made, files, choices, made.version if files else to_run)

    def pause_s(self, job: Job, *, was_harmful: bool) -> float:
        """A calibrating job goes on after the gate has found harm: several rounds pass before the next evaluation."""
        return 0.0 if was_harmful and job.calibrate_every else job.extension_s


TRAIN: Final = Train()


def _profiles_of(job: Job, number: int, device: Device, model: Model) -> str:
    """Return the precisions for which a device sends profiles in round `number`, formatted for the offer."""
    return join(job.precisions_for(number, Precision.parse(device.precision), model.precisions))


def _learning_rate(context: JobContext, number: int) -> float:
    """Return a round's learning rate. An endless job derives it from the training loss of earlier rounds."""
    job = context.job
    looked_at = 2 * optimizers.LOSS_WINDOW
    if job.rounds or job.learning_rate_schedule != SETTLE:
        return job.learning_rate_for(number)
    with context.store.reading() as session:
        trained = select(Update.round).where(Update.accepted).union(select(LeafSum.round)).subquery()
        numbers = select(Round).where(Round.number.in_(select(trained)), Round.number < number)
        recent = session.scalars(numbers.order_by(Round.number.desc()).limit(2 * looked_at))
        rows = [earlier for earlier in recent if not earlier.calibrates][:looked_at]
        last = terms_of(rows[0]).learning_rate if rows else 0.0
        rounds = [row.number for row in rows]
        return job.learning_rate_for(number, last, [mean_loss(session, earlier) for earlier in reversed(rounds)])


def _next_version(context: JobContext, current: Round) -> tuple[Model, decisions.Choices, int]:
    """Return a round's version, the devices' precisions with it, and the version that they should run."""
    job = context.job
    made = Model(version=current.number, digest=current.candidate, rung=TOP_RUNG, backbone="")
    made.precisions = sorted(context.models.read(made.digest).profiles)
    with context.store.reading() as session:
        choices = decisions.choose_all(session, job, made.precisions, over=made.version == job.last_round)
        return made, choices, versions.release_rule(job).to_run(session, made.version, made.precisions)


def _release(
    context: JobContext, made: Model, files: Sequence[ModelFile], choices: decisions.Choices, to_run: int
) -> None:
    job = context.job
    number = made.version
    with releasing(context, made, files) as session:
        too_old = select(Round.number).where(Round.base_version < number - job.max_staleness)
        mark_missed(session, Task.round.in_(too_old) if job.buffer else Task.round == number)
        session.add_all(decisions.apply(choices))  # they were read outside of this transaction
        session.flush()
        exports.offer_to_members(session, context, to_run, round=number)


def _codec_steps(context: JobContext, model: Model) -> tuple[float, ...]:
    """Return the steps to announce, if the recipe needs them. There are none for the first round."""
    takes_steps = Recipe.parse(context.job.recipe).takes_steps and context.job.private is None
    if not takes_steps or not model.version:
        return ()
    with context.store.reading() as session:
        before = session.scalar(select(Model).where(Model.version < model.version).order_by(Model.version.desc()))
    return (
        () if before is None else announced_steps(context.models.read(before.digest), context.models.read(model.digest))
    )


def _without_harm(total: WeightSum, merged: GlobalModel, collect: Collect) -> tuple[GlobalModel, Drop | None]:
    """Merge again without the outliers, and use that model if it is much more accurate."""
    context = total.context
    current = total.current
    doubts = total.doubts
    tasks = gate.most_suspect(doubts)
    if not tasks or not gate.uses_hold_out(context):
        return merged, None
    with_them = gate.rate(context, merged, current.number)
    if with_them is None or not (gate.FAR_LARGER in doubts.values() or gate.lost(context, [with_them])):
        return merged, None
    try:
        collect(others := WeightSum(context, current, total.base, without=set(tasks)))
        model = others.model()
    except MergeError:  # too few are left for the merge rule
        return merged, None
    without_them = gate.rate(context, model, current.number)
    if without_them is None or not Drop(without_them, with_them).exceeds(context.job.gate_points):
        return merged, None
    total.reach = others.reach
    return model, Drop(
        without_them, with_them, tuple(sorted({each.device for each in total.parts if each.task in tasks}))
    )


# --- rounds in which devices measure the moments and steps of the merged model, without training it ---


class Calibrate(Train):
    """A measurement describes one version, so it never counts in a later round."""

    name = RoundCode.CALIBRATE
    carries_over = False

    def settings(self, job: Job) -> frozenset[str]:  # noqa: ARG002
        return frozenset({"calibrate_every", "calibrate_last"})

    def _has_turn(self, job: Job, number: int) -> bool:
        return job.calibrates(number)

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:
        return replace(super().terms(context, number, step), calibrates=True)

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:  # noqa: ARG002
        current.note = CALIBRATION


CALIBRATE: Final = Calibrate()


# --- rounds of a private job, in which devices send one noisy bit for each weight (`protocol.privacy.votes`) ---


class Votes(Sum):
    """How many devices voted 1 for each weight."""

    def __init__(self, context: JobContext, current: Round) -> None:
        super().__init__(context, current)
        self.votes = VoteCounts(context.job, _noise(current))

    def add(self, update: Part) -> None:
        self.votes.add(Entry(update.task, update.digest, update.samples), self.read)

    def lanes_in(self, device: str, payload: bytes) -> memoryview:  # noqa: ARG002
        return masked_payloads.read_masked_votes(payload, self.current.masks["lane_bits"])[1]

    def add_unmasked(self, total: MaskedSum, count: int) -> None:
        self.votes.counts.add_counts(total.counts(), count)


class Vote(Train):
    """Each round spends a part of the job's privacy budget."""

    name = RoundCode.VOTE

    def settings(self, job: Job) -> frozenset[str]:
        return super().settings(job) - {"norm_limit"}

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:  # noqa: ARG002
        with context.store.reading() as session:
            noise = privacy.require_budget(session, context.job, current.number)
        current.votes = asdict(noise) if noise else {}

    def _fields(self, current: Round) -> dict[str, Any]:
        return {"clip": _noise(current).clip, "vote_step": _noise(current).step}

    def lanes(self, session: JobSession, job: Job, count: int) -> Lanes | None:  # noqa: ARG002
        return Lanes(privacy.values_of(job), lane_bits(count)) if job.helpers else None

    def why_unable(self, job: Job, device: Device) -> str:
        if votes.CAPABILITY not in device.info.codecs:
            return "its agent cannot vote, which the job's `private` needs"
        return super().why_unable(job, device)

    def check(self, context: JobContext, offer: Offer, manifest: Manifest, data: bytes) -> Checked:  # noqa: ARG002
        header = weights.checked_header(offer, data)
        if offer.helpers:
            masked_payloads.read_masked_votes(data, offer.lane_bits)
        else:
            votes.read(data)
        return Checked(fp32_bytes(header))

    def new_sum(self, context: JobContext, current: Round) -> Votes:
        return Votes(context, current)

    def finish(self, context: JobContext, current: Round, collect: Collect) -> None:
        collect(total := self.new_sum(context, current))
        base = weights.base_of(context, current)
        model, memory = weights.stepped(context, current, base, total.votes.applied_to(base))
        if not context.job.trains_classifier_alone:
            model = with_derived_profiles(model, context.job.precisions)
        weights.propose(context, total, model, memory)


VOTE: Final = Vote()


def _noise(current: Round) -> Noise:
    noise = Noise.stored(current.votes)
    assert noise is not None, "`prepare` stores it"
    return noise
