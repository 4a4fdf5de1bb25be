"""Patches of feature sums and of held-out classifiers are exact, and small (BF-290, BF-291, BF-293)."""

import zlib
from dataclasses import replace

import numpy as np
import pytest

from bitfleet.protocol.classifier import feature_sums, flips, held_out, held_out_patch, ridge, sums_patch
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.classifier.sums_patch import MAX_RANK, MAX_VALUE, SumsUpload
from bitfleet.protocol.errors import Incomplete, Malformed

INPUTS = 256
CLASSES = 5
LABELS_N = np.arange(400) % CLASSES


def drawn_codes() -> np.ndarray:
    rng = np.random.default_rng(0)
    centres_KI = rng.uniform(60, 100, (CLASSES, INPUTS))
    return rng.normal(centres_KI[LABELS_N], 30, (4, len(LABELS_N), INPUTS)).clip(0, 255).astype(np.uint8)


CODES_VNI = drawn_codes()


def sums_of(count: int, orientations: int = 1) -> FeatureSums:
    return flips.sums_of(CODES_VNI[:orientations, :count], LABELS_N[:count], np.arange(count) % FOLDS)


def patch_of(base: FeatureSums, sums: FeatureSums) -> bytes:
    header = replace(feature_sums.header_of(sums, b"", b""), digest=sums_patch.digest_of(sums))
    return sums_patch.make(base, sums_patch.digest_of(base), header, sums)


def classifiers_of(count: int) -> held_out.HeldOut:
    sums = sums_of(count)
    return held_out_patch.on_grid(ridge.solve(sums, 0.1, INPUTS // 2).held_out, sums, 0.1, INPUTS // 2)


@pytest.mark.parametrize("orientations", [1, 4])
def test_a_picture_costs_a_column_for_each_orientation_however_many_others_there_are(orientations):
    for count in (20, 399):
        patch = patch_of(sums_of(count, orientations), sums_of(count + 1, orientations))
        assert sums_patch.read(patch).rank == orientations
        assert len(patch) < 400 + INPUTS * (orientations + 1)


def test_several_patches_are_applied_at_once():
    states = [sums_of(count, 4) for count in (30, 31, 12, 15)]
    patches = map(patch_of, states, states[1:])
    _, found = sums_patch.apply(states[0], [sums_patch.read(each) for each in patches])
    assert feature_sums.encode(found, b"", b"") == feature_sums.encode(states[-1], b"", b"")


@pytest.mark.scenario
def test_the_largest_rank_with_the_largest_values_is_exact_and_one_more_column_is_too_many():
    upper_II = np.triu(np.random.default_rng(0).choice([-MAX_VALUE, MAX_VALUE], (MAX_RANK + 1, MAX_RANK + 1)))
    matrix_II = upper_II + np.triu(upper_II, 1).T
    assert sums_patch.spanning_columns(matrix_II) is None
    columns = sums_patch.spanning_columns(matrix_II[1:, 1:])
    np.testing.assert_array_equal(sums_patch.rebuild_matrix([columns]), matrix_II[1:, 1:])


@pytest.mark.parametrize("matrix", [[[0, 1], [1, 0]], [[MAX_VALUE + 1, 0], [0, 0]], [[sums_patch.PRIME]]])
def test_a_change_that_columns_cannot_express_has_no_patch(matrix):
    assert sums_patch.spanning_columns(np.array(matrix)) is None


@pytest.mark.parametrize("values", [[], [0, 0], [1, 300, 70_000], [-1, 5], [1 << 56]])
def test_planes_are_one_ordinary_zlib_stream(values):
    values_N = np.array(values, "<i8")
    assert zlib.decompress(feature_sums.packed(values_N)) == values_N.view("u1").reshape(-1, 8).T.tobytes()


@pytest.mark.parametrize("lowest", [-1e-3, 1e-3])
def test_the_factorization_by_blocks_finds_one_negative_eigenvalue(lowest):
    products_II = sums_of(300).products_II[:200, :200]
    shift = lowest - np.linalg.eigvalsh(products_II)[0]
    assert feature_sums.is_positive_definite(products_II + shift * np.eye(200)) == (lowest > 0)


def test_an_upload_is_split_into_sections_that_stand_alone():
    plain = feature_sums.encode(sums_of(3), b"", b"")
    data = feature_sums.encode(sums_of(3, 2), b"", b"", b"guessed", probe=b"probe", plain=plain)
    upload = SumsUpload.split(data)
    assert upload == SumsUpload(feature_sums.encode(sums_of(3, 2), b"", b""), plain, b"probe", b"guessed")
    assert upload.to_bytes() == data
    with pytest.raises(Incomplete):
        SumsUpload.split(data[:200])


def test_classifiers_after_a_label_take_a_fifth_of_their_size():
    before, after = (held_out.encode(classifiers_of(count)) for count in (200, 201))
    patch = held_out_patch.make(before, after)
    assert held_out_patch.apply(before, patch, len(after)) == after
    assert len(patch) < len(after) / 5
    assert feature_sums.read_start(patch, held_out_patch.MAGIC, 1000)[0][4] == held_out_patch.RANK
    with pytest.raises(Malformed, match="expected 1 to 100"):
        held_out_patch.apply(before, patch, 100)


@pytest.mark.parametrize("count", [5, 200])
def test_the_grid_hardly_changes_the_scores_of_new_pictures_and_gives_no_weights_to_a_fold_without_a_class(count):
    exact = ridge.solve(sums_of(count), 0.1, INPUTS // 2).held_out
    rounded = classifiers_of(count)
    pictures = 0.1 * CODES_VNI[0, 200:], np.arange(200) % FOLDS
    assert np.abs(rounded.logits(*pictures) - exact.logits(*pictures)).max() < 0.01 * ridge.SHARPNESS
    np.testing.assert_array_equal(rounded.has_weights_FK, exact.has_weights_FK)


def test_classifiers_with_a_negative_zero_travel_whole():
    data = held_out.encode(held_out.HeldOut(np.arange(2), np.full((FOLDS, 2, 3), -0.0, np.float32)))
    assert held_out_patch.make(b"", data) is None
