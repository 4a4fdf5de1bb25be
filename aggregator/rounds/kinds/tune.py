"""Rounds that train a rung of a job with a solved classifier, at the rung's own precision and input size.

The classifier stays fixed, which lets devices with different classes train together. It has not seen the labels of the
pictures that training holds back. A training takes several rounds, with a rate that falls along a cosine, and each
makes a candidate. After the last one, the classifier is solved again and the result measured.

With `mqat`, the top rung's training also serves lower rungs, which get its layers afterwards (`candidates`).
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from statistics import median_low
from typing import Any, Final

from bitfleet.aggregator import background, draft
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge.global_model import GlobalModel, part_of, with_part
from bitfleet.aggregator.merge.rules import Merging
from bitfleet.aggregator.models import backbone, classes, versions
from bitfleet.aggregator.planner import runs, team
from bitfleet.aggregator.planner.bits import choice
from bitfleet.aggregator.planner.bits.policy import BudgetError
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.aggregator.planner.runs import Outset, Schedule
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import committing
from bitfleet.aggregator.rounds.kinds import weights
from bitfleet.aggregator.rounds.kinds.base import Collect, Tally
from bitfleet.aggregator.rounds.kinds.weights import WeightKind, WeightSum
from bitfleet.aggregator.rounds.merging import announced_steps
from bitfleet.aggregator.scheduler import trainers
from bitfleet.aggregator.scheduler.ladder import candidates, fine_tuning
from bitfleet.aggregator.scheduler.ladder.flipping import plan_of
from bitfleet.aggregator.scheduler.tasks import Coding, Work, terms_of
from bitfleet.aggregator.scheduler.view import FleetView, Rejection, Step
from bitfleet.aggregator.storage import columns, stored_devices, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model, Round, RoundCode, RoundState, Update
from bitfleet.aggregator.transport.leaves.messages import RoundTerms
from bitfleet.protocol import networks, plugins
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.method import Method, trained_network
from bitfleet.protocol.model.precision import join
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.tasks import BACKGROUND, ENDS_EARLY


class Tune(WeightKind):
    """A round makes way for other work while its devices go on training (`fine_tuning`)."""

    name = RoundCode.TUNE
    sent = "fine-tuned layers of {rung}"
    outlasts = True

    def settings(self, job: Job) -> frozenset[str]:
        of_training = weights.SETTINGS | {"training_passes", "passes_per_picture", "required_gain"}
        return frozenset({"training_share"}).union(of_training if job.training_share else ())

    def devices_for(self, view: FleetView, base: Model) -> Sequence[Device]:
        return view.select(trainers.current_team(view, base.rung).devices)

    def terms(self, context: JobContext, number: int, step: Step) -> RoundTerms:
        """Also store the model that devices start from."""
        if step.paused is not None:
            return _resumed(context, step, step.paused)
        job = context.job
        row = step.model
        rung = step.rung
        sharing = fine_tuning.sharing_versions(context, row) if row.released and row.is_top else {}
        with context.store.reading() as session:
            carrying = _without_poor(session, context, step)
            pictures = versions.current(session).fleet_pictures
            known = classes.known(session)
            class_count = len(known.classes) if known else 0
            if row.released:
                run = runs.plan_second_run(job, step.run, _read_outset(session, context, carrying))
                place = runs.first_schedule(job, run, pictures, _device_count(carrying), len(sharing))
                names = list(sharing) if len(sharing) > 1 else []
                method_before = ""
            else:
                place = fine_tuning.next_schedule(session, row)
                before = terms_of(session.get_one(Round, row.version))
                names = before.rungs
                method_before = before.method
                # What arrives during a run gets only its last, small steps, and so counts towards the next run.
                pictures = before.trained_pictures or pictures
                class_count = before.trained_classes or class_count
            centres = trainers.trains_centres(session, context, step, method_before)
            most_steps = trainers.mean_steps(session, context, carrying, place)
        method = team.method_of(job, is_shared=bool(names), centres=centres)
        if row.released:
            start = fine_tuning.start_model(context, row, sharing, centres=centres)
        else:
            start = context.models.read(row.digest)
        weight_bits = parse_rung(rung).weight_bits
        terms = RoundTerms(
            learning_rate=runs.learning_rate(job, place, weight_bits, _device_count(carrying), centres=centres),
            steps=list(_codec_steps(context, row, start, trained_network(start.architecture, method))),
            leaves=dict(step.leaves),
            method=method,
            ladder=True,
            rung=rung,
            rungs=names,
            start=context.models.write(start) if row.released else row.digest,
            architecture=start.architecture,
            most_steps=most_steps,
            trained_pictures=pictures,
            trained_classes=class_count,
            first_round=number,
        )
        return fine_tuning.with_schedule(terms, place)

    def prepare(self, context: JobContext, current: Round, step: Step) -> None:
        weights.require_merge_rule(context.job)
        place = fine_tuning.schedule_of(current)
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
        rows = [row for row in rows if not team.why_unable(job, row, terms.rung, centres=centres)]
        if not rows or _hanging_plugin(job):
            return {}
        network = networks.parse(terms.architecture)
        precision = _precisions(terms)
        with context.store.reading() as session:
            turns = plan_of(session, context).allowed
            costs = trainers.read_costs(session, context, rows, terms.rung)
            steps = trainers.steps_by_device(session, context, costs, rows, terms.most_steps)
        optional = costs.not_waited_for(rows, runs.usual_passes(job, len(rows)))
        coding = Coding.of(job, number, current.coding)
        model = fine_tuning.base_model(context, current, base, precision, coding.downlink)
        is_patched = model.begins_chain and job.rates == FIXED  # other rates have budgeted for one broadcast
        fields = {
            "architecture": terms.architecture,
            "table": network.digest,
            "classes": classes.names_of(context)[: network.classes // max(1, len(terms.rungs))],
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
        fine_tuning.offer_again(session, context, device)

    def still_counts(self, session: JobSession, job: Job, over: Round) -> bool:  # noqa: ARG002
        return over.number in session.once(fine_tuning.accepting_rounds)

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
        left = fine_tuning.fleet_progress(view.session, view.context, current)
        if left.can_pause and not tally.time_is_up and (left.away or left.working or left.updates):
            return _pause(view.context.job, current, "until its devices are back")
        return fine_tuning.without_updates(left)

    def new_sum(self, context: JobContext, current: Round) -> WeightSum:
        return _sum_from(context, current, context.models.read(terms_of(current).start))

    def finish(self, context: JobContext, current: Round, collect: Collect) -> Rejection | None:
        if divergence := _divergence(context, current):
            rung = context.job.rung_name(terms_of(current).rung)
            return candidates.drop(context, current, f"fine-tuning of {rung} {divergence}", Ending.DIVERGED)

        def merge() -> tuple[WeightSum, GlobalModel, bytes]:
            terms = terms_of(current)
            start = context.models.read(terms.start)
            collect(total := _sum_from(context, current, start))
            part, memory = weights.stepped(context, current, total.base, total.model())
            part = backbone.with_frozen(part, total.base, terms.method)
            return total, with_part(start, part), memory

        weights.propose(context, *background.result_of(context, background.Lane.WEIGHTS, current.number, merge))
        return None

    def commit(self, context: JobContext, current: Round, base: Model) -> None:
        made = candidates.successor(current, base, backbone="", held_out="")
        made.trained += 1
        made.trained_in = [*base.trained_in, current.number]
        made.is_approved = False
        is_last = fine_tuning.schedule_of(current).is_last
        committing.keep(context, made, candidates.with_new_backbone(context, made) if is_last else None)


TUNE: Final = Tune()


def _sum_from(context: JobContext, current: Round, start: GlobalModel) -> WeightSum:
    return WeightSum(context, current, part_of(start, networks.parse(terms_of(current).update_architecture)))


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
        return weights.decide_rates(context, current.number, start, step.devices, names, among_others=True)
    with context.store.reading() as session:
        costs = trainers.read_costs(session, context, step.devices, step.rung)
        steps = trainers.steps_by_device(session, context, costs, step.devices, terms.most_steps)
    draft.end_turn_if_long(after="the steps")
    rounds_left = place.rounds - place.done

    def by_budgets() -> dict[str, Any]:
        limited = {
            row.id: (costs.of(row, steps[row.id] * job.batch), costs.accounts[row.id].left_j)
            for row in costs.limited(step.devices)
        }
        return choice.coding_by_budgets(job, list(steps), limited, rounds_left)

    coding = draft.once((_coding, step.rung, rounds_left, *steps.items()), by_budgets)
    draft.end_turn_if_long(after="the coding")
    if not Method.parse(terms.method).centres and choice.should_send_sparse(job, step.devices):
        return choice.with_sparse_recipes(coding, job, step.rung, context.models.read(terms.start).shared)
    return coding


def _pause(job: Job, current: Round, until: str) -> Rejection:
    rung = job.rung_name(terms_of(current).rung)
    return Rejection(f"fine-tuning of {rung} goes on in the background {until}", ending=Ending.PAUSED)


def _resumed(context: JobContext, step: Step, paused: Round) -> RoundTerms:
    """Return the terms of a paused round. Other devices that join it may not afford as many steps."""
    terms = replace(terms_of(paused), leaves=dict(step.leaves), only_merges=step.only_merges)
    if step.only_merges:
        return terms
    with context.store.reading() as session:
        affordable = trainers.mean_steps(
            session, context, _without_poor(session, context, step), fine_tuning.schedule_of(paused)
        )
    return replace(terms, most_steps=min(terms.most_steps, affordable))


def _without_poor(session: JobSession, context: JobContext, step: Step) -> Step:
    costs = trainers.read_costs(session, context, step.devices, step.rung)
    return replace(step, devices=team.without_poor(costs, step.devices, step.at_leaves))


def _read_outset(session: JobSession, context: JobContext, step: Step) -> Outset:
    costs = trainers.read_costs(session, context, step.devices, step.rung)
    return Outset(
        trainers=len(step.devices),
        at_leaves=step.at_leaves,
        is_derived=candidates.is_derived(session, step.model),
        has_metered_links=bool(stored_devices.count_metered(session)),
        short_of_credit=partial(costs.short_of_credit, step.devices),
    )


def _device_count(step: Step) -> int:
    return max(1, len(step.devices) + step.at_leaves)


def _divergence(context: JobContext, current: Round) -> str:
    place = fine_tuning.schedule_of(current)
    with context.store.reading() as session:
        loss = _median_loss(session, current.number)
        loss_before = _median_loss(session, current.base_version) if place.done else 0.0
    return runs.divergence(place.run, terms_of(current).trained_classes, loss, loss_before)


def _median_loss(session: JobSession, number: int) -> float:
    return median_low(stored_tasks.merged_losses(session, number) or [0.0])


def _precisions(terms: RoundTerms) -> str:
    return join(team.distinct_precisions(terms.rungs or [terms.rung]))


def _codec_steps(context: JobContext, row: Model, start: GlobalModel, trained: Architecture) -> tuple[float, ...]:
    """Return the steps to announce, if the recipe needs them. There are none for the first round."""
    if row.released or not Recipe.parse(context.job.recipe).takes_steps:
        return ()
    with context.store.reading() as session:
        before = terms_of(session.get_one(Round, row.version)).start
    if before not in context.fleet.blobs:
        return ()
    return announced_steps(part_of(context.models.read(before), trained), part_of(start, trained))
