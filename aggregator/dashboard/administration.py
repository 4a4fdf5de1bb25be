"""The pages Agents, Users and Log."""

from dataclasses import asdict
from datetime import date, datetime, time, timedelta
from math import ceil
from typing import Final

from bitfleet.aggregator.api.queries import Page, Window
from bitfleet.aggregator.api.queries.audit import AuditFilter, audit_views
from bitfleet.aggregator.api.queries.members import agent_views, device_agent_views, user_views
from bitfleet.aggregator.api.views.audit import ACTIONS, AuditView, Only, audit_table
from bitfleet.aggregator.api.views.members import AgentView, agent_table, device_agent_table, user_table
from bitfleet.aggregator.dashboard.rendering import Variables, Visit
from bitfleet.aggregator.storage.store import JobSession

_STEP: Final = 50
_KINDS: Final = {only.value: only.name.capitalize() for only in Only}


def read_agents(visit: Visit, session: JobSession) -> Variables:
    agents = agent_views(session)
    devices = device_agent_views(session, Window(visit.shown(_STEP)), visit.now)
    return {
        "agents": agent_table(agents),
        "next_stages": {agent.digest: _next_stage(agent) for agent in agents},
        "devices": device_agent_table(devices.rows),
        "has_more": bool(devices.next),
        "step": _STEP,
    }


def _next_stage(agent: AgentView) -> int:
    """Return how many devices will have been asked after the next stage; 0 if none follows."""
    return ceil(agent.next_share * agent.devices) if agent.next_share and agent.running < agent.devices else 0


def read_users(visit: Visit, session: JobSession) -> Variables:
    return {"users": user_table(user_views(session) if visit.may("list_users") else [])}


def read_log(visit: Visit, session: JobSession) -> Variables:
    wanted = _log_filter(visit)
    entries: Page[AuditView] = Page([])
    if visit.may("audit_log"):
        entries = audit_views(session, Window(visit.shown(_STEP)), wanted, newest_first=True)
    return {
        "entries": audit_table(entries.rows),
        "has_more": bool(entries.next),
        "step": _STEP,
        "filters": {name: value for name, value in asdict(wanted).items() if value},
        "kinds": {"": "All", **_KINDS},
        "actions": dict(sorted(ACTIONS.items(), key=lambda pair: pair[1])),
    }


def _log_filter(visit: Visit) -> AuditFilter:
    who, device, action, only = (visit.query.get(name, "").strip() for name in ("who", "device", "action", "only"))
    since = _midnight(visit, "since")
    until = _midnight(visit, "until", days_later=1)
    return AuditFilter(who, device, action, Only(only) if only in _KINDS else None, since, until)


def _midnight(visit: Visit, name: str, days_later: int = 0) -> float | None:
    """Return the start of a day given in the URL, in the browser's time zone; None if it is not a date."""
    try:
        day = date.fromisoformat(visit.query.get(name, "")) + timedelta(days_later)
    except (ValueError, OverflowError):
        return None
    return datetime.combine(day, time(), visit.zone).timestamp()
