"""What an agent keeps of its log to send to the aggregator."""

import logging
from collections.abc import Iterator

import msgpack
import pytest

from bitfleet.edge.agent.telemetry import MAX_BYTES, RecentLog
from bitfleet.protocol.wire.messages import LOG_LINE, LOG_LINES, REASON, Log
from bitfleet.protocol.wire.schema import MAX_MAP_BYTES, to_map

log = logging.getLogger("edge.test")


@pytest.fixture
def recent() -> Iterator[RecentLog]:
    made = RecentLog("pi-1")
    with made.listening():
        yield made


def test_the_last_error_is_kept_with_its_age(recent: RecentLog, monkeypatch: pytest.MonkeyPatch) -> None:
    """BF-113."""
    monkeypatch.setattr(recent, "_monotonic", lambda: 100.0)
    log.warning("device pi-1: connection lost")
    assert (recent.error, recent.error_age_s) == ("", 0.0)
    log.error("device pi-1, round %d: declined (no-space): 12 bytes free", 4)
    monkeypatch.setattr(recent, "_monotonic", lambda: 160.0)
    log.warning("device pi-1: connection lost")
    assert (recent.error, recent.error_age_s) == ("round 4: declined (no-space): 12 bytes free", 60.0)
    log.error("device pi-1: %s", "\x1b[2J" * 400)
    assert recent.error.startswith("\\x1b[2J")
    assert len(recent.error) == REASON.limit


def test_logins_and_join_tokens_are_left_out(recent: RecentLog) -> None:
    """BF-111."""
    log.error("plug tasmota:mqtt://me:p@ss@plug:1883/t and --token bf1.c2VjcmV0.ZmluZ2Vy failed")
    text = "\n".join([*recent.lines(), recent.error])
    assert "plug:1883/t and --token bf1.… failed" in text
    assert not any(secret in text for secret in ("me:", "p@ss", "c2VjcmV0", "ZmluZ2Vy"))


def test_lines_fit_into_one_message_and_the_oldest_are_dropped(recent: RecentLog) -> None:
    """BF-111."""
    for number in range(LOG_LINES + 50):
        log.warning("line %d", number)
    lines = recent.lines()
    assert (len(lines), lines[0].partition("WARNING ")[2]) == (LOG_LINES, "line 50")
    for _ in range(40):
        log.error("é", exc_info=ValueError("é" * 2 * LOG_LINE.limit))
    lines = recent.lines()
    assert 10 < len(lines) < LOG_LINES
    assert len(msgpack.packb(to_map(Log("r", lines)))) < MAX_BYTES + 20 < MAX_MAP_BYTES
    assert recent.lines(0) == ()
