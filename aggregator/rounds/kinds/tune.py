"""Rounds that train a rung of a job with a solved classifier, at the rung's own precision and input size.

The classifier stays fixed, which lets devices with different classes train together. It has not seen the labels of the
pictures that training holds back. A training takes several rounds, with a rate that falls along a cosine, and each
makes a candidate (`schedule`). After the last one, the classifier is solved again and the result measured.

With `mqat`, the top rung's training also serves lower rungs, which get its layers afterwards (`shared_layers`).
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import log
from statistics import median_low
from typing import Any, Final

from bitfleet.aggregator import background, classes, draft
from bitfleet.aggregator.budgets import round_bits, sparse_coding, training_cost, training_limit
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.ladder import candidates, few_bits
from bitfleet.aggregator.ladder.flips.decisions import plan_of
from bitfleet.aggregator.ladder.training import (
    paused_training,
    schedule,
    training_base,
    training_start,
    training_team,
    workload,
)
from bitfleet.aggregator.ladder.training.schedule import Schedule
from bitfleet.aggregator.leaves.messages import RoundTerms
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.robust import Merging
from bitfleet.aggregator.merge.trained_part import part_of, with_part
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.policy.reasons import Ending
from bitfleet.aggregator.policy.runs import SECOND_LENGTH, Kind, Result, next_run, rate_factor
from bitfleet.aggregator.rates import FIXED
from bitfleet.aggregator.rates.base import BudgetError
from bitfleet.aggregator.rounds import adaptive_rates, committing
from bitfleet.aggregator.rounds.kinds import weights
from bitfleet.aggregator.rounds.kinds.base import Collect, Tally
from bitfleet.aggregator.rounds.kinds.weights import WeightKind, WeightSum
from bitfleet.aggregator.rounds.steps import announced
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.job_state import stored_devices, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode, RoundState, Update
from bitfleet.aggregator.tasks.planning import Coding, Work, terms_of
from bitfleet.aggregator.tasks.view import FleetView, Rejection, Step
from bitfleet.protocol import networks, plugins
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import join
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.model.trained_weights import trained_network
from bitfleet.protocol.wire.tasks import BACKGROUND, ENDS_EARLY

RATE: Final = 0.15
"""Adam's rate for a `learning_rate` of 1, as a fraction of the weights' range."""
ONE_BIT_FACTOR: Final = 2.5
"""On `RATE`, when all weights of a one-bit rung train. Agents limit what it adds to their higher rate for signs."""
LEAST_GUESSING_LOSS: Final = 1.0
"""Guessing between two classes has a loss of 0.69, which a few wrong labels can reach too."""
_HOPELESS: Final = 2.0
"""A round whose loss is this many times that of guessing does not get a second chance."""


class Tune(WeightKind):
    """A round makes way for other work while its devices go on training (`paused_training`)."""

    name = RoundCode.TUNE
    sent = "fine-tuned layers of {rung}"
    outlasts = True

    def settings(self, job: Job) -> frozenset[str]:
        of_training = weights.SETTINGS | {"training_passes", "passes_per_picture", "required_gain"}
        return frozenset({"training_share"}).union(of_training if job.training_share else ())

    def devices_for(self, view: FleetView, base: Model) -> Sequence[Device]:
        return training_team.trainers(view, base.rung)

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:
        """Also store the model that devices start from."""
        if step.paused is not None:
            return _resumed(context, step, step.paused)
        job = context.job
        row = step.model
        rung = step.rung
        sharing = training_start.sharing(context, row) if row.released and row.is_top else {}
        carrying = _without_poor(context, step)
        with context.store.reading() as session:
            pictures = versions.current(session).fleet_pictures
            known = classes.known(session)
            class_count = len(known.classes) if known else 0
            if row.released:
                run = replace(step.run, plans_second=_plans_second_run(session, context, carrying))
                place = schedule.first(job, run, pictures, _device_count(carrying), len(sharing))
                names = list(sharing) if len(sharing) > 1 else []
                method_before = ""
            else:
                place = schedule.following(session, row)
                before = terms_of(session.get_one(Round, row.version))
                names = before.rungs
                method_before = before.method
                # What arrives during a run gets only its last, small steps, and so counts towards the next run.
                pictures = before.trained_pictures or pictures
                class_count = before.trained_classes or class_count
            centres = training_team.trains_centres(session, context, step, method_before)
        method = training_team.method_of(job, is_shared=bool(names), centres=centres)
        if row.released:
            start = training_start.of(context, row, sharing, centres=centres)
        else:
            start = context.models.read(row.digest)
        factor = rate_factor(_device_count(carrying), parse_rung(rung).weight_bits)
        terms = RoundTerms(
            learning_rate=job.learning_rate * _usual_rate(rung, centres=centres) * factor * place.rate,
            steps=list(_codec_steps(context, row, start, trained_network(start.architecture, method))),
            leaves=dict(step.leaves),
            method=method,
            ladder=True,
            rung=rung,
            rungs=names,
            start=context.models.write(start) if row.released else row.digest,
            architecture=start.architecture,
            most_steps=_most_steps(context, carrying, place),
            trained_pictures=pictures,
            trained_classes=class_count,
            first_round=number,
        )
        return place.into(terms)

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:
        weights.require_merge_rule(context.job)
        place = schedule.of_round(current)
        try:
            current.coding = _coding(context, current, step, place)
        except BudgetError:
            if not _hanging_plugin(context.job):  # a pause would also stop labels, so only this round fails
                raise
        named = context.job.rung_name
        current.note = f"{named(step.rung)} is being fine-tuned, step {place.done + 1} of {place.rounds}"
        if others := terms_of(current).rungs[1:]:
            current.note += f", together with {', '.join(map(named, others))}"

    def work_for(self, context: JobContext, current: Round, base: Model, rows: Sequence[Device]) -> dict[Device, Work]:
        job = context.job
        number = current.number
        terms = terms_of(current)
        centres = Method.parse(terms.method).centres
        rows = [row for row in rows if not training_team.why_unable(job, row, terms.rung, centres=centres)]
        if not rows or _hanging_plugin(job):
            return {}
        start = context.models.read(terms.start)
        precision = _precisions(terms)
        with context.store.reading() as session:
            turns = plan_of(session, context).allowed
            accounts = training_cost.accounts(session, context, rows)
            steps = workload.steps_by_device(session, context, terms, rows, accounts)
        share = schedule.usual_passes(job, len(rows))
        optional = training_cost.not_waited_for(job, rows, terms.rung, accounts, share)
        coding = Coding.of(job, number, current.coding)
        model = training_base.make(context, current, base, precision, coding.downlink)
        is_patched = model.begins_chain and job.rates == FIXED  # other rates have budgeted for one broadcast
        fields = {
            "architecture": start.architecture,
            "table": start.network.digest,
            "classes": classes.names_of(context)[: start.network.classes // max(1, len(terms.rungs))],
            "method": terms.method,
            "rungs": tuple(terms.rungs),
            "turns": turns,
            "epochs": job.epochs,
            "codec_steps": tuple(terms.steps),
        }
        work = dict[Device, Work]()
        for row in rows:
            own = fields | {"background": bool(terms.first_round) and BACKGROUND in row.info.codecs}
            own["most_steps"] = steps[row.id]
            if row.id in optional and ENDS_EARLY in row.info.codecs:
                own["may_wait"] = True
            work[row] = Work(precision, model, coding.recipe(row), len(rows) > 1 and not is_patched, own)
        return work

    def deadline(self, job: Job) -> tuple[float, float]:
        """The rounds before it were far shorter."""
        return 0.0, job.deadline_s

    def outdated(self, context: JobContext, current: Round) -> str:  # noqa: ARG002
        return "" if terms_of(current).start else candidates.OF_EARLIER_RELEASE

    def offer_again(self, session: JobSession, context: JobContext, device: Device) -> None:
        paused_training.offer_again(session, context, device)

    def still_counts(self, session: JobSession, job: Job, over: Round) -> bool:  # noqa: ARG002
        return over.number in session.once(paused_training.accepting)

    def late(self, job: Job, current: Round) -> columns.Condition:  # noqa: ARG002
        return Update.round.in_(stored_rounds.select_with_pauses(current))

    def verdict(self, view: FleetView, current: Round, tally: Tally) -> RoundState | Rejection | None:
        if plugin := _hanging_plugin(view.context.job):
            return Rejection(f"{plugin.kind} {plugin.name}: {plugin.hang}")
        if tally.is_waiting:
            return None
        if tally.must_yield:
            return _pause(view.context.job, current, "while other work is done")
        if tally.ready:
            return RoundState.MERGING
        left = paused_training.in_fleet(view.session, view.context, current)
        if left.can_pause and not tally.time_is_up and (left.away or left.working or left.updates):
            return _pause(view.context.job, current, "until its devices are back")
        return paused_training.without_updates(left)

    def new_sum(self, context: JobContext, current: Round) -> WeightSum:
        terms = terms_of(current)
        start = context.models.read(terms.start)
        return WeightSum(context, current, part_of(start, networks.parse(terms.update_architecture)))

    def finish(self, context: JobContext, current: Round, collect: Collect) -> Rejection | None:
        if divergence := _divergence(context, current):
            rung = context.job.rung_name(terms_of(current).rung)
            return candidates.drop(context, current, f"fine-tuning of {rung} {divergence}", Ending.DIVERGED)

        def merge() -> tuple[WeightSum, GlobalModel, bytes]:
            collect(total := self.new_sum(context, current))
            part, memory = weights.stepped(context, current, total.base, total.model())
            terms = terms_of(current)
            part = backbone.with_frozen(part, total.base, terms.method)
            return total, with_part(context.models.read(terms.start), part), memory

        weights.propose(context, *background.result_of(context, background.Lane.WEIGHTS, current.number, merge))
        return None

    def commit(self, context: JobContext, current: Round, base: Model) -> None:
        made = candidates.successor(current, base, backbone="", held_out="")
        made.trained += 1
        made.trained_in = [*base.trained_in, current.number]
        made.is_approved = False
        is_last = schedule.of_round(current).is_last
        committing.keep(context, made, candidates.features(context, made) if is_last else None)


TUNE: Final = Tune()


def _hanging_plugin(job: Job) -> plugins.Plugin | None:
    """Return the job's merge rule or bit policy, if it hangs. No device should train for such a round."""
    own = {(plugins.Kind.MERGE_RULE, Merging.parse(job.merge).rule), (plugins.Kind.BIT_POLICY, job.rates)}
    return next((plugin for plugin in plugins.hanging() if (plugin.kind, plugin.name) in own), None)


def _coding(context: JobContext, current: Round, step: Step, place: Schedule) -> dict[str, Any]:
    """Choose a round's bits by the job's `rates`, or else by its devices' budgets and links."""
    job = context.job
    terms = terms_of(current)
    if step.paused is not None and step.only_merges:
        return dict(step.paused.coding)
    if job.rates != FIXED:
        start = context.models.read(terms.start)
        names = _precisions(terms)
        return adaptive_rates.decide(context, current.number, start, step.devices, names, among_others=True)
    with context.store.reading() as session:
        accounts = training_cost.accounts(session, context, step.devices)
        steps = workload.steps_by_device(session, context, terms, step.devices, accounts)
    draft.end_turn_if_long(after="the steps")
    rounds_left = place.rounds - place.done
    passes = {name: count * job.batch for name, count in steps.items()}
    chosen = training_cost.bits_of(job, step.devices, step.rung, accounts, passes, rounds_left)
    coding = round_bits.coding(job, chosen)
    if not Method.parse(terms.method).centres and sparse_coding.should_send_sparse(job, step.devices):
        return sparse_coding.with_sparse_recipes(coding, job, step.rung, context.models.read(terms.start))
    return coding


def _pause(job: Job, current: Round, until: str) -> Rejection:
    rung = job.rung_name(terms_of(current).rung)
    return Rejection(f"fine-tuning of {rung} goes on in the background {until}", ending=Ending.PAUSED)


def _resumed(context: JobContext, step: Step, paused: Round) -> RoundTerms:
    """Return the terms of a paused round. Other devices that join it may not afford as many steps."""
    terms = replace(terms_of(paused), leaves=dict(step.leaves), only_merges=step.only_merges)
    if step.only_merges:
        return terms
    affordable = _most_steps(context, _without_poor(context, step), schedule.of_round(paused))
    return replace(terms, most_steps=min(terms.most_steps, affordable))


def _without_poor(context: JobContext, step: Step) -> Step:
    """Return the step whose devices share a round's work. What poor ones manage beside them comes on top."""
    job = context.job
    with context.store.reading() as session:
        accounts = training_cost.accounts(session, context, step.devices)
    share = schedule.usual_passes(job, _device_count(step))
    poor = training_cost.poor_contributors(job, step.devices, step.rung, accounts, share)
    sharing = [row for row in step.devices if row.id not in poor]
    able = training_cost.affording(job, sharing, step.rung, accounts, partial(schedule.usual_passes, job))
    return replace(step, devices=sharing) if len(able) == len(sharing) else step


def _plans_second_run(session: JobSession, context: JobContext, step: Step) -> bool:
    """The first run decides, so that a trainer that is briefly away later does not cost the rung its second run.

    It takes a trainer with ample energy. Every device must then send new sums, so no link may be metered. Neither is
    known of the devices behind leaves.
    """
    job = context.job
    if not (step.run.plans_second and job.passes_per_picture) or few_bits.is_derived(session, step.model):
        return False
    if step.leaves or stored_devices.count_metered(session):
        return False
    accounts = training_cost.accounts(session, context, step.devices)
    passes = SECOND_LENGTH * schedule.usual_passes(job, _device_count(step))
    return len(training_cost.short_of_credit(job, step.devices, step.rung, accounts, passes)) < len(step.devices)


def _device_count(step: Step) -> int:
    return max(1, len(step.devices) + sum(step.leaves.values()))


def _most_steps(context: JobContext, step: Step, place: Schedule) -> int:
    return max(1, _round_passes(context, step, place) // context.job.batch)


def _round_passes(context: JobContext, step: Step, place: Schedule) -> int:
    """Return each device's passes. Rounds get longer only if all can afford it, which is unknown for a leaf's."""
    job = context.job
    devices = _device_count(step)
    usual = schedule.usual_passes(job, devices)
    wanted = schedule.wanted_passes(job, place, devices)
    if wanted == usual or step.leaves:
        return usual
    with context.store.reading() as session:
        accounts = training_cost.accounts(session, context, step.devices)
        left_j = training_limit.left_j(session, context)
        if job.fleet_j_per_day and training_cost.total_j(session, context, step.devices, step.rung, wanted) > left_j:
            return usual
    able = training_cost.affording(job, step.devices, step.rung, accounts, lambda _: wanted)
    return wanted if len(able) == len(step.devices) else usual


def _divergence(context: JobContext, current: Round) -> str:
    """Say by how much a round's devices did worse than guessing. Empty if they did not, or on a first run's last try.

    The median keeps one device from stopping a training. One bad round does not stop it either: at the highest rate,
    devices whose pictures are all alike overshoot, each in its own direction, and their mean is still a good model.
    """
    terms = terms_of(current)
    with context.store.reading() as session:
        base = session.get_one(Model, current.base_version)
        place = schedule.of_round(current)
        loss = _median_loss(session, current.number)
        loss_before = _median_loss(session, base.version) if place.done else 0.0
    guessing = max(LEAST_GUESSING_LOSS, log(max(1, terms.trained_classes)))
    has_diverged = loss > _HOPELESS * guessing or min(loss, loss_before) > guessing
    restart = next_run(place.run, Result.DIVERGED)
    if not has_diverged or (place.run.kind is Kind.FIRST and restart is None):
        return ""
    sequel = "begins again at a lower rate" if restart else "the first run's result stays"
    return f"has diverged, and {sequel}: loss {loss:.2f}, expected below {guessing:.2f}"


def _median_loss(session: JobSession, number: int) -> float:
    return median_low(stored_tasks.merged_losses(session, number) or [0.0])


def _precisions(terms: RoundTerms) -> str:
    return join(training_team.distinct_precisions(terms.rungs or [terms.rung]))


def _usual_rate(rung: str, *, centres: bool) -> float:
    """Centres keep `RATE` at one bit, because agents already move them five times as fast."""
    has_one_bit = parse_rung(rung).weight_bits == 1
    return ONE_BIT_FACTOR * RATE if has_one_bit and not centres else RATE


def _codec_steps(context: JobContext, row: Model, start: GlobalModel, trained: Architecture) -> tuple[float, ...]:
    """Return the steps to announce, if the recipe needs them. There are none for the first round."""
    if row.released or not Recipe.parse(context.job.recipe).takes_steps:
        return ()
    with context.store.reading() as session:
        before = terms_of(session.get_one(Round, row.version)).start
    if before not in context.fleet.blobs:
        return ()
    return announced(part_of(context.models.read(before), trained), part_of(start, trained))
