"""The dialog that exports a rung: choose it, follow the fleet while it makes it, and download it with its card."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar
from urllib.parse import quote

from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.queries.export import ExportPlan, ExportState, export_plan
from bitfleet.aggregator.api.views.changes import ChangeAnswer
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.dashboard import words
from bitfleet.aggregator.dashboard.forms import Field, Question, Values, offer
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import box, command, facts, link, say
from bitfleet.aggregator.dashboard.virtual_dom import Node
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.models.export_order import Order
from bitfleet.aggregator.scheduler.ladder import requests
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.common.spelling import spell
from bitfleet.export.card_facts import FLEET_VALIDATION, accuracy_text
from bitfleet.protocol.costs.boards import SHORT_NAMES
from bitfleet.protocol.costs.budget import USUAL_INFERENCES
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.model.rungs import with_pixels

TITLE: Final = "Export a model"
Number = TypeVar("Number", int, float)


@dataclass(frozen=True, slots=True)
class View:
    """What the second half of the dialog shows."""

    plan: ExportPlan
    metadata: Mapping[str, str]


def show_button(context: PageContext) -> None:
    if context.api.context.job.rungs:
        offer(context, "plan_export", TITLE, partial(_question, context))


def _question(context: PageContext) -> Question:
    job = context.api.context
    network = job.job.network
    precisions = job.job.rungs if network.is_frozen else (*job.job.rungs, FP32)
    rungs = {name: f"{with_pixels(name, network)}, {words.weights(name)}" for name in map(str, precisions)}
    boards = {short: name for short, (name, _) in SHORT_NAMES.items()}
    return Question(
        TITLE,
        "Choose a rung, or a board and its limits.",
        "Export",
        partial(_begin, context),
        fields=[
            Field("rung", "Rung", choices={"": "The most accurate that fits", **rungs}),
            Field("board", "Board", choices={"": "Any", **boards}),
            Field("max_ms", "Milliseconds per inference (optional)"),
            Field(
                "budget", "Energy budget (optional)", below="Joules a day (40), or watt-hours with idle power (70Wh)."
            ),
            Field("inferences", f"Inferences a day (if not {USUAL_INFERENCES:,})"),
        ],
        preview=_preview,
        watch=partial(_watch, job),
        result=partial(_show, job.name),
    )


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


def _plan(api: ApiContext, order: Order) -> ExportPlan:
    with api.context.store.reading() as session:
        return export_plan(session, api.context.job, order, api.context)


def _preview(api: ApiContext, values: Values) -> ChangeAnswer:
    plan = _plan(api, _order(values))
    state = "is ready" if plan.state is ExportState.READY else "has to be made first, from the devices' pictures"
    cost = f" Running it takes {plan.cost}." if plan.cost else ""
    return ChangeAnswer(summary=[f"{plan.name} {state}.{cost}"], warnings=list(plan.warnings))


def _begin(context: PageContext, api: ApiContext, values: Values) -> tuple[Order, int]:
    """Viewers may download a rung, but not make devices work for one."""
    order = _order(values)
    plan = _plan(api, order)
    if plan.state is ExportState.NEEDS_REQUEST:
        context.acting("request_rung").job_command(requests.request_rung, plan.rung, once=True)
    return order, plan.round


def _watch(job: JobContext, session: JobSession, begun: tuple[Order, int]) -> View:
    order, after = begun
    plan = export_plan(session, job.job, order, job, after)
    if plan.version is None:
        return View(plan, {})
    return View(plan, evaluation.card_facts(session, session.get_one(Model, plan.version), plan.rung, job))


def _show(job: str, view: View) -> None:
    plan = view.plan
    say(f"Export {plan.name}", tag="h2")
    with box("export") as status:
        status.props["role"] = "status"
        if plan.state is ExportState.READY:
            _show_files(job, view)
            return
        if plan.state is ExportState.WORKING:
            bar = Node("progress", props={"aria-label": f"Making {plan.name}"}, key=plan.text)
            if plan.fraction:
                bar.props["value"] = plan.fraction
        say(plan.text, "" if plan.state is ExportState.WORKING else "notice", "p")
        say("You can close this and export again later. The fleet goes on meanwhile.", "soft small", "p")


def _show_files(job: str, view: View) -> None:
    plan = view.plan
    rows = {"Version": str(plan.version)}
    if accuracy := accuracy_text(view.metadata):
        rows["Accuracy"] = f"{accuracy}. {view.metadata[FLEET_VALIDATION]}"
    if plan.cost:
        rows["Cost"] = str(plan.cost)
    facts(rows)
    for warning in plan.warnings:
        say(warning, "notice small", "p")
    path = f"{API}/export/{quote(plan.rung)}"
    with box("files"):
        link("Download model", f"{path}/model?job={job}", "button main-one").props["download"] = f"{plan.rung}.onnx"
        link("Model card", f"{path}/card?job={job}", "button").props["download"] = f"{plan.rung}.card.md"
    say("To convert the download for an accelerator:", "soft small", "p")
    command(spell(f"export {plan.rung}.onnx --target tensorrt"))
