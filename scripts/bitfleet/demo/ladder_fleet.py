"""The demo's pretrained fleet: three rungs with small inputs, and budgets that lead one device to each."""

import json
import time
from collections.abc import Callable, Mapping, Sequence
from itertools import cycle, pairwise
from math import sqrt
from operator import itemgetter
from pathlib import Path
from typing import Final, NamedTuple

from aggregator.api.words import size
from aggregator.ladder.training.rungs import rounds_of
from aggregator.pretrained import network as pretrained
from aggregator.storage.records import DeviceChoice
from aggregator.storage.tables import RoundCode
from bitfleet.demo.launch import say
from bitfleet.local.photo_fleet import PATIENCE_S, POLL_S, TRAINING_S, Json, PhotoFleet
from protocol.cli.text import plural
from protocol.model.rungs import parse_rung

PASSES: Final = 960
"""A third of the default. Each of three devices then trains on the fewest pictures that a round can have."""
REST_S: Final = 12.0
"""A fleet that opens no round for this long has decided not to train."""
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
        self._changed_s = 0.0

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
        for device in self._devices().values():
            self._steer(device)
        self.api.post("/api/v1/rounds/resume")
        self._changed_s = time.monotonic()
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
        """A device that is changing rungs still reports a version of the previous one, which may be newer."""
        return not device["versions_behind"] and device["precision"] in self.digests(device["model_version"])

    def _devices(self) -> dict[str, Json]:
        return {name: self.api.get(f"/api/v1/devices/{name}") for name in self.agents}

    def _is_done(self) -> bool:
        """Look closer only if a round has changed or none is open, since requests take the aggregator's time."""
        rounds = self.api.every("/api/v1/rounds")
        is_open = any(row["closed_at"] is None for row in rounds)
        if is_open or len(rounds) != self._round_count:
            self._changed_s = time.monotonic()
        if is_open and len(rounds) == self._round_count:
            return False
        self._round_count = len(rounds)
        devices = self._devices().values()
        self._keep_untrained()
        for device in devices:
            self._steer(device)
        for row in rounds:
            self._print_round(row)
        wanted = {name for device in devices for name in DeviceChoice.view(device["decision"]).wants.split()}
        if not wanted or wanted - self.untrained.keys():
            self._progress("quantizing and testing the rungs that the budgets call for", None)
            return time.monotonic() - self._changed_s > PATIENCE_S
        return self._is_trained(max(wanted, key=self._rungs.index), rounds)

    def _is_trained(self, rung: str, rounds: Sequence[Json]) -> bool:
        """Whether the fleet has gone on to train another rung, or has nothing left to do."""
        own = [row for row in rounds if row["kind"] == RoundCode.TUNE and row["rung"] == rung]
        done = sum(row["number"] in self._printed for row in own) / rounds_of(parse_rung(rung))
        self._progress(f"training {rung}" if done < 1 else f"testing the trained {rung}", done if done < 1 else None)
        last = max(rounds, key=itemgetter("number"))
        has_gone_on = done >= 1 and last["kind"] == RoundCode.TUNE and last not in own
        return has_gone_on or time.monotonic() - self._changed_s > REST_S

    def _keep_untrained(self) -> None:
        for rung in self.api.get("/api/v1/ladder")["rungs"]:
            name = rung["precision"]
            if rung["version"] and not rung["trained"] and name not in self.untrained:
                self.untrained[name] = self.file(rung["version"], name)

    def _steer(self, device: Json) -> None:
        """Set a device's budget, and again if a rung turns out to cost more or less than predicted."""
        needs = {each.precision: each.j_per_day for each in DeviceChoice.view(device["decision"]).alternatives}
        if not (device["model_version"] and needs.keys() >= set(self._rungs)):
            return
        wanted = self._rungs[: self._rungs.index(self._targets[device["id"]]) + 1]
        budget = budget_for([needs[name] for name in wanted], device["limit_j_per_day"])
        if budget != device["limit_j_per_day"] and budget is not None:
            self.set_budget(device["id"], budget)
            self._changed_s = time.monotonic()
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
