"""A finished run in the same form for both kinds of fleet: its rounds, its totals and its models."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from aggregator.api._round_results import RoundResult, bits_per_value
from aggregator.policy.accuracy import Basis
from aggregator.storage.tables import RoundCode
from bitfleet.simulation._fleet_log import FleetResult
from bitfleet.simulation._summary import SystemResult
from bitfleet.simulation.checkpoint import CheckpointFolder
from bitfleet.simulation.evaluation import model_file
from bitfleet.simulation.report import bits_per_parameter
from bitfleet.simulation.run import final_model
from bitfleet.simulation.setup import Outcome
from protocol import networks
from protocol.costs.energy import MJ_PER_J, inference_energy, model_bytes
from protocol.model.precision import Precision


@dataclass(frozen=True)
class Run:
    """One system with one seed. `file_at` returns the ONNX file of a precision in `summary`."""

    system: str
    seed: int
    rounds: Sequence[RoundResult]
    summary: Sequence[SystemResult]
    file_at: Callable[[str], bytes]


def run_of_fleet(system: str, seed: int, fleet: FleetResult) -> Run:
    rounds = [replace(each, system=system) for each in fleet.rounds]
    summary = [replace(each, system=system) for each in fleet.summary]
    return Run(system, seed, rounds, summary, fleet.files.__getitem__)


def run_of_outcome(system: str, outcome: Outcome, folder: Path) -> Run:
    """Read all that the run needs from `folder`, which may be temporary."""
    setup = outcome.setup
    if setup.start:
        return run_of_fleet(system, setup.seed, CheckpointFolder(folder, setup).fleet_result())
    model = final_model(setup, folder)
    file_at = partial(model_file, model, setup.method, tuple(outcome.classes))
    return Run(system, setup.seed, list(_rounds(system, outcome)), list(_summary(system, outcome)), file_at)


def _rounds(system: str, outcome: Outcome) -> Iterator[RoundResult]:
    """The accuracy is that of the first evaluated precision."""
    setup = outcome.setup
    rung = setup.evaluate[0]
    values = setup.sampled * networks.parse(setup.network).parameters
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
            devices=setup.sampled,
            loss=loss,
            accuracy=accuracies.get(number),
            accuracy_basis=Basis.TEST.value if number in accuracies else "",
            bits_up=bits_per_value(outcome.up_bytes[at], values),
            bits_down=bits_per_value(outcome.down_bytes[at], values),
            up_bytes=outcome.up_bytes[at],
            down_bytes=outcome.down_bytes[at],
            modelled_radio_mj=outcome.up_mj[at] + outcome.down_mj[at] if outcome.up_mj else None,
        )


def _summary(system: str, outcome: Outcome) -> Iterator[SystemResult]:
    network = networks.parse(outcome.setup.network)
    for name in outcome.setup.evaluate:
        accuracy = outcome.mean(name)
        precision = Precision.parse(name)
        yield SystemResult(
            system=system,
            precision=name,
            accuracy=accuracy,
            accuracy_range=(accuracy, accuracy),
            bits_up=bits_per_parameter(outcome.setup, outcome.up_bytes),
            up_bytes=sum(outcome.up_bytes),
            down_bytes=sum(outcome.down_bytes),
            radio_j=(sum(outcome.up_mj) + sum(outcome.down_mj)) / MJ_PER_J,
            model_bytes=model_bytes(network, precision),
            inference_mj=inference_energy(network, precision).total_mj,
        )
