"""A residual takes effect only after its update was accepted."""

from pathlib import Path

import numpy as np
import pytest

from bitfleet.common.files.arrays import read_arrays
from bitfleet.edge.storage.outbox import Residuals
from bitfleet.protocol.codec.payload import MAX_AGE_ROUNDS

A = {"layer.weight": np.arange(6, dtype=np.float32).reshape(2, 3)}
B = {"layer.weight": -np.ones((2, 3), dtype=np.float32)}


def test_nothing_is_committed_before_the_receipt(tmp_path: Path) -> None:
    residuals = Residuals(tmp_path)
    assert residuals.load("net", 1) == {}
    residuals.propose("t", "net", 1, A)
    assert residuals.load("net", 2) == {}
    residuals.promote("t")
    found = Residuals(tmp_path).load("net", 2)
    assert found.keys() == A.keys()
    assert np.array_equal(found["layer.weight"], A["layer.weight"])


def test_a_rejected_update_keeps_the_previous_residual(tmp_path: Path) -> None:
    residuals = Residuals(tmp_path)
    residuals.propose("t1", "net", 1, A)
    residuals.promote("t1")
    residuals.propose("t2", "net", 2, B)
    residuals.drop("t2")
    residuals.promote("t2")  # a receipt that comes twice
    assert np.array_equal(residuals.load("net", 2)["layer.weight"], A["layer.weight"])


@pytest.mark.parametrize(("architecture", "round_"), [("other", 2), ("net", 2 + MAX_AGE_ROUNDS), ("net", 0)])
def test_a_residual_of_another_network_or_time_is_dropped(tmp_path: Path, architecture: str, round_: int) -> None:
    residuals = Residuals(tmp_path)
    residuals.propose("t", "net", 1, A)
    residuals.promote("t")
    assert residuals.load("net", 1 + MAX_AGE_ROUNDS)
    assert residuals.load(architecture, round_) == {}


def test_a_residual_fades_while_the_device_is_away(tmp_path: Path) -> None:
    residuals = Residuals(tmp_path)
    residuals.propose("t", "net", 1, A)
    residuals.promote("t")
    for round_, left in ((2, 1.0), (3, 0.9), (6, 0.9**4)):
        found = residuals.load("net", round_)["layer.weight"]
        np.testing.assert_allclose(found, left * A["layer.weight"], rtol=1e-6)
        assert found.dtype == np.float32


def test_a_damaged_residual_is_ignored(tmp_path: Path) -> None:
    residuals = Residuals(tmp_path)
    residuals.propose("t", "net", 1, A)
    residuals.promote("t")
    path = tmp_path / "committed.msgpack"
    data = path.read_bytes()
    for length in range(0, len(data), 11):
        path.write_bytes(data[:length])
        assert residuals.load("net", 2) == {}


def test_a_residual_of_fine_tuning_takes_a_byte_per_weight(tmp_path: Path) -> None:
    weight = np.random.default_rng(0).normal(size=(32, 128, 3, 3)).astype(np.float32)
    weight[1] *= 1e-6
    weight[2] = 0
    residuals = Residuals(tmp_path)
    residuals.propose("t", "net", 1, {"layer.weight": weight}, in_bytes=True)
    residuals.promote("t")
    path = tmp_path / "committed.msgpack"
    assert path.stat().st_size < 1.02 * weight.size
    found = Residuals(tmp_path).load("net", 2)["layer.weight"]
    assert found.dtype == np.float32
    assert (np.abs(found - weight) <= np.abs(weight).max(axis=(1, 2, 3), keepdims=True) / 250).all()
    assert "layer.weight" not in read_arrays(path)[0], "an older agent would take the codes for a residual"
