"""The Devices page, which the URL filters and sorts, and the page of one device."""

import re
from collections.abc import Collection, Mapping
from datetime import datetime
from functools import partial
from typing import Final

from bitfleet.aggregator.api.queries import Window
from bitfleet.aggregator.api.queries.devices import (
    DeviceFilter,
    device_count,
    device_counts,
    device_detail,
    device_ids,
    group_names,
)
from bitfleet.aggregator.api.queries.energy import confidence_by_day
from bitfleet.aggregator.api.queries.fleet import leaf_views, problems_view
from bitfleet.aggregator.api.queries.installations import installations_of
from bitfleet.aggregator.api.queries.ladder import ladder_view
from bitfleet.aggregator.api.queries.members import applicant_views, token_views
from bitfleet.aggregator.api.queries.page import chosen_precisions, device_account, model_file, pace_of, sorted_devices
from bitfleet.aggregator.api.views.devices import DeviceDetail, DeviceView, class_table, device_table
from bitfleet.aggregator.api.views.energy import DayView, day_table
from bitfleet.aggregator.api.views.explanation import alternative_table, decision, rung_table
from bitfleet.aggregator.api.views.fleet import leaf_table
from bitfleet.aggregator.api.views.installations import installation_table
from bitfleet.aggregator.api.views.members import applicant_table, token_table
from bitfleet.aggregator.api.views.models import rung_heading
from bitfleet.aggregator.dashboard.models import ladder_chart
from bitfleet.aggregator.dashboard.rendering import Variables, Visit, weights
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.health.problem import WORDINGS
from bitfleet.aggregator.planner.records import DeviceInfo, DeviceReport
from bitfleet.aggregator.planner.selection import ENERGY
from bitfleet.aggregator.problems import Kind, Problem
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.model.rungs import Resized, parse_rung

# --- the list ---

_STEP: Final = 50
_FILTERS: Final = ("name", "status", "precision", "group")
_STATES: Final = {"": "All", "revoked": "Removed"}
"""Titles of states that differ from their names."""
_ROUTINE: Final = frozenset({"revoked", "offline", "never-connected", "quarantined", "at-work", "calibration"})
"""Reasons for exclusion that are temporary or obvious from the device's state."""


def read_devices(visit: Visit, session: JobSession) -> Variables:
    fleet = visit.api.fleet
    job = visit.api.context.job
    problem = _chosen_problem(visit, session)
    only = _filter(visit, problem)
    rows = sorted_devices(session, fleet, only, visit.query.get("sort", ""), visit.shown(_STEP))
    counts = device_counts(session)
    return {
        "devices": device_table(rows),
        "rung_heading": rung_heading(job.strategy.rung_architecture),
        "exclusions": {row.id: reason for row in rows if (reason := _unusual_exclusion(row))},
        "step": _STEP,
        "matching": device_count(session, only),
        "counts": counts,
        "states": _state_tabs(counts, only.status),
        "filters": {name: visit.query.get(name, "") for name in (*_FILTERS, "problem")},
        "problem": problem,
        "groups": {name: name for name in group_names(session)},
        "precisions": {name: f"{weights(name)} ({job.rung_name(name)})" for name in chosen_precisions(session)},
        "can_select": visit.may("change_devices") and only.status != "revoked",
        "has_rungs": bool(job.rungs),
        "leaves": leaf_table(leaf_views(fleet)),
        "applicants": applicant_table(applicant_views(session) if visit.may("applicants") else []),
        "tokens": token_table(token_views(session, visit.now) if visit.may("tokens") else []),
    }


def selected_devices(visit: Visit, unticked: Collection[str]) -> list[str]:
    """Name the devices that the URL's filter matches, including those that the list does not show yet."""
    with visit.api.context.store.reading() as session:
        matching = device_ids(session, _filter(visit, _chosen_problem(visit, session)))
    return [name for name in matching if name not in unticked]


def _chosen_problem(visit: Visit, session: JobSession) -> Problem | None:
    kind = visit.query.get("problem")
    problems = problems_view(session, visit.api.fleet).problems if kind else []
    return next((each for each in problems if each.kind == kind and not each.leaf), None)


def _filter(visit: Visit, problem: Problem | None) -> DeviceFilter:
    name, status, precision, group = (visit.query.get(each, "") for each in _FILTERS)
    affected = problem.devices if problem else ()
    ids = affected if visit.query.get("problem") else None
    return DeviceFilter(name, status, precision, group, visit.api.context.name, ids).in_fleet(visit.api.fleet)


def _state_tabs(counts: Mapping[str, int], chosen: str) -> dict[str, str]:
    states = sorted({"", *counts, chosen}, key=lambda state: (state == "revoked", state))
    titles = {state: _STATES.get(state, state.replace("-", " ").capitalize()) for state in states}
    return {state: f"{title} {counts.get(state, 0):,}" for state, title in titles.items()}


def _unusual_exclusion(device: DeviceView) -> str:
    return device.not_asked.reason if device.not_asked and device.not_asked.code not in _ROUTINE else ""


# --- one device ---

_CAMERA_PAGE: Final = re.compile(r"https?://[\w.:\[\]-]+/", re.ASCII)
"""A device could otherwise make the link run a script."""
_RECEIPTS: Final = 10
_INSTALLATIONS: Final = 5
_CONFIDENCE_S: Final = 90 * 86_400.0


def read_device(visit: Visit, session: JobSession) -> Variables:
    fleet = visit.api.fleet
    name = visit.request.path_params["name"]
    device = device_detail(session, fleet, name)
    if device is None:
        raise CommandRefused(Fault.NOT_FOUND, f"No device of this fleet is named {name}.")
    session.enter(device.job)
    context = fleet.jobs[device.job]
    ladder = ladder_view(session, context.job, name, context)
    info = DeviceInfo.view(device.birth)
    return {
        "device": device,
        "info": info,
        "report": DeviceReport.view(device.telemetry),
        "camera_url": info.camera if _CAMERA_PAGE.fullmatch(info.camera) else "",
        "lacks_energy": device.not_asked is not None and device.not_asked.code == ENERGY,
        "labels_remedy": WORDINGS[Kind.LABELS].remedy,
        "file": model_file(session, fleet, device.model_version, device.model_precision or device.precision),
        "pace": visit.cached(("pace", name), device.last_update_at, partial(pace_of, session, name)),
        "account": device_account(session, name, visit.now),
        "question": _question(device),
        "decision": decision(device),
        "rungs": rung_table(device),
        "day": device.day and day_table(device.day, device.used_j_per_day),
        "day_scale_j": device.day and _scale_j(device.day),
        "alternatives": alternative_table(device),
        "ladder": ladder,
        "ladder_chart": ladder_chart(ladder),
        "classes": device.test and class_table(device.test),
        "confidence_chart": _confidence_chart(visit, session, name),
        "receipts": device.receipts[:_RECEIPTS],
        **_installations(visit, session, name),
    }


def _installations(visit: Visit, session: JobSession, name: str) -> Variables:
    """Read the newest entries of a device's record, or the one for the time in the URL."""
    typed = visit.query.get("at", "")
    try:
        at = datetime.fromisoformat(typed).replace(tzinfo=visit.zone).timestamp() if typed else None
    except ValueError:
        raise CommandRefused(Fault.NOT_FOUND, f"{typed!r} is not a time such as 2026-11-03T14:30.") from None
    page = installations_of(session, visit.api.fleet, name, Window(visit.shown(_INSTALLATIONS)), at)
    return {
        "installations": installation_table(page.rows),
        "has_earlier": bool(page.next),
        "step": _INSTALLATIONS,
    }


def _confidence_chart(visit: Visit, session: JobSession, name: str) -> Variables | None:
    points = confidence_by_day(session, name, visit.now - _CONFIDENCE_S)
    if not points:
        return None
    return {"kind": "accuracy", "title": "mean confidence", "series": {"confidence": points}, "marks": []}


def _question(device: DeviceDetail) -> str:
    if device.revoked:
        return "Which model does it get?"
    return f"Why {bits_and_pixels(device.precision)}?" if device.precision else "How many bits?"


def bits_and_pixels(name: str) -> str:
    """Name what sets a rung apart from the top one, which has eight bits."""
    rung = parse_rung(name)
    if not isinstance(rung, Resized):
        return weights(name)
    return f"{rung.pixels} pixels" if rung.weight_bits == 8 else f"{rung.pixels} pixels and {weights(name)}"


def _scale_j(day: DayView) -> float:
    """Return the energy of a full bar, which leaves some room beside the budget's line."""
    return 1.04 * max(day.planned_j, day.used_j or 0.0, day.limit_j or 0.0)
