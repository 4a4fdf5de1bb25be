"""One fixed history for each kind of fleet. Each takes an empty folder, and checks that it has gone as intended."""

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

from histories import history, shortcuts
from support.fleets.fleet import JOB, Fleet
from support.fleets.mask_helpers import answer_all, with_helpers
from support.fleets.solved_fleet import SOLVED, has, joined, ready, round_of
from support.inputs.strategies import random_tensors

from bitfleet.aggregator.api.control import device_changes
from bitfleet.aggregator.jobs.checked import Private
from bitfleet.aggregator.jobs.job import Job
from bitfleet.edge.agent.tasks import vote
from bitfleet.protocol.model.architecture import Norm
from bitfleet.protocol.model.precision import parse_several
from bitfleet.protocol.networks import cnn4

FINE_TUNE = "; ".join(["wait 700"] * 4)
WITH_BUDGETS = (
    f"start empty; join oak ant bee; join fir bee cat; wait 70; {FINE_TUNE}; budget fir 60; {FINE_TUNE};"
    " label oak dog 8; wait 70; sleep fir; rename main cat; restart root; wake fir; wait 70; join teak ant cat;"
    " budget teak 30; wait 400; restore main -3; wait 70; budget oak 0; delete oak bee all; wait 400; forget fir;"
    " budget oak none; settle together"
)
WITH_LEAVES = (
    f"start empty-with-leaves; join oak ant bee; join fir bee cat; wait 70; {FINE_TUNE}; budget fir 60; wait 400;"
    " label oak dog 8; wait 70; restart root; delete fir bee one; wait 70; forget oak; settle together"
)
HELPERS = ("hall", "library")
VOTERS_NETWORK = cnn4(width=0.125, input_shape=(1, 8, 8), classes=3, norm=Norm.GROUP)


def _play(steps: str) -> None:
    with history.workshop() as shop:
        outcome = history.replay(shop, steps)
    assert not outcome.code, outcome.detail
    assert outcome.text == steps, f"a step has become impossible: {outcome.text}"


@contextmanager
def _scripted(folder: Path, job: Job) -> Iterator[Fleet]:
    with shortcuts.installed(), patch("bitfleet.edge.agent.tasks.urandom", random.Random(0).randbytes):
        shortcuts.ids.seed(0)
        fleet = Fleet(folder, job)
        try:
            yield fleet
        finally:
            fleet.context.store.close()


def masked(folder: Path) -> None:
    with _scripted(folder, replace(SOLVED, helpers=HELPERS, min_devices=3)) as fleet:
        helpers = with_helpers(ready(fleet), *HELPERS)

        def solve() -> None:
            round_of(fleet)
            answer_all(helpers)
            fleet.run_and_quantize()

        first = joined(fleet, "a", ant=range(20), bee=range(7))
        joined(fleet, "b", bee=range(7, 20))
        joined(fleet, "c", cat=range(20))
        solve()
        has(first, ant=range(25), dog=range(10))
        solve()
        fleet.restart()
        joined(fleet, "d", elk=range(15))
        solve()
        assert fleet.version() == 3


def from_scratch(folder: Path) -> None:
    with _scripted(folder, replace(JOB, rounds=4, recipe="uniform:4")) as fleet:
        fleet.connected("a", "b", samples=100)
        (late,) = fleet.connected("c", samples=40)
        fleet.complete()
        device_changes.set_budget(fleet.shared, "b", 0.5)
        fleet.complete()
        fleet.restart()
        fleet.connected("d", precisions=("W4A8", "W1A8"))
        late.decline(late.offer())
        fleet.complete()
        fleet.complete()
        fleet.run_and_quantize()
        assert fleet.version() == 4


def private(folder: Path) -> None:
    job = replace(JOB, architecture=VOTERS_NETWORK.spec, recipe="stosign", classes=("cat", "dog", "owl"), rounds=0)
    with _scripted(folder, replace(job, private=Private(epsilon=20.0, rounds=3, least=4))) as fleet:
        voters = fleet.connected("a", "b", "c", "d")
        for _ in range(3):
            fleet.run()
            for device in voters:
                offer = device.offer()
                learned = random_tensors(VOTERS_NETWORK, *parse_several(offer.precision))
                device.upload(offer, vote(offer, learned), samples=1, loss=0.0, accuracy=0.0)
            fleet.restart()
        fleet.run_and_quantize()
        assert fleet.version() == 3


HISTORIES: dict[str, Callable[[Path], None]] = {
    "pretrained": lambda _: _play(WITH_BUDGETS),
    "masked": masked,
    "from-scratch": from_scratch,
    "private": private,
    "leaves": lambda _: _play(WITH_LEAVES),
}
