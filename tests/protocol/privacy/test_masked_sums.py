"""BF-136, BF-137: masked sums add up to the total over all pictures, and reveal nothing about a single device."""

import numpy as np
import pytest
from support.fleets.masked_devices import key_of

from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.errors import LocalProtocolError, Malformed, RemoteProtocolError
from bitfleet.protocol.privacy import masked_payloads
from bitfleet.protocol.privacy.masked_payloads import MAX_PICTURES, SUMS_LANE_BITS, MaskedSumsHeader
from bitfleet.protocol.privacy.masks import MaskedSum, sum_of_masks
from bitfleet.protocol.privacy.sealing import HelperKey, Origin, introduce

INPUTS, CLASSES = 12, 5
HEADER = MaskedSumsHeader(b"b" * 32, b"s" * 32, INPUTS, CLASSES)
HELPERS = [introduce(key_of(name), "test", name, HelperKey.generate().public) for name in ("hall", "library")]


def pictures_of(rng, count):
    codes_NI = rng.integers(0, 256, (count, INPUTS)).astype(np.uint8)
    return FeatureSums.of(codes_NI, rng.integers(0, CLASSES, count), rng.integers(0, FOLDS, count))


def sent_by(device, sums, randomness=bytes(range(32))):
    origin = Origin("test", "", 7, bytes(16), SUMS_LANE_BITS, device, f"task-{device}", b"", bytes(32))
    return masked_payloads.mask_sums(HEADER, sums, HELPERS, origin, key_of(device), randomness)[0]


def test_the_total_is_that_of_all_pictures():
    rng = np.random.default_rng(0)
    parts, secrets = [pictures_of(rng, count) for count in (1, 20, 30)], [rng.bytes(32) for _ in range(3)]
    total = MaskedSum(HEADER.lanes)
    for name, sums, secret in zip("abc", parts, secrets, strict=True):
        header, lanes = masked_payloads.read_masked_sums(sent_by(name, sums, secret))
        assert header == HEADER
        total.add(lanes)
    for helper in (slice(0, 16), slice(16, 32)):
        total.subtract(sum_of_masks([secret[helper] for secret in secrets], HEADER.lanes))
    found = masked_payloads.sums_from_totals(total.totals(), INPUTS, CLASSES)
    wanted = parts[0] + parts[1] + parts[2]
    assert feature_sums.encode(found, b"", b"") == feature_sums.encode(wanted, b"", b"")


def test_all_devices_send_the_same_number_of_bytes():
    rng = np.random.default_rng(1)
    assert len({len(sent_by("a", pictures_of(rng, count))) for count in (1, 10, 1000)}) == 1


def test_lanes_hold_the_largest_sums_of_all_pictures():
    one = FeatureSums.of(np.full((1, INPUTS), 255, np.uint8), np.array([0]), np.array([0]))
    most = FeatureSums(
        one.products_II * MAX_PICTURES, {(0, 0): one.labelled[0, 0] * MAX_PICTURES}, {(0, 0): MAX_PICTURES}
    )
    assert MAX_PICTURES == 4_194_303
    total = MaskedSum(HEADER.lanes)
    total.add(sent_by("a", most)[-HEADER.lanes.size_bytes :])
    for seed in (bytes(range(16)), bytes(range(16, 32))):
        total.subtract(sum_of_masks([seed], HEADER.lanes))
    assert masked_payloads.sums_from_totals(total.totals(), INPUTS, CLASSES).count == MAX_PICTURES
    with pytest.raises(LocalProtocolError, match="expected 598 of 0 to 4294967295"):
        sent_by("a", most + one)


def test_only_complete_payloads_are_read():
    data = sent_by("a", pictures_of(np.random.default_rng(2), 9))
    for length in range(len(data)):
        with pytest.raises(RemoteProtocolError):
            masked_payloads.read_masked_sums(data[:length])
    for wrong in (data + b"0", feature_sums.MAGIC + data[4:], data[:4] + b"\x02" + data[5:]):
        with pytest.raises(RemoteProtocolError):
            masked_payloads.read_masked_sums(wrong)


def test_impossible_totals_are_rejected():
    """This happens if a device or a helper sends wrong numbers."""
    lanes = HEADER.lanes
    with pytest.raises(Malformed, match="over 0 pictures"):
        masked_payloads.sums_from_totals(np.zeros(lanes.values, np.int64), INPUTS, CLASSES)
    with pytest.raises(Malformed, match="impossible feature sums"):
        masked_payloads.sums_from_totals(np.arange(lanes.values), INPUTS, CLASSES)
    with pytest.raises(Malformed, match="expected 1 to 4194303"):
        masked_payloads.sums_from_totals(np.random.default_rng(3).integers(0, 1 << 32, lanes.values), INPUTS, CLASSES)
