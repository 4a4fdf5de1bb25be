"""A request for the page, and the templates that answer it."""

import time
from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, tzinfo
from http import HTTPStatus
from pathlib import Path
from threading import Lock
from typing import Any, Final, Self, TypeVar
from urllib.parse import urlencode

from fastapi import Request
from fastapi.responses import HTMLResponse
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup

from bitfleet.aggregator.api.auth import sent_by_root
from bitfleet.aggregator.api.client import API
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.api.time_zones import zone_of
from bitfleet.aggregator.api.views import (
    State,
    Table,
    Time,
    audit,
    devices,
    energy,
    installations,
    models,
    pins,
    rounds,
    some_of,
)
from bitfleet.aggregator.dashboard.proxies import home_assistant_of
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.roles import ANONYMOUS, Actor, Role, least
from bitfleet.common import number_formats
from bitfleet.common.installation import installed_version
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import CLASSES_SHOWN
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.text import printable

T = TypeVar("T")
Variables = Mapping[str, object]
"""What a template draws."""

NOTHING: Final = "–"
"""The placeholder for unknown or missing values."""
ZONE_COOKIE: Final = "bitfleet-zone"
MOST_ROWS: Final = 2000
"""The most rows that a browser can draw within a second."""
FRESH_FOR_S: Final = 30.0
"""Some things change without an event, such as a device timing out or a token expiring."""
_ROUTES: Final = {"add_card": "create_token", "free_rung": "set_rung", "follow_latest": "pin"}
"""An action has the name of the API's route that does the same. Those without one need the role of another route."""


@dataclass(frozen=True)
class Visit:
    """One request. `api` serves the user who is signed in at this moment, and the job that the URL names."""

    api: ApiContext
    request: Request

    @classmethod
    def of(cls, request: Request) -> Self:
        api: ApiContext = request.app.state.api
        job = request.query_params.get("job", "")
        in_job = api.of(job) if job in api.fleet.jobs else api
        return cls(in_job.serving(request.app.state.browser_user(request)), request)

    @property
    def query(self) -> Mapping[str, str]:
        return self.request.query_params

    @property
    def now(self) -> float:
        return self.api.fleet.clock()

    @property
    def zone_name(self) -> str:
        return self.request.cookies.get(ZONE_COOKIE, "")

    @property
    def zone(self) -> tzinfo:
        """The browser's time zone."""
        return zone_of(self.zone_name) or UTC

    def shown(self, step: int) -> int:
        """Return how many rows to show: the number in the URL, or `step` by default."""
        asked = self.query.get("show", "")
        return min(int(asked), MOST_ROWS) if asked.isdecimal() and len(asked) < 6 and int(asked) else step

    def require_job(self) -> None:
        """Raise CommandRefused if the URL names a job that does not exist, so that no other stands in for it."""
        if (job := self.query.get("job", "")) not in {"", self.api.context.name}:
            raise CommandRefused(Fault.NOT_FOUND, f"This fleet has no job named {job}.")

    # --- rights ---

    @property
    def actor(self) -> Actor:
        return self.api.actor

    @property
    def is_through_root(self) -> bool:
        return sent_by_root(self.request) is not None

    @property
    def can_sign_out(self) -> bool:
        return not (self.is_through_root or home_assistant_of(self.request))

    @staticmethod
    def role_for(action: str) -> Role:
        return least(_ROUTES.get(action, action))

    def may(self, action: str) -> bool:
        return self.actor.may(self.role_for(action))

    def require(self, action: str, targets: Sequence[str] = ()) -> None:
        """Raise CommandRefused unless the user may do this. As in the API, the audit log records a refusal."""
        if self.actor is ANONYMOUS:
            raise CommandRefused(Fault.FORBIDDEN, "You are no longer signed in.")
        self.api.require(_ROUTES.get(action, action), targets[0] if len(targets) == 1 else "")

    # --- addresses ---

    @property
    def prefix(self) -> str:
        """The path under which a proxy serves the page."""
        return str(self.request.scope.get("root_path", ""))

    @property
    def path(self) -> str:
        return self.request.url.path.removeprefix(self.prefix)

    def url(self, path: str, **query: object) -> str:
        """Return the address of a path for the browser. It stays in this job, unless `query` names another."""
        query = {"job": self.api.context.name, **query}
        if query["job"] == self.request.app.state.api.context.name:
            del query["job"]
        return self.prefix + path + _query_string(query)

    def changed(self, **query: object) -> str:
        """Return the address of this page with other parameters. An empty one is removed."""
        return _query_string({**self.query, **query}) or "?"

    def render(self, template: str, variables: Variables, status: int = HTTPStatus.OK) -> HTMLResponse:
        html = TEMPLATES.get_template(template).render(variables, visit=self)
        return HTMLResponse(html, status, {"Cache-Control": "no-store"})

    def cached(self, name: Hashable, inputs: object, read: Callable[[], T]) -> T:
        """Return the result of a slow query, which is repeated only if its inputs change or the result is old."""
        cache: Cache = self.request.app.state.page_cache
        return cache.get((self.api.context.name, name), inputs, read)


def _query_string(query: Mapping[str, object]) -> str:
    given = {name: value for name, value in query.items() if value not in ("", None)}
    return f"?{urlencode(given)}" if given else ""


@dataclass
class Cache:
    """Results by name, each with its inputs and its expiry time."""

    _entries: dict[Hashable, tuple[object, float, Any]] = field(default_factory=dict)
    _lock: Lock = field(default_factory=Lock)

    def get(self, name: Hashable, inputs: object, read: Callable[[], T]) -> T:
        now_s = time.monotonic()
        with self._lock:
            self._entries = {key: entry for key, entry in self._entries.items() if entry[1] > now_s}
            entry = self._entries.get(name)
        if entry is None or entry[0] != inputs:
            entry = inputs, now_s + FRESH_FOR_S, read()
            with self._lock:
                self._entries[name] = entry
        result: T = entry[2]
        return result


# --- tables ---


@dataclass(frozen=True, slots=True)
class PageColumn:
    """A column on the page. `sort` is its value of the URL's parameter, if the list can be sorted by it."""

    title: str
    cell: Callable[[Any], object]
    is_number: bool = False
    is_wide: bool = False
    sort: str = ""

    @property
    def label(self) -> str:
        """The visible heading. Buttons need none, and units keep their case."""
        if self.title == "Actions":
            return ""
        return self.title if self.title.startswith(("mJ", "ms")) else self.title[:1].upper() + self.title[1:]


class Layout:
    """The columns that the macro `table` draws: those that the commands show too, and the template's own."""

    def __init__(self, source: Table[Any] | Sequence[Any], omit: Collection[str]) -> None:
        table = source if isinstance(source, Table) else Table([], source)
        self.rows = table.rows
        self.columns = [
            PageColumn(each.title, each.cell, each.is_number, each.is_wide) for each in table.without(*omit).filled
        ]

    def put(self, title: str | int, cell: Callable[[Any], object], before: str, **options: Any) -> None:
        titles = [each.title for each in self.columns]
        column = PageColumn(titles[title] if isinstance(title, int) else title, cell, **options)
        if column.title in titles:
            self.columns[titles.index(column.title)] = column
        else:
            self.columns.insert(titles.index(before) if before in titles else len(titles), column)


# --- formats: three digits and a unit, or a dash for unknown values ---


def joules(energy_mj: float | None) -> str:
    return NOTHING if energy_mj is None else number_formats.energy_text(energy_mj / 1e3)


def percent(share: float | None) -> str:
    return number_formats.percent(share) or NOTHING


def seconds(span_s: float) -> str:
    return number_formats.span(span_s) if span_s >= 10 else f"{max(span_s, 0.0):.2g} s"


def weights(rung: str) -> str:
    """Say how many bits the weights have at a rung like `W4A8`."""
    return f"{parse_rung(rung).weight_bits}-bit weights"


def _width(share: float) -> str:
    return f"{100 * min(max(share, 0.0), 1.0):.2f}%"


def _iso_time(second: float) -> str:
    return datetime.fromtimestamp(second, UTC).isoformat(timespec="milliseconds")


def _as_text(value: object) -> object:
    """Make characters visible that would hide or reverse text. Markup is escaped afterwards."""
    return printable(value) if isinstance(value, str) and not isinstance(value, Markup) else value


TEMPLATES: Final = Environment(
    loader=FileSystemLoader(Path(__file__).parent / "templates"),
    autoescape=True,
    finalize=_as_text,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
    auto_reload=False,
    extensions=["jinja2.ext.do"],
)
TEMPLATES.policies["json.dumps_kwargs"] = {"sort_keys": False}  # the order of a chart's series
TEMPLATES.globals |= {
    "API": API,
    "CLASSES_SHOWN": CLASSES_SHOWN,
    "Layout": Layout,
    "MOST_ROWS": MOST_ROWS,
    "NOTHING": NOTHING,
    "installed_version": installed_version,
    "spell": spell,
}
TEMPLATES.filters |= {
    "figure": number_formats.figure,
    "iso_time": _iso_time,
    "joules": joules,
    "number": "{:,}".format,
    "percent": percent,
    "plural": number_formats.plural,
    "seconds": seconds,
    "size": number_formats.size,
    "some_of": some_of,
    "weights": weights,
    "width": _width,
    # The sentences that the commands print too.
    "battery_life": energy.battery_life,
    "budget_text": devices.budget_text,
    "charge": energy.charge,
    "day_amount": energy.day_amount,
    "describe_arrival": pins.describe_arrival,
    "describe_details": audit.describe_details,
    "describe_entry": audit.describe_entry,
    "describe_pin": pins.describe_pin,
    "describe_shared": pins.describe_shared,
    "device_state": devices.device_state,
    "doing": devices.doing,
    "findings": models.findings,
    "model_line": devices.model_line,
    "model_title": models.model_title,
    "pin_sentences": pins.pin_sentences,
    "round_kind": rounds.round_kind,
    "round_state": rounds.state_of,
    "rung_namer": models.rung_namer,
    "running_title": models.running_title,
    "short_digest": installations.short_digest,
    "training_budget_text": devices.training_budget_text,
    "used_rate": energy.used_rate,
}
TEMPLATES.tests |= {
    "state": lambda cell: isinstance(cell, State),
    "time": lambda cell: isinstance(cell, Time),
}
