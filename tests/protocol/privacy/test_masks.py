"""BF-120: masked votes add up to the plain ones in every bit, and are noise on their own."""

from collections.abc import Sequence
from hashlib import sha256

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from bitfleet.protocol.errors import LocalProtocolError, Malformed
from bitfleet.protocol.privacy.masks import Lanes, MaskedSum, lane_bits, masked, masked_numbers, sum_of_masks


def seed_of(*words: object) -> bytes:
    return sha256(repr(words).encode()).digest()[:16]


def packed(votes_N: np.ndarray) -> np.ndarray:
    return np.packbits(votes_N, bitorder="little")


def counted(lanes: Lanes, updates: Sequence[bytes], sums: Sequence[bytes]) -> list[int]:
    total = MaskedSum(lanes)
    for update in updates:
        total.add(update)
    for masks in sums:
        total.subtract(masks)
    return total.counts().tolist()


@given(
    values=st.integers(1, 300),
    invited=st.integers(1, 40),
    helpers=st.integers(1, 3),
    seed=st.integers(0, 1 << 32),
    data=st.data(),
)
def test_any_devices_that_arrive_add_up_to_their_plain_votes(
    values: int, invited: int, helpers: int, seed: int, data: st.DataObject
) -> None:
    lanes, votes_DN = Lanes(values, lane_bits(invited)), np.random.default_rng(seed).integers(0, 2, (invited, values))
    arrived = sorted(data.draw(st.sets(st.integers(0, invited - 1), min_size=1)))
    seeds = {device: [seed_of(seed, device, helper) for helper in range(helpers)] for device in arrived}
    updates = [masked(packed(votes_DN[device]), lanes, seeds[device]) for device in arrived]
    sums = [sum_of_masks([seeds[device][helper] for device in arrived], lanes) for helper in range(helpers)]
    assert counted(lanes, updates, sums) == votes_DN[arrived].sum(axis=0).tolist()


@pytest.mark.parametrize("bits", range(1, 17))
def test_every_width_of_a_lane_holds_its_largest_number_over_several_blocks(bits: int) -> None:
    devices, lanes = (1 << min(bits, 5)) - 1, Lanes(70_001 * (64 // bits), bits)
    ones = packed(np.ones(lanes.values, np.uint8))
    seeds = [seed_of(device) for device in range(devices)]
    total = counted(lanes, [masked(ones, lanes, [seed]) for seed in seeds], [sum_of_masks(seeds, lanes)])
    assert set(total) == {devices}


@given(values=st.integers(1, 300), bits=st.integers(1, 32), seed=st.integers(0, 1 << 32))
def test_whole_numbers_add_up_as_far_as_their_lanes_hold_them(values: int, bits: int, seed: int) -> None:
    lanes, rng = Lanes(values, bits), np.random.default_rng(seed)
    numbers_DN = rng.integers(0, 1 << bits, (3, values))
    seeds = [seed_of(seed, device) for device in range(3)]
    total = MaskedSum(lanes)
    for numbers_N, own in zip(numbers_DN, seeds, strict=True):
        total.add(masked_numbers(numbers_N, lanes, [own]))
    total.subtract(sum_of_masks(seeds, lanes))
    assert total.totals().tolist() == (numbers_DN.sum(axis=0) % (1 << bits)).tolist()


def test_votes_and_numbers_are_masked_alike() -> None:
    lanes, votes_N, seeds = Lanes(500, 7), np.random.default_rng(0).integers(0, 2, 500), [seed_of("a"), seed_of("b")]
    assert masked_numbers(votes_N, lanes, seeds) == masked(packed(votes_N), lanes, seeds)


def test_masked_votes_match_the_definition() -> None:
    """Value i has lane ⌊i/W⌋ of word i mod W, and a mask is AES in counter mode over zeros."""
    from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # noqa: PLC0415

    lanes, seed = Lanes(50, 7), seed_of("definition")
    votes_N = np.random.default_rng(3).integers(0, 2, 50)
    assert (lanes.in_word, lanes.words, lanes.size_bytes) == (9, 8, 64)
    stream = Cipher(algorithms.AES(seed), modes.CTR(bytes(16))).encryptor().update(bytes(64))
    words = [int.from_bytes(stream[at : at + 8], "little") for at in range(0, 64, 8)]
    sums = [0] * 8
    for place in range(72):
        word, lane = place % 8, place // 8
        vote = int(votes_N[place]) if place < 50 else 0
        sums[word] |= ((words[word] >> 7 * lane) + vote) % 128 << 7 * lane
    assert masked(packed(votes_N), lanes, [seed]) == b"".join(word.to_bytes(8, "little") for word in sums)


def test_a_mask_hides_the_votes_completely() -> None:
    """The same votes under two seeds agree in half of all bits, as any two random strings do."""
    lanes = Lanes(200_000, 8)
    ones = packed(np.ones(lanes.values, np.uint8))
    one, other = (np.frombuffer(masked(ones, lanes, [seed_of(seed)]), np.uint8) for seed in "ab")
    share = np.unpackbits(one ^ other).mean()
    assert abs(share - 0.5) < 5 * 0.5 / (8 * lanes.values) ** 0.5


def test_lanes_are_as_narrow_as_the_devices_allow() -> None:
    assert [lane_bits(devices) for devices in (1, 2, 3, 10, 100, 126, 127, 254, 255)] == [2, 2, 3, 4, 7, 7, 8, 8, 9]
    assert [Lanes(11_000_000, bits).size_bytes for bits in (1, 4, 8)] == [1_375_040, 5_500_032, 11_000_000]


def test_values_that_do_not_fit_are_rejected() -> None:
    lanes = Lanes(50, 7)
    with pytest.raises(LocalProtocolError, match="6 bytes of votes: expected 7"):
        masked(np.zeros(6, np.uint8), lanes, [seed_of(1)])
    with pytest.raises(LocalProtocolError, match="seed of 15 bytes: expected 16"):
        sum_of_masks([bytes(15)], lanes)
    with pytest.raises(LocalProtocolError, match="lanes of 33 bits: expected 1 or more of 1 to 32"):
        Lanes(50, 33)
    for numbers_N in (np.zeros(49, int), np.full(50, 128), np.full(50, -1)):
        with pytest.raises(LocalProtocolError, match="expected 50 of 0 to 127"):
            masked_numbers(numbers_N, lanes, [seed_of(1)])
    for size in (0, 56, 63, 72):
        with pytest.raises(Malformed, match=f"^{size} bytes of masked numbers: expected 64, 50 lanes of 7 bits$"):
            MaskedSum(lanes).add(bytes(size))
