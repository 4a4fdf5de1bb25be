"""Commands that show the fleet's status and leaves, and open its web page."""

import os
import time
import webbrowser
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from typing import Annotated, Final
from urllib.parse import quote, urlsplit

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from bitfleet.aggregator.api.client import ClientError, query
from bitfleet.aggregator.api.views import Column, Table, Time, at, some_of
from bitfleet.aggregator.api.views.devices import (
    Live,
    device_state,
    doing,
    not_asked,
    not_fine_tuning,
    planned_against_limit,
    running,
)
from bitfleet.aggregator.api.views.energy import used
from bitfleet.aggregator.api.views.fleet import LeafView, Progress, StatusView, end_of_work, leaf_table, outlook
from bitfleet.aggregator.api.views.models import (
    GainView,
    findings,
    gain_text,
    model_accuracy,
    rung_heading,
    rung_namer,
    running_title,
    short_accuracy,
    unused_rungs,
)
from bitfleet.aggregator.api.views.pins import pin_cell, pin_sentences
from bitfleet.aggregator.api.views.rounds import round_state
from bitfleet.aggregator.commands.console import MAIN, JobOption, Server, VerboseOption, drawn, show, show_list
from bitfleet.aggregator.commands.state_options import JsonOption
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.ports import LOOPBACK
from bitfleet.aggregator.problems import Headline, Kind, Problem
from bitfleet.common import terminal
from bitfleet.common.number_formats import plural, span
from bitfleet.common.spelling import PROGRAM, spell
from bitfleet.common.terminal import say, shown
from bitfleet.protocol.classifier.gain import Verdict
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
SEVERITIES: Final = {"critical": "red", "warning": "yellow", "info": "blue"}
_HELPS: Final = {
    Verdict.HELPS: "yes",
    Verdict.ONE_CLASS: "yes",
    Verdict.MAY_HELP: "uncertain",
    Verdict.NO_HELP: "no",
    Verdict.TOO_FEW: "too few to tell",
}


def open_page(server: Server) -> None:
    """Print a link that signs you in to the web page, and open it if there is a browser. It works once."""
    from bitfleet.aggregator.commands.invitation import url_for_devices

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
    job: JobOption = MAIN,
    every: Annotated[
        bool, typer.Option("--all", help=f"List all devices, even if there are over {MOST_ROWS}.")
    ] = False,
    verbose: VerboseOption = False,
) -> None:
    """Show the fleet's health, its model and accuracy, and what its devices are doing."""
    answer = server.get(query("/status", job=job, brief=None if every or as_json else "true"))
    show(answer, StatusView, partial(status_table, url=server.url, every=every, verbose=verbose), as_json=as_json)


def status_table(status: StatusView, url: str = "", *, every: bool = False, verbose: bool = False) -> RenderableType:
    """Show problems, the fleet and its devices. If there are no devices, explain how to join at `url`."""
    parts: list[RenderableType] = [*_all_is_well(status.headline), *_problems(status.problems, url)]
    if verbose or not status.progress or status.next_round_at or not status.devices:
        parts.append(_fleet(status))
    if not (status.live or status.unlisted or status.leaves):
        has_applicants = any(problem.kind is Kind.APPROVAL for problem in status.problems)
        return Group(*parts, *([] if has_applicants else first_device(url)))
    lines = _pretrained(status, status.progress, verbose=verbose) if status.progress else _from_scratch(status)
    parts += map(shown, filter(None, [*lines, *pin_sentences(status.pins)]))
    if verbose:
        parts += _gains(status, every=every)
    if status.leaves:
        parts.append(drawn(leaf_table(status.leaves)))
    return Group(*parts, *_devices(status, every=every, verbose=verbose))


def _is_well(headline: Headline) -> bool:
    return not headline.severity and bool(headline.since)


def _all_is_well(headline: Headline) -> Iterator[Text]:
    """The headline, unless it is the first problem, which is printed with its remedy."""
    if _is_well(headline):
        yield shown(f"{headline.text} (no problems for {span(time.time() - headline.since)})", "bold green")


def _problems(problems: Sequence[Problem], url: str) -> Iterator[Text]:
    """Format each problem with its age and remedy. `url` is the aggregator's address."""
    now = time.time()
    for problem in problems:
        since = f" (for {span(now - problem.since)})" if problem.since else ""
        until = f" It ends in {span(problem.until - now)}." if problem.until > now else ""
        where = f"{problem.leaf}: " if problem.leaf else ""
        yield Text(f"{problem.severity}: ", SEVERITIES[problem.severity]) + shown(f"{where}{problem.summary}{since}")
        yield shown(f"  {problem.remedy}{until}")
        if problem.command:  # on its own line, for copying
            takes_url = problem.command.startswith(PROGRAM) and not problem.command.startswith(ON_A_DEVICE)
            there = f" --url {url}/leaves/{problem.leaf}" if problem.leaf and takes_url else ""
            yield shown(f"    {problem.command}{there}")


def _fleet(status: StatusView) -> Text:
    held = ""
    if status.paused:
        held = f", paused: {status.paused_because}" if status.paused_because else ", paused"
    elif status.next_round_at:
        held = f"; the next one starts {at(status.next_round_at)}, or immediately with '{spell('resume')}'"
    online = f"{status.online} of {plural(status.devices, 'device')} online"
    details = f": {_round(status)}{held}; model {status.model_version}; {online}; broker {status.broker}"
    return Text.assemble((status.fleet, "bold"), shown(details))


def _round(status: StatusView) -> str:
    if not status.round:
        return "before the first round"
    planned = status.rounds_planned
    state = round_state(status.state, status.ending)
    if planned and status.round > planned:  # a rollback also counts as a round
        return f"all {plural(planned, 'round')} done, then round {status.round}, {state}"
    return f"round {status.round}{f' of {planned}' if planned else ''}, {state}"


def _from_scratch(status: StatusView) -> list[str]:
    is_in_headline = _is_well(status.headline) and any(file.accuracy for file in status.running)
    return [status.activity, "" if is_in_headline else status.accuracy]


def _pretrained(status: StatusView, progress: Progress, *, verbose: bool) -> list[str]:
    """Describe a pretrained fleet's models and its work. Some lines may be empty."""
    models = status.models
    lines = [f"{running_title(model)}: {model_accuracy(model)}" for model in models] or ["No model yet."]
    lines += [
        f"{model.name} was fine-tuned without the pictures of {some_of(model.fine_tuned_without)}."
        for model in models
        if model.fine_tuned_without
    ]
    notes = [caveat for model in models if model.accuracy_record for caveat in model.accuracy_record.caveats]
    if status.evaluation and status.evaluation.accuracy is None and not verbose:
        notes.append(status.evaluation.advice)
    lines += dict.fromkeys(notes)
    is_waiting = not (progress.is_idle or progress.is_timed)
    now = status.activity if is_waiting else ""
    lines += [now or f"{progress.title}. {outlook(progress)}".strip(), *progress.waits, end_of_work(progress)]
    if verbose:
        left_out = [device for device in status.live if device.not_fine_tuning]
        lines += ["" if is_waiting else status.activity, *_rungs(status), *map(not_fine_tuning, left_out[:MOST_TOLD])]
        lines += [status.accuracy, status.unchecked_labels]
    elif progress.left_out:
        lines.append(f"Left out for their budgets: {some_of(progress.left_out)}.")
    return lines


def _rungs(status: StatusView) -> list[str]:
    """Return a line for each rung in use, unless the job's activity says the same, and one line for all others."""
    named = rung_namer(status.architecture)
    unused = [named(each.rung) for each in status.rungs if each.code is Why.UNUSED]
    lines = [each.text for each in status.rungs if each.code is not Why.UNUSED and each.text != status.activity]
    return [*lines, unused_rungs(unused)] if unused else lines


def _gains(status: StatusView, *, every: bool) -> Iterator[RenderableType]:
    """Describe the model's mistakes, and what the fleet adds. The table has the devices with any figure."""
    if status.evaluation:
        yield from (shown(f"  {line}") for line in findings(status.evaluation))
    if status.gain:
        yield shown(gain_text(status.gain))
    gains = {
        row.id: gain for row in status.live if (gain := row.gain) and (gain.alone or gain.fleet or gain.fine_tuned)
    }
    if gains and (every or 1 < len(status.live) + status.unlisted <= MOST_ROWS):
        table = terminal.Table("device", "points gained", "own classes", "fleet helps")
        for device, gain in gains.items():
            points = "" if gain.points is None else f"{gain.points:+}"
            classes = f"{gain.classes_alone} of {gain.classes_with_fleet}" if gain.classes_alone else ""
            table.add_row(device, points, classes, _helps(gain))
        yield table


def _helps(gain: GainView) -> str:
    if gain.verdict is Verdict.NO_HELP and (gain.classes_alone or 0) < (gain.classes_with_fleet or 0):
        return "only adds classes"
    return _HELPS.get(gain.verdict, "")


def _devices(status: StatusView, *, every: bool, verbose: bool) -> Iterator[RenderableType]:
    """List all devices of a small fleet, and those with problems in a large one."""
    count = len(status.live) + status.unlisted
    troubled = {name for problem in status.problems for name in problem.devices}
    listed = status.live
    if count > MOST_ROWS and not every:
        listed = [device for device in listed if device.id in troubled][:MOST_ROWS]
    if listed:
        table = _live_table(status, listed)
        yield drawn(table if verbose or not status.progress else table.without("last update"))
    if len(listed) < count:
        yield shown(f"To list all {count:,} devices: {spell('status --all')}")
    yield from _left_out(status, troubled)


def _live_table(status: StatusView, devices: Sequence[Live]) -> Table[Live]:
    named = rung_namer(status.architecture if status.progress else None)

    def accuracy(device: Live) -> str:
        """A rung has several versions in use if some of them are pinned."""
        if device.test and device.test.pictures:
            return ""
        pinned = device.pin.version if device.pin and device.pin.has_arrived else None
        of_rung = [model for model in status.models if model.rung == device.model_precision]
        same = [model for model in of_rung if (model.version if model.is_pinned else None) == pinned] or of_rung
        if len(same) != 1 or same[0].accuracy_record is None:
            return ""
        return short_accuracy(same[0].accuracy_record) if device.has_labels else "not known here"

    def rung(device: Live) -> str:
        """A device has another rung while its fixed one is being made, or if it cannot run that."""
        if not device.fixed_rung:
            return running(device, named)
        fixed = "fixed" if device.precision == device.fixed_rung else f"{named(device.fixed_rung)} is fixed"
        return f"{running(device, named)} ({fixed})"

    columns: list[Column[Live]] = [
        Column("device", lambda row: row.id),
        Column("name", lambda row: row.display_name),
        Column("status", device_state),
        Column("doing", doing),
        Column("progress", lambda row: f"{row.progress:.0%}" if row.task and row.status != Status.OFFLINE else ""),
        Column(rung_heading(status.rungs), rung),
        Column("pin", lambda row: pin_cell(row.pin)),
        Column("tested here", lambda row: row.test.figure if row.test else ""),
        Column("fleet's accuracy", accuracy),
        Column("J a day", planned_against_limit),
        Column("budget used", lambda row: used(row.budget_used)),
        Column("last update", lambda row: Time(row.last_update_at)),
    ]
    return Table(columns, devices)


def _left_out(status: StatusView, troubled: Collection[str]) -> Iterator[Text]:
    """Yield a line for each device that rounds exclude, unless that is routine, or one of the problems says it."""
    lines = []
    for device in status.live:
        why = device.not_asked
        if why and why.code not in EXPECTED and not (device.id in troubled and why.code in PROBLEMS):
            lines.append(f"{device.id} is not asked to train: {not_asked(why)}")
    yield from map(shown, lines[:MOST_TOLD])
    if len(lines) > MOST_TOLD and not status.unlisted:
        yield shown(f"{len(lines) - MOST_TOLD} more are not asked to train: see explain DEVICE")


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
        show_list(server.get("/leaves"), LeafView, leaf_table, as_json=as_json)
