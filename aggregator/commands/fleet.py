"""Commands that show the fleet's status and leaves, and open its web page."""

import os
import time
import webbrowser
from functools import partial
from typing import Annotated, Final
from urllib.parse import quote, urlsplit

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from bitfleet.aggregator.api.client import ClientError
from bitfleet.aggregator.api.views import Columns, Json, ago, at, some_of
from bitfleet.aggregator.api.views.devices import doing, not_asked, not_fine_tuning, presence, running
from bitfleet.aggregator.api.views.energy import day_joules, used
from bitfleet.aggregator.api.views.fleet import outlook
from bitfleet.aggregator.api.views.models import (
    model_accuracy,
    model_title,
    rung_heading,
    rung_namer,
    short_accuracy,
    unused_rungs,
)
from bitfleet.aggregator.api.views.rounds import round_state
from bitfleet.aggregator.commands.console import JobOption, JsonOption, Server, VerboseOption, query, show, table_of
from bitfleet.aggregator.commands.gains import gain_lines, gain_table
from bitfleet.aggregator.commands.invitation import url_for_devices
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.ports import LOOPBACK
from bitfleet.common.number_formats import plural, span
from bitfleet.common.spelling import PROGRAM, spell
from bitfleet.common.terminal import Table, say, shown
from bitfleet.protocol.classifier.class_names import quoted
from bitfleet.protocol.wire.messages import Status

ON_A_DEVICE: Final = (spell("doctor"), spell("run"))
"""The commands in problems that are typed on a device."""
EXPECTED: Final = frozenset({"revoked", "at-work"})
"""Routine reasons for excluding a device from rounds, which `status` does not list."""
PROBLEMS: Final = frozenset({"offline", "never-connected", "quarantined", "declined", "throttled", "safe-mode"})
"""Reasons that are in the list of problems as well."""
MOST_TOLD: Final = 10
"""Number of devices for which `status` adds a line below the table."""
MOST_ROWS: Final = 10
"""The row limit of the `status` table, which keeps the problems above it on the screen."""
_FEW_COLUMNS: Final[Columns] = {
    "device": "id",
    "name": "display_name",
    "status": presence,
    "doing": doing,
    "progress": lambda row: f"{row['progress']:.0%}" if row["task"] and row["status"] != Status.OFFLINE else "",
    "precision": lambda row: running(row) + _fixed_note(row["precision"], row.get("fixed_rung", "")),
    "accuracy": lambda row: row.get("accuracy", ""),
    "J a day": lambda row: _against_budget(row.get("planned_j_per_day"), row.get("day_limit_j")),
    "budget used": lambda row: used(row.get("budget_used")),
}
DEVICES: Final[Columns] = {**_FEW_COLUMNS, "last update": lambda row: ago(row.get("last_update_at", 0.0))}
_RUNG_KEYS: Final = ("precision", "model_precision", "moving_to", "fixed_rung")
SEVERITIES: Final = {"critical": "red", "warning": "yellow", "info": "blue"}


def open_page(server: Server) -> None:
    """Print a link that signs you in to the web page, and open it if there is a browser. It works once."""
    url = server.url
    is_over_ssh = "SSH_CONNECTION" in os.environ
    if is_over_ssh and url.startswith("https:"):  # without TLS, the link's code must not cross the network
        url = url_for_devices(url)
    try:
        link = server.sign_in_link(url)
    except ClientError:  # without a token, the page asks
        link = url
    say(link)
    address = urlsplit(url)
    if is_over_ssh and address.hostname in LOOPBACK:
        tunnel = f"ssh -L {address.port}:{address.netloc}"
        say(f"This link works only on this machine. Connect with '{tunnel}', or serve with --lan.", stderr=True)
    webbrowser.open(link)


def status(
    server: Server,
    as_json: JsonOption = False,
    *,
    job: JobOption = "main",
    every: Annotated[
        bool, typer.Option("--all", help=f"List all devices, even if there are over {MOST_ROWS}.")
    ] = False,
    verbose: VerboseOption = False,
) -> None:
    """Show the fleet's health, its model and accuracy, and what its devices are doing."""
    show(
        server.get(query("/status", job=job, brief=None if every or as_json else "true")),
        partial(status_table, url=server.url, every=every, verbose=verbose),
        as_json=as_json,
    )


def status_table(answer: Json, url: str = "", *, every: bool = False, verbose: bool = False) -> RenderableType:
    """Show problems, the fleet and its devices. If there are no devices, explain how to join at `url`."""
    found = answer["problems"]
    others = answer["leaves"]
    well = _all_is_well(answer.get("headline"))
    parts: list[RenderableType] = [*well, *_problems(found, url)]
    has_progress = bool(answer.get("progress"))
    if verbose or not has_progress or answer.get("next_round_at") or not answer["devices"]:
        parts.append(_fleet(answer))
    if not (answer["live"] or answer.get("unlisted") or others):
        has_applicants = any(problem["kind"] == "approval" for problem in found)
        return Group(*parts, *([] if has_applicants else first_device(url)))
    live = answer["live"]
    count = len(live) + answer.get("unlisted", 0)
    if has_progress:
        named = rung_namer(answer["architecture"])
        records = {model["rung"]: model["accuracy_record"] for model in answer["models"]}
        accuracies = {rung: short_accuracy(record) for rung, record in records.items() if record}
        live = [device | {"accuracy": accuracies.get(device["model_precision"], "")} for device in live]
        live = [device | {key: named(device.get(key, "")) for key in _RUNG_KEYS} for device in live]
        parts += map(shown, _summary(answer, verbose=verbose))
    else:
        in_headline = well and any(file["accuracy"] for file in answer["running"])
        parts += [
            shown(line) for line in (answer.get("activity"), "" if in_headline else answer.get("accuracy")) if line
        ]
    if verbose:
        parts += findings(answer["evaluation"]) if answer.get("evaluation") else []
        parts += gain_lines(answer.get("gain"))
        parts += gain_table(live) if every or 1 < count <= MOST_ROWS else []
    if others:
        parts.append(_leaf_table(others))
    columns = DEVICES if verbose or not has_progress else _FEW_COLUMNS
    headed = {
        rung_heading(answer.get("rungs")) if title == "precision" else title: cell for title, cell in columns.items()
    }
    parts += _devices(live, found, count=count, every=every, columns=headed)
    return Group(*parts)


def _fixed_note(chosen: str, fixed: str) -> str:
    """A device has another rung while its fixed one is being made, or if it cannot run that."""
    if not fixed:
        return ""
    return " (fixed)" if chosen == fixed else f" ({fixed} is fixed)"


def _against_budget(planned_j: float | None, limit_j: float | None) -> str:
    return day_joules(planned_j) + ("" if planned_j is None or limit_j is None else f" of {day_joules(limit_j)}")


def _summary(answer: Json, *, verbose: bool) -> list[str]:
    """Describe a pretrained fleet's models and its work."""
    models = answer["models"]
    lines = [f"{model_title(model)}: {model_accuracy(model)}" for model in models] or ["No model yet."]
    lines += [
        f"{model['name']} was fine-tuned without the pictures of {some_of(model['fine_tuned_without'])}."
        for model in models
        if model.get("fine_tuned_without")
    ]
    records = filter(None, (model["accuracy_record"] for model in models))
    notes = [caveat for record in records for caveat in record.get("caveats", ())]
    evaluation = answer["evaluation"]
    if evaluation and evaluation["accuracy"] is None and not verbose:
        notes.append(evaluation["advice"])
    lines += dict.fromkeys(notes)
    progress = answer["progress"]
    is_waiting = not (progress["is_idle"] or progress["is_timed"])
    now = answer["activity"] if is_waiting else ""
    lines.append(now or f"{progress['title']}. {outlook(progress)}".strip())
    lines += progress.get("waits", ())
    if verbose:
        left_out = [device for device in answer["live"] if device["not_fine_tuning"]]
        lines += [] if is_waiting else [answer["activity"]]
        lines += [*_rungs(answer), *map(not_fine_tuning, left_out[:MOST_TOLD]), answer["accuracy"]]
        lines.append(answer.get("unchecked_labels", ""))
    elif progress.get("left_out"):
        lines.append(f"Left out for their budgets: {some_of(progress['left_out'])}.")
    return list(filter(None, lines))


def _rungs(answer: Json) -> list[str]:
    """Return a line for each rung in use, unless the job's activity says the same, and one line for all others."""
    rungs = answer.get("rungs", [])
    unused = [each["rung"] for each in rungs if each["code"] == Why.UNUSED]
    lines = [each["text"] for each in rungs if each["rung"] not in unused and each["text"] != answer["activity"]]
    return [*lines, unused_rungs(list(map(rung_namer(answer["architecture"]), unused)))] if unused else lines


def _all_is_well(headline: Json | None) -> list[Text]:
    """The headline, unless it is the first problem, which is printed with its remedy."""
    if headline is None or headline["severity"] or not headline["since"]:
        return []
    return [
        Text(style="bold green")
        + shown(f"{headline['text']} (no problems for {span(time.time() - headline['since'])})")
    ]


def _fleet(answer: Json) -> Text:
    where = _progress(answer["round"], answer["rounds_planned"], round_state(answer["state"], answer.get("ending", "")))
    why = f": {answer['paused_because']}" if answer["paused_because"] else ""
    held = f", paused{why}" if answer["paused"] else ""
    if not held and answer.get("next_round_at"):
        held = f"; the next one starts {at(answer['next_round_at'])}, or immediately with '{spell('resume')}'"
    details = (
        f": {where}{held}; model {answer['model_version']}; {answer['online']} of {plural(answer['devices'], 'device')}"
        f" online; broker {answer['broker']}"
    )
    return Text.assemble((answer["fleet"], "bold"), shown(details))


def _devices(
    live: list[Json], problems: list[Json], *, count: int, every: bool, columns: Columns
) -> list[RenderableType]:
    """A table of all devices of a small fleet, and of those with problems in a large one. It has `count` in all."""
    named = {name for problem in problems for name in problem["devices"]}
    listed = live if every or count <= MOST_ROWS else [device for device in live if device["id"] in named][:MOST_ROWS]
    parts: list[RenderableType] = [table_of(listed, columns)] if listed else []
    if len(listed) < count:
        parts.append(shown(f"To list all {count:,} devices: {spell('status --all')}"))
    unexplained = [
        device
        for device in live
        if device["id"] not in named or (device.get("not_asked") or {}).get("code") not in PROBLEMS
    ]
    return [*parts, *_left_out(unexplained, has_all=len(live) == count)]


def findings(evaluation: Json) -> list[Text]:
    """Describe a model's most common mistakes, and which pictures would help."""
    lines = [f"{evaluation['confusions']}."] if evaluation["confusions"] else []
    if evaluation.get("advice"):
        lines.append(evaluation["advice"])
    elif evaluation["wanted"]:
        lines.append(f"More pictures of {quoted(evaluation['wanted'])} would help most.")
    return [shown(f"  {line}") for line in lines]


def _problems(answer: list[Json], url: str) -> list[Text]:
    """Format each problem with its age and remedy. `url` is the aggregator's address."""
    lines = []
    for problem in answer:
        since = f" (for {span(time.time() - problem['since'])})" if problem["since"] else ""
        until = f" It ends in {span(problem['until'] - time.time())}." if problem["until"] > time.time() else ""
        leaf = problem.get("leaf", "")
        takes_url = problem["command"].startswith(PROGRAM) and not problem["command"].startswith(ON_A_DEVICE)
        there = f" --url {url}/leaves/{leaf}" if leaf and takes_url else ""
        label = Text(f"{problem['severity']}: ", SEVERITIES[problem["severity"]])
        where = f"{leaf}: " if leaf else ""
        lines += [label + shown(f"{where}{problem['summary']}{since}"), shown(f"  {problem['remedy']}{until}")]
        if problem["command"]:  # on its own line, for copying
            lines.append(shown(f"    {problem['command']}{there}"))
    return lines


def _left_out(live: list[Json], *, has_all: bool) -> list[Text]:
    """Return one line for each device that rounds exclude. Unless `live` `has_all` devices, their number is unknown."""
    lines = [
        shown(f"{device['id']} is not asked to train: {not_asked(device['not_asked'])}")
        for device in live
        if device.get("not_asked") and device["not_asked"]["code"] not in EXPECTED
    ]
    more = len(lines) - MOST_TOLD if has_all else 0
    return lines[:MOST_TOLD] + ([shown(f"{more} more are not asked to train: see explain DEVICE")] if more > 0 else [])


def _progress(number: int, planned: int, state: str) -> str:
    if not number:
        return "before the first round"
    if planned and number > planned:  # a rollback also counts as a round
        return f"all {plural(planned, 'round')} done, then round {number}, {state}"
    return f"round {number}{f' of {planned}' if planned else ''}, {state}"


def first_device(url: str) -> list[Text]:
    """Explain how to add the first device."""
    lines = [
        "No devices yet. Create a join token, then use it on the device:",
        f"  {spell('token')}",
        f"  {spell('join --aggregator')} {url or 'URL'} --token TOKEN",
    ]
    if urlsplit(url).hostname in LOOPBACK:
        lines.append(
            "This address works only on this machine. Other devices need its network address, and an aggregator"
            " started with --lan."
        )
    return [shown(line) for line in lines]


def leaves(
    *,
    forget: Annotated[str, typer.Option(metavar="NAME", help="Remove a leaf that will not come back.")] = "",
    server: Server,
    as_json: JsonOption = False,
) -> None:
    """List the leaf aggregators of a root: their devices, and when each was last seen.

    To run another command on one leaf, use its path at the root:

    [bold]bitfleet device list --url http://127.0.0.1:8700/leaves/north[/bold]
    """
    if forget:
        server.delete(f"/leaves/{quote(forget, '')}")
        say(f"removed leaf aggregator {forget}; it will be listed again if it comes back")
    else:
        show(server.get("/leaves"), _leaf_table, as_json=as_json)


def _leaf_table(answer: list[Json]) -> Table:
    table = Table("leaf", "devices", "online", "problems", "seen", "version", "address")
    for leaf in answer:
        seen = ago(leaf["seen_at"]) if leaf["is_there"] else f"away, seen {ago(leaf['seen_at'])}"
        counts = (str(leaf[name]) for name in ("devices", "online", "problems"))
        table.add_row(leaf["name"], *counts, seen, leaf["version"], leaf["address"])
    return table
