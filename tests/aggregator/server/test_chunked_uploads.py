"""Chunked uploads: out of order, interrupted, damaged, and too many at the same time."""

import pytest
from support.fleets.fleet import TOPICS, Fleet, Opener, offered, refused

from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.storage.uploads import MAX_FAILURES
from bitfleet.protocol.wire.chunks import chunk_at, chunk_count
from bitfleet.protocol.wire.messages import Need


def test_chunks_may_come_in_any_order_and_more_than_once(fleet: Fleet) -> None:
    ((a, offer),) = offered(fleet)
    payload = a.train(offer)
    a.announce(a.manifest(offer, payload))
    count = chunk_count(len(payload), 1024)
    assert count >= 3
    for number in [*reversed(range(1, count)), 1, 0]:
        a.send_chunk(offer.task, payload, number)
    assert a.receipt().outcome == "accepted"


def test_an_upload_interrupted_at_any_chunk_resumes_from_there(open_fleet: Opener) -> None:
    """BF-024."""
    fleet = open_fleet()
    ((a, offer),) = offered(fleet)
    payload = a.train(offer)
    count = chunk_count(len(payload), 1024)
    a.announce(a.manifest(offer, payload))
    for number in range(count):
        assert a.missing(payload) == list(range(number, count))
        assert fleet.accepted() == []
        a.send_chunk(offer.task, payload, number)
        if number < count - 1:
            a.announce(a.manifest(offer, payload))
    assert a.receipt().outcome == "accepted"


def test_one_answer_serves_all_manifests_that_waited_for_it(fleet: Fleet) -> None:
    """BF-024: a second answer would make every chunk arrive twice, just when the aggregator is busiest."""
    ((a, offer),) = offered(fleet)
    payload = a.train(offer)
    arrived_s = fleet.clock.steady()
    fleet.clock.pass_(3)
    for _ in range(2):
        a.announce(a.manifest(offer, payload), at_s=arrived_s)
    fleet.deliver()
    assert len(a.take(Need)) == 1
    a.announce(a.manifest(offer, payload))  # the answer was lost
    a.upload(offer, payload)
    assert a.receipt().outcome == "accepted"


def test_only_the_last_chunk_needs_a_transaction(fleet: Fleet) -> None:
    ((a, offer),) = offered(fleet)
    payload = a.train(offer)
    a.announce(a.manifest(offer, payload))
    last = chunk_count(len(payload), 1024) - 1
    topics = [TOPICS.chunk("0", "a", offer.task, number) for number in range(last + 1)]
    assert not handlers.add_chunk(fleet.shared, topics[0], bytes(1000)), "it is too short, which is to be counted"
    for number in range(last):
        assert handlers.add_chunk(fleet.shared, topics[number], chunk_at(payload, 1024, number))
    assert not handlers.add_chunk(fleet.shared, topics[last], chunk_at(payload, 1024, last))
    a.send_chunk(offer.task, payload, last)
    assert a.receipt().outcome == "accepted"


def test_an_upload_interrupted_by_a_restart_is_requested_again(fleet: Fleet) -> None:
    ((a, offer),) = offered(fleet)
    payload = a.train(offer)
    a.announce(a.manifest(offer, payload))
    a.send_chunk(offer.task, payload, 0)
    fleet.restart()
    a.send_chunk(offer.task, payload, 1)  # this process has not seen its manifest
    a.announce(a.manifest(offer, payload))
    assert a.missing(payload) == list(range(chunk_count(len(payload), 1024)))
    a.upload(offer, payload)
    assert a.receipt().outcome == "accepted"


@pytest.mark.parametrize("data", [b"", b"x", bytes(1025)])
def test_a_chunk_of_the_wrong_size_is_dropped_and_counted(fleet: Fleet, data: bytes) -> None:
    ((a, offer),) = offered(fleet)
    payload = a.train(offer)
    a.announce(a.manifest(offer, payload))
    handlers.on_message(fleet.shared, TOPICS.chunk("0", "a", offer.task, 0), data)
    assert fleet.refusals() == {("a", "malformed"): 1}
    a.upload(offer, payload)
    assert a.receipt().outcome == "accepted"


def test_a_chunk_past_the_end_is_dropped_and_counted(fleet: Fleet) -> None:
    ((a, offer),) = offered(fleet)
    a.announce(a.manifest(offer, a.train(offer)))
    handlers.on_message(fleet.shared, TOPICS.chunk("0", "a", offer.task, 999), bytes(1024))
    assert fleet.refusals() == {("a", "malformed"): 1}


def test_a_damaged_upload_is_requested_again_and_rejected_the_third_time(fleet: Fleet) -> None:
    """BF-033."""
    ((a, offer),) = offered(fleet)
    payload = a.train(offer)
    damaged = payload[:-1] + bytes([payload[-1] ^ 1])
    count = chunk_count(len(payload), 1024)
    a.announce(a.manifest(offer, payload))
    for _ in range(MAX_FAILURES - 1):
        for number in range(count):
            a.send_chunk(offer.task, damaged, number)
        assert a.missing(payload) == list(range(count))
    for number in range(count):
        a.send_chunk(offer.task, damaged, number)
    refused(a, "wrong-digest")


def test_an_upload_damaged_once_is_accepted_when_it_arrives_intact(fleet: Fleet) -> None:
    ((a, offer),) = offered(fleet)
    payload = a.train(offer)
    a.announce(a.manifest(offer, payload))
    for number in range(chunk_count(len(payload), 1024)):
        a.send_chunk(offer.task, bytes(len(payload)), number)
    for number in a.missing(payload):
        a.send_chunk(offer.task, payload, number)
    assert a.receipt().outcome == "accepted"


def test_uploads_beyond_the_quota_wait_without_an_answer(fleet: Fleet) -> None:
    (a, offer_a), (b, offer_b) = offered(fleet, "a", "b")
    payload = a.train(offer_a)
    fleet.context.uploads.quota_bytes = len(payload) + 10
    a.announce(a.manifest(offer_a, payload))
    b.announce(b.manifest(offer_b, b.train(offer_b)))
    fleet.deliver()
    assert len(a.take(Need)) == 1
    assert b.inbox == []
    a.upload(offer_a, payload)
    b.upload(offer_b, b.train(offer_b))
    assert fleet.accepted() == ["a", "b"]


def test_unrequested_chunks_are_requested_only_if_one_is_lost(fleet: Fleet) -> None:
    """BF-101."""
    (a, offer_a), (b, offer_b) = offered(fleet, "a", "b")
    a.upload(offer_a, a.train(offer_a), unasked=True)
    assert a.receipt().outcome == "accepted"
    payload = b.train(offer_b)
    b.announce(b.manifest(offer_b, payload, unasked=True))
    b.send_chunk(offer_b.task, payload, 0)
    fleet.deliver()
    assert a.take(Need) + b.take(Need) == []
    b.announce(b.manifest(offer_b, payload))
    assert b.missing(payload) == list(range(1, chunk_count(len(payload), 1024)))
