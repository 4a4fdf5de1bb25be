"""`bitfleet model adopt` and `calibrate`, which write weights files, and the `--calibrate` option of other commands."""

from pathlib import Path
from typing import Annotated

import typer

from bitfleet.common.files.formats import WEIGHTS
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import progress_bar
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.calibration import synthetic
from bitfleet.export.calibration.calibrate import calibrated, calibrated_weights, most_seen
from bitfleet.export.commands.console import JsonOption, WeightsOption, save, show
from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.adopt import adopt
from bitfleet.export.foreign.backbones import recognise_network
from bitfleet.export.foreign.checkpoint import read_checkpoint
from bitfleet.export.foreign.preprocess import EXAMPLE, Preprocessing
from bitfleet.export.pictures import load_pictures
from bitfleet.export.weights import Weights, load_weights, weights_file
from bitfleet.protocol.model.architecture import Architecture, Shape, Tensors
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import FP32, Precision, join
from bitfleet.protocol.model.rungs import typed_precision


def adopt_checkpoint(
    checkpoint: Annotated[
        Path,
        typer.Argument(
            metavar="CHECKPOINT", help="A trained ResNet18 in a file of PyTorch, safetensors, NumPy or ONNX."
        ),
    ],
    *,
    out: Annotated[Path, typer.Option("--out", help="The weights file to write.")],
    normalize: Annotated[
        str, typer.Option("--normalize", help=f"How pictures were normalized in training: {EXAMPLE}.")
    ],
    input_shape: Annotated[
        str | None,
        typer.Option(
            "--input",
            help="Input size, CxHxW. Default: the size in the file, or else 224 pixels if the first convolution "
            "is 7×7 and 32 if it is 3×3.",
        ),
    ] = None,
    classes: Annotated[
        int | None,
        typer.Option("--classes", help="Replace the last layer with a new, untrained one for this many classes."),
    ] = None,
    state_dict: Annotated[
        str | None,
        typer.Option("--state-dict", help="Which weights to use if the file has several, such as state_dict_ema."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Import a ResNet18 trained elsewhere, with layers named as in torchvision or timm. Nothing in the file is run.

    For example:

        bitfleet model adopt resnet18.pth --normalize imagenet --out weights.bf

        bitfleet model adopt cifar.safetensors --normalize 0.5,0.5,0.5/0.25,0.25,0.25 --input 3x32x32 --out weights.bf

    Then export it with 'bitfleet model build --calibrate', or start a fleet with 'bitfleet serve --start'.
    Exported models take raw pixels; the first layer normalizes them. Results can differ from the original
    network's only along the edges of a picture; border share and border shift say by how much.
    """
    found = read_checkpoint(checkpoint)
    preprocessing = Preprocessing.parse(normalize)
    shape = None if input_shape is None else _shape(input_shape)
    try:
        made = adopt(found, preprocessing, input_shape=shape, classes=classes, state_dict=state_dict)
    except ExportError as error:
        network = recognise_network(found).network
        if not network.whole_families:
            raise ExportError(
                f"{checkpoint} holds a {network.title}, which runs only with a classifier that bitfleet has learned:"
                f" use '{spell('learn FOLDER --start', checkpoint)}', or give it to a new fleet as --start"
            ) from error
        raise ExportError(f"{checkpoint}: {error}") from error
    save(out, weights_file(made.weights), WEIGHTS)
    table = made.architecture
    others = [place[:-1] for place in made.places.others]
    show(
        {
            "file": str(out),
            "read_as": found.format,
            "state_dict": made.places.taken[:-1] or ("top level" if others else None),
            "other_state_dicts": others if as_json else ", ".join(f"{n} (--state-dict {n})" for n in others) or None,
            "architecture": table.spec,
            "layers": sum(layer.weight_shape is not None for layer in table.layers),
            "parameters": table.parameters,
            "classifier": "fresh" if made.fresh_classifier else "as trained",
            "normalize": normalize,
            "border_share": made.border.share,
            "border_shift": made.border.shift,
        },
        as_json=as_json,
    )


def _shape(text: str) -> Shape:
    parts = text.split("x")
    if len(parts) != 3 or not all(part.isascii() and part.isdigit() and len(part) < 6 for part in parts):
        raise ExportError(f"--input {text!r}: expected CxHxW, for example 3x224x224")
    return tuple(map(int, parts))


def calibration_pictures(source: Path | None, network: Architecture) -> UInt8 | None:
    """Load as many pictures as calibration uses, or return None without a source. Raises ExportError."""
    return None if source is None else load_pictures(source, network, most_seen(network)).pictures_NCHW


def tensors_for(weights: Weights, precision: Precision, pictures_NCHW: UInt8 | None) -> Tensors:
    """Return the tensors to export at a precision, calibrated if there are pictures.

    Networks for photographs are calibrated on synthetic pictures if there are neither pictures nor stored steps.
    Weights at full precision are calibrated rather than given the steps of another precision.

    Raises:
        ExportError: weights, precision or pictures are unusable.
    """
    is_pretrained = weights.architecture.crop or roots_of(weights.architecture)
    prefers_floats = FP32 in weights.precisions and precision not in weights.precisions
    if pictures_NCHW is None and is_pretrained and (prefers_floats or not weights.has_steps(precision)):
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
