"""A finished run in the same form for both kinds of fleet: its rounds, its totals, its clients and its models."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from bitfleet.aggregator.api.round_results import RoundResult, bits_per_value
from bitfleet.aggregator.planner.versions.accuracy import Basis
from bitfleet.aggregator.storage.tables import RoundCode
from bitfleet.protocol import networks
from bitfleet.protocol.costs.energy import inference_energy, model_bytes
from bitfleet.protocol.model.precision import Precision
from bitfleet.simulation.checkpoint import CheckpointFolder
from bitfleet.simulation.evaluation import model_file
from bitfleet.simulation.partition import fleet_of, gather
from bitfleet.simulation.runner import final_model
from bitfleet.simulation.setup import POOLED, Outcome, Setup
from bitfleet.simulation.summary import ClientResult, SystemResult, totals_of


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
        for row in clients_of(system, setup, name, each, own.get(name, ()))
    ]
    return Run(system, setup.seed, rounds, summary, clients, len(gather(setup).test), file_at, setup.last)


def clients_of(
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
