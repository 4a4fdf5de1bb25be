"""Checks that no day exceeds a device's budget, in 30 simulated days with answers, labels and training.

The aggregator is real, and the devices are scripted (tests/support/fleets/month.py). The day of joining is left out,
and so are the radio and the agent's own waiting.
"""

from collections.abc import Iterator
from typing import Final

from evidence import Figure, at_most, measured

from bench.harness import of_the_tests, progress, scratch

DAYS: Final = 30
MOST: Final = 1.05


def figures(*, quick: bool) -> Iterator[Figure]:
    fleets = of_the_tests("support.fleets.fleet")
    script = of_the_tests("support.fleets.month")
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
