"""The Devices page: a job's devices, filtered and sorted by the URL, with applicants and join tokens."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from sqlalchemy import select
from sqlalchemy.orm import InstrumentedAttribute

from bitfleet.aggregator import health
from bitfleet.aggregator.api.auth import sent_by_root
from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.devices import DeviceFilter, device_count, device_counts, device_views, group_names
from bitfleet.aggregator.api.queries.fleet import leaf_views
from bitfleet.aggregator.api.queries.members import applicant_views, token_views
from bitfleet.aggregator.api.queries.models import weight_bits
from bitfleet.aggregator.api.views.devices import DeviceView
from bitfleet.aggregator.api.views.members import ApplicantView, TokenView, applicant_table, token_table
from bitfleet.aggregator.api.views.models import rung_namer
from bitfleet.aggregator.dashboard import card_dialog, dialogs, words
from bitfleet.aggregator.dashboard.forms import Question, offer
from bitfleet.aggregator.dashboard.frame import ROOT_PAGE, Page
from bitfleet.aggregator.dashboard.ingress import url_for_devices
from bitfleet.aggregator.dashboard.leaves import show_leaves
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import (
    Column,
    box,
    button,
    card,
    choice,
    empty,
    filter_field,
    filter_select,
    heading,
    link,
    say,
    shared,
    show_more,
    small,
    table,
    tabs,
)
from bitfleet.aggregator.dashboard.presence import presence_of, show_name, show_presence
from bitfleet.aggregator.dashboard.virtual_dom import Node
from bitfleet.aggregator.health import Problem
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.number_formats import plural

STEP: Final = 50
STATES: Final = {"": "All", "revoked": "Removed"}
"""Titles of states that differ from their names."""
ORDERS: Final[Mapping[str, InstrumentedAttribute[str]]] = {
    "state": Device.status,
    "weights": Device.precision,
    "group": Device.group,
}
"""The columns that the list can be sorted by, besides the name."""
EXPECTED: Final = frozenset({"revoked", "offline", "never-connected", "quarantined", "at-work", "calibration"})
"""Reasons for exclusion that are temporary or obvious from the device's state."""


class View:
    """What the page shows."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        query = context.query
        fleet = context.api.fleet
        kind = query.get("problem", "")
        order = query.get("sort", "")
        self.problem = _problem(session, context, kind) if kind else None
        only = DeviceFilter(
            **{name: query.get(name, "") for name in ("name", "status", "precision", "group")},
            job=context.api.context.name,
            ids=(self.problem.devices if self.problem else ()) if kind else None,
        ).in_fleet(fleet)
        self.filter = only
        by = ORDERS.get(order.lstrip("-"))
        window = Window(context.shown(STEP))
        found = device_views(session, fleet, window, only, by=[by] if by else [], descending=order[:1] == "-")
        self.rows = found.rows
        self.matching = device_count(session, only)
        self.states = device_counts(session)
        self.groups = group_names(session)
        precisions = select(Device.precision).where(Device.precision != "", Device.job == only.job).distinct()
        self.precisions = sorted(session.scalars(precisions), key=weight_bits, reverse=True)
        job = context.api.context.job
        self.named = job.rung_name
        self.applicants = applicant_views(session) if context.may("applicants") else []
        self.tokens = token_views(session, context.now) if context.may("tokens") else []
        self.leaves = leaf_views(fleet)
        if context.selected:
            gone = set(session.scalars(select(Device.id).where(Device.revoked | (Device.job != only.job))))
            context.selected -= gone


def _matching(context: PageContext, only: DeviceFilter) -> list[str]:
    with context.api.context.store.reading() as session:
        return [row.id for row in device_views(session, context.api.fleet, only=only).rows]


def _may_select(context: PageContext) -> bool:
    return context.may("change_devices") and context.query.get("status") != "revoked"


def _problem(session: JobSession, context: PageContext, kind: str) -> Problem | None:
    found = health.current(session, context.api.fleet)
    return next((each for each in found if each.kind == kind and not each.leaf), None)


def show(context: PageContext, view: View) -> None:
    members = view.states.get("", 0)
    with heading("Devices", f"{plural(members, 'device')}, {view.states.get('online', 0)} online" if members else ""):
        offer_devices(context, view.groups)
    with box("stack"):
        if view.leaves:
            show_leaves(view.leaves, "devices")
        if view.applicants:
            _applicants(context, view.applicants)
        if view.states:
            _filters(context.query, view)
            if context.query.get("problem"):
                with box("notice", key="problem"):
                    say(view.problem.summary if view.problem else "No device has this problem any more.")
                    choice("Show all devices", {**context.query, "problem": ""}, "button")
            _list(context, view)
            if _may_select(context):
                show_actions(context, view.groups, view.matching, partial(_matching, context, view.filter))
        elif not view.leaves:
            empty("No devices yet", "Press “Add devices” to get the commands to run on each device.")
        if view.tokens:
            _tokens(context, view.tokens)


def offer_devices(context: PageContext, groups: list[str]) -> None:
    if sent_by_root(context.request):
        link("Add devices", f"{ROOT_PAGE}devices", "button main-one")  # the root sends each to a leaf
        return
    if cards := context.api.cards:
        offer(context, card_dialog.RIGHT, card_dialog.TITLE, partial(card_dialog.question, context, cards, groups))
    url = url_for_devices(context.request)
    offer(context, "create_token", "Add devices", dialogs.create_token(url, groups), "main-one")


def _filters(query: Mapping[str, str], view: View) -> None:
    with box("row filters"):
        states = sorted({"", *view.states, query.get("status", "")}, key=lambda state: (state == "revoked", state))
        titles = {state: STATES.get(state, state.replace("-", " ").capitalize()) for state in states}
        counted = {state: f"{title} {view.states.get(state, 0)}" for state, title in titles.items()}
        tabs("Devices by state", counted, query, "status")
        filter_field("Name", "name")
        if len(view.precisions) > 1:
            choices = {name: f"{words.weights(name)} ({view.named(name)})" for name in view.precisions}
            filter_select("Weights", "precision", choices)
        if view.groups:
            filter_select("Group", "group", {name: name for name in view.groups})


def _list(context: PageContext, view: View) -> None:
    if not view.rows:
        empty("No matching device", "None of the devices matches the filter.")
        return
    columns: list[Column[DeviceView]] = [
        Column("Device", partial(_name, context)),
        Column("State", lambda row: show_presence(presence_of(row)), sort="state"),
        Column("Runs", _runs, sort="weights"),
        Column("Model", lambda row: _model(row.model_version, row.model_version + row.versions_behind), number=True),
        Column("Pictures", lambda row: f"{row.samples:,}", number=True),
        Column("Energy budget", budget, number=True),
    ]
    if view.groups:
        columns.append(Column("Group", lambda row: row.group or words.NOTHING, sort="group"))
    if any(map(_why_not, view.rows)):
        columns.append(Column("Does not train", lambda row: small(_why_not(row)), wide=True))
    with card(classes="flush"):
        table(view.rows, columns, query=context.query)
        show_more(context.query, len(view.rows), STEP, view.matching)


def _name(context: PageContext, row: DeviceView) -> None:
    if _may_select(context):
        check_box(context, row.id)
    show_name(row.id, row.display_name)


def _why_not(row: DeviceView) -> str:
    """Return why rounds exclude a device, unless the reason is routine."""
    return row.not_asked.reason if row.not_asked and row.not_asked.code not in EXPECTED else ""


def _runs(row: DeviceView) -> None:
    named = rung_namer(row.architecture)
    runs(named(row.model_precision or row.precision))
    if row.moving_to:
        say(f"moving to {named(row.moving_to)}", "soft small", "div")


def runs(precision: str) -> None:
    """Show a precision as the bits per weight, followed by its name, such as W4A8."""
    if precision:
        with box("runs", "span"):
            say(words.weights(precision))
            say(f" {precision}", "soft small")
    else:
        say("undecided", "soft")


def _model(version: int, newest: int) -> None:
    if not version:
        say("none yet", "soft")
    elif version < newest:
        say(f"{version}, newest is {newest}", "soft")
    else:
        say(str(version))


def budget(row: DeviceView) -> str:
    if row.above_idle_j_per_day:
        return row.budget
    limit = row.limit_j_per_day
    return "mains" if limit is None else f"{words.figure(limit)} J/day"


def _applicants(context: PageContext, applicants: list[ApplicantView]) -> None:
    def answers(row: ApplicantView) -> None:
        with box("row"):
            offer(context, "approve", "Approve", dialogs.approve(row.device))
            if row.rejected:
                say("rejected", "soft")
            else:
                offer(context, "reject", "Reject", dialogs.reject(row.device), "danger")

    waiting = [row for row in applicants if not row.rejected]
    with card("Waiting for approval", str(len(waiting)), "flush"):
        table(applicants, [*shared(applicant_table(applicants)), Column("", answers, number=True)])


def _tokens(context: PageContext, tokens: list[TokenView]) -> None:
    def revoke(token: TokenView) -> None:
        offer(context, "revoke_token", "Revoke", dialogs.revoke_token(token.name), "bare")

    with card("Valid join tokens", classes="flush"):
        table(tokens, [*shared(token_table(tokens)), Column("", revoke, number=True)])


def check_box(context: PageContext, device: str) -> None:
    def toggle(checked: bool) -> None:
        _select(context, context.selected | {device} if checked else context.selected - {device})

    props = {"type": "checkbox", "checked": device in context.selected, "aria-label": f"Select {device}"}
    Node("input", props=props, key=device).on("change", toggle, "(event) => emit(event.target.checked)")


def _select(context: PageContext, devices: frozenset[str]) -> None:
    context.selected = devices
    context.refresh()


def show_actions(context: PageContext, groups: Sequence[str], matching: int, find: Callable[[], list[str]]) -> None:
    """The bar below the list. `find` reads the ids of the `matching` devices, including those not shown yet."""

    async def select_all() -> None:
        _select(context, context.selected.union(await asyncio.to_thread(find)))

    def ask(question: Callable[..., Question], *arguments: Any) -> Callable[[], Question]:
        """A box may be ticked after the button was drawn, so the selection is read when it is pressed."""
        return lambda: question(sorted(context.selected), *arguments)

    with box("row selection" + (" active" if context.selected else ""), key="selection") as bar:
        bar.props |= {"role": "group", "aria-label": "Selected devices"}
        say(f"{len(context.selected):,} selected", "number").props["role"] = "status"
        if matching:
            button(f"Select all {matching:,}", select_all, "bare")
        if not context.selected:
            return
        button("Clear", partial(_select, context, frozenset()), "bare")
        with box("row"):
            offer(context, "change_devices", "Budget", ask(dialogs.set_budget))
            offer(context, "change_devices", "Training budget", ask(dialogs.set_training_budget))
            offer(context, "change_devices", "Rung", ask(dialogs.set_rung))
            offer(context, "change_devices", "Group", ask(dialogs.set_group, "", groups))
            offer(context, "change_devices", "Quarantine", ask(dialogs.shut_out))
            offer(context, "change_devices", "Release", ask(dialogs.release))
            offer(context, "revoke_devices", "Remove", ask(dialogs.revoke), "danger")


PAGE: Final = Page("/devices", "Devices", View, show)
