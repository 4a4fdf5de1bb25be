"""MobileNetV2 is imported from timm's arrays, and computes what an independent implementation does."""

import json
from dataclasses import replace

import numpy as np
import pytest
from bench import frontier_peers
from safetensors.numpy import save_file
from sklearn.datasets import load_sample_images

from bitfleet.aggregator.errors import StartError
from bitfleet.aggregator.jobs.defaults import of_pretrained
from bitfleet.aggregator.jobs.pretrained.network import CONFIG, WEIGHTS, load
from bitfleet.export import ort
from bitfleet.export.calibration.calibrate import stepped
from bitfleet.export.check import check
from bitfleet.export.foreign.backbones import timm_names
from bitfleet.export.passes import to_onnx
from bitfleet.export.reference import FloatNetwork, IntegerNetwork
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import PRETRAINED, mobilenetv2_layout, parse, pretrained_named, pretrained_of

W8A8 = Precision(8, 8)
GREY = 114 / 255
SETTINGS = {
    "architecture": "mobilenetv2_100",
    "input_size": (3, 64, 64),
    "crop_pct": 0.875,
    "mean": [GREY] * 3,  # so that both pad with the same colour
    "std": (0.05, 0.1, 0.07),  # so that activations reach 6
}


@pytest.fixture
def arrays():
    table = mobilenetv2_layout(width=0.25)
    tensors = initial_tensors(table, FP32, 0)
    rng = np.random.default_rng(0)
    for name, values in tensors.items():
        if name.endswith((".gamma", ".beta", ".mean", ".variance")):
            tensors[name] = values + 0.5 * rng.random(values.shape, np.float32)
    found = {theirs: tensors[ours] for ours, theirs in timm_names(table).items()}
    return found | {"blocks.5.0.conv_pwl.weight": np.ones((40, 144, 1, 1), np.float32)}


@pytest.fixture
def picture():
    return load_sample_images().images[0][:384:6, :384:6].transpose(2, 0, 1)[None].copy()


def loaded(folder, arrays, **settings):
    save_file(arrays, folder / WEIGHTS)
    (folder / CONFIG).write_text(json.dumps(SETTINGS | settings))
    return load(folder).weights


@pytest.mark.smoke
def test_it_computes_what_the_original_does(tmp_path, arrays, picture, monkeypatch) -> None:
    monkeypatch.setattr(frontier_peers, "_arrays", lambda _: arrays)
    monkeypatch.setattr(frontier_peers, "DEFAULT_CONFIG", SETTINGS)
    original = frontier_peers.onnx_of(replace(frontier_peers.PEERS[0], is_cut=True), 64)
    means, block = ort.session(original, standard=True).run(None, {"pictures": picture})
    weights = loaded(tmp_path, arrays)
    found = FloatNetwork.of(weights.architecture, weights.tensors).activations(picture)
    assert found["conv_stem"].max() == 6
    assert found["layout"].std() > 0
    np.testing.assert_allclose(found["blocks.4.2.add"], block, atol=1e-3)
    np.testing.assert_allclose(found["blocks.5.0.conv_dw"].mean(axis=(2, 3), keepdims=True), means, atol=1e-3)


@pytest.mark.scenario
def test_a_coarse_step_still_clips_at_six(tmp_path, arrays, picture) -> None:
    weights = loaded(tmp_path, arrays)
    network = weights.architecture
    tensors = stepped(weights, W8A8, picture)
    assert b"Clip" not in to_onnx(network, W8A8, tensors)
    tensors["conv_stem.activation_log_step"] = np.log([0.1], dtype=np.float32)
    assert IntegerNetwork.of(network, W8A8, tensors).activations(picture)["conv_stem"].max() == 60
    assert check(to_onnx(network, W8A8, tensors), network, W8A8, tensors, picture).bit_equal


@pytest.mark.scenario
def test_a_copy_of_its_folder_gets_the_usual_input_size(tmp_path, arrays) -> None:
    found = loaded(tmp_path, arrays, input_size=(3, 224, 224)).architecture
    assert found.spec == PRETRAINED["mobilenetv2"].imported.replace("width=1", "width=0.25")


def test_other_weights_are_rejected(tmp_path, arrays) -> None:
    with pytest.raises(StartError, match=r"no conv_stem\.weight: expected a MobileNetV2"):
        loaded(tmp_path, {"conv1.weight": arrays["conv_stem.weight"]})
    with pytest.raises(StartError, match=r"blocks\.2\.0\.conv_dw\.weight is .* for a MobileNetV2"):
        loaded(tmp_path, arrays | {"blocks.2.0.conv_dw.weight": np.ones((48, 1, 5, 5), np.float32)})
    with pytest.raises(StartError, match="expected a ResNet18"):
        loaded(tmp_path, arrays, architecture="resnet18")


@pytest.mark.parametrize("network", PRETRAINED.values(), ids=PRETRAINED)
def test_a_network_is_found_by_its_title_and_gets_its_ladder(network) -> None:
    assert pretrained_named(network.title) is pretrained_of(network.imported) is network
    table = network.family(input_shape=parse(network.imported).input_shape)
    assert of_pretrained(table)["precisions"] == list(network.rungs)


def test_an_unknown_name_lists_the_networks() -> None:
    with pytest.raises(Unsupported, match="'yolo': expected resnet18 or mobilenetv2"):
        pretrained_named("yolo")
