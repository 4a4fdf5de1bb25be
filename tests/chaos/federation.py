"""A small federation of real processes and a real broker, which trains from scratch.

All randomness comes from the job's seed, so two federations that merge the same updates end with identical models,
whatever happened to their processes.
"""

from collections import Counter
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
from fleets.mortal import NO_SCHEDULES, MortalFleet, Schedules
from fleets.plain_job import PLAIN_JOB
from sqlalchemy import select

from bitfleet.aggregator.storage.tables import Model, Round, RoundState, Update
from bitfleet.simulation.local.processes import NOTHING
from bitfleet.simulation.samples import load_digits

DEVICES = ("pi-0", "pi-1")
PICTURES = 24
JOB = PLAIN_JOB | {
    "architecture": "cnn4:width=0.5,input=1x8x8,classes=10",
    "precisions": ["W4A8"],
    "min_devices": len(DEVICES),
    "quorum": 1.0,
    "deadline_s": 120.0,
    "batch": 8,
    "seed": 5,
}
STRAIGHT = ["planned", "offered", "collecting", "merging", "validating", "committed", "announced"]
"""The states of a round in which all goes well."""


class Federation(MortalFleet):
    """One aggregator, its broker and two agents in `folder`."""

    def __init__(
        self,
        folder: Path,
        rounds: int,
        broker: str,
        schedules: Schedules = NO_SCHEDULES,
        job: Mapping[str, Any] = NOTHING,
    ) -> None:
        super().__init__(folder, {**JOB, "rounds": rounds, **job}, {"fleet": "chaos", "broker": broker}, schedules)
        self.rounds = rounds

    def populate(self) -> None:
        """Start the agents."""
        digits = load_digits()
        for index, name in enumerate(DEVICES):
            mine = slice(index * PICTURES, (index + 1) * PICTURES)
            pictures = (digits.images[mine, None] * (255 / 16)).astype(np.uint8)
            np.savez(self.folder / f"{name}.npz", pictures=pictures, labels=digits.target[mine])
            self.start_agent(name, data=str(self.folder / f"{name}.npz"))

    def finish(self) -> dict[int, str]:
        """Wait for the last round, and return the SHA-256 of the weights after each round."""
        self.until_round(self.rounds, RoundState.ANNOUNCED)
        self.until(lambda: not self.unsent(), "every update has its receipt", 150)
        return {model.version: model.digest for model in self.rows(select(Model))}

    def until_round(self, number: int, state: RoundState) -> None:
        """Wait until a round reaches a long-lasting state."""
        found = select(Round.number).where(Round.number == number, Round.state == state)
        self.until(lambda: self.rows(found), f"round {number} is {state}", 150)

    def everything_counted_once(self) -> bool:
        counted = Counter((update.round, update.device, update.accepted) for update in self.rows(select(Update)))
        return counted == Counter(product(range(1, self.rounds + 1), DEVICES, [True]))
