"""The Overview page: what needs attention, then the state of the fleet."""

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from sqlalchemy import select

from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.devices import device_counts, group_names
from bitfleet.aggregator.api.queries.fleet import how_to_rate, leaf_devices, leaf_views, privacy_view
from bitfleet.aggregator.api.queries.ladder import ladder_view, progress_view
from bitfleet.aggregator.api.queries.models import evaluation_view, fleet_gain, newest_version, running_models
from bitfleet.aggregator.api.queries.rounds import round_views
from bitfleet.aggregator.api.views import some_of
from bitfleet.aggregator.api.views.fleet import PrivacyView
from bitfleet.aggregator.api.views.models import RunningModel, model_title
from bitfleet.aggregator.api.views.rounds import RoundView
from bitfleet.aggregator.dashboard import attention, dialogs, ladder, progress, rounds
from bitfleet.aggregator.dashboard.devices import offer_devices
from bitfleet.aggregator.dashboard.forms import offer
from bitfleet.aggregator.dashboard.frame import Page
from bitfleet.aggregator.dashboard.gain import show_gain
from bitfleet.aggregator.dashboard.leaves import show_leaves
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.models import show_evaluation
from bitfleet.aggregator.dashboard.parts import (
    Column,
    box,
    card,
    disclosure,
    empty,
    heading,
    link,
    say,
    stat,
    table,
    when,
)
from bitfleet.aggregator.dashboard.presence import COLUMNS, doing, presence_of, show_device
from bitfleet.aggregator.dashboard.rounds import answer_bar, show_state
from bitfleet.aggregator.health import Kind, headline
from bitfleet.aggregator.models import deployed, evaluation
from bitfleet.aggregator.planner.records import DeviceReport
from bitfleet.aggregator.rounds import ACCEPTING
from bitfleet.aggregator.rounds.activity import activity
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Task, TaskState
from bitfleet.common.number_formats import plural

LATEST: Final = 5
AWAITED: Final = 8
"""How many of the devices that the round is waiting for are shown."""


class View:
    """What the page shows."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        job = context.api.context
        fleet = context.api.fleet
        self.rounds = latest = round_views(session, Window(LATEST), newest_first=True).rows
        self.awaited = _awaited(session, latest[0].number) if latest and latest[0].state in ACCEPTING else ()
        self.attention = attention.View(session, context)
        self.activity = activity(session, job)
        self.version = newest_version(session)
        self.running = deployed.in_fleet(session, job)
        self.models = running_models(session, job, self.running)
        self.evaluation = evaluation_view(evaluation.newest(session, job))
        self.gain = fleet_gain(session, job)
        self.ladder = ladder_view(session, job.job, context=job)
        self.progress = progress_view(session, job) if self.ladder.rungs else None
        self.how_to_rate = how_to_rate(job)
        self.privacy = privacy_view(session, job.job)
        self.groups = group_names(session)
        self.leaves = leaf_views(fleet)
        at_leaves = leaf_devices(fleet, job.name)
        at_leaves[""] = at_leaves.total() - at_leaves["revoked"]
        self.devices = Counter(device_counts(session)) + at_leaves
        counts = {"online": self.devices["online"], "devices": self.devices[""]}
        in_headline = None if self.progress else self.running
        self.headline = headline(self.attention.problems, in_headline, **counts, well_since=fleet.well_since)


def _awaited(session: JobSession, number: int) -> Sequence[Any]:
    """Some of the devices that have not answered, those that are offline first."""
    rows = select(Device.id, Device.telemetry, *COLUMNS).join(Task, Task.device == Device.id)
    open_ = Task.state.in_([TaskState.OFFERED, TaskState.UPLOADING])
    found = rows.where(Task.round == number, open_).order_by(Device.status, Device.id).limit(AWAITED)
    return session.execute(found).all()


def show(context: PageContext, view: View) -> None:
    if not (view.devices.get("") or view.leaves or view.rounds):
        _without_devices(context, view)
        return
    with heading("Overview", "" if view.progress else view.activity):
        _offer_job(context, view)
    with box("grid"):
        attention.show_well(view.headline)
        attention.show(context, view.attention)
        if view.progress:
            _models(view)
            progress.show(view.progress, view.activity, view.ladder)
        else:
            _figures(view)
        if any(rung.devices and rung.accuracy is not None for rung in view.ladder.rungs[1:]):
            with card("Ladder", "accuracy against energy per picture", "w12 flush") as element:
                element.key = "ladder"
                ladder.chart(view.ladder)
        if view.leaves:
            show_leaves(view.leaves)
        if view.privacy.private:
            _privacy(view.privacy)
        if view.progress:
            with disclosure("Mistakes, gains and rounds", "w12"), box("grid"):
                _details(view)
        else:
            _details(view)


def _details(view: View) -> None:
    if view.evaluation:
        with card("How good is the model?"):
            show_evaluation(view.evaluation)
            link("All classes", f"/models?version={view.evaluation.version}", "small")
    if view.gain:
        show_gain(view.gain)
    if view.rounds:
        if not view.progress or view.awaited:
            _current(view)
        _latest(view.rounds)


def _models(view: View) -> None:
    with card("Accuracy"):
        with box("models"):
            for model in view.models:
                _model(model)
        if not view.models:
            say("No model yet", "stat-value", "div")
        elif view.evaluation and view.evaluation.accuracy is None:
            say(view.evaluation.advice, "soft small gap", "p")
        elif view.how_to_rate:
            say(view.how_to_rate, "soft small gap", "p")


def _model(model: RunningModel) -> None:
    record = model.accuracy_record
    with box(key=model.rung):
        link(model_title(model), f"/models?version={model.version}", "stat-label")
        say(record.figure if record else "Not measured yet", "stat-value", "div")
        if record:
            say(record.text.removeprefix(record.figure).strip(", "), "soft small", "div")
            for caveat in () if record.has_small_classes else record.caveats:  # the card ends with that advice
                say(caveat, "soft small", "div")
        if model.fine_tuned_without:
            say(f"Fine-tuned without the pictures of {some_of(model.fine_tuned_without)}", "soft small", "div")
        link(plural(model.devices, "device"), f"/devices?precision={model.rung}", "small")


def _offer_job(context: PageContext, view: View) -> None:
    if context.may("add_job") and context.api.fleet.peers.is_alone:
        offer(context, "add_job", "Add job", dialogs.add_job(view.groups))


def _without_devices(context: PageContext, view: View) -> None:
    with heading("Overview"):
        _offer_job(context, view)
    with box("stack"):
        attention.show(context, view.attention)
        if not any(problem.kind is Kind.APPROVAL for problem in view.attention.problems):
            with empty("No devices yet", "Add your first device. It appears here as soon as it joins."):
                offer_devices(context, view.groups)


def _privacy(found: PrivacyView) -> None:
    with card("Privacy", classes="w12"):
        say(found.summary, tag="p")
        for text in filter(None, (found.meaning, found.warning)):
            say(text, tag="p")
        say(f"This holds if: {' '.join(found.assumptions)}", "soft small", "p")


def _figures(view: View) -> None:
    online = view.devices.get("online", 0)
    members = view.devices.get("", 0)
    stat("Devices online", f"{online} of {members}", target="/devices")
    if not view.running:
        stat("Devices run", "No model yet", target="/models")
        return
    accuracy = deployed.describe_accuracy(view.running)
    notes = [f"{accuracy[0].upper()}{accuracy[1:]}."] if accuracy else ["Accuracy not measured yet.", view.how_to_rate]
    if view.version > max(each.version for each in view.running):
        notes.append(f"The newest version is {view.version}.")
    stat("Devices run", deployed.describe_versions(view.running).capitalize(), " ".join(filter(None, notes)), "/models")


def _current(view: View) -> None:
    current = view.rounds[0]
    with card(f"Round {current.number}") as element:
        element.key = "current"
        with box("row"):
            show_state(current)
            link("Details", f"/rounds/{current.number}", "small")
        answer_bar(current, tall=True)
        say(rounds.answers_in_words(current), "soft small gap", "p")
        if view.awaited:
            waits = sum(current.tasks.get(state, 0) for state in ("offered", "uploading"))
            say(f"Waiting for {plural(waits, 'device')}", "soft small gap", "p")
            with box("awaited"):
                for each in view.awaited:
                    with box(key=each.id):
                        show_device(each.id, presence := presence_of(each))
                        if presence.is_online:
                            report = DeviceReport.view(each.telemetry)
                            say(doing(report).replace("idle", "has not started"), "soft small")
                if waits > len(view.awaited):
                    link(f"and {waits - len(view.awaited)} more", f"/rounds/{current.number}", "small")


def _latest(rows: Sequence[RoundView]) -> None:
    began: Column[RoundView] = Column("Started", lambda row: when(row.opened_at), number=True)
    with card("Latest rounds", classes="w12 flush"):
        table(rows, [*rounds.STATES, began, rounds.NOTE])


PAGE: Final = Page("/", "Overview", View, show)
