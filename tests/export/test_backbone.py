"""A classifier that replaces another in an exported file gives the bytes of a full export."""

from dataclasses import replace

import numpy as np
import pytest

from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.models import backbone
from bitfleet.export.backbone import LabelledFeatures, compute_features, export_backbone, replace_classifier
from bitfleet.export.batch import ExportJob
from bitfleet.export.errors import CheckFailed
from bitfleet.export.reference import IntegerNetwork
from bitfleet.protocol.model.precision import Precision

NETWORK = "resnet18-layout:width=0.0625,stem=3x3,input=1x16x16,classes=4"


def job_with(classes: int, precision: Precision, seed: int = 0) -> ExportJob:
    rng = np.random.default_rng(classes)
    model = GlobalModel.fresh(NETWORK, seed).with_profile(precision)
    layer_KJ = rng.normal(size=(classes, backbone.classifier_of(model).shape[1]))
    model = backbone.with_classifier(model, np.arange(classes), layer_KJ, classes)
    pictures_NCHW = np.random.default_rng(0).integers(0, 256, (5, 1, 16, 16), np.uint8)
    names = tuple(f"class {at}" for at in range(classes))
    labels_N = np.arange(5) % classes
    return ExportJob(model.network, precision, model.tensors(precision), pictures_NCHW, labels_N, {"round": "1"}, names)


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["W8A8", "W4A8", "W4A4", "W2A4", "W1A4"])
def test_the_file_equals_a_full_export_as_classes_come_and_go(name: str) -> None:
    precision = Precision.parse(name)
    export, checked = export_backbone(job_with(3, precision))
    assert export == job_with(3, precision).make()
    for classes in (200, 2):
        job = job_with(classes, precision)
        export, checked = replace_classifier(checked, export.model, job)
        assert export == job.make()


@pytest.mark.parametrize("name", ["W8A8", "W4A4", "W1A4"])
def test_features_give_the_predictions_of_a_full_check(name: str) -> None:
    pictures_NCHW = np.random.default_rng(1).integers(0, 256, (19, 1, 16, 16), np.uint8)
    job = replace(job_with(7, Precision.parse(name)), pictures_NCHW=pictures_NCHW, labels_N=np.arange(19) % 7)
    few = replace(job, pictures_NCHW=pictures_NCHW[:2], labels_N=None)
    first, checked = export_backbone(few)
    features_NI = np.concatenate(list(compute_features(first.model, pictures_NCHW)))
    reference = export_backbone(job)[1].features.values()
    assert np.array_equal(features_NI, np.stack(list(reference)).reshape(19, -1))
    export, _ = replace_classifier(checked, first.model, few, LabelledFeatures(features_NI, job.labels_N))
    assert np.array_equal(export.report.predictions_N, job.make().report.predictions_N)
    assert export.metadata == {**job.make().metadata, "pictures_checked": "2"}


def test_a_picture_is_rated_within_the_question_of_its_label() -> None:
    names = ("gate = open", "gate = shut", "cat", "fox")
    job = replace(job_with(4, Precision.parse("W8A8")), class_names=names, labels_N=np.array([0, 1, 2, 3, 0]))
    bias_O = np.array([400, 300, 100, 200], np.float32)
    job = replace(job, tensors=job.tensors | {f"{job.architecture.layers[-1].name}.bias": bias_O})
    assert job.make().report.predictions_N.tolist() == [0, 0, 3, 3, 0]
    assert export_backbone(job)[0].accuracy == job.make().accuracy == 0.6


def test_a_file_with_other_layers_fails_its_run() -> None:
    precision = Precision.parse("W8A8")
    _, checked = export_backbone(job_with(3, precision))
    other = job_with(3, precision, seed=1).make()
    with pytest.raises(CheckFailed, match="logits differ"):
        replace_classifier(checked, other.model, job_with(2, precision))


def test_known_features_replace_the_reference_but_not_the_comparison(monkeypatch: pytest.MonkeyPatch) -> None:
    job = job_with(3, Precision.parse("W4A4"))
    export, checked = export_backbone(job)
    monkeypatch.setattr(IntegerNetwork, "activations", None)
    assert export_backbone(job, checked.features_of(job))[0] == export
    with pytest.raises(CheckFailed, match="logits differ"):
        export_backbone(job_with(3, job.precision, seed=1), checked.features_of(job))
