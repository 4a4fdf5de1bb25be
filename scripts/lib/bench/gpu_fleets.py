"""Part of `scripts/bench/gpu`: a real fleet in which one of three agents trains on the GPU, and one with three engines.

Both fleets of a seed have the same pictures, and talk over MQTT. One training serves eight and four bits at 96 pixels.
The spread of an accuracy is the range of the runs, and that of a difference is its 95 % confidence interval.
"""

import json
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict, dataclass
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from evidence import Figure, averaged

from bench.harness import console
from bench.learning_figures import paired
from bench.learning_pictures import photographs_of, score
from bench.learning_runs import Run
from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.aggregator.storage.tables import RoundCode
from bitfleet.edge.agent.preference import Outcome, last_choice
from bitfleet.edge.settings.config import ENGINE, read_config
from bitfleet.model import Model
from bitfleet.simulation.local.photo_fleet import TRAINING_S, Json, PhotoFleet

PIXELS: Final = 96
RUNGS: Final = ("W8A8", "W4A4")
DEVICES: Final = ("first", "second", "third")
QUICK_PASSES: Final = 96
POLL_S: Final = 3.0


@dataclass(frozen=True)
class Accuracies:
    """A fleet's accuracy on the test pictures, in percent and by rung."""

    before: dict[str, float]
    after: dict[str, float]


@dataclass(frozen=True)
class Pair:
    """The two fleets of a set and a seed."""

    data: str
    seed: int
    engine: Accuracies
    mixed: Accuracies


def outcomes_of(sets: Sequence[Path], seeds: int, trainer: str, folder: Path, jobs: int, *, quick: bool) -> list[Pair]:
    """Play all fleets that `folder` does not have yet. Those that need the GPU come first."""
    job = {"training_passes": QUICK_PASSES} if quick else {}
    runs = [Run(data.resolve(), RUNGS, seed=seed, job=job) for seed in range(seeds) for data in sets]
    with ProcessPoolExecutor(jobs, get_context("spawn")) as pool:
        mixed, engine = ([pool.submit(_outcome_of, run, each, folder) for run in runs] for each in (trainer, ENGINE))
        outcomes = zip(runs, engine, mixed, strict=True)
        return [Pair(run.data.name, run.seed, alone.result(), beside.result()) for run, alone, beside in outcomes]


def _outcome_of(run: Run, trainer: str, folder: Path) -> Accuracies:
    file = folder / f"{run.data.name}-{trainer}-{run.seed}{'-quick' if run.job else ''}.json"
    if not file.exists():
        folder.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(prefix="bitfleet-bench-") as name:
            file.write_text(json.dumps(asdict(_play(run, trainer, Path(name)))))
    outcome = Accuracies(**json.loads(file.read_text()))
    rungs = (f"{rung} {outcome.before[rung]:.1f} to {outcome.after[rung]:.1f} %" for rung in RUNGS)
    console.print(f"{run.data.name}, seed {run.seed}, {trainer}: {', '.join(rungs)}")
    return outcome


def _play(run: Run, trainer: str, folder: Path) -> Accuracies:
    everyone = {"min_devices": len(DEVICES), "quorum": 1.0}
    job = {"seed": run.seed, "precisions": RUNGS, "method": "mqat", **everyone, **run.job}
    start = resized_network(folder / "start", PIXELS)
    photographs = photographs_of(run)
    with PhotoFleet(folder, lambda _: None, job, {"start": str(start)}) as fleet:
        fleet.api.put(f"/api/v1/ladder/{RUNGS[1]}/request", {"train": True})
        for index, name in enumerate(DEVICES):
            share = {label: files[index :: len(DEVICES)] for label, files in photographs.items()}
            fleet.join(name, share, trainer=ENGINE if index else trainer, trainer_threads=1)
        fleet.until(lambda: _has_begun(fleet), "fine-tuning begins", TRAINING_S, POLL_S)
        before = _accuracies(run, fleet)
        fleet.until(lambda: _is_finished(fleet), "the rungs are fine-tuned", TRAINING_S, POLL_S)
        after = _accuracies(run, fleet)
        _require_everyone(fleet, trainer)
    return Accuracies(before, after)


def _accuracies(run: Run, fleet: PhotoFleet) -> dict[str, float]:
    return {rung: score(run, Model(file.read_bytes())).accuracy for rung, file in fleet.rung_files().items()}


def _has_begun(fleet: PhotoFleet) -> bool:
    return bool(_trainings(fleet)) and all(each["version"] for each in fleet.api.get("/api/v1/ladder")["rungs"])


def _is_finished(fleet: PhotoFleet) -> bool:
    if not all(row["closed_at"] for row in fleet.api.every("/api/v1/rounds")):
        return False
    return not any(each["activity"]["is_busy"] for each in fleet.api.get("/api/v1/ladder")["rungs"])


def _trainings(fleet: PhotoFleet) -> list[Json]:
    return [row for row in fleet.api.every("/api/v1/rounds") if row["kind"] == RoundCode.TUNE]


def _require_everyone(fleet: PhotoFleet, trainer: str) -> None:
    """The comparison means nothing if an agent missed a round, or if the engine did PyTorch's work."""
    updates = [row["tasks"].get("accepted", 0) for row in _trainings(fleet)]
    if set(updates) - {0} != {len(DEVICES)}:  # a round that made way for other work has none
        raise SystemExit(f"the rounds of fine-tuning had {updates} updates: expected {len(DEVICES)} each")
    choice = last_choice(read_config(fleet.folder / DEVICES[0] / "edge.toml"))
    if trainer != ENGINE and (choice is None or choice.outcome is not Outcome.USED):
        raise SystemExit(f"PyTorch did not train: {choice}")


def fleet_figures(pairs: Sequence[Pair]) -> Iterator[Figure]:
    for rung in RUNGS:
        name = f"fleet.{rung}@{PIXELS}"
        engine = {f"{each.data} {each.seed}:": each.engine.after[rung] for each in pairs}
        mixed = {f"{each.data} {each.seed}:": each.mixed.after[rung] for each in pairs}
        yield averaged(f"{name}.before", [each.engine.before[rung] for each in pairs], "%", note="before fine-tuning")
        yield averaged(f"{name}.engine", list(engine.values()), "%", note="three engines")
        yield averaged(f"{name}.mixed", list(mixed.values()), "%", note="a GPU and two engines")
        yield paired(f"{name}.difference", mixed, engine, "mixed minus engine")
