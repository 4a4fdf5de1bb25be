"""`bitfleet model inspect`, `diff`, `check` and `card`: the commands that read exported models."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any, Final

import numpy as np
import typer
from rich.text import Text

from bitfleet.common.files.formats import MARKDOWN
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import Table, console, progress_bar, say, say_note
from bitfleet.export.bundle import MODEL_FILE, read_bundle
from bitfleet.export.card import card
from bitfleet.export.card_facts import from_index
from bitfleet.export.check import check as check_model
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
from bitfleet.export.commands.weights import calibration_pictures, tensors_for
from bitfleet.export.compare import Comparison, compare, require_alike
from bitfleet.export.describe import Description, describe, identify, read_class_names
from bitfleet.export.errors import ExportError
from bitfleet.export.prediction import Figure, Measurement, Prediction, predict, read_measured
from bitfleet.export.weights import load_weights
from bitfleet.export.writer import parse, read_metadata
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import regions, site
from bitfleet.protocol.classifier.confidence import CENTRES, factor_of
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.last_layer import last_layer_steps, last_layer_tensors, read_last_layer
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.operators.mending import made_valid
from bitfleet.protocol.operators.provenance import has_changed_graph
from bitfleet.protocol.wire.signing import VerifyKey

FLIPS_SHOWN: Final = 10


def inspect_model(
    path: ModelArgument,
    *,
    measured: Annotated[
        Path | None,
        typer.Option("--measured", help=f"The output of '{spell('measure --json')}' on the target device."),
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Show a model's layers with bits, bytes and operations, its cost per picture, and the metadata in the file.

    For example:

        bitfleet model inspect model.onnx --json | jq .file_bytes

        bitfleet model inspect w4.onnx --measured monday.json

    With --measured, time and energy are those of the same network and precision in that file, or predicted from the
    most similar one. So is the time to read a picture. Without it, only --json has an energy, which is modelled for a
    custom chip.
    """
    data, architecture, precision = read_model(path)
    with about(path):
        description = describe(data, may_be_changed=True)
    if has_changed_graph(data):
        say_note("another program has changed this file; the figures are those of the layers that bitfleet wrote")
    found = predict(architecture, precision, _measured(measured))
    if measured is not None and found.latency_ms is None:
        raise ExportError(f"{measured}: no measurement is comparable with {architecture.spec} at {precision}")
    if as_json:
        typer.echo(json.dumps(asdict(description) | asdict(found), indent=1))
        return
    console().print(_layer_table(description))
    _print_costs(found, is_measured=measured is not None)
    say(f"the file has {description.file_bytes:,} bytes and this metadata:")
    show({name: _abridged(name, value) for name, value in description.metadata.items()}, as_json=False)


def read_model(path: Path) -> tuple[bytes, Architecture, Precision]:
    """Read an exported file or a bundle's model, without checking the signature. Raises ExportError."""
    with about(path):
        data = (path / MODEL_FILE if path.is_dir() else path).read_bytes()
        architecture, precision, _ = identify(parse(data))
    return data, architecture, precision


def _measured(path: Path | None) -> tuple[Measurement, ...]:
    if path is None:
        return ()
    with about(path):
        return read_measured(path.read_bytes())


def _layer_table(description: Description) -> Table:
    table = Table("layer", "weight", "weight bits", "stored bits", "bytes", "M mult-adds", "M BOPs", "kind")
    for row in description.rows:
        shape = "×".join(map(str, row.weight_shape or ()))
        bits = (str(row.weight_bits or ""), str(row.activation_bits or ""))
        stored = f"{row.stored_bytes:,}" if row.stored_bytes else ""
        table.add_row(row.name, shape, *bits, stored, _millions(row.multiply_adds), _millions(row.bops), row.kind)
    total = sum(row.stored_bytes for row in description.rows)
    sums = (f"{total:,}", _millions(description.multiply_adds), _millions(description.bops))
    table.add_row(*(Text(cell, "bold") for cell in ("all", "", "", "", *sums, "")))
    return table


def _print_costs(found: Prediction, *, is_measured: bool) -> None:
    say(f"the network takes: latency {_figure_text(found.latency_ms, 'ms')}")
    say(f"                   energy {_figure_text(found.energy_mj, 'mJ', 'a meter' if is_measured else '--measured')}")
    if is_measured:
        say(f"reading a picture: {_figure_text(found.reading_ms, 'ms', repr(spell('measure --data')))}")
    if found.latency_ms and found.reading_ms:
        say(f"a whole picture:   {found.latency_ms.value + found.reading_ms.value:.3g} ms")


def _figure_text(figure: Figure | None, unit: str, needs: str = "--measured") -> str:
    if figure is None or figure.source is Source.MODELLED:  # a custom chip says nothing about a board
        return f"unknown without {needs}"
    return f"{figure.value:.3g} {unit}, {figure.source} ({figure.basis})"


def _abridged(name: str, value: str) -> str:
    return f"{len(value):,} characters of data; --json prints them" if name in {CENTRES, regions.REGIONS_KEY} else value


def _millions(count: int) -> str:
    return f"{count / 1e6:,.2f}" if count else ""


def compare_models(
    first: ModelArgument, second: ModelArgument, *, pictures: PicturesOption = None, as_json: JsonOption = False
) -> None:
    """Compare two exports: how often they agree, which pictures change class, and their size and cost.

    For example:

        bitfleet model diff fp32.onnx w4.onnx --pictures test.npz

        bitfleet model diff monday.onnx friday.onnx --pictures pictures/ --json | jq .flips
    """
    one = read_model(first)
    other = read_model(second)
    require_alike(one[1], other[1])
    names = read_class_names(read_metadata(parse(one[0])))
    shown = pictures_for(pictures, one[1], names)
    found = compare(one[0], other[0], shown.pictures_NCHW, shown.labels_N)
    facts: dict[str, Any] = {
        "first": _model_summary(first, one),
        "second": _model_summary(second, other),
        "pictures": shown.source,
    }
    show(facts | (_comparison_json(found) if as_json else _comparison_text(found)), as_json=as_json)


def _model_summary(path: Path, model: tuple[bytes, Architecture, Precision]) -> str:
    data, architecture, precision = model
    return f"{path}: {precision}, {len(data):,} bytes, {architecture.spec}"


def _comparison_json(found: Comparison) -> dict[str, Any]:
    return {
        "pictures_shown": found.pictures,
        "agreement": found.agreement,
        "flips": [asdict(flip) for flip in found.flips],
        "repaired": found.repaired,
        "broken": found.broken,
        "largest_difference": found.largest_difference,
        "first_accuracy": found.first_accuracy,
        "second_accuracy": found.second_accuracy,
        "first_cpu_ms": found.speed.first_ms,
        "second_cpu_ms": found.speed.second_ms,
        "speed_up": found.speed.ratio,
        "speed_up_quartiles": found.speed.quartiles,
    }


def _comparison_text(found: Comparison) -> dict[str, Any]:
    speed, (low, high) = found.speed, found.speed.quartiles
    labelled = found.first_accuracy is not None
    more = f", and {len(found.flips) - FLIPS_SHOWN} more" if len(found.flips) > FLIPS_SHOWN else ""
    flips = "; ".join(f"{flip.picture}: {flip.first} → {flip.second}" for flip in found.flips[:FLIPS_SHOWN])
    accuracies = (found.first_accuracy, found.second_accuracy)
    return {
        "agreement": f"{found.agreement:.2%} of {found.pictures:,} pictures",
        "accuracy": " → ".join(f"{value:.2%}" for value in accuracies if value is not None) if labelled else None,
        "repaired": found.repaired if labelled else None,
        "broken": found.broken if labelled else None,
        "flips": f"{flips}{more}" if flips else "none",
        "largest_difference": found.largest_difference,
        "CPU time": f"{speed.first_ms:.3g} → {speed.second_ms:.3g} ms per picture, one thread",
        "speed": f"the second is {speed.ratio:.2f}× as fast (quartiles {low:.2f} to {high:.2f})",
    }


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
    data = _read_signed_model(path, public_key)
    with about(path):
        architecture, precision, metadata = identify(parse(data))
        names = read_class_names(metadata)
    if owner := metadata.get(site.DEVICE_KEY):
        advice = f"compare its SHA-256 with '{spell('device installations')}'"
        raise ExportError(f"{path} has the own classifier of device {owner}, which no weights file holds: {advice}")
    loaded = load_weights(weights)
    solved = names if "backbone" in metadata else None
    network = networks.variant(loaded.architecture, classes=architecture.classes) if solved else loaded.architecture
    if network.spec != architecture.spec or len(solved or ()) > loaded.architecture.classes:
        raise ExportError(f"{weights} is for {loaded.architecture.spec}: {path} expects {architecture.spec}")
    shown = pictures_for(pictures, architecture, names)
    tensors = tensors_for(loaded, precision, calibration_pictures(calibration, loaded.architecture))
    if solved:
        tensors = _as_a_fleet_exports(tensors, architecture, precision, solved, factor_of(metadata))
    with progress_bar("checking pictures") as progress:
        report = check_model(data, architecture, precision, tensors, shown.pictures_NCHW, progress)
    if made_valid(data) != data:
        say_note(
            f"an earlier release wrote this file, and other programs may reject it: '{spell('export FILE')}' mends it"
        )
    facts = {"file": str(path), "precision": str(precision), "pictures": shown.source}
    facts |= check_facts(report, None if shown.labels_N is None else report.accuracy(shown.labels_N))
    show(facts, as_json=as_json, rated=rate(report.predictions_N, shown.labels_N, names))


def _as_a_fleet_exports(
    tensors: Tensors, network: Architecture, precision: Precision, names: Sequence[str], factor: float
) -> Tensors:
    """A pretrained fleet's file has only the outputs that name a class, and its confidence is calibrated."""
    labels_K = np.flatnonzero([bool(name) for name in names])
    tensors = tensors | last_layer_tensors(network, labels_K, factor * read_last_layer(network, tensors)[labels_K])
    return tensors | last_layer_steps(network, precision, tensors)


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


def _read_signed_model(path: Path, public_key: str | None) -> bytes:
    if not path.is_dir():
        return path.read_bytes()
    if public_key is None:
        raise ExportError(f"{path} is a bundle: give --public-key, the key that must have signed it")
    try:
        raw = bytes.fromhex(public_key)
    except ValueError as error:
        raise ExportError(f"--public-key {public_key!r}: expected 64 hex digits") from error
    return read_bundle(path, VerifyKey(raw).verify).model
