"""A default fleet of real agents, small enough to kill hundreds of times, and an audit of what it has learned.

It starts from an untrained network, so that training is sure to improve it. Its devices have class folders of digits.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise, product
from pathlib import Path
from typing import Final

import numpy as np
from PIL import Image
from sqlalchemy import select

from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.runs import ROUNDS
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.storage.tables import Device, Export, Model, Round, RoundCode, Update
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, encode
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32
from bitfleet.simulation.samples import load_digits
from fleets.mortal import MortalFleet, Schedules

NETWORK: Final = "cnn4:width=0.25,input=1x8x8,classes=10"
DEVICES: Final = ("pi-0", "pi-1")
PICTURES: Final = 150
"""Each device's pictures at the start."""
JOB: Final = {
    "classifier": "solved",
    "min_devices": len(DEVICES),
    "training_passes": 3600,
    "batch": 16,
    "learning_rate": 0.05,
    "required_gain": -1,  # all digits are similar pictures, on which a small gain would not be released
}


class DigitFleet(MortalFleet):
    """`labels` counts the pictures that its devices have, by class."""

    def __init__(self, folder: Path, schedules: Schedules) -> None:
        start = folder / "start.bf"
        super().__init__(folder, JOB, {"start": str(start), "keep_rounds": 0}, schedules)
        folder.mkdir(parents=True, exist_ok=True)
        header = Header(NETWORK, "fp32", "fp32", Content.WEIGHTS, pictures=100)
        start.write_bytes(encode(header, initial_tensors(networks.parse(NETWORK), FP32, 0), np.random.default_rng(0)))
        self.labels = Counter[str]()
        self._digits = load_digits()

    def populate(self) -> None:
        """Start the agents, with their first pictures."""
        for name in DEVICES:
            self.label(name, PICTURES)
            self.start_agent(name, data=str(self.folder / f"{name}-pictures"))

    def label(self, device: str, count: int = 1) -> None:
        """Give a device pictures that the fleet has not seen."""
        for number in range(self.labels.total(), self.labels.total() + count):
            name = str(self._digits.target[number])
            folder = self.folder / f"{device}-pictures" / name
            folder.mkdir(parents=True, exist_ok=True)
            Image.fromarray((self._digits.images[number] * (255 / 16)).astype(np.uint8)).save(folder / f"{number}.png")
            self.labels[name] += 1

    def is_done(self) -> bool:
        """Whether both devices run a trained version that was solved with all pictures."""
        newest = self._released()[-1]
        is_complete = newest.pictures == self.labels.total()
        files = self.rows(select(Export.digest).where(Export.version == newest.version))
        is_installed = all(row.info_or_blank.model_digest in files for row in self.rows(select(Device)))
        return bool(newest.trained) and is_complete and is_installed and not self.unsent()

    def faults(self) -> Iterator[str]:
        """Report what was lost or counted twice. Call this when the fleet `is_done`."""
        versions = self._released()
        if versions[-1].coverage != self.labels:
            yield f"the newest version has the pictures {versions[-1].coverage}, and the devices {dict(self.labels)}"
        for before, after in pairwise(versions):
            if lost := Counter(before.coverage) - Counter(after.coverage):
                yield f"version {after.version} has lost the pictures {dict(lost)}"
        for row in self.rows(select(Round).where(Round.ending.not_in(["", Ending.PAUSED]))):
            yield f"round {row.number} has failed: {row.note}"
        for update in self.rows(select(Update).where(~Update.accepted)):
            yield f"round {update.round}: an update of {update.device} was rejected: {update.reason}"
        yield from self._training_faults(versions[-1].trained_in)

    def _training_faults(self, trained_in: list[int]) -> Iterator[str]:
        """The version must have one update of each device for each round of training, and no other may exist."""
        training = select(Round.number).where(Round.kind == RoundCode.TUNE)
        updates = self.rows(select(Update).where(Update.round.in_(training)))
        merged = Counter((update.merged, update.device) for update in updates)
        if len(trained_in) != ROUNDS or merged != Counter(product(trained_in, DEVICES)):
            yield f"the version was trained in the rounds {trained_in}, and updates were merged as {dict(merged)}"

    def _released(self) -> list[Model]:
        return self.rows(select(Model).where(Model.released, Model.rung == TOP_RUNG).order_by(Model.version))
