"""The scale of a classifier's scores, `unknown`, and estimates for pictures of other sites (BF-161)."""

import numpy as np
import pytest

from bitfleet.protocol.classifier import confidence, estimates, feature_sums, ridge
from bitfleet.protocol.classifier.accuracy import Claim
from bitfleet.protocol.classifier.confidence import Centres
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.classifier.held_out import decode, encode

pytestmark = pytest.mark.quick
INPUTS, CLASSES = 48, 4
CENTRES_KI = np.random.default_rng(0).uniform(90, 130, (CLASSES, INPUTS))


def site(seed, pictures=80, shift=0.0):
    """Return codes and labels. All pictures of a class share a `shift` that is peculiar to the site."""
    rng, labels_N = np.random.default_rng(seed), np.arange(pictures) % CLASSES
    centres_KI = CENTRES_KI + rng.normal(0, shift, CENTRES_KI.shape)
    return rng.normal(centres_KI[labels_N], 16).clip(0, 255).astype(np.uint8), labels_N


def sums_of(codes_NI, labels_N, fold=0):
    return FeatureSums.of(codes_NI, labels_N, np.full(len(labels_N), fold))


def total_of(parts):
    return sum(parts[1:], parts[0])


@pytest.mark.parametrize("scale", [2, 5, 15])
def test_the_fitted_scale_is_the_one_that_the_labels_follow(scale):
    rng = np.random.default_rng(scale)
    scores_NK = rng.uniform(0, 1, (5000, CLASSES))
    labels_N = (scale * scores_NK + rng.gumbel(size=scores_NK.shape)).argmax(axis=1)
    assert confidence.fitted_scale(scores_NK, labels_N) == pytest.approx(scale, rel=0.1)


def test_few_right_answers_do_not_make_a_classifier_certain():
    assert confidence.fitted_scale(np.eye(2), np.arange(2)) < 2.5


def test_the_fleet_uses_the_mean_of_the_scales_that_were_fitted():
    parts = [sums_of(*site(0, 40)).with_scale(4), sums_of(*site(1, 120)).with_scale(8), sums_of(*site(2))]
    sent = [feature_sums.decode(feature_sums.encode(each, bytes(32), bytes(32)))[1] for each in parts]
    assert confidence.decode(confidence.encode(total_of(sent), 0))[confidence.SCALE] == "7.0"
    assert confidence.decode(confidence.encode(sent[2], 0))[confidence.SCALE] == "6.0"


def test_pictures_far_from_every_class_are_unknown():
    centres = Centres.parse(confidence.decode(confidence.encode(sums_of(*site(0)), 0)))
    assert centres.strangers(site(1, 400)[0]).mean() < 0.02
    assert centres.strangers(np.random.default_rng(0).integers(0, 256, (50, INPUTS), np.uint8)).all()


def test_a_large_still_class_does_not_make_small_ones_unknown():
    rng = np.random.default_rng(0)
    centres_KI = rng.permuted(np.tile([20, 120], (3, INPUTS // 2)), axis=1)
    labels_N = np.repeat([0, 1, 2], [1000, 10, 10])

    def pictures(labels_N):
        return rng.normal(centres_KI[labels_N], np.array([2, 52, 52])[labels_N, None]).clip(0, 255).astype(np.uint8)

    facts = confidence.decode(confidence.encode(sums_of(pictures(labels_N), labels_N), 0))
    centres = Centres.parse(facts)
    small_NI = pictures(np.repeat([1, 2], 200))
    assert centres.strangers(small_NI).mean() < 0.05
    assert centres.class_limits[0] == centres.limit
    assert centres.strangers(rng.integers(0, 256, (50, INPUTS), np.uint8)).all()
    del facts[confidence.CLASS_LIMITS]  # as in a file of an earlier release
    assert Centres.parse(facts).strangers(small_NI).mean() > 0.2


def test_pictures_between_fine_tuned_classes_are_known_and_closer_noise_is_not():
    rng = np.random.default_rng(0)
    centres_KI = np.tile([[150, 10, 40], [10, 150, 40]], INPUTS)

    def around(means_NI):
        return rng.normal(means_NI, 8).clip(0, 255).astype(np.uint8)

    labels_N = np.arange(60) % 2
    sums = sums_of(around(centres_KI[labels_N]), labels_N)
    between_NI = around(np.linspace(*centres_KI, 100))
    noise_NI = around(np.tile([130, 10, 110], (50, INPUTS)))
    means = Centres.of(sums, 0)
    assert means.strangers(between_NI).mean() > 0.1
    assert not means.strangers(noise_NI).any()
    centres = Centres.parse(confidence.decode(confidence.encode(sums, 0, noise_NI=noise_NI[:2])))
    for each in (centres, Centres(centres.codes_KI, centres.limit)):  # older agents know only the common limit
        assert not each.strangers(between_NI).any()
    assert centres.strangers(noise_NI[2:]).all()


def test_a_class_that_looks_like_noise_stays_known():
    codes_NI, labels_N = site(1, 400)
    centres = Centres.of(sums_of(*site(0)), 0, codes_NI[labels_N == 0][:2])
    assert centres.strangers(codes_NI).mean() < 0.02


def test_nothing_is_unknown_to_a_classifier_of_few_pictures():
    assert Centres.of(sums_of(*site(0, 12)), 0) is None


@pytest.mark.parametrize("centres", ["not Base64!", "AAAA AAAAAAAA"])
def test_unusable_centres_are_ignored(centres):
    assert Centres.parse({confidence.CENTRES: centres, confidence.LIMIT: "5"}) is None


def test_the_classifiers_that_a_device_receives_show_the_sizes_of_the_classes():
    codes_NI, labels_N = site(0, 400)
    is_kept_N = np.arange(400) < 60 * (1 + labels_N)
    held_out = ridge.solve(sums_of(codes_NI[is_kept_N], labels_N[is_kept_N]), 1.0).held_out
    shares_K = np.bincount(labels_N[is_kept_N]) / is_kept_N.sum()
    assert estimates.class_shares(decode(encode(held_out))) == pytest.approx(shares_K, rel=0.01)


def test_a_corrected_classifier_answers_like_one_that_never_had_the_fold():
    sites = [site(seed, shift=25) for seed in range(FOLDS)]
    parts = [sums_of(*each, fold) for fold, each in enumerate(sites)]
    total = total_of(parts)
    held_out = ridge.solve(total, 1.0).held_out
    corrected = estimates.without_own(held_out, total, parts.__getitem__, 1.0, 1.0, 0)
    for fold, (codes_NI, _) in enumerate(sites):
        w_KJ, folds_N = ridge.solve(total - parts[fold], 1.0).layer_KJ, np.full(len(codes_NI), fold)
        expected_NK = codes_NI @ w_KJ[:, :-1].T + w_KJ[:, -1]
        before, after = (
            np.abs(each.logits(codes_NI.astype(np.float32), folds_N) - expected_NK).mean()
            for each in (held_out, corrected)
        )
        assert after < before / 5


@pytest.mark.parametrize("shift", [0, 25])
def test_the_estimate_for_a_new_site_is_close_to_what_each_site_gets_from_the_others(shift):
    sites = [site(seed, 200, shift) for seed in range(6)]
    parts, right = [sums_of(*each) for each in sites], []
    for part, (codes_NI, labels_N) in zip(parts, sites, strict=True):
        w_KJ = ridge.solve(total_of(parts) - part, 1.0).layer_KJ
        right.append(np.mean((codes_NI @ w_KJ[:, :-1].T + w_KJ[:, -1]).argmax(axis=1) == labels_N))
    assert estimates.at_new_site(total_of(parts), parts, 0) == pytest.approx(np.mean(right), abs=0.04)


def test_a_range_is_wider_for_fewer_days():
    few, many = Claim(240, 300, 3, "days"), Claim(240, 300, 100, "days")
    assert few.range[0] < many.range[0] < 0.8 < many.range[1] < few.range[1]
    assert str(many) == "74 to 85% accuracy on other days"
