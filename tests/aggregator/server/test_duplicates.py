"""Two devices that share a name and key are distinguished from a restart, and from duplicated messages."""

import pytest

from bitfleet.aggregator.transport.mqtt.presence import DUPLICATE_RECENT_S, Duplicates
from bitfleet.protocol.wire.envelope import Envelope, Stamp
from bitfleet.protocol.wire.messages import Birth

BIRTH = Birth(1, "0", "test", 1, 0, False, (), (), (), 0, 0.0, 0, b"", (), 1024)


def births(*said: tuple[int, int, float], device: str = "pi-1") -> list[bool]:
    """Return the findings for births given as (boot, sequence, seconds on the device's clock)."""
    duplicates = Duplicates()
    return [
        duplicates.found_by(Envelope(device, Stamp(boot, sequence), int(clock_s * 1000), BIRTH), 0.0)
        for boot, sequence, clock_s in said
    ]


def test_messages_from_an_older_boot_after_a_newer_one_mean_a_second_device() -> None:
    assert births((7, 1, 100.0), (8, 1, 105.0), (7, 2, 110.0), (8, 2, 115.0)) == [False, False, True, False]
    assert births((7, 1, 100.0), (7, 20, 105.0), (7, 3, 110.0))[-1], "a copy whose boot number is the same"


def test_a_restart_and_repeated_births_are_not_duplicates() -> None:
    assert not any(births((7, 1, 100.0), (8, 1, 90.0), (8, 1, 90.0), (7, 1, 100.0 - 20), (9, 1, 95.0)))
    assert not any(births((7, 3, 100.0), (7, 2, 101.5))), "made at the same moment, sent in the other order"


def test_it_is_logged_once_and_forgotten_after_a_while(caplog: pytest.LogCaptureFixture) -> None:
    duplicates = Duplicates()
    for boot, clock_ms in ((7, 100_000), (8, 105_000), (7, 110_000), (8, 115_000), (7, 120_000)):
        duplicates.found_by(Envelope("pi-1", Stamp(boot, clock_ms), clock_ms, BIRTH), now_s=5.0)
    assert caplog.text.count("device pi-1 waits for you: two devices use this name and key") == 1
    assert duplicates.recently("pi-1", 6.0)
    assert not duplicates.recently("pi-2", 6.0)
    assert not duplicates.recently("pi-1", 5.0 + DUPLICATE_RECENT_S)
