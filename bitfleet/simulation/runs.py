"""A finished run in the same form for both kinds of fleet: its rounds, its totals, its clients and its models."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np

from bitfleet.aggregator.api.round_results import RoundResult, bits_per_value
from bitfleet.aggregator.merge.optimizers import FEDAVG
from bitfleet.aggregator.merge.rules import MEAN
from bitfleet.aggregator.planner.accuracy import Basis
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.aggregator.storage.tables import RoundCode
from bitfleet.protocol import networks
from bitfleet.protocol.costs.energy import inference_energy, model_bytes
from bitfleet.protocol.model.precision import Precision
from bitfleet.simulation.checkpoint import CheckpointFolder
from bitfleet.simulation.partition import fleet_of, gather
from bitfleet.simulation.rounds import model_file
from bitfleet.simulation.runner import final_model
from bitfleet.simulation.setup import POOLED, Outcome, Setup, SimulationError
from bitfleet.simulation.summary import ALONE, TOGETHER, ClientResult, SystemResult, totals_of


@dataclass(frozen=True)
class Run:
    """One system with one seed. `file_at` returns the ONNX file of a precision in `summary`.

    The runs of single clients have `is_part`: another run sums them up.
    """

    system: str
    seed: int
    rounds: Sequence[RoundResult]
    summary: Sequence[SystemResult]
    clients: Sequence[ClientResult]
    test_pictures: int
    file_at: Callable[[str], bytes] | None
    averaged_rounds: int = 1
    is_part: bool = False


def run_of_outcome(system: str, outcome: Outcome, folder: Path) -> Run:
    """Read all that the run needs from `folder`, which may be temporary."""
    setup = outcome.setup
    file_at: Callable[[str], bytes]
    own = dict[str, list[float | None]]()
    if setup.start:
        fleet = CheckpointFolder(folder, setup).fleet_result()
        rounds = [replace(each, system=system) for each in fleet.rounds]
        summary = [replace(each, system=system) for each in fleet.summary]
        own = fleet.own_accuracy
        file_at = fleet.files.__getitem__
    else:
        rounds = list(_rounds(system, outcome))
        summary = list(_summary(system, outcome, rounds))
        file_at = partial(model_file, final_model(setup, folder), setup.method, tuple(outcome.classes))
    clients = [
        row
        for name, each in outcome.clients.items()
        for row in _clients_of(system, setup, name, each, own.get(name, ()))
    ]
    return Run(system, setup.seed, rounds, summary, clients, len(gather(setup).test), file_at, setup.last)


def _clients_of(
    system: str, setup: Setup, precision: str, accuracies: Sequence[float | None], own: Sequence[float | None] = ()
) -> Iterator[ClientResult]:
    deal = gather(fleet_of(setup) if setup.clients else setup)
    for at, accuracy in enumerate(accuracies, 0 if setup.alone == POOLED else setup.alone):
        tested = len(deal.own_tests[at]) if deal.own_tests else 0
        row = ClientResult(system, precision, setup.seed, deal.name_of(at), len(deal.parts[at]), tested, accuracy)
        yield replace(row, own_accuracy=own[at] if own else None)


def _rounds(system: str, outcome: Outcome) -> Iterator[RoundResult]:
    """The accuracy is that of the first evaluated precision."""
    setup = outcome.setup
    rung = setup.evaluate[0]
    parameters = networks.parse(setup.network).parameters
    first_tested = setup.rounds - setup.evaluated_rounds + 1
    accuracies = dict(enumerate(outcome.accuracy[rung], first_tested))
    for at, loss in enumerate(outcome.loss):
        number = at + 1
        yield RoundResult(
            system=system,
            seed=setup.seed,
            round=number,
            kind=(RoundCode.VOTE if setup.private else RoundCode.TRAIN).value,
            rung=rung,
            devices=outcome.devices[at],
            loss=loss,
            accuracy=accuracies.get(number),
            accuracy_basis=Basis.TEST.value if number in accuracies else "",
            bits_up=bits_per_value(outcome.up_bytes[at], outcome.devices[at] * parameters),
            bits_down=bits_per_value(outcome.down_bytes[at], setup.sampled * parameters),
            up_bytes=outcome.up_bytes[at],
            down_bytes=outcome.down_bytes[at],
            modelled_radio_mj=outcome.up_mj[at] + outcome.down_mj[at],
        )


def _summary(system: str, outcome: Outcome, rounds: Sequence[RoundResult]) -> Iterator[SystemResult]:
    network = networks.parse(outcome.setup.network)
    for name in outcome.setup.evaluate:
        accuracy = outcome.mean(name)
        precision = Precision.parse(name)
        yield SystemResult(
            system=system,
            precision=name,
            accuracy=accuracy,
            accuracy_range=(accuracy, accuracy),
            accuracy_before=outcome.before[name],
            **totals_of(rounds),
            model_bytes=model_bytes(network, precision),
            inference_mj=inference_energy(network, precision).total_mj,
        )


# --- The two baselines of federated learning ---
# They are each client alone, and all data in one place. Neither sends anything.

MOST_CLIENTS: Final = 200
"""Each client takes a run of its own, whose models stay in memory."""


def baseline_setups(fleet: Setup) -> list[Setup]:
    """Return the runs that the baselines of a fleet need. They train as it does, but without compression."""
    if fleet.devices > MOST_CLIENTS:
        raise SimulationError(f"baselines for {fleet.devices:,} devices: expected at most {MOST_CLIENTS}")
    return [_pooled(fleet), *(setup for setup in _alone(fleet) if not _is_trivial(setup))]


def baseline_runs(fleet: Setup, outcomes: Mapping[Setup, Outcome], folder: Path) -> Iterator[Run]:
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
    clients = [row for rung in setup.evaluate for row in _clients_of(system, setup, rung, deal.accuracies(correct_N))]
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
