"""The frozen transformer's file computes what PyTorch computes from the same checkpoint."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from samples.foreign_dinov2 import Dinov2
from support.inputs.foreign_networks import write_dinov2
from support.inputs.photographs import photographs

from bitfleet.aggregator.jobs.pretrained.network import load
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.export.backbone import export_backbone, replace_classifier
from bitfleet.export.batch import ExportJob
from bitfleet.export.card import card
from bitfleet.export.check import check
from bitfleet.export.errors import CheckFailed, ExportError
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.networks import variant
from bitfleet.protocol.targets import Form, Inexpressible, rewritten

W8A8 = Precision(8, 8)
CHANNELS = 192


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return write_dinov2(tmp_path_factory.mktemp("hub") / "dinov2", CHANNELS)


@pytest.fixture(scope="module")
def job(folder):
    weights = load(folder).weights
    network = variant(weights.architecture, input_shape=(3, 84, 84))
    pictures = np.stack([read_picture(photographs(kind)[0], network.input_shape) for kind in ("flower", "pagoda")])
    return ExportJob(network, W8A8, weights.at(W8A8), pictures, None, {}, None)


@pytest.fixture(scope="module")
def file(job):
    return job.make().model


@pytest.mark.smoke
def test_the_features_are_those_of_pytorch_in_any_batch(folder, job, file) -> None:
    extractor = Extractor(file, job.architecture, W8A8)
    original = Dinov2(load_file(folder / "model.safetensors"), 84)
    for picture, codes in zip(job.pictures_NCHW, extractor.stored(job.pictures_NCHW), strict=True):
        assert np.array_equal(codes, extractor.stored(picture[None])[0])
        positive, negative, mean = codes.astype(float).reshape(3, CHANNELS)
        for ours, theirs in zip((positive - negative, mean), original(torch.tensor(picture[None])), strict=True):
            assert np.corrcoef(ours, theirs[0].numpy())[0, 1] > 0.998


@pytest.mark.scenario
def test_a_new_classifier_gives_the_file_of_a_full_export(job) -> None:
    first, backbone = export_backbone(job)
    weight = np.random.default_rng(0).normal(size=job.tensors["classifier.weight"].shape).astype(np.float32)
    later = replace(job, tensors=job.tensors | {"classifier.weight": weight})
    assert replace_classifier(backbone, first.model, later)[0].model == later.make().model != first.model


@pytest.mark.parametrize(("name", "message"), [("pool.weight", "far from"), ("classifier.bias", "logits differ")])
def test_the_check_finds_other_weights(job, file, name, message) -> None:
    check(file, job.architecture, W8A8, job.tensors, job.pictures_NCHW)
    other = job.tensors | {name: 0.01 - job.tensors[name]}
    with pytest.raises(CheckFailed, match=message):
        check(file, job.architecture, W8A8, other, job.pictures_NCHW)


def test_what_needs_a_table_of_layers_is_rejected(job, file) -> None:
    with pytest.raises(Inexpressible, match="only on the CPU"):
        rewritten(file, Form.QDQ)
    with pytest.raises(ExportError, match="only at W8A8"):
        replace(job, precision=FP32).make()
    assert "differ a little between processors" in card(file)
