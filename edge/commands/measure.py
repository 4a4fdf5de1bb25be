"""`bitfleet-edge measure`: latency and energy of models and training steps, and whether two runs differ."""

import json
from collections.abc import Iterator
from dataclasses import asdict
from itertools import product
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn
from typer.core import TyperCommand

from edge.commands.options import ConfigFile, StateDir, Threads
from edge.commands.options import Meter as MeterOption
from edge.config import read_config
from edge.inference.runtime import NoModel, Runtime
from edge.measure.compare import between, caveats, within
from edge.measure.document import Document, Plan, read_document, write_document
from edge.measure.history import Entry, entries_of, remember
from edge.measure.plot import check_plot, write_plot
from edge.measure.report import comparison_table, notes_on, summary, table
from edge.measure.run import measure as measure_all
from edge.measure.run import steps_of
from edge.measure.subject import MeasureError, ModelFile, Subject, TrainingStep, models_in
from edge.meters.base import Meter
from edge.meters.choose import open_meter
from edge.storage.files import JOURNAL_FILE, MODELS_FOLDER, write_atomic
from protocol.cli.terminal import console, say
from protocol.model.precision import Precision

QUICK: Final = Plan(windows=5, window_s=0.5, warm_up_s=3.0, baseline_s=10.0)
STDOUT: Final = Path("-")
"""The value of `--json` without a file."""
MODELS: Final = (".onnx", ".bfn")
MAX_BATCH: Final = 4096
"""The same limit as in training. No board has enough memory for a batch this large."""


class MeasureCommand(TyperCommand):
    """Treats `--json` as a flag, like every other command, unless a file name follows."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ends = args.index("--") if "--" in args else len(args)
        if "--json" in args[:ends]:
            after = args.index("--json") + 1
            follows = args[after : after + 1]
            if not follows or (follows[0].startswith("-") and follows[0] != str(STDOUT)) or follows[0].endswith(MODELS):
                args = [*args[:after], str(STDOUT), *args[after:]]
        return super().parse_args(ctx, args)


def measure(
    models: Annotated[
        list[Path] | None,
        typer.Argument(help="Files that bitfleet-export wrote, ONNX or nested; default: those installed here."),
    ] = None,
    batch: Annotated[str, typer.Option("--batch", help="Pictures per inference, as a comma-separated list.")] = "1",
    precision: Annotated[
        str | None, typer.Option("--precision", help="Precisions to measure, for both models and --train.")
    ] = None,
    train: Annotated[str | None, typer.Option("--train", help="Measure a training step of this network.")] = None,
    train_batch: Annotated[str, typer.Option("--train-batch", help="Pictures per training step.")] = "32",
    seconds: Annotated[float | None, typer.Option("--seconds", help="Length of a window; default 3.")] = None,
    windows: Annotated[
        int | None, typer.Option("--windows", help="Number of windows for each model; default 10.")
    ] = None,
    threads: Threads = None,
    quick: Annotated[bool, typer.Option("--quick", help="Use 5 half-second windows for a rough estimate.")] = False,
    json_file: Annotated[
        Path | None,
        typer.Option(
            "--json",
            metavar="[FILE]",
            help="Print JSON; with a FILE, write it there and print the tables. A name that ends in .onnx"
            " or .bfn is a model to measure, not that FILE.",
        ),
    ] = None,
    plot: Annotated[Path | None, typer.Option("--plot", help="Write a plot: .svg, .png or .pdf.")] = None,
    compare: Annotated[
        tuple[Path, Path] | None,
        typer.Option("--compare", help="Compare two earlier measurements instead of measuring."),
    ] = None,
    markdown: Annotated[
        bool, typer.Option("--markdown", help="Print Markdown with the conditions, to paste into a report.")
    ] = False,
    believe: Annotated[
        bool, typer.Option("--believe", help="Accept the results even if they contradict this device's history.")
    ] = False,
    meter: MeterOption = None,
    config: ConfigFile = None,
    state: StateDir = None,
) -> None:
    """Measure latency and energy per inference and per training step, or compare two measurements.

    After a warm-up, all models and steps take turns in random order, one window at a time. Ratios have a 95 % interval,
    and differences within the noise are not reported. Ctrl-C keeps the finished windows. Results for batch size 1 are
    sent in the device's next birth message, and the aggregator uses them for planning.

    Examples:
        bitfleet-edge measure

        bitfleet-edge measure fp32.onnx w8.onnx --batch 1,8 --json today.json --plot today.svg

        bitfleet-edge measure model.bfn --precision W8A8,W4A8,W1A1

        bitfleet-edge measure --train resnet18:width=0.25,stem=3x3,input=3x32x32,classes=10 --precision fp32,W8A8

        bitfleet-edge measure --compare before.json after.json

        bitfleet-edge measure w8.onnx --json | jq .subjects
    """
    if compare is not None:
        _compare(*compare, json_file)
        return
    _check_targets(json_file, plot)
    settings = read_config(config, {"state_dir": state, "meter": meter})
    plan = _plan(seconds, windows, settings.threads if threads is None else threads, quick=quick)
    state_dir, precisions = settings.state_dir, _precisions(precision)
    batches, train_batches = _batches("batch", batch), _batches("train-batch", train_batch)
    files = [model for path in models or () for model in models_in(path, precisions)]
    if not files and train is None:
        files = list(_installed(state_dir))
    subjects = _inferences(files, precisions, batches, plan.threads)
    if train is not None:
        steps = product(precisions or ("fp32",), train_batches)
        subjects += [TrainingStep(train, name, size, plan.threads) for name, size in steps]
    elif not subjects:
        have = ", ".join(dict.fromkeys(one.facts.precision for one in _inferences(files, (), (1,), 1)))
        raise MeasureError(f"--precision {','.join(precisions)}: the models are {have}")
    with open_meter(settings.meter) as opened:
        for note in opened.notes:
            say(f"{note}; energy is {opened.meter.description.source}", style="yellow", stderr=json_file == STDOUT)
        document = _measured(subjects, opened.meter, plan)
    if json_file == STDOUT:
        _print_json(asdict(document))
    else:
        _show(document, as_markdown=markdown)  # first, since writing a file may fail
        if json_file is not None:
            write_document(json_file, document)
    if plot is not None:
        write_plot(plot, document)
    if document.complete and (state_dir / JOURNAL_FILE).exists():
        entries = remember(state_dir, entries_of(document, settings.threads), believe=believe)
        _print_entries(entries, stderr=json_file == STDOUT)
    if not document.complete:
        raise typer.Exit(130)


def _check_targets(json_file: Path | None, plot: Path | None) -> None:
    for name, path in (("json", None if json_file == STDOUT else json_file), ("plot", plot)):
        if path is not None and not path.absolute().parent.is_dir():
            raise MeasureError(f"--{name} {path}: there is no folder {path.absolute().parent}")
    if plot is not None:
        check_plot(plot)


def _plan(seconds: float | None, windows: int | None, threads: int, *, quick: bool) -> Plan:
    usual = QUICK if quick else Plan()
    window_s = usual.window_s if seconds is None else seconds
    return Plan(
        windows=usual.windows if windows is None else windows,
        window_s=window_s,
        warm_up_s=usual.warm_up_s * (min(1.0, window_s / usual.window_s) if quick else 1.0),
        baseline_s=usual.baseline_s,
        threads=threads,
    )


def _inferences(
    files: list[tuple[str, bytes]], precisions: tuple[str, ...], batches: tuple[int, ...], threads: int
) -> list[Subject]:
    """Return a subject for each file and batch size, limited to `precisions` if any are given."""
    found = [ModelFile(data, name, size, threads) for name, data in files for size in batches]
    return [one for one in found if not precisions or one.facts.precision in precisions]


def _installed(state_dir: Path) -> Iterator[tuple[str, bytes]]:
    folder = state_dir / MODELS_FOLDER
    runtime, _ = Runtime.restore(folder) if folder.exists() else (None, [])
    slots = [] if runtime is None else [slot for slot in (runtime.current, runtime.previous) if slot is not None]
    if not slots:
        raise NoModel(f"no model in {folder}: name ONNX files to measure, or --train SPEC")
    for slot in slots:
        yield from ((f"version {slot.version}", data) for _, data in models_in(folder / f"{slot.digest}.onnx"))


def _measured(subjects: list[Subject], meter: Meter, plan: Plan) -> Document:
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    # Redraw only between windows, because a drawing thread would disturb the measurement.
    with Progress(*columns, console=Console(stderr=True), transient=True, auto_refresh=False) as progress:
        task = progress.add_task("", total=steps_of(plan, len(subjects), meter))
        begun = False

        def tell(what: str) -> None:
            nonlocal begun
            progress.update(task, description=escape(what), advance=int(begun), refresh=True)
            begun = True

        return measure_all(subjects, meter, plan, tell)


def _show(document: Document, *, as_markdown: bool) -> None:
    if as_markdown:
        print(summary(document))
        return
    console().print(table(document))
    if comparisons := within(document):
        console().print(comparison_table(comparisons))
    for note in notes_on(document):
        say(note, label="note", style="yellow")


def _print_json(plain: dict[str, Any]) -> None:
    print(json.dumps(plain, indent=1))


def _print_entries(entries: list[Entry], *, stderr: bool) -> None:
    """Print the results that the next birth message will include."""
    for entry in entries:
        if entry.flag:
            again = "Measure again to confirm the result, or use --believe"
            say(f"{entry.precision}: {entry.flag}. {again}", label="not believed", style="red", stderr=stderr)
        else:
            cost = f"{entry.latency_ms:.3g} ms, {entry.energy_mj:.3g} mJ ({entry.source})"
            say(f"next birth: {entry.precision} {cost}", stderr=stderr)


def _compare(first: Path, second: Path, json_file: Path | None) -> None:
    documents = read_document(first), read_document(second)
    comparisons = between(*documents)
    differences = list(caveats(*documents))
    plain = {"comparisons": [asdict(one) for one in comparisons], "caveats": differences}
    if json_file == STDOUT:
        _print_json(plain)
        return
    if json_file is not None:
        write_atomic(json_file, json.dumps(plain, indent=1, ensure_ascii=False).encode() + b"\n", mode=0o644)
    console().print(comparison_table(comparisons))
    for difference in differences:
        say(difference, label="note", style="yellow")


def _batches(option: str, text: str) -> tuple[int, ...]:
    sizes = []
    for part in text.split(","):
        if not part.strip().isdecimal() or not 1 <= int(part) <= MAX_BATCH:
            raise MeasureError(f"--{option} {text}: expected whole numbers of 1 to {MAX_BATCH}, for example 1,8")
        sizes.append(int(part))
    return tuple(dict.fromkeys(sizes))


def _precisions(text: str | None) -> tuple[str, ...]:
    return () if text is None else tuple(dict.fromkeys(str(Precision.parse(part.strip())) for part in text.split(",")))
