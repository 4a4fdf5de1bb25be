"""The Agents page: the progress of each rollout, and the agent version of each device."""

from collections.abc import Sequence
from functools import partial
from math import ceil
from typing import Final

from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.members import agent_views, device_agent_views
from bitfleet.aggregator.api.views.members import AgentView, DeviceAgentView
from bitfleet.aggregator.dashboard import dialogs, words
from bitfleet.aggregator.dashboard.forms import offer
from bitfleet.aggregator.dashboard.frame import Page
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import (
    Column,
    box,
    card,
    empty,
    heading,
    link,
    say,
    show_more,
    small,
    table,
    when,
)
from bitfleet.aggregator.members.rollout import RolloutState
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.common.number_formats import plural

STEP: Final = 50
STANDINGS: Final = {
    RolloutState.CURRENT: "up to date",
    RolloutState.ASKED: "updating",
    RolloutState.FAILED: "failed",
    RolloutState.LOST: "not responding",
    RolloutState.LATER: "later",
    RolloutState.CLOSED: "manual only",
}


class View:
    """What the page shows."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        page = device_agent_views(session, Window(context.shown(STEP)), context.now)
        self.bundles = agent_views(session)
        self.devices = page.rows
        self.more = bool(page.next)


def show(context: PageContext, view: View) -> None:
    with heading(
        "Agents", "The software on your devices. A new version goes to a few first; the rollout stops if it fails."
    ):
        offer(context, "add_agent", "Update agents", dialogs.add_agent(), "main-one")
    with box("stack"):
        if view.bundles:
            with card("Updates", classes="flush"):
                _bundles(context, view.bundles)
        if not (view.bundles or view.devices):
            empty("No devices yet", "Here you will see which version each device runs.")
        if view.devices:
            with card("Which agent runs where?", classes="flush"):
                table(view.devices, DEVICES)
                if view.more:
                    show_more(context.query, len(view.devices), STEP)


def _progress(now: float, row: AgentView) -> None:
    if not row.newest:
        say("replaced by a newer one")
        return
    say(f"{row.asked:,} of {plural(row.devices, 'device')} asked, running on {row.running:,}", tag="div")
    with box("soft small"):
        if row.stopped:
            say(row.stopped)
        elif row.next_share and row.next_stage_at and row.running < row.devices:
            say(f"Next stage: {plural(ceil(row.next_share * row.devices), 'device')} in total, ")
            if row.next_stage_at > now:
                say("at the earliest in ")
                when(row.next_stage_at, "until")
            else:
                say("as soon as the devices of this stage run it")


def _bundles(context: PageContext, bundles: Sequence[AgentView]) -> None:
    def change(row: AgentView) -> None:
        if row.newest and row.stopped:
            offer(context, "resume_agent", "Resume", dialogs.resume_agent(row.version))
        elif row.newest:
            offer(context, "stop_agent", "Stop", dialogs.stop_agent(row.version), "danger")

    columns: list[Column[AgentView]] = [
        Column("Agent", lambda row: row.version),
        Column("For", lambda row: row.build),
        Column("Rollout", partial(_progress, context.now), wide=True),
        Column("Added", lambda row: when(row.added_at), number=True),
        Column("", change, number=True),
    ]
    table(bundles, columns)


DEVICES: Final[Sequence[Column[DeviceAgentView]]] = (
    Column("Device", lambda row: link(row.device, f"/devices/{row.device}")),
    Column("Agent", lambda row: row.version or words.NOTHING),
    Column("Update", lambda row: STANDINGS[RolloutState(row.standing)]),
    Column("Reason", lambda row: small(row.reason), wide=True),
)
PAGE: Final = Page("/agents", "Agents", View, show)
