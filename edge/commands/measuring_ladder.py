"""What `bitfleet measure` times if no file is named: the ladder, with the model in use in the place of its rung."""

import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from bitfleet.common.files.cache import LADDERS, working_folder
from bitfleet.common.os_errors import describe
from bitfleet.common.progress import StepTimer
from bitfleet.common.terminal import console, say, spinner_or_lines
from bitfleet.edge.connection.sharing import fleet_contact
from bitfleet.edge.inference.runtime import NoModel, Runtime, model_path
from bitfleet.edge.measure.document import Limits
from bitfleet.edge.measure.foreign import is_foreign
from bitfleet.edge.measure.ladder import Ladder, NoLadder, ladder_of_fleet
from bitfleet.edge.measure.subject import models_in
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.edge.storage.permissions import Access, require_access
from bitfleet.edge.system.budget import above_idle_j
from bitfleet.protocol import networks
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.operators import onnx_file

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
        at_hand = installed_rows(settings.state_dir / MODELS_FOLDER)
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
    timer = StepTimer(time.monotonic)
    timer.update("making the ladder's files; the first time can take minutes", None)
    stack.enter_context(spinner_or_lines(console(stderr=True), timer.__str__))
    if contact is not None:
        return ladder_of_fleet(settings, contact, working_folder(LADDERS), timer.update)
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


def installed_rows(folder: Path) -> list[Row]:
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
