"""The page of one device: its precision, energy, budget, updates and actions."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from statistics import median
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator.api.queries.devices import device_detail, group_names
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.models import newest_version
from bitfleet.aggregator.api.views.devices import DeviceDetail, Receipt, limit_j, running
from bitfleet.aggregator.api.views.energy import used
from bitfleet.aggregator.api.views.explanation import alternative_table, rung_table
from bitfleet.aggregator.api.views.members import DeviceAgentView
from bitfleet.aggregator.api.views.models import LadderView, model_title, not_offered
from bitfleet.aggregator.dashboard import dialogs, ladder, words
from bitfleet.aggregator.dashboard.day import show_day
from bitfleet.aggregator.dashboard.devices import budget
from bitfleet.aggregator.dashboard.forms import offer
from bitfleet.aggregator.dashboard.frame import Page
from bitfleet.aggregator.dashboard.gain import show_gain
from bitfleet.aggregator.dashboard.live import Missing, PageContext
from bitfleet.aggregator.dashboard.parts import (
    Cell,
    Column,
    badge,
    box,
    card,
    disclosure,
    download,
    facts,
    heading,
    link,
    say,
    shared,
    small,
    table,
    when,
)
from bitfleet.aggregator.dashboard.presence import doing, presence_of, show_presence
from bitfleet.aggregator.dashboard.words import NOTHING
from bitfleet.aggregator.health import Kind
from bitfleet.aggregator.health.problem import WORDINGS
from bitfleet.aggregator.members.rollout import RolloutState
from bitfleet.aggregator.models import forgotten
from bitfleet.aggregator.planner.records import DeviceChoice, DeviceInfo, DeviceReport
from bitfleet.aggregator.planner.rungs.advice import describe_savings
from bitfleet.aggregator.planner.rungs.measurements import described
from bitfleet.aggregator.planner.selection import ENERGY
from bitfleet.aggregator.problems import Cause, Exclusion
from bitfleet.aggregator.scheduler import energy_ledger
from bitfleet.aggregator.storage.history import DAY_S
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Export, Round, Update
from bitfleet.common.number_formats import plural

PACE_ROUNDS: Final = 5
PACE_SAMPLE: Final = 100
"""Updates per round: enough for a median, and quick in a large fleet."""
SLOW: Final = 2.0
"""A device is slow if it takes more than this multiple of the median."""
RECEIPTS: Final = 10
"""Updates shown."""
_PAGE: Final = re.compile(r"https?://[\w.:\[\]-]+/", re.ASCII)
"""A device could otherwise make the link run a script."""


@dataclass(frozen=True, slots=True)
class Pace:
    """Median seconds from the start of a round to the answer, and of training; `usual` is for the other devices."""

    total_s: float
    train_s: float
    usual_total_s: float
    usual_train_s: float

    @property
    def cause(self) -> str:
        """Why the device is slow; empty if it is not."""
        if self.total_s <= SLOW * self.usual_total_s:
            return ""
        by_training = self.train_s - self.usual_train_s > (self.total_s - self.usual_total_s) / 2
        return "training" if by_training else "transfers or waiting"


def pace_of(session: JobSession, device: str) -> Pace | None:
    """Measure the pace over the device's last rounds; return None if no other device answered in them."""
    times = select(Update.round, Update.received_at - Round.opened_at, Update.train_s)
    times = times.join(Round, (Round.job == Update.job) & (Round.number == Update.round)).where(Update.accepted)
    own = session.execute(
        times.where(Update.device == device).order_by(Update.received_at.desc()).limit(PACE_ROUNDS)
    ).all()
    same_rounds = times.where(Update.round.in_([row.round for row in own]), Update.device != device)
    others = session.execute(
        same_rounds.order_by(Update.digest).limit(PACE_ROUNDS * PACE_SAMPLE)
    ).all()  # a random order
    if not others:
        return None
    return Pace(*(median(row[column] for row in rows) for rows in (own, others) for column in (1, 2)))


@dataclass(frozen=True)
class View:
    """What the page shows."""

    device: DeviceDetail
    file: Export | None
    """The model file that it runs, if that is still kept."""
    accuracies: Mapping[str, float]
    """The newest model's accuracy by precision."""
    groups: list[str]
    pace: Pace | None
    ladder: LadderView
    training_j: float = 0.0
    """In the last 24 hours, as on the Energy page."""


def read(session: JobSession, context: PageContext) -> View:
    name = context.request.path_params["name"]
    device = device_detail(session, context.api.fleet, name)
    if device is None:
        raise Missing(f"No device of this fleet is named {name}.")
    newest = newest_version(session)
    accuracies = select(Export.precision, Export.accuracy).where(Export.version == newest, Export.accuracy.is_not(None))
    file = session.get(Export, (device.model_version, device.model_precision or device.precision))
    is_kept = file is not None and forgotten.can_download(session, context.api.fleet.blobs, file.digest)
    found: dict[str, float] = dict(session.execute(accuracies).all())  # type: ignore[arg-type]  # rows are pairs
    pace = context.cached(device.last_update_at, partial(pace_of, session, name))
    groups = group_names(session)
    before = session.job
    session.enter(device.job)
    job = context.api.fleet.jobs[device.job]
    rungs = ladder_view(session, job.job, name, job)
    session.enter(before)
    since = energy_ledger.today_since(context.now)
    spent = energy_ledger.spent_between(session, [name], since, since + DAY_S)[name]
    return View(device, file if is_kept else None, {} if rungs.rungs else found, groups, pace, rungs, spent.training_j)


def show(context: PageContext, view: View) -> None:
    device = view.device
    with heading(device.display_name or device.id, device.id if device.display_name else ""):
        _actions(context, view)
    with box("grid"):
        if device.not_asked:
            _not_asked(context, device, device.not_asked)
        elif device.not_fine_tuning:
            with box("notice w12", key="not fine-tuning"):
                say(f"It was {device.not_fine_tuning}.", tag="p")
        if device.left_out:
            _left_out(device)
        if device.error:
            _last_error(device)
        if DeviceInfo.view(device.birth).camera:
            _camera(device)
        _state(view)
        _energy(context, view)
        _precision(context, view)
        _day(device)
        _comparison(view)
        if device.quarantine.causes:
            _causes(device.quarantine.causes)
        with disclosure("Gains and updates", "w12") if view.ladder.rungs else box("w12"), box("grid"):
            if device.gain:
                show_gain(device.gain)
            _receipts(device)


def _actions(context: PageContext, view: View) -> None:
    device = view.device
    if device.revoked:
        return
    offer(context, "log_of_device", "Show log", dialogs.log_of_device(device.id))
    offer(context, "rename", "Rename", dialogs.rename(device.id, device.display_name))
    offer(context, "set_group", "Change group", dialogs.set_group(device.id, device.group, view.groups))
    if not device.quarantine.reason:
        offer(context, "shut_out", "Quarantine", dialogs.shut_out(device.id))
    offer(context, "revoke", "Remove", dialogs.revoke(device.id), "danger")


def _not_asked(context: PageContext, device: DeviceDetail, exclusion: Exclusion) -> None:
    """Show why rounds exclude the device, with a button or a remedy."""
    with box("notice w12", key="not asked"):
        with box(), box(tag="p"):
            say(f"Does not train: {exclusion.reason}. ")
            if exclusion.until > device.seen_at:
                say("Ends in ")
                when(exclusion.until, "until")
        if device.quarantine.reason:
            offer(context, "release", "Release", dialogs.release(device.id))
        elif exclusion.code == ENERGY:
            _offer_training_budget(context, device)
        elif exclusion.remedy:
            say(f"What to do: {exclusion.remedy}", "small")


def _left_out(device: DeviceDetail) -> None:
    with box("notice w12", key="left out"):
        say(f"The fleet does not learn from its pictures: {device.left_out}.", tag="p")
        say(f"What to do: {WORDINGS[Kind.LABELS].remedy}", "small")


def _last_error(device: DeviceDetail) -> None:
    with box("notice w12", key="error"), box(tag="p"):
        say("Last error, ")
        when(device.error_at)
        say(f": {device.error}")


def _camera(device: DeviceDetail) -> None:
    """Link to the page on the device. It needs the owner's key, so the aggregator cannot show any picture."""
    waiting = plural(DeviceReport.view(device.telemetry).unlabelled, "unlabelled picture")
    page = DeviceInfo.view(device.birth).camera
    with box("notice w12", key="camera"):
        say(f"Its camera has {waiting}. Only the owner of the device can see them.", tag="p")
        if _PAGE.fullmatch(page):
            link("Label pictures", page, "button").props["rel"] = "noreferrer"


def _state(view: View) -> None:
    device = view.device
    info = DeviceInfo.view(device.birth)
    report = DeviceReport.view(device.telemetry)
    presence = presence_of(device)
    with card("Now", classes="w8"):
        facts(
            {
                "State": partial(show_presence, presence),
                "Last seen": partial(when, device.seen_at),
                "Doing": doing(report) if presence.is_online else NOTHING,
                "Message": report.note or NOTHING,
                "Model": partial(_model, view),
                **_accuracy(device),
                "Latency": f"{report.latency_p50_ms:.3g} ms" if report.latency_p50_ms else NOTHING,
                "Pictures": f"{device.samples:,}",
            },
        )
        with disclosure("More about this device"):
            facts(
                {
                    "Trains": device.trains,
                    "Group": device.group or NOTHING,
                    "Job": device.job,
                    "Processor": f"{info.processor}, {info.cores} cores" if device.birth else NOTHING,
                    "Memory": words.size(info.memory_bytes) if device.birth else NOTHING,
                    "Energy meters": ", ".join(info.meters) or "none: energy is estimated",
                    "Agent": partial(_agent, device.agent),
                    "Sent": words.size(device.sent_bytes),
                    "Received": words.size(device.received_bytes),
                },
            )
        if view.pace:
            say(_pace(view.pace), "small gap" if view.pace.cause else "soft small gap", "p")


def _pace(pace: Pace) -> str:
    own = f"{words.seconds(pace.total_s)} ({words.seconds(pace.train_s)} of computing)"
    usual = f"{words.seconds(pace.usual_total_s)} ({words.seconds(pace.usual_train_s)})"
    cause = f" It is slow because of {pace.cause}." if pace.cause else ""
    return f"In its last rounds it replied after {own}; the median of the others is {usual}.{cause}"


def _accuracy(device: DeviceDetail) -> dict[str, str]:
    return {"Accuracy": device.accuracy} if device.accuracy else {}


def _model(view: View) -> None:
    version = view.device.model_version
    if not version:
        say("none yet")
        return
    if view.device.model:
        say(f"{model_title(view.device.model)}, ")
    link(f"version {version}", f"/models?version={version}&job={view.device.job}")
    if view.device.moving_to:
        say(f" at {running(view.device, view.ladder.named)}")
    if view.file:
        say(" · ")
        download(version, view.file.precision, view.file.digest)


def _agent(agent: DeviceAgentView) -> None:
    link(agent.version or NOTHING, "/agents")
    if agent.standing not in {RolloutState.CURRENT, RolloutState.CLOSED}:
        say(f" {agent.standing}: {agent.reason}", "soft small")


def _offer_training_budget(context: PageContext, device: DeviceDetail) -> None:
    question = dialogs.set_training_budget(device.id, device.training_budget_j_per_day)
    offer(context, "set_training_budget", "Change training budget", question)


def _energy(context: PageContext, view: View) -> None:
    device = view.device
    with card("Budget", classes="w4"):
        cells: dict[str, Cell] = {"Budget": budget(device), "Set by": _by(device)}
        if device.budget_used is not None:
            cells["Used"] = f"{used(device.budget_used)} of the allowed rate"
        cells["Training budget"] = _training_limit(device)
        cells["Training, 24 h"] = words.joules(1e3 * view.training_j)
        facts(cells)
        link("Energy over time", f"/energy?device={device.id}&job={device.job}", "small")
        with box("row foot-row"):
            is_typed = device.above_idle_j_per_day and device.budget_j_per_day is not None
            current = device.budget if is_typed else device.budget_j_per_day
            offer(context, "set_budget", "Change budget", dialogs.set_budget(device.id, current))
            _offer_training_budget(context, device)


def _day(device: DeviceDetail) -> None:
    if device.day:
        with card("Where does its energy go?", "in a day", "w6 flush") as element:
            element.key = "day"
            show_day(device.day, device.used_j_per_day)


def _training_limit(device: DeviceDetail) -> str:
    limit = limit_j(device.training_budget_j_per_day, device.stated_training_j_per_day)
    is_unset = device.training_budget_j_per_day is None and not device.stated_training_j_per_day
    if is_unset and device.limit_j_per_day is not None:
        return "none set"
    return "no limit" if limit is None else f"{words.figure(limit)} J"


def _by(device: DeviceDetail) -> str:
    return "the device itself" if device.budget_j_per_day is None else "an operator"


def _precision(context: PageContext, view: View) -> None:
    device = view.device
    named = view.ladder.named
    title = f"Why {words.bits_and_pixels(device.precision)}?" if device.precision else "How many bits?"
    with card(title, named(device.precision), f"{'w6' if device.day else 'w12'} flush") as element:
        element.key = "precision"
        reason = device.reason or "No precision yet. One is chosen when the next round starts."
        say(f"It runs {running(device, named)}: {reason}." if device.precision else reason, "inset", "p")
        for note in filter(None, (*device.notes, device.network_advice)):
            say(note, "inset", "p")
        if device.day:
            _rungs(view)
        if view.ladder.rungs:
            known = [rung.name for rung in view.ladder.rungs]
            question = dialogs.set_rung(device.id, device.fixed_rung and named(device.fixed_rung), known)
            with box("row inset gap"):
                offer(context, "set_rung", "Change rung" if device.fixed_rung else "Fix a rung", question)


def _rungs(view: View) -> None:
    table(rung_table(view.device).rows, shared(rung_table(view.device)))


def _comparison(view: View) -> None:
    device = view.device
    choice = DeviceChoice.view(device.decision)
    if not choice.alternatives:
        return
    named = view.ladder.named
    title = "Compare the rungs" if view.ladder.rungs else "Compare the precisions"
    with disclosure(title, "w12"), card("Cost of one picture", classes="flush") as element:
        element.key = "comparison"
        ladder.chart(view.ladder)
        _options(view, choice)
        objections = not_offered(
            {named(need.precision): need.objection for need in choice.barred if not need.is_pending}
        )
        savings = describe_savings(choice, named)
        for note in (
            *objections,
            *savings,
            *described(DeviceInfo.view(device.birth), device.precision),
            *device.doubts,
        ):
            say(note, "inset soft small", "p")


def _options(view: View, choice: DeviceChoice) -> None:
    table(choice.alternatives, shared(alternative_table(view.device)))


def _causes(causes: list[Cause]) -> None:
    columns: list[Column[Cause]] = [
        Column("Round", lambda cause: f"Round {cause.round}"),
        Column("Reason", lambda cause: small(cause.reason), wide=True),
    ]
    with card("Suspicious updates", classes="w12 flush"):
        table(causes[::-1], columns)


def _receipts(device: DeviceDetail) -> None:
    columns: list[Column[Receipt]] = [
        Column("Round", lambda row: link(f"Round {row.round}", f"/rounds/{row.round}?job={device.job}")),
        Column("Outcome", lambda row: badge("accepted") if row.accepted else badge("refused", "rejected")),
        Column("Reason", lambda row: small(row.reason), wide=True),
        Column("Received", lambda row: when(row.received_at), number=True),
    ]
    with card("Latest updates", classes="w12 flush"):
        if device.receipts:
            table(device.receipts[:RECEIPTS], columns)
        else:
            say("None yet.", "inset soft", "p")
        if device.refusals:
            counts = ", ".join(f"{count} × {code.replace('-', ' ')}" for code, count in sorted(device.refusals.items()))
            say(f"Rejected messages: {counts}", "inset soft small", "p")


PAGE: Final = Page("/devices/{name}", "Device", read, show)
