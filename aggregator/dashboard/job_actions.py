"""The forms for a job: its rounds, its models and their export, its classes, and falls in its accuracy."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from bitfleet.aggregator.api.control import bulk, fleet_commands
from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.devices import group_names
from bitfleet.aggregator.api.queries.export import ExportPlan, ExportState, export_plan
from bitfleet.aggregator.api.queries.fleet import storage_view
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.models import classes_view
from bitfleet.aggregator.api.queries.page import export_accuracy
from bitfleet.aggregator.api.queries.rounds import round_controls, round_views
from bitfleet.aggregator.api.routes import fleet as fleet_routes
from bitfleet.aggregator.api.routes import models as model_routes
from bitfleet.aggregator.api.views import outcomes
from bitfleet.aggregator.api.views.changes import CancelAnswer
from bitfleet.aggregator.api.views.fleet import JobRequest
from bitfleet.aggregator.api.views.models import DoubtView
from bitfleet.aggregator.api.views.outcomes import Outcome
from bitfleet.aggregator.dashboard.dialogs import Field, Form, Preview, Sheet, Values
from bitfleet.aggregator.dashboard.rendering import Variables, Visit, weights
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.health.accuracy import Incident, describe_undo
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.models.export_order import Order
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.common.number_formats import plural, size
from bitfleet.protocol.costs.boards import SHORT_NAMES
from bitfleet.protocol.costs.budget import USUAL_INFERENCES
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.model.rungs import with_pixels
from bitfleet.protocol.networks import PRETRAINED

Number = TypeVar("Number", int, float)

# --- rounds ---


def pause(visit: Visit, _: Sequence[str]) -> Form:
    def run(_: Values) -> Outcome:
        visit.api.job_command(fleet_commands.pause)
        return outcomes.paused()

    text = "No new round starts until you resume."
    with visit.api.context.store.reading() as session:
        if round_controls(session, visit.api.context).can_abort:
            text = f"The current round will finish. {text}"
    return Form(title="Pause rounds?", text=text, button="Pause", run=run)


def resume(visit: Visit, _: Sequence[str]) -> Form:
    def run(_: Values) -> Outcome:
        visit.api.job_command(fleet_commands.resume)
        return outcomes.resumed()

    text = "The next round starts as soon as enough devices are ready."
    return Form(title="Resume rounds?", text=text, button="Resume", run=run)


def abort(visit: Visit, _: Sequence[str]) -> Form:
    with visit.api.context.store.reading() as session:
        if not round_controls(session, visit.api.context).can_abort:
            raise CommandRefused(Fault.CONFLICT, "no round is running: there is nothing to abort")
        (newest,) = round_views(session, Window(1), newest_first=True).rows
    return Form(
        title="Abort the current round?",
        text="The model does not change. The next round begins after a pause, or when you resume rounds.",
        button="Abort round",
        run=lambda _: outcomes.aborted(fleet_routes.abort(visit.api), zone=visit.zone),
        present=[f"round {newest.number} has begun"],
        is_dangerous=True,
    )


# --- models ---


def restore(visit: Visit, targets: Sequence[str]) -> Form:
    version = _number(targets[0][:9], int, "a version") or 0
    return Form(
        title=f"Restore version {version}?",
        text="The fleet goes on learning from this version, under a new number. A pretrained fleet restores only its"
        " layers, and fits the classifier to today's pictures. A running round is aborted.",
        button="Restore",
        run=lambda _: outcomes.restored(version, model_routes.restore(visit.api, version)),
    )


def reset_model(visit: Visit, _: Sequence[str]) -> Form:
    job = visit.api.context.job
    with visit.api.context.store.reading() as session:
        trained = [rung.name for rung in ladder_view(session, job).rungs if rung.trained]
    losses = [f"The fine-tuning of {name} is discarded." for name in trained]
    return Form(
        title="Reset to the pretrained network?",
        text="Classes and labels stay. The fine-tuning of every rung is discarded permanently, and starts again.",
        button="Reset",
        run=lambda _: outcomes.model_reset(model_routes.reset(visit.api), None, job.rung_name),
        present=[f"{name} is fine-tuned" for name in trained],
        preview=lambda _: Preview(warnings=losses),
        is_dangerous=True,
    )


def undo_fall(visit: Visit, _: Sequence[str]) -> Form:
    incident = fleet_commands.open_incident(visit.api.context)
    if not incident.can_undo:
        raise CommandRefused(Fault.CONFLICT, "there is no suspected device and no version to roll back to")
    effects = []
    if incident.back_to is not None:
        effects.append("Every device gets that version under a new number, and a running round is aborted.")
    if incident.suspects:
        effects.append("The fleet does not learn from a quarantined device until you release it.")
    undo = partial(visit.api.job_command, fleet_commands.undo_fall, incident.back_to, incident.suspects)
    return Form(
        title=f"{describe_undo(incident)}?",
        text=" ".join(effects),
        button=undo_label(incident),
        run=lambda _: outcomes.fall_undone(undo()),
        present=[f"the remedy is now “{describe_undo(incident)}”"],
    )


def undo_label(incident: Incident) -> str:
    if incident.back_to is None:
        return "Quarantine"
    return "Roll back and quarantine" if incident.suspects else "Roll back"


def accept_fall(visit: Visit, _: Sequence[str]) -> Form:
    incident = fleet_commands.open_incident(visit.api.context)

    def run(_: Values) -> Outcome:
        visit.api.job_command(fleet_commands.accept_fall)
        return outcomes.fall_accepted()

    return Form(
        title="Accept the lower accuracy?",
        text="New versions are no longer compared with those from before the drop, and are released again.",
        button="Accept",
        run=run,
        present=[f"the accuracy in question is now that of version {incident.drop.after.version}"],
    )


# --- exporting a rung ---


def plan_export(visit: Visit, _: Sequence[str]) -> Form:
    """Viewers may download a rung, but not make devices work for one."""
    job = visit.api.context.job
    precisions = job.rungs if job.network.is_frozen else (*job.rungs, FP32)
    rungs = {name: f"{with_pixels(name, job.network)}, {weights(name)}" for name in map(str, precisions)}
    boards = {short: name for short, (name, _) in SHORT_NAMES.items()}

    def preview(values: Values) -> Preview:
        plan = _plan(visit, _order(values))
        state = "is ready" if plan.state is ExportState.READY else "has to be made first, from the devices' pictures"
        cost = f" Running it takes {plan.cost}." if plan.cost else ""
        warnings = list(plan.warnings)
        if plan.state is ExportState.NEEDS_REQUEST and not visit.may("request_rung"):
            warnings.append("Only an operator can have it made.")
        return Preview([f"{plan.name} {state}.{cost}"], warnings)

    def run(values: Values) -> Sheet:
        order = _order(values)
        plan = _plan(visit, order)
        if plan.state is ExportState.NEEDS_REQUEST:
            visit.require("request_rung", [plan.rung])
            visit.api.job_command(requests.request_rung, plan.rung, once=True)
        return Sheet("dialogs/export.html", partial(_read_export, order, plan.round), is_live=True)

    fields = [
        Field("rung", "Rung", choices={"": "The most accurate that fits", **rungs}),
        Field("board", "Board", choices={"": "Any", **boards}),
        Field("max_ms", "Milliseconds per inference (optional)"),
        Field("budget", "Energy budget (optional)", hint="Joules a day (40), or watt-hours with idle power (70Wh)."),
        Field("inferences", f"Inferences a day (if not {USUAL_INFERENCES:,})"),
    ]
    text = "Choose a rung, or a board and its limits."
    return Form(title="Export a model", text=text, button="Export", run=run, fields=fields, preview=preview)


def _order(values: Values) -> Order:
    return Order(
        rung=values["rung"] or None,
        board=values["board"] or None,
        max_ms=_number(values["max_ms"], float, "a number of milliseconds"),
        budget=values["budget"] or None,
        inferences=_number(values["inferences"], int, "a number of inferences, in digits only"),
    )


def _number(text: str, parse: Callable[[str], Number], expected: str) -> Number | None:
    try:
        return parse(text) if text else None
    except ValueError as error:
        raise CommandRefused(Fault.INVALID, f"{text!r}: expected {expected}") from error


def _plan(visit: Visit, order: Order) -> ExportPlan:
    context = visit.api.context
    with context.store.reading() as session:
        return export_plan(session, context.job, order, context)


def _read_export(order: Order, after: int, visit: Visit) -> Variables:
    context = visit.api.context
    with context.store.reading() as session:
        plan = export_plan(session, context.job, order, context, after)
        return {"plan": plan, "accuracy": export_accuracy(session, context, plan)}


# --- classes ---

_ASKED_AT_ONCE: Final = 5
"""Keeps the form small enough for a phone. Remaining names are asked about afterwards."""


def name_classes(visit: Visit, _: Sequence[str]) -> Form:
    with visit.api.context.store.reading() as session:
        known = classes_view(session, visit.api.context)
    if doubts := [each for each in known.doubts if each.near]:
        return _similar_classes(visit, doubts[:_ASKED_AT_ONCE])

    def run(values: Values) -> Outcome:
        lines = values["names"].splitlines()
        typed = lines[0].split(",") if len(lines) == 1 and lines[0] not in known.names else lines
        names = [name.strip() for name in typed if name.strip()]
        visit.api.job_command(classes.name_classes, names)
        return Outcome(f"The job has {len(names):,} classes.")

    hint = "One name on each line, in the order of the network's outputs."
    if known.names:
        hint += " Numeric labels refer to positions in this list, starting at 0."
    return Form(
        title="Name the classes",
        text="Devices with ambiguous labels do not train until you name the classes.",
        button="Save",
        run=run,
        fields=[Field("names", "Classes", "\n".join(known.names), hint=hint, kind="lines")],
        present=[f"the classes are now {', '.join(known.names) or 'unnamed'}"],
    )


def _similar_classes(visit: Visit, doubts: Sequence[DoubtView]) -> Form:
    asked = {doubt.name.encode().hex(): doubt for doubt in doubts}  # a name may have any characters

    def run(values: Values) -> Outcome:
        answers = {field: answer for field, answer in values.items() if answer}
        for field, answer in answers.items():
            doubt = asked[field]
            visit.api.job_command(classes.change_class, doubt.name, doubt.near if answer == "same" else "")
        return Outcome(f"{plural(len(answers), 'name')} decided." if answers else "Nothing was decided.")

    fields = [
        Field(
            field,
            f"{doubt.name}, on {doubt.device}",
            choices={"": "decide later", "same": f"is the same as {doubt.near}", "new": "is a separate class"},
        )
        for field, doubt in asked.items()
    ]
    return Form(
        title="Classes",
        text="New classes are added automatically. These names resemble existing ones, so please check them.",
        button="Save",
        run=run,
        fields=fields,
        present=[f"{doubt.name} is similar to {doubt.near}" for doubt in doubts],
    )


# --- the whole fleet ---


def add_job(visit: Visit, _: Sequence[str]) -> Form:
    def run(values: Values) -> Outcome:
        groups = [values["group"]] if values["group"] else []
        request = JobRequest.model_construct(name=values["name"], groups=groups, network=values["network"])
        job = fleet_routes.add_job(visit.api, request)
        return Outcome(f"Job {job.name} is ready for devices of the group {job.groups[0]}.")

    with visit.api.context.store.reading() as session:
        known = group_names(session)
    networks = {"": "Default"} | {name: each.title for name, each in PRETRAINED.items()}
    hint = "By default, the main job's. MobileNetV2 suits the smallest boards, and DINOv2 the fastest."
    fields = [
        Field("name", "Name", hint="Lower-case letters, digits and hyphens, such as door."),
        Field("group", "Group (optional)", known=known, hint="By default, a group with the job's name."),
        Field("network", "Pretrained network", choices=networks, hint=hint),
    ]
    text = "A job has its own classes and model. The devices of its group work for it."
    return Form(title="Add a job", text=text, button="Add job", run=run, fields=fields)


def cancel_change(visit: Visit, _: Sequence[str]) -> Form:
    return Form(
        title="Cancel the incomplete change?",
        text="The devices that it has reached keep it. The others stay as they are.",
        button="Cancel change",
        run=lambda _: outcomes.change_cancelled(CancelAnswer(unchanged=bulk.cancel(visit.api))),
    )


def prune(visit: Visit, _: Sequence[str]) -> Form:
    def preview(_: Values) -> Preview:
        old = storage_view(visit.api.fleet).old
        return Preview([f"This removes {plural(old.files, 'file')}, {size(old.bytes)}."])

    return Form(
        title="Remove old files?",
        text="Models and updates that are no longer needed are deleted now instead of after the next round.",
        button="Remove files",
        run=lambda _: outcomes.pruned(fleet_routes.prune(visit.api)),
        preview=preview,
    )


ACTIONS: Final = (
    pause,
    resume,
    abort,
    restore,
    reset_model,
    undo_fall,
    accept_fall,
    plan_export,
    name_classes,
    add_job,
    cancel_change,
    prune,
)
