"""The steps of `bitfleet measure`."""

import json
import os
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any, Final

from rich.console import Console
from rich.markup import escape
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from bitfleet.common.files.cache import LADDERS, working_folder
from bitfleet.common.files.formats import JSON
from bitfleet.common.files.outputs import check_output, write_output
from bitfleet.common.os_errors import describe
from bitfleet.common.spelling import spell
from bitfleet.common.status_line import status_line
from bitfleet.common.terminal import console, say
from bitfleet.edge.commands.options import STDOUT
from bitfleet.edge.connection.sharing import fleet_contact
from bitfleet.edge.inference.kernel_choice import chosen_session, has_agents_kernels
from bitfleet.edge.inference.providers import ProviderFailed, selected
from bitfleet.edge.inference.runtime import NoModel, Runtime, model_path
from bitfleet.edge.inference.session import Opener, session_of
from bitfleet.edge.measure.assessment import entries_of
from bitfleet.edge.measure.compare import between, caveats, within
from bitfleet.edge.measure.document import Document, Limits, Plan, read_document, write_document
from bitfleet.edge.measure.history import Entry, remember
from bitfleet.edge.measure.ladder import Ladder, NoLadder, ladder_of_fleet
from bitfleet.edge.measure.meters.base import Description, Meter
from bitfleet.edge.measure.meters.choose import open_gpu_meter, open_meter
from bitfleet.edge.measure.meters.power import seconds_for
from bitfleet.edge.measure.per_call import MIN_READINGS
from bitfleet.edge.measure.pictures import pictures_for
from bitfleet.edge.measure.plot import PLOT, write_plot
from bitfleet.edge.measure.quick import QUICK_READINGS
from bitfleet.edge.measure.report import comparison_table, notes_on, summary, table
from bitfleet.edge.measure.run import measure as measure_all
from bitfleet.edge.measure.run import steps_of
from bitfleet.edge.measure.subject import (
    GPU,
    Facts,
    ForeignFile,
    Kind,
    MeasureError,
    ModelFile,
    OnProvider,
    Subject,
    TrainingStep,
    is_foreign,
    models_in,
)
from bitfleet.edge.measure.trial import Trial
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import JOURNAL_FILE, MODELS_FOLDER
from bitfleet.edge.storage.permissions import Access, require_access
from bitfleet.edge.system.board import has_nvidia_gpu
from bitfleet.edge.system.budget import above_idle_j
from bitfleet.edge.system.gpu import gpu_obstacle, has_gpu_pytorch
from bitfleet.protocol import networks
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.rungs import typed_precision
from bitfleet.protocol.operators import onnx_file

# --- What is timed if no file is named: the ladder, with the model in use in the place of its rung ---

_ADVICE: Final = "name ONNX files to measure, or --train SPEC"


@dataclass(frozen=True, slots=True)
class WithoutFleet:
    """What a whole installation adds to the agent's package.

    Attributes:
        ladder_files: returns the files of the ladder that an architecture belongs to, or of the default one for "".
            It keeps them below the given folder, and raises NoLadder.
        learned: the file that `learn` has written here, which takes the place of an agent's model.
    """

    ladder_files: Callable[[str, Path], Mapping[str, Path]]
    learned: Path | None


@dataclass(frozen=True, slots=True)
class Row:
    """A model, and what its row says about it."""

    name: str
    data: bytes
    rung: str = ""
    in_use: bool = False
    accuracy: float | None = None

    @property
    def architecture(self) -> str:
        return onnx_file.metadata(self.data)["bitfleet.architecture"]

    @property
    def work(self) -> tuple[str, str]:
        """What its time depends on."""
        precision = onnx_file.metadata(self.data)["bitfleet.precision"]
        return networks.variant(networks.parse(self.architecture), classes=2).spec, precision


def is_exact_model(path: Path) -> bool:
    """Whether a file is one that devices could run, and not damaged, another program's, or for an accelerator."""
    try:
        data = path.read_bytes()
        return not is_foreign(data) and bool(Row(path.name, data).work)
    except (OSError, ValueError, LookupError, ProtocolError):
        return False


def ladder_rows(settings: Config, alone: WithoutFleet | None, *, stderr: bool) -> tuple[list[Row], Ladder | None]:
    """Return the rows with their ladder, or else only the models at hand. Raises NoModel if there is neither."""
    if alone and alone.learned:
        at_hand = [Row(alone.learned.name, alone.learned.read_bytes(), in_use=True)]
    else:
        require_access(settings.state_dir, Access.USER)
        at_hand = _installed_rows(settings.state_dir / MODELS_FOLDER)
    with ExitStack() as stack:
        try:
            ladder = _ladder(settings, alone, at_hand, stack)
        except (NoLadder, OSError) as error:
            reason = describe(error) if isinstance(error, OSError) else str(error)
            if not at_hand:
                raise NoModel(f"the ladder cannot be timed: {reason}; or {_ADVICE}") from error
            say(f"the other rungs are left out: {reason}", label="note", style="yellow", stderr=True)
            return at_hand, None
        if ladder is None or not ladder.files:
            if not at_hand:
                raise NoModel(f"no model in {settings.state_dir / MODELS_FOLDER}: join a fleet, or {_ADVICE}")
            return at_hand, None
        rows = [
            Row(path.name, path.read_bytes(), rung, accuracy=ladder.accuracies.get(rung))
            for rung, path in ladder.files.items()
        ]
    if (folder := next(iter(ladder.files.values())).parent).exists():
        say(f"the ladder's files, which are only for timing, are in {folder}", stderr=stderr)
    return (_with_model_in_use(rows, at_hand[0]) if at_hand else rows), ladder


def _ladder(settings: Config, alone: WithoutFleet | None, at_hand: list[Row], stack: ExitStack) -> Ladder | None:
    contact = None if alone and alone.learned else fleet_contact(settings)
    step = "making the ladder's files; the first time can take minutes"
    update = stack.enter_context(status_line(console(stderr=True), step))
    if contact is not None:
        return ladder_of_fleet(settings, contact, working_folder(LADDERS), update)
    if alone is None:
        return None
    files = alone.ladder_files(at_hand[0].architecture if at_hand else "", working_folder(LADDERS))
    limits = Limits(settings.inferences_per_day, None, settings.max_latency_ms or None)
    budget = settings.own_budget
    if budget.is_mains:
        return Ladder(files, limits)
    left_j = above_idle_j(budget, settings.idle_w)
    idle_day = Day(limits.pictures_per_day, idle_board=Part(budget.j_per_day - left_j))
    limits = replace(limits, budget_j=budget.j_per_day)
    return Ladder(files, limits, days=dict.fromkeys(files, idle_day))


def _with_model_in_use(rows: list[Row], in_use: Row) -> list[Row]:
    place = next((at for at, row in enumerate(rows) if row.work == in_use.work), None)
    if place is None:
        return [*rows, in_use]
    return [*rows[:place], replace(in_use, rung=rows[place].rung, accuracy=rows[place].accuracy), *rows[place + 1 :]]


def _installed_rows(folder: Path) -> list[Row]:
    """Return the current model, and the previous one if that has another precision."""
    runtime, _ = Runtime.restore(folder) if folder.exists() else (None, [])
    slots = [] if runtime is None else [slot for slot in (runtime.current, runtime.previous) if slot is not None]
    if slots and slots[-1].precision == slots[0].precision:  # versions of one rung take the same time
        del slots[1:]
    return [
        Row(f"version {slot.version}", data, in_use=slot is slots[0])
        for slot in slots
        for _, data in models_in(model_path(folder, slot.digest))
    ]


# --- The steps ---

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
    unnamed: Sequence[Row] = (),
    pixels: str | None = None,
) -> list[Subject]:
    """Return what to time. Without `models` and `train`, that is `unnamed`."""
    precisions = _precisions(precision)
    batches = _batches("batch", batch)
    train_batches = _batches("train-batch", train_batch)
    input_size = None if pixels is None else _input_size(pixels)
    files = list(unnamed)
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

        def run(together: list[Subject], meter: Meter) -> Document:
            fitted = for_meter(plan, meter.description, quick=quick, keeps_windows=keeps_windows)
            return _with_progress(together, meter, fitted, settings.idle_w)

        others = _on_providers(subjects, settings, plan.threads, stack)
        document = run([*subjects, *others], opened.meter)
        steps = [subject.facts for subject in subjects if subject.facts.kind is Kind.TRAINING]
        if not (steps and document.complete):
            return document
        if not has_gpu_pytorch():
            unused = (f"the GPU is not timed, since {gpu_obstacle()}",) if has_nvidia_gpu() else ()
            return replace(document, gpu_problems=unused)
        with open_gpu_meter(settings.meter, opened.meter) as on_gpu:
            document = replace(document, gpu_problems=on_gpu.notes)
            return _with_gpu_steps(document, steps, partial(run, meter=on_gpu.meter))


def _with_gpu_steps(document: Document, steps: list[Facts], run: Callable[[list[Subject]], Document]) -> Document:
    """Add each step on the GPU, measured alone: a GPU that a process holds would add its power to the other rows."""
    for facts in steps:
        step = TrainingStep(facts.architecture, facts.precision, facts.batch, document.plan.threads, GPU)
        try:
            alone = run([step])
        except MeasureError as error:
            document = replace(document, gpu_problems=(*document.gpu_problems, str(error)))
            continue
        row = replace(alone.subjects[0], meter=alone.meter, baseline=alone.baseline)
        document = replace(document, subjects=(*document.subjects, row), complete=alone.complete)
        if not document.complete:
            break
    return document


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
