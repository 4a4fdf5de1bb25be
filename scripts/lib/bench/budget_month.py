"""Checks that no day exceeds a device's budget, in 30 simulated days with answers, labels and training.

The aggregator is real, and the devices are scripted (tests/support/fleets/month.py). The day of joining is left out,
and so are the radio and the agent's own waiting.
"""

import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Final

from bitfleet.machine.evidence import Figure, at_most, measured
from bitfleet.package.source import ROOT

from bench.harness import progress, scratch

DAYS: Final = 30
MOST: Final = 1.1


def figures(*, quick: bool) -> Iterator[Figure]:
    sys.path.append(str(ROOT / "tests"))
    fleets = import_module("support.fleets.fleet")
    script = import_module("support.fleets.month")
    folder = scratch() / "month"
    folder.mkdir()
    month = script.Month.begin(lambda job: fleets.Fleet(folder, job), script.OWNERS)
    for _ in progress(range(2 if quick else DAYS), "days"):
        month.pass_day()
    for name, owner in script.OWNERS.items():
        if owner.budget != "mains":
            shares = month.shares(name)
            note = f"budget {owner.budget}, runs {month.runs(name)}, {len(month.trainings(name))} rounds of training"
            yield measured(f"month.{name}", max(shares), "of the budget", at_most(MOST), note, of=len(shares))
    month.fleet.context.store.close()
