"""The "Needs attention" card: each problem with its devices and a button to fix it."""

import re
from collections.abc import Mapping, Sequence
from typing import Final

from bitfleet.aggregator import health
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.control.fleet_commands import accept_fall, accept_labels, undo_fall
from bitfleet.aggregator.api.queries.models import classes_view
from bitfleet.aggregator.api.views.models import DoubtView
from bitfleet.aggregator.dashboard import dialogs
from bitfleet.aggregator.dashboard.forms import Field, Question, Values, offer
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import box, card, link, say, when
from bitfleet.aggregator.health import Kind, Problem, Severity, accuracy
from bitfleet.aggregator.health.accuracy import Incident, describe_undo
from bitfleet.aggregator.health.problem import NAMED
from bitfleet.aggregator.models import classes
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.problems import Headline
from bitfleet.aggregator.roles import least
from bitfleet.aggregator.scheduler import balance
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device

TONE: Final[Mapping[Severity, str]] = {Severity.CRITICAL: "bad", Severity.WARNING: "warn", Severity.INFO: ""}
ELSEWHERE: Final[Mapping[Kind, tuple[str, str, str]]] = {
    Kind.ROLLOUT: ("Show updates", "/agents", "agents"),
    Kind.OLD_AGENT: ("Update agents", "/agents", "add_agent"),
    Kind.TOO_FEW: ("Add devices", "/devices", "create_token"),
}
"""Problems that are fixed on another page: button label, page, and the route that determines the required role."""
SAME: Final = "same"
ASKED_AT_ONCE: Final = 5
"""Keeps the dialog small enough for a phone. Remaining names are asked about afterwards."""


class View:
    """The problems, and the initial values of their dialogs."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        self.problems = health.current(session, context.api.fleet)
        actions = {problem.action for problem in self.problems}
        self.classes = classes_view(session, context.api.context) if "name_classes" in actions else None
        self.incident = (
            accuracy.current_incident(session, context.api.context) if actions & {"undo_fall", "accept_fall"} else None
        )
        single = [problem for problem in self.problems if len(problem.devices) == 1 and not problem.leaf]
        self.budgets = {problem.kind: _budget(session, problem) for problem in single}


def _budget(session: JobSession, problem: Problem) -> float | None:
    (device,) = problem.devices
    if problem.action == "set_training_budget":
        return balance.training_limit_j(session, device)
    if problem.action != "set_budget":
        return None
    row = session.get_one(Device, device)
    return None if budgets.budget_of(row).includes_idle else row.budget_j_per_day


def show_well(headline: Headline) -> None:
    """The headline if all is well; otherwise the first problem is the headline."""
    if headline.severity is None:
        with card(classes="w12 well") as element:
            element.key = "well"
            say(headline.text, tag="h2")
            if headline.since:
                with box("soft", "p"):
                    say("No problems for ")
                    when(headline.since, "for")


def show(context: PageContext, view: View) -> None:
    if not view.problems:
        return
    title = "Needs attention" if any(problem.needs_attention for problem in view.problems) else "Notices"
    with card(title, classes="w12 flush") as element:
        element.key = "attention"
        with box("problems", "ul"):
            for problem in view.problems:
                with box(f"problem {TONE[problem.severity]}", "li", problem.kind + problem.job + problem.leaf):
                    _problem(context, view, problem)


def _problem(context: PageContext, view: View, problem: Problem) -> None:
    with box():
        with box(tag="p"):
            summary(problem)
            if problem.since:
                say(" · for ", "soft")
                when(problem.since, "for").props["class"] = "soft"
        if problem.remedy:
            with box("soft small", "p"):
                say(problem.remedy)
                if problem.command and not (problem.action or problem.leaf) and problem.kind not in ELSEWHERE:
                    say(" ")
                    say(problem.command, tag="code")
    with box("row"):
        if problem.leaf:
            link(f"Go to {problem.leaf}", f"/leaves/{problem.leaf}/", "button")  # the fix is on that page
            return
        if len(problem.devices) > NAMED:
            link("Show devices", f"/devices?problem={problem.kind}", "button")
        if problem.job not in {"", context.api.context.name}:
            link(f"Go to {problem.job}", f"/job/{problem.job}?next=/", "button")  # the fix is on that page
            return
        if problem.kind in ELSEWHERE:
            words, target, route = ELSEWHERE[problem.kind]
            if context.may(route):
                link(words, target, "button")
            else:
                say(f"{words}: for {least(route)}s", "soft small")
        _offer_help(context, view, problem)


def summary(problem: Problem) -> None:
    """What is wrong, with links to the devices that the sentence names."""
    rest = problem.summary
    at = f"/leaves/{problem.leaf}" if problem.leaf else ""
    if problem.leaf:
        say(f"{problem.leaf}: ", "soft")
    names = problem.devices[:NAMED] if problem.kind != Kind.APPROVAL else ()  # unapproved devices have no page
    for name in names:
        found = re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", rest)
        if found:
            say(rest[: found.start()])
            link(name, f"{at}/devices/{name}")
            rest = rest[found.end() :]
    say(rest)


def _offer_help(context: PageContext, view: View, problem: Problem) -> None:
    """Show the button that fixes a problem. Device actions appear only if exactly one device is affected."""
    match problem.action:
        case "resume":
            offer(context, "resume", "Resume rounds", dialogs.resume())
        case "abort":
            offer(context, "abort", "Abort round", dialogs.abort())
        case "name_classes" if view.classes:
            if doubts := [each for each in view.classes.doubts if each.near]:
                offer(context, "name_classes", "Answer", similar_classes(doubts))
            else:
                offer(context, "name_classes", "Name the classes", dialogs.name_classes(view.classes.names))
        case "undo_fall" | "accept_fall" if view.incident:
            _offer_answers(context, view.incident)
        case "cancel_change":
            offer(context, "cancel_change", "Cancel change", dialogs.cancel_change())
        case "prune":
            offer(context, "prune", "Remove old files", dialogs.prune())
    if len(problem.devices) == 1:
        _offer_help_for(context, problem.devices[0], problem.action, view.budgets.get(problem.kind))


def _offer_answers(context: PageContext, incident: Incident) -> None:
    if incident.can_undo:
        steps = {}
        if incident.back_to is not None:
            steps["roll back"] = "Every device gets that version under a new number, and a running round is aborted."
        if incident.suspects:
            steps["quarantine"] = "The fleet does not learn from a quarantined device until you release it."
        undo = Question(
            f"{describe_undo(incident)}?",
            " ".join(steps.values()),
            " and ".join(steps).capitalize(),
            lambda api, _: api.job_command(undo_fall, incident.back_to, incident.suspects),
            lambda done: f"Version {done.restored} is current again" if done.version else "Quarantined",
        )
        if incident.back_to is None:  # literal labels, from which docs/reference/permissions.md is written
            offer(context, "undo_fall", "Quarantine", undo, "main-one")
        elif incident.suspects:
            offer(context, "undo_fall", "Roll back and quarantine", undo, "main-one")
        else:
            offer(context, "undo_fall", "Roll back", undo, "main-one")
    if incident.kind is not Kind.HARMFUL:
        accept = Question(
            "Accept the lower accuracy?",
            "New versions are no longer compared with those from before the drop, and are released again.",
            "Accept",
            lambda api, _: api.job_command(accept_fall),
            lambda _: "Accepted",
        )
        offer(context, "accept_fall", "Accept", accept)


def _accept_labels(device: str) -> Question:
    return Question(
        f"Accept the labels of {device}?",
        "Every device gets a model that has learned from them.",
        "Accept",
        lambda api, _: api.job_command(accept_labels, device),
        lambda _: "Accepted",
    )


def _offer_help_for(context: PageContext, device: str, action: str, limit_j: float | None) -> None:
    match action:
        case "release":
            offer(context, action, "Release", dialogs.release(device))
        case "shut_out":
            offer(context, action, "Quarantine", dialogs.shut_out(device))
        case "accept_labels":
            offer(context, action, "Accept labels", _accept_labels(device))
        case "approve":
            offer(context, action, "Approve", dialogs.approve(device))
        case "log_of_device":
            offer(context, action, "Show log", dialogs.log_of_device(device))
        case "set_budget":
            offer(context, action, "Change budget", dialogs.set_budget(device, limit_j))
        case "set_training_budget":
            offer(context, action, "Change training budget", dialogs.set_training_budget(device, limit_j))


def similar_classes(doubts: Sequence[DoubtView]) -> Question:
    asked = {f"class-{place}": doubt for place, doubt in enumerate(doubts[:ASKED_AT_ONCE])}

    def decide(api: ApiContext, values: Values) -> None:
        for name, doubt in asked.items():
            if answer := values.get(name):
                api.job_command(classes.change_class, doubt.name, doubt.near if answer == SAME else "")

    return Question(
        "Classes",
        "New classes are added automatically. These names are very similar to existing classes, so please check them.",
        "Save",
        decide,
        lambda _: "Classes saved",
        [
            Field(
                name,
                f"{doubt.name}, on {doubt.device}",
                choices={"": "decide later", SAME: f"is the same as {doubt.near}", "new": "is a separate class"},
            )
            for name, doubt in asked.items()
        ],
    )
