"""`bitfleet evaluate`: test a model on labelled pictures."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated, Final

import typer

from bitfleet.commands.with_model import agent_state
from bitfleet.common.files.formats import CSV, HTML, ONNX
from bitfleet.common.files.outputs import LEARNED, check_output, write_table
from bitfleet.common.number_formats import percent
from bitfleet.common.status_line import status_line
from bitfleet.common.terminal import Table, console, say, say_note
from bitfleet.common.text import EXCEL_HELP, EXCEL_WITHOUT_TABLE
from bitfleet.errors import Error
from bitfleet.evaluation import LEAST_KEPT, Evaluation, Threshold
from bitfleet.installed import device
from bitfleet.model import Model, load
from bitfleet.protocol.classifier.class_names import listed
from bitfleet.protocol.classifier.gain import with_range
from bitfleet.protocol.text import printable

MATRIX_CLASSES: Final = 10
"""A larger confusion matrix does not fit a terminal."""
MISTAKES_SHOWN: Final = 10


def evaluate(
    pictures: Annotated[Path, typer.Argument(help="Labelled pictures. If they have a test split, only that is used.")],
    *,
    model: Annotated[
        Path | None, typer.Option(help="An ONNX file of bitfleet.", show_default=f"{LEARNED}, or the agent's")
    ] = None,
    csv: Annotated[Path | None, typer.Option(help="Write the prediction for each picture to this file.")] = None,
    excel: Annotated[bool, typer.Option("--excel", help=EXCEL_HELP)] = False,
    report: Annotated[Path | None, typer.Option(help="Write a report with pictures to this HTML file.")] = None,
    wanted_precision: Annotated[
        float | None,
        typer.Option(help="Find the confidence from which this share of each class's predictions is correct."),
    ] = None,
    out: Annotated[Path | None, typer.Option(help="Write the model with those thresholds to this file.")] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Compare a model's predictions with the classes of pictures that it has not learned from.

    Prints the accuracy with its range, precision and recall by class, the confusion matrix, and wrong pictures.

    Examples:
        bitfleet evaluate ~/pictures/test

        bitfleet evaluate ~/pictures --model small.onnx --csv predictions.csv --report report.html

        bitfleet evaluate ~/pictures/test --wanted-precision 0.95 --out strict.onnx
    """
    if excel and not csv:
        raise Error(EXCEL_WITHOUT_TABLE)
    check_output("--csv", csv, CSV)
    check_output("--report", report, HTML)
    _check_threshold_options(wanted_precision, out)
    chosen = _model(model)
    if wanted_precision and chosen.thresholds:
        say("evaluated without its present thresholds", label="model", stderr=True)
        chosen = chosen.with_thresholds({})
    with status_line(console(stderr=True), "looking at the pictures") as progress:
        found = chosen.evaluate(pictures, progress=progress)
    for note in found.notes:
        say(note, label="warning", style="yellow", stderr=True)
    if found.learned:
        say("training pictures are included: expected only new ones", label="warning", style="yellow", stderr=True)
    if csv:
        write_table(csv, found.as_csv(), say_note, excel=excel)
    if report:
        chosen.report(report, found)
    thresholds = found.thresholds(wanted_precision) if wanted_precision else ()
    _warn_of_missing(thresholds)
    if out:
        _write_with(thresholds, chosen, out)
    if as_json:
        of_thresholds = {"thresholds": [each.as_dict() for each in thresholds]} if thresholds else {}
        print(json.dumps(found.as_dict() | of_thresholds))
        return
    for table in _tables(found):
        console().print(table)
        console().print()
    if thresholds:
        _print_thresholds(thresholds, out)
    if report:
        say(str(report), label="report")
    say(str(found), label="result without thresholds" if thresholds else "result")


def _model(file: Path | None) -> Model:
    if file is None and not LEARNED.is_file():
        state = agent_state()
        say(f"the agent's, in {state}", label="model", stderr=True)
        return device(state)
    say(str(file or LEARNED), label="model", stderr=True)
    return load(file or LEARNED)


def _tables(found: Evaluation) -> list[Table]:
    tables = [_classes(found)]
    if len(found.classes) <= MATRIX_CLASSES:
        tables.append(_matrix(found))
    if found.mistakes:
        tables.append(_mistakes(found))
    return tables


def _classes(found: Evaluation) -> Table:
    table = Table("class", "pictures", "correct", "precision", "recall")
    for each in found.by_class:
        table.add_row(each.name, f"{each.pictures:,}", f"{each.right:,}", percent(each.precision), percent(each.recall))
    return table


def _matrix(found: Evaluation) -> Table:
    answers = found.confusion[found.classes[0]]
    table = Table("class, taken for", *map(printable, answers))
    for name, row in found.confusion.items():
        table.add_row(name, *(f"{count:,}" for count in row.values()))
    return table


def _mistakes(found: Evaluation) -> Table:
    table = Table("wrong picture", "class", "taken for", "confidence")
    for each in found.mistakes[:MISTAKES_SHOWN]:
        table.add_row(each.picture, each.label, each.answer, f"{each.confidence:.1%}")
    if (more := len(found.mistakes) - MISTAKES_SHOWN) > 0:
        table.add_row(f"and {more:,} more, which --csv lists", "", "", "")
    return table


# --- thresholds ---


def _check_threshold_options(wanted_precision: float | None, out: Path | None) -> None:
    if wanted_precision is not None and not 0 < wanted_precision <= 1:
        raise Error(f"--wanted-precision {wanted_precision:g}: expected above 0 and at most 1, such as 0.95")
    if out and wanted_precision is None:
        raise Error("--out writes the model with thresholds: add --wanted-precision")
    check_output("--out", out, ONNX)


def _least_confidences(thresholds: Sequence[Threshold]) -> dict[str, float]:
    return {each.name: each.confidence for each in thresholds if each.confidence}


def _write_with(thresholds: Sequence[Threshold], model: Model, out: Path) -> None:
    if all(each.confidence is None for each in thresholds):
        raise Error(f"{out} is not written, as no threshold was found: add test pictures, or ask for less precision")
    model.with_thresholds(_least_confidences(thresholds)).export(out)


def _warn_of_missing(thresholds: Sequence[Threshold]) -> None:
    if names := [each.name for each in thresholds if each.confidence is None]:
        why = f"no confidence reaches that precision on {LEAST_KEPT} or more pictures"
        say(f"no threshold for {listed(names)}: {why}", label="warning", style="yellow", stderr=True)


def _print_thresholds(thresholds: Sequence[Threshold], out: Path | None) -> None:
    table = Table("class", "threshold", "predictions kept", "precision")
    for each in thresholds:
        if each.precision is None or each.range is None:
            table.add_row(each.name, "not found", "", "")
        else:
            threshold = f"{each.confidence:g}" if each.confidence else "not needed"
            kept = f"{each.kept:,} of {each.predicted:,} ({each.kept / each.predicted:.0%})"
            table.add_row(each.name, threshold, kept, with_range(each.precision, each.range))
    console().print(table)
    console().print()
    if any(each.confidence is not None for each in thresholds):
        by_class = _least_confidences(thresholds)
        pairs = (f"{json.dumps(name, ensure_ascii=False)} = {least:g}" for name, least in by_class.items())
        print(f"for [job] in a fleet's settings:\nthresholds = {{ {', '.join(pairs)} }}\n")
    if out:
        say(str(out), label="written")
