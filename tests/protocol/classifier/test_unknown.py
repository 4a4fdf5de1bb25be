"""The rule for `unknown`: regions around the main directions of the features (BF-161)."""

import json

import numpy as np
import pytest

from bitfleet.protocol.classifier import confidence, regions
from bitfleet.protocol.classifier.confidence import Centres
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums

INPUTS = 128


def subject(number: int, count: int, seed: int = 0, *, varies: float = 1.0, days: float = 0.0) -> np.ndarray:
    """Codes that vary much along four directions of their own, and a little along all. Each fold is another day."""
    own = np.random.default_rng([number, 0])
    centre_I = own.uniform(90, 160, INPUTS)
    directions_DI = own.normal(0, 12, (4, INPUTS))
    rng = np.random.default_rng([number, 1, seed])
    spread_NI = rng.normal(size=(count, 4)) @ directions_DI + rng.normal(0, 5, (count, INPUTS))
    of_days_NI = rng.normal(0, days, (FOLDS, INPUTS))[np.arange(count) % FOLDS]
    return (centre_I + varies * spread_NI + of_days_NI).clip(0, 255).astype(np.uint8)


NOISE_NI = subject(99, 4, varies=0.1)


def sums_of(*classes: np.ndarray, folds: int = FOLDS) -> FeatureSums:
    labels_N = np.repeat(np.arange(len(classes)), list(map(len, classes)))
    folds_N = np.concatenate([np.arange(len(each)) % folds for each in classes])
    return FeatureSums.of(np.concatenate(classes), labels_N, folds_N)


def facts_of(*classes: np.ndarray, folds: int = FOLDS, noise_NI: np.ndarray = NOISE_NI) -> dict[str, str]:
    return confidence.decode(confidence.encode(sums_of(*classes, folds=folds), 0, noise_NI=noise_NI))


def unknown(facts: dict[str, str], number: int, **how: float) -> float:
    """The share of a subject's new pictures that are unknown."""
    return confidence.parse_unknown_rule(facts).strangers(subject(number, 200, seed=1, **how)).mean()


@pytest.fixture(scope="module")
def facts() -> dict[str, str]:
    return facts_of(subject(0, 40), subject(1, 40))


def test_other_subjects_are_unknown_although_the_centres_miss_them(facts):
    assert [unknown(facts, number) for number in (0, 1, 2, 99)] == [0, 0, 1, 1]
    assert Centres.parse(facts).strangers(subject(2, 200)).mean() < 0.8


def test_a_large_still_scene_does_not_make_small_classes_of_one_day_unknown():
    labels_N = np.repeat([0, 1, 2], [300, 8, 8])
    folds_N = np.where(labels_N == 0, np.arange(len(labels_N)) % FOLDS, 3)
    rng = np.random.default_rng(0)

    def varied(number: int, count: int) -> np.ndarray:
        return (subject(number, count, varies=0) + rng.normal(0, 16, (count, INPUTS))).clip(0, 255).astype(np.uint8)

    sums = FeatureSums.of(np.vstack([subject(0, 300, varies=0.1), varied(1, 8), varied(2, 8)]), labels_N, folds_N)
    rule = confidence.parse_unknown_rule(confidence.decode(confidence.encode(sums, 0, noise_NI=NOISE_NI)))
    assert rule.strangers(np.vstack([varied(1, 100), varied(2, 100)])).mean() <= 0.05
    assert rule.strangers(subject(99, 20, seed=1, varies=0.1)).all()


def test_a_file_of_an_earlier_release_keeps_its_rule_and_new_ones_have_it_too(facts):
    before = Centres.of(sums_of(subject(0, 40), subject(1, 40)), 0, NOISE_NI[:2]).facts()
    assert before.items() <= facts.items()
    assert isinstance(confidence.parse_unknown_rule(before), Centres)
    assert confidence.regions_for_site(before, subject(2, 30)) == {}


def test_the_directions_are_those_of_a_singular_value_decomposition():
    codes_NI = subject(0, 400)
    (region,) = confidence.regions_in(facts_of(codes_NI))
    v_NI = region.weights_I * (codes_NI - codes_NI.mean(axis=0))
    left_out = np.linalg.svd(v_NI, compute_uv=False)[regions.DIRECTIONS :]
    assert region.residuals(codes_NI).sum() == pytest.approx((left_out**2).sum(), rel=0.1)


@pytest.mark.parametrize("days", [0, 5, 20])
def test_the_limit_follows_the_residual_of_other_days(days):
    codes_NI = subject(0, 160, days=days)
    (region,) = confidence.regions_in(facts_of(codes_NI, noise_NI=codes_NI[:4]))
    on_other_days = region.residuals(subject(0, 400, seed=1, days=days)).mean()
    assert region.limit / regions.TIMES_USUAL == pytest.approx(on_other_days, rel=0.25)


@pytest.mark.parametrize("folds", [1, FOLDS])
def test_hardly_more_pictures_than_directions_are_enough(folds):
    few = facts_of(subject(0, 11), subject(1, 11), folds=folds)
    assert max(unknown(few, 0), unknown(few, 1)) < 0.02
    assert confidence.parse_unknown_rule(facts_of(subject(0, 5), subject(1, 5))) is None


@pytest.mark.parametrize("varies", [0, 0.05])
def test_a_still_scene_may_change_a_little_and_a_few_pictures_of_its_night_make_that_known(varies):
    by_day = facts_of(subject(0, 60, varies=varies))
    assert (unknown(by_day, 0, varies=0.3), unknown(by_day, 2, varies=0.3)) == (0, 1)
    own_NI = np.concatenate([subject(0, 60, varies=varies), subject(2, 3, varies=0.3)])
    with_night = by_day | confidence.regions_for_site(by_day, own_NI)
    assert [unknown(with_night, number, varies=0.3) for number in (0, 2, 3)] == [0, 0, 1]


def test_pictures_that_vary_less_than_the_sums_can_show_are_known():
    codes_NI = subject(0, 60, varies=0.01)
    assert unknown(facts_of(codes_NI, noise_NI=codes_NI[:4]), 0, varies=0.01) == 0


def test_dinov2_gives_a_still_scene_more_room():
    sums = sums_of(subject(0, 60, varies=0.05))
    specs = ("resnet18-layout:width=1", "dinov2:width=1")
    encoded = (confidence.encode(sums, 0, None, NOISE_NI, spec) for spec in specs)
    usual, wider = (confidence.regions_in(confidence.decode(each))[0].limit for each in encoded)
    assert wider > 1.3 * usual


def test_a_large_still_class_does_not_make_small_ones_unknown():
    uneven = facts_of(subject(0, 2000, varies=0.05), subject(1, 10), subject(2, 10))
    assert max(unknown(uneven, 1), unknown(uneven, 2)) < 0.02


def test_a_class_of_a_single_picture_does_not_widen_the_limit():
    with_single = facts_of(subject(0, 40), subject(1, 40), subject(2, 1))
    assert [unknown(with_single, number) for number in (0, 3)] == [0, 1]


def test_noise_is_unknown_even_if_it_is_as_close_as_some_of_the_pictures():
    codes_NI = subject(0, 200)
    offset_I = np.random.default_rng(0).choice([-6, 6], INPUTS)
    noise_NI = (subject(0, 50, seed=2, varies=0.3) + offset_I).astype(np.uint8)
    near = facts_of(codes_NI, noise_NI=noise_NI[:4])
    assert confidence.parse_unknown_rule(near).strangers(noise_NI[4:]).all()
    assert unknown(near, 0) == 0
    assert not confidence.parse_unknown_rule(facts_of(codes_NI, noise_NI=codes_NI[:4])).strangers(noise_NI).any()


def test_a_class_that_looks_like_noise_stays_known():
    with_noise = facts_of(subject(0, 40), subject(99, 40))
    assert [unknown(with_noise, number) for number in (0, 99, 2)] == [0, 0, 1]


@pytest.mark.parametrize(
    "entries_for", [confidence.regions_for_site, lambda facts, x: confidence.regions_for_sums(facts, sums_of(x))]
)
def test_a_site_gets_a_region_only_if_it_needs_one(facts, entries_for):
    assert entries_for(facts, subject(1, 30, seed=2)) == {}
    at_site = facts | entries_for(facts, subject(2, 8))
    assert [unknown(at_site, number) for number in (0, 2, 3)] == [0, 0, 1]


@pytest.mark.parametrize(
    "change",
    [{"centre": "?"}, {"centre": ""}, {"weights": "AAAA"}, {"directions": "AAAA"}, {"factors": [1]}, {"limit": None}],
)
def test_a_damaged_region_leaves_the_centres(facts, change):
    (record,) = json.loads(facts[regions.REGIONS_KEY])
    for text in (json.dumps([record | change]), "{", "7", "[7]"):
        assert isinstance(confidence.parse_unknown_rule(facts | {regions.REGIONS_KEY: text}), Centres)


def test_after_fine_tuning_later_pictures_have_room_beside_the_main_directions():
    """The training pictures lie close to their classes' directions, and noise lies between the classes."""
    sums = sums_of(subject(0, 30, varies=0.5), subject(1, 30, varies=0.5))
    between_I = (subject(0, 100).mean(axis=0) + subject(1, 100).mean(axis=0)) / 2
    noise_NI = (0.6 * between_I + 0.4 * NOISE_NI).astype(np.uint8)
    usual, wider = (
        confidence.decode(confidence.encode(sums, 0, noise_NI=noise_NI, is_fine_tuned=each)) for each in (False, True)
    )
    assert unknown(usual, 0, days=8) > 0.5
    assert unknown(wider, 0, days=8) < 0.03
    assert unknown(wider, 2) == 1
    assert confidence.parse_unknown_rule(wider).strangers(noise_NI).all()


@pytest.mark.parametrize(("pictures", "is_wider"), [(160, True), (32, False)])
def test_after_fine_tuning_the_limit_leaves_room_for_the_worse_validation_day(pictures, is_wider):
    def limit(odd_fold: int) -> float:
        folds_N = np.arange(pictures) % FOLDS
        offset_I = np.random.default_rng(0).choice([-25, 25], INPUTS)
        codes_NI = (subject(0, pictures) + np.outer(folds_N == odd_fold, offset_I)).clip(0, 255).astype(np.uint8)
        sums = FeatureSums.of(codes_NI, np.zeros(pictures, np.int64), folds_N)
        return regions.Region.of(sums, 0, codes_NI[:4], 0.0, is_fine_tuned=True).limit

    assert (limit(1) > 1.2 * limit(5)) == is_wider
