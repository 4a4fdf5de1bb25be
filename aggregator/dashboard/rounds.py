"""The Rounds page, and the page of one round: when each update arrived, and which were late, rejected or missed."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import ceil
from typing import Final

from bitfleet.aggregator.api.queries import Window, rung_namer_at
from bitfleet.aggregator.api.queries.devices import DeviceFilter, device_views
from bitfleet.aggregator.api.queries.page import display_names, round_count, round_energy
from bitfleet.aggregator.api.queries.rounds import round_controls, round_detail, round_views
from bitfleet.aggregator.api.views.devices import DeviceView
from bitfleet.aggregator.api.views.energy import PURPOSES, energy_sum
from bitfleet.aggregator.api.views.rounds import RoundDetail, TaskView, round_table
from bitfleet.aggregator.dashboard.models import read_trainings
from bitfleet.aggregator.dashboard.rendering import Variables, Visit
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.rounds import ACCEPTING
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.wire.messages import Status

_ROUNDS: Final = 25
_LANES: Final = 60
"""The rows that are shown at first."""
_TICKS: Final = 5
_UNITS_S: Final = {"s": 1, "min": 60, "h": 3600}
_STEPS: Final = (1, 2, 3, 5, 10, 15, 20, 30)
_URGENCY: Final = ("refused", "uploading", "offered", "declined", "missed", "accepted")
"""Order of the devices: first those that an operator may have to look at."""


@dataclass(frozen=True, slots=True)
class Lane:
    """A device in the timeline of a round. Its bar ends at its answer, when it went offline, or else with the round."""

    task: TaskView
    length_s: float
    is_lost: bool


def read_rounds(visit: Visit, session: JobSession) -> Variables:
    context = visit.api.context
    rows = round_views(session, Window(visit.shown(_ROUNDS)), newest_first=True, job=context.job).rows
    return {
        "rounds": round_table(rows),
        "step": _ROUNDS,
        "whole": round_count(session),
        "controls": round_controls(session, context),
    }


def read_round(visit: Visit, session: JobSession) -> Variables:
    context = visit.api.context
    text = visit.request.path_params["number"]
    detail = round_detail(session, int(text), context.job) if text.isdecimal() and len(text) < 10 else None
    if detail is None:
        raise CommandRefused(Fault.NOT_FOUND, f"There is no round {text}.")
    offers = sorted(detail.offers, key=_urgency)[: visit.shown(_LANES)]
    late = detail.late[: visit.shown(_LANES)]
    names = [task.device for task in offers] if detail.state in ACCEPTING else []
    devices = {each.id: each for each in device_views(session, context.fleet, only=DeviceFilter(ids=names)).rows}
    energy = round_energy(session, detail.number)
    is_under_way = detail.closed_at is None or (detail.ending == "paused" and not detail.is_carried_over)
    trainings = [each for each in recent(session, context) if detail.number in each.rounds]
    return {
        "round": detail,
        "can_abort": is_under_way and round_controls(session, context).can_abort,
        "needed": context.job.quorum_of(len(detail.offers)),
        "energy": [f"{name} {spent}" for purpose, name in PURPOSES.items() if (spent := energy_sum(energy, [purpose]))],
        "offers": offers,
        "late": late,
        "display_names": display_names(session, [task.device for task in (*offers, *late)]),
        "step": _LANES,
        "devices": devices,
        "lanes": [_lane(task, devices, detail, visit.now) for task in offers],
        **_time_axis(detail, visit.now),
        **read_trainings(visit, trainings, rung_namer_at(session, context.job, detail.number)),
    }


def _urgency(task: TaskView) -> tuple[bool, int, float, str]:
    """Sort suspicious updates first, then by state, then slowest first."""
    return not task.doubt, _URGENCY.index(task.state), -(task.received_at or 0.0), task.device


def _lane(task: TaskView, devices: Mapping[str, DeviceView], detail: RoundDetail, now: float) -> Lane:
    device = devices.get(task.device)
    if device and device.status == Status.OFFLINE and not task.received_at:
        return Lane(task, max(device.seen_at - detail.opened_at, 0.0), is_lost=True)
    end = task.received_at or detail.closed_at or now
    return Lane(task, max(end - detail.opened_at, 0.0), is_lost=False)


def _time_axis(detail: RoundDetail, now: float) -> Variables:
    end = max([detail.closed_at or now, *(task.received_at or 0.0 for task in detail.offers)])
    step, unit = _tick_step(max(end - detail.opened_at, 1.0))
    axis_s = (_TICKS - 1) * step * _UNITS_S[unit]
    return {
        "axis_s": axis_s,
        "ticks": [f"{step * tick} {unit}" for tick in range(_TICKS)],
        "deadline": (detail.deadline_at - detail.opened_at) / axis_s,
    }


def _tick_step(span_s: float) -> tuple[int, str]:
    """Return the smallest round tick interval that lets the axis cover a span, and its unit."""
    least_s = span_s / (_TICKS - 1)
    steps = ((step, unit) for unit in ("s", "min") for step in _STEPS if step * _UNITS_S[unit] >= least_s)
    return next(steps, (ceil(least_s / _UNITS_S["h"]), "h"))
