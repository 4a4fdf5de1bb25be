"""Paging returns every row once and in order, even if rows are added meanwhile. Foreign cursors are rejected."""

import base64
import io
import json
from collections.abc import Iterator
from typing import Any

import httpx
import pytest
from rich.console import Console
from support.fleets.api_contexts import ADMIN, TOKEN, api_context_of, client_of, is_problem
from support.fleets.fleet import Fleet

from bitfleet.aggregator.api.client import Client, ClientError, following
from bitfleet.aggregator.api.views.rounds import RoundView, round_table
from bitfleet.aggregator.commands.console import drawn
from bitfleet.aggregator.storage.tables import Device, Energy, Model, Round, RoundState, Task, TaskState, Update

LISTS = {
    "devices": lambda row: row["id"],
    "rounds": lambda row: row["number"],
    "rounds?newest_first=true": lambda row: -row["number"],
    "updates": lambda row: (row["received_at"], row["task"]),
    "updates?device=pi-1": lambda row: row["received_at"],
    "updates?round=2": lambda row: row["task"],
    "models": lambda row: -row["version"],
}
DEVICES, ROUNDS = [f"pi-{number}" for number in range(5)], range(1, 8)


@pytest.fixture
def http(fleet: Fleet) -> Iterator[httpx.Client]:
    """The API of a fleet with five devices and seven made-up rounds."""
    populate(fleet)
    with client_of(api_context_of(fleet)) as client:
        yield client


def populate(fleet: Fleet) -> None:
    with fleet.context.store.transaction() as session:
        session.add_all(Device(id=name, public_key=b"", joined_at=0.0) for name in DEVICES)
        for number in ROUNDS:
            session.add(Round(number=number, state=RoundState.ANNOUNCED, base_version=number - 1, opened_at=0.0))
            session.add(Model(version=number, digest="0" * 64, made_at=float(number)))
        session.flush()
        for number in ROUNDS:
            for name in DEVICES:
                _add_update(session, number, name)
                energy = {"purpose": "up", "source": "modelled", "energy_mj": 0.1 * number}
                session.add(Energy(round=number, device=name, **energy))


def _add_update(session: Any, number: int, name: str) -> None:
    task = f"{name}.{number}"
    coding = {"precision": "W8A8", "recipe": "sign", "base": "", "nonce": b"", "offer": b""}
    session.add(Task(id=task, round=number, device=name, state=TaskState.ACCEPTED, **coding))
    session.flush()
    facts = {"digest": "0" * 64, "payload_bytes": 1, "samples": 1, "loss": 1.0, "accuracy": 0.5, "train_s": 1.0}
    told = {"energy_mj": 1.0, "energy_source": "modelled", "received_at": float(number)}
    session.add(Update(task=task, round=number, device=name, accepted=True, **facts, **told))


def pages(http: httpx.Client, path: str, limit: int) -> Iterator[list[dict[str, Any]]]:
    path = f"{path}{'&' if '?' in path else '?'}limit={limit}"
    while path:
        answer = http.get(f"/api/v1/{path}")
        assert answer.status_code == 200, answer.text
        yield answer.json()
        path = following(path, answer.headers.get("link", ""))


@pytest.mark.scenario
def test_the_pages_add_up_to_the_whole_list(http: httpx.Client) -> None:
    for path, key in LISTS.items():
        (whole,) = pages(http, path, 1000)
        assert whole == sorted(whole, key=key), path
        for limit in (1, 3, len(whole)):
            found = list(pages(http, path, limit))
            assert [row for page in found for row in page] == whole, f"{path} by {limit}"
            assert all(len(page) == limit for page in found[:-1])


def test_rows_inserted_meanwhile_do_not_shift_the_pages(http: httpx.Client, fleet: Fleet) -> None:
    walk = pages(http, "devices", 2)
    assert [row["id"] for row in next(walk)] == ["pi-0", "pi-1"]
    with fleet.context.store.transaction() as session:
        session.add_all(Device(id=name, public_key=b"", joined_at=0.0) for name in ("a", "pi-11"))
    assert [row["id"] for page in walk for row in page] == ["pi-11", "pi-2", "pi-3", "pi-4"]


def test_the_ledger_comes_in_pages_with_the_sums_of_all(http: httpx.Client) -> None:
    client = Client(str(http.base_url), TOKEN)
    whole = client.get("/energy?limit=1000")
    assert len(whole["entries"]) == 35
    assert whole["total_mj"] == pytest.approx(sum(entry["energy_mj"] for entry in whole["entries"]), rel=1e-12)
    assert client.get("/energy?limit=2")["totals"] == whole["totals"]
    assert client.every("/energy?limit=8", "entries") == whole


def test_the_command_line_follows_every_page(http: httpx.Client) -> None:
    client = Client(str(http.base_url), TOKEN)
    found = client.every("/rounds?limit=2")
    assert [row["number"] for row in found] == list(ROUNDS)
    console = Console(width=200, file=(shown := io.StringIO()))
    console.print(drawn(round_table([RoundView(**row) for row in found])))
    _, *lines = shown.getvalue().splitlines()
    assert [int(line.split()[0]) for line in lines] == list(ROUNDS)
    with pytest.raises(ClientError, match="limit"):
        client.every("/rounds?limit=0")


def cursor(value: Any) -> str:
    return base64.urlsafe_b64encode(json.dumps(value).encode()).decode()


BAD = ["x", "é", "####", cursor(7), cursor([]), cursor(["7"]), cursor([7, 7]), cursor([1 << 70]), cursor([True])]


def test_a_foreign_cursor_is_rejected(http: httpx.Client) -> None:
    for given in BAD:
        is_problem(http.get("/api/v1/rounds", params={"cursor": given}), 422, "cursor")
    for path, given in (("devices", cursor([7])), ("devices", cursor(["\ud800"])), ("updates", cursor(["pi-1"]))):
        is_problem(http.get(f"/api/v1/{path}", params={"cursor": given}, headers=ADMIN), 422, "Link header")


def test_a_limit_out_of_bounds_is_rejected(http: httpx.Client) -> None:
    for limit in ("0", "-1", "1001", "many"):
        is_problem(http.get("/api/v1/devices", params={"limit": limit}), 422, "limit")
