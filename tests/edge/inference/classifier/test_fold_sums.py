"""Stored sums with the changes added equal the sums of all pictures."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from bitfleet.edge.inference.classifier import sums
from bitfleet.edge.inference.classifier.feature_cache import Features, sums_of
from bitfleet.edge.inference.classifier.sums import total_sums
from bitfleet.protocol.classifier.feature_sums import FOLDS, encode

COUNT = 3000


@pytest.fixture
def features(tmp_path: Path) -> Features:
    rng = np.random.default_rng(0)
    record = np.dtype([("pixels", "V16"), ("fold", "u1"), ("values", "u1", 12), ("check", "<u4")])
    records = np.frombuffer(rng.bytes(COUNT * record.itemsize), record).copy()
    records["fold"] %= FOLDS
    return Features(records, np.arange(COUNT), rng.integers(0, 5, COUNT), (), (), (), file=tmp_path / "a.features")


def assert_exact(features: Features) -> None:
    assert encode(total_sums(features), bytes(32), bytes(32)) == encode(sums_of(features), bytes(32), bytes(32))


def test_new_pictures_alone_are_summed_and_nothing_is_written(features: Features, monkeypatch) -> None:
    assert_exact(features.take(np.arange(COUNT - 5)))
    summed = []
    monkeypatch.setattr(sums, "sums_of", lambda some: summed.append(len(some)) or sums_of(some))
    monkeypatch.delattr(sums, "write_arrays")
    assert_exact(features)
    assert sum(summed) == 5


@pytest.mark.smoke
@pytest.mark.parametrize("has_flips", [False, True])
def test_pictures_come_and_go_and_change_their_labels_and_flips(features: Features, has_flips: bool) -> None:
    rng = np.random.default_rng(1)
    if has_flips:
        features = replace(features, copies_NT=rng.integers(0, COUNT, (COUNT, 3)), turns_N=np.ones(COUNT, np.int64))
    for _ in range(20):
        features.labels_N[rng.integers(COUNT)] = rng.integers(6)
        if has_flips:
            features.turns_N[rng.integers(COUNT)] = rng.integers(8)
        assert_exact(features.take(rng.permutation(COUNT)[rng.integers(3) :]))


@pytest.mark.scenario
def test_damaged_files_are_ignored(features: Features, tmp_path: Path) -> None:
    rng = np.random.default_rng(2)
    assert_exact(features)
    for number in range(30):
        for file in tmp_path.glob("*.sums"):
            content = bytearray(file.read_bytes())
            at = rng.integers(80 if number % 3 else len(content))
            content[at] ^= 1 << rng.integers(8)
            file.write_bytes(content if number % 2 else content[:at])
        assert_exact(features)


def test_a_disk_that_cannot_be_written_only_costs_time(features: Features, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert_exact(replace(features, file=tmp_path / "file" / "a.features"))
