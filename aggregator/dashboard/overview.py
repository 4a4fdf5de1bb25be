"""The Overview page: what needs attention, then the state of the job."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.fleet import how_to_rate, privacy_view, status_view
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.page import awaited_devices, device_settings
from bitfleet.aggregator.api.queries.rounds import round_views
from bitfleet.aggregator.api.views.fleet import StatusView, end_of_work, leaf_table, outlook
from bitfleet.aggregator.api.views.rounds import round_table
from bitfleet.aggregator.dashboard.job_actions import undo_label
from bitfleet.aggregator.dashboard.models import ladder_chart
from bitfleet.aggregator.dashboard.rendering import Variables, Visit
from bitfleet.aggregator.health.accuracy import current_incident
from bitfleet.aggregator.health.problem import NAMED
from bitfleet.aggregator.models import deployed
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.problems import Kind, Problem
from bitfleet.aggregator.rounds import ACCEPTING
from bitfleet.aggregator.storage.store import JobSession

_LATEST: Final = 5
AWAITED: Final = 8
"""How many of the devices that the round is waiting for are shown."""


def read_overview(visit: Visit, session: JobSession) -> Variables:
    context = visit.api.context
    status = status_view(session, context, "", is_brief=True, has_devices=False)
    rounds = round_views(session, Window(_LATEST), newest_first=True, job=context.job).rows
    is_collecting = rounds and rounds[0].state in ACCEPTING
    ladder = ladder_view(session, context.job, context=context)
    uses_lower_rung = any(rung.devices and rung.accuracy is not None for rung in ladder.rungs[1:])
    return {
        "status": status,
        "problems": [_with_remedies(visit, session, problem) for problem in status.problems],
        "awaits_approval": any(problem.kind is Kind.APPROVAL for problem in status.problems),
        "leaves": leaf_table(status.leaves),
        "rounds": round_table(rounds),
        "awaited": awaited_devices(session, context.fleet, rounds[0].number, AWAITED) if is_collecting else [],
        "ladder_chart": ladder_chart(ladder) if uses_lower_rung else None,
        "privacy": privacy_view(session, context.job),
        "how_to_rate": how_to_rate(context),
        **(_work(status) if status.progress else _versions(status, how_to_rate(context))),
    }


def _work(status: StatusView) -> Variables:
    """For a pretrained job: its work in one sentence, and whatever else its rungs have to say."""
    assert status.progress is not None
    summary = outlook(status.progress) or status.activity
    texts = [status.activity, *(rung.text for rung in status.rungs if rung.code is not Why.UNUSED)]
    told = {"", summary, *status.progress.waits}
    return {
        "work": summary,
        "end_of_work": end_of_work(status.progress),
        "rung_activities": [text for text in dict.fromkeys(texts) if text not in told],
    }


def _versions(status: StatusView, advice: str) -> Variables:
    """For a job that trains from scratch: the versions that devices run."""
    if not status.running:
        return {"versions": "No model yet", "version_notes": []}
    accuracy = deployed.describe_accuracy(status.running)
    notes = [f"{accuracy[0].upper()}{accuracy[1:]}."] if accuracy else ["Accuracy not measured yet.", advice]
    if status.model_version > max(each.version for each in status.running):
        notes.append(f"The newest version is {status.model_version}.")
    return {"versions": deployed.describe_versions(status.running).capitalize(), "version_notes": notes}


# --- what needs attention ---

_FOR_JOB: Final = {
    "resume": "Resume rounds",
    "abort": "Abort round",
    "name_classes": "Review the classes",
    "cancel_change": "Cancel change",
    "prune": "Remove old files",
}
_FOR_DEVICE: Final = {
    "release": "Release",
    "shut_out": "Quarantine",
    "accept_labels": "Accept labels",
    "approve": "Approve",
    "log_of_device": "Show log",
    "set_budget": "Change budget",
    "set_training_budget": "Change training budget",
    "unpin": "Unpin",
}
"""The labels of the actions that problems name."""


@dataclass(frozen=True, slots=True)
class Remedy:
    """A button for an action, or a link to the `url` of a page where that action is."""

    label: str
    action: str
    target: str = ""
    url: str = ""


@dataclass(frozen=True, slots=True)
class Attention:
    """A problem. `summary` has the parts of its sentence, each with the address of the device that it names, if any."""

    problem: Problem
    summary: Sequence[tuple[str, str]]
    remedies: Sequence[Remedy]
    command: str


_ELSEWHERE: Final = {
    Kind.ROLLOUT: ("Show updates", "agents", "/agents"),
    Kind.OLD_AGENT: ("Update agents", "add_agent", "/agents"),
    Kind.PIN_ENDED: ("Show pins", "pin_job", "/models"),
    Kind.PIN_LACKS_CLASS: ("Show pins", "pin_job", "/models"),
    Kind.PIN_NOT_HELD: ("Update agents", "add_agent", "/agents"),
    Kind.TOO_FEW: ("Add devices", "create_token", "/devices"),
}
"""Problems that are fixed on another page: the label, the action that determines the role, and the page."""


def _with_remedies(visit: Visit, session: JobSession, problem: Problem) -> Attention:
    has_other_way = problem.action or problem.leaf or problem.kind in _ELSEWHERE
    remedies = list(_remedies(visit, session, problem))
    return Attention(problem, list(_linked(visit, problem)), remedies, "" if has_other_way else problem.command)


def _linked(visit: Visit, problem: Problem) -> Iterator[tuple[str, str]]:
    rest = problem.summary
    at_leaf = f"/leaves/{problem.leaf}" if problem.leaf else ""
    names = () if problem.kind is Kind.APPROVAL else problem.devices[:NAMED]  # unapproved devices have no page
    for name in names:
        if found := re.search(rf"(?<![\w-]){re.escape(name)}(?![\w-])", rest):
            yield rest[: found.start()], ""
            yield name, visit.url(f"{at_leaf}/devices/{name}")
            rest = rest[found.end() :]
    yield rest, ""


def _remedies(visit: Visit, session: JobSession, problem: Problem) -> Iterator[Remedy]:
    if problem.leaf:
        yield Remedy(f"Go to {problem.leaf}", "status", url=visit.url(f"/leaves/{problem.leaf}/"))
        return
    if len(problem.devices) > NAMED:
        kind = "" if problem.kind is Kind.APPROVAL else problem.kind  # applicants have a table of their own
        yield Remedy("Show devices", "devices", url=visit.url("/devices", problem=kind))
    if problem.job not in {"", visit.api.context.name}:
        yield Remedy(f"Go to {problem.job}", "status", url=visit.url("/", job=problem.job))
        return
    if problem.kind in _ELSEWHERE:
        label, action, path = _ELSEWHERE[problem.kind]
        yield Remedy(label, action, url=visit.url(path))
    if problem.action in _FOR_JOB:
        yield Remedy(_FOR_JOB[problem.action], problem.action)
    elif problem.action in {"undo_fall", "accept_fall"}:
        yield from _answers_to_fall(visit, session)
    elif problem.action in _FOR_DEVICE and len(problem.devices) == 1:
        yield Remedy(_FOR_DEVICE[problem.action], problem.action, problem.devices[0])
    elif problem.action == "approve":
        yield from (Remedy(f"Approve {name}", "approve", name) for name in problem.devices[:NAMED])
    if problem.kind is Kind.BUDGET:
        named = device_settings(session, visit.api.fleet, problem.devices[:NAMED])
        yield from (Remedy(f"Let the fleet choose for {each.id}", "free_rung", each.id) for each in named if each.rung)


def _answers_to_fall(visit: Visit, session: JobSession) -> Iterator[Remedy]:
    incident = current_incident(session, visit.api.context)
    if incident is None:
        return
    if incident.can_undo:
        yield Remedy(undo_label(incident), "undo_fall")
    if incident.kind is not Kind.HARMFUL:
        yield Remedy("Accept", "accept_fall")
