"""`bitfleet model adopt`: import a ResNet18 that was trained elsewhere."""

from pathlib import Path
from typing import Annotated

import typer

from bitfleet.common.files.formats import WEIGHTS
from bitfleet.common.spelling import spell
from bitfleet.export.commands.console import JsonOption, save, show
from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.adopt import adopt
from bitfleet.export.foreign.checkpoint import read_checkpoint
from bitfleet.export.foreign.importer import recognise_network
from bitfleet.export.foreign.preprocess import EXAMPLE, Preprocessing
from bitfleet.export.weights import weights_file
from bitfleet.protocol.model.architecture import Shape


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
