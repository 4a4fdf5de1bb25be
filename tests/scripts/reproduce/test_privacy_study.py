"""scripts/reproduce/privacy: classifiers trained together match those trained alone, and old figures are kept."""

import json
import sys

import numpy as np
import pytest
from evidence import measured, write
from reproduce import privacy, private_classifier

from bitfleet.edge.inference.classifier.trainer import descend


def test_devices_learn_together_what_each_learns_alone():
    rng = np.random.default_rng(0)
    x_DNJ, labels_DN = rng.normal(size=(3, 50, 9)).astype(np.float32), rng.integers(0, 4, (3, 50))
    w_OJ = rng.normal(size=(4, 9)).astype(np.float32)
    together_DOJ = private_classifier.descended(w_OJ, x_DNJ, labels_DN, 0.1, np.random.default_rng(1))
    for w, x_NJ, labels_N in zip(together_DOJ, x_DNJ, labels_DN, strict=True):
        epochs, batch = private_classifier.EPOCHS, private_classifier.BATCH
        alone_OJ = descend(w_OJ, x_NJ, labels_N, epochs, batch, 0.1, np.random.default_rng(1))
        assert np.allclose(w, alone_OJ, atol=1e-5)


@pytest.mark.scenario
def test_a_part_keeps_the_figures_of_other_parts(tmp_path, monkeypatch):
    path = tmp_path / "privacy.json"
    write(path, "reproduce/privacy", [measured("network.10.8", 44.0, "%")], wall_s=1, packages=())
    monkeypatch.setattr(sys, "argv", ["privacy", "--part", "pictures", "--json", str(path)])
    monkeypatch.setattr("reproduce.reconstruction.DATA", "digits")
    monkeypatch.setattr("reproduce.reconstruction.ITERATIONS", 60)
    monkeypatch.setattr("reproduce.reconstruction.TRIES", 1)
    monkeypatch.setattr("reproduce.reconstruction.SHOWN", (1,))
    assert privacy.main() == 0
    figures = {figure["name"]: figure["value"] for figure in json.loads(path.read_text())["figures"]}
    assert figures["network.10.8"] == 44
    assert figures["pictures.update"] < 0.05 < figures["pictures.votes"]
    report = path.with_suffix(".md").read_text()
    assert "| 10 | – | 44.0 % | – | – | 1 |" in report
    assert (tmp_path / "privacy" / "pictures.png").is_file()
