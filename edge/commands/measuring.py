"""The steps of `bitfleet measure`."""

import json
import os
import re
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, replace
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, Final

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from bitfleet.common.files.formats import JSON
from bitfleet.common.files.outputs import check_output, write_output
from bitfleet.common.spelling import spell
from bitfleet.common.terminal import console, say
from bitfleet.edge.commands.measuring_ladder import Row, installed_rows
from bitfleet.edge.commands.options import STDOUT
from bitfleet.edge.inference.kernel_choice import chosen_session, has_agents_kernels
from bitfleet.edge.inference.providers import ProviderFailed, selected
from bitfleet.edge.inference.runtime import model_path
from bitfleet.edge.inference.session import Opener, session_of
from bitfleet.edge.measure.compare import between, caveats, within
from bitfleet.edge.measure.document import Document, Plan, read_document, write_document
from bitfleet.edge.measure.foreign import ForeignFile, is_foreign
from bitfleet.edge.measure.history import Entry, entries_of, remember
from bitfleet.edge.measure.meters.base import Description, Meter
from bitfleet.edge.measure.meters.choose import open_meter
from bitfleet.edge.measure.meters.power import seconds_for
from bitfleet.edge.measure.on_provider import OnProvider, Trial
from bitfleet.edge.measure.per_call import MIN_READINGS
from bitfleet.edge.measure.pictures import pictures_for
from bitfleet.edge.measure.plot import PLOT, write_plot
from bitfleet.edge.measure.quick import QUICK_READINGS
from bitfleet.edge.measure.report import comparison_table, notes_on, summary, table
from bitfleet.edge.measure.run import measure as measure_all
from bitfleet.edge.measure.run import steps_of
from bitfleet.edge.measure.subject import Facts, MeasureError, ModelFile, Subject, TrainingStep, models_in
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import JOURNAL_FILE, MODELS_FOLDER
from bitfleet.protocol.model.rungs import typed_precision

USUAL: Final = Plan(baseline_s=15.0)
QUICK: Final = Plan(windows=5, window_s=0.5, warm_up_s=3.0, baseline_s=3.0)
_FOR_LADDER: Final = Plan(windows=8, window_s=0.3, warm_up_s=1.0, baseline_s=5.0)
"""Nine rows take under a minute, even with a sensor's rests."""
MAX_BATCH: Final = 4096
"""The same limit as in training. No board has enough memory for a batch this large."""
_MAX_PIXELS: Final = 4096
"""The width of a 4K frame. Classifiers take a few hundred."""


def check_targets(json_file: Path | None, plot: Path | None) -> None:
    check_output("--json", None if json_file == STDOUT else json_file, JSON)
    check_output("--plot", plot, PLOT)


def check_pictures(source: Path | None) -> None:
    """Reject pictures that were asked for but cannot be read. Raises DataError."""
    pictures_for((3, 8, 8), source)


def plan_of(seconds: float | None, windows: int | None, threads: int, *, quick: bool, is_ladder: bool = False) -> Plan:
    usual = QUICK if quick else USUAL
    if is_ladder:
        usual = replace(_FOR_LADDER, windows=QUICK.windows, baseline_s=QUICK.baseline_s) if quick else _FOR_LADDER
    window_s = usual.window_s if seconds is None else seconds
    return Plan(
        windows=usual.windows if windows is None else windows,
        window_s=window_s,
        warm_up_s=usual.warm_up_s * (min(1.0, window_s / usual.window_s) if quick else 1.0),
        baseline_s=usual.baseline_s,
        threads=threads,
    )


def for_meter(plan: Plan, meter: Description, *, quick: bool, keeps_windows: bool) -> Plan:
    """Lengthen the rests and windows until they hold enough readings."""
    readings = QUICK_READINGS if quick else MIN_READINGS
    window_s = plan.window_s if keeps_windows else max(plan.window_s, seconds_for(meter, readings / plan.windows))
    return replace(plan, window_s=window_s, baseline_s=max(plan.baseline_s, seconds_for(meter, readings * 2 / 3)))


def subjects_of(
    settings: Config,
    plan: Plan,
    models: list[Path],
    precision: str | None,
    batch: str,
    train: str | None,
    train_batch: str,
    unnamed: Sequence[Row] | None = None,
    pixels: str | None = None,
) -> list[Subject]:
    """Return what to time. Without `models` and `train`, that is `unnamed`, or by default the installed models."""
    precisions = _precisions(precision)
    batches = _batches("batch", batch)
    train_batches = _batches("train-batch", train_batch)
    input_size = None if pixels is None else _input_size(pixels)
    files = [] if models or train is not None else list(unnamed or installed_rows(settings.state_dir / MODELS_FOLDER))
    opener = partial(chosen_session, settings.state_dir)
    subjects = _inferences(files, precisions, batches, plan.threads, settings.data, opener)
    for path in models:
        found = models_in(path, precisions)
        if any(is_foreign(data) for _, data in found):
            subjects += [ForeignFile(path, size, plan.threads, settings.data, input_size) for size in batches]
        else:
            has_namesake = any(other != path and other.name == path.name for other in models)
            rows = [Row(str(path.parent / name) if has_namesake else name, data) for name, data in found]
            files += rows
            subjects += _inferences(rows, precisions, batches, plan.threads, settings.data, opener)
    if train is not None:
        steps = product(precisions or ("fp32",), train_batches)
        subjects += [TrainingStep(train, name, size, plan.threads) for name, size in steps]
    elif not subjects:
        have = ", ".join(dict.fromkeys(one.facts.precision for one in _inferences(files, (), (1,), 1)))
        raise MeasureError(f"--precision {','.join(precisions)}: the models are {have}")
    if input_size and all(subject.facts.input_shape[:0:-1] != input_size for subject in subjects):
        raise MeasureError(f"--pixels {pixels}: none of these models takes that size; it is for dynamic inputs")
    return subjects


def measured(
    subjects: list[Subject], settings: Config, plan: Plan, *, quick: bool, keeps_windows: bool, stderr: bool
) -> Document:
    with open_meter(settings.meter) as opened, ExitStack() as stack:
        for note in opened.notes:
            say(f"{note}; energy is {opened.meter.description.source}", style="yellow", stderr=stderr)
        plan = for_meter(plan, opened.meter.description, quick=quick, keeps_windows=keeps_windows)
        others = _on_providers(subjects, settings, plan.threads, stack)
        return _with_progress([*subjects, *others], opened.meter, plan, settings.idle_w)


def _on_providers(subjects: list[Subject], settings: Config, threads: int, stack: ExitStack) -> Iterator[Subject]:
    """Yield each model on each provider that passes its trial. Files that are only for timing could not pass it."""
    models = [one for one in subjects if isinstance(one, ModelFile) and (one.facts.in_use or not one.facts.rung)]
    for model, name in product(models, selected(settings.provider)):
        began_s = time.monotonic()
        trial = stack.enter_context(closing(Trial(name, threads)))
        try:
            with NamedTemporaryFile(buffering=0) as file, console(stderr=True).status(f"preparing {name}"):
                file.write(model.data)
                agreement = trial.begin(Path(file.name), settings.data, batch=model.facts.batch)
        except ProviderFailed as error:
            trial.close()
            if settings.provider == name:
                raise MeasureError(f"provider {name}: {error}") from error
            say(f"{model.facts.precision} on {name}: {error}", label="skipped", style="yellow", stderr=True)
        else:
            yield OnProvider(trial, replace(model.facts, provider=name, agreement=agreement, in_use=False), began_s)


def report(document: Document, json_file: Path | None, plot: Path | None, *, as_markdown: bool) -> None:
    if json_file == STDOUT:
        _print_json(asdict(document))
    else:
        _show(document, as_markdown=as_markdown)  # first, since writing a file may fail
        if json_file is not None:
            write_document(json_file, document)
    if plot is not None:
        write_plot(plot, document)


def keep(
    document: Document, state_dir: Path, threads: int, *, believe: bool, stderr: bool, after_pause: bool = False
) -> None:
    """Add the results to the history of this device's agent, if it has one."""
    if not os.access(state_dir / JOURNAL_FILE, os.F_OK):
        return
    own = [each for each in document.subjects if _is_of_fleet(each.facts, state_dir)]
    if own and state_dir.stat().st_uid != os.geteuid() and not has_agents_kernels(state_dir):
        remedy = f"to time its version, run 'sudo -u {_owner_of(state_dir)} {spell('measure')}'"
        say(f"not reported to the aggregator, because the agent runs other libraries: {remedy}", stderr=stderr)
        return
    subjects = tuple(each for each in own if believe or not (each.throttled or each.is_disturbed))
    if len(subjects) < len(own):  # the measurement itself may have heated the board
        say("throttled or disturbed figures are reported to the aggregator only with --believe", stderr=stderr)
    entries = entries_of(replace(document, subjects=subjects), threads, after_pause=after_pause)
    _print_entries(remember(state_dir, entries, believe=believe), stderr=stderr)


def _owner_of(folder: Path) -> str:
    try:
        return folder.owner()
    except KeyError:  # the volume of a container
        return f"\\#{folder.stat().st_uid}"


def _is_of_fleet(facts: Facts, state_dir: Path) -> bool:
    """Other programs keep a file's metadata when they change it, so only its digest tells."""
    return bool(facts.rung) or model_path(state_dir / MODELS_FOLDER, facts.digest).is_file()


def _inferences(
    rows: Sequence[Row],
    precisions: tuple[str, ...],
    batches: tuple[int, ...],
    threads: int,
    pictures: Path | None = None,
    opener: Opener = session_of,
) -> list[Subject]:
    """Return a subject for each model and batch size, limited to `precisions` if any are given."""
    found = list[Subject]()
    for row, size in product(rows, batches):
        subject = ModelFile(row.data, row.name, size, threads, pictures, opener)
        accuracy = subject.facts.accuracy if row.accuracy is None else row.accuracy
        subject.facts = replace(subject.facts, rung=row.rung, in_use=row.in_use, accuracy=accuracy)
        found.append(subject)
    return [one for one in found if not precisions or one.facts.precision in precisions]


def _with_progress(subjects: list[Subject], meter: Meter, plan: Plan, idle_w: float) -> Document:
    columns = (TextColumn("{task.description}"), BarColumn(), MofNCompleteColumn(), TimeRemainingColumn())
    # Redraw only between windows, because a drawing thread would disturb the measurement.
    with Progress(*columns, console=Console(stderr=True), transient=True, auto_refresh=False) as progress:
        task = progress.add_task("", total=steps_of(plan, len(subjects), meter))
        begun = False

        def tell(what: str) -> None:
            nonlocal begun
            progress.update(task, description=escape(what), advance=int(begun), refresh=True)
            begun = True

        return measure_all(subjects, meter, plan, tell, idle_w)


def _show(document: Document, *, as_markdown: bool) -> None:
    if as_markdown:
        print(summary(document))
        return
    console().print(table(document))
    if document.limits is None and (comparisons := within(document)):  # a ladder's table has the ratios
        console().print(comparison_table(comparisons))
    for note in notes_on(document):
        say(note, label="note", style="yellow")


def _print_json(plain: dict[str, Any]) -> None:
    print(json.dumps(plain, indent=1))


def _print_entries(entries: list[Entry], *, stderr: bool) -> None:
    """Print the results that the agent will report."""
    for entry in entries:
        if entry.flag:
            again = "Measure again to confirm the result, or use --believe"
            say(f"{entry.cost.precision}: {entry.flag}. {again}", label="not believed", style="red", stderr=stderr)
        else:
            cost = f"{entry.latency_ms:.3g} ms, {entry.energy_mj:.3g} mJ ({entry.source})"
            say(f"to be reported to the aggregator: {entry.cost.precision} {cost}", stderr=stderr)


def compare(first: Path, second: Path, json_file: Path | None) -> None:
    documents = read_document(first), read_document(second)
    comparisons = between(*documents)
    differences = list(caveats(*documents))
    plain = {"comparisons": [asdict(one) for one in comparisons], "caveats": differences}
    if json_file == STDOUT:
        _print_json(plain)
        return
    if json_file is not None:
        write_output(json_file, json.dumps(plain, indent=1, ensure_ascii=False).encode() + b"\n", JSON)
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


def _input_size(text: str) -> tuple[int, int]:
    is_size = re.fullmatch(r"[1-9][0-9]{0,8}(x[1-9][0-9]{0,8})?", text.lower())
    sides = text.lower().split("x")
    if not is_size or max(map(int, sides)) > _MAX_PIXELS:
        raise MeasureError(f"--pixels {text}: expected a size like 320 or 640x480, with at most {_MAX_PIXELS} a side")
    return int(sides[0]), int(sides[-1])


def _precisions(text: str | None) -> tuple[str, ...]:
    return () if text is None else tuple(dict.fromkeys(str(typed_precision(part)) for part in text.split(",")))
