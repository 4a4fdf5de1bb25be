"""The feed delivers every committed change in order, and disconnects listeners that are too slow."""

import asyncio
import json
import time
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import httpx
import pytest
from support.fleets.api_contexts import ADMIN, api_context_of, is_problem
from support.fleets.fleet import Fleet, trained

from bitfleet.aggregator.api import auth, users
from bitfleet.aggregator.api.app import GOODBYE_WITHIN_S, build_app, serve_http
from bitfleet.aggregator.api.control import fleet_commands
from bitfleet.aggregator.storage.feed import BEHIND, KEPT, Change, Feed, watch_changes
from bitfleet.aggregator.storage.tables import MAIN, Device

WITHIN_S = 60.0


@pytest.fixture
def told(fleet: Fleet) -> list[Change]:
    """Collect all changes that a fleet publishes from its start."""
    found: list[Change] = []
    watch_changes(fleet.context.store, found.append)
    return found


def test_a_round_is_published_from_joining_to_its_exports(fleet: Fleet, told: list[Change]) -> None:
    trained(fleet)
    rounds = [change.facts["state"] for change in told if change.kind == "round"]
    assert rounds == [state for _, state in fleet.transitions], "once each, after it is on disk"
    (update,) = [change.facts for change in told if change.kind == "update"]
    assert (update["round"], update["device"], update["accepted"], update["code"]) == (1, "a", True, "")
    assert [change.facts["state"] for change in told if change.kind == "task"] == ["offered", "uploading", "accepted"]
    (export,) = [change.facts for change in told if change.kind == "export"]
    assert [change.facts["version"] for change in told if change.kind == "model"] == [1]
    assert export["precision"] == "W8A8"
    devices = [change.facts for change in told if change.kind == "device"]
    assert [device["status"] for device in devices][:1] == ["offline"]
    last = {
        "device": "a",
        "status": "online",
        "quarantined": "",
        "lifecycle": "",
        "progress": 0.0,
        "precision": "W8A8",
        "job": MAIN,
    }
    assert devices[-1] == last
    json.dumps([change.facts for change in told])


def test_pauses_and_revocations_are_published(fleet: Fleet, told: list[Change]) -> None:
    fleet.join("a")
    fleet_commands.pause(fleet.context)
    fleet_commands.resume(fleet.context)
    fleet_commands.revoke(fleet.shared, "a")
    assert [change.facts["paused"] for change in told if change.kind == "fleet"] == [True, False]
    assert told[-1].facts["status"] == "revoked"


def test_every_watcher_is_notified_once(fleet: Fleet, told: list[Change]) -> None:
    others: list[Change] = []
    watch_changes(fleet.context.store, others.append)
    fleet_commands.pause(fleet.context)
    assert told == others == [Change("fleet", {"job": MAIN, "paused": True})]


def test_changes_are_published_when_their_transaction_is_committed(fleet: Fleet, told: list[Change]) -> None:
    with fleet.context.store.together():
        fleet_commands.pause(fleet.context)
        assert told == []
    assert [change.kind for change in told] == ["fleet"]


def test_rolled_back_changes_are_not_published(fleet: Fleet, told: list[Change]) -> None:
    fleet.join("a")
    told.clear()
    with fleet.context.store.transaction() as session:
        session.get_one(Device, "a").revoked = True
        session.flush()
        session.rollback()
    fleet_commands.pause(fleet.context)
    assert [change.kind for change in told] == ["fleet"]


# --- listeners ---


def count(number: int) -> Change:
    return Change("test", {"number": number})


async def heard(feed: Feed, after: str = "") -> list[tuple[str, Any]]:
    """Return what a listener receives from a feed that closes right after it connects."""
    with feed.listening(after) as listener:
        feed.close()
        return [(item.id, item.change.kind) async for item in listener]


def test_a_new_listener_gets_its_position_and_a_returning_one_resumes() -> None:
    feed = Feed(7)
    assert asyncio.run(heard(feed)) == [("7-0", "hello")]
    for number in range(3):
        feed.tell(count(number))
    assert asyncio.run(heard(feed)) == [("7-3", "hello")]
    assert asyncio.run(heard(feed, "7-1")) == [("7-2", "test"), ("7-3", "test")]
    assert asyncio.run(heard(feed, "7-3")) == []


@pytest.mark.parametrize("after", ["6-1", "7-1", "7-9999999", "x", "é"])
def test_a_listener_that_missed_changes_gets_a_reset(after: str) -> None:
    feed = Feed(7)
    for number in range(KEPT + 1):
        feed.tell(count(number))
    assert asyncio.run(heard(feed, after)) == [(f"7-{KEPT + 1}", "reset")]


def test_a_listener_that_falls_behind_is_disconnected_and_holds_no_memory() -> None:
    async def listen() -> list[Any]:
        feed = Feed(1)
        with feed.listening() as listener:
            for number in range(BEHIND + 10):
                feed.tell(count(number))
            await asyncio.sleep(0)
            assert listener.behind
            return [item async for item in listener]

    assert asyncio.run(listen()) == []


# --- over HTTP ---


@pytest.fixture
def url(fleet: Fleet) -> Iterator[str]:
    feed = Feed(3)
    watch_changes(fleet.context.store, feed.tell)
    with serve_http(build_app(api_context_of(fleet, feed=feed)), "127.0.0.1", 0) as url:
        yield url


def events(lines: Iterator[str]) -> Iterator[dict[str, str]]:
    event: dict[str, str] = {}
    for line in lines:
        if line and not line.startswith(":"):
            name, _, value = line.partition(": ")
            event[name] = value
        elif event:
            yield event
            event = {}


def stream(url: str, **headers: str) -> Any:
    return httpx.stream("GET", f"{url}/api/v1/events", headers=ADMIN | headers, trust_env=False, timeout=WITHIN_S)


def test_changes_are_server_sent_events_with_ids_to_resume_from(url: str, fleet: Fleet) -> None:
    with stream(url) as answer:
        assert answer.headers["content-type"].startswith("text/event-stream")
        heard = events(answer.iter_lines())
        assert next(heard) == {"event": "hello", "data": "{}", "id": "3-0"}
        fleet.join("a")
        first = next(heard)
        assert (first["event"], json.loads(first["data"])["device"]) == ("device", "a")
    fleet_commands.pause(fleet.context)
    with stream(url, **{"Last-Event-ID": first["id"]}) as answer:
        assert next(events(answer.iter_lines())) == {
            "event": "fleet",
            "data": '{"job": "main", "paused": true}',
            "id": "3-2",
        }


def test_a_listener_does_not_delay_shutdown(fleet: Fleet) -> None:
    with ExitStack() as stack:
        with serve_http(build_app(api_context_of(fleet)), "127.0.0.1", 0) as url:
            lines = stack.enter_context(stream(url)).iter_lines()
            next(lines)
            ends = time.monotonic()
        assert time.monotonic() - ends < GOODBYE_WITHIN_S, "it was closed, not cut off"
        assert list(lines)[-1] == "", "a whole event was the last"


def test_events_need_a_token(fleet: Fleet) -> None:
    with serve_http(build_app(api_context_of(fleet)), "127.0.0.1", 0) as url:
        is_problem(httpx.get(f"{url}/api/v1/events", trust_env=False), 401, "admin-token")
        with stream(url, **ADMIN) as answer:
            assert answer.status_code == 200


def test_the_stream_ends_for_a_user_who_is_removed_and_continues_for_others(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "RIGHTS_EVERY_S", 0.05)
    grace = {"Authorization": f"Bearer {users.add_user(fleet.shared, 'grace', 'viewer')}"}
    feed = Feed(3)
    watch_changes(fleet.context.store, feed.tell)
    app = build_app(api_context_of(fleet, feed=feed))
    with serve_http(app, "127.0.0.1", 0) as url, stream(url, **ADMIN) as other, stream(url, **grace) as answer:
        heard, others = events(answer.iter_lines()), events(other.iter_lines())
        assert next(heard)["event"] == next(others)["event"] == "hello"
        users.remove_user(fleet.shared, "grace")
        assert list(heard) == []
        fleet_commands.pause(fleet.context)
        assert next(others)["event"] == "fleet"
