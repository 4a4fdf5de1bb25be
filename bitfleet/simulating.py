"""Simulate one system, with any settings and several seeds."""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final

from bitfleet.aggregator.storage.tables import RoundCode
from bitfleet.common.number_formats import plural
from bitfleet.errors import as_error
from bitfleet.methods import BitPolicy, Codec, MergeRule
from bitfleet.model import OnProgress, StrPath
from bitfleet.results import Results
from bitfleet.simulation.checkpoint import CheckpointFolder
from bitfleet.simulation.options import (
    Data,
    checked,
    checked_option,
    checked_seeds,
    checked_workers,
    completed_options,
    setups_of,
    source_of,
    with_inputs,
    working_folder,
)
from bitfleet.simulation.own_methods import KINDS, OwnMethods, require_copies
from bitfleet.simulation.partition import FOLDERS, gather, hint_at_clients
from bitfleet.simulation.runner import forget, run
from bitfleet.simulation.runs import Run, baseline_runs, baseline_setups, run_of_outcome
from bitfleet.simulation.setup import TIERS, Outcome, Setup, SimulationError, Tier

log = logging.getLogger("bitfleet")

SHOWN_SKIPS: Final = 3
"""More messages about pictures that were left out are only counted."""


def simulate(
    data: Data | None = None,
    *,
    tier: str = "default",
    preset: str | None = None,
    recipe: str | Codec | None = None,
    merge: str | MergeRule | None = None,
    rates: str | BitPolicy | None = None,
    seeds: Sequence[int] = (0,),
    baselines: bool = False,
    workers: int | None = None,
    cluster: str | None = None,
    device: str = "auto",
    folder: StrPath | None = None,
    fresh: bool = False,
    progress: OnProgress | bool | None = None,
    **options: Any,
) -> Results:
    """Simulate a fleet on this machine or on a cluster. The same seed gives the same results.

    Args:
        data: a folder or any other source that an agent reads, `(pictures, labels)`, or such a pair each for training
            and testing. By default, sample pictures.
        tier: "default" fine-tunes a pretrained network; "f1", "f2", "z", "r" and "smoke" train from scratch.
        preset: a published system, such as "fedzip".
        recipe: how updates are encoded: a name, your own codec, or "file.py:Class".
        merge: how they are merged, likewise.
        rates: the policy that chooses their bits, likewise.
        seeds: one run for each.
        baselines: also train each client alone, and on all data in one place.
        workers: the number of processes; by default, one per core. With 0, a debugger sees your codec.
        cluster: the address of a Dask scheduler, whose workers do the training instead.
        device: "cpu", "cuda", or "auto" for a GPU where it is faster.
        folder: keeps checkpoints and finished runs, so that the same call resumes. By default, nothing is kept.
        fresh: discard what `folder` has of these runs.
        progress: called as the work goes on. True shows progress as the command does.
        options: the command's other changes to the tier, such as `devices=5` or `precision="W4A4"`. `partition` may
            also be a list of indices for each client, or a dictionary of them by name.

    Raises:
        Error: a setting or the pictures are unusable, or your own method has failed.
    """
    given = {"tier": tier, "preset": preset, "recipe": recipe, "merge": merge, "rates": rates, **options}
    with as_error(), working_folder(folder) as place:
        study = Study(checked_seeds(seeds), place, checked_workers(workers), cluster or "", device, fresh, progress)
        source = None if data is None else source_of(data, place)
        outcomes = study.simulate(System("", given | {"data": source}), baselines=checked("baselines", baselines, bool))
    document = [outcome.to_json() for outcome in outcomes]
    title = f"tier {tier}: {outcomes[0].setup.network}"
    return Results(title, study.runs, document, outcomes=outcomes, notes=study.notes)


@dataclass(frozen=True)
class System:
    """A name, and options of `simulate`."""

    name: str
    options: Mapping[str, Any]


def name_of(settings: Iterable[str]) -> str:
    """Name a system after the settings that make it differ."""
    return " ".join(each.removeprefix("plugin:") for each in settings if each)


@dataclass
class Study:
    """Simulates systems one after the other, and collects their runs and notes."""

    seeds: Sequence[int]
    folder: Path
    workers: int
    cluster: str
    device: str
    fresh: bool
    progress: OnProgress | bool | None
    runs: list[Run] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def check(self, system: System) -> Setup:
        """Return a system's first setup without running it. Raises what a wrong setting would raise later."""
        with self._planned(system) as (_, setups, _):
            return setups[0]

    def simulate(self, system: System, *, baselines: bool = False) -> list[Outcome]:
        """Run a system with each seed. One without a name is named after its settings."""
        with self._planned(system) as (name, setups, methods):
            extra = [each for setup in setups for each in baseline_setups(setup)] if baselines else []
            everything = [*setups, *extra]
            if self.fresh:
                forget(everything, self.folder)
            self._note_stored(name, everything)
            finished = run(everything, self.folder, self.workers, self.device, self.progress, self.cluster, methods)
        outcomes = dict(zip(everything, finished, strict=True))
        runs = [run_of_outcome(name, outcomes[setup], self.folder) for setup in setups]
        self._note_absent_devices(name, runs, setups[0].devices)
        self.runs += runs
        for setup in setups if baselines else ():
            self.runs += baseline_runs(setup, outcomes, self.folder)
        return finished[: len(setups)]

    def note(self, message: str) -> None:
        """Warn now, since the run may take hours, and again beside the results."""
        if message not in self.notes:
            self.notes.append(message)
            log.warning("%s", message)

    @contextmanager
    def _planned(self, system: System) -> Iterator[tuple[str, list[Setup], OwnMethods]]:
        """Register the system's own methods, and yield its name and a setup for each seed."""
        options = {name: value for name, value in system.options.items() if value is not None}
        tier = checked("tier", options.pop("tier", Tier.DEFAULT), Tier)
        preset = checked("preset", options.pop("preset", None), str | None)
        with OwnMethods() as methods:
            named = {key: methods.setting(key, options.pop(key)) for key in KINDS if key in options}
            given = {name: checked_option(name, value) for name, value in options.items()}
            if "data" in given and given.get("partition") != FOLDERS and (hint := hint_at_clients(given["data"])):
                self.note(hint)
            values = completed_options(tier, preset, given | named)
            values["own_methods"] = methods.fingerprint(*named.values())
            setups = setups_of(TIERS[tier], self.seeds, values)
            if len(setups) > 1:
                require_copies(setups[0])
            inputs = with_inputs(setups[0]).inputs
            self._note_pictures(setups[0])
            name = system.name or name_of([preset or "", *named.values(), given.get("optimizer", "")]) or tier.value
            yield name, [replace(setup, inputs=inputs) for setup in setups], methods

    def _note_pictures(self, setup: Setup) -> None:
        deal = gather(setup)
        if setup.start and sum(map(bool, deal.train.counts)) < 2:
            raise SimulationError(f"{setup.data}: only one class: expected at least two")
        skipped = list(dict.fromkeys([*deal.train.skipped, *deal.test.skipped]))
        for message in skipped[:SHOWN_SKIPS]:
            self.note(f"left out: {message}")
        if len(skipped) > SHOWN_SKIPS:
            self.note(f"left out: {len(skipped) - SHOWN_SKIPS:,} more")
        for message in deal.train.notes:
            self.note(message)

    def _note_absent_devices(self, name: str, runs: Sequence[Run], devices: int) -> None:
        """A pretrained fleet leaves out devices as a real one does, for example if their labels contradict the rest."""
        counts = [row.devices for each in runs for row in each.rounds if row.kind == RoundCode.TUNE]
        if (fewest := min(counts, default=devices)) < devices:
            self.note(f"{name}: the fleet has fine-tuned on as few as {fewest} of its {devices} devices")

    def _note_stored(self, name: str, setups: Sequence[Setup]) -> None:
        stored = [CheckpointFolder(self.folder, setup) for setup in setups]
        if reused := sum(each.outcome.exists() or each.checkpoint.exists() for each in stored):
            runs = f"{reused} of {plural(len(setups), 'run')}"
            self.note(f"{name}: {runs} reused or resumed from {self.folder}; the option fresh starts over")
        elif any(CheckpointFolder(self.folder, replace(setup, inputs="")).outcome.exists() for setup in setups):
            self.note(f"{name}: the results of an earlier release in {self.folder} do not name their data: not reused")
