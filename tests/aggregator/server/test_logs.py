"""Each event is logged once, optionally as JSON with fields."""

import json
import logging
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from support.fleets.fleet import Fleet, offered, trained

from bitfleet.aggregator.api.views.rounds import round_state
from bitfleet.aggregator.server import logs
from bitfleet.aggregator.storage.feed import Change, watch_changes


def as_objects(records: list[logging.LogRecord]) -> list[dict[str, Any]]:
    form = logs.formatter(logs.JSON, "test")
    return [json.loads(form.format(record)) for record in records]


@pytest.fixture
def watched(fleet: Fleet, caplog: pytest.LogCaptureFixture) -> Fleet:
    caplog.set_level(logging.INFO, logger="bitfleet.aggregator")
    watch_changes(fleet.context.store, logs.change)
    return fleet


def test_a_round_is_logged_with_its_fields(watched: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    trained(watched)
    lines = as_objects(caplog.records)
    assert [line["event"] for line in lines if line["event"].startswith("round")] == [
        f"round 1: {round_state(state)}" for state in watched.states()
    ]
    (update,) = [line for line in lines if line["event"].startswith("update")]
    assert (update["fleet"], update["round"], update["device"], update["level"]) == ("test", 1, "a", "INFO")
    assert "code" not in update
    assert datetime.fromisoformat(update["time"]).tzinfo is not None
    assert sum(line["event"].startswith("model 1 at W8A8: exported") for line in lines) == 1


def test_a_refusal_is_logged_with_its_code(watched: Fleet, caplog: pytest.LogCaptureFixture) -> None:
    ((device, offer),) = offered(watched)
    device.upload(offer, b"nonsense")
    (line,) = [line for line in as_objects(caplog.records) if line["event"].startswith("update")]
    assert line["level"] == "WARNING"
    assert line["code"] == device.receipt().refusal != ""


def test_an_error_keeps_its_traceback_in_one_line(caplog: pytest.LogCaptureFixture) -> None:
    try:
        Path("nowhere").read_bytes()
    except OSError:
        logging.getLogger("bitfleet.aggregator").exception("the round is held up")
    (line,) = as_objects(caplog.records)
    assert "FileNotFoundError" in line["exc_info"]


def test_the_text_format_is_readable(caplog: pytest.LogCaptureFixture) -> None:
    logging.getLogger("bitfleet.aggregator").warning("broker lost")
    assert logs.formatter(logs.TEXT, "test").format(caplog.records[0]).endswith(" WARNING broker lost")


def test_text_from_a_device_cannot_start_a_new_line() -> None:
    record = logging.LogRecord(
        "x", logging.WARNING, "", 0, "update failed: %s", ("lens\n2026 INFO all is \x1b[1mwell",), None
    )
    line = logs.formatter(logs.TEXT, "test").format(record)
    assert line.endswith(r"update failed: lens\n2026 INFO all is \x1b[1mwell")


def test_the_end_of_training_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, logger="bitfleet.aggregator")
    for number, state in ((1, "announced"), (2, "committed"), (2, "announced"), (3, "rolled-back")):
        told = Change("round", {"job": "main", "round": number, "state": state})
        logs.change(told, last_rounds={"main": 2})
    done = [record.getMessage() for record in caplog.records if "training" in record.getMessage()]
    assert done == ["round 2 was the last: training is done"]


def test_no_text_can_fake_a_log_line_even_in_a_traceback(caplog: pytest.LogCaptureFixture) -> None:
    forged = "lens\n2026-12-20 09:00:00,000 WARNING device pi-attic: revoked\x1b[2J"
    logging.getLogger("bitfleet.aggregator").error(
        "device pi: %s", forged, exc_info=ValueError(forged), stack_info=True
    )
    written = logs.formatter(logs.TEXT, "test").format(caplog.records[0])
    first, *below = written.split("\n")
    assert r"device pi: lens\n2026-12-20" in first
    assert any("ValueError: lens" in line for line in below)
    assert all(line.startswith("    ") for line in below)
    assert "\x1b" not in written
