"""Sums over pictures are exact however the pictures are split, and impossible sums are rejected."""

import numpy as np
import pytest

from bitfleet.protocol.classifier import feature_sums, held_out
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.errors import LocalProtocolError, Malformed, RemoteProtocolError

pytestmark = pytest.mark.quick
BACKBONE, SOURCE = b"b" * 32, b"s" * 32


@pytest.fixture
def pictures():
    rng = np.random.default_rng(0)
    codes_NI = rng.integers(0, 256, (60, 12)).astype(np.uint8)
    return codes_NI, rng.integers(0, 5, 60), rng.integers(0, FOLDS, 60)


def _encoded(sums):
    return feature_sums.encode(sums, BACKBONE, SOURCE)


def test_sums_are_those_of_the_features(pictures):
    codes_NI, labels_N, folds_N = pictures
    sums = FeatureSums.of(*pictures)
    x_NI = np.floor(codes_NI / 8 + 0.5).astype(int)
    assert (sums.products_II == sum(np.outer(x, x) for x in x_NI)).all()
    here = (labels_N == 3) & (folds_N == 2)
    assert (sums.labelled[3, 2] == x_NI[here].sum(axis=0)).all()
    assert sums.pictures[3, 2] == here.sum()
    assert sums.count == 60
    assert sums.of_label(3) == (labels_N == 3).sum()


def test_any_split_gives_the_same_bytes(pictures):
    whole, rng = _encoded(FeatureSums.of(*pictures)), np.random.default_rng(1)
    for devices in (2, 5, 60):
        owner_N = rng.integers(0, devices, 60)
        parts = [FeatureSums.of(*(each[owner_N == device] for each in pictures)) for device in range(devices)]
        total = FeatureSums.none(12)
        for number in rng.permutation(devices):
            total += parts[number]
        assert _encoded(total) == whole


def test_a_device_can_be_taken_out_again(pictures):
    first, second = ([each[part] for each in pictures] for part in (slice(0, 20), slice(20, None)))
    both = FeatureSums.of(*first) + FeatureSums.of(*second)
    assert _encoded(both - FeatureSums.of(*second)) == _encoded(FeatureSums.of(*first))


def test_sums_survive_a_round_trip(pictures):
    data = _encoded(FeatureSums.of(*pictures))
    header, sums = feature_sums.decode(data)
    assert (header.backbone, header.source, header.inputs) == (BACKBONE, SOURCE, 12)
    assert _encoded(sums) == data


def test_only_complete_sums_are_read(pictures):
    data = _encoded(FeatureSums.of(*pictures))
    for length in range(len(data)):
        with pytest.raises(RemoteProtocolError):
            feature_sums.decode(data[:length])
    rng = np.random.default_rng(2)
    for _ in range(300):
        damaged = bytearray(data)
        damaged[rng.integers(len(data))] ^= 1 << rng.integers(8)
        try:
            feature_sums.decode(bytes(damaged))
        except RemoteProtocolError:
            continue


def test_zero_pictures_give_no_sums():
    with pytest.raises(LocalProtocolError, match="no pictures"):
        _encoded(FeatureSums.none(12))


@pytest.mark.parametrize("spoil", ["scaled", "negative", "correlated", "too many"])
def test_impossible_sums_are_rejected(pictures, spoil):
    sums = FeatureSums.of(*pictures)
    products_II, labelled = sums.products_II.copy(), dict(sums.labelled)
    if spoil == "scaled":
        products_II *= 100
    elif spoil == "negative":
        products_II[0, 1] = products_II[1, 0] = -1
    elif spoil == "correlated":  # more than both vary
        products_II[0, 1] = products_II[1, 0] = products_II[0, 0] + products_II[1, 1]
    else:
        first = next(iter(labelled))
        labelled[first] = labelled[first] * 1000
    with pytest.raises(Malformed, match="impossible feature sums"):
        feature_sums.decode(_encoded(FeatureSums(products_II, labelled, sums.pictures)))


def test_each_picture_is_judged_by_the_classifier_of_its_fold():
    layers_FKJ = np.zeros((FOLDS, 3, 5), np.float32)
    layers_FKJ[np.arange(FOLDS), np.arange(FOLDS) % 3, -1] = 1
    judges = held_out.decode(held_out.encode(HeldOut(np.array([4, 7, 9]), layers_FKJ)))
    answers_N = judges.answers(np.ones((FOLDS, 4), np.float32), np.arange(FOLDS))
    assert answers_N.tolist() == [4, 7, 9, 4, 7, 9, 4, 7]


def test_only_complete_classifiers_are_read():
    data = held_out.encode(HeldOut(np.array([1, 2]), np.ones((FOLDS, 2, 5), np.float32)))
    for length in range(len(data)):
        with pytest.raises(RemoteProtocolError):
            held_out.decode(data[:length])
    with pytest.raises(RemoteProtocolError):
        held_out.decode(data + b"0")
