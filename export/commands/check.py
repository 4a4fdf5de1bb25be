"""`bitfleet model check` and `bitfleet model card`."""

from pathlib import Path
from typing import Annotated

import typer

from bitfleet.common.files.formats import MARKDOWN
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import progress_bar, say_note
from bitfleet.export.bundle import MODEL_FILE, read_bundle
from bitfleet.export.card import card
from bitfleet.export.card_facts import from_index
from bitfleet.export.check import check as check_model
from bitfleet.export.commands.calibrate import calibration_pictures, tensors_for
from bitfleet.export.commands.console import (
    CalibrateOption,
    JsonOption,
    ModelArgument,
    PicturesOption,
    WeightsOption,
    about,
    pictures_for,
    rate,
    save,
    show,
)
from bitfleet.export.commands.model import check_facts
from bitfleet.export.describe import identify
from bitfleet.export.errors import ExportError
from bitfleet.export.usage import read_class_names
from bitfleet.export.weights import load_weights
from bitfleet.export.writer import parse
from bitfleet.protocol.operators.mending import made_valid
from bitfleet.protocol.wire.signing import VerifyKey


def check(
    path: ModelArgument,
    *,
    weights: WeightsOption,
    pictures: PicturesOption = None,
    calibration: CalibrateOption = None,
    public_key: Annotated[
        str | None,
        typer.Option("--public-key", help="Public key that must have signed the bundle: Ed25519, 64 hex digits."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Check that an exported model computes the same as its weights. Integer models must agree in every bit.

    For example:

        bitfleet model check model.onnx --weights weights.bf

        bitfleet model check bundle/ --weights weights.bf --public-key 3b6a…29 --pictures test.npz
    """
    data = _read_model(path, public_key)
    with about(path):
        architecture, precision, metadata = identify(parse(data))
        names = read_class_names(metadata)
    loaded = load_weights(weights)
    if loaded.architecture.spec != architecture.spec:
        raise ExportError(f"{weights} is for {loaded.architecture.spec}: {path} expects {architecture.spec}")
    shown = pictures_for(pictures, loaded.architecture, names)
    tensors = tensors_for(loaded, precision, calibration_pictures(calibration, loaded.architecture))
    with progress_bar("checking pictures") as progress:
        report = check_model(data, architecture, precision, tensors, shown.pictures_NCHW, progress)
    if made_valid(data) != data:
        say_note(
            f"an earlier release wrote this file, and other programs may reject it: '{spell('export FILE')}' mends it"
        )
    facts = {"file": str(path), "precision": str(precision), "pictures": shown.source}
    facts |= check_facts(report, None if shown.labels_N is None else report.accuracy(shown.labels_N))
    show(facts, as_json=as_json, rated=rate(report.predictions_N, shown.labels_N, names))


def write_card(
    path: ModelArgument,
    *,
    out: Annotated[Path | None, typer.Option("--out", help="The Markdown file to write; printed if not given.")] = None,
) -> None:
    """Write a model card in Markdown: network, checks, accuracy by class, and requirements.

    For example:

        bitfleet model card model.onnx --out MODEL.md
    """
    with about(path):
        model = (path / MODEL_FILE if path.is_dir() else path).read_bytes()
        text = card(model, from_index(path.parent, model))
    if out is None:
        typer.echo(text, nl=False)
        return
    save(out, text.encode(), MARKDOWN)


def _read_model(path: Path, public_key: str | None) -> bytes:
    if not path.is_dir():
        return path.read_bytes()
    if public_key is None:
        raise ExportError(f"{path} is a bundle: give --public-key, the key that must have signed it")
    try:
        raw = bytes.fromhex(public_key)
    except ValueError as error:
        raise ExportError(f"--public-key {public_key!r}: expected 64 hex digits") from error
    return read_bundle(path, VerifyKey(raw).verify).model
