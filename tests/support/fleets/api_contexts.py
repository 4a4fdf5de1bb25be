"""An `ApiContext` for HTTP API tests, whose commands run immediately or never, and a server for it on a real port."""

import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import httpx
from fastapi import FastAPI
from support.commands.in_process import app
from support.fleets.fleet import Fleet
from typer.testing import CliRunner

from bitfleet.aggregator.api.app import build_app, serve_http
from bitfleet.aggregator.api.context import ApiContext
from bitfleet.aggregator.errors import Busy

TOKEN = "the-admin-token"
ADMIN = {"Authorization": f"Bearer {TOKEN}"}
NO_TOKEN = {"Authorization": ""}
"""Headers that replace a client's token for one request."""
BODIES = {
    "create_token": {},
    "add_job": {"name": "main"},
    "name_classes": {"names": ["cat", "dog", "fox"]},
    "set_group": {"group": "kitchen"},
    "rename": {"name": "Küche"},
    "set_budget": {"joules_per_day": 5.0},
    "set_training_budget": {"joules_per_day": 5.0},
    "set_rung": {"rung": None},
    "shut_out": {"reason": "it lies"},
    "change_devices": {"devices": ["ghost"], "change": {"action": "release"}},
    "revoke_devices": {"devices": ["ghost"]},
    "add_user": {"name": "grace", "role": "viewer"},
}
"""A sample request body for each route, by the name of its handler."""
WITHOUT_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
"""An SSL context for plain HTTP clients.

The default one loads all system certificates, which is slower than most requests.
"""
_IDLE: list[FastAPI] = []
"""Applications whose server has stopped. They are reused, since building the routes of a new one is slow."""


def run_at_once(run: Callable[[], Any], patience_s: float = 0.0) -> Any:
    return run()


def never(run: Callable[[], Any], patience_s: float = 0.0) -> Any:
    raise Busy("busy; try again")


def api_context_of(fleet: Fleet, **changes: Any) -> ApiContext:
    api = ApiContext(
        context=fleet.context,
        submit=run_at_once,
        connected=lambda: True,
        admin_token=TOKEN,
        broker_for=lambda host: f"mqtt://{host}:1883",
    )
    return replace(api, **changes)


@contextmanager
def served(api: ApiContext) -> Iterator[str]:
    """Serve the API on a real port during the block, and yield its URL."""
    app = _IDLE.pop() if _IDLE else build_app(api)
    app.state.api = api
    with serve_http(app, "127.0.0.1", 0) as url:
        yield url
    _IDLE.append(app)


@contextmanager
def client_of(api: ApiContext) -> Iterator[httpx.Client]:
    """Serve the API, and connect to it as the administrator."""
    with (
        served(api) as url,
        httpx.Client(base_url=url, headers=ADMIN, trust_env=False, verify=WITHOUT_TLS, timeout=60.0) as client,
    ):
        yield client


def run_command(http: httpx.Client, *arguments: str) -> str:
    """What a command prints when an administrator runs it against the client's server."""
    environment = {"BITFLEET_URL": str(http.base_url), "BITFLEET_TOKEN": TOKEN, "COLUMNS": "200"}
    result = CliRunner().invoke(app, arguments, env=environment, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def is_problem(answer: Any, status: int, words: str) -> None:
    assert answer.status_code == status, answer.text
    assert answer.headers["content-type"] == "application/problem+json"
    body = answer.json()
    assert set(body) == {"type", "title", "status", "detail"}
    assert body["status"] == status
    assert words in body["detail"]
