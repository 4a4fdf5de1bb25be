"""`bitfleet classify`: classify pictures or the frames of a camera, with the installed model or a file."""

# ruff: noqa: PLC0415 (imports take longer than a picture does, so those that few runs need come late)

import json
import os
import re
import signal
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, replace
from functools import cache, partial
from itertools import filterfalse
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from bitfleet.common.number_formats import percent, plural
from bitfleet.common.spelling import spell
from bitfleet.common.text import EXCEL_HELP, EXCEL_WITHOUT_TABLE
from bitfleet.datasets import DataError
from bitfleet.datasets.class_folders import VIDEOS
from bitfleet.edge.commands.options import ConfigFile, Provider, StateDir, Threads
from bitfleet.edge.inference.answers import Answer, Classifier, NamesOf, Skipped, Summary, Tally
from bitfleet.edge.inference.backend import InUse
from bitfleet.edge.inference.models import Following, Models, from_file, read_models, require_classes
from bitfleet.edge.inference.runtime import NoModel, Runtime, Serving, model_path
from bitfleet.edge.inference.session import UNTESTED
from bitfleet.edge.inference.sources import STANDARD_INPUT, FrameFormat, Source, stored, streamed
from bitfleet.edge.settings.config import AUTO, Config
from bitfleet.edge.settings.finding import find_settings
from bitfleet.edge.storage.files import CAMERA_FOLDER, CAMERA_PICTURES, JOURNAL_FILE, MEMBERSHIP_FILE, MODELS_FOLDER
from bitfleet.edge.storage.permissions import ACCOUNT_FILE, Access, access_to, require_access
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.cores import when_warm
from bitfleet.edge.system.processor_time import ProcessAccount, Timesheet
from bitfleet.protocol.classifier.class_names import is_number, positions
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.model.rungs import typed_precision
from bitfleet.protocol.text import printable
from bitfleet.protocol.wire.spending import Use

if TYPE_CHECKING:
    from bitfleet.edge.commands.classify_outputs import HeatMapFolder, Outputs
    from bitfleet.edge.inference.sorting import Sorter

_Count = Callable[[list[Answer]], None]
INTERRUPTED: Final = 128 + signal.SIGINT
WORTH_AN_ENGINE: Final = 100
"""The CPU classifies fewer pictures than this in the seconds that an accelerator takes to start."""
_MIN_CONFIDENCE: Final = 0.6
"""The camera, too, is unsure below this."""
_NAMED_FILES: Final = 5
"""Of each kind of file that is passed over."""


def infer(
    pictures: Annotated[
        list[Path] | None,
        typer.Argument(help="Picture files, folders or .npz files. With --frames: a pipe, or - for stdin."),
    ] = None,
    frames: Annotated[
        str | None, typer.Option("--frames", help="Raw frames: WIDTHxHEIGHT and rgb24, gray or yuv420p.")
    ] = None,
    model: Annotated[
        Path | None, typer.Option("--model", help="An exported file, .onnx or nested, instead of the installed model.")
    ] = None,
    precision: Annotated[
        str | None, typer.Option("--precision", help="The model to use from a nested file; default: the first.")
    ] = None,
    batch: Annotated[int, typer.Option("--batch", min=1, max=4096, help="Pictures per inference.")] = 1,
    top: Annotated[int, typer.Option("--top", min=1, help="Number of classes to show per picture.")] = 1,
    threads: Threads = None,
    watch: Annotated[bool, typer.Option("--watch", help="Switch to each new model that the agent installs.")] = False,
    config: ConfigFile = None,
    state: StateDir = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON lines, ending with the summary.")] = False,
    provider: Provider = None,
    csv: Annotated[Path | None, typer.Option("--csv", help="Also write a row for each file to this table.")] = None,
    sort: Annotated[
        Path | None,
        typer.Option("--sort", help="Copy the pictures into class folders here, and sort again what was set aside."),
    ] = None,
    link: Annotated[bool, typer.Option("--link", help="With --sort: make hard links instead of copies.")] = False,
    min_confidence: Annotated[
        float | None,
        typer.Option(
            "--min-confidence",
            help="With --sort: set less confident pictures aside.",
            show_default=str(_MIN_CONFIDENCE),
        ),
    ] = None,
    heat_maps: Annotated[
        Path | None, typer.Option("--heat-maps", help="Draw where the model looked in each picture, into this folder.")
    ] = None,
    excel: Annotated[bool, typer.Option("--excel", help=EXCEL_HELP)] = False,
) -> None:
    """Classify pictures, one line each: name, class, confidence and time of the inference.

    A picture that resembles no class is 'unknown'. Works with or without a running agent. Ctrl-C stops and prints the
    summary. Exits with 1 if a picture could not be read. For pictures in class folders, it also reports the accuracy.

    Examples:
        bitfleet classify cat.jpg ~/pictures --top 3

        bitfleet classify /media/card --sort sorted --csv card.csv

        bitfleet classify test.npz --model w4.onnx --batch 32 --json

        bitfleet classify test.npz --model model.bfn --precision W4A8

        rpicam-vid -t 0 --width 640 --height 480 --codec yuv420 -o - | bitfleet classify --frames 640x480:yuv420p -

        ffmpeg -i door.mp4 -f rawvideo -pix_fmt rgb24 - | bitfleet classify --frames 1280x720:rgb24 -
    """
    settings = find_settings(config, state, threads=threads, provider=provider)
    _check_sorting(sort, min_confidence, frames, link=link)
    if excel and not csv:
        raise DataError(EXCEL_WITHOUT_TABLE)
    if heat_maps and watch:
        raise DataError("--heat-maps: needs one model for all pictures; expected it without --watch")
    written = [path for path in (csv, sort, heat_maps) if path]
    wanted = None
    if written:
        from bitfleet.edge.commands.classify_outputs import Wanted, open_outputs

        least = _MIN_CONFIDENCE if min_confidence is None else min_confidence
        wanted = Wanted(csv, sort, heat_maps, link, least, top, excel)
        wanted.check(pictures or [])
    source = _source(pictures or [], frames, written, sort)
    if precision is not None and model is None:
        raise DataError(f"--precision {precision}: chooses from a nested file; expected one with --model")
    precision = precision and str(typed_precision(precision))
    with _models(settings, model, precision, batch, source.total, watch=watch) as models:
        require_classes(models())  # before anything is read
        classifier = Classifier(models, _names_of(settings, installed=model is None), batch, top)
        drawn = None
        if heat_maps:
            drawn = _heat_map_folder(heat_maps, classifier, _file_of(models(), settings, model, precision))
        with (
            open_outputs(wanted, pictures or [], drawn, models().session, _note)
            if wanted
            else nullcontext() as outputs,
            _counting(settings.state_dir, installed=model is None) as count,
        ):
            code = _run(classifier, source, count, outputs, as_json=as_json)
    if code:
        raise typer.Exit(code)


def _check_sorting(sort: Path | None, min_confidence: float | None, frames: str | None, *, link: bool) -> None:
    if sort is None and (link or min_confidence is not None):
        raise DataError("--link and --min-confidence say how to sort: expected them with --sort FOLDER")
    if min_confidence is not None and not 0 <= min_confidence <= 1:
        raise DataError(f"--min-confidence {min_confidence:g}: expected 0 to 1, for example 0.8")
    if sort and frames:
        raise DataError("--sort: frames are not files: expected picture files, or use --csv")


def _file_of(serving: Serving, settings: Config, model: Path | None, precision: str | None) -> bytes:
    if model is None:
        return model_path(settings.state_dir / MODELS_FOLDER, serving.slot.digest).read_bytes()
    return next(read_models(model, () if precision is None else (precision,)))[1]


def _heat_map_folder(folder: Path, classifier: Classifier, onnx: bytes) -> "HeatMapFolder":
    from bitfleet.edge.commands.classify_outputs import HeatMapFolder
    from bitfleet.edge.inference.heat_maps import HeatMapper

    serving = classifier.models()
    outputs = serving.slot.network.classes
    names = serving.session.class_names or classifier.names_of(outputs) or positions(outputs)
    return HeatMapFolder(folder, HeatMapper(onnx, serving), names)


@contextmanager
def _counting(state_dir: Path, *, installed: bool) -> Iterator[_Count]:
    """Add this process to the device's account. Yields a function that counts the answers of a batch.

    A model from a file is counted only on a machine that has an account already.
    """
    if not installed and not os.access(state_dir / ACCOUNT_FILE, os.W_OK):
        yield lambda _: None
        return

    def count(answers: list[Answer]) -> None:
        if installed and answers:
            slot = answers[0].slot
            unknown = sum(answer.is_unknown for answer in answers)
            confidence = sum(answer.guesses[0].confidence for answer in answers)
            process.account.note_answers(slot.digest, slot.precision, len(answers), unknown, confidence)
        process.timesheet.add(Use.ANSWERS, 0.0, pictures=len(answers))
        process.tick()

    with ProcessAccount(Account(state_dir), Timesheet(), Use.ANSWERS) as process:
        yield count
    if process.account.problem:
        _warn(f"{process.account.problem}; these inferences are not counted")


def _run(classifier: Classifier, source: Source, count: _Count, outputs: "Outputs | None", *, as_json: bool) -> int:
    """Classify all pictures and return the exit code."""
    tally = Tally()
    interrupted = False
    is_complete = False
    passed_over = 0
    sorter = outputs.sorter if outputs else None
    items = filterfalse(sorter.has_placed, source.items) if sorter else source.items
    try:
        with _interruptible(), _ignore_broken_pipe(), _bar(source) as advance:
            for answered in classifier.answers(items):
                tally.add(answered)
                count([one for one in answered if isinstance(one, Answer)])
                for one in answered:
                    files = outputs.add(one) if outputs else {}
                    with _ignore_broken_pipe() if outputs else nullcontext():  # the files are still wanted
                        _print_answer(one, files, as_json=as_json)
                advance(len(answered))
            passed_over = _pass_over(source, outputs)
        if sorter:
            _sort_again(classifier, sorter, count)
        is_complete = True
    except KeyboardInterrupt:
        interrupted = True
    finally:
        with _ignore_broken_pipe():
            _print_summary(replace(tally.summary(), passed_over=passed_over), as_json=as_json)
        for note in source.colours.notes:
            _warn(note)
        if sorter:
            _finish_sorting(sorter, is_complete=is_complete)
    return INTERRUPTED if interrupted else int(tally.skipped > 0)


def _finish_sorting(sorter: "Sorter", *, is_complete: bool) -> None:
    """The summary comes last, because an owner who has read it may format the card."""
    sorter.finish()
    for note in sorter.notes:
        _warn(note)
    stopped = "" if is_complete else ". Stopped early: run the same command again for the other pictures"
    _print_status(f"sorted {sorter.summary}{stopped}")


def _sort_again(classifier: Classifier, sorter: "Sorter", count: _Count) -> None:
    """Sort what earlier models have set aside. It is not of this source, so it gets no lines and no rows."""
    waiting = sorter.waiting(classifier.models().slot.digest)
    with _interruptible(), _bar(waiting) as advance:
        for answered in classifier.answers(waiting.items):
            answers = [one for one in answered if isinstance(one, Answer)]
            count(answers)
            for answer in answers:
                sorter.add(answer)
            advance(len(answered))


def _pass_over(source: Source, outputs: "Outputs | None") -> int:
    """Name the files that are not pictures, a few of each kind, and return their number."""
    counts = Counter[str]()
    named = defaultdict[str, list[str]](list)
    for file in source.passed_over:
        kind = "video" if file.name.lower().endswith(VIDEOS) else "other file"
        counts[kind] += 1
        if counts[kind] <= _NAMED_FILES:
            named[kind].append(str(file))
        if outputs:
            outputs.pass_over(file)
    for kind, count in counts.items():
        more = f" and {count - _NAMED_FILES:,} more, which --csv lists" if count > _NAMED_FILES else ""
        _warn(f"{plural(count, kind)}: {', '.join(named[kind])}{more}", "passed over")
    return counts.total()


def _source(pictures: list[Path], frames: str | None, written: list[Path], sort: Path | None) -> Source:
    if frames is not None:
        frame_format = FrameFormat.parse(frames)
        if len(pictures) > 1:
            raise DataError(f"--frames {frames}: {len(pictures)} streams; expected one, - for standard input")
        return streamed(pictures[0] if pictures else STANDARD_INPUT, frame_format)
    if not pictures:
        raise DataError("no pictures: expected files, folders or .npz archives, or --frames for a stream")
    if any(re.match(r"(rtsp|http|mqtt)s?:/|/dev/(video|v4l)", str(path)) for path in pictures):
        raise DataError(f"this command reads files and raw frames: for a camera, use '{spell('camera SOURCE')}'")
    if STANDARD_INPUT in pictures:
        raise DataError(
            "standard input (-) has no header: specify the frame format, for example --frames 640x480:rgb24"
        )
    source = stored(pictures, written)
    if source.total == 0:
        from bitfleet.edge.commands.classify_outputs import sorting_again

        _pass_over(source, None)
        raise DataError(f"no pictures in {', '.join(map(str, pictures))}{sorting_again(sort)}")
    return source


@contextmanager
def _models(
    settings: Config, file: Path | None, precision: str | None, batch: int, total: int | None, *, watch: bool
) -> Iterator[Models]:
    threads = settings.threads or when_warm(InUse.read(settings.state_dir).threads, settings.max_temperature_c)
    opener = partial(_open, settings, total)
    if file is not None:
        if watch:
            raise DataError(f"--watch: follows the model installed here, not --model {file}; expected one of the two")
        serving = from_file(file, precision, batch=UNTESTED, threads=threads, opener=opener)
        yield lambda: serving
        return

    require_access(settings.state_dir, Access.USER)
    batch = batch if watch else UNTESTED  # a stream must not stall or end because of the next model
    runtime, notes = Runtime.restore(settings.state_dir / MODELS_FOLDER, batch=batch, threads=threads, opener=opener)
    for note in notes:
        _warn(note)
    state = settings.state_dir
    had_camera = access_to(state) is Access.FULL and (state / CAMERA_FOLDER / "lock").exists()
    if runtime.current is None and had_camera and not (state / MEMBERSHIP_FILE).exists() and not watch:
        pictures = settings.data or state / CAMERA_PICTURES
        remedy = f"join one, or run '{spell('learn', pictures)}' on a computer that has all of bitfleet"
        raise NoModel(f"a camera without a fleet has no model file: {remedy}")
    if not watch:
        yield lambda: runtime.serving
        return
    with Following(runtime, _warn) as following:
        yield following


def _open(settings: Config, total: int | None, model: bytes, threads: int) -> Any:
    backend = InUse.read(settings.state_dir)
    if settings.provider != AUTO:
        backend = InUse(settings.provider, threads, engine_threads=threads)
    elif total is not None and total < WORTH_AN_ENGINE:
        backend = InUse(CPU, threads)
    return backend.open(settings.state_dir, _warn, model, threads)


def _names_of(settings: Config, *, installed: bool) -> NamesOf:
    """Name the classes of a model that has no names: use the fleet's for its own model, else those in the settings.

    The device's folder names are the last resort. They come with a warning, because the model may have been trained on
    others. Numeric folder names are not used, because a missing folder would shift the rest.
    """

    @cache
    def names_of(classes: int) -> tuple[str, ...] | None:
        from bitfleet.datasets.source import class_names
        from bitfleet.edge.storage.journal import read_record

        fleet = read_record(settings.state_dir / JOURNAL_FILE).classes if installed else ()
        if len(fleet) == classes and fleet != positions(classes):
            return fleet
        if settings.classes is not None:
            return settings.classes if len(settings.classes) == classes else None
        found = class_names(settings.data, classes) if settings.data is not None else None
        if found is None or any(map(is_number, found)):
            return found and positions(classes)
        note = f"the model names no classes: their names are those of the folders in {settings.data}, in sorted order"
        _warn(note)
        return found

    return names_of


@contextmanager
def _bar(source: Source) -> Iterator[Callable[[int], None]]:
    """Show a progress bar on a terminal for a known number of several pictures. Yields a function that advances it."""
    if source.total in {None, 1} or not sys.stderr.isatty():
        yield lambda _: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, MofNCompleteColumn, Progress, TimeRemainingColumn

    columns = (BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    shared = sys.stdout.isatty()  # print lines above the bar, unless they go to a file
    with Progress(*columns, console=Console(stderr=True), transient=True, redirect_stdout=shared) as progress:
        task = progress.add_task("", total=source.total)
        yield lambda count: progress.advance(task, count)


@contextmanager
def _interruptible() -> Iterator[None]:
    """Handle SIGTERM like Ctrl-C."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


@contextmanager
def _ignore_broken_pipe() -> Iterator[None]:
    """Exit the block quietly if a reader such as `head` closes standard output."""
    try:
        yield
    except BrokenPipeError:
        nowhere = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nowhere, sys.stdout.fileno())
        os.close(nowhere)


def _warn(note: str, label: str = "") -> None:
    from bitfleet.common.terminal import say

    say(note, label=label, style="yellow", stderr=True)


def _note(text: str) -> None:
    _warn(text, "note")


def _print_answer(one: Answer | Skipped, files: dict[str, str], *, as_json: bool) -> None:
    if as_json:
        print(json.dumps(_plain(one) | files), flush=True)
    elif isinstance(one, Skipped):
        _warn(one.reason, "skipped")
    else:
        guesses = ", ".join(f"{printable(str(guess.label))} {percent(guess.confidence)}" for guess in one.guesses)
        guesses = f"{UNKNOWN} (closest: {printable(str(one.guesses[0].label))})" if one.is_unknown else guesses
        print(f"{printable(one.picture)}\t{guesses}\t{one.latency_ms:.2f} ms", flush=True)


def _plain(one: Answer | Skipped) -> dict[str, Any]:
    if isinstance(one, Skipped):
        return {"picture": one.picture, "skipped": one.reason}
    best = one.best
    return {
        "picture": one.picture,
        "class": best.label,
        "confidence": best.confidence,
        "top": [{"class": guess.label, "confidence": guess.confidence} for guess in one.guesses],
        "latency_ms": one.latency_ms,
        "version": one.slot.version,
    }


def _print_status(line: str) -> None:
    if not sys.stderr.isatty():  # only a terminal needs `say`, which takes long to import
        print(printable(line), file=sys.stderr)
        return
    from bitfleet.common.terminal import say

    say(line, stderr=True)


def _print_summary(summary: Summary, *, as_json: bool) -> None:
    if as_json:
        facts = {
            name: value for name, value in asdict(summary).items() if name not in {"accuracy", "passed_over"} or value
        }
        print(json.dumps({"summary": facts}), flush=True)
        return
    _print_status(str(summary))
    if summary.accuracy:
        from bitfleet.common.terminal import class_table, console, say

        say(f"{summary.accuracy}, by the names of their folders", stderr=True)
        console(stderr=True).print(class_table(summary.accuracy.classes))
