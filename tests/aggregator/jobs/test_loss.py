"""The bound of docs/development/privacy-proof.md against exact distributions of small cases and dp-accounting."""

from itertools import pairwise, product
from math import exp, sqrt

import numpy as np
import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from bitfleet.aggregator.jobs.privacy import NOTHING, ORDERS, epsilon, loss, step_for
from bitfleet.protocol.privacy.votes import LARGEST, UNIT, squared_limit

DELTA = 1e-5
LEANINGS = st.integers(-LARGEST, LARGEST)


def counts(leanings):
    """Compute the probabilities of 0, 1, … ones among votes with these k, adding one device at a time."""
    chances = np.ones(1)
    for k in leanings:
        likely = 0.5 + k / (2 * UNIT)
        chances = np.convolve(chances, (1 - likely, likely))
    return chances


def divergence(p, q, order):
    """(α − 1) times the Rényi divergence of two distributions."""
    return float(np.log((p**order * q ** (1 - order)).sum()))


@pytest.mark.scenario
@settings(max_examples=150)
@given(st.lists(LEANINGS, min_size=0, max_size=12), LEANINGS)
def test_no_distribution_of_counts_exceeds_the_bound(others, own):
    """This holds for any votes of the others, and in both directions."""
    assume(own)
    with_own, without = counts([*others, own]), counts([*others, 0])
    bound = loss(own**2, 1 + len(others))
    for at, order in enumerate(ORDERS[:-3]):
        exact = max(divergence(with_own, without, order), divergence(without, with_own, order))
        assert exact <= bound[at] + 1e-12


def test_the_bound_is_not_far_above_the_worst_case():
    """In the worst case, all others lean as far as possible against the device."""
    for devices in (2, 10, 50):
        worst = [-LARGEST] * (devices - 1)
        exact = divergence(counts([*worst, 0]), counts([*worst, LARGEST]), 2)
        assert 0.95 < exact / loss(LARGEST**2, devices)[0] <= 1


@settings(max_examples=25)
@given(
    st.lists(st.tuples(LEANINGS, LEANINGS), min_size=1, max_size=5),
    st.tuples(LEANINGS, LEANINGS),
    st.integers(1, 3),
    st.sampled_from([1e-2, 1e-3, 1e-5]),
)
def test_epsilon_holds_for_whole_updates_over_rounds(others, own, rounds, delta):
    """Enumerates all outcomes for two values and several rounds. δ is the probability mass beyond e^ε."""
    assume(any(own))
    total = rounds * loss(sum(k**2 for k in own), 1 + len(others))
    likelier = exp(epsilon(total, delta))
    columns = list(zip(*others, strict=True))
    with_own = [counts([*column, k]) for column, k in zip(columns, own, strict=True)]
    without = [counts([*column, 0]) for column in columns]
    p, q = np.ones(1), np.ones(1)
    for one, other in rounds * list(zip(with_own, without, strict=True)):
        p, q = np.outer(p, one).reshape(-1), np.outer(q, other).reshape(-1)
    for a, b in ((p, q), (q, p)):
        assert np.maximum(a - likelier * b, 0).sum() <= delta


def test_more_devices_hide_more():
    losses = [loss(LARGEST**2, devices) for devices in (1, 2, 5, 20, 100)]
    assert all((more < less).all() for less, more in pairwise(losses))


@pytest.mark.parametrize(("wanted", "devices"), list(product((1, 3, 8), (10, 100))))
def test_the_step_spends_the_budget_over_the_planned_rounds(wanted, devices):
    step = step_for(wanted, DELTA, 25, 1.5, devices)
    each = loss(squared_limit(1.5, step), devices)
    assert 0.999 * wanted < epsilon(25 * each, DELTA) <= wanted < epsilon(26 * each, DELTA)


def test_zero_rounds_spend_nothing():
    assert epsilon(NOTHING, DELTA) == 0


@pytest.mark.scenario
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_agrees_with_dp_accounting():
    """Gaussian noise has a known epsilon: our conversion gives nearly the same, and votes need a little more noise."""
    accounting = pytest.importorskip("dp_accounting")
    RdpAccountant = pytest.importorskip("dp_accounting.rdp").RdpAccountant
    PLDAccountant = pytest.importorskip("dp_accounting.pld").PLDAccountant
    for noise, rounds in ((1.5, 10), (3.0, 25), (10.0, 25)):
        event = accounting.GaussianDpEvent(noise)
        theirs = RdpAccountant().compose(event, rounds).get_epsilon(DELTA)
        gaussian = np.array([rounds * order * (order - 1) / (2 * noise**2) for order in ORDERS])
        assert theirs * 0.999 <= epsilon(gaussian, DELTA) <= theirs * 1.02
    for wanted in (1, 3, 8):
        noise = step_for(wanted, DELTA, 25, 1.0, 100) * sqrt(100)
        exact = PLDAccountant().compose(accounting.GaussianDpEvent(noise), 25).get_epsilon(DELTA)
        assert 0.75 * wanted < exact < wanted
