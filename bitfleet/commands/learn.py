"""`bitfleet learn`: make a model from a folder, without a server."""

import json
import os
import shlex
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict
from math import ceil
from pathlib import Path
from shlex import quote
from typing import Annotated, Any, Final

import typer

from bitfleet import learning
from bitfleet.aggregator.jobs.pretrained.own_model import OwnModel
from bitfleet.common.files.formats import HTML, ONNX
from bitfleet.common.files.outputs import LEARNED, check_output, open_output
from bitfleet.common.spelling import NETWORKS, spell
from bitfleet.common.status_line import status_line, warnings_shown
from bitfleet.common.terminal import Table, console, say, say_note
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import LabelledPictures
from bitfleet.edge.storage.folder_lock import locked_folder
from bitfleet.errors import Error, as_error
from bitfleet.export.read_back import exported_facts
from bitfleet.learning.attempt import is_frozen
from bitfleet.learning.rung_costs import PREDICTED
from bitfleet.learning.search import USUAL_MINUTES, SearchCosts, download_mb, networks_to_try
from bitfleet.model import Model, OnProgress, load, path_of
from bitfleet.protocol.classifier.metadata import PREFIX, LearnedFrom, count_pictures, describe_losses, facts_in
from bitfleet.protocol.costs.boards import SHORT_NAMES
from bitfleet.protocol.costs.cost_model import as_range, daily_j
from bitfleet.protocol.operators.mending import mended

SUSPECTS_SHOWN: Final = 10


def learn(
    pictures: Annotated[
        Path, typer.Argument(help="A folder with a subfolder for each class, a label file, or a zip file.")
    ],
    *,
    out: Annotated[Path | None, typer.Option(help="The ONNX file to write.", show_default=str(LEARNED))] = None,
    best: Annotated[
        bool, typer.Option("--best", help="Compare the networks and fine-tune, for the most accurate model.")
    ] = False,
    minutes: Annotated[
        float | None, typer.Option(help="Stop that search after this time.", show_default=f"{USUAL_MINUTES:g}")
    ] = None,
    budget: Annotated[float | None, typer.Option(help="Joules per day, counted as in a fleet.")] = None,
    inferences: Annotated[int, typer.Option(help="Pictures per day that the budget must cover.")] = 1000,
    max_ms: Annotated[float | None, typer.Option(help="Milliseconds that the network may take for a picture.")] = None,
    board: Annotated[
        str | None, typer.Option(help=f"Use predictions for a board instead of timing here: {', '.join(SHORT_NAMES)}.")
    ] = None,
    rung: Annotated[str | None, typer.Option(help="Take any rung, such as W4A4@96, instead of giving a limit.")] = None,
    all_rungs: Annotated[
        bool, typer.Option("--all-rungs", help="Also write the other rungs, and show their accuracy.")
    ] = False,
    report: Annotated[Path | None, typer.Option(help="Write a report to this HTML file.")] = None,
    train: Annotated[bool, typer.Option("--train", help="Also fine-tune the network; takes minutes.")] = False,
    network: Annotated[
        str | None,
        typer.Option(
            help=f"The pretrained network: {NETWORKS}.",
            show_default="resnet18; with a board or a limit, mobilenetv2 is tried too",
        ),
    ] = None,
    start: Annotated[
        Path | None,
        typer.Option(
            help="A model that bitfleet wrote, to continue from; or other weights: a checkpoint, a folder, or a name on"
            " huggingface.co."
        ),
    ] = None,
    flips: Annotated[
        str | None,
        typer.Option(
            "--flips",
            "--turns",
            help="Flipped copies to learn from: auto, none, horizontal, vertical, both or all.",
            show_default="auto; none with dinov2",
        ),
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON.")] = False,
) -> None:
    """Learn to tell your classes apart, and write the model as an ONNX file.

    A rung is a precision and an input size. With a limit, each is measured on this machine, and the most accurate one
    that fits is chosen. The first run downloads the pretrained network.

    Examples:
        bitfleet learn ~/pictures --best

        bitfleet learn ~/pictures --start model.onnx

        bitfleet learn ~/pictures --board pi4 --max-ms 50

        bitfleet learn ~/pictures --all-rungs --report report.html

        bitfleet learn ~/pictures --max-ms 5 --train --out small.onnx
    """
    file = _checked_output(out)
    check_output("--report", report, HTML)
    with as_error():
        own = OwnModel.at(start)
        source = open_source(path_of(pictures), known=own.classes if own else ())
        for line in source.overview():
            say(line, stderr=as_json)
        _require_nothing_lost(file, own, source)
    starts_from_export = start is not None and bool(exported_facts(start))
    model_file = ModelFile(file)
    limits = {"budget": budget, "inferences": inferences, "max_ms": max_ms, "board": board}
    options: dict[str, Any] = {**limits, "network": network, "start": start, "flips": flips}

    def make_model(*, best: bool, **more: Any) -> Model:
        with _reporting() as progress:
            model = learning.learn(pictures, best=best, progress=progress, on_model=model_file.offer, **options, **more)
        if model.is_complete:
            model_file.replace(model)
        elif not model_file.offer(model):
            say(f"{file} is kept: this search had not yet found a better model of these pictures", stderr=as_json)
            model = load(file)
            _print_kept(model, file, as_json=as_json)
            return model
        others = _write_files(model, file, report)
        if as_json:
            _print_json(model, file, others)
            return model
        if best:
            console().print(_table_of_networks(model))
        else:
            _print_rungs(model, inferences)
        _print_result(model, file, others, report, board)
        if best or train or starts_from_export:
            line = _serve_line(file, pictures, has_test_pictures=model.evaluation is not None)
            say(line, label="for a fleet")
        return model

    model = make_model(best=best, minutes=minutes, rung=rung, all_rungs=all_rungs, train=train)
    if not (best or rung or all_rungs or train or as_json or starts_from_export):
        typed = options | {"inferences": budget and inferences, "out": out, "report": report}
        if _offer_search(model, pictures, len(source.pictures), typed):
            make_model(best=True)


@contextmanager
def _reporting() -> Iterator[OnProgress]:
    with warnings_shown(), status_line(console(stderr=True), "looking at the pictures") as progress:
        yield progress


def _offer_search(model: Model, source: Path, pictures: int, options: Mapping[str, object]) -> bool:
    """Return whether a user at a terminal wants the search now. Otherwise print its command, with these options."""
    if is_frozen(model.network):
        return False
    names = networks_to_try(None, options["network"] or options["start"])
    minutes = min(USUAL_MINUTES, ceil(SearchCosts(model, pictures).remaining_s(names, names) / 60))
    cost = f"about {minutes:g} min"
    if megabytes := sum(map(download_mb, names)):
        cost += f", and a download of {megabytes} MB"
    with suppress(typer.Abort):
        if _has_user() and typer.confirm(f"Look for a more accurate model? It takes {cost}."):
            return True
    words = [str(source), "--best"]
    for name, value in options.items():
        if value is not None:
            words += [f"--{name.replace('_', '-')}", str(value)]
    say(f"{spell('learn')} {shlex.join(words)}", label=f"for a better model ({cost}; includes --train)")
    return False


def _has_user() -> bool:
    """A job in the background would be stopped by a question."""
    try:
        return sys.stdout.isatty() and os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False


def _serve_line(file: Path, pictures: Path, *, has_test_pictures: bool) -> str:
    """The fleet needs the pictures too, because a file cannot learn new labels without forgetting its own."""
    words = ["--start", str(file), "--data", str(pictures)]
    if has_test_pictures:
        words += ["--holdout", str(pictures)]
    return f"{spell('serve')} {shlex.join(words)}"


# --- What it prints ---


def _print_kept(model: Model, file: Path, *, as_json: bool) -> None:
    if as_json:
        _print_json(model, file, {})
    else:
        say(str(model.accuracy), label=str(file))


def _print_json(model: Model, file: Path, others: Mapping[str, str]) -> None:
    assert model.accuracy is not None
    facts = {"file": str(file), "precision": model.precision, "pixels": model.pixels, "classes": model.classes}
    results = {"accuracy": asdict(model.accuracy), "evaluation": model.evaluation and model.evaluation.as_dict()}
    lists = {"rungs": list(map(asdict, model.rungs)), "trainings": list(map(asdict, model.trainings))}
    networks = {"network": model.network, "networks": list(map(asdict, model.networks))}
    lists["suspect_labels"] = list(map(asdict, model.suspect_labels))
    print(json.dumps(facts | results | lists | networks | {"others": others}))


def _print_rungs(model: Model, inferences: int) -> None:
    for each in model.networks:
        say(str(each), label="chosen" if each.chosen else "also tried")
    console().print(_table_of_rungs(model, inferences))
    if reading := next((rung.reading for rung in model.rungs if rung.reading), None):
        console().print(_table_of_whole_pictures(model, inferences))
        basis = "is predicted from" if reading.energy_source == PREDICTED else "was timed on"
        say(f"Reading {basis} a few of your files. The first table, and any limit, is for the network alone.")


def _print_result(model: Model, file: Path, others: Mapping[str, str], report: Path | None, board: str | None) -> None:
    assert model.accuracy is not None
    if board:
        say(f"time and energy on {board} are predicted from published figures, not measured", label="note")
    for training in model.trainings:
        say(str(training), label="fine-tuning")
    say(model.turns, label="flips")
    if model.suspect_labels:
        console().print(_table_of_suspects(model))
    if others:
        say(", ".join(others.values()), label="other rungs")
    if report:
        say(str(report), label="report")
    say(f"{model.accuracy}. {model.accuracy.advice}".strip(), label="result")
    option = "" if file == LEARNED else f" --model {quote(str(file))}"
    say(
        f"{len(model.classes):,} classes. Try it: {spell('classify photo.jpg')}{option}",
        label=str(file),
    )


def _table_of_suspects(model: Model) -> Table:
    table = Table("label to check", "class", "looks like")
    for each in model.suspect_labels[:SUSPECTS_SHOWN]:
        table.add_row(each.picture.removeprefix(f"{Path.cwd()}/"), each.label, each.answer)
    if (more := len(model.suspect_labels) - SUSPECTS_SHOWN) > 0:
        table.add_row(f"and {more:,} more, which --report shows", "", "")
    return table


def _table_of_networks(model: Model) -> Table:
    is_predicted = model.networks[0].cost.energy_source == PREDICTED
    table = Table("network", "rung", "validation", "ms, predicted" if is_predicted else "ms", "MB", "")
    for result in model.networks:
        table.add_row(
            result.title,
            result.name,
            "" if result.validation is None else f"{result.validation:.0%}",
            as_range(result.cost.latency_ms, result.cost.up_to),
            f"{result.size_bytes / 1e6:,.1f}",
            "chosen" * result.chosen,
        )
    return table


def _table_of_rungs(model: Model, inferences: int) -> Table:
    sources = {rung.cost.energy_source for rung in model.rungs}
    energy = f"mJ, {' or '.join(sorted(sources))}"
    time = "ms, predicted" if PREDICTED in sources else "ms"
    table = Table("rung", "pixels", "accuracy", "MB", time, energy, "with idle", f"J per {inferences:,}", "")
    for rung in model.rungs:
        cost = rung.cost
        is_chosen = (rung.precision, rung.pixels) == (model.precision, model.pixels)
        figures = cost.latency_ms, cost.energy_mj, cost.total_mj, daily_j(cost.energy_mj, inferences)
        table.add_row(
            str(rung),
            str(rung.pixels),
            rung.accuracy.figure if rung.accuracy else "",
            f"{rung.size_bytes / 1e6:,.1f}",
            *(as_range(each, cost.up_to) for each in figures),
            "chosen" * is_chosen,
        )
    return table


def _table_of_whole_pictures(model: Model, inferences: int) -> Table:
    table = Table("whole picture", "reading, ms", "total, ms", "total, mJ", f"J per {inferences:,}")
    for rung in model.rungs:
        if rung.reading is None:
            continue
        cost = rung.cost
        reading = rung.reading
        table.add_row(
            f"with {rung}",
            f"{reading.latency_ms:,.1f}",
            as_range(cost.latency_ms, cost.up_to, plus=reading.latency_ms),
            as_range(cost.energy_mj, cost.up_to, plus=reading.energy_mj),
            as_range(daily_j(cost.energy_mj, inferences), cost.up_to, plus=daily_j(reading.energy_mj, inferences)),
        )
    return table


# --- The model's file, which is also written during a search ---


def _checked_output(out: Path | None) -> Path:
    """Return the file to write, after checking what would otherwise fail only at the end."""
    file = out or LEARNED
    check_output("--out", file, ONNX)
    if out is None and file.exists() and f"{PREFIX}architecture".encode() not in file.read_bytes():
        raise Error(f"{file} exists, and bitfleet did not write it: choose the file with --out")
    return file


def _require_nothing_lost(file: Path, start: OwnModel | None, source: LabelledPictures) -> None:
    """Do not replace the start with a model that knows less."""
    if start is None or not file.exists() or not file.samefile(start.path):
        return
    if loss := next(describe_losses(start.path, start.facts, source.class_names, len(source.pictures)), ""):
        raise Error(f"{loss}: add its pictures to the folder, or write another file with --out")


def _write_files(model: Model, file: Path, report: Path | None) -> dict[str, str]:
    """Return the files of the other rungs."""
    others = {name: str(file.with_stem(f"{file.stem}-{name}")) for name in model.others}
    for name, other in model.others.items():
        ModelFile(Path(others[name])).replace(other)
    if report:
        model.report(report)
    return others


class ModelFile:
    """Takes a search's best model so far, unless it has a better one of the same pictures from another call."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._folder = path.resolve().parent
        self._written: dict[str, str] | None = None

    def offer(self, model: Model) -> bool:
        """Return whether the model was written."""
        facts = facts_in(model._onnx)  # noqa: SLF001
        with locked_folder(self._folder):  # so that no other search writes between the check and the write
            present = exported_facts(self._path)
            if present != self._written and _is_as_good(LearnedFrom.parse(present), LearnedFrom.parse(facts)):
                return False
            self._write(model)
        return True

    def replace(self, model: Model) -> None:
        with locked_folder(self._folder):
            self._write(model)

    def _write(self, model: Model) -> None:
        onnx = model._onnx  # noqa: SLF001
        present = exported_facts(self._path)
        is_draft = present == self._written
        with as_error(), open_output(self._path, ONNX, notify=say_note, keeps_earlier=not is_draft) as file:
            file.write(mended(onnx))
        self._written = facts_in(onnx)
        for loss in describe_losses(f"the earlier {self._path}", present, model.classes, count_pictures(self._written)):
            say(loss, label="warning", style="yellow", stderr=True)


def _is_as_good(present: LearnedFrom | None, new: LearnedFrom | None) -> bool:
    if present is None or new is None or present.digest != new.digest or present.validation is None:
        return False
    return present.validation >= (new.validation or 0.0)
