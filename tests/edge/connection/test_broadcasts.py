"""Pieces of a broadcast may arrive in any order, use bounded memory, and are checked against their SHA-256."""

import threading
from hashlib import sha256

import pytest

from bitfleet.edge.connection.downloads import Broadcasts
from bitfleet.protocol.wire.chunks import MAX_BROADCAST_BYTES

BLOB = bytes(range(256)) * 10
DIGEST = sha256(BLOB).digest()
PIECES = [BLOB[:1000], BLOB[1000:2000], BLOB[2000:]]


def test_pieces_may_arrive_in_any_order_and_during_the_wait() -> None:
    """BF-034."""
    broadcasts, taken = Broadcasts(), []
    waiting = threading.Thread(target=lambda: taken.append(broadcasts.take(DIGEST, len(BLOB))))
    waiting.start()
    for number in (2, 0, 0, 1):
        broadcasts.add_piece(DIGEST, number, PIECES[number])
    waiting.join()
    assert taken == [BLOB]


@pytest.mark.scenario
def test_missing_pieces_time_out() -> None:
    broadcasts = Broadcasts()
    broadcasts.add_piece(DIGEST, 0, PIECES[0])
    assert broadcasts.take(DIGEST, len(BLOB)) is None
    assert broadcasts.take(DIGEST, len(BLOB), stopped=lambda: True) is None


def test_other_bytes_are_not_accepted() -> None:
    """BF-034."""
    broadcasts = Broadcasts()
    for number in range(3):
        broadcasts.add_piece(DIGEST, number, PIECES[number][::-1])
    assert broadcasts.take(DIGEST, len(BLOB)) is None


def test_memory_is_bounded_however_much_is_published() -> None:
    broadcasts, piece = Broadcasts(), bytes(1 << 16)
    for number in range(2 * MAX_BROADCAST_BYTES // len(piece)):
        broadcasts.add_piece(sha256(bytes([number // 100])).digest(), number, piece)
        assert broadcasts._bytes() <= MAX_BROADCAST_BYTES
    for number in range(200):
        broadcasts.add_piece(sha256(bytes([number])).digest(), 0, b"x")
    assert broadcasts._bytes() == 2


def test_a_blob_with_endless_pieces_is_dropped_entirely() -> None:
    broadcasts, piece = Broadcasts(), bytes(1 << 20)
    for number in range(40):
        broadcasts.add_piece(DIGEST, number, piece)
    assert broadcasts._bytes() <= MAX_BROADCAST_BYTES
