"""`bitfleet model calibrate`, and the `--calibrate` option of other commands."""

from pathlib import Path
from typing import Annotated

import typer

from bitfleet.common.files.formats import WEIGHTS
from bitfleet.common.terminal import progress_bar
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.calibration import synthetic
from bitfleet.export.calibration.calibrate import calibrated, calibrated_weights, most_seen
from bitfleet.export.commands.console import JsonOption, WeightsOption, save, show
from bitfleet.export.pictures import load_pictures
from bitfleet.export.weights import Weights, load_weights, weights_file
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import Precision, join
from bitfleet.protocol.model.rungs import typed_precision


def calibration_pictures(source: Path | None, network: Architecture) -> UInt8 | None:
    """Load as many pictures as calibration uses, or return None without a source. Raises ExportError."""
    return None if source is None else load_pictures(source, network, most_seen(network)).pictures_NCHW


def tensors_for(weights: Weights, precision: Precision, pictures_NCHW: UInt8 | None) -> Tensors:
    """Return the tensors to export at a precision, calibrated if there are pictures.

    Networks for photographs are calibrated on synthetic pictures if there are neither pictures nor stored steps.

    Raises:
        ExportError: weights, precision or pictures are unusable.
    """
    is_pretrained = weights.architecture.crop or roots_of(weights.architecture)
    if pictures_NCHW is None and is_pretrained and not weights.has_steps(precision):
        pictures_NCHW = synthetic.pictures(synthetic.ENOUGH, weights.architecture.input_shape)
    if pictures_NCHW is None:
        return weights.at(precision)
    with progress_bar(f"calibrating {precision}") as progress:
        return calibrated(weights, precision, pictures_NCHW, progress)


def calibrate(
    *,
    weights: WeightsOption,
    precision: Annotated[str, typer.Option("--precision", help="W1 to W8 with A1, A2, A3, A4 or A8.")],
    pictures: Annotated[
        Path, typer.Option("--pictures", help="Calibration pictures: an .npz file or a folder of class folders.")
    ],
    out: Annotated[Path, typer.Option("--out", help="The weights file to write.")],
    as_json: JsonOption = False,
) -> None:
    """Quantize weights to a precision they were not trained at, using a few hundred pictures.

    For example:

        bitfleet model calibrate --weights adopted.bf --precision W8A8 --pictures photos/ --out w8.bf

        bitfleet model build --weights w8.bf --pictures test.npz --out w8.onnx

    'bitfleet model build --calibrate' does both in one step. This command saves the result, so that you can
    check a model against it or build a nested file from it.
    """
    loaded = load_weights(weights)
    target = typed_precision(precision)
    shown = load_pictures(pictures, loaded.architecture, most_seen(loaded.architecture))
    with progress_bar(f"calibrating {target}") as progress:
        made = calibrated_weights(loaded, target, shown.pictures_NCHW, progress)
    save(out, weights_file(made), WEIGHTS)
    show(
        {
            "file": str(out),
            "architecture": loaded.architecture.spec,
            "precision": str(target),
            "weights_trained_at": join(loaded.precisions),
            "pictures": shown.source,
            "pictures_seen": len(shown.pictures_NCHW),
        },
        as_json=as_json,
    )
