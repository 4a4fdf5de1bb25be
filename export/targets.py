"""The files for an accelerator or a runtime: a model that it accepts, the classifier, and calibration pictures."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any, Final

import numpy as np

from bitfleet.common.progress import Progress, ignore
from bitfleet.export import ort
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.calibration import synthetic
from bitfleet.export.describe import identify, read_class_names
from bitfleet.export.errors import CheckFailed, ExportError
from bitfleet.export.pictures import Pictures, load_pictures
from bitfleet.export.writer import LOGITS, attach_metadata, check_valid, parse
from bitfleet.protocol.classifier import confidence, thresholds
from bitfleet.protocol.classifier.regions import Region
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Float32, Precision
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.targets import FEATURES, TARGETS, ExactFile, Form, Inexpressible, rewritten

MOST_PICTURES: Final = 1024
"""Enough to tell agreement to a point. At 224×224, they make a calibration file of 150 MB."""
MOST_FEATURE_ERROR: Final = 0.25
"""Rounding moves the features of the default network by a few percent. Beyond this, the file is another network."""
_CALIBRATED_TARGETS: Final = ("hailo", "imx500")
"""Their converters quantize the floats, and need pictures for that."""


@dataclass(frozen=True, slots=True)
class TargetReport:
    """The files for a target, and how the model compares with the exact one in ONNX Runtime.

    Attributes:
        features_id: equal for models that differ only in their classifier.
        agreement: the fraction of the pictures for which both give the same class.
        feature_error: the norm of the features' differences, over that of the exact features.
    """

    target: str
    file: str
    classifier: str
    calibration: str | None
    features_id: str
    pictures: str
    pictures_checked: int
    agreement: float
    feature_error: float


def form_for(target: str, precision: Precision) -> Form:
    """Raises ExportError if there is no such target, or if it cannot keep the precision's activations."""
    if target not in TARGETS:
        raise ExportError(f"target {target!r}: expected one of {', '.join(TARGETS)}")
    if TARGETS[target] is Form.FLOAT and precision.activation_bits < 8:
        raise ExportError(f"{precision} relies on rounding below 8 bits, which the target {target} lacks: use W8A8")
    return Form.FLOAT if precision.is_float else TARGETS[target]


def files_for(
    target: str, model: bytes, path: Path, pictures: Path | None = None, progress: Progress = ignore
) -> tuple[dict[Path, bytes], TargetReport]:
    """Rewrite an exact model for `path`, and check it on `pictures` or on synthetic ones. Nothing is written.

    Raises:
        ExportError: the target cannot express the model, or the model or the pictures are unusable.
    """
    network, precision, facts = identify(parse(model))
    try:
        check_valid(made := rewritten(confidence.file_without_centres(model), form_for(target, precision)))
    except Inexpressible as error:
        raise ExportError(str(error)) from error
    exact = ExactFile(model)
    shown = _pictures(pictures, network)
    count = len(shown.pictures_NCHW)
    features_id = exact.features_id()
    found = answers(made, FEATURES, shown.pictures_NCHW, progress)
    agreement, feature_error = likeness(found, exact_answers(model, shown.pictures_NCHW))
    if not feature_error <= MOST_FEATURE_ERROR:
        raise CheckFailed(f"{precision} for {target}: its features differ from the exact file's by {feature_error:.0%}")
    checked = f"{agreement:.1%} of {count} {'real' if pictures else 'synthetic'} pictures"
    purpose = "in floats" if target == "float" else f"for {target}"
    made = attach_metadata(
        made,
        {"target": target, "features_id": features_id, "agreement": checked},
        f"Image classifier {purpose}, exported by bitfleet. It gives the exact file's class for {checked}.",
    )
    classifier = path.with_suffix(".classifier.npz")
    calibration = None
    files = {path: made, classifier: _classifier(exact, facts, features_id)}
    if target in _CALIBRATED_TARGETS:
        np.save(buffer := BytesIO(), shown.pictures_NCHW.transpose(0, 2, 3, 1))
        calibration = str(path.with_suffix(".calibration.npy"))
        files[Path(calibration)] = buffer.getvalue()
    return files, TargetReport(
        target, str(path), str(classifier), calibration, features_id, shown.source, count, agreement, feature_error
    )


Answers = tuple[Float32, Float32]
"""Logits [N, K] and features [N, I]."""


def answers(model: bytes, features: str, pictures_NCHW: UInt8, progress: Progress = ignore) -> Answers:
    """Run a model on one picture at a time. `features` names its second output."""
    session = ort.session(model)
    rows = []
    kind: Any = np.float32 if features == FEATURES else np.uint8
    for picture_CHW in pictures_NCHW:
        rows.append(ort.run(session, picture_CHW[None].astype(kind), [LOGITS, features]))
        progress(len(rows), len(pictures_NCHW))
    logits_NK, features_NI = (np.array(each, np.float32).reshape(len(rows), -1) for each in zip(*rows, strict=True))
    return logits_NK, features_NI


def exact_answers(model: bytes, pictures_NCHW: UInt8) -> Answers:
    exact = ExactFile(model)
    name = exact.network.layers[-1].inputs[0]
    return answers(onnx_file.with_activations(model, name, exact.precision), name, pictures_NCHW)


def likeness(found: Answers, exact: Answers) -> tuple[float, float]:
    """Return the `agreement` and the `feature_error` of a `TargetReport`."""
    agreement = np.mean(found[0].argmax(axis=1) == exact[0].argmax(axis=1))
    return float(agreement), float(np.linalg.norm(found[1] - exact[1]) / (np.linalg.norm(exact[1]) or 1))


def _pictures(source: Path | None, network: Architecture) -> Pictures:
    if source is None:
        made_NCHW = synthetic.pictures(synthetic.ENOUGH, network.input_shape)
        return Pictures(made_NCHW, None, "synthetic; your own would tell more")
    return load_pictures(source, network, MOST_PICTURES, names=())


def _classifier(exact: ExactFile, facts: Mapping[str, str], features_id: str) -> bytes:
    """Serialize what turns features into an answer. Outputs without a class are left out."""
    weight_KI, bias_K = exact.classifier()
    names_K = np.array(read_class_names(facts) or [str(label) for label in range(len(bias_K))])
    used = np.flatnonzero(names_K)
    np.savez_compressed(
        buffer := BytesIO(),
        weight=weight_KI[used],
        bias=bias_K[used],
        names=names_K[used],
        features_id=features_id,
        thresholds=np.array(thresholds.of_outputs(facts, names_K[used].tolist()) or np.zeros(len(used))),
        **_region_arrays(confidence.regions_in(facts)),
    )
    return buffer.getvalue()


def _region_arrays(regions: Sequence[Region]) -> dict[str, Any]:
    """Stack the regions for `unknown`. A file without any gets one that contains every picture."""
    regions = regions or [Region.ball(np.zeros(0, np.uint8), np.inf)]
    most = max(len(region.directions_DI) for region in regions)
    directions_RDI = np.zeros((len(regions), most, len(regions[0].centre_I)), np.float32)
    factors_RD = np.zeros((len(regions), most), np.float32)
    for at, region in enumerate(regions):
        directions_RDI[at, : len(region.factors)] = region.directions_DI
        factors_RD[at, : len(region.factors)] = region.factors
    return {
        "region_centres": np.array([region.centre_I for region in regions], np.float32),
        "region_weights": np.array([region.weights_I for region in regions], np.float32),
        "region_directions": directions_RDI,
        "region_factors": factors_RD,
        "region_limits": np.array([region.limit for region in regions]),
    }
