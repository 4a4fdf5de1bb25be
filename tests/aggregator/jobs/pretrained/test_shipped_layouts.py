"""The layouts that come with the package are those that the code computes for the pinned weights."""

from pathlib import Path

import numpy as np
import pytest

from bitfleet.aggregator.jobs.pretrained import layout
from bitfleet.aggregator.models.initial_model import starting_model
from bitfleet.protocol.networks import PRETRAINED


@pytest.mark.slow
@pytest.mark.parametrize("name", ["resnet18", "mobilenetv2"])
def test_a_pinned_network_has_its_layout(name, tmp_path, monkeypatch):
    """After a deliberate change, replace the network's file in `layouts` with the one that this test writes."""
    asked = []
    usual = layout._cached_projection
    monkeypatch.setattr(layout, "_cached_projection", lambda *inputs: asked.append(inputs) or usual(*inputs))
    network = PRETRAINED[name]
    starting_model(Path(network.source.repository), layout.layout_spec(network.imported))
    ((architecture, tensors),) = asked
    file = layout._shipped_file(architecture, tensors)
    (new := tmp_path / file.name).write_bytes(layout._projection_bytes(architecture, tensors))
    assert file.is_file(), f"copy {new}"

    shape = tensors["layout.weight"].shape[:2]
    shipped_AC, computed_AC = (np.fromfile(each, np.float32, np.prod(shape)).reshape(shape) for each in (file, new))
    signs_A = np.sign((shipped_AC * computed_AC).sum(axis=1, keepdims=True))  # an axis may point either way
    assert shipped_AC == pytest.approx(signs_A * computed_AC, abs=float(np.abs(computed_AC).max()) / 100), f"copy {new}"
