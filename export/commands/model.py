"""`bitfleet model build`, `nested` and `slice`: write ONNX files, signed bundles and nested files."""

import hashlib
from pathlib import Path
from typing import Annotated, Any

import typer

from bitfleet.common.files.formats import NESTED, ONNX
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import progress_bar, say, say_note
from bitfleet.common.text_files import text_of
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.batch import Cache, ExportJob, export_all
from bitfleet.export.bundle import MODEL_FILE, write_bundle
from bitfleet.export.card_facts import SYNTHETIC
from bitfleet.export.check import Export, Report, spare_outputs
from bitfleet.export.commands.console import (
    CacheOption,
    CalibrateOption,
    ClassNamesOption,
    JsonOption,
    PicturesOption,
    TargetOption,
    WeightsOption,
    about,
    check_model_or_folder,
    is_onnx_name,
    pictures_for,
    rate,
    save,
    show,
    write_for,
)
from bitfleet.export.commands.weights import calibration_pictures, tensors_for
from bitfleet.export.errors import ExportError
from bitfleet.export.nested import write_nested
from bitfleet.export.pictures import Pictures, names_of_folders
from bitfleet.export.weights import Weights, load_weights
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.nested import Nested, require_nestable
from bitfleet.protocol.model.precision import Precision, join, parse_several
from bitfleet.protocol.model.rungs import typed_precision
from bitfleet.protocol.operators.mending import mended
from bitfleet.protocol.wire.signing import SigningKey


def export_models(
    *,
    weights: WeightsOption,
    out: Annotated[
        Path, typer.Option("--out", help="A file that ends in .onnx, or a folder for model, manifest and signature.")
    ],
    precision: Annotated[
        str | None,
        typer.Option(
            "--precision",
            help="fp32, or W1 to W8 with A1, A2, A3, A4 or A8. Comma-separate several. Default: the file's first.",
        ),
    ] = None,
    pictures: PicturesOption = None,
    names: ClassNamesOption = None,
    calibration: CalibrateOption = None,
    key: Annotated[
        Path | None, typer.Option("--key", help="Ed25519 private key, 32 bytes, that signs the manifest of a folder.")
    ] = None,
    accelerator: TargetOption = None,
    cache: CacheOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write a model, after checking it against the integer reference on every picture.

    For example:

        bitfleet model build --weights weights.bf --out model.onnx

        bitfleet model build --weights weights.bf --precision W4A8 --pictures test.npz --out w4.onnx

        bitfleet model build --weights weights.bf --class-names cat,dog,bird --out named.onnx

        bitfleet model build --weights weights.bf --precision W8A8,W4A8,W1A8 --out models/

        bitfleet model build --weights weights.bf --out bundle/ --key aggregator.key

        bitfleet model build --weights adopted.bf --precision W8A8 --calibrate photos/ --out w8.onnx

        bitfleet model build --weights weights.bf --precision W8A8 --target tensorrt --out jetson.onnx

    For the model of a pretrained fleet, use 'bitfleet export --rung' instead.

    Several precisions are exported in parallel, each to a file named after it, or to a bundle with --key.

    Exporting a precision that was not trained uses post-training quantization, which is less accurate than training at
    that precision. Changing the activation bits requires --calibrate, which sets the activation steps and normalisation
    statistics from pictures.
    """
    loaded = load_weights(weights)
    _warn_of_fleet_weights(loaded)
    named = [loaded.precision] if precision is None else [typed_precision(name) for name in precision.split(",")]
    targets = list(dict.fromkeys(named))
    several = len(targets) > 1
    if accelerator and (several or key or not is_onnx_name(out)):
        raise ExportError("--target writes one unsigned model: expected one precision, --out NAME.onnx, and no --key")
    signing_key = _signing_key(out, key, targets)
    classes = names_of_classes(names, pictures, loaded.architecture)
    shown = pictures_for(pictures, loaded.architecture, classes or ())
    calibrating = calibration_pictures(calibration, loaded.architecture)
    jobs = [job_of(loaded, target, shown, calibrating, classes, real=pictures is not None) for target in targets]
    with progress_bar("exporting") as progress:
        outcomes = export_all(jobs, cache=None if cache is None else Cache(cache), progress=progress)
    made = {target: each for target, each in zip(targets, outcomes, strict=True) if isinstance(each, Export)}
    failed = {target: each for target, each in zip(targets, outcomes, strict=True) if isinstance(each, ExportError)}
    if accelerator and made:
        show(write_for(accelerator, made[targets[0]].model, out, pictures), as_json=as_json)
        return
    files = {
        target: _file_facts(_write(out, target, each, signing_key, several=several), each.model)
        | {"precision": str(target)}
        for target, each in made.items()
    }
    common = {
        "weights_trained_at": join(loaded.precisions),
        "calibrated_on": None if calibration is None else str(calibration),
        "pictures": shown.source,
    }
    if several:
        models = [files[target] | check_facts(each.report, each.accuracy) for target, each in made.items()]
        wrong = [{"precision": str(target), "error": str(error)} for target, error in failed.items()]
        listed = {"models": models, "failed": wrong} if as_json else _model_lines(models)
        show(common | listed, as_json=as_json)
    elif made:
        ((target, only),) = made.items()
        rated = rate(only.report.predictions_N, shown.labels_N, classes or ())
        show(files[target] | common | check_facts(only.report, only.accuracy), as_json=as_json, rated=rated)
    if failed:
        raise ExportError("; ".join(map(str, failed.values())))


def _warn_of_fleet_weights(weights: Weights) -> None:
    """Only a pretrained fleet's classifier has spare outputs beside those in use."""
    outputs = weights.architecture.classes
    classes = outputs - len(spare_outputs(weights.architecture, weights.tensors))
    if 0 < classes < outputs:
        text = (
            f"these are a pretrained fleet's weights. A file built from them has {outputs:,} outputs for {classes:,}"
            " classes, and lacks the fleet's class names and its test for 'unknown'. For the fleet's own model, use"
            f" '{spell('export --precision NAME')}' or '{spell('export --rung NAME')}'"
        )
        say(text, label="warning", style="yellow", stderr=True)


def _signing_key(out: Path, key: Path | None, targets: list[Precision]) -> SigningKey | None:
    """The key that signs manifests; None if no bundle is written."""
    is_file = is_onnx_name(out)
    several = len(targets) > 1
    if several and is_file:
        raise ExportError(f"--out {out} is one file for {join(targets)}: expected a folder")
    check_model_or_folder(out)
    if not several and not is_file and key is None:
        raise ExportError(
            f"--out {out} is a folder and its manifest is signed: give --key, or a name that ends in .onnx"
        )
    return None if key is None or is_file else SigningKey(key.read_bytes())


def names_of_classes(given: str | None, pictures: Path | None, network: Architecture) -> tuple[str, ...] | None:
    """Return the class names given by the user, or else the folder names if there is one for every class."""
    if given is not None:
        named = given.split(",") if "," in given else text_of(Path(given).read_bytes()).splitlines()
        return tuple(name.strip() for name in named if name.strip())
    return None if pictures is None else names_of_folders(pictures, network.classes)


def job_of(
    weights: Weights,
    target: Precision,
    shown: Pictures,
    calibration: UInt8 | None,
    classes: tuple[str, ...] | None,
    *,
    real: bool,
) -> ExportJob:
    """Build the export job for one precision. `real` is true if `shown` are the user's pictures."""
    tensors = tensors_for(weights, target, calibration)
    moments = "calibrated"
    if calibration is None:
        moments = str(weights.lender(target)) if weights.has_steps(target) else SYNTHETIC
    metadata = {"moments": moments, "checked_on": "real" if real else "synthetic"}
    return ExportJob(weights.architecture, target, tensors, shown.pictures_NCHW, shown.labels_N, metadata, classes)


def _write(out: Path, target: Precision, made: Export, key: SigningKey | None, *, several: bool) -> Path:
    """Write the export; returns the path of the model file."""
    if key is not None:
        folder = out / str(target) if several else out
        write_bundle(folder, made, key.sign, say_note)
        return folder / MODEL_FILE
    file = out / f"{target}.onnx" if several else out
    save(file, made.model)
    return file


def _file_facts(file: Path, data: bytes) -> dict[str, Any]:
    return {"file": str(file), "bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}


def check_facts(report: Report, accuracy: float | None) -> dict[str, Any]:
    return {
        "pictures_checked": report.pictures,
        "bit_equal": report.bit_equal,
        "largest_difference": report.largest_difference,
        "accuracy": accuracy,
    }


def _right(accuracy: float | None) -> str:
    return "" if accuracy is None else f", {accuracy:.2%} accuracy"


def _model_lines(models: list[dict[str, Any]]) -> dict[str, str]:
    return {
        each["precision"]: f"{each['file']}: {each['bytes']:,} bytes"
        + (", bit-equal" if each["bit_equal"] else f", logits within {each['largest_difference']:g}")
        + _right(each["accuracy"])
        for each in models
    }


def nested(
    *,
    weights: WeightsOption,
    out: Annotated[Path, typer.Option("--out", help="The nested file to write.")],
    precisions: Annotated[
        str | None,
        typer.Option("--precisions", help="Precisions to include, such as W8A8+W4A8+W2A8. Default: the trained ones."),
    ] = None,
    pictures: PicturesOption = None,
    names: ClassNamesOption = None,
    as_json: JsonOption = False,
) -> None:
    """Write one file that holds a model at several precisions.

    For example:

        bitfleet model nested --weights weights.bf --precisions W8A8+W4A8+W2A8+W1A8 --out model.bfn

    Each precision is checked against the integer reference. 'bitfleet model slice' extracts one as an ONNX file, and
    devices run them directly: 'bitfleet classify --model model.bfn --precision W4A8'.
    """
    loaded = load_weights(weights)
    served = parse_several(precisions) if precisions else loaded.precisions
    require_nestable(loaded.architecture, served)
    shown = pictures_for(pictures, loaded.architecture)
    classes = names_of_classes(names, pictures, loaded.architecture)
    made = {each: job_of(loaded, each, shown, None, classes, real=pictures is not None).make() for each in served}
    data = write_nested(loaded.architecture, loaded.at, {precision: export.model for precision, export in made.items()})
    save(out, data, NESTED)
    facts = _file_facts(out, data) | {"architecture": loaded.architecture.spec, "pictures": shown.source}
    facts["pictures_checked"] = len(shown.pictures_NCHW)
    cuts = {
        str(precision): {"onnx_bytes": len(each.model), "bit_equal": each.report.bit_equal, "accuracy": each.accuracy}
        for precision, each in made.items()
    }
    lines = {str(p): f"{len(each.model):,} bytes as ONNX, bit-equal{_right(each.accuracy)}" for p, each in made.items()}
    show(facts | ({"precisions": cuts} if as_json else lines), as_json=as_json)


def cut(
    path: Annotated[Path, typer.Argument(metavar="NESTED", help=f"A file that '{spell('nested')}' wrote.")],
    *,
    precision: Annotated[str, typer.Option("--precision", help="The precision to extract.")],
    out: Annotated[Path, typer.Option("--out", help="The ONNX file to write.")],
    as_json: JsonOption = False,
) -> None:
    """Extract the ONNX model of one precision from a nested file, identical to the one that was exported.

    For example:

        bitfleet model slice model.bfn --precision W4A8 --out w4.onnx
    """
    with about(path):
        nested_file = Nested.parse(path.read_bytes())
        wanted = typed_precision(precision)
        model = mended(nested_file.cut(wanted))
    save(out, model, ONNX)
    facts = _file_facts(out, model) | {"architecture": nested_file.architecture.spec, "precision": str(wanted)}
    show(facts | {"file_serves": join(nested_file.rests)}, as_json=as_json)
