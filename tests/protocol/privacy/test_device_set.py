"""BF-121 to BF-124: which requests a helper accepts, and which it rejects."""

from collections.abc import Callable
from dataclasses import replace
from hashlib import sha256
from typing import Any

import pytest
from support.fleets import masked_devices
from support.fleets.masked_devices import LANE_BITS, ROUND_ID, TERMS, key_of, seeds_of

from bitfleet.protocol.errors import Forged, RemoteProtocolError
from bitfleet.protocol.privacy.sealing import (
    DeviceSet,
    HelperKey,
    Member,
    Origin,
    SetRefused,
    check_helper,
    introduce,
    open_seeds,
    sign_boxes,
)

KEYS = tuple(HelperKey(sha256(name).digest()) for name in (b"hall", b"library"))
HELPERS = tuple(key.public for key in KEYS)


def member(device: str, signer: str = "", **changes: Any) -> Member:
    return masked_devices.member(device, HELPERS, signer, **changes)


def set_of(*members: Member) -> DeviceSet:
    return masked_devices.set_of(HELPERS, *members)


ABC = tuple(map(member, "abc"))
ROSTER = {name: key_of(name).public.raw for name in "abcd"}


def test_each_helper_opens_its_own_seed_of_every_device() -> None:
    devices = DeviceSet.from_bytes(set_of(*ABC).to_bytes())
    for place, key in enumerate(KEYS):
        assert open_seeds(devices, key, "test", 3, ROSTER) == [seeds_of(name)[place] for name in "abc"]


REFUSED: dict[str, tuple[DeviceSet, str]] = {
    "too few": (set_of(*ABC[:2]), r"2 devices: this helper requires at least 3"),
    "a stranger": (
        set_of(*ABC, member("mallory")),
        r"not on this helper's roster, or listed with a different key: mallory",
    ),
    "twice": (set_of(*ABC, ABC[0]), r"device a is listed twice"),
    "a name made up": (set_of(*ABC, replace(ABC[0], device="d")), r"public key \w{64} is listed twice"),
    "another key": (
        set_of(*ABC[:2], replace(member("c", "mallory"), public_key=key_of("mallory").public.raw)),
        r"listed with a different key: c",
    ),
    "another fleet": (replace(set_of(*ABC), fleet="other"), r"fleet other: this helper belongs to test"),
    "for others": (replace(set_of(*ABC), helpers=HELPERS[1:]), r"a key that this helper does not have"),
    "narrow lanes": (replace(set_of(*ABC, member("d")), lane_bits=2), r"4 devices: lanes of 2 bits hold 3"),
    "signed by another": (set_of(*ABC[:2], member("c", "mallory")), r"not signed by device c"),
    "of another round": (set_of(*ABC[:2], member("c", round_id=bytes(16))), r"not signed by device c"),
    "of another number": (replace(set_of(*ABC), round=8), r"not signed by device a"),
    "on other terms": (set_of(*ABC[:2], member("c", terms=bytes(32))), r"not signed by device c"),
    "in other lanes": (replace(set_of(*ABC), lane_bits=5), r"not signed by device a"),
    "of another job": (replace(set_of(*ABC), job="night"), r"not signed by device a"),
    "of another payload": (set_of(*ABC[:2], replace(ABC[2], digest=bytes(32))), r"not signed by device c"),
    "of another task": (set_of(*ABC[:2], replace(ABC[2], task="b")), r"not signed by device c"),
    "cut": (set_of(*ABC[:2], replace(ABC[2], seeds=ABC[2].seeds[:-1])), r"191 bytes: expected 192"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_a_set_that_could_reveal_more_than_a_sum_is_rejected(case: str) -> None:
    devices, why = REFUSED[case]
    with pytest.raises(SetRefused, match=why):
        open_seeds(devices, KEYS[0], "test", 3, ROSTER)


def test_a_box_of_another_device_cannot_be_passed_off_as_ones_own() -> None:
    """A device that conspires with the aggregator signs the victim's box as its own, to have it opened again."""
    origin = Origin("test", "", 7, ROUND_ID, LANE_BITS, "d", "task-d", bytes(32), TERMS)
    stolen = sign_boxes(key_of("d"), origin, [ABC[0].seeds[64:128], ABC[0].seeds[128:]])
    thief = Member("d", key_of("d").public.raw, "task-d", bytes(32), stolen)
    with pytest.raises(SetRefused, match="the seed of device d cannot be decrypted"):
        open_seeds(set_of(*ABC[1:], thief), KEYS[0], "test", 3, ROSTER)


def test_without_a_roster_the_aggregators_list_counts() -> None:
    devices = set_of(*ABC, member("mallory"))
    assert len(open_seeds(devices, KEYS[0], "test", 3, None)) == 4


def test_any_bytes_for_a_set_raise_only_errors_of_the_protocol() -> None:
    data = set_of(ABC[0]).to_bytes()
    altered = (data[:at] + bytes([data[at] ^ 0x81]) + data[at + 1 :] for at in range(len(data)))
    for wrong in [*(data[:size] for size in range(len(data))), *altered]:
        try:
            DeviceSet.from_bytes(wrong)
        except RemoteProtocolError:
            continue


@pytest.mark.parametrize(
    "change",
    [
        lambda helper: replace(helper, seeds_key=HELPERS[1]),
        lambda helper: replace(helper, name="library"),
        lambda helper: replace(helper, identity=key_of("mallory").public.raw),
    ],
)
def test_a_helpers_key_for_seeds_is_signed_by_the_key_that_people_compare(change: Callable) -> None:
    helper = introduce(key_of("hall"), "test", "hall", HELPERS[0])
    check_helper(helper, "test")
    with pytest.raises(Forged, match="key for seeds is not signed by"):
        check_helper(change(helper), "test")
    with pytest.raises(Forged):
        check_helper(helper, "other")
