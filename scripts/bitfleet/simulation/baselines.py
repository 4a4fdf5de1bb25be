"""The two baselines of federated learning: each client alone, and all data in one place. Neither sends anything."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np

from bitfleet.aggregator.merge.optimizers import FEDAVG
from bitfleet.aggregator.merge.robust import MEAN
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.simulation.partition import gather
from bitfleet.simulation.runs import Run, clients_of, run_of_outcome
from bitfleet.simulation.setup import Outcome, Setup, SimulationError
from bitfleet.simulation.summary import SystemResult, totals_of

ALONE: Final = "each client alone"
TOGETHER: Final = "all data in one place"
MOST_CLIENTS: Final = 200
"""Each client takes a run of its own, whose models stay in memory."""


def setups_to_run(fleet: Setup) -> list[Setup]:
    """Return the runs that the baselines of a fleet need. They train as it does, but without compression."""
    if fleet.devices > MOST_CLIENTS:
        raise SimulationError(f"baselines for {fleet.devices:,} devices: expected at most {MOST_CLIENTS}")
    return [_pooled(fleet), *(setup for setup in _alone(fleet) if not _is_trivial(setup))]


def runs_of(fleet: Setup, outcomes: Mapping[Setup, Outcome], folder: Path) -> Iterator[Run]:
    deal = gather(fleet)
    parts = []
    for setup in _alone(fleet):
        name = f"{deal.name_of(setup.alone)} alone"
        run = _constant_run(name, setup) if _is_trivial(setup) else run_of_outcome(name, outcomes[setup], folder)
        parts.append(_without_traffic(run))
    yield _summed_up(parts, len(deal.test))
    yield from (replace(run, is_part=True, clients=[]) for run in parts)
    yield _without_traffic(run_of_outcome(TOGETHER, outcomes[_pooled(fleet)], folder))


def _pooled(fleet: Setup) -> Setup:
    plain = replace(fleet, private=0.0, attack="", vote=False, optimizer=FEDAVG, own_methods="")
    plain = replace(plain, recipe="fp32", downlink="fp32", rates=FIXED, merge=MEAN)
    return replace(plain, clients=fleet.devices, devices=1, sampled=1, once=bool(fleet.start))


def _alone(fleet: Setup) -> list[Setup]:
    """A client without test pictures of its own is left out, if others have theirs."""
    own_tests = gather(fleet).own_tests
    tested = (client for client in range(fleet.devices) if not own_tests or len(own_tests[client]))
    return [replace(_pooled(fleet), alone=client) for client in tested]


def _is_trivial(setup: Setup) -> bool:
    """Whether a client has a single class, from which a pretrained fleet makes no model."""
    deal = gather(setup)
    return bool(setup.start) and len(np.unique(deal.train.labels_N[deal.parts[0]])) == 1


def _constant_run(system: str, setup: Setup) -> Run:
    """A client with one class always answers with that."""
    deal = gather(setup)
    correct_N = np.equal(deal.test.labels_N, deal.train.labels_N[deal.parts[0][0]]).astype(np.float64)
    accuracy = float(correct_N.mean())
    facts = {"accuracy": accuracy, "accuracy_range": (accuracy, accuracy), "accuracy_before": accuracy}
    summary = [
        SystemResult(system, rung, **facts, **totals_of([]), model_bytes=0, inference_mj=0.0)  # type: ignore[arg-type]
        for rung in setup.evaluate
    ]
    clients = [row for rung in setup.evaluate for row in clients_of(system, setup, rung, deal.accuracies(correct_N))]
    return Run(system, setup.seed, [], summary, clients, len(deal.test), None)


def _without_traffic(run: Run) -> Run:
    rounds = [
        replace(each, bits_up=None, bits_down=None, up_bytes=0, down_bytes=0, modelled_radio_mj=0.0)
        for each in run.rounds
    ]
    return replace(run, rounds=rounds, summary=[replace(row, **totals_of(rounds)) for row in run.summary])


def _summed_up(parts: Sequence[Run], test_pictures: int) -> Run:
    """Average the clients by their test pictures, so that the result covers the same ones as a fleet's."""
    weights = [run.test_pictures for run in parts]
    summary = []
    for rows in zip(*(run.summary for run in parts), strict=True):
        accuracy = fmean([row.accuracy for row in rows], weights)
        before = [row.accuracy_before for row in rows if row.accuracy_before is not None]
        untrained = sum(bool(row.why_untrained) for row in rows)
        total = replace(
            max(rows, key=lambda row: row.model_bytes),
            system=ALONE,
            accuracy=accuracy,
            accuracy_range=(accuracy, accuracy),
            accuracy_before=fmean(before, weights) if len(before) == len(rows) else None,
            why_untrained=f"{untrained} of {len(rows)} clients kept the pretrained layers" if untrained else "",
        )
        summary.append(total)
    clients = [replace(row, system=ALONE) for run in parts for row in run.clients]
    return Run(ALONE, parts[0].seed, [], summary, clients, test_pictures, None)
