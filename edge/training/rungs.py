"""The rungs that share one training, and with it the network's outputs."""

from bitfleet.edge.training.task import TrainerError, TrainingTask
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of


def rungs_of(task: TrainingTask, network: Architecture, precisions: tuple[Precision, ...]) -> list[Precision]:
    """Raise TrainerError unless the task has the tensors and the memory for each of its rungs."""
    rungs = list(map(parse_rung, task.rungs))
    for rung in rungs:
        widest = network.input_shape[-1]
        if precision_of(rung) not in precisions or network_of(rung, network).input_shape[-1] > widest:
            raise TrainerError(f"rung {rung}: expected one of {task.precision}, and at most {widest} pixels")
    if rungs and (network.classes % len(rungs) or network_of(rungs[0], network).spec != network.spec):
        raise TrainerError(
            f"rungs {', '.join(task.rungs)}: expected equal shares of {network.spec}, its own size first"
        )
    return rungs


def outputs_of(index: int, rungs: int, network: Architecture) -> slice:
    """Return the outputs that belong to one of so many rungs."""
    count = network.classes // rungs
    return slice(index * count, (index + 1) * count)
