"""The coordinator thread runs commands in order. Errors delay a round, but never stop the thread."""

import errno
import logging
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from queue import Queue
from types import SimpleNamespace
from typing import Any

import pytest
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion
from sqlalchemy import event
from sqlalchemy.exc import OperationalError
from support.commands.failing import failing_once
from support.fleets.fleet import Fleet
from support.inputs.bundles import small_bundle
from support.servers.mqtt_client import eventually

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.errors import Busy
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.members.rollout_plan import RolloutPlan
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.server.command_queue import CommandQueue
from bitfleet.aggregator.server.coordinator import Coordinator
from bitfleet.aggregator.server.job_loop import POLL_INTERVAL_S, JobLoop, step
from bitfleet.aggregator.server.messaging import BATCH, PREFETCH_ABOVE, SEND_BATCH, Publisher
from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.blobs import Blobs
from bitfleet.aggregator.storage.database import is_disk_full
from bitfleet.aggregator.storage.tables import MAIN, Device, Outgoing, RefusalCount, Round, Trial
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.aggregator.transport.mqtt.connection import Connection, Link, Received, Sent
from bitfleet.protocol.wire.messages import Need
from bitfleet.protocol.wire.signing import SigningKey


@contextmanager
def coordinating(fleet: Fleet, inbox: Queue[Any] | None = None) -> Iterator[Coordinator]:
    """A coordinator without a broker, optionally with events already queued."""
    inbox = Queue() if inbox is None else inbox
    link = Link(
        url=BrokerUrl("127.0.0.1", 1),
        topics=fleet.shared.topics,
        shard="0",
        key=SigningKey(bytes(32)),
        boot=1,
        inbox=inbox,
        clock=fleet.clock.wall,
    )
    coordinator = Coordinator(fleet.shared, link, CommandQueue(inbox))
    thread = threading.Thread(target=coordinator.run)
    thread.start()
    try:
        yield coordinator
    finally:
        coordinator.stop()
        thread.join()


def test_commands_run_in_order_and_return_results_and_errors(fleet: Fleet) -> None:
    seen: list[int] = []

    def fail() -> None:
        raise KeyError("mine")

    with coordinating(fleet) as coordinator:
        assert coordinator.commands.submit(lambda: threading.current_thread().name) != threading.current_thread().name
        threads = [
            threading.Thread(target=coordinator.commands.submit, args=(lambda number=number: seen.append(number),))
            for number in range(50)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        with pytest.raises(KeyError, match="mine"):
            coordinator.commands.submit(fail)
    assert sorted(seen) == list(range(50))
    with pytest.raises(Busy, match="stopping"):
        coordinator.commands.submit(lambda: None)


def test_a_command_goes_ahead_of_queued_messages(fleet: Fleet) -> None:
    handled: list[int] = []
    inbox: Queue[Any] = Queue()
    submitted = threading.Event()

    def flood() -> None:
        for number in range(10 * BATCH):
            inbox.put(Received("x", b"", acknowledge=partial(handled.append, number)))
        submitted.set()
        eventually(lambda: coordinator.waiting > 10 * BATCH, "the next command is queued")

    with coordinating(fleet, inbox) as coordinator:
        flooding = threading.Thread(target=coordinator.commands.submit, args=(flood,))
        flooding.start()
        submitted.wait()
        assert coordinator.commands.submit(lambda: len(handled)) <= BATCH
        flooding.join()
        eventually(lambda: len(handled) == 10 * BATCH, "all messages")


def test_a_command_does_not_wait_for_a_whole_batch_of_slow_messages(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    topics = [f"t/{number}" for number in range(5)]
    happened: list[str] = []
    inbox: Queue[Any] = Queue()
    asking = threading.Thread(target=lambda: coordinator.commands.submit(partial(happened.append, "command")))

    def on_message(_, topic, *__):
        happened.append(topic)
        if topic == topics[0]:
            asking.start()
            eventually(lambda: coordinator.waiting, "the command is queued")

    def flood() -> None:
        for topic in topics:
            inbox.put(Received(topic, b"", acknowledge=partial(happened.append, f"acknowledged {topic}")))

    monkeypatch.setattr("bitfleet.aggregator.server.messaging.MESSAGES_S", 0.0)
    monkeypatch.setattr("bitfleet.aggregator.server.handlers.on_message", on_message)
    with coordinating(fleet, inbox) as coordinator:
        coordinator.commands.submit(flood)
        eventually(lambda: len(happened) == 2 * len(topics) + 1, "all messages")
        asking.join()
    assert happened == [topics[0], "command", *topics[1:], *(f"acknowledged {topic}" for topic in topics)]


def test_devices_are_asked_to_run_a_newer_agent(fleet: Fleet) -> None:
    fleet.connected("pi-1", birth={"build": "arm64-3.13"})
    rollout.add_agent(fleet.shared, "0.2.0", rollout.contents_of(small_bundle()), "0" * 64, 1, bytes(64), RolloutPlan())
    with coordinating(fleet):
        eventually(lambda: fleet.rows(Trial), "the first device's turn")


def test_a_command_that_times_out_in_the_queue_never_runs(fleet: Fleet) -> None:
    done: list[str] = []
    began, go = threading.Event(), threading.Event()

    def wait() -> None:
        began.set()
        go.wait(60)

    with coordinating(fleet) as coordinator:
        slow = threading.Thread(target=coordinator.commands.submit, args=(wait,))
        slow.start()
        began.wait()
        with pytest.raises(Busy, match="was busy for"):
            coordinator.commands.submit(lambda: done.append("late"), patience_s=0.1)
        go.set()
        slow.join()
        coordinator.commands.submit(lambda: None)
    assert done == []


def test_unacknowledged_messages_are_sent_again_over_a_new_connection(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[int] = []
    monkeypatch.setattr(Link, "connected", True)
    monkeypatch.setattr(Link, "publish", lambda _, row: row.topic == "t" and sent.append(row.id))
    monkeypatch.setattr(Link, "settle", lambda _, sent: sent.mid)

    def post() -> None:
        with fleet.context.store.transaction() as session:
            for _ in range(3):
                outbox.post(session, "t", Need("t", b""))

    inbox: Queue[Any] = Queue()
    with coordinating(fleet, inbox) as coordinator:
        coordinator.commands.submit(post)
        first, second, third = eventually(lambda: len(sent) == 3 and sent.copy(), "three messages")
        inbox.put(Sent(second, Client(CallbackAPIVersion.VERSION2)))
        inbox.put(Connection(up=True, detail="again"))
        eventually(lambda: len(sent) > 3, "the messages again")
    assert sent == [first, second, third, first, third]


def test_messages_that_were_posted_one_by_one_are_sent_in_batches_too(fleet: Fleet) -> None:
    sent: list[Outgoing] = []
    publisher = Publisher(fleet.shared.store, SimpleNamespace(connected=True, publish=sent.append))
    publisher.flush()
    sent.clear()
    topics = [f"t/{number}" for number in range(SEND_BATCH + 7)]
    with fleet.context.store.transaction() as session:
        for topic in topics:
            outbox.post(session, topic, Need("t", b""))
    publisher.on_commit(session)
    publisher.flush()
    assert (len(sent), publisher.has_more) == (SEND_BATCH, True)
    publisher.flush()
    assert ([row.topic for row in sent], publisher.has_more) == (topics, False)


def test_a_round_waits_for_the_next_step_if_removing_old_files_has_used_up_the_turn(fleet: Fleet) -> None:
    fleet.connected("a", "b", "c")
    fleet.context.tidied_after = -1
    assert step(fleet.context, until_s=0.0).has_moved
    assert not fleet.rows(Round)
    assert step(fleet.context, until_s=0.0).has_moved
    assert fleet.rows(Round)


def test_messages_for_a_whole_fleet_are_sent_in_batches_with_commands_in_between(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[str] = []
    topics = [f"t/{number}" for number in range(2 * SEND_BATCH + 7)]
    monkeypatch.setattr(Link, "connected", True)
    monkeypatch.setattr(Link, "publish", lambda _, row: row.topic.startswith("t/") and sent.append(row.topic))

    def post() -> None:
        with fleet.context.store.transaction() as session:
            outbox.post_many(session, dict.fromkeys(topics, Need("t", b"")))

    with coordinating(fleet) as coordinator:
        coordinator.commands.submit(post)
        seen = {coordinator.commands.submit(lambda: len(sent))}
        while len(sent) < len(topics):
            seen.add(coordinator.commands.submit(lambda: len(sent)))
    assert sent == topics
    assert any(0 < count < len(topics) for count in seen)


@pytest.mark.scenario
@pytest.mark.parametrize(
    ("trouble", "words"),
    [
        (OSError(errno.ENOSPC, "No space left on device"), "is full; free up space, accepted updates are safe"),
        (
            OperationalError("INSERT", {}, sqlite3.OperationalError("database or disk is full")),
            "is full; free up space",
        ),
        (ValueError("a bug"), "a bug"),
    ],
)
def test_a_full_disk_or_a_bug_delays_the_round_which_is_retried(
    fleet: Fleet,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    trouble: Exception,
    words: str,
) -> None:
    fleet.connected("pi-1")
    calls: list[int] = []
    put: Callable[[Blobs, bytes], str] = Blobs.put

    def failing_once(blobs: Blobs, data: bytes) -> str:
        calls.append(1)
        if len(calls) == 1:
            raise trouble
        return put(blobs, data)

    monkeypatch.setattr(Blobs, "put", failing_once)
    with coordinating(fleet) as coordinator:
        eventually(lambda: fleet.state() == "offered", "the round after the trouble")
        assert coordinator.commands.submit(lambda: "still there") == "still there"
    assert words in caplog.text
    assert "tried again in 1 s" in caplog.text


def test_a_message_that_breaks_a_handler_is_logged_with_its_topic(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def broken(*_: Any) -> None:
        raise ValueError("a bug")

    monkeypatch.setattr("bitfleet.aggregator.server.handlers.on_message", broken)
    with coordinating(fleet) as coordinator:
        coordinator.commands.events.put(Received("bitfleet/v1/test/d/pi-7/birth", b""))
        assert coordinator.commands.submit(lambda: "still there") == "still there"
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "d/pi-7/birth" in record.message


CALLS = (
    "bitfleet.aggregator.server.handlers.add_chunk",
    "bitfleet.aggregator.server.handlers.prefetch",
    "bitfleet.aggregator.server.messaging.Link.settle",
    "bitfleet.aggregator.server.messaging.Link.publish",
    "bitfleet.aggregator.storage.outbox.pending",
    "bitfleet.aggregator.storage.store.Store.together",
    "bitfleet.aggregator.members.rollout.advance",
    "bitfleet.aggregator.rounds.advance",
    "bitfleet.aggregator.server.job_loop.JobLoop.rest_s",
)


@pytest.mark.scenario
def test_no_failing_call_ends_the_coordinator(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every message is still acknowledged, since the broker limits the number of unacknowledged ones."""
    monkeypatch.setattr(Link, "connected", True)
    monkeypatch.setattr("bitfleet.aggregator.server.coordinator.CHORES_EVERY_S", 0.0)
    monkeypatch.setattr("bitfleet.aggregator.server.job_loop.FIRST_PAUSE_S", 0.01)
    acknowledged: list[int] = []
    inbox: Queue[Any] = Queue()
    (device,) = fleet.join("pi-1")
    with coordinating(fleet, inbox) as coordinator:
        for call in CALLS:
            with failing_once(call) as failed:
                inbox.put(Connection(up=True, detail="again"))
                for number in range(PREFETCH_ABOVE + 1):
                    inbox.put(Received("x", b"", acknowledge=partial(acknowledged.append, number)))
                inbox.put(Sent(1, Client(CallbackAPIVersion.VERSION2)))
                eventually(lambda: len(acknowledged) == PREFETCH_ABOVE + 1, f"acknowledgements despite {call}")
                coordinator.commands.submit(
                    device.connect
                )  # only now: as a command, it would overtake the new connection
                eventually(failed.is_set, f"the failure of {call}")
                acknowledged.clear()
        eventually(lambda: fleet.state() == "offered", "the round")


def test_other_errors_are_not_mistaken_for_a_full_disk() -> None:
    assert is_disk_full(OSError(errno.EDQUOT, ""))
    assert not is_disk_full(OSError(errno.EACCES, ""))
    assert not is_disk_full(OperationalError("x", {}, sqlite3.OperationalError("database is locked")))


def test_only_the_broken_message_of_a_batch_is_lost(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The whole batch is rolled back, and its messages are then handled one by one."""
    devices = fleet.join("pi-1", "pi-2", "pi-3")
    said: list[Received] = []
    real = handlers.on_message
    monkeypatch.setattr(handlers, "on_message", lambda _, topic, data, *at_s: said.append(Received(topic, data, *at_s)))
    for device in devices:
        device.connect()

    def broken(fleet: FleetContext, topic: str, data: bytes, at_s: float) -> None:
        if "pi-2" in topic:
            raise RuntimeError("a bug")
        real(fleet, topic, data, at_s)

    monkeypatch.setattr(handlers, "on_message", broken)
    inbox: Queue[Any] = Queue()
    for message in said:
        inbox.put(message)
    with coordinating(fleet, inbox) as coordinator:
        coordinator.commands.submit(lambda: None)
    assert {device.id: device.status for device in fleet.rows(Device)} == {
        "pi-1": "online",
        "pi-2": "offline",
        "pi-3": "online",
    }
    assert len([record for record in caplog.records if "pi-2" in record.message]) == 2, "its birth and its state"


@pytest.mark.scenario
def test_telemetry_is_batched_and_none_is_dropped(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a forged message would hide the real one before it, and would not be counted."""
    heard: list[bytes] = []
    commits: list[int] = []
    monkeypatch.setattr(handlers, "on_message", lambda _room, _topic, data, _at_s: heard.append(data))
    inbox: Queue[Any] = Queue()
    with coordinating(fleet, inbox) as coordinator:
        eventually(lambda: coordinator._next_check_s > time.monotonic(), "the first look")
        event.listen(fleet.context.store.writer, "after_commit", lambda _: commits.append(1))
        for name, data in (("pi-1", b"true"), ("pi-2", b"another"), ("pi-1", b"forged")):
            inbox.put(Received(fleet.shared.topics.device(name, "tele"), data))
            coordinator.commands.submit(lambda: None)
        eventually(lambda: heard, "what they said")
    assert heard == [b"true", b"another", b"forged"]
    assert len(commits) == 1


def test_an_idle_coordinator_does_not_query_the_database(fleet: Fleet) -> None:
    asked: list[int] = []
    with coordinating(fleet) as coordinator:
        eventually(lambda: coordinator._next_check_s > time.monotonic() + POLL_INTERVAL_S / 2, "the first look")
        event.listen(fleet.context.store.engine, "before_cursor_execute", lambda *_: asked.append(1))
        time.sleep(0.5)  # two and a half turns
        assert not asked


def test_an_idle_job_is_stepped_again_only_for_a_table_that_it_has_read(fleet: Fleet, monkeypatch) -> None:
    monkeypatch.setattr("bitfleet.aggregator.server.job_loop.POLL_INTERVAL_S", 3600.0)
    jobs = JobLoop(fleet.shared, None, None)
    while jobs._step(fleet.context):
        pass
    with fleet.shared.store.transaction() as session:
        session.add(RefusalCount(device="", refusal="forged", count=1))
    assert not jobs._is_due(MAIN)
    fleet.connected("pi-1")
    assert jobs._is_due(MAIN)
