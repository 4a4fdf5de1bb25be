"""Votes add up to the same model, whether they come one by one or as counts."""

import numpy as np
import pytest
from support.inputs.strategies import SMALL

from bitfleet.aggregator.merge import MergeError
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.merge.kernel import available
from bitfleet.aggregator.merge.partial_sum import VoteSum
from bitfleet.protocol.codec.layout import layout_of_head, layout_of_shared

BASE = GlobalModel.fresh(SMALL.spec, seed=3)
LAYOUT = layout_of_shared(SMALL.spec)
VALUES = sum(spec.size for spec in LAYOUT.specs)


def ballots(devices, seed=0):
    """The votes of this many devices, uint8[D, N]."""
    return np.random.default_rng(seed).integers(0, 2, size=(devices, VALUES), dtype=np.uint8)


def added(bits_DN, kernel=None):
    total = VoteSum(LAYOUT, kernel)
    for bits_N in bits_DN:
        total.add(np.packbits(bits_N, bitorder="little"))
    return total


@pytest.mark.parametrize("kernel", available().values(), ids=available())
@pytest.mark.parametrize("devices", [1, 2, 15, 16, 17, 100, 300])
def test_counts_ones(devices, kernel):
    bits_DN = ballots(devices)
    assert (added(bits_DN, kernel).ones() == bits_DN.sum(axis=0)).all()


def test_both_ways_and_any_order_give_the_same_bits():
    bits_DN = ballots(50)
    one_by_one = added(bits_DN).moved(BASE.shared, 0.37)
    counted = VoteSum(LAYOUT)
    counted.add_counts(bits_DN[30:].sum(axis=0), 20)
    counted.add_counts(bits_DN[:30].sum(axis=0), 30)
    mixed = added(bits_DN[:7])
    mixed.add_counts(bits_DN[7:].sum(axis=0), 43)
    assert mixed.ones().sum() == bits_DN.sum()
    for other in (counted, added(bits_DN[::-1]), mixed):
        assert all((values == one_by_one[name]).all() for name, values in other.moved(BASE.shared, 0.37).items())


def test_the_mean_is_that_of_the_votes():
    bits_DN = ballots(9)
    moved = added(bits_DN).moved(BASE.shared, 0.5)
    assert set(moved) == set(BASE.shared)
    mean_N = (0.5 * (2.0 * bits_DN - 1)).mean(axis=0)
    moved_N = np.concatenate([(moved[spec.name] - BASE.shared[spec.name]).reshape(-1) for spec in LAYOUT.specs])
    assert np.allclose(moved_N, mean_N, atol=1e-6)


def test_the_classifier_alone():
    layout = layout_of_head(SMALL.spec)
    total = VoteSum(layout)
    total.add_counts(np.full(total.values, 3), 3)
    moved = total.moved(BASE.shared, 0.25)
    assert set(moved) == {spec.name for spec in layout.specs}
    assert all(np.allclose(values, BASE.shared[name] + 0.25, atol=1e-6) for name, values in moved.items())


def test_impossible_counts_are_rejected():
    total = VoteSum(LAYOUT)
    with pytest.raises(MergeError, match="expected at least one device's"):
        total.moved(BASE.shared, 1)
    for ones_N, devices, words in (
        (np.full(VALUES, 4), 3, "0 to 3"),
        (np.full(VALUES, -1), 3, "0 to 3"),
        (np.zeros(VALUES, dtype=int), 0, "and a device"),
        (np.zeros(VALUES - 1, dtype=int), 3, "expected"),
        (np.zeros(VALUES, dtype=int), 1 << 16, "at most 65535"),
    ):
        with pytest.raises(MergeError, match=words):
            total.add_counts(ones_N, devices)
    with pytest.raises(MergeError, match="bytes of votes"):
        total.add(np.zeros(1, dtype=np.uint8))
    assert total.devices == 0
