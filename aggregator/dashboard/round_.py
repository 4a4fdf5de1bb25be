"""The page of one round: when each update arrived, and which were late, rejected, declined or missed."""

from collections.abc import Iterator, Sequence
from functools import partial
from math import ceil, fsum
from typing import Final

from bitfleet.aggregator.api.queries import rung_namer_at
from bitfleet.aggregator.api.queries.energy import energy_totals
from bitfleet.aggregator.api.queries.rounds import round_detail
from bitfleet.aggregator.api.views.energy import PURPOSES, EnergyTotal
from bitfleet.aggregator.api.views.rounds import RoundDetail, TaskView, round_kind
from bitfleet.aggregator.dashboard import dialogs, trainings, words
from bitfleet.aggregator.dashboard.devices import runs
from bitfleet.aggregator.dashboard.forms import offer
from bitfleet.aggregator.dashboard.frame import Page
from bitfleet.aggregator.dashboard.leaves import show_parts
from bitfleet.aggregator.dashboard.live import Missing, PageContext
from bitfleet.aggregator.dashboard.parts import (
    TONES,
    Column,
    badge,
    box,
    card,
    facts,
    heading,
    legend,
    link,
    say,
    show_more,
    small,
    table,
    when,
)
from bitfleet.aggregator.dashboard.presence import Presence, presences, show_device
from bitfleet.aggregator.dashboard.rounds import answer_counts, show_state, took
from bitfleet.aggregator.dashboard.words import NOTHING
from bitfleet.aggregator.rounds import ACCEPTING, MOVES
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Energy, RoundState
from bitfleet.protocol.wire.messages import EnergySource

LANES: Final = 60
"""The number of devices shown initially."""
TICKS: Final = 5
UNITS_S: Final = {"s": 1, "min": 60, "h": 3600}
STEPS: Final = dict.fromkeys(("s", "min"), (1, 2, 3, 5, 10, 15, 20, 30))
URGENCY: Final = ("refused", "uploading", "offered", "declined", "missed", "accepted")
"""Order of the devices: first those that an operator may have to look at."""


class View:
    """What the page shows."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        text = context.request.path_params["number"]
        job = context.api.context.job
        found = round_detail(session, int(text), job) if text.isdecimal() and len(text) < 10 else None
        if found is None:
            raise Missing(f"There is no round {text}.")
        self.round = found
        self.named = rung_namer_at(session, job, found.number)
        self.energy = energy_totals(session, Energy.round == found.number)
        self.offers = sorted(found.offers, key=_urgency)[: context.shown(LANES)]
        self.devices = presences(session, [task.device for task in self.offers]) if found.state in ACCEPTING else {}
        self.needed = job.quorum_of(len(found.offers))
        self.trainings = [each for each in recent(session, context.api.context) if found.number in each.rounds]


def _urgency(task: TaskView) -> tuple[bool, int, float, str]:
    """Sort suspicious updates first, then by state, then slowest first."""
    return not task.doubt, URGENCY.index(task.state), -(task.received_at or 0.0), task.device


def show(context: PageContext, view: View) -> None:
    found = view.round
    with heading(f"Round {found.number}"):
        if RoundState.ABORTED in MOVES[RoundState(found.state)]:
            offer(context, "abort", "Abort round", dialogs.abort(), "danger")
    with box("grid"):
        if found.state == RoundState.STARVED:
            _starved(view)
        _facts(found, view.energy)
        if found.offers:
            _timeline(context, view)
            with card("What each device sent", classes="w12 flush"):
                _offers(view)
                show_more(context.query, len(view.offers), LANES, len(found.offers))
        if found.leaves:
            show_parts(found.leaves, found.number)
        if found.late:
            with card("Late updates", "from earlier rounds, merged in this one", "w12 flush"):
                table(found.late[: context.shown(LANES)], LATE)
        trainings.show(view.trainings, context.query, view.named)


def _starved(view: View) -> None:
    have = view.round.tasks.get("accepted", 0)
    with box("notice w12"):
        say(
            f"Too few updates: {have} of the {view.needed} needed. The round continues when devices come back;"
            " until then the model stays as it is."
        )


def _facts(found: RoundDetail, energy: list[EnergyTotal]) -> None:
    with card(classes="w12"):
        facts(
            {
                "Kind": round_kind(found.kind),
                "State": partial(show_state, found),
                "Started": partial(when, found.opened_at, "at"),
                "Duration": partial(took, found),
                "Starts from": lambda: link(f"model {found.base_version}", f"/models?version={found.base_version}"),
                "Sent by devices": _uplink(found.update_bytes, found.update_fp32_bytes),
                "Energy": ", ".join(_energy(energy)) or NOTHING,
                **({"Rates": found.rates} if found.rates else {}),
                **({"Note": found.summary} if found.summary else {}),
            },
            two=True,
        )


def _uplink(sent: int, fp32: int) -> str:
    return f"{words.size(sent)}, {words.ratio(sent, fp32)} of 32-bit weights" if sent else NOTHING


def _energy(totals: Sequence[EnergyTotal]) -> Iterator[str]:
    """Format the energy for each purpose, prefixed with `~` if part of it is estimated."""
    for purpose, name in PURPOSES.items():
        mine = [total for total in totals if total.purpose == purpose]
        if mine:
            about = "~" if any(total.source != EnergySource.MEASURED for total in mine) else ""
            yield f"{name} {about}{words.joules(fsum(total.energy_mj for total in mine))}"


def _timeline(context: PageContext, view: View) -> None:
    found = view.round
    begin = view.round.opened_at
    ends = [found.closed_at or context.now, *(task.received_at or 0.0 for task in found.offers)]
    step, unit = tick_step(max(max(ends) - begin, 1.0))
    whole_s = (TICKS - 1) * step * UNITS_S[unit]
    with card("When did the updates arrive?", "since the start of the round; the dashed line is the deadline"):
        with box("gantt"):
            for task in view.offers:
                _lane(task, view.devices.get(task.device), found, whole_s, context.now)
            with box("lane-row"):
                say("")
                with box("ticks"):
                    for tick in range(TICKS):
                        say(f"{step * tick:g} {unit}")
                say("")
        legend(answer_counts(found), words.ANSWERS.__getitem__)


def tick_step(span_s: float) -> tuple[float, str]:
    """Return the smallest round tick interval that lets the axis cover a span, and its unit."""
    least_s = span_s / (TICKS - 1)
    steps = ((step, unit) for unit, some in STEPS.items() for step in some if step * UNITS_S[unit] >= least_s)
    return next(steps, (ceil(least_s / UNITS_S["h"]), "h"))


def _lane(task: TaskView, device: Presence | None, found: RoundDetail, whole_s: float, now: float) -> None:
    begin = found.opened_at
    lost_at = max(device.seen_at, begin) if device and not device.is_online and not task.received_at else None
    end = task.received_at or lost_at or found.closed_at or max(now, begin)
    due = (found.deadline_at - begin) / whole_s
    answer = words.ANSWERS[task.state]
    with box("lane-row", key=task.device):
        link(task.device, f"/devices/{task.device}")
        lane = box("lane")
        lane.props |= {"role": "img", "aria-label": f"{answer} after {words.seconds(end - begin)}"}
        with lane:
            width = f"left: 0; width: {100 * min((end - begin) / whole_s, 1.0):.2f}%"
            box("warn" if task.doubt else TONES.get(task.state, ""), "i").props["style"] = width
            if 0 < due < 1:
                box("due", "i").props["style"] = f"left: {100 * due:.2f}%"
        after = words.seconds(end - begin) if task.received_at else "offline" if lost_at else answer
        say(f"{after}{', rejected' if task.refusal else ''}", "soft small number")


def _answer(task: TaskView) -> None:
    answer = words.ANSWERS[task.state]
    badge(*(("doubted", f"{answer}, suspect") if task.doubt else (task.state, answer)))


def _offers(view: View) -> None:
    columns: list[Column[TaskView]] = [
        Column("Device", lambda task: show_device(task.device, view.devices.get(task.device))),
        Column("Update", _answer),
        Column("Works on", lambda task: runs("+".join(map(view.named, task.precision.split("+"))))),
        Column("Sent", lambda task: words.size(task.payload_bytes) if task.received_at else NOTHING, number=True),
        Column("Worked for", lambda task: words.seconds(task.train_s) if task.received_at else NOTHING, number=True),
        Column("Note", lambda task: small(task.doubt or task.note or task.refusal.replace("-", " ")), wide=True),
    ]
    table(view.offers, columns)


LATE: Final[Sequence[Column[TaskView]]] = (
    Column("Device", lambda task: link(task.device, f"/devices/{task.device}")),
    Column("Round", lambda task: link(str(task.round), f"/rounds/{task.round}"), number=True),
    Column("Sent", lambda task: words.size(task.payload_bytes), number=True),
    Column("Received", lambda task: when(task.received_at, "at"), number=True),
)
PAGE: Final = Page("/rounds/{number}", "Round", View, show)
