"""Options and output formatting that the exporter's commands share."""

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any, Final

import numpy as np
import numpy.typing as npt
import typer

from bitfleet.common.files.formats import ONNX, Format, check_ending
from bitfleet.common.files.outputs import check_output_folder, make_parent_folder, write_output, write_outputs
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import Table, class_table, console, progress_bar, say, say_note
from bitfleet.export.errors import ExportError
from bitfleet.export.pictures import Pictures, chosen
from bitfleet.protocol.classifier.accuracy import Accuracy
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.targets import TARGETS

ModelArgument = Annotated[Path, typer.Argument(metavar="MODEL", help="An exported .onnx file, or a bundle's folder.")]
WeightsOption = Annotated[
    Path, typer.Option("--weights", help=f"A weights file from '{spell('model list --download')}'.")
]
PicturesOption = Annotated[
    Path | None,
    typer.Option(
        "--pictures",
        help="Pictures to check on: an .npz file (pictures uint8 NCHW, optional labels) or a folder of class folders. "
        "Default: synthetic pictures.",
    ),
]
ClassNamesOption = Annotated[
    str | None,
    typer.Option(
        "--class-names",
        help="Names of the classes in the order of the network's outputs: separated by commas, or a text file with one "
        "per line. Default: the class folders of --pictures, if there is one for each class.",
    ),
]
CalibrateOption = Annotated[
    Path | None,
    typer.Option(
        "--calibrate",
        help="Calibration pictures for a precision that was not trained, in the same formats as --pictures.",
    ),
]
CacheOption = Annotated[
    Path | None,
    typer.Option(
        "--cache",
        envvar="BITFLEET_EXPORT_CACHE",
        help="Cache folder for exports. It may be deleted.",
    ),
]
JsonOption = Annotated[bool, typer.Option("--json", help="Print one JSON object instead of a table.")]

_FLOATS: Final = {
    "largest_difference": "{:g}",
    "accuracy": "{:.2%}",
    "agreement": "{:.1%} get the exact file's class",
    "feature_error": "{:.1%}",
    "border_share": "{:.1%} of the first layer's outputs",
    "border_shift": "{:.2g} deviations",
}


def show(facts: dict[str, Any], *, as_json: bool, rated: Accuracy | None = None) -> None:
    """Print facts as JSON, or as a table that omits None values. The accuracy in `rated` comes last."""
    if as_json:
        typer.echo(json.dumps(facts | ({"classes": asdict(rated)["classes"]} if rated else {}), indent=1))
        return
    table = Table("", "")
    for name, value in facts.items():
        if value is not None:
            text = _FLOATS[name].format(value) if name in _FLOATS and isinstance(value, float) else str(value)
            table.add_row(name.replace("_", " "), text)
    console().print(table)
    if rated:
        say(str(rated))
        console().print(class_table(rated.classes))


def pictures_for(source: Path | None, network: Architecture, names: tuple[str, ...] = ()) -> Pictures:
    """Load the pictures for a check, with a progress bar. Raises ExportError.

    `names` are the model's class names, from which its spare outputs are detected.
    """
    has_spare = 0 < sum(map(bool, names)) < network.classes
    with progress_bar("reading pictures") as progress:
        return chosen(source, network, progress, names if has_spare else None)


def rate(
    predictions_N: npt.NDArray[np.int64], labels_N: npt.NDArray[np.int64] | None, names: tuple[str, ...]
) -> Accuracy | None:
    """Compute the accuracy if there are labels. Unnamed classes are shown by their index."""
    if labels_N is None:
        return None
    pairs = Counter(zip(labels_N.tolist(), predictions_N.tolist(), strict=True))
    called = {at: name or str(at) for at, name in enumerate(names)}
    return Accuracy.of(
        {(called.get(one, str(one)), called.get(other, str(other))): n for (one, other), n in pairs.items()}
    )


@contextmanager
def about(path: Path) -> Iterator[None]:
    """Add the file's name to errors about its content."""
    try:
        yield
    except (ExportError, ProtocolError) as error:
        raise ExportError(f"{path}: {error}") from error


def is_onnx_name(path: Path) -> bool:
    return path.suffix.lower() in ONNX.endings


def model_file_in(out: Path, name: str) -> Path:
    """`out` is the model's file, or a folder in which it gets this name."""
    return out if is_onnx_name(out) else out / name


def check_model_or_folder(out: Path) -> None:
    """For an `--out` that names either one ONNX file or a folder. Raises OutputError."""
    if not out.is_dir():
        check_ending(out, ONNX)
    if not is_onnx_name(out):
        check_output_folder("--out", out)


def save(path: Path, data: bytes, form: Format | None = None) -> None:
    """Write an output, creating its folder if needed."""
    make_parent_folder(path)
    write_output(path, data, form, notify=say_note)


# --- `--target` ---


def _known_target(target: str) -> str:
    if target.lower() not in TARGETS:
        raise typer.BadParameter(f"{target!r}: expected one of {', '.join(TARGETS)}")
    return target.lower()


TargetOption = Annotated[
    str | None,
    typer.Option(
        "--target",
        parser=_known_target,
        metavar="NAME",
        help=f"Write files for an accelerator or another runtime: {', '.join(TARGETS)}.",
    ),
]


def write_for(target: str, model: bytes, path: Path, pictures: Path | None) -> dict[str, Any]:
    """Write a model for a target to `path`, with its other files next to it. Return the facts to show."""
    from bitfleet.export.targets import files_for  # noqa: PLC0415 (the aggregator's commands start without ONNX)

    with progress_bar(f"checking for {target}") as progress:
        files, report = files_for(target, model, path, pictures, progress)
    make_parent_folder(path)
    write_outputs(files, notify=say_note)
    return asdict(report)
