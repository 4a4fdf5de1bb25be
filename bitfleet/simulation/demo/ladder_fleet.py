"""The demo's pretrained fleet: three rungs with small inputs, and budgets that lead one device to each."""

import sys
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from itertools import cycle
from math import ceil
from pathlib import Path
from typing import Any, Final, NamedTuple

from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.records import DeviceChoice
from bitfleet.aggregator.storage.tables import RoundCode
from bitfleet.common.files.cache import is_cache_off
from bitfleet.common.number_formats import plural, size
from bitfleet.edge.system.cores import usable_cores
from bitfleet.edge.training.process import _NORMAL_PRIORITY
from bitfleet.protocol.costs.cost_model import Source, daily_j
from bitfleet.simulation.demo import say
from bitfleet.simulation.local.photo_fleet import PATIENCE_S, POLL_S, TRAINING_S, Json, PhotoFleet
from bitfleet.simulation.local.processes import NOTHING, Child

JOB: Final = {
    "gather_s": 0,
    "method": "mqat",  # eight and four bits share one training
    "training_passes": 960,  # each of three devices trains on the fewest pictures that a round can have
    "training_share": 0.01,  # the rest after a training outlasts the demo
    "min_per_precision": 1,  # a few validation pictures may favour a lower rung even on mains power
    "required_gain": -1,  # the table shows what fine-tuning does, even if validation sees no gain
    "turns": "none",  # a device alone has none here, and the fleet must not be credited with them
}
INFERENCES_PER_DAY: Final = 5_000_000
"""About two video streams. A device can save up an hour of its budget, which must pay for the whole demo."""
FAST_HEAP: Final = (
    f"glibc.malloc.mmap_threshold={32 << 20}:glibc.malloc.trim_threshold={64 << 20}:glibc.malloc.hugetlb=1"
)
"""Reuse freed memory. On a small board our programs return it immediately, and pay for that in page faults."""


class Step(Enum):
    """The steps of the pretrained demo, in their order."""

    START = "starting the aggregator"
    FIRST_MODEL = "the devices learn a first classifier"
    QUANTIZING = "quantizing and validating the rungs"
    FINE_TUNING = "fine-tuning and validating the rungs"
    TESTING = "testing the model files"

    def __str__(self) -> str:
        return f"step {list(Step).index(self) + 1} of {len(Step)}: {self.value}"


class Ladder(NamedTuple):
    """The top rung's input width, and each lower rung with its budget as a share of the top rung's energy.

    Each rung has fewer pixels than the one above. Bits alone save too little on some processors to set a budget by.
    A share lies midway between two rungs, so that noisy timings do not change the choice.
    """

    top_pixels: int
    budget_shares: Mapping[str, float]

    def with_pixels(self, text: str) -> str:
        """Give the top rung's name its size."""
        return f"{text}@{self.top_pixels}" if text == TOP_RUNG else text

    def for_devices(self, count: int) -> "Ladder":
        """Leave out the rungs that no device would run."""
        return Ladder(self.top_pixels, dict(list(self.budget_shares.items())[: count - 1]))


class LadderFleet(PhotoFleet):
    """A fleet that makes all its rungs, and then fine-tunes each once."""

    def __init__(
        self, folder: Path, progress: Callable[[str, float | None], None], ladder: Ladder, devices: int, broker: str
    ) -> None:
        job = JOB | {"min_devices": devices, "precisions": [TOP_RUNG, *ladder.budget_shares]}
        network = resized_network(folder / "network", ladder.top_pixels)
        settings = {"broker": broker, "start": str(network), "page": False}
        super().__init__(folder, lambda _: None, job, settings)
        self.children.environment["GLIBC_TUNABLES"] = FAST_HEAP
        self._trainer_threads = ceil(usable_cores() / devices)
        self._top = ladder.with_pixels(TOP_RUNG)
        self._shares = ladder.budget_shares
        self._progress = progress
        self._printed = set[int]()

    def start_agent(self, name: str, environment: Mapping[str, str] = NOTHING, **settings: Any) -> Child:
        """Someone waits for the demo, so its trainers do not make way for other programs, as a device's do."""
        settings.setdefault("trainer_threads", self._trainer_threads)
        return super().start_agent(name, {**environment, _NORMAL_PRIORITY: "1"}, **settings)

    def first_model(self) -> Path:
        """Request the lower rungs, wait until the devices have timed the first classifier, and return its file."""
        for rung in self._shares:
            self.api.put(f"/api/v1/ladder/{rung}/request", {"train": True})
        self._progress(str(Step.FIRST_MODEL), None)
        self.until(lambda: self.newest()["version"], "there is a model", PATIENCE_S, POLL_S)
        self.api.post("/api/v1/rounds/pause")  # with cached rungs, fine-tuning would begin before `set_budgets`
        self.until(lambda: self.running(1) >= self.agents.keys(), "the devices have a model", PATIENCE_S, POLL_S)
        self.until(lambda: all(map(_is_timed, self._devices().values())), "they have timed it", PATIENCE_S, POLL_S)
        return self.file_of(self.api.get(f"/api/v1/devices/{min(self.agents)}"))

    def set_budgets(self) -> None:
        """Give two of three devices a budget. It covers reading their pictures, and a share of the top rung."""
        devices = self._devices()
        for name, rung in zip(self.agents, cycle([None, *self._shares]), strict=False):
            if rung is not None:
                share = self._shares[rung]
                budget_j = round(reading_j(devices[name], rung) + share * _top_j(devices[name]))
                self.api.put(f"/api/v1/devices/{name}/budget", {"joules_per_day": budget_j})
                basis = f"its pictures' reading, and {100 * share:.0f} % of what {self._top} takes"
                say(f"{name} gets a budget of {budget_j:,} J a day: {basis}")
        self.api.post("/api/v1/rounds/resume")

    def untrained_files(self) -> dict[str, Path]:
        """Wait until fine-tuning begins, or turns out not to, and return the file of each rung."""

        def are_made() -> bool:
            has_begun = any(row["kind"] == RoundCode.TUNE for row in self.api.every("/api/v1/rounds"))
            rungs = self.rungs()
            return (has_begun and all(each["version"] for each in rungs)) or _are_idle(rungs)

        self._progress(str(Step.QUANTIZING), None)
        self._quantize_ahead()
        self.until(are_made, "the rungs are made", TRAINING_S, POLL_S)
        return self.rung_files()

    def _quantize_ahead(self) -> None:
        """The aggregator begins with the lowest rung. Make the others meanwhile; if that fails, it makes them too."""
        if is_cache_off():
            return
        program = [sys.executable, "-P", "-m", "bitfleet.simulation.demo.quantize_ahead"]
        start = self.api.get("/api/v1/models/0")["digest"]
        for rung in list(self._shares)[:-1]:
            command = [*program, str(self.state / "blobs"), start, TOP_RUNG, rung]
            self.children.add(Child(rung, command, self.folder / "logs" / "quantizing.log"))

    def fine_tuned(self) -> dict[str, Json]:
        """Print each round of fine-tuning until the last, and return the devices by id."""
        say(str(Step.FINE_TUNING))
        self.until(self._is_done, "the rungs are fine-tuned", TRAINING_S, POLL_S)
        return self.on_their_rungs()

    def rungs(self) -> list[Json]:
        return list(self.api.get("/api/v1/ladder")["rungs"])

    def on_their_rungs(self) -> dict[str, Json]:
        """Wait until each device runs the newest version of the rung that was chosen for it. Return them by id."""
        devices = dict[str, Json]()

        def have_arrived() -> bool:
            devices.update(self._devices())
            return all(map(self.is_on_its_rung, devices.values()))

        self.until(have_arrived, "the devices run their models", PATIENCE_S, POLL_S)
        return devices

    def is_on_its_rung(self, device: Json) -> bool:
        return not device["versions_behind"] and device["model_precision"] == device["precision"]

    def _devices(self) -> dict[str, Json]:
        return {name: self.api.get(f"/api/v1/devices/{name}") for name in self.agents}

    def _is_done(self) -> bool:
        """Look at the rungs only if no round is open, since requests take the aggregator's time."""
        rounds = self.api.every("/api/v1/rounds")
        for row in rounds:
            self._print_round(row)
        self._progress(str(Step.FINE_TUNING), None)
        return all(row["closed_at"] for row in rounds) and _are_idle(self.rungs())

    def _print_round(self, row: Json) -> None:
        updates = row["tasks"].get("accepted", 0)
        if row["kind"] == RoundCode.TUNE and row["closed_at"] and updates and row["number"] not in self._printed:
            self._printed.add(row["number"])
            sizes = f"{size(row['update_bytes'])} instead of {size(row['update_fp32_bytes'])}"
            rung = row["rung"] if row["rung"] in self._shares else self._top
            say(f"fine-tuning {rung}: merged {plural(updates, 'one-bit update')}, {sizes}")


def _are_idle(rungs: Sequence[Json]) -> bool:
    return not any(each["activity"]["is_busy"] for each in rungs)


def reading_j(device: Json, rung: str = TOP_RUNG) -> float:
    """Return what reading its pictures for a rung takes on a device in a day."""
    choice = DeviceChoice.view(device["decision"])
    need = choice.alternative(rung)
    return daily_j(need.reading_mj or 0.0, choice.inferences_per_day) if need else 0.0


def _is_timed(device: Json) -> bool:
    return bool(_top_j(device) and reading_j(device))


def _top_j(device: Json) -> float:
    """Return what the top rung takes on a device in a day, or 0 until the device has timed it."""
    needs = DeviceChoice.view(device["decision"]).alternatives
    timed = (each for each in needs if each.precision == TOP_RUNG and each.source != Source.PREDICTED.value)
    return next((each.j_per_day for each in timed), 0.0)
