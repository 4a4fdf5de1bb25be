"""The demo's pretrained fleet: three rungs with small inputs, and budgets that lead one device to each."""

import json
from collections.abc import Callable, Mapping, Sequence
from itertools import cycle, pairwise
from math import sqrt
from pathlib import Path
from typing import Final, NamedTuple

from aggregator.api.words import size
from aggregator.ladder.training.rungs import ROUNDS
from aggregator.pretrained import network as pretrained
from aggregator.storage.records import DeviceChoice
from aggregator.storage.tables import RoundCode
from bitfleet.demo.launch import say
from bitfleet.local.photo_fleet import PATIENCE_S, POLL_S, TRAINING_S, Json, PhotoFleet
from protocol.cli.text import plural

PASSES: Final = 960
"""A third of the default. Each of three devices then trains on the fewest pictures that a round can have."""
CHEAPER: Final = 0.85
"""A rung counts as cheaper at this share of the energy above it. Timings vary too much for a smaller gap."""


class Inputs(NamedTuple):
    """The width of the network's input at eight bits, and at fewer."""

    top_pixels: int
    lower_pixels: int

    @property
    def rungs(self) -> list[str]:
        return ["W8A8", f"W4A4@{self.lower_pixels}", f"W1A4@{self.lower_pixels}"]


class LadderFleet(PhotoFleet):
    """Prints each round of training, and keeps each rung's file from before training in `untrained`."""

    def __init__(
        self, folder: Path, progress: Callable[[str, float | None], None], inputs: Inputs, devices: int, broker: str
    ) -> None:
        job = {"min_devices": devices, "gather_s": 0, "training_share": 1.0, "training_passes": PASSES}
        network = resized_network(folder / "network", inputs.top_pixels)
        settings = {"broker": broker, "start": str(network), "page": False}
        super().__init__(folder, lambda _: None, job | {"precisions": inputs.rungs}, settings)
        self.untrained = dict[str, Path]()
        self._rungs = inputs.rungs
        self._progress = progress
        self._targets = dict[str, str]()
        self._printed = set[int]()
        self._round_count = 0
        self._goals = dict[str, str]()
        self._requested = ""

    def first_model(self) -> Path:
        """Wait until the devices run the first classifier, and return its file. Rounds are then paused."""
        self._progress("the devices start, and compute the features of their pictures", None)
        self.until(self._have_a_model, "the devices have a model", PATIENCE_S, POLL_S)
        return self.file_of(self.api.get(f"/api/v1/devices/{min(self.agents)}"))

    def _have_a_model(self) -> bool:
        """Pause during the first round that works, or the fleet would train the top rung before there are budgets."""
        is_under_way = any(not row["ending"] for row in self.api.every("/api/v1/rounds"))
        self.api.post(f"/api/v1/rounds/{'pause' if is_under_way else 'resume'}")
        return self.running(1) >= self.agents.keys()

    def train(self) -> dict[str, Json]:
        """Give budgets to two of three devices, and wait until the lowest rung is trained. Return the devices by id.

        A fleet would go on to train the higher rungs, which gain little and would double the demo's time.
        """
        self._targets = dict(zip(self.agents, cycle(self._rungs), strict=False))
        self._goals = dict(self._targets)
        for device in self._devices().values():
            self._steer(device)
        self._request_lowest()
        self.api.post("/api/v1/rounds/resume")
        self.until(self._is_done, "the lowest rung is trained", TRAINING_S, POLL_S)
        self.api.post("/api/v1/rounds/pause")
        return self.on_their_rungs()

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
        """Look closer only if a round has changed or none is open, since requests take the aggregator's time."""
        rounds = self.api.every("/api/v1/rounds")
        is_open = any(row["closed_at"] is None for row in rounds)
        if is_open and len(rounds) == self._round_count:
            return False
        self._round_count = len(rounds)
        for device in self._devices().values():
            self._steer(device)
        for row in rounds:
            self._print_round(row)
        lowest = self._request_lowest()
        rungs = {each["precision"]: each for each in self.api.get("/api/v1/ladder")["rungs"]}
        self._keep_untrained(rungs)
        self._show_progress(lowest, rounds)
        is_made = all(rungs[name]["version"] or not rungs[name]["activity"]["is_busy"] for name in self._goals.values())
        return is_made and not rungs[lowest]["activity"]["is_busy"]

    def _request_lowest(self) -> str:
        """Request the lowest rung that a budget is for, with training, and return its name."""
        lowest = max(self._goals.values(), key=self._rungs.index)
        if lowest != self._requested:
            if self._requested:
                self.api.post(f"/api/v1/ladder/{self._requested}/request", method="DELETE")
            self.api.put(f"/api/v1/ladder/{lowest}/request", {"train": True})
            self._requested = lowest
        return lowest

    def _show_progress(self, rung: str, rounds: Sequence[Json]) -> None:
        done = sum(row["rung"] == rung and row["number"] in self._printed for row in rounds) / ROUNDS
        if rung not in self.untrained:
            self._progress("quantizing and testing the rungs that the budgets call for", None)
        elif done < 1:
            self._progress(f"training {rung}", done)
        else:
            self._progress(f"testing the trained {rung}", None)

    def _keep_untrained(self, rungs: Mapping[str, Json]) -> None:
        for name, rung in rungs.items():
            if rung["version"] and not rung["trained"] and name not in self.untrained:
                self.untrained[name] = self.file(rung["version"], name)

    def _steer(self, device: Json) -> None:
        """Set a device's budget, and again if a rung turns out to cost more or less than predicted."""
        needs = {each.precision: each.j_per_day for each in DeviceChoice.view(device["decision"]).alternatives}
        if not (device["model_version"] and needs.keys() >= set(self._rungs)):
            return
        wanted = self._rungs[: self._rungs.index(self._targets[device["id"]]) + 1]
        budget = budget_for([needs[name] for name in wanted], device["limit_j_per_day"])
        fitting = (name for name in wanted if budget is None or needs[name] <= budget)
        self._goals[device["id"]] = next(fitting, self._goals[device["id"]])
        if budget != device["limit_j_per_day"] and budget is not None:
            self.set_budget(device["id"], budget)
            say(f"{device['id']} gets a budget of {budget:,.0f} J a day; W8A8 takes {needs['W8A8']:,.0f}")

    def _print_round(self, row: Json) -> None:
        updates = row["tasks"].get("accepted", 0)
        if row["kind"] == RoundCode.TUNE and row["closed_at"] and updates and row["number"] not in self._printed:
            self._printed.add(row["number"])
            sizes = f"{size(row['update_bytes'])} instead of {size(row['update_fp32_bytes'])}"
            say(f"a round of training for {row['rung']}: {plural(updates, 'one-bit update')}, {sizes}")


def budget_for(needs_j: Sequence[float], budget_j: float | None) -> float | None:
    """Return a budget for the last rung that is cheaper than the one above it. `budget_j` is kept if it is one."""
    gaps = [(lower_j, higher_j) for higher_j, lower_j in pairwise(needs_j) if lower_j <= CHEAPER * higher_j]
    if not gaps:
        return budget_j
    lower_j, higher_j = gaps[-1]
    if budget_j is not None and lower_j <= budget_j < higher_j:
        return budget_j
    return round(sqrt(lower_j * higher_j))


def resized_network(folder: Path, pixels: int) -> Path:
    """Make a folder with the default network, for smaller pictures."""
    config: Mapping[str, object] = {**pretrained.DEFAULT_CONFIG, "input_size": (3, pixels, pixels)}
    folder.mkdir()
    (folder / pretrained.CONFIG).write_text(json.dumps(config))
    (folder / pretrained.CARD).write_text(f"license: {pretrained.DEFAULT_LICENCE}\n")
    (folder / pretrained.WEIGHTS).symlink_to(pretrained.DEFAULT.fetch(pretrained.WEIGHTS, pretrained.DEFAULT_SHA256))
    return folder
